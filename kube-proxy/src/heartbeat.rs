//! The Lease that shows in the API whether this node's kube-proxy does its job. It is renewed only while it does, and
//! otherwise carries the reason.
//!
//! It is not in `kube-public` with the Leases of virtual IPs, because every node lists those each second.

use std::time::Duration;

use api::coordination::v1::{Lease, LeaseSpec};
use api::core::v1::Node;
use api::meta::{MicroTime, ObjectMeta};
use api::{Object, ObjectKey};
use client::{Api, Cache, PROBLEM_ANNOTATION, Patch};
use daemon::Shutdown;
use daemon::failure_log::FailureLog;
use daemon::health::DaemonStatus;
use jiff::Timestamp;
use keelson_api::names::PROXY_HEARTBEAT_PREFIX;
use tokio::time::{Instant, MissedTickBehavior, timeout};

use crate::sync::RuleSyncStatus;

const NAMESPACE: &str = "kube-system";
/// Label on a Lease: it is the heartbeat of a kube-proxy.
const LABEL: &str = "keelson.dev/kube-proxy";
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const MIN_PERIOD: Duration = Duration::from_secs(20);
/// Limits the heartbeats of a large cluster to 50 writes per second.
const PERIOD_PER_NODE: Duration = Duration::from_millis(20);
const PERIODS_PER_LEASE: u32 = 3;

#[derive(Clone, Debug, PartialEq, Eq)]
enum Report {
    Working,
    Failing(String),
}

#[derive(Clone, Copy, Debug)]
struct LastWrite {
    at: Instant,
    was_working: bool,
}

fn period(node_count: usize) -> Duration {
    let node_count = u32::try_from(node_count).unwrap_or(u32::MAX);
    MIN_PERIOD.max(PERIOD_PER_NODE * node_count)
}

/// What to write now. A changed reason waits for the period, because it may change on every check.
fn due_report(
    problem: Option<String>,
    has_rules: bool,
    last: Option<LastWrite>,
    period: Duration,
    now: Instant,
) -> Option<Report> {
    let report = match problem {
        Some(problem) => Report::Failing(problem),
        None if has_rules => Report::Working,
        None => return None,
    };
    let is_working = report == Report::Working;
    let is_due = last.is_none_or(|last| last.was_working != is_working || now >= last.at + period);
    is_due.then_some(report)
}

fn lease(node: &Node, report: &Report, period: Duration, now: Timestamp) -> Lease {
    let mut metadata = ObjectMeta {
        namespace: Some(NAMESPACE.to_owned()),
        name: Some(format!("{PROXY_HEARTBEAT_PREFIX}{}", node.name())),
        labels: Some([(LABEL.to_owned(), "true".to_owned())].into()),
        owner_references: Some(vec![node.owner_reference(false)]),
        ..ObjectMeta::default()
    };
    let mut spec = LeaseSpec {
        holder_identity: Some(node.name().to_owned()),
        lease_duration_seconds: i32::try_from((period * PERIODS_PER_LEASE).as_secs()).ok(),
        ..LeaseSpec::default()
    };
    match report {
        Report::Working => spec.renew_time = Some(MicroTime(now)),
        Report::Failing(problem) => {
            metadata.annotations = Some([(PROBLEM_ANNOTATION.to_owned(), problem.clone())].into());
        }
    }
    Lease {
        metadata,
        spec: Some(spec),
    }
}

/// Keeps the stored renewal time if `lease` has none, but removes a stored problem.
fn merge_patch(lease: &Lease) -> Patch {
    let problem = lease.annotations().get(PROBLEM_ANNOTATION);
    let mut patch = lease.to_value();
    patch["metadata"]["annotations"] = serde_json::json!({PROBLEM_ANNOTATION: problem});
    Patch::Merge(patch)
}

pub(crate) struct Heartbeat {
    pub leases: Api<Lease>,
    pub nodes: Cache<Node>,
    pub node_name: String,
    pub health: DaemonStatus,
    pub rules: RuleSyncStatus,
}

