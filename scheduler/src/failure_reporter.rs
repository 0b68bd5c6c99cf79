//! Reports why a pod is pending, in its status and as an event.

use std::sync::Arc;

use api::core::v1::PodCondition;
use client::{Client, EventRecorder, EventType};
use daemon::Shutdown;
use daemon::failure_log::FailureLog;
use tokio::sync::mpsc;

use crate::pending_status;
use crate::pod::PodInfo;
use crate::write_queue::{self, QueuedWrite, WriteLimits};

/// One call per namespace keeps the reports of a pod in order.
const LIMITS: WriteLimits = WriteLimits {
    calls: 16,
    calls_per_namespace: 1,
    writes_per_call: 1,
    waiting_per_namespace: 1024,
};

#[derive(Debug)]
pub(crate) struct SchedulingFailure {
    pub pod: Arc<PodInfo>,
    pub why: String,
    /// Whether the pod is nominated to a node.
    pub is_nominated: bool,
    /// Whether the pod fit on a node but binding failed. The binder records the event for that.
    pub is_error: bool,
}

impl QueuedWrite for SchedulingFailure {
    fn namespace(&self) -> &str {
        &self.pod.key.namespace
    }
}

/// Writes the `PodScheduled` condition and records an event. An unchanged reason is written once.
#[derive(Debug)]
pub(crate) struct FailureReporter {
    pub client: Client,
    pub events: EventRecorder,
    /// Suppresses repeated logging of write failures.
    pub failure_log: FailureLog,
}

impl FailureReporter {
    pub(crate) async fn run(self, failures: mpsc::UnboundedReceiver<SchedulingFailure>, shutdown: Shutdown) {
        let this = Arc::new(self);
        let report = |batch| {
            let this = this.clone();
            async move { this.report(batch).await }
        };
        // A dropped report is repeated at the pod's next attempt.
        write_queue::run(failures, LIMITS, shutdown, report, drop).await;
    }

    async fn report(&self, explanations: Vec<SchedulingFailure>) {
        for explanation in explanations {
            let pod = &explanation.pod;
            let written = match unschedulable_status_patch(&explanation, jiff::Timestamp::now()) {
                Some(status) => pending_status::patch_if_pending(&self.client, pod, &status).await,
                None => Ok(true),
            };
            match &written {
                Err(error) if error.is_conflict() => {}
                Err(error) => match self.failure_log.record_failure(error) {
                    true => tracing::warn!(pod = %pod.key, %error, "cannot write the PodScheduled condition"),
                    false => tracing::debug!(pod = %pod.key, %error, "cannot write the PodScheduled condition"),
                },
                Ok(_) => self.failure_log.succeeded(),
            }
            if written.unwrap_or(true) && !explanation.is_error {
                self.events
                    .event(&**pod, EventType::Warning, "FailedScheduling", explanation.why);
            }
        }
    }
}

/// The status patch that explains why the pod is pending and clears a stale nomination; `None` if the status is up to
/// date.
fn unschedulable_status_patch(explanation: &SchedulingFailure, now: jiff::Timestamp) -> Option<serde_json::Value> {
    let SchedulingFailure {
        pod,
        why,
        is_nominated,
        is_error,
    } = explanation;
    let reason = if *is_error { "SchedulerError" } else { "Unschedulable" };
    let reported = pod.pending.as_ref().map(|details| &details.status);
    let mut status = serde_json::Map::new();
    if !is_nominated && reported.is_some_and(|reported| reported.nominated.is_some()) {
        status.insert("nominatedNodeName".into(), serde_json::Value::Null);
    }
    let reported_condition = reported.and_then(|reported| reported.condition.as_ref());
    let equals = |field: &Option<String>, value: &str| field.as_deref() == Some(value);
    // The error text may differ between attempts; keep the first.
    let is_known =
        |c: &PodCondition| c.status == "False" && equals(&c.reason, reason) && (*is_error || equals(&c.message, why));
    if !reported_condition.is_some_and(is_known) {
        let mut condition = serde_json::json!({
            "type": "PodScheduled",
            "status": "False",
            "reason": reason,
            "message": why,
            "observedGeneration": pod.generation(),
        });
        if reported_condition.is_none_or(|condition| condition.status != "False") {
            condition["lastTransitionTime"] = serde_json::json!(api::meta::Time(now));
        }
        status.insert("conditions".into(), serde_json::json!([condition]));
    }
    (!status.is_empty()).then(|| status.into())
}

#[cfg(test)]
mod tests {
    use api::core::v1::Pod;

    use super::*;
    use crate::testing::pod;

    #[test]
    fn a_condition_is_written_once() {
        let mut pending = pod("p").build();
        let unscheduled = |pod: &Pod, why: &str, is_nominated| {
            let explanation = SchedulingFailure {
                pod: Arc::new(PodInfo::new(pod)),
                why: why.into(),
                is_nominated,
                is_error: false,
            };
            unschedulable_status_patch(&explanation, jiff::Timestamp::UNIX_EPOCH)
        };
        let patch = unscheduled(&pending, "0/1", false).unwrap();
        let condition = &patch["conditions"][0];
        assert_eq!(
            (condition["reason"].as_str(), condition["status"].as_str()),
            (Some("Unschedulable"), Some("False"))
        );
        assert!(condition["lastTransitionTime"].is_string());
        let condition = serde_json::from_value(condition.clone()).unwrap();
        pending.status.get_or_insert_default().conditions = Some(vec![condition]);
        assert_eq!(unscheduled(&pending, "0/1", false), None);
        let patch = unscheduled(&pending, "0/2", false).unwrap();
        assert!(
            patch["conditions"][0]["lastTransitionTime"].is_null(),
            "still unschedulable since then"
        );
        pending.status.get_or_insert_default().nominated_node_name = Some("n".into());
        assert_eq!(unscheduled(&pending, "0/1", true), None);
        assert_eq!(
            unscheduled(&pending, "0/1", false),
            Some(serde_json::json!({"nominatedNodeName": null})),
            "nobody makes room there any more"
        );
    }
}
