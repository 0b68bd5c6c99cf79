//! Disruption controller: computes how many pods of each PodDisruptionBudget may be evicted. The eviction subresource
//! consumes that allowance.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use api::apps::v1::{Deployment, ReplicaSet, StatefulSet};
use api::core::v1::ReplicationController;
use api::labels::Selector;
use api::meta::{Condition, OwnerReference, Time};
use api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetStatus};
use api::{Object, ObjectKey, Resource};
use client::{Client, Event, EventRecorder, EventType};
use controller::{Action, Error, Queue};
use jiff::Timestamp;

use super::horizontal_pod_autoscaler::kinds;
use crate::intstr::{Rounding, scaled};
use kube_controller_manager_shared::cached_pod::CachedPod;
use kube_controller_manager_shared::label_index::select_pods;
use kube_controller_manager_shared::pods::{self, elapsed};
use kube_controller_manager_shared::selecting::Selecting;
use kube_controller_manager_shared::semantic;
use kube_controller_manager_shared::setup::{Caches, ControllerSetup, LazyCache, NAMESPACE, SharedInformer, enqueue};

/// How long an allowed eviction may take to show as a deletion before it counts as failed.
const DELETION_TIMEOUT: Duration = Duration::from_secs(120);
const DISRUPTION_ALLOWED: &str = "DisruptionAllowed";

/// The total desired replicas of the selected pods' controllers, for relative budgets.
pub(crate) type ExpectedPodCount = Result<i32, String>;

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum BudgetChange {
    Status(Box<PodDisruptionBudget>),
    /// Requeue when an eviction's deletion times out.
    RequeueAfter(Duration),
}

/// Computes the budget's status. `wanted` is called only for relative budgets.
pub(crate) fn plan(
    budget: &PodDisruptionBudget,
    pods: &[Arc<CachedPod>],
    wanted: impl FnOnce() -> ExpectedPodCount,
    now: Timestamp,
) -> Vec<BudgetChange> {
    let before = budget.status.clone().unwrap_or_default();
    let generation = budget.metadata.generation;
    let mut conditions = before.conditions.clone().unwrap_or_default();
    let mut wait = None;
    let status = match expected_and_desired_healthy(budget, pods, wanted) {
        Ok((expected, desired)) => {
            let (disrupted, next) = still_disrupted(&before, pods, now);
            wait = next;
            let healthy = pods
                .iter()
                .filter(|pod| pods::is_ready(pod) && !pod.is_deleting() && !disrupted.contains_key(pod.name()));
            let current = i32::try_from(healthy.count()).unwrap_or(i32::MAX);
            let allowed = if expected > 0 { (current - desired).max(0) } else { 0 };
            let (value, reason) = if allowed > 0 {
                ("True", "SufficientPods")
            } else {
                ("False", "InsufficientPods")
            };
            set_condition(&mut conditions, generation, value, reason, String::new(), now);
            PodDisruptionBudgetStatus {
                current_healthy: Some(current),
                desired_healthy: Some(desired),
                expected_pods: Some(expected),
                disruptions_allowed: Some(allowed),
                disrupted_pods: Some(disrupted).filter(|disrupted| !disrupted.is_empty()),
                observed_generation: generation,
                conditions: None,
            }
        }
        Err(message) => {
            // Allow no disruptions if the budget cannot be computed.
            set_condition(&mut conditions, generation, "False", "SyncFailed", message, now);
            PodDisruptionBudgetStatus {
                disruptions_allowed: Some(0),
                observed_generation: generation,
                conditions: None,
                ..before
            }
        }
    };
    let after = PodDisruptionBudget {
        status: Some(PodDisruptionBudgetStatus {
            conditions: Some(conditions),
            ..status
        }),
        ..budget.clone()
    };
    let changed = (!semantic::equal(budget, &after)).then(|| BudgetChange::Status(Box::new(after)));
    changed
        .into_iter()
        .chain(wait.map(BudgetChange::RequeueAfter))
        .collect()
}