impl Heartbeat {
    pub(crate) async fn run(self, shutdown: Shutdown) {
        shutdown.run_until(self.report_forever()).await;
    }

    async fn report_forever(&self) {
        let failures = FailureLog::new(
            "renew kube-proxy's Lease",
            "check that kube-apiserver is reachable, is not older than kube-proxy, and uses the Node authorizer",
        );
        let mut last = None;
        let mut ticks = tokio::time::interval(CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let now = ticks.tick().await;
            // Without its owner, the Lease would never be garbage collected.
            let Some(node) = self.nodes.get(&ObjectKey::new("", &self.node_name)) else {
                continue;
            };
            let period = period(self.nodes.len());
            let has_rules = self.rules.ready().is_ok();
            let Some(report) = due_report(self.health.problem(), has_rules, last, period, now) else {
                continue;
            };
            let written = LastWrite {
                at: now,
                was_working: report == Report::Working,
            };
            let lease = lease(&node, &report, period, Timestamp::now());
            last = match timeout(REQUEST_TIMEOUT, self.write(&lease)).await {
                Ok(Ok(())) => {
                    failures.succeeded();
                    Some(written)
                }
                Ok(Err(error)) => {
                    failures.failed(&error);
                    // An earlier retry would be refused too.
                    error.is_forbidden().then_some(written)
                }
                Err(_) => {
                    failures.failed(&"timed out");
                    None
                }
            };
        }
    }

    async fn write(&self, lease: &Lease) -> client::Result<()> {
        let patch = merge_patch(lease);
        match self.leases.patch(NAMESPACE, lease.name(), "", &patch).await {
            Err(error) if error.is_not_found() => self.leases.create(lease).await.map(drop),
            outcome => outcome.map(drop),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn period_grows_with_the_cluster() {
        for (nodes, seconds) in [(0, 20), (1000, 20), (5000, 100)] {
            assert_eq!(period(nodes), Duration::from_secs(seconds));
        }
    }

    #[test]
    fn report_is_due_each_period_and_when_health_changes() {
        let failing = Some(Report::Failing("broken".into()));
        let start = Instant::now();
        for (problem, has_rules, was_working, seconds, expected) in [
            (None, false, None, 0, None),
            (None, true, None, 0, Some(Report::Working)),
            (Some("broken"), false, None, 0, failing.clone()),
            (None, true, Some(true), 15, None),
            (None, true, Some(true), 20, Some(Report::Working)),
            (Some("broken"), true, Some(true), 5, failing.clone()),
            (Some("broken"), true, Some(false), 15, None),
            (Some("broken"), true, Some(false), 20, failing.clone()),
            (None, true, Some(false), 5, Some(Report::Working)),
        ] {
            let last = was_working.map(|was_working| LastWrite { at: start, was_working });
            let now = start + Duration::from_secs(seconds);
            let report = due_report(problem.map(str::to_owned), has_rules, last, MIN_PERIOD, now);
            assert_eq!(report, expected, "{problem:?} {was_working:?} {seconds}");
        }
    }

    #[test]
    fn patch_either_renews_or_names_the_problem() {
        for (report, problem, is_renewed) in [
            (Report::Working, serde_json::Value::Null, true),
            (Report::Failing("broken".into()), "broken".into(), false),
        ] {
            let lease = lease(&Node::default(), &report, MIN_PERIOD, Timestamp::UNIX_EPOCH);
            let Patch::Merge(patch) = merge_patch(&lease) else {
                panic!("not a merge patch");
            };
            assert_eq!(patch["metadata"]["annotations"].get(PROBLEM_ANNOTATION), Some(&problem));
            assert_eq!(patch["spec"].get("renewTime").is_some(), is_renewed);
            assert_eq!(patch["spec"]["leaseDurationSeconds"], 60);
        }
    }
}
