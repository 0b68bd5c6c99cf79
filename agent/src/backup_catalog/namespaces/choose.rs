//! Chooses a backup for each claim of a namespace.

use std::collections::BTreeMap;

use jiff::Timestamp;
use keelson_api::namespace_restore::ClaimRestore;
use keelson_api::volume_backup::StoredBackup;

/// By claim.
pub(super) type Backups = BTreeMap<String, Vec<StoredBackup>>;

fn group_of(backup: &StoredBackup) -> Option<&str> {
    backup.group.as_ref().map(|group| group.id.as_str())
}

/// Each claim gets its last backup until `before`. If the upload of another claim of that instant has failed, it gets
/// the last one that they have together. Also returns warnings.
pub(super) fn choose(backups: &Backups, before: Timestamp) -> (Vec<ClaimRestore>, Vec<String>) {
    let mut warnings = Vec::new();
    let mut newest = Vec::new();
    for (name, all) in backups {
        let eligible = all.iter().filter(|backup| backup.time.0 <= before);
        match eligible.max_by_key(|backup| backup.time) {
            Some(backup) => newest.push((name, backup)),
            None => warnings.push(format!(
                "PersistentVolumeClaim {name} has no backup, so it gets no data"
            )),
        }
    }
    let is_complete = |backup: &StoredBackup, among: &[(&String, &StoredBackup)]| {
        let members = among.iter().filter(|(_, other)| other.group == backup.group).count();
        backup.group.as_ref().is_none_or(|group| members >= group.size as usize)
    };
    // The backup that the claim took together with one that is still the last of another claim.
    let shared = |name: &String, own: &StoredBackup| {
        let is_shared = |candidate: &&StoredBackup| {
            let is_older = candidate.time < own.time && candidate.group.is_some();
            is_older && newest.iter().any(|(_, other)| group_of(other) == group_of(candidate))
        };
        backups[name].iter().filter(is_shared).min_by_key(|backup| backup.time)
    };
    let mut chosen = Vec::new();
    for &(name, backup) in &newest {
        let earlier = (!is_complete(backup, &newest)).then(|| shared(name, backup));
        chosen.push((name, earlier.flatten().unwrap_or(backup)));
    }
    let mut claims = Vec::new();
    for &(name, backup) in &chosen {
        if !is_complete(backup, &chosen) {
            warnings.push(format!(
                "PersistentVolumeClaim {name} was backed up with claims that have no backup of that instant, so their data may not match"
            ));
        }
        if backup.inconsistent {
            warnings.push(format!(
                "PersistentVolumeClaim {name} has an inconsistent backup: its files were copied while they changed"
            ));
        }
        claims.push(ClaimRestore {
            name: name.clone(),
            backup: backup.clone(),
            ..ClaimRestore::default()
        });
    }
    (claims, warnings)
}

#[cfg(test)]
mod tests {
    use keelson_api::volume_backup::BackupGroup;

    use super::*;

    /// A backup at a negative time belongs to a group of two.
    fn backups(times: &[i64]) -> Vec<StoredBackup> {
        let backup = |time: &i64| StoredBackup {
            time: Timestamp::from_second(time.abs()).unwrap().into(),
            group: (*time < 0).then(|| BackupGroup {
                id: time.to_string(),
                size: 2,
            }),
            ..StoredBackup::default()
        };
        times.iter().map(backup).collect()
    }

    #[test]
    fn claims_of_a_group_get_the_same_instant() {
        for (case, data, log, before, expected, warnings) in [
            ("the last", &[1, 3][..], &[2][..], 9, &[3, 2][..], 0),
            ("not later", &[1, 3], &[2, 4], 3, &[3, 2], 0),
            ("too early", &[1], &[2], 1, &[1], 1),
            ("a group", &[-1, -2], &[-1, -2], 9, &[2, 2], 0),
            ("a failed upload", &[-1, -2, -3], &[-1], 9, &[1, 1], 0),
            ("nothing in common", &[-2], &[1], 9, &[2, 1], 1),
            ("no longer a group", &[-1, 5], &[-1], 9, &[5, 1], 1),
        ] {
            let backups = Backups::from([("data".into(), backups(data)), ("log".into(), backups(log))]);
            let (claims, found) = choose(&backups, Timestamp::from_second(before).unwrap());
            let times = Vec::from_iter(claims.iter().map(|claim| claim.backup.time.0.as_second()));
            assert_eq!((times.as_slice(), found.len()), (expected, warnings), "{case}");
        }
    }
}
