//! `keelson volume backup` and `keelson volume backups`.

use anyhow::{Context, Result, bail, ensure};
use jiff::Timestamp;
use keelson_api::volume_backup::{VolumeBackupSpec, VolumeBackupStatus};
use keelson_api::volume_operation::NODE_ERROR;
use keelson_api::volume_restore::BackupSource;
use keelson_host::backups::claims::{ClaimName, LocalVolume};
use keelson_host::backups::repositories::Repositories;
use keelson_host::cluster::api::{ApiClient, status_code};
use keelson_host::cluster::volume_backups;
use keelson_host::system::{block_on, output, report};
use local_volumes::backup::BackupStatus;
use serde_json::json;

use super::format;
use super::operation::{Followed, POLL_INTERVAL, TTL_SECONDS};

pub(super) fn back_up_now(api: &ApiClient, claim: &str) -> Result<()> {
    let claim = ClaimName::parse(claim, &api.namespace)?;
    block_on(async {
        // Only an administrator may read the backup location and the node's error.
        let details = match volume_backups::read(api).await {
            Err(error) if status_code(&error) == Some(403) => None,
            access => Some((access?.destination, LocalVolume::of_claim(api, &claim).await?)),
        };
        let status = take_backup(api, &claim).await?;
        if let Some((_, volume)) = &details
            && status.summary.reason() == NODE_ERROR
        {
            let report: BackupStatus = volume.reload(api).await?.annotation().unwrap_or_default();
            let error = report.error.unwrap_or(status.summary.message);
            bail!("{claim}: {}", format::untrusted(&error));
        }
        let backup = status.backup.context(status.summary.message)?;
        let location = details.map(|(destination, volume)| format!("in {}", destination.url(&volume.repository)));
        output::line(format_args!(
            "{claim}: backup {:.8} of {} is {}",
            backup.id,
            format::size(backup.size_bytes),
            location.as_deref().unwrap_or("complete")
        ));
        Ok(())
    })?
}

/// Returns the final status.
async fn take_backup(api: &ApiClient, claim: &ClaimName) -> Result<VolumeBackupStatus> {
    let spec = VolumeBackupSpec {
        claim_name: claim.name.clone(),
        ttl_seconds_after_finished: TTL_SECONDS,
    };
    let mut backup = Followed::create(api, &claim.namespace, &spec).await?;
    let mut shown = String::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        backup.refresh(api).await?;
        let summary = &backup.object.status.summary;
        if summary.has_ended() {
            return Ok(backup.object.status);
        }
        let line = summary
            .progress
            .map_or_else(|| summary.message.clone(), format::progress);
        if line != shown && summary.start_time.is_some() {
            output::line(format_args!("{claim}: {line}"));
            shown = line;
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
                "source": {"backup": BackupSource::from(point.stored())},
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
