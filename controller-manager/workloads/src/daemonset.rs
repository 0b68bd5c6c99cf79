//! DaemonSet controller: one pod on every eligible node.
//!
//! The scheduler binds the pods; a node affinity on the node's name pins each one. Updates proceed node by node within
//! `maxUnavailable`, or only when a pod is deleted.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use api::apps::v1::{ControllerRevision, DaemonSet, DaemonSetSpec, DaemonSetStatus};
use api::core::v1::{
    Affinity, Node, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, Pod, PodSpec, Taint, Toleration,
};
use api::labels::Selector;
use api::meta::IntOrString;
use api::{Object, ObjectKey};
use client::{Cache, Client, Event, EventRecorder, EventType};
use controller::{Action, Error};
use jiff::Timestamp;
use parking_lot::Mutex;
use placement_rules::node::{selects, tolerates};

use super::daemonset_backoff::FailedPodBackoff;
use crate::history::{self, REVISION_HASH};
use crate::intstr::{Rounding, scaled};
use crate::pod_control::{self, PodControl, into_reconcile_result};
use kube_controller_manager_shared::cached_pod::CachedPod;
use kube_controller_manager_shared::ownership::wake_owners;
use kube_controller_manager_shared::pods::{self, PodAvailability};
use kube_controller_manager_shared::semantic;
use kube_controller_manager_shared::setup::{ControllerSetup, NODE};

/// The annotation in which the API server counts template changes.
const TEMPLATE_GENERATION: &str = "deprecated.daemonset.template.generation";
const POD_TEMPLATE_GENERATION: &str = "pod-template-generation";

/// Taints, with their effects, that every daemon pod tolerates.
const DEFAULT_TOLERATIONS: [(&str, &str); 6] = [
    ("node.kubernetes.io/not-ready", "NoExecute"),
    ("node.kubernetes.io/unreachable", "NoExecute"),
    ("node.kubernetes.io/disk-pressure", "NoSchedule"),
    ("node.kubernetes.io/memory-pressure", "NoSchedule"),
    ("node.kubernetes.io/pid-pressure", "NoSchedule"),
    ("node.kubernetes.io/unschedulable", "NoSchedule"),
];

pub(crate) struct DaemonSetState<'a> {
    pub set: &'a DaemonSet,
    pub nodes: &'a [Arc<Node>],
    /// Its pods, in any state.
    pub pods: &'a [Arc<CachedPod>],
    /// The hash of the current template's revision.
    pub hash: &'a str,
    /// Backoff state for failed pods.
    pub failures: &'a FailedPodBackoff,
    /// The time at which `failures` is evaluated.
    pub at: Instant,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct DaemonSetPlan {
    /// The nodes that need a pod.
    pub create: Vec<String>,
    pub delete: Vec<Arc<CachedPod>>,
    /// The pods in `delete` that terminated on their own.
    pub ended: Vec<Arc<CachedPod>>,
    pub status: DaemonSetStatus,
    /// Time until a ready pod becomes available or a failed pod's backoff ends.
    pub wait: Option<std::time::Duration>,
}

/// Whether a daemon pod should run on a node, and whether an existing one may stay.
fn node_should_run_daemon_pod(spec: &PodSpec, node: &Node) -> (bool, bool) {
    if !selects(spec, node.into()) {
        return (false, false);
    }
    let taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    let bad = |taint: &&Taint| {
        let mut own = spec.tolerations.iter().flatten();
        !own.any(|toleration| tolerates(toleration, taint))
            && !default_tolerations(spec).any(|toleration| tolerates(&toleration, taint))
    };
    let untolerated: Vec<_> = taints.filter(bad).map(|taint| taint.effect.as_str()).collect();
    let evicted = untolerated.contains(&"NoExecute");
    (!evicted && !untolerated.contains(&"NoSchedule"), !evicted)
}

