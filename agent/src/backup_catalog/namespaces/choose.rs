//! Chooses a backup for each claim of a namespace. No claim starts empty without a word while there is data for its name.

use api::Object as _;
use api::core::v1::PersistentVolumeClaim;
use jiff::Timestamp;
use keelson_api::namespace_backup::StoredObjects;
use keelson_api::namespace_restore::ClaimRestore;
use keelson_api::volume_backup::StoredBackup;
use volume_planning::instant::{newest_instants, passed_over};

/// A backup of a claim with the saved claim's name.
pub(super) struct Found {
    pub backup: StoredBackup,
    /// Whether it is of the saved claim itself.
    pub is_own: bool,
    /// One of release 0.3.0 records none.
    pub namespace_uid: Option<String>,
}

pub(super) struct SavedClaim {
    pub claim: PersistentVolumeClaim,
    /// Its own and then the others, each oldest first.
    pub backups: Vec<Found>,
    /// It has a repository that the key of its location does not open.
    pub has_foreign_repository: bool,
}

impl SavedClaim {
    /// If not, the claim was created again for other storage, which a restore must not replace with a local volume.
    fn is_like(&self, backup: &StoredBackup) -> bool {
        let spec = self.claim.spec.as_ref();
        let class = spec.and_then(|spec| spec.storage_class_name.as_deref());
        let mode = spec.and_then(|spec| spec.volume_mode.as_deref());
        class.is_none_or(|class| class == backup.storage_class_name)
            && mode.unwrap_or("Filesystem") == backup.volume_mode.as_str()
    }
}

pub(super) struct Request<'a> {
    pub source: &'a str,
    pub before: Timestamp,
    /// Of the namespace whose objects are restored.
    pub namespace_uid: &'a str,
    /// The UIDs of those that an administrator has restored into it. Any other with its name can be another tenant's.
    pub predecessors: Vec<&'a str>,
    /// Oldest first.
    pub object_backups: &'a [StoredObjects],
    /// The previous locations that could not be searched.
    pub unreadable: Vec<String>,
}

