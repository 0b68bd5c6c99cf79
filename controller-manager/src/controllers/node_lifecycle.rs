//! Node lifecycle controller: handles nodes whose kubelet stops sending heartbeats.
//!
//! A node's Lease or status must change within the grace period. Otherwise its conditions become Unknown, its pods are
//! marked not ready, and taints keep new pods away and let [`super::taint_eviction`] evict the existing ones.
//! Heartbeats are timed with this process's monotonic clock, so that no wrong or stepped clock makes a node look dead.
//! With [`super::fast_failover`], the grace period ends early for a node that its peers have lost too.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::core::v1::{Node, NodeCondition, Pod, PodCondition, Taint};
use api::meta::Time;
use api::{Object, ObjectKey};
use client::{Cache, Client, Event, EventRecorder, EventType, Patch};
use controller::{Action, Error, Queue};
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::json;

use super::fast_failover::{self, LOST};
use super::node_heartbeats::{NodeHeartbeats, suspect_after};
use super::node_zones::{ClusterHealth, EvictionRates, ZoneEvictionLimiter};
use crate::config::Config;
use kube_controller_manager_shared::cached_pod::CachedPod;
use kube_controller_manager_shared::clock::Now;
use kube_controller_manager_shared::nodes::{condition, is_ready};
use kube_controller_manager_shared::pods;
use kube_controller_manager_shared::setup::{ControllerSetup, NODE};

pub(super) const NOT_READY: &str = "node.kubernetes.io/not-ready";
pub(super) const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
const UNSCHEDULABLE: &str = "node.kubernetes.io/unschedulable";
const NO_SCHEDULE: &str = "NoSchedule";
const NO_EXECUTE: &str = "NoExecute";
/// How often an unhealthy node is compared with the others; upstream's node monitor period. Requeueing all nodes on
/// each change would be quadratic.
const MONITOR_PERIOD: Duration = Duration::from_secs(5);

/// The conditions that a kubelet reports; they become Unknown when it stops.
const KUBELET_CONDITIONS: [&str; 4] = ["Ready", "MemoryPressure", "DiskPressure", "PIDPressure"];
/// Conditions that are bad when true, with their taints.
const PRESSURES: [(&str, &str); 4] = [
    ("MemoryPressure", "node.kubernetes.io/memory-pressure"),
    ("DiskPressure", "node.kubernetes.io/disk-pressure"),
    ("PIDPressure", "node.kubernetes.io/pid-pressure"),
    ("NetworkUnavailable", "node.kubernetes.io/network-unavailable"),
];

#[derive(Clone, Copy, Debug)]
pub(crate) struct NodeHealthState<'a> {
    pub node: &'a Node,
    /// The time since this process last saw the node's Lease or status change.
    pub silence: Duration,
    /// The node monitor grace period.
    pub grace: Duration,
    /// Whether eviction is deferred: either no node is ready, which suggests a control plane problem, or other nodes
    /// are evicted first.
    pub spared: bool,
    /// Whether both the API and the node's peers have lost it.
    pub is_lost: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum NodeChange {
    /// Write the node's status with Unknown conditions.
    Status(Box<Node>),
    /// Write `spec.taints`.
    Taints(Vec<Taint>),
    /// Mark the pods of the node as not ready.
    PodsNotReady,
    /// Requeue when the grace period ends.
    RequeueAfter(Duration),
}