/// Whether a node change requires reconciling the set. Taints that its pod there tolerates do not: a temporarily
/// unreachable node still needs the pod.
fn is_affected_by(node: &Node, set: &DaemonSet, has_pod: bool) -> bool {
    let spec = set.spec.template.spec.as_ref();
    let (should_run, may_stay) = spec.map_or((true, true), |spec| node_should_run_daemon_pod(spec, node));
    let has_misscheduled = set.status.as_ref().is_some_and(|status| status.number_misscheduled > 0);
    if has_pod {
        !may_stay || has_misscheduled
    } else {
        should_run
    }
}

fn default_tolerations(spec: &PodSpec) -> impl Iterator<Item = Toleration> {
    let network = ("node.kubernetes.io/network-unavailable", "NoSchedule");
    let extra = spec.host_network.unwrap_or(false).then_some(network);
    DEFAULT_TOLERATIONS
        .into_iter()
        .chain(extra)
        .map(|(key, effect)| Toleration {
            key: Some(key.into()),
            operator: Some("Exists".into()),
            effect: Some(effect.into()),
            ..Default::default()
        })
}

/// The template's tolerations plus the defaults.
fn tolerations(spec: &PodSpec) -> Vec<Toleration> {
    let mut tolerations = spec.tolerations.clone().unwrap_or_default();
    for toleration in default_tolerations(spec) {
        if !tolerations.contains(&toleration) {
            tolerations.push(toleration);
        }
    }
    tolerations
}

/// The node that a daemon pod is bound to, or that its affinity names.
fn target_node(pod: &CachedPod) -> Option<Cow<'_, str>> {
    if !pods::node(pod).is_empty() {
        return Some(pods::node(pod).into());
    }
    let affinity = pod.to_pod().spec?.affinity?.node_affinity?;
    let required = affinity.required_during_scheduling_ignored_during_execution?;
    let terms = required.node_selector_terms.into_iter();
    let fields = terms.flat_map(|term| term.match_fields.into_iter().flatten());
    let named = fields.filter(|it| it.key == "metadata.name" && it.operator == "In");
    named
        .flat_map(|it| it.values.into_iter().flatten())
        .map(Cow::Owned)
        .next()
}

pub(super) fn new_daemon_pod(set: &DaemonSet, node: &str, hash: &str) -> Pod {
    let template = set.spec.template.clone();
    let mut pod = pods::from_template(&template, set.namespace(), set.name(), set.owner_reference(true));
    let labels = pod.metadata.labels.get_or_insert_default();
    labels.insert(REVISION_HASH.into(), hash.to_owned());
    let annotations = set.metadata.annotations.as_ref();
    if let Some(count) = annotations.and_then(|all| all.get(TEMPLATE_GENERATION)) {
        labels.insert(POD_TEMPLATE_GENERATION.into(), count.clone());
    }
    let spec = pod.spec.get_or_insert_default();
    spec.tolerations = Some(tolerations(spec));
    let name = NodeSelectorRequirement {
        key: "metadata.name".into(),
        operator: "In".into(),
        values: Some(vec![node.to_owned()]),
    };
    let term = NodeSelectorTerm {
        match_fields: Some(vec![name]),
        ..Default::default()
    };
    let affinity: &mut Affinity = spec.affinity.get_or_insert_default();
    // The template's own requirements were checked when the node was chosen; preferences are irrelevant with one node.
    affinity
        .node_affinity
        .get_or_insert_default()
        .required_during_scheduling_ignored_during_execution = Some(NodeSelector {
        node_selector_terms: vec![term],
    });
    pod
}

