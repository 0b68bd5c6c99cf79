//! The scheduler's compact view of a pod: frequently used values are computed once at decoding and the rest is dropped.
//! Bound pods keep even less, because there may be a hundred thousand of them.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use api::core::v1::{Affinity, Pod, PodCondition, PodSpec, PodStatus, TopologySpreadConstraint};
use api::k8s_openapi::NamespaceResourceScope;
use api::meta::ObjectMeta;
use api::schema::Message;
use api::{Metadata, Object, ObjectKey, Resource, codec};
use placement_rules::claim::{self, PodClaimRef};
pub use placement_rules::ports::HostPort;
use placement_rules::requests::{self, ContainerRequests, ResizeStatus};

use crate::affinity::PodAffinity;
use crate::counts::{controller_hash, label_hash};
use crate::devices::{ExtendedRequest, extended_requests};
use crate::isolate::isolate;
use crate::prune::prune;
use crate::resources::ResourceAmounts;
use crate::spread::PodSpread;

/// The CPU request that least-allocated scoring assumes for a container without one, in millicores (upstream's value).
const DEFAULT_MILLI_CPU: i64 = 100;
/// The memory request that least-allocated scoring assumes for a container without one, in bytes (upstream's value).
const DEFAULT_MEMORY: i64 = 200 << 20;
/// The limit on a pod's spread constraints and pod affinity terms. Each needs its own counts for all nodes.
const MAX_TOPOLOGY_TERMS: usize = 1000;
/// The most that a bound pod counts for, per resource. A pod that names its node was never checked against it, and
/// must not overflow the node's totals.
const MAX_BOUND_AMOUNT: i64 = 1 << 48;

/// The condition of a pod that is being disrupted; its reason for preemption follows.
pub(crate) const DISRUPTION_TARGET: &str = "DisruptionTarget";
/// See [`DISRUPTION_TARGET`].
pub(crate) const PREEMPTION: &str = "PreemptionByScheduler";

#[derive(Clone, Debug, Default, PartialEq)]
pub struct PodInfo {
    /// Names, labels and the controller.
    metadata: ObjectMeta,
    pub key: ObjectKey,
    /// The node that the pod is bound to.
    pub node: Option<String>,
    /// Pods with a higher priority are scheduled first.
    pub priority: i32,
    /// Whether its phase is `Succeeded` or `Failed`.
    pub is_finished: bool,
    /// Whether it is marked as preempted by a scheduler.
    pub gives_way: bool,
    /// The pod's start time, in seconds.
    pub started: Option<i64>,
    pub requests: ResourceAmounts,
    /// CPU for scoring, in millicores, with a default for containers without a request.
    pub scored_milli_cpu: i64,
    /// Memory for scoring, in bytes.
    pub scored_memory: i64,
    /// Sorted by [`port_order`].
    pub ports: Vec<HostPort>,
    /// Its PVCs, and whether each belongs to an ephemeral volume.
    pub claims: Vec<(ObjectKey, bool)>,
    pub affinity: Option<Arc<PodAffinity>>,
    /// Why the scheduler cannot handle the pod. Its pod affinity and spread constraints are then ignored.
    pub refusal: Option<Box<str>>,
    /// Hash of the fields that selectors can see.
    pub likeness: u64,
    /// Present only until the pod is bound.
    pub pending: Option<Arc<PendingPodInfo>>,
}

/// Data needed only while a pod is pending.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PendingPodInfo {
    /// Only tolerations, node selector, node affinity, scheduler name and preemption policy.
    pub spec: Arc<PodSpec>,
    pub spread: PodSpread,
    /// The images of the pod's containers; empty for a container without an image name.
    pub images: Vec<String>,
    /// Scheduling gates (KEP-3521), and ResourceClaims that have not been created yet.
    pub gates: Vec<String>,
    /// Its ResourceClaims.
    pub devices: Vec<PodClaimRef>,
    /// Its containers' requests for extended resources, which DeviceClasses may provide.
    pub extended: Vec<ExtendedRequest>,
    /// The features that its node must declare.
    pub features: Vec<&'static str>,
    pub status: SchedulingStatus,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct SchedulingStatus {
    /// The condition `PodScheduled`.
    pub condition: Option<PodCondition>,
    /// `status.nominatedNodeName`.
    pub nominated: Option<String>,
}