pub(crate) fn plan(observed: NodeHealthState<'_>, now: Timestamp) -> Vec<NodeChange> {
    let mut changes = Vec::new();
    let silence = observed.silence;
    let shown = (silence >= observed.grace || observed.is_lost)
        .then(|| with_unknown_conditions(observed.node, now))
        .flatten();
    let node = shown.as_ref().unwrap_or(observed.node);
    let taints = desired_taints(node, observed.spared, observed.is_lost, now);
    let current = node
        .spec
        .as_ref()
        .and_then(|spec| spec.taints.clone())
        .unwrap_or_default();
    let is_unready = condition(node, "Ready").is_some_and(|ready| ready.status != "True");
    if let Some(shown) = shown {
        changes.push(NodeChange::Status(Box::new(shown)));
    }
    // Before the taints, as upstream: a DaemonSet then sees an unavailable pod, not a misscheduled one.
    if is_unready {
        changes.push(NodeChange::PodsNotReady);
    }
    if !same_taints(&current, &taints) {
        changes.push(NodeChange::Taints(taints));
    }
    if silence < observed.grace {
        changes.push(NodeChange::RequeueAfter(observed.grace - silence));
    }
    changes
}

/// The pod marked not ready, or `None` if it already is.
pub(crate) fn not_ready(pod: &CachedPod, now: Timestamp) -> Option<Pod> {
    if !pods::is_ready(pod) {
        return None;
    }
    let mut pod = pod.to_pod();
    let conditions = pod.status.get_or_insert_default().conditions.get_or_insert_default();
    let ready: &mut PodCondition = conditions.iter_mut().find(|condition| condition.type_ == "Ready")?;
    ready.status = "False".into();
    ready.last_transition_time = Some(Time(now));
    Some(pod)
}

/// The node with its kubelet's conditions set to Unknown, or `None` if they already are.
fn with_unknown_conditions(node: &Node, now: Timestamp) -> Option<Node> {
    let mut shown = node.clone();
    let conditions = shown.status.get_or_insert_default().conditions.get_or_insert_default();
    let mut changed = false;
    for kind in KUBELET_CONDITIONS {
        match conditions.iter_mut().find(|condition| condition.type_ == kind) {
            Some(condition) if condition.status == "Unknown" => {}
            Some(condition) => {
                condition.status = "Unknown".into();
                condition.reason = Some("NodeStatusUnknown".into());
                condition.message = Some("Kubelet stopped posting node status.".into());
                condition.last_transition_time = Some(Time(now));
                changed = true;
            }
            None => {
                conditions.push(NodeCondition {
                    type_: kind.into(),
                    status: "Unknown".into(),
                    reason: Some("NodeStatusNeverUpdated".into()),
                    message: Some("Kubelet never posted node status.".into()),
                    last_heartbeat_time: node.metadata.creation_timestamp.clone(),
                    last_transition_time: Some(Time(now)),
                });
                changed = true;
            }
        }
    }
    changed.then_some(shown)
}

/// The desired taints: this controller's, derived from the conditions, plus all others unchanged.
fn desired_taints(node: &Node, spared: bool, is_lost: bool, now: Timestamp) -> Vec<Taint> {
    let spec = node.spec.clone().unwrap_or_default();
    let mut wanted: Vec<(&str, &str)> = Vec::new();
    let unready = match condition(node, "Ready").map(|ready| ready.status.as_str()) {
        Some("False") => Some(NOT_READY),
        Some("Unknown") => Some(UNREACHABLE),
        // A node that never reported keeps the taint it registered with.
        None => Some(NOT_READY),
        Some(_) => None,
    };
    wanted.extend(unready.map(|key| (key, NO_SCHEDULE)));
    if condition(node, "Ready").is_some() && !spared {
        wanted.extend(unready.map(|key| (key, NO_EXECUTE)));
        // Only together with the eviction, so that the zone's rate limit also applies to what follows from this taint.
        if is_lost {
            wanted.push((LOST, NO_SCHEDULE));
        }
    }
    for (kind, key) in PRESSURES {
        if condition(node, kind).is_some_and(|condition| condition.status == "True") {
            wanted.push((key, NO_SCHEDULE));
        }
    }
    if spec.unschedulable.unwrap_or(false) {
        wanted.push((UNSCHEDULABLE, NO_SCHEDULE));
    }
    let current = spec.taints.unwrap_or_default();
    let kept = current
        .into_iter()
        .filter(|taint| !is_managed_taint(taint) || wanted.contains(&(&*taint.key, &*taint.effect)));
    let mut taints: Vec<_> = kept.collect();
    for (key, effect) in wanted {
        if !taints.iter().any(|taint| taint.key == key && taint.effect == effect) {
            taints.push(Taint {
                key: key.into(),
                effect: effect.into(),
                value: None,
                time_added: Some(Time(now)),
            });
        }
    }
    taints
}

