//! Creates, follows and cancels VolumeMoves.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use api::{Object, ObjectKey};
use keelson_api::volume_move::{MoveStep, TOO_LATE_TO_CANCEL, VolumeMoveSpec, VolumeMoveStatus};
use keelson_api::volume_operation::{Phase, Summary};
use keelson_host::backups::claims::VOLUMES;
use keelson_host::cluster::api::ApiClient;
use keelson_host::system::output;
use serde_json::json;
use volume_planning::moves::{ClusterObjects, PlannedMove};

use super::format::untrusted;
use super::operation::{Followed, POLL_INTERVAL, TTL_SECONDS};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

pub(super) type VolumeMove = Followed<VolumeMoveSpec>;

pub(super) async fn read_objects(api: &ApiClient) -> Result<ClusterObjects> {
    let pods = "/api/v1/pods?fieldSelector=status.phase!%3DSucceeded,status.phase!%3DFailed";
    let pods = list(api, pods).await?.into_iter().map(Arc::unwrap_or_clone);
    Ok(ClusterObjects {
        volumes: list(api, VOLUMES).await?,
        nodes: list(api, "/api/v1/nodes").await?,
        pods: pods.collect(),
        budgets: list(api, "/apis/policy/v1/poddisruptionbudgets").await?,
    })
}

async fn list<K: Object>(api: &ApiClient, path: &str) -> Result<Vec<Arc<K>>> {
    Ok(api.list_objects(path).await?.into_iter().map(Arc::new).collect())
}

/// Returns once the move runs, or has ended. A running move that has no object gets one.
pub(super) async fn start(api: &ApiClient, planned: &PlannedMove, evict_unmanaged_pods: bool) -> Result<VolumeMove> {
    find_or_create(api, planned, evict_unmanaged_pods, false).await
}

/// A new object is canceled from the start, so that it can never begin the move again.
pub(super) async fn cancel_running(api: &ApiClient, planned: &PlannedMove) -> Result<()> {
    cancel(api, find_or_create(api, planned, false, true).await?).await
}

async fn find_or_create(
    api: &ApiClient,
    planned: &PlannedMove,
    evict_unmanaged_pods: bool,
    cancel: bool,
) -> Result<VolumeMove> {
    let claim = planned.claims.first().context("the volumes have no claim")?;
    let mut existing = api.list_custom::<VolumeMoveSpec>(&claim.namespace).await?.into_iter();
    let running = existing.find(|object| {
        planned.is_running() && object.status.request_id == planned.request.id && !object.status.summary.has_ended()
    });
    let spec = VolumeMoveSpec {
        claim_name: claim.name.to_string(),
        node_name: planned.request.target.clone(),
        evict_unmanaged_pods,
        cancel,
        ttl_seconds_after_finished: TTL_SECONDS,
    };
    let mut followed = match running {
        Some(object) => Followed::new(object),
        None => Followed::create(api, &claim.namespace, &spec).await?,
    };
    let has_started = |status: &VolumeMoveStatus| status.step > Some(MoveStep::Preparing);
    wait_until(api, &mut followed, has_started).await?;
    let summary = &followed.object.status.summary;
    ensure!(summary.phase != Some(Phase::Failed), "{}", summary.message);
    Ok(followed)
}

/// Also returns when the move has ended.
async fn wait_until(
    api: &ApiClient,
    followed: &mut VolumeMove,
    mut is_reached: impl FnMut(&VolumeMoveStatus) -> bool,
) -> Result<()> {
    while !followed.object.status.summary.has_ended() && !is_reached(&followed.object.status) {
        tokio::time::sleep(POLL_INTERVAL).await;
        followed.refresh(api).await?;
    }
    Ok(())
}

/// Prints the progress until the source's data is deleted. Fails if the move is cancelled.
pub(super) async fn follow(api: &ApiClient, mut followed: VolumeMove) -> Result<()> {
    let mut printer = ProgressPrinter::default();
    let mut print = |status: &VolumeMoveStatus| {
        printer.print(&status.summary);
        false
    };
    let has_switched = |status: &VolumeMoveStatus| status.step == Some(MoveStep::RemovingSource) || print(status);
    wait_until(api, &mut followed, has_switched).await?;
    for volume in &followed.object.status.volumes {
        if !volume.set_aside_path.is_empty() {
            let target = &followed.object.spec.node_name;
            output::line(describe_set_aside(target, &volume.set_aside_path));
        }
    }
    wait_until(api, &mut followed, print).await?;
    let summary = &followed.object.status.summary;
    ensure!(summary.phase == Some(Phase::Succeeded), "{}", summary.message);
    output::line(&summary.message);
    Ok(())
}

