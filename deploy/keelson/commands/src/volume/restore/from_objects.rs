//! Restores from VolumeBackups, which needs only the role `edit` in the namespace. kube-controller-manager chooses the
//! node and makes the checks that need PersistentVolumes.

use anyhow::{Context as _, Result, ensure};
use jiff::Timestamp;
use keelson_api::volume_restore::{Overwrite, RestoreSource, VolumeRestoreSpec};
use keelson_host::backups::claims::ClaimName;
use keelson_host::cluster::api::ApiClient;
use keelson_host::system::{block_on, output};
use volume_backup::Snapshot;
use volume_planning::instant::common_instant;
use volume_planning::restore::TERMINATION_TIME;

use super::plan::{MAX_CLOCK_SKEW, describe_backup, describe_deletion, describe_keeping};
use super::{RestoreArguments, execute, group};
use crate::volume::objects::{self, ListedBackup};
use crate::volume::operation::TTL_SECONDS;
use crate::volume::{format, set_aside};

struct Restore {
    target: ClaimName,
    /// Set if the claim exists.
    uid: Option<String>,
    source: ListedBackup,
}

#[derive(Clone, Copy)]
struct Choice<'a> {
    /// The name of a VolumeBackup, or a prefix of an ID.
    backup: Option<&'a str>,
    before: Option<Timestamp>,
    now: Timestamp,
}

pub(super) fn run(api: &ApiClient, arguments: &RestoreArguments, claims: &[ClaimName]) -> Result<()> {
    let restores = block_on(plan(api, arguments, claims))??;
    let backups = Vec::from_iter(restores.iter().map(|it| it.source.backup.clone()));
    for restore in &restores {
        output::line(block_on(restore.describe(api, arguments.to.as_deref()))??);
        group::print_caveats(&restore.source.backup, &backups);
    }
    if !arguments.confirm(restores.iter().any(|it| it.uid.is_some()))? {
        return Ok(());
    }
    let now = Timestamp::now();
    let mut specs = Vec::from_iter(
        restores
            .iter()
            .map(|it| (it.target.clone(), it.spec(arguments.to.clone(), now))),
    );
    group::join(&mut specs)?;
    block_on(execute::run(api, &specs))?
}

async fn plan(api: &ApiClient, arguments: &RestoreArguments, claims: &[ClaimName]) -> Result<Vec<Restore>> {
    let first = claims
        .first()
        .context("--lost needs a cluster administrator, and backup.volumes")?;
    let listed = objects::list(api, &first.namespace).await?;
    let mut sources = Vec::new();
    for claim in claims {
        sources.push((claim.name.as_str(), objects::claim_uid(api, claim).await?));
    }
    let choice = Choice {
        backup: arguments.backup.as_deref(),
        before: arguments.before,
        now: Timestamp::now(),
    };
    let chosen = choose(&listed, &sources, choice);
    let chosen = chosen.with_context(|| format!("see `keelson volume backups {first}`, and choose with --backup"))?;
    let group_of = |it: &ListedBackup| it.backup.group.clone();
    if chosen
        .windows(2)
        .any(|pair| group_of(pair[0]).is_none() || group_of(pair[0]) != group_of(pair[1]))
    {
        group::warn_of_different_instants();
    }
    if choice.backup.is_none() {
        for ((claim, source), chosen) in claims.iter().zip(sources.chunks(1)).zip(&chosen) {
            for newest in choose(&listed, source, choice)? {
                group::print_if_passed_over(claim, chosen.backup.time.0, newest.backup.time.0);
            }
        }
    }
    let mut restores = Vec::new();
    for ((claim, (_, uid)), source) in claims.iter().zip(sources).zip(chosen) {
        let mut restore = Restore {
            target: claim.clone(),
            uid,
            source: source.clone(),
        };
        if let Some(name) = &arguments.new_claim {
            let target = ClaimName::parse(name, &claim.namespace)?;
            ensure!(
                target.namespace == claim.namespace,
                "a VolumeBackup is restored only in its namespace; ask a cluster administrator for a BackupImport"
            );
            ensure!(
                objects::claim_uid(api, &target).await?.is_none(),
                "the PersistentVolumeClaim {target} already exists; choose another name for --as"
            );
            restore.target = target;
            restore.uid = None;
        }
        restores.push(restore);
    }
    Ok(restores)
}

