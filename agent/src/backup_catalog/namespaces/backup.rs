//! Carries out a NamespaceBackup. The objects come last, so that their time is a point to restore everything to.

use anyhow::{Context as _, Result};
use api::Object as _;
use api::core::v1::{Namespace, PersistentVolumeClaim};
use api::meta::ObjectMeta;
use keelson_api::namespace_backup::{ClaimBackup, MAX_CLAIMS, NamespaceBackupSpec, NamespaceBackupStatus};
use keelson_api::volume_backup::VolumeBackupSpec;
use keelson_api::volume_operation::{Phase, State};
use keelson_host::backups::claims::LocalVolume;
use keelson_host::cluster::api::is_already_exists;
use keelson_host::system::block_on;
use local_volumes::backup::{BackupPolicy, BackupStatus};
use local_volumes::state::is_volume_created;
use volume_backup::RepositoryPath;

use super::collect::Collection;
use super::discovery::Discovery;
use super::requests::{Operation, Step};
use super::{live_namespace, namespace_path, save_objects};

/// The catalog then lists the backups under objects of its own.
const VOLUME_BACKUP_TTL_SECONDS: i32 = 24 * 3600;
/// Keeps the status small.
const MAX_ERROR_CHARS: usize = 300;

impl Operation for NamespaceBackupSpec {
    fn advance(step: &Step<'_, Self>, status: &mut NamespaceBackupStatus) -> Result<State> {
        let name = &step.object.spec.namespace;
        let Some(access) = &step.locations.own else {
            let message = "volume backups are off; add backup.volumes to the cluster configuration";
            return Ok(State::Failed("BackupsOff", message.into()));
        };
        if let Some(expiry) = step.expiry() {
            return Ok(expiry);
        }
        let gone = || {
            State::Failed(
                "NoNamespace",
                format!("the namespace {name} does not exist, or is being deleted"),
            )
        };
        if status.namespace_uid.is_empty() {
            let Some(namespace) = block_on(step.api.get_object::<Namespace>(&namespace_path(name)))?? else {
                return Ok(gone());
            };
            let collection = format!("{}/persistentvolumeclaims", namespace_path(name));
            let mut used: Vec<PersistentVolumeClaim> = block_on(step.api.list_objects(&collection))??;
            used.retain(is_volume_created);
            let used = Vec::from_iter(used.iter().map(|claim| claim.name()));
            let claims = claims(&block_on(LocalVolume::list(step.api))??, &used, name, step.uid());
            if claims.len() > MAX_CLAIMS {
                let message = format!("the namespace has more than {MAX_CLAIMS} backed-up claims");
                return Ok(State::Failed("TooManyClaims", message));
            }
            status.claims = claims;
            status.namespace_uid = namespace.uid().to_owned();
            return Ok(progress(&status.claims));
        }
        if block_on(live_namespace(step.api, name, &status.namespace_uid))??.is_none() {
            return Ok(gone());
        }
        if status.claims.iter().any(|claim| !claim.finished) {
            let obstacle = block_on(follow_claims(step, &mut status.claims))??;
            return Ok(obstacle.unwrap_or_else(|| progress(&status.claims)));
        }
        let discovery = block_on(Discovery::read(step.api))??;
        let Some(collection) = block_on(Collection::read(step.api, &discovery, name, &status.namespace_uid))?? else {
            return Ok(gone());
        };
        let path = RepositoryPath::of_objects(name, &status.namespace_uid).context("the namespace's UID is invalid")?;
        let stored = save_objects(access, &path, &collection.files, true)?;
        let state = result(&status.claims, stored.count, collection.gap());
        status.objects = Some(stored);
        Ok(state)
    }

    /// About four minutes, for a repository that the maintenance has locked.
    fn max_errors(_: &NamespaceBackupStatus) -> u32 {
        9
    }
}

/// `used` names the claims that a pod has mounted. A node reports their data only some seconds later.
fn claims(volumes: &[LocalVolume], used: &[&str], namespace: &str, request_uid: &str) -> Vec<ClaimBackup> {
    let mut claims = Vec::new();
    for volume in volumes {
        let report = volume.annotation::<BackupStatus>().unwrap_or_default();
        let is_unused =
            report.has_no_data && report.last_good.is_none() && !used.contains(&volume.repository.claim.as_str());
        let is_backed_up = volume.is_bound() && volume.annotation::<BackupPolicy>().is_some() && !is_unused;
        if is_backed_up && volume.repository.namespace == namespace {
            let name = volume.repository.claim.clone();
            let prefix = name.replace('.', "-");
            claims.push(ClaimBackup {
                volume_backup_name: format!("{prefix:.200}-{request_uid:.8}-{}", claims.len()),
                name,
                ..ClaimBackup::default()
            });
        }
    }
    claims
}

