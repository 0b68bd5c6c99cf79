//! `keelson volume backup` and `keelson volume backups`.

use anyhow::{Context, Result, bail, ensure};
use api::Object as _;
use api::core::v1::PersistentVolumeClaim;
use jiff::Timestamp;
use keelson_api::volume_backup::{VolumeBackupSpec, VolumeBackupStatus};
use keelson_api::volume_operation::NODE_ERROR;
use keelson_api::volume_restore::BackupSource;
use keelson_host::backups::claims::{ClaimName, LocalVolume};
use keelson_host::backups::search_path::SearchPath;
use keelson_host::cluster::api::{ApiClient, status_code};
use keelson_host::cluster::volume_backups;
use keelson_host::system::{block_on, output, report};
use local_volumes::backup::BackupStatus;
use serde_json::json;

use super::operation::{Followed, POLL_INTERVAL, TTL_SECONDS};
use super::{format, objects};

#[derive(clap::Args)]
pub struct BackupArguments {
    /// The PersistentVolumeClaim, as NAMESPACE/NAME or NAME.
    claim: String,
    /// The name of the backup's VolumeBackup, for `keelson volume restore --backup`.
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Keep the backup, and those of other claims at the same instant, until spec.keep of its VolumeBackup is set to false.
    #[arg(long)]
    keep: bool,
}

pub(super) fn back_up_now(api: &ApiClient, arguments: &BackupArguments) -> Result<()> {
    let claim = ClaimName::parse(&arguments.claim, &api.namespace)?;
    block_on(async {
        // Only an administrator may read the backup location and the node's error.
        let details = match volume_backups::read(api).await {
            Err(error) if status_code(&error) == Some(403) => None,
            access => Some((access?.destination, LocalVolume::of_claim(api, &claim).await?)),
        };
        let name = arguments.name.as_deref();
        let spec = VolumeBackupSpec {
            claim_name: claim.name.clone(),
            existing_id: None,
            keep: arguments.keep.then_some(true),
            unthrottled: details.is_some(),
            ttl_seconds_after_finished: TTL_SECONDS.filter(|_| name.is_none() && !arguments.keep),
        };
        let followed = Followed::create_named(api, &claim.namespace, name, &spec).await?;
        let name = followed.object.name().to_owned();
        let status = follow(api, &claim, followed).await?;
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
        if backup.inconsistent {
            output::line("warning: the backup is inconsistent: its files were copied while they changed");
        }
        if arguments.keep {
            output::line(format_args!(
                "the backup is kept once the VolumeBackup {name} has the condition Kept"
            ));
        }
        Ok(())
    })?
}

/// Returns the final status.
async fn follow(
    api: &ApiClient,
    claim: &ClaimName,
    mut backup: Followed<VolumeBackupSpec>,
) -> Result<VolumeBackupStatus> {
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
    let Some(repositories) = objects::repositories(api)? else {
        return block_on(list_objects(api, claim))?;
    };
    let volumes = block_on(LocalVolume::list(api))??;
    match claim {
        Some(claim) => list_points(&repositories, &volumes, &ClaimName::parse(claim, &api.namespace)?),
        None => list_claims(&repositories, &volumes),
    }
}

/// Without a claim, those of the whole namespace.
async fn list_objects(api: &ApiClient, claim: Option<&str>) -> Result<()> {
    let claim = claim.map(|claim| ClaimName::parse(claim, &api.namespace)).transpose()?;
    let namespace = claim.as_ref().map_or(&api.namespace, |claim| &claim.namespace);
    let mut listed = objects::list(api, namespace).await?;
    listed.retain(|it| claim.as_ref().is_none_or(|claim| claim.name == it.claim));
    let path = format!("/api/v1/namespaces/{namespace}/persistentvolumeclaims");
    let claims: Vec<PersistentVolumeClaim> = api.list_objects(&path).await?;
    if listed.is_empty() {
        let subject = claim
            .as_ref()
            .map_or_else(|| format!("the namespace {namespace}"), ToString::to_string);
        output::line(format_args!("{subject} has no backups"));
    } else if !report::is_json() {
        output::line(format_args!(
            "{:<9} {:<21} {:<16} {:<10} {:<24} NAME",
            "BACKUP", "TIME", "AGE", "SIZE", "CLAIM"
        ));
    }
    for entry in listed {
        let backup = &entry.backup;
        let time = backup.time.0;
        let is_of_deleted_claim = !claims.iter().any(|claim| entry.is_of(claim.uid()));
        if report::is_json() {
            let fields = json!({
                "id": backup.id,
                "time": format!("{time:.0}"),
                "bytes": backup.size_bytes,
                "claim": format!("{namespace}/{}", entry.claim),
                "isOfDeletedClaim": is_of_deleted_claim,
                "isInconsistent": backup.inconsistent,
                "isKept": entry.is_kept,
                "source": {"volumeBackupName": entry.name},
            });
            report::push("backups", fields);
            continue;
        }
        output::line(format_args!(
            "{:<9.8} {:<21} {:<16} {:<10} {:<24} {}{}",
            backup.id,
            format!("{time:.0}"),
            format::age(time, Timestamp::now()),
            format::size(backup.size_bytes),
            entry.claim,
            entry.name,
            remarks(&[
                (is_of_deleted_claim, "imported, or of a deleted claim"),
                (backup.inconsistent, "inconsistent"),
                (entry.is_kept, "kept"),
            ])
        ));
    }
    Ok(())
}

fn remarks(cases: &[(bool, &str)]) -> String {
    let mut text = String::new();
    for (_, remark) in cases.iter().filter(|(applies, _)| *applies) {
        text.extend(["  (", *remark, ")"]);
    }
    text
}

fn list_claims(repositories: &SearchPath, volumes: &[LocalVolume]) -> Result<()> {
    let paths = repositories.all()?;
    if paths.is_empty() {
        output::line("no volume has been backed up yet");
    } else if !report::is_json() {
        output::line(format_args!("{:<40} {:<8} REPOSITORY", "CLAIM", "STATE"));
    }
    for (path, url) in paths {
        let claim = format!("{}/{}", path.namespace, path.claim);
        let exists = volumes
            .iter()
            .any(|volume| volume.repository == path && volume.is_bound());
        if report::is_json() {
            report::push("repositories", json!({"claim": claim, "exists": exists, "url": url}));
        } else {
            let state = if exists { "exists" } else { "deleted" };
            output::line(format_args!("{claim:<40} {state:<8} {url}"));
        }
    }
    Ok(())
}

fn list_points(repositories: &SearchPath, volumes: &[LocalVolume], claim: &ClaimName) -> Result<()> {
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
        let location = point.location_name.as_deref();
        let is_inconsistent = point.snapshot.origin().is_inconsistent;
        if report::is_json() {
            let entry = json!({
                "id": point.snapshot.id,
                "time": format!("{time:.0}"),
                "bytes": point.volume.used_bytes,
                "repository": repositories.location_of(&point).url(&point.repository),
                "isOfDeletedClaim": is_of_deleted_claim,
                "isInconsistent": is_inconsistent,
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
            remarks(&[
                (is_of_deleted_claim, "of a deleted claim"),
                (is_inconsistent, "inconsistent"),
                (
                    location.is_some(),
                    format!("in {}", location.unwrap_or_default()).as_str()
                ),
            ])
        ));
    }
    Ok(())
}