pub(crate) fn plan(observed: &DaemonSetState<'_>, now: Timestamp) -> DaemonSetPlan {
    let spec = observed.set.spec.clone();
    let pod_spec = spec.template.spec.clone().unwrap_or_default();
    let minimum = spec.min_ready_seconds.unwrap_or(0);
    let mut by_node: BTreeMap<Cow<'_, str>, Vec<&Arc<CachedPod>>> = BTreeMap::new();
    for pod in observed.pods {
        by_node
            .entry(target_node(pod).unwrap_or_default())
            .or_default()
            .push(pod);
    }
    let mut plan = DaemonSetPlan::default();
    let status = &mut plan.status;
    status.observed_generation = observed.set.metadata.generation;
    status.collision_count = observed.set.status.as_ref().and_then(|status| status.collision_count);
    let mut ready = 0;
    let mut updated = 0;
    let mut available = 0;
    let mut current: Vec<(&Arc<CachedPod>, bool)> = Vec::new();
    let surges = max_surge(&spec, 1) > 0;
    // Nodes with only an old pod, and whether it is available; and the number of nodes whose surge pod is not
    // available yet.
    let mut waiting = Vec::new();
    let mut surging = 0;
    for node in observed.nodes {
        let here = by_node.remove(node.name()).unwrap_or_default();
        let (should_run, may_stay) = node_should_run_daemon_pod(&pod_spec, node);
        let mut live: Vec<_> = here.iter().filter(|pod| pods::is_active(pod)).copied().collect();
        // Of several pods, keep the oldest.
        live.sort_by_key(|pod| {
            (
                pod.metadata.creation_timestamp.as_ref().map(|time| time.0),
                pod.name().to_owned(),
            )
        });
        if !may_stay {
            plan.delete.extend(live.iter().map(|pod| (*pod).clone()));
            status.number_misscheduled += i32::from(!here.is_empty());
            continue;
        }
        for pod in here.iter().filter(|pod| pods::is_terminated(pod) && !pod.is_deleting()) {
            let left = observed.failures.remaining(observed.set, node.name(), observed.at);
            match left.filter(|_| has_failed(pod)) {
                Some(left) => plan.wait = Some(plan.wait.map_or(left, |wait| wait.min(left))),
                None => plan.ended.push((*pod).clone()),
            }
        }
        let serves = |pod: &CachedPod| pods::availability(pod, minimum, now) == PodAvailability::Available;
        let pair = SurgePair::from_pods(&live, observed);
        plan.delete.extend(if surges {
            pair.surplus(&live, serves)
        } else {
            live.iter().skip(1).map(|pod| (*pod).clone()).collect()
        });
        if !should_run {
            status.number_misscheduled += i32::from(!live.is_empty());
            continue;
        }
        status.desired_number_scheduled += 1;
        if here.is_empty() {
            plan.create.push(node.name().to_owned());
        }
        let Some(pod) = live.first() else { continue };
        status.current_number_scheduled += 1;
        let availability = pods::availability(pod, minimum, now);
        ready += i32::from(availability != PodAvailability::Unready);
        available += i32::from(availability == PodAvailability::Available);
        updated += i32::from(is_updated(pod, observed));
        if let PodAvailability::After(left) = availability {
            plan.wait = Some(plan.wait.map_or(left, |wait| wait.min(left)));
        }
        current.push((pod, availability == PodAvailability::Available));
        match (pair.new, pair.old) {
            (None, Some(old)) => waiting.push((node.name(), serves(old))),
            (Some(new), Some(_)) => surging += i32::from(!serves(new)),
            _ => {}
        }
    }
    // Unbound pods for a deleted node would stay pending forever.
    let stranded = by_node
        .into_values()
        .flatten()
        .filter(|pod| pods::node(pod).is_empty() && pods::is_active(pod));
    plan.delete.extend(stranded.cloned());
    status.number_ready = ready;
    status.updated_number_scheduled = Some(updated);
    status.number_available = Some(available);
    status.number_unavailable = Some(status.desired_number_scheduled - available);
    let desired = status.desired_number_scheduled;
    if surges {
        let surge_limit = max_surge(&spec, desired);
        for (node, serves) in waiting {
            if !serves || surging < surge_limit {
                surging += i32::from(serves);
                plan.create.push(node.to_owned());
            }
        }
    } else {
        plan.delete.extend(outdated_pods_to_delete(observed, desired, &current));
    }
    plan.delete.extend(plan.ended.iter().cloned());
    if observed.set.is_deleting() {
        return DaemonSetPlan {
            status: plan.status,
            ..Default::default()
        };
    }
    plan
}

