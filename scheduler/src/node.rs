//! A node, its pods and their total requests.

use std::collections::HashMap;
use std::sync::Arc;

use api::Object;
use api::core::v1::{Node, Taint};
use api::quantity::Quantity;

use crate::counts::Id;
use crate::pod::{HostPort, PodInfo};
use crate::resources::ResourceAmounts;

#[derive(Debug)]
pub struct NodeInfo {
    pub node: Arc<Node>,
    /// Stable ID for as long as the node exists.
    pub slot: Id,
    /// Whether the node is cordoned.
    pub is_unschedulable: bool,
    pub is_tainted: bool,
    /// The maximum number of pods.
    pub allowed_pods: usize,
    pub allocatable: ResourceAmounts,
    /// The total requests of the node's pods.
    pub requested: ResourceAmounts,
    /// Total CPU requests used for scoring.
    pub scored_milli_cpu: i64,
    /// Total memory requests used for scoring.
    pub scored_memory: i64,
    /// The node's pods, including assumed ones.
    pub pods: Vec<Arc<PodInfo>>,
    /// Totals per priority, lowest first.
    ranks: Vec<PriorityTotals>,
    /// Host ports used by those pods.
    pub ports: Vec<HostPort>,
    /// Images on the node with their size in bytes.
    pub images: HashMap<String, i64>,
}

/// Total requests of the pods of one priority.
#[derive(Debug, Default)]
struct PriorityTotals {
    priority: i32,
    pods: usize,
    milli_cpu: i64,
    memory: i64,
}

impl NodeInfo {
    /// A node without pods.
    pub(crate) fn new(node: Arc<Node>, slot: Id) -> Self {
        let mut info = Self {
            node: node.clone(),
            slot,
            is_unschedulable: false,
            is_tainted: false,
            allowed_pods: 0,
            allocatable: ResourceAmounts::default(),
            requested: ResourceAmounts::default(),
            scored_milli_cpu: 0,
            scored_memory: 0,
            pods: Vec::new(),
            ranks: Vec::new(),
            ports: Vec::new(),
            images: HashMap::new(),
        };
        info.set_node(node);
        info
    }

    /// Updates the node object and keeps its pods.
    pub(crate) fn set_node(&mut self, node: Arc<Node>) {
        let (spec, status) = (node.spec.as_ref(), node.status.as_ref());
        self.is_unschedulable = spec.and_then(|spec| spec.unschedulable).unwrap_or(false);
        self.is_tainted = spec
            .and_then(|spec| spec.taints.as_ref())
            .is_some_and(|taints| !taints.is_empty());
        let list = status.and_then(|s| s.allocatable.as_ref().or(s.capacity.as_ref()));
        self.allocatable = ResourceAmounts::from_list(list.into_iter().flatten());
        let pods = list
            .and_then(|list| list.get("pods"))
            .and_then(|text| Quantity::parse(&text.0).ok());
        self.allowed_pods = pods
            .and_then(|quantity| usize::try_from(quantity.as_i64()).ok())
            .unwrap_or(0);
        let images = status.into_iter().flat_map(|s| s.images.iter().flatten());
        self.images = images
            .flat_map(|image| {
                let size = image.size_bytes.unwrap_or(0);
                image.names.iter().flatten().map(move |name| (name.clone(), size))
            })
            .collect();
        self.node = node;
    }

    pub(crate) fn name(&self) -> &str {
        self.node.name()
    }

    /// The node as selectors see it.
    pub(crate) fn site(&self) -> placement_rules::node::NodeLabelsRef<'_> {
        (&*self.node).into()
    }

    pub(crate) fn taints(&self) -> &[Taint] {
        if !self.is_tainted {
            return &[];
        }
        let spec = self.node.spec.as_ref();
        spec.and_then(|spec| spec.taints.as_deref()).unwrap_or_default()
    }

    /// Whether the pod would fit after removing all lower-priority pods, of which there must be at least one.
    pub(crate) fn could_fit_after_preemption(&self, pod: &PodInfo) -> bool {
        let mut all = PriorityTotals::default();
        for rank in self.ranks.iter().take_while(|rank| rank.priority < pod.priority) {
            all.pods += rank.pods;
            all.milli_cpu += rank.milli_cpu;
            all.memory += rank.memory;
        }
        let fits = |wanted: i64, total: i64, used: i64| wanted == 0 || wanted <= total - used;
        let (wanted, total, used) = (&pod.requests, &self.allocatable, &self.requested);
        all.pods > 0
            && self.pods.len() - all.pods < self.allowed_pods
            && fits(wanted.milli_cpu, total.milli_cpu, used.milli_cpu - all.milli_cpu)
            && fits(wanted.memory, total.memory, used.memory - all.memory)
    }

    /// Adds a pod to the totals of its priority, or removes it.
    fn update_priority_totals(&mut self, pod: &PodInfo, comes: bool) {
        let found = self.ranks.binary_search_by_key(&pod.priority, |rank| rank.priority);
        let at = found.unwrap_or_else(|at| {
            let priority = pod.priority;
            self.ranks.insert(
                at,
                PriorityTotals {
                    priority,
                    ..PriorityTotals::default()
                },
            );
            at
        });
        let (rank, sign) = (&mut self.ranks[at], if comes { 1 } else { -1 });
        rank.pods = rank.pods.saturating_add_signed(sign as isize);
        rank.milli_cpu += sign * pod.requests.milli_cpu;
        rank.memory += sign * pod.requests.memory;
        if rank.pods == 0 {
            self.ranks.remove(at);
        }
    }

    pub(crate) fn add_pod(&mut self, pod: Arc<PodInfo>) {
        self.update_priority_totals(&pod, true);
        self.requested.add(&pod.requests);
        self.scored_milli_cpu += pod.scored_milli_cpu;
        self.scored_memory += pod.scored_memory;
        self.ports.extend(pod.ports.iter().cloned());
        self.pods.push(pod);
    }

    /// Returns whether the pod was present.
    pub(crate) fn remove_pod(&mut self, pod: &Arc<PodInfo>) -> bool {
        let Some(at) = self.pods.iter().position(|other| Arc::ptr_eq(other, pod)) else {
            return false;
        };
        let pod = self.pods.swap_remove(at);
        self.update_priority_totals(&pod, false);
        self.requested.subtract(&pod.requests);
        self.scored_milli_cpu -= pod.scored_milli_cpu;
        self.scored_memory -= pod.scored_memory;
        if !pod.ports.is_empty() {
            let mut released: HashMap<&HostPort, usize> = HashMap::new();
            for port in &pod.ports {
                *released.entry(port).or_default() += 1;
            }
            self.ports.retain(|port| match released.get_mut(port) {
                Some(count) if *count > 0 => {
                    *count -= 1;
                    false
                }
                _ => true,
            });
        }
        true
    }
}
