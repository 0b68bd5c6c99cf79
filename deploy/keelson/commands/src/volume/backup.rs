//! `keelson volume backup` and `keelson volume backups`.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use jiff::Timestamp;
use keelson_host::cluster::api::ApiClient;
use keelson_host::cluster::config_store::random_hex;
use keelson_host::cluster::volume_backups;
use keelson_host::cluster::workloads::has_condition;
use keelson_host::system::{block_on, output, report};
use local_volumes::backup::{BackupPolicy, BackupStatus};
use local_volumes::restore::RestoreRequest;
use serde_json::json;
use volume_backup::{REQUEST_ANNOTATION, RESTORE_SUPPORT_ANNOTATION};

use super::claims::{ClaimName, LocalVolume};
use super::format;
use super::repositories::Repositories;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// For kube-controller-manager to see a new claim or new settings.
const POLICY_WAIT_POLLS: u32 = 10;

pub(super) fn back_up_now(api: &ApiClient, claim: &str) -> Result<()> {
    let claim = ClaimName::parse(claim, &api.namespace)?;
    block_on(async {
        volume_backups::read(api).await?;
        let volume = wait_for_policy(api, &claim).await?;
        check_can_back_up(api, &volume).await?;
        let request = random_hex::<8>()?;
        volume.annotate(api, REQUEST_ANNOTATION, &request).await?;
        output::line(format_args!("{claim}: backing up on {}", volume.node));
        let status = wait_for_result(api, volume, &request).await?;
        ensure!(
            !status.has_no_data,
            "{claim} has no data on its node: no pod has used it yet, or it is lost; see `keelson volume list`"
        );
        if let Some(error) = status.error {
            bail!("{claim}: {}", format::untrusted(&error));
        }
        let backup = status.last_good.context("the node reported no backup")?;
        output::line(format_args!(
            "{claim}: backup {:.8} of {} is in {}",
            format::untrusted(&backup.snapshot),
            format::size(backup.bytes),
            format::untrusted(&backup.repository)
        ));
        Ok(())
    })?
}

async fn wait_for_policy(api: &ApiClient, claim: &ClaimName) -> Result<LocalVolume> {
    for _ in 0..POLICY_WAIT_POLLS {
        let volume = LocalVolume::of_claim(api, claim).await?;
        if volume.annotation::<BackupPolicy>().is_some() {
            return Ok(volume);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    bail!("{claim} is excluded from backups; annotate it with keelson.dev/backup=true")
}

async fn check_can_back_up(api: &ApiClient, volume: &LocalVolume) -> Result<()> {
    let name = &volume.node;
    let node = api.get_optional(&format!("/api/v1/nodes/{name}")).await?;
    ensure!(has_condition(&node, "Ready"), "the volume's node {name} is not Ready");
    ensure!(
        node["metadata"]["annotations"][RESTORE_SUPPORT_ANNOTATION].is_string(),
        "the kubelet of {name} cannot back up volumes; upgrade it"
    );
    ensure!(
        RestoreRequest::pending_in_object(&volume.object).is_none(),
        "{} is being restored",
        volume.claim()
    );
    ensure!(
        volume.annotation::<BackupPolicy>().is_some(),
        "the backups of {} were turned off",
        volume.claim()
    );
    Ok(())
}

async fn wait_for_result(api: &ApiClient, mut volume: LocalVolume, request: &str) -> Result<BackupStatus> {
    let mut shown = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        volume = volume.reload(api).await?;
        let status: BackupStatus = volume.annotation().unwrap_or_default();
        // A later request of another operator replaces this one, and serves the same purpose.
        let latest = volume.object["metadata"]["annotations"][REQUEST_ANNOTATION].as_str();
        if status.request.is_some() && [Some(request), latest].contains(&status.request.as_deref()) {
            return Ok(status);
        }
        check_can_back_up(api, &volume).await?;
        if let Some(progress) = status.progress.filter(|_| status.progress != shown) {
            output::line(format_args!("{}: {}", volume.claim(), format::progress(progress)));
            shown = status.progress;
        }
    }
}

pub(super) fn list(api: &ApiClient, claim: Option<&str>) -> Result<()> {
    let repositories = Repositories::of_cluster(api)?;
    let volumes = block_on(LocalVolume::list(api))??;
    match claim {
        Some(claim) => list_points(&repositories, &volumes, &ClaimName::parse(claim, &api.namespace)?),
        None => list_claims(&repositories, &volumes),
    }
}

fn list_claims(repositories: &Repositories, volumes: &[LocalVolume]) -> Result<()> {
    let paths = repositories.all()?;
    if paths.is_empty() {
        output::line("no volume has been backed up yet");
    } else if !report::is_json() {
        output::line(format_args!("{:<40} {:<8} REPOSITORY", "CLAIM", "STATE"));
    }
    for path in paths {
        let claim = format!("{}/{}", path.namespace, path.claim);
        let exists = volumes
            .iter()
            .any(|volume| volume.repository == path && volume.is_bound());
        let url = repositories.url(&path);
        if report::is_json() {
            report::push("repositories", json!({"claim": claim, "exists": exists, "url": url}));
        } else {
            let state = if exists { "exists" } else { "deleted" };
            output::line(format_args!("{claim:<40} {state:<8} {url}"));
        }
    }
    Ok(())
}

fn list_points(repositories: &Repositories, volumes: &[LocalVolume], claim: &ClaimName) -> Result<()> {
    let current = volumes
        .iter()
        .find(|volume| volume.claim() == *claim && volume.is_bound());
    let current = current.map(|volume| &volume.repository);
    let points = repositories.points_of(claim, current)?;
    if points.is_empty() {
        ensure!(
            current.is_some(),
            "{claim} has neither a local volume nor backups; `keelson volume backups` lists all that have"
        );
        output::line(format_args!("{claim} has no backups"));
    } else if !report::is_json() {
        output::line(format_args!("{:<9} {:<21} {:<16} SIZE", "BACKUP", "TIME", "AGE"));
    }
    for point in points {
        let time = point.snapshot.time;
        let is_of_deleted_claim = current != Some(&point.repository);
        if report::is_json() {
            let entry = json!({
                "id": point.snapshot.id,
                "time": format!("{time:.0}"),
                "bytes": point.volume.used_bytes,
                "repository": repositories.url(&point.repository),
                "isOfDeletedClaim": is_of_deleted_claim,
            });
            report::push("backups", entry);
            continue;
        }
        output::line(format_args!(
            "{:<9} {:<21} {:<16} {}{}",
            point.snapshot.short_id(),
            format!("{time:.0}"),
            format::age(time, Timestamp::now()),
            format::size(point.volume.used_bytes),
            if is_of_deleted_claim {
                "  (of a deleted claim)"
            } else {
                ""
            }
        ));
    }
    Ok(())
}