fn is_managed_taint(taint: &Taint) -> bool {
    match taint.effect.as_str() {
        NO_EXECUTE => [NOT_READY, UNREACHABLE].contains(&taint.key.as_str()),
        NO_SCHEDULE => {
            [NOT_READY, UNREACHABLE, UNSCHEDULABLE, LOST].contains(&taint.key.as_str())
                || PRESSURES.iter().any(|(_, key)| *key == taint.key)
        }
        _ => false,
    }
}

/// Whether the node has one of this controller's NoExecute taints.
fn has_eviction_taint(node: &Node) -> bool {
    let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    taints.any(|taint| taint.effect == NO_EXECUTE && is_managed_taint(taint))
}

fn same_taints(left: &[Taint], right: &[Taint]) -> bool {
    let names = |taints: &[Taint]| -> Vec<(String, String)> {
        let mut names: Vec<_> = taints
            .iter()
            .map(|taint| (taint.key.clone(), taint.effect.clone()))
            .collect();
        names.sort();
        names
    };
    names(left) == names(right)
}

pub(crate) fn start(setup: &mut ControllerSetup, config: &Config, heartbeats: Arc<NodeHeartbeats>) {
    let queue = setup.queue("node_lifecycle_controller");
    let has_fast_failover = config.fast_failover;
    if has_fast_failover {
        fast_failover::start(setup, heartbeats.clone(), queue.clone());
    }
    let handler_queue = queue.clone();
    let beats = heartbeats.clone();
    setup.informers.leases.on_event(move |event| {
        if matches!(event, Event::Deleted(_)) {
            return;
        }
        let lease = event.object();
        let was_lost = beats.observe_lease(lease, Now::read().monotonic);
        // Other nodes have their own timers, because 5000 nodes renew 500 times per second. This one must lose its
        // taint before it is fenced.
        if was_lost {
            handler_queue.add(ObjectKey::new("", lease.name()));
        }
    });
    let handler_queue = queue.clone();
    let beats = heartbeats.clone();
    setup
        .informers
        .nodes
        .on_event(move |event| handle_node_event(event, &beats, &handler_queue));
    let client = setup.client.clone();
    let events = setup.events("node-controller");
    let recorder = events.clone();
    setup
        .informers
        .nodes
        .on_event(move |event| record_node_event(event, &recorder));
    let grace = config.node_monitor_grace_period;
    let pace = config.eviction_pace;
    setup.run("node_lifecycle_controller", queue, 8, move |caches| {
        let nodes = caches.nodes;
        let pods = caches.pods;
        let lifecycle = Arc::new(NodeLifecycleController {
            client,
            events,
            nodes,
            pods,
            heartbeats,
            has_fast_failover,
            grace,
            unready: Mutex::default(),
            pace,
            zones: Mutex::default(),
        });
        move |key| {
            let lifecycle = lifecycle.clone();
            async move { lifecycle.reconcile(key).await }
        }
    });
}

/// Records events for node registration and removal, for `kubectl describe node`.
fn record_node_event(event: &Event<Node>, events: &EventRecorder) {
    let node = event.object();
    let name = node.name();
    let (reason, message) = match event {
        Event::Added(_) => (
            "RegisteredNode",
            format!("Node {name} event: Registered Node {name} in Controller"),
        ),
        Event::Deleted(_) => (
            "RemovingNode",
            format!("Node {name} event: Removing Node {name} from Controller"),
        ),
        Event::Updated { .. } => return,
    };
    events.event(&**node, EventType::Normal, reason, message);
}

