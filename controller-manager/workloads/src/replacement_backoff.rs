//! Back-off for replacing pods that fail right after creation, such as pods that the kubelet rejects.
//!
//! The write budget does not catch this loop, because each round creates a new pod and changes the owner's status.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::{Object, ObjectKey};
use daemon::backoff::BackoffSchedule;
use jiff::Timestamp;

use kube_controller_manager_shared::cached_pod::CachedPod;
use kube_controller_manager_shared::clock::Now;
use kube_controller_manager_shared::pods;

const BACKOFF: BackoffSchedule = BackoffSchedule::new(Duration::from_secs(1), Duration::from_secs(5 * 60));
/// Rounds replaced without delay: a single rejection is usually a race between the scheduler and the kubelet.
const FREE_ROUNDS: u32 = 2;
/// A failed pod older than this, for example an evicted one, is always replaced immediately.
const EARLY_FAILURE_WINDOW: Duration = Duration::from_secs(120);
/// How long to wait for the single pod created after a pause to fail, before creating the others.
const TRIAL_PERIOD: Duration = Duration::from_secs(10);

/// How many of its missing pods an owner may create now.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct CreationAllowance {
    pub count: usize,
    /// When to retry, if some pods are held back.
    pub wait: Option<Duration>,
    /// The failed pod that started a back-off in this call, and the back-off duration.
    pub paused_by: Option<(Arc<CachedPod>, Duration)>,
}

/// Back-off state for each owner whose pods have failed early.
#[derive(Debug, Default)]
pub(crate) struct ReplacementBackoff(HashMap<ObjectKey, OwnerBackoff>);

#[derive(Debug, Default)]
struct OwnerBackoff {
    /// UID and generation; a new spec resets the back-off.
    spec: (String, Option<i64>),
    failed: HashSet<String>,
    running: usize,
    /// Consecutive creation rounds that ended in a failure.
    rounds: u32,
    /// Whether the current round is already counted. Reset when the next pod is created.
    is_counted: bool,
    state: BackoffState,
}

#[derive(Clone, Copy, Debug, Default)]
enum BackoffState {
    #[default]
    Open,
    Paused(Instant, Duration),
    Trial(Instant),
}

impl ReplacementBackoff {
    /// Call in every reconcile with all pods of the owner, even when none is `missing`.
    pub(crate) fn allow(
        &mut self,
        owner: &impl Object,
        pods: &[Arc<CachedPod>],
        missing: usize,
        now: Now,
    ) -> CreationAllowance {
        // A replacement would fail too, and the failed pods would pile up in every cache.
        let too_large = pods.iter().filter(|pod| pod.is_too_large && has_failed(pod));
        let missing = missing.saturating_sub(too_large.count());
        let mut allowance = CreationAllowance {
            count: missing,
            ..CreationAllowance::default()
        };
        let failed: Vec<_> = pods.iter().filter(|pod| has_failed_early(pod, now.wall)).collect();
        if failed.is_empty() && !self.0.contains_key(&owner.key()) {
            return allowance;
        }
        let previous = self.0.entry(owner.key()).or_default();
        let spec = (owner.uid().to_owned(), owner.metadata().generation);
        let running = pods.iter().filter(|pod| pods::phase(pod) == "Running").count();
        if previous.spec != spec || running > previous.running {
            (previous.rounds, previous.is_counted, previous.state) = (0, false, BackoffState::Open);
        }
        let new_failure = failed.iter().find(|pod| !previous.failed.contains(pod.uid()));
        if let Some(pod) = new_failure.filter(|_| !previous.is_counted) {
            (previous.rounds, previous.is_counted) = (previous.rounds.saturating_add(1), true);
            if previous.rounds > FREE_ROUNDS {
                let pause = BACKOFF.delay_after(previous.rounds - FREE_ROUNDS);
                previous.state = BackoffState::Paused(now.monotonic, pause);
                allowance.paused_by = Some((Arc::clone(pod), pause));
            }
        }
        (previous.spec, previous.running) = (spec, running);
        previous.failed = failed.iter().map(|pod| pod.uid().to_owned()).collect();
        if missing > 0 {
            (allowance.count, allowance.wait) = previous.admit(missing, now.monotonic);
        }
        allowance
    }

