//! Which backups a namespace may see.

use std::collections::{BTreeMap, BTreeSet};

use api::core::v1::PersistentVolume;
use jiff::Timestamp;
use keelson_api::backup_report::BackupReport;
use keelson_api::volume_backup::StoredBackup;
use local_volumes::backup::CompletedBackup;
use volume_backup::RepositoryPath;

use super::index::{Details, Index};

/// A repository and a snapshot's short ID, which is all that a node with restic 0.14 reports.
pub(super) type Key = (String, String);

pub(super) fn key(repository: &str, id: &str) -> Key {
    (repository.to_owned(), format!("{id:.8}"))
}

pub(super) fn key_of(backup: &StoredBackup) -> Key {
    key(&backup.repository, &backup.id)
}

/// A namespace of a location, and the right by which the target namespace reads it.
#[derive(Clone, Default)]
pub(super) struct Source {
    /// `None` for the cluster's own.
    pub location: Option<String>,
    pub namespace: String,
    /// The BackupImport. Without one, the target sees only what it owns.
    pub import: Option<String>,
    /// Of the target, or the one that the import selects.
    pub namespace_uid: Option<String>,
    /// For a previous location: backups before this time may have been the own location's.
    pub own_until: Option<Timestamp>,
}

#[derive(Clone)]
pub(super) struct Entry {
    pub repository: RepositoryPath,
    /// With the full ID.
    pub backup: StoredBackup,
    pub import: Option<String>,
}

/// What the cluster knows about the target's own backups without restic.
#[derive(Default)]
pub(super) struct Owned {
    pub claim_uids: BTreeSet<String>,
    pub backups: BTreeMap<Key, StoredBackup>,
}

#[derive(Default)]
pub(super) struct View {
    pub entries: BTreeMap<Key, Entry>,
    /// These exist, but it is not known yet whose they are.
    pub unread: BTreeSet<Key>,
    /// These exist, but another program took them, or they are not for the namespace.
    pub rejected: BTreeSet<Key>,
    /// These may have more backups.
    pub unlisted: Vec<Source>,
}

/// What one source has contributed.
#[derive(Default)]
pub(super) struct Contribution {
    pub granted: Vec<Key>,
    pub unread: BTreeSet<RepositoryPath>,
}

impl View {
    /// If two sources have a backup, the first counts.
    pub fn add(&mut self, source: &Source, index: &Index, owned: &Owned) -> Contribution {
        let mut contribution = Contribution::default();
        for (path, repository) in &index.repositories {
            let path_text = path.to_string();
            for (id, details) in &repository.snapshots {
                let key = key(&path_text, id);
                let known = owned.backups.get(&key).filter(|_| source.import.is_none());
                let backup = match (details, known) {
                    (Details::Unread | Details::Read(..), Some(backup)) => backup,
                    (Details::Read(backup, uid), None) if grants(source, path, uid.as_deref(), owned) => &**backup,
                    (Details::Foreign | Details::Read(..), _) => {
                        self.rejected.insert(key);
                        continue;
                    }
                    (Details::Unread, None) => {
                        contribution.unread.insert(path.clone());
                        self.unread.insert(key);
                        continue;
                    }
                };
                contribution.granted.push(key.clone());
                self.entries.entry(key).or_insert_with(|| Entry {
                    repository: path.clone(),
                    backup: StoredBackup {
                        id: id.clone(),
                        location_name: source.location.clone(),
                        ..backup.clone()
                    },
                    import: source.import.clone(),
                });
            }
        }
        contribution
    }

    /// Whether a backup without an entry may still turn out to have one.
    pub fn may_have(&self, backup: &StoredBackup) -> bool {
        let namespace = backup.repository.split('/').next().unwrap_or_default();
        let may_be_in = |source: &Source| {
            let may_have_moved = source.own_until.is_some_and(|until| backup.time.0 <= until);
            source.namespace == namespace && (source.location == backup.location_name || may_have_moved)
        };
        self.unread.contains(&key_of(backup)) || self.unlisted.iter().any(may_be_in)
    }
}

/// `recorded` is the namespace's UID in the snapshot, which one of release 0.3.0 lacks.
fn grants(source: &Source, path: &RepositoryPath, recorded: Option<&str>, owned: &Owned) -> bool {
    let is_same = recorded.zip(source.namespace_uid.as_deref()).map(|(a, b)| a == b);
    if source.import.is_some() {
        is_same != Some(false)
    } else {
        is_same == Some(true) || owned.claim_uids.contains(&path.uid)
    }
}

/// A backup that the volume's node has reported.
pub(super) fn reported(
    volume: &PersistentVolume,
    repository: &RepositoryPath,
    backup: CompletedBackup,
) -> Option<StoredBackup> {
    let report = BackupReport {
        id: backup.snapshot,
        time: backup.time,
        size_bytes: backup.bytes,
        group: backup.group,
        is_inconsistent: backup.is_inconsistent,
    };
    report.into_stored(volume, repository.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespace_sees_what_it_owns_or_imports() {
        let path: RepositoryPath = "shop/data/claim".parse().unwrap();
        for (case, is_import, uid, recorded, has_claim, expected) in [
            ("own", false, Some("a"), Some("a"), false, true),
            ("a reused name", false, Some("b"), Some("a"), false, false),
            ("old, with its claim", false, Some("a"), None, true, true),
            ("old, without it", false, Some("a"), None, false, false),
            ("imported", true, None, Some("a"), false, true),
            ("imported by UID", true, Some("a"), Some("a"), false, true),
            ("another UID", true, Some("b"), Some("a"), true, false),
            ("old and imported", true, Some("b"), None, false, true),
        ] {
            let source = Source {
                import: is_import.then(|| "import".to_owned()),
                namespace_uid: uid.map(String::from),
                ..Source::default()
            };
            let owned = Owned {
                claim_uids: BTreeSet::from_iter(has_claim.then(|| path.uid.clone())),
                ..Owned::default()
            };
            let mut index = Index::default();
            let snapshots = &mut index.repositories.entry(path.clone()).or_default().snapshots;
            snapshots.insert(
                "1".repeat(64),
                Details::Read(Box::default(), recorded.map(String::from)),
            );
            let mut view = View::default();
            view.add(&source, &index, &owned);
            assert_eq!(view.entries.len(), usize::from(expected), "{case}");
        }
    }

    #[test]
    fn known_backup_needs_no_restic_and_follows_its_location() {
        let mut index = Index::default();
        let repository = index.repositories.entry("shop/data/1".parse().unwrap()).or_default();
        repository.snapshots.insert("1".repeat(64), Details::Unread);
        let key = key("shop/data/1", "11111111");
        let owned = Owned {
            backups: BTreeMap::from([(key.clone(), StoredBackup::default())]),
            ..Owned::default()
        };
        let source = Source {
            location: Some("previous".into()),
            ..Source::default()
        };
        let mut view = View::default();
        assert!(view.add(&source, &index, &owned).unread.is_empty());
        assert_eq!(view.entries[&key].backup.location_name, source.location);
        assert_eq!(view.entries[&key].backup.id.len(), 64);
    }
}