fn handle_node_event(event: &Event<Node>, heartbeats: &NodeHeartbeats, queue: &Queue<ObjectKey>) {
    let node = event.object();
    match event {
        Event::Deleted(_) => heartbeats.forget(node.name()),
        _ => heartbeats.observe_status(node, Now::read().monotonic),
    }
    queue.add(node.key());
}

struct NodeLifecycleController {
    client: Client,
    events: EventRecorder,
    nodes: Cache<Node>,
    pods: Cache<CachedPod>,
    heartbeats: Arc<NodeHeartbeats>,
    has_fast_failover: bool,
    grace: Duration,
    /// Nodes whose pods have been marked since they became not ready.
    unready: Mutex<HashSet<String>>,
    pace: EvictionRates,
    zones: Mutex<ZoneEvictionLimiter>,
}

impl NodeLifecycleController {
    async fn reconcile(&self, key: ObjectKey) -> Result<Action, Error> {
        let Some(node) = self.nodes.get(&key) else {
            self.unready.lock().remove(&key.name);
            return Ok(Action::Done);
        };
        let now = Timestamp::now();
        let liveness = self.heartbeats.liveness(&key.name, Now::read().monotonic);
        let silence = liveness.silence;
        let alive = silence < self.grace && !liveness.is_lost();
        let is_well = alive && is_ready(&node);
        let (spared, next) = if is_well {
            (false, None)
        } else {
            self.should_defer_eviction(&node, Now::read().monotonic)
        };
        let observed = NodeHealthState {
            node: &node,
            silence,
            grace: self.grace,
            spared,
            is_lost: liveness.is_lost(),
        };
        if is_well {
            self.unready.lock().remove(&key.name);
        }
        let mut action = Action::Done;
        let mut version = node.resource_version().to_owned();
        let mut marked = Ok(());
        for change in plan(observed, now) {
            match change {
                NodeChange::Taints(taints) => self.write_taints(&node, &version, taints).await?,
                // Apply the taints even if marking a pod fails.
                NodeChange::PodsNotReady => marked = self.mark_pods_not_ready(&node, alive, now).await,
                NodeChange::Status(shown) => {
                    let operation = format!("mark node {key} as unreachable");
                    let written = self.client.api::<Node>().update_status(&shown).await;
                    version = written.map_err(Error::client(operation))?.resource_version().to_owned();
                    let message = format!("Node {key} status is now: NodeNotReady");
                    self.events.event(&*node, EventType::Normal, "NodeNotReady", message);
                    tracing::warn!(node = %key, "node stopped sending heartbeats, setting its conditions to Unknown");
                }
                NodeChange::RequeueAfter(after) => action = Action::RequeueAfter(after),
            }
        }
        marked?;
        Ok(match (next, action) {
            (Some(next), Action::RequeueAfter(after)) => Action::RequeueAfter(next.min(after)),
            (Some(next), Action::Done) => Action::RequeueAfter(next),
            (None, action) => action,
        })
    }

    /// Whether eviction from an unhealthy node is deferred, and when to check again.
    fn should_defer_eviction(&self, node: &Node, now: Instant) -> (bool, Option<Duration>) {
        let is_healthy = |other: &Node| {
            let is_overdue = self.has_fast_failover && self.heartbeats.liveness(other.name(), now).is_overdue();
            is_ready(other) && !is_overdue && !self.heartbeats.is_late(other.name(), self.grace, now)
        };
        let count = || ClusterHealth::count(&self.nodes.list(), is_healthy);
        let period = MONITOR_PERIOD.min(self.grace - suspect_after(self.grace));
        let mut zones = self.zones.lock();
        if has_eviction_taint(node) {
            return (!zones.health(count, now).has_ready_node_besides(node), Some(period));
        }
        match zones.try_acquire(node, count, &self.pace, now) {
            Ok(()) => (false, None),
            Err(wait) => (true, Some(wait.map_or(period, |wait| wait.min(period)))),
        }
    }