/// `maxSurge`, scaled to `nodes`.
fn max_surge(spec: &DaemonSetSpec, nodes: i32) -> i32 {
    let strategy = spec.update_strategy.as_ref();
    let rolling = strategy.filter(|strategy| strategy.type_.as_deref() != Some("OnDelete"));
    let surge_limit = rolling.and_then(|strategy| strategy.rolling_update.as_ref()?.max_surge.as_ref());
    surge_limit
        .and_then(|surge_limit| scaled(surge_limit, nodes, Rounding::Up))
        .unwrap_or(0)
}

/// A node's oldest up-to-date pod and oldest outdated pod.
struct SurgePair<'a> {
    new: Option<&'a Arc<CachedPod>>,
    old: Option<&'a Arc<CachedPod>>,
}

impl<'a> SurgePair<'a> {
    /// `live` must be sorted oldest first.
    fn from_pods(live: &[&'a Arc<CachedPod>], observed: &DaemonSetState<'_>) -> SurgePair<'a> {
        let first = |updated: bool| live.iter().find(|pod| is_updated(pod, observed) == updated).copied();
        SurgePair {
            new: first(true),
            old: first(false),
        }
    }

    /// A node's excess pods during a surge update. The old pod stays while it is ready and the new one is not
    /// available.
    fn surplus(&self, live: &[&Arc<CachedPod>], available: impl Fn(&CachedPod) -> bool) -> Vec<Arc<CachedPod>> {
        let is_over = match (self.new, self.old) {
            (Some(new), Some(old)) => !pods::is_ready(old) || available(new),
            _ => false,
        };
        let is = |pod: &Arc<CachedPod>, one: Option<&Arc<CachedPod>>| one.is_some_and(|one| one.uid() == pod.uid());
        let stays = |pod: &Arc<CachedPod>| is(pod, self.new) || (is(pod, self.old) && !is_over);
        live.iter()
            .filter(|pod| !stays(pod))
            .map(|pod| (*pod).clone())
            .collect()
    }
}

fn has_failed(pod: &CachedPod) -> bool {
    pods::phase(pod) == "Failed"
}

/// As upstream, the generation is enough: the hash of a template can differ between versions.
fn is_updated(pod: &CachedPod, observed: &DaemonSetState<'_>) -> bool {
    let generation = observed.set.annotations().get(TEMPLATE_GENERATION);
    has_hash(pod, observed.hash) || (generation.is_some() && pod.labels().get(POD_TEMPLATE_GENERATION) == generation)
}

fn has_hash(pod: &CachedPod, hash: &str) -> bool {
    pod.labels().get(REVISION_HASH).is_some_and(|label| label == hash)
}

/// The outdated pods to delete now: all unavailable ones, and as many others as `maxUnavailable` allows.
fn outdated_pods_to_delete(
    observed: &DaemonSetState<'_>,
    desired: i32,
    current: &[(&Arc<CachedPod>, bool)],
) -> Vec<Arc<CachedPod>> {
    let strategy = observed.set.spec.update_strategy.as_ref();
    if strategy.and_then(|strategy| strategy.type_.as_deref()) == Some("OnDelete") {
        return Vec::new();
    }
    let unavailable_limit = strategy
        .and_then(|it| it.rolling_update.as_ref())
        .and_then(|it| it.max_unavailable.as_ref());
    let unavailable_limit = scaled(unavailable_limit.unwrap_or(&IntOrString::Int(1)), desired, Rounding::Up)
        .unwrap_or(1)
        .max(1);
    let available = current.iter().filter(|(_, available)| *available).count();
    let mut capacity = unavailable_limit - (desired - i32::try_from(available).unwrap_or(desired));
    let mut to_delete = Vec::new();
    for (pod, available) in current.iter().filter(|(pod, _)| !is_updated(pod, observed)) {
        if !available {
            to_delete.push((*pod).clone());
        } else if capacity > 0 {
            capacity -= 1;
            to_delete.push((*pod).clone());
        }
    }
    to_delete
}

