//! Recovery from permanent quorum loss (`--raft-recover`): one member continues as a single-member cluster.
//!
//! The lost members may have acknowledged writes that are missing here, and clients have seen those revisions. The
//! result is therefore a new cluster, seeded with a copy of this member's data as in a restore ([`super::restore`]): no
//! revision is reused, and clients of the old cluster relist.
//!
//! The flag may stay set on every control plane node. Its value is stored in the data, so a member that later has this
//! data and the same flag does nothing. The flag is also ignored while the cluster is still alive.

use std::collections::BTreeSet;
use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use futures_util::future::join_all;
use openraft::storage::RaftStateMachine;
use openraft::{RaftLogReader, StorageHelper};
use prost::Message;
use store::vault::Vault;
use store::{ListResult, ReadAt, StoreEntry, Txn, TxnOp};

use super::disk::{Disk, OpenMode, SequentialFile, run_blocking};
use super::formation::{BootstrapConfig, ProbeResult, probe};
use super::network::PeerClients;
use super::start_error::{PathContext, StoreStartError};
use super::types::{Membership, RaftMember, is_quorum};
use super::{OpenedStorage, RaftConfig, backup, identity, restore};

/// Key prefix for the flag values already acted on. It cannot collide with a resource, whose group would contain a dot.
const RECOVERY_KEY_PREFIX: &str = "keelson/recoveries//";

/// The flag's value, if this member should recover now.
pub(super) async fn pending_recovery<'a>(
    config: &'a RaftConfig,
    opened: &OpenedStorage,
) -> Result<Option<&'a str>, StoreStartError> {
    let Some(text) = config.recover.as_deref() else {
        return Ok(None);
    };
    let (bootstrap, dir) = (BootstrapConfig::from_config(config), opened.log.dir());
    if opened.log.last().is_none() {
        return match bootstrap.is_alone() {
            true => Err(StoreStartError::NothingToRecover { path: dir }),
            // It will join its peers, or learn that they have no data either.
            false => Ok(None),
        };
    }
    let followed = opened
        .machine
        .get(&format!("{RECOVERY_KEY_PREFIX}{text}"), ReadAt::Any)
        .await;
    if identity::has_recovered(&*config.disk, &dir, text) || !matches!(followed, Ok(None)) {
        return Ok(None);
    }
    let (mut log, mut machine) = (opened.log.clone(), opened.state_machine.clone());
    let membership = StorageHelper::new(&mut log, &mut machine).get_membership().await;
    let membership = membership.map_err(|e| StoreStartError::Raft(e.to_string()))?;
    let membership = membership.effective().membership().clone();
    let others = membership.nodes().filter(|(id, _)| **id != opened.id);
    let mut addresses: BTreeSet<String> = others.map(|(_, member)| member.address.clone()).collect();
    addresses.extend(bootstrap.peer_addresses());
    let peers = PeerClients::new(config.transports.clone());
    let answers = join_all(addresses.iter().map(|address| probe(&peers, address))).await;
    let Some(why) = reason_to_skip_recovery(opened.id, &config.member, &membership, &answers) else {
        return Ok(Some(text));
    };
    tracing::warn!("ignoring --raft-recover={text}: {why}, so this server stays a member of it");
    Ok(None)
}

/// The reason why no recovery is needed, if any.
fn reason_to_skip_recovery(
    id: u64,
    me: &RaftMember,
    membership: &Membership,
    answers: &[ProbeResult],
) -> Option<String> {
    let clusters = answers.iter().filter_map(|result| match result {
        ProbeResult::Cluster(reply) => Some(reply),
        _ => None,
    });
    let mut responding = BTreeSet::from([id]);
    for reply in clusters {
        // Right after this member stopped, the others may still report it as their leader.
        let leader = reply.members.iter().find(|member| member.node_id == reply.leader);
        if let Some(leader) = leader.filter(|leader| leader.node_id != id && leader.address != me.address) {
            return Some(format!("{} is the leader of the cluster", leader.name));
        }
        responding.insert(reply.node_id);
    }
    let can_elect = responding.len() > 1 && is_quorum(membership, &responding);
    can_elect.then(|| "a quorum of the cluster is reachable".to_owned())
}