    pub(crate) fn forget(&mut self, owner: &ObjectKey) {
        self.0.remove(owner);
    }
}

impl OwnerBackoff {
    fn admit(&mut self, missing: usize, now: Instant) -> (usize, Option<Duration>) {
        let left = match self.state {
            BackoffState::Open => Duration::ZERO,
            BackoffState::Paused(since, pause) => pause.saturating_sub(now.duration_since(since)),
            BackoffState::Trial(since) => TRIAL_PERIOD.saturating_sub(now.duration_since(since)),
        };
        if !left.is_zero() {
            return (0, Some(left));
        }
        self.is_counted = false;
        if matches!(self.state, BackoffState::Paused(..)) && missing > 1 {
            self.state = BackoffState::Trial(now);
            return (1, Some(TRIAL_PERIOD));
        }
        self.state = BackoffState::Open;
        (missing, None)
    }
}

fn has_failed(pod: &CachedPod) -> bool {
    pods::is_terminated(pod) && !pod.is_deleting()
}

fn has_failed_early(pod: &CachedPod, now: Timestamp) -> bool {
    let created = pod.metadata.creation_timestamp.as_ref();
    has_failed(pod) && created.is_some_and(|at| pods::elapsed(at.0, now) < EARLY_FAILURE_WINDOW)
}

#[cfg(test)]
mod tests {
    use api::apps::v1::ReplicaSet;
    use api::meta::Time;

    use super::*;
    use kube_controller_manager_shared::testing::{cached, now, pod};

    fn created(name: u64, phase: &str, at: Timestamp) -> Arc<CachedPod> {
        let mut pod = pod("web", phase);
        (pod.metadata.uid, pod.metadata.creation_timestamp) = (Some(name.to_string()), Some(Time(at)));
        cached(&pod)
    }

    #[test]
    fn rejected_pods_are_replaced_one_at_a_time_with_growing_backoff() {
        let (set, mut backoff, mut now) = (ReplicaSet::default(), ReplacementBackoff::default(), Now::read());
        for round in 0..2 {
            assert_eq!(
                backoff.allow(&set, &[created(round, "Failed", now.wall)], 5, now).count,
                5
            );
        }
        for (round, seconds) in (2..).zip([1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300]) {
            let (pods, pause) = ([created(round, "Failed", now.wall)], Duration::from_secs(seconds));
            let held = backoff.allow(&set, &pods, 5, now);
            assert_eq!((held.count, held.wait), (0, Some(pause)));
            now.monotonic += pause;
            // A step of the wall clock does not extend the pause.
            now.wall -= Duration::from_secs(3600);
            assert_eq!(backoff.allow(&set, &pods, 5, now).count, 1);
            assert_eq!(backoff.allow(&set, &pods, 4, now).count, 0);
        }
        assert_eq!(
            backoff.allow(&set, &[created(99, "Running", now.wall)], 4, now).count,
            4
        );
    }

    #[test]
    fn old_pods_are_replaced_immediately() {
        let (set, mut backoff) = (ReplicaSet::default(), ReplacementBackoff::default());
        for round in 0..10 {
            let evicted = [created(round, "Failed", now() - EARLY_FAILURE_WINDOW)];
            assert_eq!(
                backoff
                    .allow(
                        &set,
                        &evicted,
                        1,
                        Now {
                            wall: now(),
                            ..Now::read()
                        }
                    )
                    .count,
                1
            );
        }
    }

    #[test]
    fn pod_that_is_too_large_is_not_replaced() {
        for (reason, expected) in [("PodTooLarge", 1), ("Evicted", 2)] {
            let mut failed = pod("web", "Failed");
            failed.status.as_mut().unwrap().reason = Some(reason.into());
            let allowance =
                ReplacementBackoff::default().allow(&ReplicaSet::default(), &[cached(&failed)], 2, Now::read());
            assert_eq!(allowance.count, expected, "{reason}");
        }
    }
}
