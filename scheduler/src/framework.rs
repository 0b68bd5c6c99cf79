//! Scheduling plugin interfaces. Each extension point has its own trait and result type.
//!
//! `prepare` inspects the pod and the cluster once and returns a checker that borrows the precomputed state, or `None`
//! if the plugin does not apply to the pod; the checker then evaluates each node. Plugins do no I/O and keep no state
//! between cycles.

use std::borrow::Cow;

use api::ObjectKey;
use api::core::v1::Node;
use placement_rules::unschedulable::{INSUFFICIENT, UNTOLERATED_TAINT};

use crate::cluster::ClusterCache;
use crate::counts::PodQueries;
use crate::node::NodeInfo;
use crate::pod::PodInfo;

#[derive(Clone, Copy, Debug)]
pub struct CycleContext<'a> {
    pub pod: &'a PodInfo,
    pub cluster: &'a ClusterCache,
    /// The count queries registered for the pod.
    pub queries: &'a PodQueries,
}

/// Why a filter rejects a node. Only the reasons that `verdicts` treats specially have a variant.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    InsufficientCpu,
    InsufficientMemory,
    /// The pod does not tolerate the taint that accompanies a cordon.
    CordonTaint,
    Other(Cow<'static, str>),
}

impl<T: Into<Cow<'static, str>>> From<T> for Reason {
    fn from(text: T) -> Self {
        Self::Other(text.into())
    }
}

impl std::fmt::Display for Reason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::InsufficientCpu => write!(f, "{INSUFFICIENT} cpu"),
            Self::InsufficientMemory => write!(f, "{INSUFFICIENT} memory"),
            Self::CordonTaint => write!(f, "{UNTOLERATED_TAINT} {{{CORDON_TAINT}: }}"),
            Self::Other(text) => f.write_str(text),
        }
    }
}

/// The taint that kube-controller-manager gives a cordoned node.
pub(crate) const CORDON_TAINT: &str = "node.kubernetes.io/unschedulable";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reasons {
    first: Reason,
    others: Vec<Reason>,
}

impl<T: Into<Reason>> From<T> for Reasons {
    fn from(first: T) -> Self {
        Self {
            first: first.into(),
            others: Vec::new(),
        }
    }
}

impl Reasons {
    /// `None` if there are no reasons.
    pub(crate) fn collect(reasons: impl IntoIterator<Item = Reason>) -> Option<Self> {
        let mut reasons = reasons.into_iter();
        let first = reasons.next()?;
        let others = reasons.collect();
        Some(Self { first, others })
    }
}

impl IntoIterator for Reasons {
    type Item = Reason;
    type IntoIter = std::iter::Chain<std::iter::Once<Reason>, std::vec::IntoIter<Reason>>;

    fn into_iter(self) -> Self::IntoIter {
        std::iter::once(self.first).chain(self.others)
    }
}

/// Whether a pod may run on a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FilterVerdict {
    Fits,
    /// Rejected; preemption might help.
    Unschedulable(Reasons),
    /// Rejected; preemption cannot help.
    Unresolvable(Reasons),
}

