//! The daily work on the repositories of the namespaces' objects.

use anyhow::{Context as _, Result};
use jiff::Timestamp;
use keelson_api::namespace_restore::NamespaceRestoreSpec;
use keelson_host::backups::claims::ClaimName;
use keelson_host::backups::objects::is_absent;
use keelson_host::backups::repositories::Repositories;
use keelson_host::backups::verification::{self, Depth};
use keelson_host::cluster::api::ApiClient;
use keelson_host::config::volume_backup::Retention;
use keelson_host::system::{block_on, output};
use volume_backup::{RepositoryPath, ResticError};

use super::{retention, work};

pub(super) struct ObjectMaintenance<'a> {
    pub api: &'a ApiClient,
    pub repositories: &'a Repositories,
}

impl ObjectMaintenance<'_> {
    pub fn paths(&self) -> Result<Vec<RepositoryPath>> {
        let mut paths = Vec::new();
        for namespace in self.repositories.namespaces()? {
            paths.extend(self.repositories.of_objects(&namespace)?);
        }
        Ok(paths)
    }

    /// `retention` is `None` if nothing may be deleted.
    pub fn maintain(&self, path: &RepositoryPath, retention: Option<Retention>) -> Result<()> {
        let repository = self.repositories.open(path)?;
        let restic = &repository.restic;
        let snapshots = match restic.snapshots() {
            // An earlier cluster may have used the same location.
            Err(ResticError::WrongPassword | ResticError::NoRepository) => return Ok(()),
            snapshots => snapshots?,
        };
        // They are small.
        match verification::check(restic, Depth::AllData) {
            Err(ResticError::Locked(_)) => {
                output::line(format_args!("{path}: left for the next run"));
                return Ok(());
            }
            checked => checked.context("verification failed")?,
        }
        let expired = retention.map(|retention| retention::expired(&snapshots, retention, Timestamp::now()));
        let mut expired = expired.unwrap_or_default();
        if !expired.is_empty() {
            let needed = retention::nearest_to(&snapshots, &self.volume_backup_times(path)?);
            let is_in_use = self.has_chosen(path)?;
            expired.retain(|snapshot| !is_in_use && !needed.contains(snapshot.id.as_str()));
        }
        work::forget(restic, &expired)?;
        output::line(format_args!(
            "{path}: verified, {} old backup(s) deleted",
            expired.len()
        ));
        Ok(())
    }

    /// Of the namespace with the repository's UID, and those that record none.
    pub fn volume_backup_times(&self, path: &RepositoryPath) -> Result<Vec<Timestamp>> {
        let mut times = Vec::new();
        for name in self.repositories.claim_names(&path.namespace)? {
            let namespace = path.namespace.clone();
            for repository in self.repositories.of_claim(&ClaimName { namespace, name })? {
                let mut points = match self.repositories.points_in(&repository) {
                    Err(error) if is_absent(&error) => continue,
                    points => points?,
                };
                points.retain(|point| point.snapshot.origin().namespace_uid.is_none_or(|uid| uid == path.uid));
                times.extend(points.iter().map(|point| point.snapshot.time));
            }
        }
        Ok(times)
    }

    /// Whether an unfinished NamespaceRestore needs the repository, of objects or of a claim. It takes no lock.
    pub fn has_chosen(&self, path: &RepositoryPath) -> Result<bool> {
        let restores = block_on(self.api.list_custom::<NamespaceRestoreSpec>(""))??;
        let repository = path.to_string();
        let mut statuses = restores
            .iter()
            .map(|it| &it.status)
            .filter(|it| !it.summary.has_ended());
        Ok(statuses.any(|status| {
            let mut claims = status.claims.iter();
            status.objects.as_ref().is_some_and(|it| it.namespace_uid == path.uid)
                || claims.any(|claim| !claim.finished && claim.backup.repository == repository)
        }))
    }
}
