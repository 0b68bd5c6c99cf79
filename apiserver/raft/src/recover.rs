//! Going on alone: a member becomes the only one of a cluster that has lost most of its members for good.
//!
//! The lost members may have acknowledged writes that are not here, and clients have seen their revisions. So this is a new cluster, which begins with a
//! copy of this member's data as one does after a restore ([`super::restore`]): no revision comes twice, and whoever saw the old one lists again.
//!
//! The flag may stay, on every control plane. So its text goes into the data: whoever has that data later, and the same flag, has nothing to do.
//! And where the cluster lives, nobody goes on alone.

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
use store::{Entry, ListResult, Op, ReadAt, Txn};

use super::disk::{Disk, Mode, Stream, apart};
use super::files::{At, StartError};
use super::formation::{Answer, Known, ask};
use super::network::Peers;
use super::types::{Member, Membership, is_majority};
use super::{Opened, RaftConfig, backup, identity, restore};

/// The texts that were followed stand under keys that no kind has: the group of one has a dot.
const FOLLOWED: &str = "keelson/recoveries//";

/// The flag's text, if this member is to go on alone now.
pub(super) async fn text_to_follow<'a>(config: &'a RaftConfig, opened: &Opened) -> Result<Option<&'a str>, StartError> {
    let Some(text) = config.recover.as_deref() else {
        return Ok(None);
    };
    let (known, dir) = (Known::of(config), opened.log.dir());
    if opened.log.last().is_none() {
        return match known.is_alone() {
            true => Err(StartError::NothingToRecover { path: dir }),
            // It joins them, or hears that they have nothing either.
            false => Ok(None),
        };
    }
    let followed = opened.machine.get(&format!("{FOLLOWED}{text}"), ReadAt::Any).await;
    if identity::has_recovered(&*config.disk, &dir, text) || !matches!(followed, Ok(None)) {
        return Ok(None);
    }
    let (mut log, mut machine) = (opened.log.clone(), opened.state_machine.clone());
    let membership = StorageHelper::new(&mut log, &mut machine).get_membership().await;
    let membership = membership.map_err(|e| StartError::Raft(e.to_string()))?;
    let membership = membership.effective().membership().clone();
    let others = membership.nodes().filter(|(id, _)| **id != opened.id);
    let mut addresses: BTreeSet<String> = others.map(|(_, member)| member.address.clone()).collect();
    addresses.extend(known.to_ask());
    let peers = Peers::new(config.ways.clone());
    let answers = join_all(addresses.iter().map(|address| ask(&peers, address))).await;
    let Some(why) = is_alive(opened.id, &config.member, &membership, &answers) else {
        return Ok(Some(text));
    };
    tracing::warn!("--raft-recover={text} is not followed: {why}, so this server goes on as one of its members");
    Ok(None)
}

/// Why the cluster does not need this member to go on alone, if so.
fn is_alive(id: u64, me: &Member, membership: &Membership, answers: &[Answer]) -> Option<String> {
    let clusters = answers.iter().filter_map(|answer| match answer {
        Answer::Cluster(reply) => Some(reply),
        _ => None,
    });
    let mut there = BTreeSet::from([id]);
    for reply in clusters {
        // Right after this member has stopped, the others may still take it for their leader.
        let leader = reply.members.iter().find(|member| member.node_id == reply.leader);
        if let Some(leader) = leader.filter(|leader| leader.node_id != id && leader.address != me.address) {
            return Some(format!("{} leads the cluster", leader.name));
        }
        there.insert(reply.node_id);
    }
    let can_elect = there.len() > 1 && is_majority(membership, &there);
    can_elect.then(|| "most servers of the cluster answer".to_owned())
}