/// A change in the cluster that may let a rejected pod fit.
#[derive(Clone, Copy, Debug)]
pub enum ClusterEvent<'a> {
    /// A node was added, or its labels, taints, allocatable resources, declared features or cordon changed. Neither the
    /// old nor the new node includes its pods.
    Node {
        old: Option<&'a NodeInfo>,
        new: &'a NodeInfo,
    },
    /// A node was removed, together with its pod counts.
    NodeRemoved(&'a Node),
    /// A namespace's labels changed.
    Namespace,
    /// A pod was assigned to a node.
    PodPlaced(&'a PodInfo),
    /// A placed pod's labels, deletion state or requests changed.
    PodChanged { old: &'a PodInfo, new: &'a PodInfo },
    /// A placed pod was removed, or its reservation was released.
    PodRemoved(&'a PodInfo),
    /// A PVC was added or changed.
    Claim(&'a ObjectKey),
    /// A PV or StorageClass was added or changed, or a PV reservation was released.
    Volume,
    /// A CSINode changed.
    CsiNode,
    /// Devices were added or freed, or a ResourceClaim, DeviceClass, ResourceSlice or DeviceTaintRule changed.
    Devices,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterEventKind {
    Node,
    NodeRemoved,
    Namespace,
    PodPlaced,
    PodChanged,
    PodRemoved,
    Claim,
    Volume,
    CsiNode,
    Devices,
}

impl ClusterEvent<'_> {
    pub(crate) fn kind(&self) -> ClusterEventKind {
        match self {
            Self::Node { .. } => ClusterEventKind::Node,
            Self::NodeRemoved(_) => ClusterEventKind::NodeRemoved,
            Self::Namespace => ClusterEventKind::Namespace,
            Self::PodPlaced(_) => ClusterEventKind::PodPlaced,
            Self::PodChanged { .. } => ClusterEventKind::PodChanged,
            Self::PodRemoved(_) => ClusterEventKind::PodRemoved,
            Self::Claim(_) => ClusterEventKind::Claim,
            Self::Volume => ClusterEventKind::Volume,
            Self::CsiNode => ClusterEventKind::CsiNode,
            Self::Devices => ClusterEventKind::Devices,
        }
    }

    /// Whether a node passes a check that it did not pass before.
    pub(crate) fn makes_node_feasible(&self, check: &dyn NodeCheck) -> bool {
        let passes = |node: &NodeInfo| check.check(node) == FilterVerdict::Fits;
        matches!(self, Self::Node { old, new } if passes(new) && !old.is_some_and(passes))
    }
}

/// Rejects nodes.
pub trait Filter: Send + Sync {
    /// The plugin's name, as in a scheduler configuration.
    fn name(&self) -> &'static str;

    /// Precomputes the check for a pod; `None` if every node passes.
    fn prepare<'a>(&'a self, cycle: CycleContext<'a>) -> Option<Box<dyn NodeCheck + 'a>>;

    /// The only nodes that can pass, if known without checking each one, and the reason for rejecting the others.
    fn candidate_nodes<'a>(&self, _: CycleContext<'a>) -> Option<(Vec<&'a NodeInfo>, Reason)> {
        None
    }

    /// One sentence that tells users how to resolve a rejection.
    fn remedy(&self) -> &'static str;

    /// Event kinds that may make a pod rejected by this plugin schedulable.
    fn retry_after(&self) -> &'static [ClusterEventKind];

    /// Queueing hint. A false positive costs one attempt; a false negative delays the pod by minutes.
    fn should_requeue(&self, pod: &PodInfo, change: &ClusterEvent<'_>, cluster: &ClusterCache) -> bool;
}

/// A filter prepared for one pod.
pub trait NodeCheck {
    fn check(&self, node: &NodeInfo) -> FilterVerdict;

    /// Set if the pod is unschedulable on every node.
    fn pre_filter_rejection(&self) -> Option<&str> {
        None
    }
}

pub(crate) const MAX_SCORE: i64 = 100;

/// Scores nodes.
pub trait Scorer: Send + Sync {
    /// The plugin's name, as in a scheduler configuration.
    fn name(&self) -> &'static str;

    /// Precomputes scoring for a pod and its feasible nodes; `None` if the plugin has no preference.
    fn prepare<'a>(&'a self, cycle: CycleContext<'a>, feasible: &[&'a NodeInfo]) -> Option<Box<dyn NodeScore + 'a>>;
}

/// A scorer prepared for one pod.
pub trait NodeScore {
    /// Scores one node on the plugin's own scale.
    fn score(&self, node: &NodeInfo) -> i64;

    /// Normalizes the scores of all nodes to 0..=[`MAX_SCORE`].
    fn normalize(&self, scores: &mut [i64]) {
        for score in scores {
            *score = (*score).clamp(0, MAX_SCORE);
        }
    }
}

/// Scales scores so that the highest becomes [`MAX_SCORE`], or 0 with `reverse`.
pub(crate) fn normalize_to_highest(scores: &mut [i64], reverse: bool) {
    let highest = scores.iter().copied().max().unwrap_or(0);
    for score in scores {
        let scaled = if highest == 0 { 0 } else { MAX_SCORE * *score / highest };
        *score = if reverse { MAX_SCORE - scaled } else { scaled };
    }
}
