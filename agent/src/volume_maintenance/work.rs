//! The daily work on the repositories: verification, and the removal of old backups. It runs on the control plane node
//! that takes the cluster's backups, so that the other nodes need no permission to delete.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use api::Object as _;
use api::core::v1::{ConfigMap, Namespace, PersistentVolumeClaim};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use keelson_api::backup_schedule::{BackupScheduleSpec, PeriodRetention};
use keelson_host::backups::claims::LocalVolume;
use keelson_host::backups::kept;
use keelson_host::backups::repositories::Repositories;
use keelson_host::backups::verification::{self, Depth};
use keelson_host::cluster::api::ApiClient;
use keelson_host::cluster::volume_backups::{self, VolumeBackupAccess};
use keelson_host::config::ClusterConfig;
use keelson_host::config::volume_backup::Retention;
use keelson_host::config::volume_backup::backup_destination;
use keelson_host::system::{block_on, output};
use local_volumes::backup::{BackupStatus, Verification};
use serde_json::json;
use volume_backup::{RepositoryPath, Restic, ResticError, Snapshot, TRANSFER_STALL_LIMIT};

use super::objects::ObjectMaintenance;
use super::retention;

/// After this time, the remaining repositories wait for the next day, on which they come first.
const TIME_BUDGET: Duration = Duration::from_secs(8 * 3600);
/// For the repositories in which a backup is running.
const LOCK_RETRY_DELAYS: [Duration; 3] = [
    Duration::from_secs(20),
    Duration::from_secs(120),
    Duration::from_secs(900),
];
/// Keeps a command line short.
const MAX_FORGOTTEN_PER_CALL: usize = 1000;
const CONFIG_MAPS: &str = "/api/v1/namespaces/kube-system/configmaps";
/// For each repository without its claim or namespace, by UID, when that was first seen.
const DELETED_CLAIMS: &str = "keelson-deleted-claims";

/// `config` has its sealed keys.
pub(super) fn run(api: &ApiClient, config: &ClusterConfig) -> Result<()> {
    let Some((settings, destination)) = config.volume_backups().zip(backup_destination(config)) else {
        return Ok(());
    };
    let repositories = Repositories::new(VolumeBackupAccess {
        destination,
        ..block_on(volume_backups::read(api))??
    });
    repositories.check_can_unlock()?;
    let s3 = config.backup.as_ref().and_then(|backup| backup.s3_config.as_ref());
    let maintenance = Maintenance {
        api,
        retention: Some(settings.retention()).filter(|_| !s3.is_some_and(|s3| s3.keep_all)),
        // Before the volumes, so that the repository of a new claim is not taken for that of a deleted one.
        paths: repositories.all()?,
        volumes: block_on(LocalVolume::list(api))??,
        repositories,
    };
    let start = Instant::now();
    let maintained = maintenance.maintain_volumes();
    let of_objects = maintenance.objects().paths()?;
    let mut outcome = maintenance.remove_abandoned(&of_objects).and(maintained);
    // Last, because the remaining volume backups decide which objects stay.
    for path in of_objects.iter().take_while(|_| start.elapsed() < TIME_BUDGET * 2) {
        let maintained = maintenance.objects().maintain(path, maintenance.retention);
        outcome = outcome.and(maintained.with_context(|| format!("cannot maintain the backups in {path}")));
    }
    outcome
}

pub(super) fn forget(restic: &Restic, expired: &[&Snapshot]) -> Result<()> {
    for batch in expired.chunks(MAX_FORGOTTEN_PER_CALL) {
        let mut arguments = vec!["forget", "--quiet"];
        arguments.extend(batch.iter().map(|snapshot| snapshot.id.as_str()));
        restic.without_stale_locks(|| restic.output(&arguments, TRANSFER_STALL_LIMIT))?;
    }
    if !expired.is_empty() {
        restic.without_stale_locks(|| restic.output(&["prune", "--quiet"], TRANSFER_STALL_LIMIT))?;
    }
    Ok(())
}

struct Maintenance<'a> {
    api: &'a ApiClient,
    repositories: Repositories,
    /// `None` if nothing may be deleted.
    retention: Option<Retention>,
    paths: Vec<RepositoryPath>,
    volumes: Vec<LocalVolume>,
}