impl PodInfo {
    pub fn new(pod: &Pod) -> Self {
        static EMPTY: std::sync::LazyLock<PodSpec> = std::sync::LazyLock::new(PodSpec::default);
        let spec = pod.spec.as_ref().unwrap_or(&EMPTY);
        let status = pod.status.as_ref();
        let phase = status.and_then(|status| status.phase.as_deref());
        let requests = requests::of_pod(spec, status);
        let resize = ResizeStatus::new(status);
        let scored = requests::of_containers(spec, &|container| scored(&ContainerRequests::new(container, &resize)));
        let node = spec.node_name.clone().filter(|node| !node.is_empty());
        let refusal = check_topology_terms(spec).err();
        let has_topology = refusal.is_none();
        let affinity = if has_topology {
            PodAffinity::from_pod(pod, spec)
        } else {
            None
        };
        let mut info = Self {
            metadata: slim(pod),
            key: pod.key(),
            priority: spec.priority.unwrap_or(0),
            is_finished: matches!(phase, Some("Succeeded" | "Failed")),
            gives_way: status.is_some_and(is_preempted),
            started: status
                .and_then(|status| status.start_time.as_ref())
                .map(|start| start.0.as_second()),
            requests,
            scored_milli_cpu: scored.milli_cpu,
            scored_memory: scored.memory,
            ports: placement_rules::ports::of_pod(spec).collect(),
            claims: claims_of(pod, spec).collect(),
            affinity: affinity.map(Arc::new),
            refusal: refusal.map(Box::from),
            likeness: 0,
            pending: node
                .is_none()
                .then(|| Arc::new(PendingPodInfo::from_pod(pod, spec, has_topology))),
            node,
        };
        info.ports.sort_unstable_by(|a, b| port_order(a).cmp(&port_order(b)));
        if info.node.is_some() {
            info.clamp_requests();
        }
        let mut hasher = DefaultHasher::new();
        (
            &info.key.namespace,
            info.labels(),
            info.controller(),
            info.is_terminating(),
        )
            .hash(&mut hasher);
        info.likeness = hasher.finish();
        info
    }

    /// Stands in for a pod whose spec could not be processed.
    fn unreadable(pod: Pod, why: String) -> Self {
        let spec = pod.spec.map(|spec| PodSpec {
            node_name: spec.node_name,
            scheduler_name: spec.scheduler_name,
            ..PodSpec::default()
        });
        Self {
            refusal: Some(why.into()),
            ..Self::new(&Pod { spec, ..pod })
        }
    }

    /// A copy that is never scheduled, and whose affinity does not affect other pods.
    pub(crate) fn refused(&self, why: String) -> Self {
        let mut pod = self.clone();
        pod.affinity = None;
        pod.refusal = Some(why.into());
        if let Some(details) = &mut pod.pending {
            Arc::make_mut(details).spread = PodSpread::default();
        }
        pod
    }

    fn clamp_requests(&mut self) {
        let requests = &mut self.requests;
        let fixed = [
            &mut requests.milli_cpu,
            &mut requests.memory,
            &mut requests.ephemeral_storage,
            &mut self.scored_milli_cpu,
            &mut self.scored_memory,
        ];
        for amount in fixed.into_iter().chain(requests.extended.values_mut()) {
            *amount = MAX_BOUND_AMOUNT.min(*amount);
        }
    }

    /// The pod's node requirements; empty for a bound pod.
    pub(crate) fn spec(&self) -> &PodSpec {
        static EMPTY: std::sync::LazyLock<PodSpec> = std::sync::LazyLock::new(PodSpec::default);
        self.pending.as_ref().map_or(&EMPTY, |details| &details.spec)
    }

    pub(crate) fn labels(&self) -> &BTreeMap<String, String> {
        Object::labels(self)
    }