/// The expected number of pods, and how many must be healthy.
fn expected_and_desired_healthy(
    budget: &PodDisruptionBudget,
    pods: &[Arc<CachedPod>],
    wanted: impl FnOnce() -> ExpectedPodCount,
) -> Result<(i32, i32), String> {
    let spec = budget.spec.clone().unwrap_or_default();
    let invalid = || "the budget is neither a number nor a percentage".to_owned();
    if let Some(unavailable_limit) = &spec.max_unavailable {
        let expected = wanted()?;
        let unavailable = scaled(unavailable_limit, expected, Rounding::Up).ok_or_else(invalid)?;
        return Ok((expected, (expected - unavailable).max(0)));
    }
    match &spec.min_available {
        Some(least @ api::meta::IntOrString::Int(_)) => {
            let count = i32::try_from(pods.len()).unwrap_or(i32::MAX);
            Ok((count, scaled(least, count, Rounding::Up).ok_or_else(invalid)?))
        }
        Some(least) => {
            let expected = wanted()?;
            Ok((expected, scaled(least, expected, Rounding::Up).ok_or_else(invalid)?))
        }
        None => Ok((i32::try_from(pods.len()).unwrap_or(i32::MAX), 1)),
    }
}

/// Whether the budget depends on the expected number of pods.
fn is_relative(budget: &PodDisruptionBudget) -> bool {
    let spec = budget.spec.as_ref();
    let least = spec.and_then(|spec| spec.min_available.as_ref());
    spec.is_some_and(|spec| spec.max_unavailable.is_some()) || matches!(least, Some(api::meta::IntOrString::String(_)))
}

/// An event for a budget that probably does not work as intended.
fn misconfiguration_event(
    budget: &PodDisruptionBudget,
    pods: &[Arc<CachedPod>],
) -> Option<(EventType, &'static str, &'static str)> {
    if pods.is_empty() {
        return Some((EventType::Normal, "NoPods", "No matching pods found"));
    }
    let is_unmanaged = is_relative(budget) && pods.iter().any(|pod| pod.controller().is_none());
    let message = "Pods selected by this PodDisruptionBudget have no controller, so the expected number of pods is unknown and evictions may be wrongly allowed or blocked. Set \".spec.minAvailable\" to an integer.";
    is_unmanaged.then_some((EventType::Warning, "UnmanagedPods", message))
}

/// The evictions not yet observed as deletions, and the time until the first one expires.
fn still_disrupted(
    before: &PodDisruptionBudgetStatus,
    pods: &[Arc<CachedPod>],
    now: Timestamp,
) -> (BTreeMap<String, Time>, Option<Duration>) {
    let mut wait: Option<Duration> = None;
    let mut disrupted = BTreeMap::new();
    for (name, since) in before.disrupted_pods.iter().flatten() {
        let pod_exists = pods.iter().any(|pod| pod.name() == name && !pod.is_deleting());
        let left = DELETION_TIMEOUT.saturating_sub(elapsed(since.0, now));
        if pod_exists && !left.is_zero() {
            disrupted.insert(name.clone(), since.clone());
            wait = Some(wait.map_or(left, |shortest| shortest.min(left)));
        }
    }
    (disrupted, wait)
}

fn set_condition(
    conditions: &mut Vec<Condition>,
    generation: Option<i64>,
    status: &str,
    reason: &str,
    message: String,
    now: Timestamp,
) {
    let condition = Condition {
        type_: DISRUPTION_ALLOWED.into(),
        status: status.into(),
        reason: reason.into(),
        message,
        observed_generation: generation,
        last_transition_time: Time(now),
    };
    kube_controller_manager_shared::conditions::set(conditions, condition);
}