impl Maintenance<'_> {
    fn objects(&self) -> ObjectMaintenance<'_> {
        ObjectMaintenance {
            api: self.api,
            repositories: &self.repositories,
        }
    }

    fn maintain_volumes(&self) -> Result<()> {
        let start = Instant::now();
        let should_have_backups = |volume: &&LocalVolume| {
            let last_good = volume.annotation::<BackupStatus>().and_then(|status| status.last_good);
            let url = self.repositories.url(&volume.repository);
            self.paths.contains(&volume.repository) || last_good.is_some_and(|backup| backup.repository == url)
        };
        let mut waiting = Vec::from_iter(self.volumes.iter().filter(should_have_backups));
        waiting.sort_by_cached_key(|volume| volume.annotation::<Verification>().map(|last| last.time));
        let mut failures = Vec::new();
        for delay in [Duration::ZERO].into_iter().chain(LOCK_RETRY_DELAYS) {
            if waiting.is_empty() || start.elapsed() > TIME_BUDGET {
                break;
            }
            std::thread::sleep(delay);
            waiting.retain(|volume| {
                if start.elapsed() > TIME_BUDGET {
                    return true;
                }
                let Err(error) = self.maintain(volume) else {
                    return false;
                };
                output::line(format_args!("{}: {error:#}", volume.claim()));
                let is_locked = matches!(error.downcast_ref(), Some(ResticError::Locked(_)));
                failures.extend((!is_locked).then(|| format!("{}: {error:#}", volume.claim())));
                is_locked
            });
        }
        for volume in waiting {
            output::line(format_args!("{}: left for the next run", volume.claim()));
        }
        match failures.first() {
            Some(first) => bail!("cannot maintain the backups of {} volume(s); {first}", failures.len()),
            None => Ok(()),
        }
    }

    /// A failed verification is no error here, because it is reported on the volume.
    fn maintain(&self, volume: &LocalVolume) -> Result<()> {
        let repository = self.repositories.open(&volume.repository)?;
        // Otherwise, tomorrow's part of the data would clear the error.
        let has_failed = volume
            .annotation::<Verification>()
            .is_some_and(|last| last.error.is_some());
        let depth = if has_failed { Depth::AllData } else { Depth::Daily };
        let damage = match verification::check(&repository.restic, depth) {
            Err(error @ (ResticError::Locked(_) | ResticError::NotInstalled | ResticError::Io(_))) => {
                return Err(error.into());
            }
            outcome => outcome.err(),
        };
        let deleted = match self.retention.filter(|_| damage.is_none()) {
            Some(retention) => self.delete_expired(&repository.restic, &volume.repository, retention),
            None => Ok(0),
        };
        // After the deletion, because this makes the catalog list the repository.
        match verification::record(self.api, volume, damage.as_ref()) {
            Err(error) if keelson_host::cluster::api::is_not_found(&error) => (),
            recorded => recorded?,
        }
        if let Some(error) = damage {
            output::line(format_args!("{}: verification failed: {error}", volume.claim()));
            return Ok(());
        }
        let deleted = deleted?;
        output::line(format_args!(
            "{}: verified, {deleted} old backup(s) deleted",
            volume.claim()
        ));
        Ok(())
    }

    fn delete_expired(&self, restic: &Restic, path: &RepositoryPath, retention: Retention) -> Result<usize> {
        let snapshots = restic.snapshots()?;
        let now = Timestamp::now();
        let mut expired = retention::expired(&snapshots, retention, now);
        if expired.is_empty() || self.is_being_restored(path)? {
            return Ok(0);
        }
        for (periods, zone) in self.periods(path).context("cannot read its BackupSchedules")? {
            let staying = retention::first_of_periods(&snapshots, periods, &zone, now);
            expired.retain(|snapshot| !staying.contains(snapshot.id.as_str()));
        }
        let kept = self.kept_ids(path)?;
        expired.retain(|snapshot| !kept.contains(&snapshot.id));
        forget(restic, &expired)?;
        Ok(expired.len())
    }

    /// Read just before each deletion, because a run takes hours.
    fn kept_ids(&self, path: &RepositoryPath) -> Result<BTreeSet<String>> {
        let marks = kept::list(self.repositories.destination(), &path.namespace)?;
        let own = marks.into_iter().filter(|(repository, _)| repository == path);
        Ok(own.map(|(_, id)| id).collect())
    }

    /// What the BackupSchedules of the repository's claim keep.
    fn periods(&self, path: &RepositoryPath) -> Result<Vec<(PeriodRetention, TimeZone)>> {
        let schedules = block_on(self.api.list_custom::<BackupScheduleSpec>(&path.namespace))??;
        // After the schedules, which may have vanished with the namespace.
        let namespace_path = format!("/api/v1/namespaces/{}", path.namespace);
        let namespace = block_on(self.api.get_object::<Namespace>(&namespace_path))??;
        let claim_path = format!("{namespace_path}/persistentvolumeclaims/{}", path.claim);
        let claim = block_on(self.api.get_object::<PersistentVolumeClaim>(&claim_path))??;
        if namespace.is_none_or(|namespace| namespace.metadata.deletion_timestamp.is_some())
            || claim.is_none_or(|claim| claim.uid() != path.uid)
        {
            return Ok(vec![(retention::LONGEST, TimeZone::UTC)]);
        }
        let mut periods = Vec::new();
        for schedule in &schedules {
            if let Some(fault) = &schedule.fault {
                bail!("{}: {fault}", schedule.name());
            }
            if schedule.spec.covers(&path.claim) {
                // A tenant's typo must neither stop the maintenance nor shorten the retention.
                let zone = schedule
                    .spec
                    .time_zone
                    .as_deref()
                    .and_then(|name| TimeZone::get(name).ok());
                periods.push((schedule.spec.retention, zone.unwrap_or(TimeZone::UTC)));
            }
        }
        Ok(periods)
    }

    /// A restore takes no lock.
    fn is_being_restored(&self, path: &RepositoryPath) -> Result<bool> {
        let volumes = block_on(LocalVolume::list(self.api))??;
        let mut requests = volumes.iter().filter_map(LocalVolume::pending_restore);
        Ok(requests.any(|request| request.repository == path.to_string()) || self.objects().has_chosen(path)?)
    }

    /// Deletes the repositories whose claims or namespaces have been gone for the retention period.
    fn remove_abandoned(&self, of_objects: &[RepositoryPath]) -> Result<()> {
        let Some(retention) = self.retention else { return Ok(()) };
        let stored = block_on(
            self.api
                .get_object::<ConfigMap>(&format!("{CONFIG_MAPS}/{DELETED_CLAIMS}")),
        )??;
        let stored = stored.and_then(|map| map.data).unwrap_or_default();
        let mut in_use = self.claim_uids()?;
        let namespaces = block_on(self.api.list_objects::<Namespace>("/api/v1/namespaces"))??;
        in_use.extend(namespaces.iter().map(|namespace| namespace.uid().to_owned()));
        let now = Timestamp::now();
        let mut deleted_since = BTreeMap::new();
        let mut outcome = Ok(());
        for path in self
            .paths
            .iter()
            .chain(of_objects)
            .filter(|path| !in_use.contains(&path.uid))
        {
            let since = stored.get(&path.uid).and_then(|time| time.parse::<Timestamp>().ok());
            if since.is_none() {
                output::line(format_args!(
                    "{path}: the {} is gone, so its backups will be deleted after backup.volumes.keepFor",
                    owner_of(path)
                ));
            }
            let since = since.unwrap_or(now);
            let age = now.duration_since(since);
            if age.is_positive() && age.unsigned_abs() > retention.daily {
                let removed = self.remove_if_ours(path);
                outcome = outcome.and(removed.with_context(|| format!("cannot delete the backups in {path}")));
            }
            deleted_since.insert(path.uid.clone(), format!("{since:.0}"));
        }
        if deleted_since != stored {
            let mut data = BTreeMap::from_iter(stored.keys().map(|uid| (uid, None)));
            data.extend(deleted_since.iter().map(|(uid, since)| (uid, Some(since))));
            block_on(self.api.upsert(CONFIG_MAPS, DELETED_CLAIMS, json!({"data": data})))??;
        }
        outcome
    }

    /// Of the claims that exist, even without their volumes, and of those whose volumes are retained.
    fn claim_uids(&self) -> Result<BTreeSet<String>> {
        let claims: Vec<PersistentVolumeClaim> = block_on(self.api.list_objects("/api/v1/persistentvolumeclaims"))??;
        let of_claims = claims.iter().filter_map(|claim| claim.metadata.uid.as_deref());
        let of_volumes = self.volumes.iter().map(|volume| volume.repository.uid.as_str());
        Ok(of_claims.chain(of_volumes).map(String::from).collect())
    }

    fn remove_if_ours(&self, path: &RepositoryPath) -> Result<()> {
        if !self.kept_ids(path)?.is_empty()
            || (path.has_objects() && !self.objects().volume_backup_times(path)?.is_empty())
        {
            return Ok(());
        }
        match self.repositories.open(path)?.restic.probe() {
            // An earlier cluster may have used the same location.
            Err(ResticError::WrongPassword | ResticError::NoRepository) => return Ok(()),
            probed => probed?,
        }
        if !self.is_being_restored(path)? {
            output::line(format_args!(
                "{path}: deleting the backups of this deleted {}",
                owner_of(path)
            ));
            self.repositories.delete(path)?;
        }
        Ok(())
    }
}

fn owner_of(path: &RepositoryPath) -> &'static str {
    if path.has_objects() { "namespace" } else { "claim" }
}