    pub(crate) fn generation(&self) -> Option<i64> {
        self.metadata.generation
    }

    pub fn uid(&self) -> &str {
        Object::uid(self)
    }

    /// The resource version as a number.
    pub(crate) fn revision(&self) -> Option<u64> {
        self.metadata.resource_version.as_ref()?.parse().ok()
    }

    /// The uid of the pod's controller.
    pub(crate) fn controller(&self) -> Option<&str> {
        Object::controller(self).map(|owner| owner.uid.as_str())
    }

    pub(crate) fn is_terminating(&self) -> bool {
        Object::is_deleting(self)
    }

    /// Its ResourceClaims, if it is pending.
    pub(crate) fn devices(&self) -> &[PodClaimRef] {
        self.pending.as_ref().map_or(&[], |details| &details.devices)
    }

    pub(crate) fn extended_requests(&self) -> &[ExtendedRequest] {
        self.pending.as_ref().map_or(&[], |details| &details.extended)
    }

    pub(crate) fn required_features(&self) -> &[&'static str] {
        self.pending.as_ref().map_or(&[], |details| &details.features)
    }

    pub(crate) fn gates(&self) -> &[String] {
        self.pending.as_ref().map_or(&[], |details| &details.gates)
    }

    /// Its topology spread constraints, if it has no node yet.
    pub(crate) fn spread(&self) -> Option<&PodSpread> {
        self.pending.as_ref().map(|details| &details.spread)
    }

    /// A copy of the pod that uses these spread constraints if it has none of its own.
    pub(crate) fn with_default_spread(&self, constraints: &[TopologySpreadConstraint]) -> Self {
        let mut pod = self.clone();
        if let Some(details) = pod.pending.as_mut().filter(|details| !details.spread.is_strict) {
            let spread = PodSpread::by_profile(constraints, self, &details.spec);
            Arc::make_mut(details).spread = spread;
        }
        pod
    }

    pub(crate) fn uses(&self, claim: &ObjectKey) -> bool {
        self.claims.iter().any(|(own, _)| own == claim)
    }

    /// Whether the two pods are indistinguishable to selectors.
    pub(crate) fn same_cohort(&self, other: &Self) -> bool {
        self.likeness == other.likeness
            && self.key.namespace == other.key.namespace
            && self.is_terminating() == other.is_terminating()
            && self.controller() == other.controller()
            && self.labels() == other.labels()
    }

    /// A copy with only the fields that selectors can see.
    pub(crate) fn selector_view(&self) -> Self {
        Self {
            metadata: ObjectMeta {
                labels: self.metadata.labels.clone(),
                owner_references: self.metadata.owner_references.clone(),
                deletion_timestamp: self.metadata.deletion_timestamp.clone(),
                ..ObjectMeta::default()
            },
            key: ObjectKey::new(self.key.namespace.as_str(), ""),
            likeness: self.likeness,
            ..Self::default()
        }
    }

    /// Hashes under which the selection index can find the pod.
    pub(crate) fn index_hashes(&self) -> impl Iterator<Item = u64> {
        let labels = self.labels().iter().map(|(key, value)| label_hash(key, value));
        labels.chain(self.controller().map(controller_hash))
    }

    /// Whether both pods have the same effect on their node and on other pods.
    pub(crate) fn same_footprint(&self, other: &Self) -> bool {
        self.same_cohort(other)
            && (self.priority, self.started, &self.requests) == (other.priority, other.started, &other.requests)
            && (self.scored_milli_cpu, self.scored_memory) == (other.scored_milli_cpu, other.scored_memory)
            && (&self.ports, &self.claims, &self.affinity) == (&other.ports, &other.claims, &other.affinity)
    }

    /// Whether both pods have the same scheduling requirements, ignoring status.
    pub(crate) fn same_requirements(&self, other: &Self) -> bool {
        let are_same = match (&self.pending, &other.pending) {
            (Some(a), Some(b)) => {
                (&a.spec, &a.spread, &a.gates, &a.devices) == (&b.spec, &b.spread, &b.gates, &b.devices)
            }
            (None, None) => true,
            _ => false,
        };
        are_same && self.same_footprint(other)
    }
}