impl Request<'_> {
    /// Also returns warnings. The error says how to go on.
    pub fn choose(&self, saved: &[SavedClaim]) -> Result<(Vec<ClaimRestore>, Vec<String>), String> {
        let unread = |name: &String| format!("the BackupLocation {name} cannot be read, so its backups are left out");
        let mut warnings = Vec::from_iter(self.unreadable.iter().map(unread));
        let candidates = Vec::from_iter(saved.iter().map(|claim| self.candidates(claim)));
        let stored = |list: &Vec<&Found>| Vec::from_iter(list.iter().map(|found| found.backup.clone()));
        let indexes = newest_instants(&Vec::from_iter(candidates.iter().map(stored)));
        let mut claims = Vec::new();
        for ((claim, list), index) in saved.iter().zip(&candidates).zip(indexes) {
            let Some((index, newest)) = index.zip(list.last()) else {
                warnings.push(self.without_backup(claim, saved)?);
                continue;
            };
            let found = list[index];
            let time = found.backup.time.0;
            let subject = format!("PersistentVolumeClaim {}", claim.claim.name());
            if !found.is_own {
                warnings.push(format!(
                    "{subject} has no backup of its own, so it gets that of an earlier claim with its name, from {time:.0}"
                ));
            }
            warnings.extend(passed_over(&subject, time, newest.backup.time.0));
            let recorded = found.namespace_uid.as_deref().filter(|_| !found.is_own);
            claims.push(ClaimRestore {
                name: claim.claim.name().to_owned(),
                backup: found.backup.clone(),
                namespace_uid: recorded.unwrap_or(self.namespace_uid).to_owned(),
                ..ClaimRestore::default()
            });
        }
        warnings.extend(caveats(&claims));
        Ok((claims, warnings))
    }

    /// Its own backups, or else those of earlier claims that are known to be of the same application.
    fn candidates<'a>(&self, claim: &'a SavedClaim) -> Vec<&'a Found> {
        let is_trusted = |uid: &str| uid == self.namespace_uid || self.predecessors.contains(&uid);
        let mut list = Vec::from_iter(claim.backups.iter().filter(|it| it.backup.time.0 <= self.before));
        if claim.has_foreign_repository || list.iter().any(|it| it.is_own) {
            list.retain(|it| it.is_own);
        } else {
            list.retain(|it| it.namespace_uid.as_deref().is_some_and(is_trusted) && claim.is_like(&it.backup));
        }
        list
    }

    /// A warning if the claim may start empty, and otherwise an error.
    fn without_backup(&self, claim: &SavedClaim, all: &[SavedClaim]) -> Result<String, String> {
        let name = claim.claim.name();
        let before = self.before;
        let problem = format!("PersistentVolumeClaim {name} has no backup until {before:.0}");
        let otherwise = "to restore without its data, create that claim in the target namespace first";
        if claim.has_foreign_repository && !claim.backups.iter().any(|it| it.is_own) {
            return Err(format!(
                "no key opens the repository of PersistentVolumeClaim {name}; restore from a BackupLocation with its key; {otherwise}"
            ));
        }
        let mut earlier = claim.backups.iter().filter(|it| it.backup.time.0 <= before);
        if let Some(found) = earlier.rfind(|it| claim.is_like(&it.backup)) {
            return Err(format!(
                "{problem}, but an earlier namespace with this name, which can be another tenant's, has one from {:.0}; {}; {otherwise}",
                found.backup.time.0,
                self.way_to(found, name, all)
            ));
        }
        if let Some(first) = claim.backups.iter().find(|it| it.is_own) {
            let time = first.backup.time.0;
            return Err(format!(
                "{problem}; for its first one, use --before {time:.0}; {otherwise}"
            ));
        }
        if let Some(location) = self.unreadable.first() {
            return Err(format!(
                "{problem}, unless in the BackupLocation {location}, which cannot be read; repair or delete that; {otherwise}"
            ));
        }
        let warning = format!("PersistentVolumeClaim {name} has no backup, so it gets no data");
        Ok(match claim.backups.last() {
            Some(other) => format!(
                "{warning}; a later claim with its name, or one with another class or mode, has one from {:.0}",
                other.backup.time.0
            ),
            None => warning,
        })
    }

    /// How to restore the earlier namespace that has the backup, as it was last.
    fn way_to(&self, found: &Found, claim: &str, all: &[SavedClaim]) -> String {
        let uid = found.namespace_uid.as_deref();
        let is_its = |it: &&StoredObjects| Some(it.namespace_uid.as_str()) == uid && it.time.0 <= self.before;
        let Some(objects) = self.object_backups.iter().rfind(is_its) else {
            return format!(
                "to use it, create the namespace, and first run `keelson volume restore {}/{claim} --backup {:.8}`",
                self.source, found.backup.id
            );
        };
        let backups = all.iter().flat_map(|claim| &claim.backups);
        let its_backups = backups.filter(|it| it.namespace_uid.as_deref() == uid);
        let times = its_backups
            .map(|it| it.backup.time.0)
            .filter(|time| *time <= self.before);
        let time = times.fold(objects.time.0, Timestamp::max);
        format!("to restore that namespace, use --before {time:.0}")
    }
}

