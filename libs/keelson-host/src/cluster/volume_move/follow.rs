//! Prints a move's progress until it has ended.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use api::Object as _;
use api::core::v1::PersistentVolume;
use local_volumes::moves::{MoveOrder, MovePhase, MoveRequest, MoveState, MoveStatus, printable};
use local_volumes::{JsonAnnotation as _, NODE_LABEL};

use super::planning::node_of;
use super::{VOLUMES, get_volume};
use crate::cluster::api::{ApiClient, status_code};
use crate::system::output;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// How long the API may be unreachable, or the controller silent, before the command gives up or says so.
const API_TIMEOUT: Duration = Duration::from_secs(300);
const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns when the source's data is deleted. Fails if the move is cancelled.
pub async fn follow(api: &ApiClient, request: &MoveRequest) -> Result<()> {
    let volumes = until_ended(api, request, true).await?;
    if let Some(reason) = cancellation(request, &volumes) {
        bail!(
            "the move was cancelled, and the data stays on {}: {reason}",
            request.source
        );
    }
    let statuses = volumes.iter().filter_map(|volume| request.status(volume.annotations()));
    for path in statuses.filter_map(|status| status.set_aside) {
        output::line(describe_set_aside(&request.target, &path));
    }
    output::line(format_args!(
        "switched to {}; deleting the data on {}",
        request.target, request.source
    ));
    until_source_is_removed(api, request).await?;
    output::line(format_args!("moved to {}", request.target));
    Ok(())
}

/// A node that returns after its volume was restored elsewhere has newer data than that backup.
pub(super) fn describe_set_aside(target: &str, path: &str) -> String {
    format!(
        "warning: {target} already had data of this volume, which is kept in {}. If the volume was restored from a backup since {target} last had it, that is the only copy of what was written after the backup",
        printable(path)
    )
}

/// Why the volumes of a move that has ended are not all on the target.
pub(super) fn cancellation(request: &MoveRequest, volumes: &[PersistentVolume]) -> Option<String> {
    if volumes.is_empty() {
        return Some("the volume was deleted".into());
    }
    let remaining = volumes.iter().find(|volume| node_of(volume) != Some(&request.target))?;
    let reason = request.status(remaining.annotations()).and_then(|status| status.error);
    Some(printable(reason.as_deref().unwrap_or("its annotation was removed")))
}

/// Returns the volumes that still exist.
pub(super) async fn until_ended(api: &ApiClient, request: &MoveRequest, prints: bool) -> Result<Vec<PersistentVolume>> {
    let started = Instant::now();
    let mut printer = ProgressPrinter::default();
    loop {
        let volumes = patiently(async || {
            let mut volumes = Vec::new();
            // The first volume's request is removed last, so the others must be read after it.
            for name in &request.volumes {
                volumes.extend(get_volume(api, name).await?);
            }
            Ok(volumes)
        });
        let volumes = volumes.await?;
        let mut requests = volumes
            .iter()
            .filter_map(|it| MoveRequest::from_annotations(it.annotations()));
        let Some(current) = requests.find(|current| current.id == request.id) else {
            return Ok(volumes);
        };
        let statuses = Vec::from_iter(volumes.iter().filter_map(|it| request.status(it.annotations())));
        if (statuses.is_empty() || current.cancel.is_some()) && started.elapsed() > CONTROLLER_TIMEOUT {
            printer.print(
                "waiting for kube-controller-manager; check that it runs and is upgraded",
                "",
            );
        } else if prints && current.cancel.is_none() {
            let (step, detail) = describe(current.phase, &statuses);
            printer.print(&step, &detail);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn until_source_is_removed(api: &ApiClient, request: &MoveRequest) -> Result<()> {
    let selector = format!("{NODE_LABEL}={}", request.source);
    let mut printer = ProgressPrinter::default();
    loop {
        let volumes = patiently(async || api.list(VOLUMES, &selector).await).await?;
        let is_helper =
            |volume: &&serde_json::Value| MoveOrder::from_object(volume).is_some_and(|it| it.id == request.id);
        let Some(helper) = volumes.iter().find(is_helper) else {
            return Ok(());
        };
        if let Some(error) = MoveStatus::from_object(helper).and_then(|status| status.error) {
            printer.print(&format!("waiting: {}", printable(&error)), "");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Retries while the API is unavailable, as during a failover.
async fn patiently<T>(read: impl AsyncFn() -> Result<T>) -> Result<T> {
    let started = Instant::now();
    loop {
        match read().await {
            Err(error) if started.elapsed() > API_TIMEOUT || matches!(status_code(&error), Some(401 | 403)) => {
                bail!("{error:#}; the move continues; run this command again to follow it")
            }
            Err(_) => tokio::time::sleep(Duration::from_secs(1)).await,
            value => return value,
        }
    }
}

/// The current step, and its progress if it has any.
pub(super) fn describe(phase: MovePhase, statuses: &[MoveStatus]) -> (String, String) {
    if let Some(error) = statuses.iter().find_map(|status| status.error.as_deref()) {
        return (format!("waiting: {}", printable(error)), String::new());
    }
    let step = match phase {
        MovePhase::Copying => "copying",
        MovePhase::Stopping => "stopping the pods and copying the rest",
        MovePhase::Switched => "verified; switching",
    };
    let is_copying = statuses.iter().any(|status| status.state == MoveState::Copying);
    let progress = Vec::from_iter(statuses.iter().filter_map(|status| status.progress));
    let done: u64 = progress.iter().map(|it| it.done_bytes >> 20).sum();
    let total: u64 = progress.iter().map(|it| it.total_bytes >> 20).sum();
    if !is_copying || total == 0 {
        return (step.to_owned(), String::new());
    }
    (step.to_owned(), format!(": {done} of {total} MiB"))
}

/// Prints each new step at once, and its progress at intervals.
#[derive(Default)]
struct ProgressPrinter {
    step: String,
    detail: String,
    printed_at: Option<Instant>,
}

impl ProgressPrinter {
    fn print(&mut self, step: &str, detail: &str) {
        let is_due = self.printed_at.is_none_or(|time| time.elapsed() >= PROGRESS_INTERVAL);
        if step != self.step || (detail != self.detail && !detail.is_empty() && is_due) {
            output::line(format_args!("{step}{detail}"));
            *self = Self {
                step: step.to_owned(),
                detail: detail.to_owned(),
                printed_at: Some(Instant::now()),
            };
        }
    }
}