impl PendingPodInfo {
    fn from_pod(pod: &Pod, spec: &PodSpec, has_topology: bool) -> Self {
        let node_affinity = spec
            .affinity
            .as_ref()
            .and_then(|affinity| affinity.node_affinity.clone());
        let kept = Arc::new(PodSpec {
            affinity: node_affinity.map(|node_affinity| Affinity {
                node_affinity: Some(node_affinity),
                ..Affinity::default()
            }),
            node_selector: spec.node_selector.clone(),
            tolerations: spec.tolerations.clone(),
            scheduler_name: spec.scheduler_name.clone(),
            preemption_policy: spec.preemption_policy.clone(),
            ..PodSpec::default()
        });
        let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
        let status = pod.status.as_ref();
        let mut conditions = status.iter().flat_map(|status| status.conditions.iter().flatten());
        let gates = spec.scheduling_gates.iter().flatten();
        let awaited = claim::resolved(pod).filter(|(_, claim)| *claim == PodClaimRef::Pending);
        let awaited = awaited.map(|(entry, _)| format!("resource claim {}, not created yet", entry.name));
        Self {
            spread: if has_topology {
                PodSpread::from_pod(pod, &kept)
            } else {
                PodSpread::default()
            },
            images: containers
                .map(|container| container.image.clone().unwrap_or_default())
                .collect(),
            gates: gates.map(|gate| gate.name.clone()).chain(awaited).collect(),
            devices: claim::resolved(pod).map(|(_, claim)| claim).collect(),
            extended: extended_requests(spec),
            features: placement_rules::declared_features::required_to_run(spec),
            status: SchedulingStatus {
                condition: conditions.find(|condition| condition.type_ == "PodScheduled").cloned(),
                nominated: status
                    .and_then(|status| status.nominated_node_name.clone())
                    .filter(|node| !node.is_empty()),
            },
            spec: kept,
        }
    }
}

/// Sorts by port, and within a port the wildcard address first.
pub(crate) fn port_order(port: &HostPort) -> (i32, &str, &str) {
    let address = if port.ip == "0.0.0.0" { "" } else { &port.ip };
    (port.port, &port.protocol, address)
}

fn check_topology_terms(spec: &PodSpec) -> Result<(), String> {
    fn count<T>(list: &Option<Vec<T>>) -> usize {
        list.as_ref().map_or(0, Vec::len)
    }
    let mut terms = count(&spec.topology_spread_constraints);
    if let Some(affinity) = spec.affinity.as_ref().and_then(|all| all.pod_affinity.as_ref()) {
        terms += count(&affinity.required_during_scheduling_ignored_during_execution);
        terms += count(&affinity.preferred_during_scheduling_ignored_during_execution);
    }
    if let Some(anti_affinity) = spec.affinity.as_ref().and_then(|all| all.pod_anti_affinity.as_ref()) {
        terms += count(&anti_affinity.required_during_scheduling_ignored_during_execution);
        terms += count(&anti_affinity.preferred_during_scheduling_ignored_during_execution);
    }
    if terms > MAX_TOPOLOGY_TERMS {
        return Err(format!(
            "the pod has {terms} topology spread constraints and pod affinity terms, and the limit is {MAX_TOPOLOGY_TERMS}"
        ));
    }
    Ok(())
}

fn is_preempted(status: &PodStatus) -> bool {
    let mut conditions = status.conditions.iter().flatten();
    conditions.any(|condition| {
        let reason = condition.reason.as_deref();
        condition.type_ == DISRUPTION_TARGET && condition.status == "True" && reason == Some(PREEMPTION)
    })
}