fn selector(set: &DaemonSet) -> Option<Selector> {
    Selector::from_label_selector(&set.spec.selector)
        .ok()
        .filter(|selector| !selector.is_empty())
}

pub fn start(setup: &mut ControllerSetup, workers: usize) {
    let queue = setup.queue("daemonset");
    let handler_queue = queue.clone();
    setup.informers.daemon_sets.on_event(move |event| {
        let set = event.object();
        let desired_state =
            |set: &DaemonSet| (set.metadata.generation, set.labels().clone(), set.annotations().clone());
        // Ignore status-only updates.
        if !matches!(event, Event::Updated { old, new } if desired_state(old) == desired_state(new)) {
            handler_queue.add_urgent(set.key());
        }
    });
    let sets = setup.informers.daemon_sets.lazy_cache();
    let handler_queue = queue.clone();
    let owners = sets.clone();
    setup
        .informers
        .pods
        .on_event(move |event| wake_owners(event, &owners, |key| handler_queue.add(key)));
    let handler_queue = queue.clone();
    let pods = setup.informers.pods.lazy_cache();
    setup.informers.nodes.on_event(move |event| {
        let node = event.object();
        let taints = |node: &Node| node.spec.as_ref().and_then(|spec| spec.taints.clone());
        let is_same = |old: &Node| old.labels() == node.labels() && taints(old) == taints(node);
        let is_gone = matches!(event, Event::Deleted(_));
        if !is_gone && event.previous().is_some_and(|old| is_same(old)) {
            return;
        }
        let here = pods.by_index(NODE, node.name());
        let has_pod = |set: &DaemonSet| {
            let mut owners = here.iter().filter_map(|pod| pod.controller());
            owners.any(|owner| owner.uid == set.uid())
        };
        let sets = sets.list();
        // Pods for a deleted node must be cleaned up, and a node that returns before its pod was collected counts
        // again.
        let is_counted_anew = |set: &DaemonSet| is_gone || event.previous().is_none() && has_pod(set);
        let concerned = sets
            .iter()
            .filter(|set| is_counted_anew(set) || is_affected_by(node, set, has_pod(set)));
        concerned.for_each(|set| handler_queue.add(set.key()));
    });
    let handler_queue = queue.clone();
    let owners = setup.informers.daemon_sets.lazy_cache();
    setup
        .informers
        .revisions
        .on_event(move |event| wake_owners(event, &owners, |key| handler_queue.add(key)));
    let client = setup.client.clone();
    let events = setup.events("daemonset-controller");
    setup.run("daemonset", queue, workers, move |caches| {
        let daemons = Arc::new(DaemonSetController {
            control: PodControl::new(client.clone(), events.clone(), caches.pods),
            client,
            events,
            sets: caches.daemon_sets,
            nodes: caches.nodes,
            revisions: caches.revisions,
            failures: Mutex::default(),
        });
        move |key| {
            let daemons = daemons.clone();
            async move { daemons.reconcile(key).await }
        }
    });
}

struct DaemonSetController {
    client: Client,
    events: EventRecorder,
    control: PodControl,
    sets: Cache<DaemonSet>,
    nodes: Cache<Node>,
    revisions: Cache<ControllerRevision>,
    failures: Mutex<FailedPodBackoff>,
}