/// One backup for each claim, given by its name and UID. The backups of another claim with that name count only if there
/// is none now, or if the user selects a backup or a time. Imported ones can be another application's, so they count only
/// if the namespace has none of its own, or if the user selects one.
fn choose<'a>(
    listed: &'a [ListedBackup],
    claims: &[(&str, Option<String>)],
    choice: Choice<'_>,
) -> Result<Vec<&'a ListedBackup>> {
    let limit = choice.before.unwrap_or(choice.now + MAX_CLOCK_SKEW);
    let mut candidates: Vec<Vec<&ListedBackup>> = Vec::new();
    for (name, uid) in claims {
        let is_candidate = |it: &&ListedBackup| {
            let is_own = choice.before.is_some() || uid.as_deref().is_none_or(|uid| it.is_of(uid));
            it.claim == *name && (choice.backup.is_some() || (is_own && it.backup.time.0 <= limit))
        };
        let mut list = Vec::from_iter(listed.iter().filter(is_candidate));
        if choice.backup.is_none() && list.iter().any(|it| !it.is_imported) {
            list.retain(|it| !it.is_imported);
        }
        candidates.push(list);
    }
    let mut id = None;
    if let Some(text) = choice.backup {
        let is_named = |it: &&ListedBackup| {
            it.name == text || (Snapshot::is_id(text) && it.backup.id.starts_with(&text.to_ascii_lowercase()))
        };
        let named = candidates
            .iter()
            .flatten()
            .copied()
            .find(is_named)
            .context("there is no such backup")?;
        if claims.len() == 1 {
            return Ok(vec![named]);
        }
        id = Some(named.backup.id.as_str());
    }
    let backups = Vec::from_iter(
        candidates
            .iter()
            .map(|list| Vec::from_iter(list.iter().map(|it| it.backup.clone()))),
    );
    if let Some(indexes) = common_instant(&backups, id).filter(|_| claims.len() > 1) {
        return Ok(candidates
            .iter()
            .zip(indexes)
            .map(|(list, index)| list[index])
            .collect());
    }
    ensure!(id.is_none(), group::NO_COMMON_BACKUP);
    let mut newest = Vec::new();
    for (list, (name, _)) in candidates.iter().zip(claims) {
        newest.push(
            list.last()
                .copied()
                .with_context(|| format!("{name} has no such backup"))?,
        );
    }
    Ok(newest)
}

impl Restore {
    async fn describe(&self, api: &ApiClient, node: Option<&str>) -> Result<String> {
        let backup = &self.source.backup;
        let heading = describe_backup(&self.target, backup, Timestamp::now());
        let mut lines = vec![format!("{heading} of the VolumeBackup {}", self.source.name)];
        let Some(uid) = &self.uid else {
            lines.push(format!(
                "creates the claim, with {} of StorageClass {}, and without labels or annotations",
                format::size(backup.capacity_bytes),
                format::untrusted(&backup.storage_class_name)
            ));
            return Ok(lines.join("\n  "));
        };
        if !self.source.is_of(uid) {
            lines.push(format!(
                "the backup is of another claim with this name, {}",
                backup.repository
            ));
        }
        lines.push(describe_keeping(set_aside::has_replaced_data(api, &self.target).await));
        lines.extend(node.map(|node| {
            format!("if that data is not on {node}, leaves it on its node; if that node is not Ready, make sure that it is powered off")
        }));
        lines.extend(self.target.pods(api).await?.iter().map(describe_deletion));
        Ok(lines.join("\n  "))
    }