/// Leaves a copy of all that is here for the next look at the folder, which begins a cluster with it.
pub(super) async fn prepare(config: &RaftConfig, opened: &Opened, text: &str) -> Result<(), StartError> {
    let failed = |e: &dyn std::fmt::Display| StartError::Raft(e.to_string());
    let (mut log, mut machine) = (opened.log.clone(), opened.state_machine.clone());
    let end = log.last().map_or(0, |last| last.index + 1);
    let mut next = machine.applied.log_id().map_or(0, |applied| applied.index + 1);
    // What is in the log alone may have been acknowledged.
    while next < end {
        let entries = log.limited_get_log_entries(next, end).await;
        let entries = entries.map_err(|e| failed(&e))?;
        next += entries.len() as u64;
        machine.apply(entries).await.map_err(|e| failed(&e))?;
    }
    let note = Op::Put {
        key: format!("{FOLLOWED}{text}"),
        value: Default::default(),
        expires_at: None,
    };
    let note = Txn {
        conditions: Vec::new(),
        ops: vec![note],
    };
    opened.machine.apply([note], |_| {});
    let (revision, entries) = opened.machine.picture();
    let everything = ListResult {
        entries,
        revision,
        more: false,
        remaining: 0,
    };
    let (disk, dir, vault) = (config.disk.clone(), config.data_dir.clone(), config.vault.clone());
    let written = apart(&config.disk, move || {
        let (path, new) = (dir.join(restore::FILE), dir.join("restore.new"));
        write_copy(&*disk, &new, everything, vault).at("write", &new)?;
        disk.rename(&new, &path).at("write", &path)?;
        disk.sync_folder(&dir).at("sync", &dir)
    });
    written.await.map_err(|e| failed(&e))?
}

fn write_copy(disk: &dyn Disk, path: &Path, everything: ListResult, vault: Arc<dyn Vault>) -> io::Result<()> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let taken_at = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    let mut file = BufWriter::new(Stream::open(disk, path, Mode::Empty)?);
    for part in backup::parts(everything, taken_at, env!("CARGO_PKG_VERSION"), vault) {
        file.write_all(&part.encode_length_delimited_to_vec())?;
    }
    file.into_inner().map_err(io::IntoInnerError::into_error)?.sync()
}

/// The text that was followed last, in a copy's entries.
pub(super) fn last_text(entries: &[Arc<Entry>]) -> Option<&str> {
    let followed = entries.iter().filter(|entry| entry.key.starts_with(FOLLOWED));
    let last = followed.max_by_key(|entry| entry.revision)?;
    last.key.strip_prefix(FOLLOWED)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proto::raft as pb;

    use super::*;

    fn member(id: u64) -> Member {
        let name = format!("m{id}");
        Member {
            address: format!("{name}:1"),
            name,
        }
    }

    fn of(voters: &[u64]) -> Membership {
        let members: BTreeMap<_, _> = voters.iter().map(|id| (*id, member(*id))).collect();
        Membership::new(vec![voters.iter().copied().collect()], members)
    }

    /// What `id` answers, in a cluster of five.
    fn answer(id: u64, leader: u64) -> Answer {
        let members = (1..=5).map(|id| super::super::types::member_to_pb(id, &member(id)));
        Answer::Cluster(pb::MembersReply {
            members: members.collect(),
            voters: (1..=5).collect(),
            leader,
            node_id: id,
            name: member(id).name,
        })
    }

    #[test]
    fn nobody_goes_on_alone_where_the_cluster_lives() {
        let (three, five, alone) = (of(&[1, 2, 3]), of(&[1, 2, 3, 4, 5]), of(&[1]));
        let silent = || Answer::Nothing("refused".into());
        let emptied = || Answer::Empty(9, "m2".into());
        for (membership, answers, lives) in [
            (&alone, vec![], false),
            (&three, vec![silent(), silent()], false),
            (&three, vec![emptied(), emptied()], false),
            (&three, vec![answer(2, 3)], true),
            (&five, vec![answer(2, 3)], true),
            // Who has just stopped is still followed by those who are left, which are too few,
            (&five, vec![answer(2, 1)], false),
            // or enough to elect another one.
            (&five, vec![answer(2, 1), answer(3, 0)], true),
            (&three, vec![answer(2, 0), silent()], true),
            (&five, vec![answer(2, 0), emptied(), silent()], false),
            // Of a cluster that this member did not know to have grown.
            (&alone, vec![answer(2, 3), answer(3, 3)], true),
        ] {
            let why = is_alive(1, &member(1), membership, &answers);
            assert_eq!(why.is_some(), lives, "{membership:?} {answers:?}: {why:?}");
        }
    }
}