impl DaemonSetController {
    async fn reconcile(&self, key: ObjectKey) -> Result<Action, Error> {
        let Some(set) = self.sets.get(&key) else {
            self.control.forget(&key);
            return Ok(Action::Done);
        };
        let (Some(selector), spec) = (selector(&set), &set.spec) else {
            return Ok(Action::Done);
        };
        let Some(pods) = self
            .control
            .claim_pods(&*set, |pod| selector.matches(pod.labels()))
            .await?
        else {
            return Ok(Action::Done);
        };
        let revisions = history::claim_revisions(&self.client, &self.revisions, &*set, &selector).await?;
        let in_use = |revision: &ControllerRevision| pods.iter().any(|pod| has_hash(pod, history::hash(revision)));
        let limit = spec.revision_history_limit.unwrap_or(10);
        let history = history::plan(&*set, &spec.template, &revisions, in_use, limit);
        let hash = history::hash(&history.current).to_owned();
        if !set.is_deleting() {
            history::apply(&self.client, history.changes).await?;
        }
        let mut nodes = self.nodes.list();
        nodes.sort_by(|left, right| left.name().cmp(right.name()));
        let plan = {
            let mut failures = self.failures.lock();
            let at = kube_controller_manager_shared::clock::Now::read().monotonic;
            let observed = DaemonSetState {
                set: &set,
                nodes: &nodes,
                pods: &pods,
                hash: &hash,
                failures: &failures,
                at,
            };
            let plan = plan(&observed, Timestamp::now());
            let failed = plan.ended.iter().filter(|pod| has_failed(pod));
            failures.record_replacements(&set, failed.filter_map(|pod| target_node(pod)), at);
            plan
        };
        for pod in &plan.ended {
            let key = pod.key();
            let node = pods::node(pod);
            let (kind, reason, message) = match pods::phase(pod) {
                "Succeeded" => (
                    EventType::Normal,
                    "SucceededDaemonPod",
                    format!("Found succeeded daemon pod {key} on node {node}, will try to delete it"),
                ),
                _ => (
                    EventType::Warning,
                    "FailedDaemonPod",
                    format!("Found failed daemon pod {key} on node {node}, will try to kill it"),
                ),
            };
            self.events.event(&*set, kind, reason, message);
        }
        let new = pod_control::batch(plan.create.iter().map(|node| new_daemon_pod(&set, node, &hash)));
        let deleted = self.control.delete(&*set, &plan.delete).await;
        let failure = self.control.create(&*set, &new).await.or(deleted);
        let written = DaemonSet {
            status: Some(plan.status),
            ..(*set).clone()
        };
        if !semantic::equal(&*set, &written) {
            let operation = format!("write the status of DaemonSet {key}");
            self.client
                .api::<DaemonSet>()
                .update_status(&written)
                .await
                .map_err(Error::client(operation))?;
        }
        into_reconcile_result(&*set, failure)?;
        Ok(plan.wait.map_or(Action::Done, Action::RequeueAfter))
    }
}

#[cfg(test)]
mod tests {
    use api::core::v1::{NodeSpec, PodTemplateSpec};

    use super::*;
    use kube_controller_manager_shared::testing::{ago, cached, deleting, now, on_node, pod, with_ready};

    fn set() -> DaemonSet {
        let template = PodTemplateSpec {
            metadata: None,
            spec: Some(PodSpec::default()),
        };
        DaemonSet {
            spec: DaemonSetSpec {
                template,
                ..Default::default()
            },
            ..Default::default()
        }
    }

    fn node(name: &str, taints: &[(&str, &str)]) -> Arc<Node> {
        let taint = |(key, effect): &(&str, &str)| Taint {
            key: (*key).into(),
            effect: (*effect).into(),
            ..Default::default()
        };
        let mut node = Node::default();
        node.metadata.name = Some(name.into());
        node.spec = Some(NodeSpec {
            taints: Some(taints.iter().map(taint).collect()),
            ..Default::default()
        });
        Arc::new(node)
    }

    fn running(name: &str, node: &str, hash: &str, ready: bool) -> Pod {
        let mut pod = on_node(with_ready(pod(name, "Running"), ready, 60), node);
        pod.metadata
            .labels
            .as_mut()
            .unwrap()
            .insert(REVISION_HASH.into(), hash.into());
        pod
    }

    fn planned(set: &DaemonSet, nodes: &[Arc<Node>], pods: &[Pod]) -> DaemonSetPlan {
        let pods: Vec<_> = pods.iter().map(cached).collect();
        plan(
            &DaemonSetState {
                set,
                nodes,
                pods: &pods,
                hash: "new",
                failures: &FailedPodBackoff::default(),
                at: Instant::now(),
            },
            now(),
        )
    }

    fn names(pods: &[Arc<CachedPod>]) -> Vec<&str> {
        pods.iter().map(|pod| pod.name()).collect()
    }