    fn spec(&self, node_name: Option<String>, now: Timestamp) -> VolumeRestoreSpec {
        VolumeRestoreSpec {
            claim_name: self.target.name.clone(),
            source: RestoreSource {
                volume_backup_name: Some(self.source.name.clone()),
                ..RestoreSource::default()
            },
            node_name,
            overwrite: self.uid.clone().map(|uid| Overwrite {
                not_after: (now + TERMINATION_TIME).into(),
                keep_data: true,
                delete_data: false,
                claim_uid: Some(uid),
            }),
            ttl_seconds_after_finished: TTL_SECONDS,
            ..VolumeRestoreSpec::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use keelson_api::volume_backup::{BackupGroup, StoredBackup};

    use super::*;

    fn time(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    fn backup(claim: &str, uid: &str, second: i64, group: Option<&str>) -> ListedBackup {
        ListedBackup {
            name: format!("{claim}-{second}"),
            claim: claim.into(),
            is_kept: false,
            is_imported: false,
            backup: StoredBackup {
                repository: format!("shop/{claim}/{uid}"),
                id: format!("{claim}{second}000000ff"),
                time: time(second).into(),
                group: group.map(|id| BackupGroup { id: id.into(), size: 2 }),
                ..StoredBackup::default()
            },
        }
    }

    #[test]
    fn previous_location_counts_unless_the_backup_is_imported() {
        let choice = Choice {
            backup: None,
            before: None,
            now: time(9),
        };
        for is_imported in [false, true] {
            let mut listed = [backup("a", "own", 1, None)];
            listed[0].backup.location_name = Some("previous".into());
            listed[0].is_imported = is_imported;
            let chosen = choose(&listed, &[("a", Some("own".to_owned()))], choice);
            assert_eq!(chosen.is_err(), is_imported);
        }
    }

    #[test]
    fn own_backup_comes_before_a_newer_imported_one() {
        let mut listed = [1, 2, 3].map(|second| backup("a", "prod", second, None));
        listed.iter_mut().for_each(|it| it.is_imported = true);
        listed[1] = backup("a", "own", 2, None);
        for (uid, backup, before, expected) in [
            (None, None, None, "a-2"),
            (Some("own"), None, Some(5), "a-2"),
            (Some("own"), None, Some(1), "a-1"),
            (Some("own"), Some("a-3"), None, "a-3"),
        ] {
            let choice = Choice {
                backup,
                before: before.map(time),
                now: time(9),
            };
            let chosen = choose(&listed, &[("a", uid.map(String::from))], choice).unwrap();
            assert_eq!(chosen[0].name, expected);
        }
    }

    #[test]
    fn backups_are_chosen_by_name_id_time_and_group() {
        let listed = [
            backup("a", "old", 1, None),
            backup("a", "own", 2, Some("g")),
            backup("b", "own", 2, Some("g")),
            backup("a", "own", 3, Some("h")),
            backup("c", "own", 3, None),
            backup("a", "other", 4, None),
        ];
        for (claims, exists, backup, before, expected) in [
            ("a", true, None, None, "a-3"),
            ("a", false, None, None, "a-4"),
            ("a", true, None, Some(1), "a-1"),
            ("a", true, None, Some(0), "a has no such backup"),
            ("a", true, Some("a-1"), None, "a-1"),
            ("a", true, Some("A2000000"), None, "a-2"),
            ("a", true, Some("b-2"), None, "there is no such backup"),
            ("a b", true, None, None, "a-2 b-2"),
            ("a b", true, Some("b-2"), None, "a-2 b-2"),
            ("a b", true, Some("a-3"), None, group::NO_COMMON_BACKUP),
            ("a c", true, None, None, "a-3 c-3"),
        ] {
            let claims = Vec::from_iter(claims.split(' ').map(|name| (name, exists.then(|| "own".to_owned()))));
            let choice = Choice {
                backup,
                before: before.map(time),
                now: time(9),
            };
            let found = match choose(&listed, &claims, choice) {
                Ok(chosen) => Vec::from_iter(chosen.iter().map(|it| it.name.as_str())).join(" "),
                Err(error) => error.to_string(),
            };
            assert_eq!(found, expected);
        }
    }
}