pub fn start(setup: &mut ControllerSetup) {
    super::stale_disruption::start(setup);
    let queue = setup.queue("disruption");
    let informers = &mut setup.informers;
    informers.budgets.on_event(enqueue(&queue));
    let budgets = informers.budgets.lazy_cache();
    let handler_queue = queue.clone();
    let handler_budgets = budgets.clone();
    informers
        .pods
        .on_event(move |event| enqueue_for_pod(event, &handler_budgets, &handler_queue));
    enqueue_on_scale(&mut informers.deployments, &budgets, &queue);
    enqueue_on_scale(&mut informers.replica_sets, &budgets, &queue);
    enqueue_on_scale(&mut informers.replication_controllers, &budgets, &queue);
    enqueue_on_scale(&mut informers.stateful_sets, &budgets, &queue);
    let client = setup.client.clone();
    let events = setup.events("controllermanager");
    setup.run("disruption", queue, 2, move |caches| {
        let budgets = Arc::new(DisruptionController { client, events, caches });
        move |key| {
            let budgets = budgets.clone();
            async move { budgets.reconcile(key).await }
        }
    });
}

/// A missing selector matches no pods; an empty one matches all in the namespace.
fn selector(budget: &PodDisruptionBudget) -> Option<Selector> {
    Selector::from_label_selector(budget.spec.as_ref()?.selector.as_ref()?).ok()
}

fn enqueue_for_pod(event: &Event<CachedPod>, budgets: &LazyCache<PodDisruptionBudget>, queue: &Queue<ObjectKey>) {
    let pod = event.object();
    for budget in budgets.by_index(NAMESPACE, pod.namespace()) {
        if budget.may_select(pod.labels()) || event.previous().is_some_and(|pod| budget.may_select(pod.labels())) {
            queue.add_urgent(budget.key());
        }
    }
}

fn enqueue_on_scale<K: Object>(
    informer: &mut SharedInformer<K>,
    budgets: &LazyCache<PodDisruptionBudget>,
    queue: &Queue<ObjectKey>,
) {
    let budgets = budgets.clone();
    let queue = queue.clone();
    informer.on_event(move |event| {
        // Ignore status-only updates, which keep the generation.
        if !matches!(event, Event::Updated { old, new } if old.metadata().generation == new.metadata().generation) {
            budgets
                .by_index(NAMESPACE, event.object().namespace())
                .iter()
                .for_each(|budget| queue.add(budget.key()));
        }
    });
}

struct DisruptionController {
    client: Client,
    events: EventRecorder,
    caches: Caches,
}

impl DisruptionController {
    async fn reconcile(&self, key: ObjectKey) -> Result<Action, Error> {
        let Some(budget) = self.caches.budgets.get(&key) else {
            return Ok(Action::Done);
        };
        let mut pods = match selector(&budget) {
            Some(selector) => select_pods(&self.caches.pods, &key.namespace, &selector),
            None => Vec::new(),
        };
        pods.retain(|pod| !pods::is_terminated(pod));
        if let Some((kind, reason, message)) = misconfiguration_event(&budget, &pods) {
            self.events.event(&*budget, kind, reason, message);
        }
        let mut action = Action::Done;
        let wanted = if is_relative(&budget) {
            self.expected_pod_count(&pods).await?
        } else {
            Ok(0)
        };
        for change in plan(&budget, &pods, || wanted, Timestamp::now()) {
            match change {
                BudgetChange::Status(written) => {
                    let operation = format!("write the status of PodDisruptionBudget {key}");
                    let api = self.client.api::<PodDisruptionBudget>();
                    api.update_status(&written).await.map_err(Error::client(operation))?;
                }
                BudgetChange::RequeueAfter(after) => action = Action::RequeueAfter(after),
            }
        }
        Ok(action)
    }

