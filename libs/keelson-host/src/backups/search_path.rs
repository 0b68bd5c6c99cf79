//! The locations in which backups are looked for. After a change of its bucket or key, a cluster has several.

use std::cell::RefCell;
use std::collections::BTreeSet;

use anyhow::Result;
use keelson_api::backup_location::BackupLocationSpec;
use keelson_api::namespace_backup::StoredObjects;
use volume_backup::{RepositoryPath, ResticError};

use super::claims::ClaimName;
use super::repositories::{Repositories, RestorePoint};
use crate::cluster::api::ApiClient;
use crate::system::{block_on, output};

/// An error of the first location is fatal. A previous one may no longer exist, which must not prevent every restore.
///
/// Warnings go to the standard error, because the output can be a file from a backup.
pub struct SearchPath {
    first: Repositories,
    previous: Vec<Repositories>,
    /// The names of the previous locations that have failed. They are not asked again.
    skipped: RefCell<BTreeSet<String>>,
}

/// What the repositories of a claim's name have.
struct Reading<'a> {
    /// Oldest first.
    points: Vec<RestorePoint>,
    has_opened_any: bool,
    /// The repositories that no location opens.
    failures: Vec<(&'a Repositories, RepositoryPath, anyhow::Error)>,
}

impl SearchPath {
    pub fn new(first: Repositories) -> Self {
        Self {
            first,
            previous: Vec::new(),
            skipped: RefCell::default(),
        }
    }

    /// Only the BackupLocation with that name, or else the cluster's own location and its previous ones.
    pub fn of_cluster(api: &ApiClient, location: Option<&str>) -> Result<Self> {
        Self::with_credentials(api, location, |name| Repositories::of_location(api, name))
    }

    /// Like [`Self::of_cluster`], for a caller that has its own credentials for the locations.
    pub fn with_credentials(
        api: &ApiClient,
        location: Option<&str>,
        open: impl Fn(Option<&str>) -> Result<Repositories>,
    ) -> Result<Self> {
        let mut search_path = Self::new(open(location)?);
        if location.is_none() {
            let objects = block_on(api.list_custom::<BackupLocationSpec>(""))??;
            for object in objects.iter().filter(|object| object.spec.list_for_owners) {
                let name = object.name();
                search_path.add_previous(name, open(Some(name)));
            }
        }
        Ok(search_path)
    }

    fn add_previous(&mut self, name: &str, location: Result<Repositories>) {
        match location {
            Ok(location) => self.previous.push(location),
            Err(error) => self.skip(name, &error),
        }
    }

    fn skip(&self, name: &str, error: &anyhow::Error) {
        output::error(format_args!(
            "warning: the backups in the BackupLocation {name} are left out: {error:#}"
        ));
        self.skipped.borrow_mut().insert(name.to_owned());
    }

    /// The previous locations that could not be read so far.
    pub fn skipped(&self) -> Vec<String> {
        self.skipped.borrow().iter().cloned().collect()
    }

    /// What `read` finds in each location, in their order.
    pub fn search<'a, T>(&'a self, read: impl Fn(&'a Repositories) -> Result<Vec<T>>) -> Result<Vec<T>> {
        let mut found = read(&self.first)?;
        for location in &self.previous {
            let name = location.name().unwrap_or_default();
            if self.skipped.borrow().contains(name) {
                continue;
            }
            match read(location) {
                Ok(more) => found.extend(more),
                Err(error) => self.skip(name, &error),
            }
        }
        Ok(found)
    }

    /// The location of a backup that this has found.
    pub fn location_of(&self, point: &RestorePoint) -> &Repositories {
        let mut previous = self.previous.iter();
        let found = previous.find(|location| location.name() == point.location_name.as_deref());
        found.unwrap_or(&self.first)
    }

    /// Each repository of a claim with its URL, sorted.
    pub fn all(&self) -> Result<BTreeSet<(RepositoryPath, String)>> {
        let found = self.search(|location| {
            let paths = location.all()?;
            Ok(Vec::from_iter(
                paths.iter().map(|path| (path.clone(), location.url(path))),
            ))
        })?;
        Ok(found.into_iter().collect())
    }

