//! Creates, follows and cancels VolumeRestores.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use jiff::Timestamp;
use keelson_api::volume_operation::{NODE_ERROR, Phase};
use keelson_api::volume_restore::{RestoreStep, VolumeRestoreSpec, VolumeRestoreStatus};
use keelson_host::backups::claims::{ClaimName, LocalVolume};
use keelson_host::cluster::api::{ApiClient, status_code};
use keelson_host::system::output;
use local_volumes::backup::BackupStatus;
use local_volumes::restore::RestoreStatus;
use serde_json::json;

use super::legacy;
use super::plan::{is_restored_volume_name, volume_name};
use crate::volume::format;
use crate::volume::operation::Followed;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

type VolumeRestore = Followed<VolumeRestoreSpec>;

struct Running {
    claim: ClaimName,
    restore: VolumeRestore,
    last_line: String,
}

pub(super) async fn run(api: &ApiClient, restores: &[(ClaimName, VolumeRestoreSpec)]) -> Result<()> {
    let mut running = Vec::new();
    for ((claim, spec), earlier) in restores.iter().zip(interrupted(api, restores).await?) {
        let restore = match earlier {
            Some(restore) => restore,
            None => Followed::create(api, &claim.namespace, spec)
                .await
                .with_context(|| claim.clone())?,
        };
        running.push(Running {
            claim: claim.clone(),
            restore,
            last_line: String::new(),
        });
    }
    let mut failures = Vec::new();
    while !running.is_empty() {
        tokio::time::sleep(POLL_INTERVAL).await;
        let mut unfinished = Vec::new();
        for mut one in running {
            match one.poll(api).await {
                Ok(true) => (),
                Ok(false) => unfinished.push(one),
                Err(error) => failures.push(error.context(one.claim)),
            }
        }
        running = unfinished;
    }
    let Some(last) = failures.pop() else { return Ok(()) };
    for failure in failures {
        output::line(format_args!("{failure:#}"));
    }
    Err(last)
}

async fn unfinished(api: &ApiClient, claim: &ClaimName) -> Result<Vec<VolumeRestore>> {
    let mut objects = api.list_custom::<VolumeRestoreSpec>(&claim.namespace).await?;
    objects.retain(|object| object.spec.claim_name == claim.name && !object.status.summary.has_ended());
    Ok(objects.into_iter().map(Followed::new).collect())
}

/// For each restore, the object of an interrupted command to go on with. A group is taken whole or not at all.
async fn interrupted(
    api: &ApiClient,
    restores: &[(ClaimName, VolumeRestoreSpec)],
) -> Result<Vec<Option<VolumeRestore>>> {
    let mut found = Vec::new();
    for (claim, spec) in restores {
        found.push(find_same(api, claim, spec).await?);
    }
    let groups = Vec::from_iter(
        found
            .iter()
            .map(|it| it.as_ref().and_then(|it| it.object.spec.group.clone())),
    );
    let are_all_in_one_group = groups
        .iter()
        .all(|group| group.is_some() && Some(group) == groups.first());
    if restores.iter().any(|(_, spec)| spec.group.is_some()) && !are_all_in_one_group {
        found.fill_with(|| None);
    }
    Ok(found)
}

/// An object that is for the same restore, and has not failed.
async fn find_same(api: &ApiClient, claim: &ClaimName, spec: &VolumeRestoreSpec) -> Result<Option<VolumeRestore>> {
    let now = Timestamp::now();
    let is_same = |other: &VolumeRestore| {
        let object = &other.object;
        let overwrite = object.spec.overwrite.as_ref();
        let is_downloading = object.status.step == Some(RestoreStep::Downloading);
        let has_expired =
            overwrite.is_some_and(|it| it.not_after.0 < now && (it.delete_data || it.keep_data || !is_downloading));
        object.spec.source == spec.source
            && object.spec.node_name == spec.node_name
            && !object.status.summary.is_blocked()
            && !object.spec.cancel
            && !has_expired
    };
    Ok(unfinished(api, claim).await?.into_iter().find(is_same))
}

/// `None` if the user may not read it.
async fn volume_of(api: &ApiClient, claim: &ClaimName) -> Result<Option<LocalVolume>> {
    match LocalVolume::of_claim(api, claim).await {
        Err(error) if status_code(&error) == Some(403) => Ok(None),
        volume => volume.map(Some),
    }
}

impl Running {
    /// Returns whether the restore is complete.
    async fn poll(&mut self, api: &ApiClient) -> Result<bool> {
        self.restore.refresh(api).await?;
        let claim = &self.claim;
        let status = &self.restore.object.status;
        let summary = &status.summary;
        if summary.has_ended() {
            ensure!(summary.phase == Some(Phase::Succeeded), "{}", summary.message);
            output::line(format_args!("{claim}: {}", summary.message));
            return Ok(true);
        }
        if summary.is_blocked() {
            bail!(
                "{}; run the command again, if necessary with --to, or give up with `keelson volume restore {claim} --cancel`",
                describe_obstacle(api, claim, status).await?
            );
        }
        if let Some(progress) = summary.progress {
            let line = format!("{claim}: {}", format::progress(progress));
            if line != self.last_line {
                output::line(&line);
            }
            self.last_line = line;
        }
        Ok(false)
    }
}

async fn describe_obstacle(api: &ApiClient, claim: &ClaimName, status: &VolumeRestoreStatus) -> Result<String> {
    if status.summary.reason() == NODE_ERROR
        && let Some(volume) = volume_of(api, claim).await?
        && let Some(report) = volume.annotation::<RestoreStatus>()
        && let Some(error) = report.error
    {
        let error = format::untrusted(&error);
        return Ok(format!(
            "{error}. {} keeps trying, and the claim's pods wait",
            status.node_name
        ));
    }
    Ok(status.summary.message.clone())
}

pub(super) async fn cancel(api: &ApiClient, claim: &ClaimName) -> Result<()> {
    let restores = unfinished(api, claim).await?;
    if restores.is_empty() {
        ensure!(
            volume_of(api, claim).await?.is_some(),
            "{claim} has no unfinished VolumeRestore"
        );
        legacy::cancel(api, claim).await?;
    }
    for mut restore in restores {
        let key = restore.object.key();
        let patch = json!({"spec": {"cancel": true}});
        restore.object = api.patch_custom(&key.namespace, &key.name, &patch).await?;
        while !restore.object.status.summary.has_ended() {
            tokio::time::sleep(POLL_INTERVAL).await;
            restore.refresh(api).await?;
        }
        let summary = &restore.object.status.summary;
        ensure!(
            summary.phase != Some(Phase::Succeeded),
            "too late to cancel: {claim} is {}",
            summary.message
        );
        output::line(format_args!("{claim}: {}", summary.message));
    }
    let object = claim.get(api).await?.unwrap_or_default();
    // An earlier restore may have created the claim, and pods may have written to it since.
    if is_restored_volume_name(volume_name(&object))
        && !local_volumes::state::is_volume_created(&object)
        && let Some(volume) = volume_of(api, claim).await?
    {
        let report = volume.annotation::<BackupStatus>();
        if report.is_none_or(|report| report.last_good.is_none()) {
            output::line(
                "a restore created this claim, and no pod has used it; to start again, delete it and repeat that restore",
            );
        }
    }
    Ok(())
}