/// The subset of the metadata that the scheduler uses.
fn slim(pod: &Pod) -> ObjectMeta {
    let metadata = &pod.metadata;
    ObjectMeta {
        name: metadata.name.clone(),
        namespace: metadata.namespace.clone(),
        uid: metadata.uid.clone(),
        generation: metadata.generation,
        resource_version: metadata.resource_version.clone(),
        labels: metadata.labels.clone().filter(|labels| !labels.is_empty()),
        deletion_timestamp: metadata.deletion_timestamp.clone(),
        owner_references: pod.controller().map(|owner| vec![owner.clone()]),
        ..ObjectMeta::default()
    }
}

/// Names of the PVCs that a pod uses, including those of its ephemeral volumes.
fn claims_of(pod: &Pod, spec: &PodSpec) -> impl Iterator<Item = (ObjectKey, bool)> {
    spec.volumes.iter().flatten().filter_map(|volume| {
        let name = api::pod_volumes::claim_name(pod.name(), volume)?;
        let is_ephemeral = volume.persistent_volume_claim.is_none();
        Some((ObjectKey::new(pod.namespace(), name), is_ephemeral))
    })
}

/// Requests for scoring, with defaults for a container without a request.
fn scored(requests: &ContainerRequests<'_>) -> ResourceAmounts {
    let mut amounts = requests.amounts();
    if !requests.mentions("cpu") {
        amounts.milli_cpu = DEFAULT_MILLI_CPU;
    }
    if !requests.mentions("memory") {
        amounts.memory = DEFAULT_MEMORY;
    }
    amounts
}

// Implements the Pod resource so that an informer can cache it.

impl Resource for PodInfo {
    const API_VERSION: &'static str = Pod::API_VERSION;
    const GROUP: &'static str = Pod::GROUP;
    const KIND: &'static str = Pod::KIND;
    const VERSION: &'static str = Pod::VERSION;
    const URL_PATH_SEGMENT: &'static str = Pod::URL_PATH_SEGMENT;
    type Scope = NamespaceResourceScope;
}

impl Metadata for PodInfo {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

impl Object for PodInfo {
    const NAMESPACED: bool = true;

    fn schema() -> &'static Message {
        Pod::schema()
    }

    fn decode(message: &[u8]) -> Result<Self, codec::Error> {
        let pod = Pod::decode(&prune(message))?;
        Ok(isolate(&pod.key(), || Self::new(&pod)).unwrap_or_else(|why| Self::unreadable(pod, why)))
    }

    /// Encodes only the metadata; the scheduler never writes a pod from this type.
    fn encode(&self) -> Vec<u8> {
        let pod = Pod {
            metadata: self.metadata.clone(),
            ..Pod::default()
        };
        pod.encode()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn resizing_pod_counts_the_larger_of_desired_and_allocated() {
        let pending = |reason: &str| json!([{"type": "PodResizePending", "status": "True", "reason": reason}]);
        for (why, wanted, granted, has, conditions, expected) in [
            ("as it was made", "1", "1", "1", json!([]), 1000),
            ("it is to have more", "2", "1", "1", json!([]), 2000),
            ("it waits for more", "2", "1", "1", pending("Deferred"), 2000),
            (
                "it can never have that much here",
                "100",
                "1",
                "1",
                pending("Infeasible"),
                1000,
            ),
            ("it still has more", "1", "1", "2", json!([]), 2000),
            (
                "it keeps more than it was to give back",
                "1",
                "3",
                "2",
                pending("Infeasible"),
                3000,
            ),
        ] {
            let resources = |cpu: &str| json!({"requests": {"cpu": cpu}});
            let pod = json!({
                "metadata": {"name": "p", "namespace": "default"},
                "spec": {"nodeName": "n", "containers": [{"name": "c", "resources": resources(wanted)}]},
                "status": {
                    "conditions": conditions,
                    "containerStatuses": [{"name": "c", "allocatedResources": {"cpu": granted}, "resources": resources(has)}],
                },
            });
            let message = Pod::from_value(pod).unwrap().encode();
            let info = PodInfo::decode(&message).unwrap();
            assert_eq!(
                (info.requests.milli_cpu, info.scored_milli_cpu),
                (expected, expected),
                "{why}"
            );
        }
    }
}