    /// Reads those repositories of the claim's name that `is_wanted` accepts.
    fn read_claim(
        &self,
        claim: &ClaimName,
        is_wanted: impl Fn(&RepositoryPath) -> bool,
        read: impl Fn(&Repositories, &RepositoryPath) -> Result<Vec<RestorePoint>>,
    ) -> Result<Reading<'_>> {
        let repositories = self.search(|location| {
            let paths = location.of_claim(claim)?.into_iter().filter(&is_wanted);
            Ok(Vec::from_iter(paths.map(|path| (location, path))))
        })?;
        let mut points = Vec::new();
        let mut opened = BTreeSet::new();
        let mut failures = Vec::new();
        for (location, path) in repositories {
            match read(location, &path) {
                Ok(found) => points.extend(found),
                Err(error) if matches!(error.downcast_ref(), Some(ResticError::NoRepository)) => (),
                Err(error) => {
                    failures.push((location, path, error));
                    continue;
                }
            }
            opened.insert(location.url(&path));
        }
        // After a change of the key alone, two locations have the repository, and one opens it.
        failures.retain(|(location, path, _)| !opened.contains(&location.url(path)));
        Ok(Reading {
            points: oldest_first(points),
            has_opened_any: !opened.is_empty(),
            failures,
        })
    }

    /// Oldest first. A repository that cannot be read is an error only if it is `current` in the cluster's own location,
    /// or if no other can be read.
    pub fn points_of(&self, claim: &ClaimName, current: Option<&RepositoryPath>) -> Result<Vec<RestorePoint>> {
        let reading = self.read_claim(claim, |_| true, Repositories::points_in)?;
        for (location, path, error) in reading.failures {
            let is_current = location.name().is_none() && current == Some(&path);
            if is_current || !reading.has_opened_any {
                return Err(error);
            }
            output::error(format_args!("warning: {error:#}"));
        }
        Ok(reading.points)
    }

    /// For a daemon, whose warnings no user reads: a repository that cannot be read counts as a failure of its location.
    /// Also returns whether there is one that no key opens.
    pub fn points_in_background(
        &self,
        claim: &ClaimName,
        is_wanted: impl Fn(&RepositoryPath) -> bool,
    ) -> Result<(Vec<RestorePoint>, bool)> {
        let reading = self.read_claim(claim, is_wanted, Repositories::points_in_background)?;
        let mut has_other_key = false;
        for (location, _, error) in reading.failures {
            if matches!(error.downcast_ref(), Some(ResticError::WrongPassword)) {
                has_other_key = true;
            } else if location.name() == self.first.name() {
                return Err(error);
            } else {
                self.skip(location.name().unwrap_or_default(), &error);
            }
        }
        Ok((reading.points, has_other_key))
    }

    /// Oldest first.
    pub fn object_backups(&self, namespace: &str) -> Result<Vec<StoredObjects>> {
        let mut backups = self.search(|location| location.object_backups(namespace))?;
        let mut seen = BTreeSet::new();
        backups.retain(|backup| seen.insert(backup.id.clone()));
        backups.sort_by_key(|backup| backup.time);
        Ok(backups)
    }
}

/// Of a backup that was copied to another location, only the first stays.
fn oldest_first(mut points: Vec<RestorePoint>) -> Vec<RestorePoint> {
    let mut seen = BTreeSet::new();
    points.retain(|point| seen.insert((point.repository.clone(), point.snapshot.id.clone())));
    points.sort_by_key(|point| point.snapshot.time);
    points
}

#[cfg(test)]
mod tests {
    use volume_backup::Destination;

    use super::*;
    use crate::cluster::volume_backups::VolumeBackupAccess;

    #[test]
    fn only_a_previous_location_may_be_unreadable() -> Result<()> {
        let folder = tempfile::tempdir()?;
        for directory in ["new/shop/log/2", "old/shop/data/1"] {
            std::fs::create_dir_all(folder.path().join(directory))?;
        }
        let access = |directory: &str| VolumeBackupAccess {
            destination: Destination::Directory(folder.path().join(directory).display().to_string()),
            master_key: "key".into(),
        };
        for (own, previous, repositories, skipped) in [
            ("new", "old", Some(2), 0),
            ("new", "new", Some(1), 0),
            ("new", "gone", Some(1), 1),
            ("gone", "old", None, 0),
        ] {
            let mut search_path = SearchPath::new(Repositories::new(access(own)));
            search_path.add_previous("previous", Ok(Repositories::named("previous", access(previous))));
            let found = search_path.all().ok().map(|all| all.len());
            assert_eq!(found, repositories, "{own} {previous}");
            assert_eq!(search_path.skipped().len(), skipped, "{own} {previous}");
        }
        Ok(())
    }

    #[test]
    fn repository_is_unreadable_only_if_no_location_opens_it() -> Result<()> {
        let folder = tempfile::tempdir()?;
        std::fs::create_dir_all(folder.path().join("shop/data/1"))?;
        let access = VolumeBackupAccess {
            destination: Destination::Directory(folder.path().display().to_string()),
            master_key: "key".into(),
        };
        let mut search_path = SearchPath::new(Repositories::new(access.clone()));
        search_path.add_previous("previous", Ok(Repositories::named("previous", access)));
        let claim = ClaimName::parse("data", "shop")?;
        for (opener, wanted_uid, failures) in [("previous", "1", 0), ("neither", "1", 2), ("neither", "2", 0)] {
            let reading = search_path.read_claim(
                &claim,
                |path| path.uid == wanted_uid,
                |location, _| {
                    anyhow::ensure!(location.name() == Some(opener), "wrong password");
                    Ok(Vec::new())
                },
            )?;
            assert_eq!(reading.failures.len(), failures, "{opener} {wanted_uid}");
        }
        Ok(())
    }
}