/// A node that returns after its volume was restored elsewhere has newer data than that backup.
fn describe_set_aside(target: &str, path: &str) -> String {
    format!(
        "warning: {target} already had data of this volume, which is kept in {path}. If the volume was restored from a backup since {target} last had it, that is the only copy of what was written after the backup; see `keelson volume set-aside`"
    )
}

/// The claim's VolumeMove that kube-controller-manager has not started yet.
pub(super) async fn find_unstarted(api: &ApiClient, claim: &ObjectKey) -> Result<Option<VolumeMove>> {
    let mut objects = api.list_custom::<VolumeMoveSpec>(&claim.namespace).await?.into_iter();
    let found = objects.find(|object| {
        let status = &object.status;
        object.spec.claim_name == claim.name && !status.summary.has_ended() && status.step <= Some(MoveStep::Preparing)
    });
    Ok(found.map(Followed::new))
}

/// Waits until the pods may start again.
pub(super) async fn cancel(api: &ApiClient, mut followed: VolumeMove) -> Result<()> {
    let key = followed.object.key();
    let patch = json!({"spec": {"cancel": true}});
    followed.object = api.patch_custom(&key.namespace, &key.name, &patch).await?;
    let is_too_late = |status: &VolumeMoveStatus| {
        status.summary.reason() == TOO_LATE_TO_CANCEL || status.step == Some(MoveStep::RemovingSource)
    };
    wait_until(api, &mut followed, is_too_late).await?;
    let summary = &followed.object.status.summary;
    let is_cancelled = matches!(summary.phase, Some(Phase::Canceled | Phase::Failed));
    ensure!(is_cancelled, "{}", summary.message);
    let source = &followed.object.status.source_node_name;
    // After a failure, a volume can be on the target.
    if source.is_empty() || summary.phase == Some(Phase::Failed) {
        output::line(&summary.message);
    } else {
        output::line(format_args!("cancelled; the data stays on {source}"));
    }
    Ok(())
}

/// The current step, and its progress if it has any.
fn describe(summary: &Summary) -> (String, String) {
    // The message can quote a node.
    let message = untrusted(&summary.message);
    if summary.is_blocked() {
        return (format!("waiting: {message}"), String::new());
    }
    let progress = summary.progress.filter(|progress| progress.total_bytes >> 20 > 0);
    let detail = progress.map(|it| format!(": {} of {} MiB", it.bytes_done >> 20, it.total_bytes >> 20));
    (message, detail.unwrap_or_default())
}

/// Prints each new step at once, and its progress at intervals.
#[derive(Default)]
struct ProgressPrinter {
    step: String,
    detail: String,
    printed_at: Option<Instant>,
}

impl ProgressPrinter {
    fn print(&mut self, summary: &Summary) {
        let (step, detail) = describe(summary);
        let is_due = self.printed_at.is_none_or(|time| time.elapsed() >= PROGRESS_INTERVAL);
        if step != self.step || (detail != self.detail && !detail.is_empty() && is_due) {
            output::line(format_args!("{step}{detail}"));
            *self = Self {
                step,
                detail,
                printed_at: Some(Instant::now()),
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn step_is_described_without_a_nodes_control_characters() {
        for (phase, expected) in [("Pending", "full [2J forged"), ("Running", "waiting: full [2J forged")] {
            let summary = json!({"phase": phase, "message": "full\x1b[2J\nforged"});
            let summary: Summary = serde_json::from_value(summary).unwrap();
            assert_eq!(describe(&summary).0, expected);
        }
    }

    #[test]
    fn step_is_described_with_its_progress_or_as_waiting() {
        let progress = json!({"bytesDone": 2 << 20, "totalBytes": 8 << 20});
        for (phase, expected) in [("Pending", "copying: 2 of 8 MiB"), ("Running", "waiting: copying")] {
            let summary = json!({"phase": phase, "message": "copying", "progress": progress});
            let mut summary: Summary = serde_json::from_value(summary).unwrap();
            let (step, detail) = describe(&summary);
            assert_eq!(step + &detail, expected);
            summary
                .conditions
                .set("Progressing", true, "Copying", "", jiff::Timestamp::UNIX_EPOCH);
            assert_eq!(describe(&summary).0, "copying");
        }
    }

    #[test]
    fn data_that_was_set_aside_is_not_called_old_or_deletable() {
        let message = describe_set_aside("gamma", "/v/pvc-1.replaced-a");
        assert!(
            message.contains("/v/pvc-1.replaced-a") && message.contains("only copy"),
            "{message}"
        );
        assert!(!message.contains("older") && !message.contains("delete"), "{message}");
    }
}