fn caveats(claims: &[ClaimRestore]) -> Vec<String> {
    let mut warnings = Vec::new();
    for ClaimRestore { name, backup, .. } in claims {
        let members = claims.iter().filter(|other| other.backup.group == backup.group).count();
        if backup.group.as_ref().is_some_and(|group| members < group.size as usize) {
            warnings.push(format!(
                "PersistentVolumeClaim {name} was backed up with claims that are not restored to that instant, so their data may not match"
            ));
        }
        if backup.inconsistent {
            warnings.push(format!(
                "PersistentVolumeClaim {name} has an inconsistent backup: its files were copied while they changed"
            ));
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use keelson_api::volume_backup::BackupGroup;
    use serde_json::json;

    use super::*;

    fn time(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    /// A backup at a negative time belongs to a group of two. `owner` is `own`, or the UID of another claim's namespace.
    fn found(second: i64, owner: &str) -> Found {
        Found {
            backup: StoredBackup {
                time: time(second.abs()).into(),
                storage_class_name: "local".into(),
                group: (second < 0).then(|| BackupGroup {
                    id: second.to_string(),
                    size: 2,
                }),
                ..StoredBackup::default()
            },
            is_own: owner == "own",
            namespace_uid: (!owner.is_empty()).then(|| owner.to_owned()),
        }
    }

    fn saved(class: &str, backups: Vec<Found>) -> SavedClaim {
        let claim = json!({"metadata": {"name": "data"}, "spec": {"storageClassName": class}});
        SavedClaim {
            claim: PersistentVolumeClaim::from_value(claim).unwrap(),
            backups,
            has_foreign_repository: false,
        }
    }

    fn request(before: i64, object_backups: &[StoredObjects]) -> Request<'_> {
        Request {
            source: "shop",
            before: time(before),
            namespace_uid: "same",
            predecessors: vec!["restored"],
            object_backups,
            unreadable: Vec::new(),
        }
    }

    #[test]
    fn claims_of_a_group_get_the_same_instant() {
        for (case, data, log, before, expected, warning) in [
            ("the last", &[1, 3][..], &[2][..], 9, [3, 2], None),
            ("not later", &[1, 3], &[2, 4], 3, [3, 2], None),
            ("a group", &[-1, -2], &[-1, -2], 9, [2, 2], None),
            ("a failed upload", &[-1, -2, -3], &[-1], 9, [1, 1], Some("newer backup")),
            ("one alone", &[-1, 5], &[-1], 9, [1, 1], Some("newer backup")),
            ("nothing in common", &[-2], &[1], 9, [2, 1], Some("may not match")),
        ] {
            let claim = |times: &[i64]| saved("local", times.iter().map(|time| found(*time, "own")).collect());
            let (claims, warnings) = request(before, &[]).choose(&[claim(data), claim(log)]).unwrap();
            let times = Vec::from_iter(claims.iter().map(|claim| claim.backup.time.0.as_second()));
            assert_eq!(times, expected, "{case}");
            assert_eq!(warnings.len(), usize::from(warning.is_some()), "{case}");
            assert!(warnings.concat().contains(warning.unwrap_or_default()), "{case}");
        }
    }

    #[test]
    fn claim_does_not_start_empty_while_its_name_has_data() {
        let objects = [StoredObjects {
            namespace_uid: "stranger".into(),
            time: time(4).into(),
            ..StoredObjects::default()
        }];
        // The expected outcome, and a part of the warnings or of the error.
        for (class, backups, outcome, text) in [
            ("local", &[(1, "own"), (2, "same")][..], "1 of same", ""),
            ("local", &[(1, "same"), (2, "same")], "2 of same", "earlier claim"),
            (
                "local",
                &[(2, "restored"), (6, "restored")],
                "2 of restored",
                "00:00:02Z",
            ),
            (
                "local",
                &[(6, "own"), (2, "restored")],
                "2 of restored",
                "earlier claim",
            ),
            (
                "local",
                &[(2, "restored"), (3, "stranger")],
                "2 of restored",
                "earlier claim",
            ),
            ("local", &[(3, "stranger")], "error", "--before 1970-01-01T00:00:04Z"),
            ("local", &[(5, "stranger")], "error", "--before 1970-01-01T00:00:05Z"),
            ("local", &[(3, "")], "error", "keelson volume restore shop/data"),
            (
                "local",
                &[(6, "own"), (7, "own")],
                "error",
                "--before 1970-01-01T00:00:06Z",
            ),
            ("local", &[(6, "same")], "empty", "00:00:06Z"),
            ("nfs", &[(2, "same")], "empty", "00:00:02Z"),
            ("local", &[], "empty", "gets no data"),
        ] {
            let claim = saved(class, backups.iter().map(|(time, owner)| found(*time, owner)).collect());
            let describe = |it: &ClaimRestore| format!("{} of {}", it.backup.time.0.as_second(), it.namespace_uid);
            let (result, message) = match request(5, &objects).choose(&[claim]) {
                Ok((claims, warnings)) => (claims.first().map_or("empty".to_owned(), describe), warnings.concat()),
                Err(error) => ("error".to_owned(), error),
            };
            assert_eq!(result, outcome, "{backups:?}");
            assert!(message.contains(text), "{message}");
        }
    }

    #[test]
    fn repository_with_another_key_is_not_taken_for_absent() {
        // After a change of the key, a previous location opens the same repository.
        for (owner, is_restored) in [(None, false), (Some("same"), false), (Some("own"), true)] {
            let mut claim = saved("local", Vec::from_iter(owner.map(|owner| found(1, owner))));
            claim.has_foreign_repository = true;
            let outcome = request(5, &[]).choose(&[claim]);
            assert_eq!(outcome.is_ok(), is_restored, "{owner:?}");
            assert_eq!(format!("{outcome:?}").contains("no key opens"), !is_restored);
        }
    }

    #[test]
    fn unreadable_location_stops_only_a_claim_without_a_backup() {
        let mut request = request(5, &[]);
        request.unreadable.push("previous".into());
        for (backups, is_restored) in [(vec![found(1, "own")], true), (vec![], false)] {
            let outcome = request.choose(&[saved("local", backups)]);
            assert_eq!(outcome.is_ok(), is_restored);
            assert!(format!("{outcome:?}").contains("BackupLocation previous"));
        }
    }
}