/// Writes all local data to the restore file, from which the next open of the data directory seeds a new cluster.
pub(super) async fn prepare(config: &RaftConfig, opened: &OpenedStorage, text: &str) -> Result<(), StoreStartError> {
    let failed = |e: &dyn std::fmt::Display| StoreStartError::Raft(e.to_string());
    let (mut log, mut machine) = (opened.log.clone(), opened.state_machine.clone());
    let end = log.last().map_or(0, |last| last.index + 1);
    let mut next = machine.applied.log_id().map_or(0, |applied| applied.index + 1);
    // Entries that are not applied yet may have been acknowledged.
    while next < end {
        let entries = log.limited_get_log_entries(next, end).await;
        let entries = entries.map_err(|e| failed(&e))?;
        next += entries.len() as u64;
        machine.apply(entries).await.map_err(|e| failed(&e))?;
    }
    let note = TxnOp::Put {
        key: format!("{RECOVERY_KEY_PREFIX}{text}"),
        value: Default::default(),
        expires_at: None,
    };
    let note = Txn {
        conditions: Vec::new(),
        ops: vec![note],
    };
    opened.machine.apply([note], |_| {});
    let (revision, entries) = opened.machine.snapshot();
    let everything = ListResult {
        entries,
        revision,
        more: false,
        remaining: 0,
    };
    let (disk, dir, vault) = (config.disk.clone(), config.data_dir.clone(), config.vault.clone());
    let written = run_blocking(&config.disk, move || {
        let (path, new) = (dir.join(restore::RESTORE_FILE), dir.join("restore.new"));
        write_backup(&*disk, &new, everything, vault).with_path("write", &new)?;
        disk.rename(&new, &path).with_path("write", &path)?;
        disk.sync_dir(&dir).with_path("sync", &dir)
    });
    written.await.map_err(|e| failed(&e))?
}

fn write_backup(disk: &dyn Disk, path: &Path, everything: ListResult, vault: Arc<dyn Vault>) -> io::Result<()> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let taken_at = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    let mut file = BufWriter::new(SequentialFile::open(disk, path, OpenMode::Empty)?);
    for part in backup::parts(everything, taken_at, env!("CARGO_PKG_VERSION"), vault) {
        file.write_all(&part.encode_length_delimited_to_vec())?;
    }
    file.into_inner().map_err(io::IntoInnerError::into_error)?.sync()
}

/// The most recent `--raft-recover` value recorded in a backup's entries.
pub(super) fn last_recovery_token(entries: &[Arc<StoreEntry>]) -> Option<&str> {
    let followed = entries
        .iter()
        .filter(|entry| entry.key.starts_with(RECOVERY_KEY_PREFIX));
    let last = followed.max_by_key(|entry| entry.revision)?;
    last.key.strip_prefix(RECOVERY_KEY_PREFIX)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proto::raft as pb;

    use super::*;

    fn member(id: u64) -> RaftMember {
        let name = format!("m{id}");
        RaftMember {
            address: format!("{name}:1"),
            name,
        }
    }

    fn membership(voters: &[u64]) -> Membership {
        let members: BTreeMap<_, _> = voters.iter().map(|id| (*id, member(*id))).collect();
        Membership::new(vec![voters.iter().copied().collect()], members)
    }

    /// The response of member `id` in a cluster of five.
    fn probe_result(id: u64, leader: u64) -> ProbeResult {
        let members = (1..=5).map(|id| super::super::types::member_to_pb(id, &member(id)));
        ProbeResult::Cluster(pb::MembersReply {
            members: members.collect(),
            voters: (1..=5).collect(),
            leader,
            node_id: id,
            name: member(id).name,
        })
    }

    #[test]
    fn recovery_is_skipped_while_cluster_is_alive() {
        let (three, five, alone) = (membership(&[1, 2, 3]), membership(&[1, 2, 3, 4, 5]), membership(&[1]));
        let silent = || ProbeResult::Nothing("refused".into());
        let emptied = || ProbeResult::Empty(9, "m2".into());
        for (membership, answers, lives) in [
            (&alone, vec![], false),
            (&three, vec![silent(), silent()], false),
            (&three, vec![emptied(), emptied()], false),
            (&three, vec![probe_result(2, 3)], true),
            (&five, vec![probe_result(2, 3)], true),
            // The remaining members still report the stopped one as leader. They are either too few,
            (&five, vec![probe_result(2, 1)], false),
            // or enough to elect another one.
            (&five, vec![probe_result(2, 1), probe_result(3, 0)], true),
            (&three, vec![probe_result(2, 0), silent()], true),
            (&five, vec![probe_result(2, 0), emptied(), silent()], false),
            // The cluster has grown without this member's knowledge.
            (&alone, vec![probe_result(2, 3), probe_result(3, 3)], true),
        ] {
            let why = reason_to_skip_recovery(1, &member(1), membership, &answers);
            assert_eq!(why.is_some(), lives, "{membership:?} {answers:?}: {why:?}");
        }
    }
}