    #[test]
    fn every_eligible_node_gets_one_pod() {
        let nodes = [
            node("n1", &[]),
            node("n2", &[("node.kubernetes.io/unschedulable", "NoSchedule")]),
            node("n3", &[("team", "NoSchedule")]),
            node("n4", &[]),
        ];
        let plan = planned(&set(), &nodes, &[running("a", "n4", "new", true)]);
        assert_eq!(plan.create, ["n1", "n2"]);
        assert_eq!(
            (
                plan.status.desired_number_scheduled,
                plan.status.current_number_scheduled
            ),
            (3, 1)
        );
        assert_eq!((plan.status.number_ready, plan.status.number_unavailable), (1, Some(2)));
    }

    #[test]
    fn pod_of_the_current_generation_is_not_replaced_for_its_hash() {
        let mut set = set();
        set.metadata.annotations = Some([(TEMPLATE_GENERATION.into(), "3".into())].into());
        for (generation, deletions) in [("3", 0), ("2", 1)] {
            let mut pod = running("a", "n1", "other", true);
            let labels = pod.metadata.labels.as_mut().unwrap();
            labels.insert("pod-template-generation".into(), generation.into());
            assert_eq!(planned(&set, &[node("n1", &[])], &[pod]).delete.len(), deletions);
        }
    }

    #[test]
    fn pod_survives_no_schedule_but_not_no_execute() {
        let nodes = [
            node("n1", &[("team", "NoSchedule")]),
            node("n2", &[("team", "NoExecute")]),
        ];
        let pods = [
            running("stays", "n1", "new", true),
            running("leaves", "n2", "new", true),
        ];
        let plan = planned(&set(), &nodes, &pods);
        assert_eq!(names(&plan.delete), ["leaves"]);
        assert_eq!(
            (plan.status.number_misscheduled, plan.status.desired_number_scheduled),
            (2, 0)
        );
    }

    #[test]
    fn unreachable_node_does_not_requeue_sets_with_a_pod_there() {
        let silent = node(
            "n1",
            &[
                ("node.kubernetes.io/unreachable", "NoSchedule"),
                ("node.kubernetes.io/unreachable", "NoExecute"),
            ],
        );
        let fit = node("n1", &[]);
        let taken = node("n1", &[("team", "NoExecute")]);
        let mut miscounted = set();
        miscounted.status.get_or_insert_default().number_misscheduled = 1;
        for (node, set, has_pod, expected) in [
            (&silent, &set(), true, false),
            (&silent, &set(), false, false),
            (&silent, &miscounted, true, true),
            (&fit, &set(), false, true),
            (&fit, &set(), true, false),
            (&taken, &set(), true, true),
        ] {
            assert_eq!(is_affected_by(node, set, has_pod), expected, "{node:?} {has_pod}");
        }
    }

    #[test]
    fn failed_duplicate_and_stranded_pods_are_deleted() {
        let mut failed = on_node(pod("failed", "Failed"), "n1");
        failed.metadata.creation_timestamp = Some(ago(5));
        let mut second = running("second", "n2", "new", true);
        second.metadata.creation_timestamp = Some(ago(5));
        let stranded = daemon_for("gone");
        let pods = [failed, running("first", "n2", "new", true), second, stranded];
        let plan = planned(&set(), &[node("n1", &[]), node("n2", &[])], &pods);
        assert_eq!(names(&plan.delete), ["second", "stranded", "failed"]);
        assert_eq!(plan.create, [""; 0], "a failed pod is replaced when it is gone");
    }