    /// Sums the desired replicas of the pods' controllers, counting each once. Pods without a controller are ignored.
    async fn expected_pod_count(&self, pods: &[Arc<CachedPod>]) -> Result<ExpectedPodCount, Error> {
        let mut seen = HashSet::new();
        let mut total = 0i32;
        for pod in pods {
            let Some(owner) = pod.controller() else { continue };
            if seen.contains(&owner.uid) {
                continue;
            }
            let key = ObjectKey::new(pod.namespace(), &*owner.name);
            let (uid, replicas) = match owner.kind.as_str() {
                ReplicaSet::KIND => match self.caches.replica_sets.get(&key) {
                    Some(set) => self.scale_of(&set),
                    None => continue,
                },
                ReplicationController::KIND => match self.caches.replication_controllers.get(&key) {
                    Some(rc) => (
                        rc.uid().to_owned(),
                        rc.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1),
                    ),
                    None => continue,
                },
                StatefulSet::KIND => match self.caches.stateful_sets.get(&key) {
                    Some(set) => (set.uid().to_owned(), set.spec.replicas.unwrap_or(1)),
                    None => continue,
                },
                _ => match self.scale_of_any(owner, &key).await? {
                    Ok(Some(replicas)) => (owner.uid.clone(), replicas),
                    Ok(None) => continue,
                    Err(why) => return Ok(Err(why)),
                },
            };
            if seen.insert(uid) {
                total = total.saturating_add(replicas);
            }
        }
        Ok(Ok(total))
    }

    /// The replicas of any other controller kind, from its scale subresource; `None` if it is gone.
    async fn scale_of_any(
        &self,
        owner: &OwnerReference,
        key: &ObjectKey,
    ) -> Result<Result<Option<i32>, String>, Error> {
        let definitions = self.caches.definitions.list();
        let resource = match kinds::resource(&owner.api_version, &owner.kind, &definitions) {
            Ok(resource) => resource,
            Err(why) => return Ok(Err(why)),
        };
        let dynamic = self.client.dynamic(&resource);
        match dynamic.scale(&key.namespace, &key.name).await {
            Ok(scale) if scale.uid() == owner.uid => {
                Ok(Ok(Some(scale.spec.and_then(|spec| spec.replicas).unwrap_or(0))))
            }
            Ok(_) => Ok(Ok(None)),
            // The object is missing, or its kind has no scale subresource.
            Err(error) if error.is_not_found() => match dynamic.get(&key.namespace, &key.name).await {
                Err(error) if error.is_object_not_found() => Ok(Ok(None)),
                _ => Ok(Err(format!(
                    "{}.{} does not implement the scale subresource",
                    resource.resource, resource.group
                ))),
            },
            Err(error) => Err(Error::client(format!("read the scale of {} {key}", owner.kind))(error)),
        }
    }

    /// The desired replicas of a ReplicaSet's Deployment, or of the set itself if it has none.
    fn scale_of(&self, set: &ReplicaSet) -> (String, i32) {
        let owner = set.controller().filter(|owner| owner.kind == Deployment::KIND);
        let deployment = owner.and_then(|owner| {
            self.caches
                .deployments
                .get(&ObjectKey::new(set.namespace(), &*owner.name))
        });
        match deployment {
            Some(deployment) => (
                deployment.uid().to_owned(),
                super::deployment::plan::desired_replicas(&deployment),
            ),
            None => (set.uid().to_owned(), super::deployment::plan::size(set)),
        }
    }
}

#[cfg(test)]
mod tests {
    use api::meta::IntOrString;
    use api::policy::v1::PodDisruptionBudgetSpec;

    use super::*;
    use kube_controller_manager_shared::testing::{ago, cached, deleting, now, pod, with_ready};

