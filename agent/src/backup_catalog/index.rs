//! What one location has below one namespace. The names of a repository's files tell which snapshots exist, so restic runs
//! only for a snapshot that nothing else describes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use anyhow::Result;
use keelson_api::volume_backup::StoredBackup;
use keelson_host::backups::claims::ClaimName;
use keelson_host::backups::repositories::Repositories;
use volume_backup::{RepositoryPath, ResticError};

use super::message;

/// Then other namespaces have their turn.
const LISTING_TIME: Duration = Duration::from_secs(1);
const READ_RETRY_DELAY: Duration = Duration::from_secs(600);

#[derive(Default)]
pub(super) struct Index {
    listed: Option<Instant>,
    /// The claims to list, the most urgent first.
    pending: VecDeque<String>,
    /// Whether each claim has been listed once.
    pub is_complete: bool,
    pub repositories: BTreeMap<RepositoryPath, Repository>,
}

#[derive(Default)]
pub(super) struct Repository {
    /// By full ID.
    pub snapshots: BTreeMap<String, Details>,
    /// When and why restic last failed.
    pub failure: Option<(Instant, String)>,
}

pub(super) enum Details {
    Unread,
    /// Another program took it, or another key opens it.
    Foreign,
    /// With the UID of its namespace.
    Read(Box<StoredBackup>, Option<String>),
}

impl Index {
    pub fn invalidate(&mut self, claims: &BTreeSet<String>) {
        self.pending.retain(|claim| !claims.contains(claim));
        for claim in claims {
            self.pending.push_front(claim.clone());
        }
    }

    pub fn is_listing(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Continues the listing, or starts it again if it is older than `max_age`.
    pub fn list(&mut self, location: &Repositories, namespace: &str, max_age: Duration) -> Result<()> {
        let start = Instant::now();
        if self.listed.is_none_or(|listed| listed.elapsed() >= max_age) {
            let mut claims = BTreeSet::from_iter(location.claim_names(namespace)?);
            self.repositories.retain(|path, _| claims.contains(&path.claim));
            for claim in &self.pending {
                claims.remove(claim);
            }
            self.pending.extend(claims);
            self.listed = Some(start);
        }
        while let Some(name) = self.pending.pop_front() {
            let claim = ClaimName {
                namespace: namespace.to_owned(),
                name,
            };
            if let Err(error) = self.list_claim(location, &claim) {
                self.pending.push_back(claim.name);
                return Err(error);
            }
            if start.elapsed() > LISTING_TIME {
                break;
            }
        }
        self.is_complete |= self.pending.is_empty();
        Ok(())
    }

    fn list_claim(&mut self, location: &Repositories, claim: &ClaimName) -> Result<()> {
        let paths = location.of_claim(claim)?;
        self.repositories
            .retain(|path, _| path.claim != claim.name || paths.contains(path));
        for path in paths {
            let ids = location.snapshot_ids(&path)?;
            let snapshots = &mut self.repositories.entry(path).or_default().snapshots;
            snapshots.retain(|id, _| ids.contains(id));
            for id in ids {
                snapshots.entry(id).or_insert(Details::Unread);
            }
        }
        Ok(())
    }
}

impl Repository {
    pub fn can_be_read(&self) -> bool {
        let failure = self.failure.as_ref();
        failure.is_none_or(|(time, _)| time.elapsed() >= READ_RETRY_DELAY)
    }

    /// Runs restic.
    pub fn read(&mut self, location: &Repositories, path: &RepositoryPath) {
        let points = match location.points_in_background(path) {
            Ok(points) => points,
            Err(error) if matches!(error.downcast_ref(), Some(ResticError::WrongPassword)) => Vec::new(),
            Err(error) => {
                self.failure = Some((Instant::now(), message(&error)));
                return;
            }
        };
        self.failure = None;
        for details in self.snapshots.values_mut() {
            if matches!(details, Details::Unread) {
                *details = Details::Foreign;
            }
        }
        for point in points {
            let details = Details::Read(Box::new(point.stored()), point.snapshot.origin().namespace_uid);
            self.snapshots.insert(point.snapshot.id, details);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use keelson_host::cluster::volume_backups::VolumeBackupAccess;
    use volume_backup::Destination;

    use super::*;

    #[test]
    fn only_announced_claims_are_listed_again_until_the_listing_is_old() -> Result<()> {
        let folder = tempfile::tempdir()?;
        let location = Repositories::new(VolumeBackupAccess {
            destination: Destination::Directory(folder.path().display().to_string()),
            master_key: "key".into(),
        });
        let mut index = Index::default();
        for (digit, added_to, announced, max_age, expected) in [
            ("1", "a", None, Duration::MAX, 1),
            ("2", "a", None, Duration::MAX, 1),
            ("3", "b", Some("a"), Duration::MAX, 2),
            ("x", "b", None, Duration::ZERO, 3),
        ] {
            let directory = folder.path().join(format!("shop/{added_to}/1/snapshots"));
            fs::create_dir_all(&directory)?;
            fs::write(directory.join(digit.repeat(64)), "")?;
            index.invalidate(&BTreeSet::from_iter(announced.map(String::from)));
            index.list(&location, "shop", max_age)?;
            while index.is_listing() {
                index.list(&location, "shop", Duration::MAX)?;
            }
            let counts = index.repositories.values().map(|found| found.snapshots.len());
            assert_eq!(counts.sum::<usize>(), expected, "{digit}");
        }
        Ok(())
    }
}