    /// Writes the taints, conditional on this resource version.
    async fn write_taints(&self, node: &Node, version: &str, taints: Vec<Taint>) -> Result<(), Error> {
        // Taints cannot be selected, so the fencing loop watches for this label.
        let label = taints.iter().any(|taint| taint.key == LOST).then_some("true");
        let taints: Vec<_> = taints
            .iter()
            .map(|taint| json!({"key": taint.key, "value": taint.value, "effect": taint.effect, "timeAdded": taint.time_added.as_ref().map(|time| format!("{:.0}", time.0))}))
            .collect();
        let mut patch = json!({"metadata": {"resourceVersion": version}, "spec": {"taints": taints}});
        if label.is_some() || node.labels().contains_key(LOST) {
            patch["metadata"]["labels"] = json!({LOST: label});
        }
        let patch = Patch::Merge(patch);
        let operation = format!("taint node {}", node.name());
        let patched = self.client.api::<Node>().patch("", node.name(), "", &patch).await;
        patched.map(drop).map_err(Error::client(operation))
    }

    /// Marks the pods of a node that became not ready. A live kubelet may mark a pod ready again afterwards, and is
    /// trusted.
    async fn mark_pods_not_ready(&self, node: &Node, alive: bool, now: Timestamp) -> Result<(), Error> {
        if !self.unready.lock().insert(node.name().to_owned()) && alive {
            return Ok(());
        }
        let pods = self.pods.by_index(NODE, node.name());
        let marked: Vec<Pod> = pods.iter().filter_map(|pod| not_ready(pod, now)).collect();
        if marked.is_empty() {
            return Ok(());
        }
        let outcomes = self.client.api::<Pod>().update_statuses(&marked).await;
        let outcomes = outcomes.map_err(Error::client(format!(
            "mark the pods of node {} as not ready",
            node.name()
        )))?;
        for (pod, outcome) in marked.iter().zip(outcomes) {
            self.events
                .event(pod, EventType::Warning, "NodeNotReady", "Node is not ready");
            if let Err(error) = outcome
                && !error.is_not_found()
            {
                return Err(Error::client(format!("mark pod {} as not ready", pod.key()))(
                    error.into(),
                ));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use api::coordination::v1::Lease;
    use api::core::v1::{NodeSpec, NodeStatus};
    use api::meta::MicroTime;

    use super::*;
    use kube_controller_manager_shared::testing::{ago, cached, now, pod, with_ready};

    fn node(ready: &str) -> Node {
        let mut node = Node::default();
        node.metadata.name = Some("n1".into());
        let conditions = vec![NodeCondition {
            type_: "Ready".into(),
            status: ready.into(),
            ..Default::default()
        }];
        node.status = Some(NodeStatus {
            conditions: Some(conditions),
            ..Default::default()
        });
        node
    }

    fn tainted(mut node: Node, taints: &[(&str, &str)]) -> Node {
        let taint = |(key, effect): &(&str, &str)| Taint {
            key: (*key).into(),
            effect: (*effect).into(),
            ..Default::default()
        };
        node.spec = Some(NodeSpec {
            taints: Some(taints.iter().map(taint).collect()),
            ..Default::default()
        });
        node
    }

    fn planned(node: &Node, silence: u64, spared: bool) -> Vec<NodeChange> {
        let observed = NodeHealthState {
            node,
            silence: Duration::from_secs(silence),
            grace: Duration::from_secs(40),
            spared,
            is_lost: false,
        };
        plan(observed, now())
    }

    #[test]
    fn lost_node_is_tainted_before_the_grace_period_ends_unless_it_is_spared() {
        let healthy = node("True");
        let taints = |spared| {
            let observed = NodeHealthState {
                node: &healthy,
                silence: Duration::from_secs(21),
                grace: Duration::from_secs(50),
                spared,
                is_lost: true,
            };
            written_taints(&plan(observed, now())).unwrap()
        };
        assert_eq!(
            taints(false),
            [
                "unreachable:NoSchedule",
                "unreachable:NoExecute",
                "node.keelson.dev/lost:NoSchedule"
            ]
        );
        assert_eq!(taints(true), ["unreachable:NoSchedule"]);

        let marks = [
            (UNREACHABLE, NO_SCHEDULE),
            (UNREACHABLE, NO_EXECUTE),
            (LOST, NO_SCHEDULE),
        ];
        let reachable_again = tainted(node("Unknown"), &marks);
        assert_eq!(
            written_taints(&planned(&reachable_again, 30, false)).unwrap(),
            ["unreachable:NoSchedule", "unreachable:NoExecute"]
        );
    }

    /// `key:effect` of the taints that a change writes.
    fn written_taints(changes: &[NodeChange]) -> Option<Vec<String>> {
        changes.iter().find_map(|change| match change {
            NodeChange::Taints(taints) => Some(
                taints
                    .iter()
                    .map(|taint| {
                        format!(
                            "{}:{}",
                            taint.key.trim_start_matches("node.kubernetes.io/"),
                            taint.effect
                        )
                    })
                    .collect(),
            ),
            _ => None,
        })
    }

    #[test]
    fn healthy_node_is_requeued_at_end_of_grace_period() {
        assert_eq!(
            planned(&node("True"), 15, false),
            [NodeChange::RequeueAfter(Duration::from_secs(25))]
        );
    }

    #[test]
    fn node_without_heartbeat_becomes_unknown_and_unreachable() {
        let changes = planned(&node("True"), 40, false);
        let [
            NodeChange::Status(shown),
            NodeChange::PodsNotReady,
            NodeChange::Taints(_),
        ] = &changes[..]
        else {
            panic!("{changes:?}")
        };
        assert_eq!(
            written_taints(&changes).unwrap(),
            ["unreachable:NoSchedule", "unreachable:NoExecute"]
        );
        let ready = condition(shown, "Ready").unwrap();
        assert_eq!(
            (ready.status.as_str(), ready.reason.as_deref()),
            ("Unknown", Some("NodeStatusUnknown"))
        );
        let memory = condition(shown, "MemoryPressure").unwrap();
        assert_eq!(memory.reason.as_deref(), Some("NodeStatusNeverUpdated"));

        let mut after = (**shown).clone();
        after.spec = tainted(node("True"), &[(UNREACHABLE, NO_SCHEDULE), (UNREACHABLE, NO_EXECUTE)]).spec;
        assert_eq!(
            planned(&after, 41, false),
            [NodeChange::PodsNotReady],
            "what is said is said once"
        );
    }

    #[test]
    fn taints_follow_conditions_and_preserve_foreign_ones() {
        let other = ("example.com/gpu", NO_SCHEDULE);
        let pressed = |mut node: Node| {
            let conditions = node.status.as_mut().unwrap().conditions.as_mut().unwrap();
            conditions.push(NodeCondition {
                type_: "DiskPressure".into(),
                status: "True".into(),
                ..Default::default()
            });
            node
        };
        let cordoned = |mut node: Node| {
            node.spec.get_or_insert_default().unschedulable = Some(true);
            node
        };
        let cases = [
            (
                tainted(
                    node("True"),
                    &[other, (NOT_READY, NO_SCHEDULE), (NOT_READY, NO_EXECUTE)],
                ),
                Some(vec!["example.com/gpu:NoSchedule"]),
            ),
            (
                tainted(node("False"), &[other]),
                Some(vec![
                    "example.com/gpu:NoSchedule",
                    "not-ready:NoSchedule",
                    "not-ready:NoExecute",
                ]),
            ),
            (pressed(node("True")), Some(vec!["disk-pressure:NoSchedule"])),
            (cordoned(node("True")), Some(vec!["unschedulable:NoSchedule"])),
            (tainted(node("True"), &[other]), None),
            (tainted(Node::default(), &[(NOT_READY, NO_SCHEDULE)]), None),
        ];
        for (node, expected) in cases {
            let changes = planned(&node, 0, false);
            let expected = expected.map(|taints| taints.into_iter().map(str::to_owned).collect::<Vec<_>>());
            assert_eq!(written_taints(&changes), expected, "{node:?}");
        }
    }

    #[test]
    fn no_eviction_when_all_nodes_are_unreachable() {
        assert_eq!(
            written_taints(&planned(&node("True"), 50, true)).unwrap(),
            ["unreachable:NoSchedule"]
        );
        let emptied = tainted(
            node("Unknown"),
            &[(UNREACHABLE, NO_SCHEDULE), (UNREACHABLE, NO_EXECUTE)],
        );
        assert_eq!(
            written_taints(&planned(&emptied, 50, true)).unwrap(),
            ["unreachable:NoSchedule"]
        );
    }

    #[test]
    fn only_lease_or_status_change_counts_as_heartbeat() {
        let beats = NodeHeartbeats::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut lease = Lease::default();
        lease.metadata.name = Some("n1".into());
        beats.observe_lease(&lease, at(10));
        beats.observe_lease(&lease, at(20));
        assert_eq!(
            beats.silence("n1", at(99)).as_secs(),
            89,
            "a relist shows the same lease again"
        );
        lease.spec.get_or_insert_default().renew_time = Some(MicroTime(ago(9999).0));
        beats.observe_lease(&lease, at(30));
        assert_eq!(
            beats.silence("n1", at(99)).as_secs(),
            69,
            "its own clock does not matter"
        );
        beats.observe_status(&with_unknown_conditions(&node("True"), now()).unwrap(), at(40));
        assert_eq!(
            beats.silence("n1", at(99)).as_secs(),
            69,
            "our own mark is no sign of life"
        );
        assert_eq!(
            beats.silence("n2", at(99)).as_secs(),
            0,
            "a node nobody saw yet has its time"
        );
    }

    #[test]
    fn nodes_failing_together_are_evaluated_together() {
        let beats = NodeHeartbeats::default();
        let grace = Duration::from_secs(50);
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let nodes: Vec<_> = (0..5)
            .map(|number| {
                let mut node = node("True");
                node.metadata.name = Some(format!("n{number}"));
                Arc::new(node)
            })
            .collect();
        let beat = |number: usize, seconds| {
            let mut lease = Lease::default();
            lease.metadata.name = Some(format!("n{number}"));
            lease.spec.get_or_insert_default().renew_time = Some(MicroTime(now() + Duration::from_secs(seconds)));
            beats.observe_lease(&lease, at(seconds));
        };
        // All but one are partitioned at 109.
        for (number, last) in [100, 102, 105, 108, 148].into_iter().enumerate() {
            beat(number, last);
        }
        let verdict_at = |seconds| {
            let is_well = |other: &Node| is_ready(other) && !beats.is_late(other.name(), grace, at(seconds));
            ZoneEvictionLimiter::default().try_acquire(
                &nodes[0],
                || ClusterHealth::count(&nodes, is_well),
                &EvictionRates::default(),
                Instant::now(),
            )
        };
        assert_eq!(verdict_at(150), Err(None));
        // Two were only late.
        beat(1, 151);
        beat(2, 151);
        assert_eq!(verdict_at(152), Ok(()));
    }

    #[test]
    fn ready_pod_is_marked_unready_once() {
        let pod = not_ready(&cached(&with_ready(pod("a", "Running"), true, 50)), now()).unwrap();
        let pod = cached(&pod);
        assert!(!pods::is_ready(&pod));
        assert_eq!(not_ready(&pod, now()), None);
    }
}