    fn budget(min: Option<IntOrString>, max: Option<IntOrString>) -> PodDisruptionBudget {
        PodDisruptionBudget {
            spec: Some(PodDisruptionBudgetSpec {
                min_available: min,
                max_unavailable: max,
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    fn pods(ready: usize, unready: usize) -> Vec<Arc<CachedPod>> {
        let ready = (0..ready).map(|n| with_ready(pod(&format!("ready-{n}"), "Running"), true, 9));
        let unready = (0..unready).map(|n| with_ready(pod(&format!("unready-{n}"), "Running"), false, 9));
        ready.chain(unready).map(|pod| cached(&pod)).collect()
    }

    fn status(changes: &[BudgetChange]) -> &PodDisruptionBudgetStatus {
        match changes {
            [BudgetChange::Status(budget), ..] => budget.status.as_ref().unwrap(),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn healthy_pods_above_minimum_may_be_disrupted() {
        let int = IntOrString::Int;
        let text = |text: &str| IntOrString::String(text.into());
        // budget, ready, unready, wanted by controllers; desired, allowed
        let cases = [
            (budget(Some(int(2)), None), (3, 0, 3), (2, 1)),
            (budget(Some(int(2)), None), (2, 1, 3), (2, 0)),
            (budget(Some(int(5)), None), (3, 0, 3), (5, 0)),
            (budget(Some(text("50%")), None), (3, 0, 3), (2, 1)),
            (budget(None, Some(int(1))), (3, 0, 3), (2, 1)),
            (budget(None, Some(int(1))), (2, 1, 3), (2, 0)),
            (budget(None, Some(int(9))), (3, 0, 3), (0, 3)),
            (budget(None, Some(text("30%"))), (10, 0, 10), (7, 3)),
            (budget(None, Some(int(1))), (0, 0, 0), (0, 0)),
        ];
        for (budget, (ready, unready, wanted), (desired, allowed)) in cases {
            let changes = plan(&budget, &pods(ready, unready), || Ok(wanted), now());
            let status = status(&changes);
            assert_eq!(
                (status.desired_healthy, status.disruptions_allowed),
                (Some(desired), Some(allowed)),
                "{:?}",
                budget.spec
            );
            let condition = &status.conditions.as_ref().unwrap()[0];
            assert_eq!(
                condition.reason,
                if allowed > 0 {
                    "SufficientPods"
                } else {
                    "InsufficientPods"
                }
            );
        }
    }

    #[test]
    fn ineffective_budget_gets_an_event() {
        let number = budget(Some(IntOrString::Int(1)), None);
        let share = budget(None, Some(IntOrString::Int(1)));
        let mut controlled = pod("controlled", "Running");
        controlled.metadata.owner_references = Some(vec![OwnerReference {
            controller: Some(true),
            ..Default::default()
        }]);
        let bare = vec![cached(&pod("bare", "Running"))];
        let controlled = vec![cached(&controlled)];
        for (budget, pods, expected) in [
            (&number, &vec![], Some("NoPods")),
            (&number, &bare, None),
            (&share, &bare, Some("UnmanagedPods")),
            (&share, &controlled, None),
        ] {
            assert_eq!(
                misconfiguration_event(budget, pods).map(|(_, reason, _)| reason),
                expected,
                "{pods:?}"
            );
        }
    }

    #[test]
    fn terminating_and_evicted_pods_are_not_healthy() {
        let mut budget = budget(Some(IntOrString::Int(1)), None);
        let disrupted = [
            ("ready-0".to_owned(), ago(60)),
            ("ready-1".to_owned(), ago(120)),
            ("gone".to_owned(), ago(1)),
        ];
        budget.status = Some(PodDisruptionBudgetStatus {
            disrupted_pods: Some(disrupted.into()),
            ..Default::default()
        });
        let mut pods = pods(3, 0);
        pods.push(cached(&deleting(with_ready(pod("leaving", "Running"), true, 9))));
        let changes = plan(&budget, &pods, || Ok(0), now());
        assert_eq!(
            status(&changes).current_healthy,
            Some(2),
            "ready-0 was evicted, leaving leaves"
        );
        assert_eq!(status(&changes).disrupted_pods.as_ref().unwrap().len(), 1);
        assert_eq!(changes[1], BudgetChange::RequeueAfter(Duration::from_secs(60)));
    }

    #[test]
    fn sync_failure_allows_no_disruptions() {
        let mut budget = budget(None, Some(IntOrString::Int(1)));
        budget.status = Some(PodDisruptionBudgetStatus {
            disruptions_allowed: Some(4),
            ..Default::default()
        });
        let changes = plan(&budget, &pods(3, 0), || Err("no controller".into()), now());
        assert_eq!(status(&changes).disruptions_allowed, Some(0));
        assert_eq!(status(&changes).conditions.as_ref().unwrap()[0].reason, "SyncFailed");
    }

    #[test]
    fn an_unchanged_budget_is_not_written() {
        let budget = budget(Some(IntOrString::Int(2)), None);
        let changes = plan(&budget, &pods(3, 0), || Ok(3), now());
        let [BudgetChange::Status(written)] = &changes[..] else {
            panic!("{changes:?}")
        };
        assert_eq!(plan(written, &pods(3, 0), || Ok(3), Timestamp::now()), []);
    }
}