    #[test]
    fn repeatedly_failing_pod_is_replaced_with_backoff() {
        let set = set();
        let nodes = [node("n1", &[]), node("n2", &[])];
        let mut failures = FailedPodBackoff::default();
        let at = Instant::now();
        failures.record_replacements(&set, ["n1", "n2"].into_iter(), at);
        let pods = [("failed", "Failed", "n1"), ("done", "Succeeded", "n2")];
        let observed = DaemonSetState {
            set: &set,
            nodes: &nodes,
            pods: &pods.map(|(name, phase, node)| cached(&on_node(pod(name, phase), node))),
            hash: "new",
            failures: &failures,
            at,
        };
        let second = std::time::Duration::from_secs(1);
        let first = plan(&observed, now());
        assert_eq!((names(&first.delete), first.wait), (vec!["done"], Some(second)));
        assert_eq!(first.create, [""; 0]);
        let later = DaemonSetState {
            at: at + second,
            ..observed
        };
        assert_eq!(names(&plan(&later, now()).delete), ["failed", "done"]);
    }

    fn daemon_for(node: &str) -> Pod {
        let mut pod = new_daemon_pod(&set(), node, "new");
        pod.metadata.name = Some("stranded".into());
        pod
    }

    #[test]
    fn unbound_pod_targets_its_node_by_affinity() {
        assert_eq!(target_node(&cached(&daemon_for("n7"))).as_deref(), Some("n7"));
        let plan = planned(&set(), &[node("n7", &[])], &[daemon_for("n7")]);
        assert_eq!(plan.create, [""; 0]);
        let leaving = planned(&set(), &[node("n7", &[])], &[deleting(running("a", "n7", "new", true))]);
        assert_eq!(leaving.create, [""; 0], "the next comes when the last is gone");
    }

    #[test]
    fn surge_update_starts_next_to_available_pod() {
        let nodes = ["n1", "n2", "n3"].map(|name| node(name, &[]));
        let mut set = set();
        let rolling = api::apps::v1::RollingUpdateDaemonSet {
            max_surge: Some(IntOrString::Int(1)),
            max_unavailable: Some(IntOrString::Int(0)),
        };
        set.spec.update_strategy = Some(api::apps::v1::DaemonSetUpdateStrategy {
            type_: Some("RollingUpdate".into()),
            rolling_update: Some(rolling),
        });
        let old = |node: &str, ready| running(&format!("{node}-old"), node, "old", ready);
        let new = |node: &str, ready| running(&format!("{node}-new"), node, "new", ready);
        for (pods, created, deleted) in [
            (
                vec![old("n1", true), old("n2", true), old("n3", true)],
                vec!["n1"],
                vec![],
            ),
            (
                vec![old("n1", true), old("n2", true), old("n3", false)],
                vec!["n1", "n3"],
                vec![],
            ),
            (
                vec![old("n1", true), new("n1", false), old("n2", true), old("n3", true)],
                vec![],
                vec![],
            ),
            (
                vec![old("n1", true), new("n1", true), old("n2", true), new("n3", true)],
                vec!["n2"],
                vec!["n1-old"],
            ),
            (
                vec![old("n1", false), new("n1", false), new("n2", true), new("n3", true)],
                vec![],
                vec!["n1-old"],
            ),
        ] {
            let plan = planned(&set, &nodes, &pods);
            assert_eq!(
                (plan.create, names(&plan.delete)),
                (created.into_iter().map(str::to_owned).collect(), deleted)
            );
        }
    }

    #[test]
    fn rolling_update_deletes_unavailable_pods_and_one_more() {
        let nodes = ["n1", "n2", "n3"].map(|name| node(name, &[]));
        let old = |ready: [bool; 3]| {
            let pods = ["n1", "n2", "n3"].into_iter().zip(ready);
            pods.map(|(node, ready)| running(node, node, "old", ready))
                .collect::<Vec<_>>()
        };
        assert_eq!(names(&planned(&set(), &nodes, &old([true, true, true])).delete), ["n1"]);
        assert_eq!(
            names(&planned(&set(), &nodes, &old([true, false, true])).delete),
            ["n2"]
        );
        let mut by_hand = set();
        by_hand.spec.update_strategy = Some(api::apps::v1::DaemonSetUpdateStrategy {
            type_: Some("OnDelete".into()),
            rolling_update: None,
        });
        assert_eq!(
            names(&planned(&by_hand, &nodes, &old([true, true, true])).delete),
            [""; 0]
        );
    }
}
