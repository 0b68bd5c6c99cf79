//! Restores several claims to one instant.

use anyhow::Result;
use keelson_api::volume_backup::StoredBackup;
use keelson_api::volume_restore::{RestoreGroup, VolumeRestoreSpec};
use keelson_host::backups::claims::ClaimName;
use keelson_host::cluster::config_store::random_hex;
use keelson_host::system::output;

fn group_id(backup: &StoredBackup) -> Option<&str> {
    backup.group.as_ref().map(|group| group.id.as_str())
}

/// For each claim, the index of its backup in the newest group that has them all. `candidates` are oldest first.
/// With `id`, only the group of that backup counts.
pub(super) fn common_instant(candidates: &[Vec<StoredBackup>], id: Option<&str>) -> Option<Vec<usize>> {
    let members = |backup: &StoredBackup| -> Option<Vec<usize>> {
        let group = group_id(backup)?;
        let position = |backups: &Vec<StoredBackup>| backups.iter().rposition(|it| group_id(it) == Some(group));
        candidates.iter().map(position).collect()
    };
    match id {
        Some(id) => members(candidates.iter().flatten().find(|it| it.id == id)?),
        None => candidates.first()?.iter().rev().find_map(members),
    }
}

pub(super) const NO_COMMON_BACKUP: &str =
    "the backup does not exist, or was not taken together with one of each other claim";

pub(super) fn warn_of_different_instants() {
    output::line("warning: these claims were never backed up together, so their backups are of different instants");
}

/// What the operator should know about a backup that is restored as one of `all`.
pub(super) fn print_caveats(backup: &StoredBackup, all: &[StoredBackup]) {
    let restored = all.iter().filter(|other| other.group == backup.group).count();
    for caveat in volume_planning::restore::caveats(backup, restored) {
        output::line(format_args!("  warning: {caveat}"));
    }
}

/// Makes the restores one group, if there are several.
pub(super) fn join(restores: &mut [(ClaimName, VolumeRestoreSpec)]) -> Result<()> {
    if restores.len() < 2 {
        return Ok(());
    }
    let group = RestoreGroup {
        name: random_hex::<8>()?,
        size: restores.len().try_into()?,
    };
    for (_, spec) in restores {
        spec.group = Some(group.clone());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use keelson_api::volume_backup::BackupGroup;

    use super::*;

    /// Each character is a backup's group, or `-` for none.
    fn backups(claim: &str, groups: &str) -> Vec<StoredBackup> {
        let backup = |group: char| StoredBackup {
            id: format!("{claim}{group}"),
            group: (group != '-').then(|| BackupGroup {
                id: group.into(),
                size: 2,
            }),
            ..StoredBackup::default()
        };
        groups.chars().map(backup).collect()
    }

    #[test]
    fn newest_instant_that_all_claims_have_is_chosen() {
        for (a, b, id, expected) in [
            ("12", "12", None, Some(vec![1, 1])),
            ("123", "-12-", None, Some(vec![1, 2])),
            ("12", "12", Some("b1"), Some(vec![0, 0])),
            ("123", "12", Some("a3"), None),
            ("-", "-", None, None),
            ("1", "", None, None),
        ] {
            assert_eq!(
                common_instant(&[backups("a", a), backups("b", b)], id),
                expected,
                "{a} {b}"
            );
        }
    }
}