/// Creates the missing VolumeBackups, and records the results of the others. Returns what blocks one.
async fn follow_claims(step: &Step<'_, NamespaceBackupSpec>, claims: &mut [ClaimBackup]) -> Result<Option<State>> {
    let namespace = &step.object.spec.namespace;
    let mut obstacle = None;
    for claim in claims.iter_mut().filter(|claim| !claim.finished) {
        let key = api::ObjectKey::new(namespace.as_str(), claim.volume_backup_name.as_str());
        let Some(backup) = step.context.caches.backups.get(&key) else {
            let metadata = ObjectMeta {
                namespace: Some(key.namespace),
                name: Some(key.name),
                ..ObjectMeta::default()
            };
            let spec = VolumeBackupSpec {
                claim_name: claim.name.clone(),
                unthrottled: true,
                ttl_seconds_after_finished: Some(VOLUME_BACKUP_TTL_SECONDS),
                ..VolumeBackupSpec::default()
            };
            match step.api.create_custom(&metadata, &spec).await {
                Err(error) if !is_already_exists(&error) => return Err(error),
                _ => continue,
            }
        };
        let summary = &backup.status.summary;
        let message = format!("{:.MAX_ERROR_CHARS$}", summary.message);
        if summary.is_blocked() {
            obstacle = Some(State::Blocked("VolumeBlocked", format!("{}: {message}", claim.name)));
        }
        claim.finished = summary.has_ended();
        claim.error = (claim.finished && summary.phase != Some(Phase::Succeeded)).then_some(message);
    }
    Ok(obstacle)
}

fn progress(claims: &[ClaimBackup]) -> State {
    let finished = claims.iter().filter(|claim| claim.finished).count();
    if finished == claims.len() {
        return State::Running("SavingObjects", "backing up the objects".into(), None);
    }
    let message = format!("backing up the volumes: {finished} of {} done", claims.len());
    State::Running("BackingUpVolumes", message, None)
}

fn result(claims: &[ClaimBackup], objects: u32, gap: Option<String>) -> State {
    let failed = Vec::from_iter(claims.iter().filter_map(|it| Some((&it.name, it.error.as_ref()?))));
    let done = format!(
        "backed up {objects} object(s) and {} volume(s)",
        claims.len() - failed.len()
    );
    match (failed.first(), gap) {
        (Some((name, error)), _) => State::Failed(
            "VolumeFailed",
            format!(
                "{done}; the backup of {} volume(s) failed, such as {name}: {error}",
                failed.len()
            ),
        ),
        (None, Some(gap)) => State::Failed("Incomplete", format!("{done}, but {gap}")),
        (None, None) => State::Succeeded(done),
    }
}

#[cfg(test)]
mod tests {
    use keelson_api::names::{
        BACKUP_POLICY_ANNOTATION, BACKUP_STATUS_ANNOTATION, LOCAL_PROVISIONER, VOLUME_NODE_LABEL,
    };
    use local_volumes::PROVISIONED_BY;
    use serde_json::json;

    use super::*;

    #[test]
    fn only_bound_volumes_with_a_policy_and_data_are_requested() {
        let policy = r#"{"intervalSeconds": 60, "since": "2026-01-01T00:00:00Z"}"#;
        let no_data = r#"{"hasNoData": true}"#;
        for (namespace, phase, policy, report, used, expected) in [
            ("shop", "Bound", policy, "{}", "other", Some("a-b-01234567-0")),
            ("bank", "Bound", policy, "{}", "a.b", None),
            ("shop", "Released", policy, "{}", "a.b", None),
            ("shop", "Bound", "", "{}", "a.b", None),
            ("shop", "Bound", policy, no_data, "other", None),
            ("shop", "Bound", policy, no_data, "a.b", Some("a-b-01234567-0")),
        ] {
            let annotations = json!({PROVISIONED_BY: LOCAL_PROVISIONER, BACKUP_POLICY_ANNOTATION: policy, BACKUP_STATUS_ANNOTATION: report});
            let volume = LocalVolume::from_object(json!({
                "metadata": {"name": "v", "labels": {VOLUME_NODE_LABEL: "n"}, "annotations": annotations},
                "spec": {"claimRef": {"namespace": namespace, "name": "a.b", "uid": "1"}},
                "status": {"phase": phase},
            }));
            let claims = claims(&[volume.unwrap()], &[used], "shop", "0123456789");
            assert_eq!(claims.first().map(|it| it.volume_backup_name.as_str()), expected);
        }
    }

    #[test]
    fn anything_missing_fails_the_backup() {
        for (error, gap, expected) in [
            (None, None, "Succeeded(\"backed up 5 object(s) and 1 volume(s)"),
            (
                Some("full"),
                None,
                "0 volume(s); the backup of 1 volume(s) failed, such as data: full",
            ),
            (None, Some("it lacks a"), "Failed(\"Incomplete\""),
        ] {
            let claim = ClaimBackup {
                name: "data".into(),
                error: error.map(String::from),
                ..ClaimBackup::default()
            };
            let found = format!("{:?}", result(&[claim], 5, gap.map(String::from)));
            assert!(found.contains(expected), "{found}");
        }
    }
}
