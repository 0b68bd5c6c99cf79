//! Pod affinity terms, preprocessed for fast matching.

use std::sync::Arc;

use api::Object;
use api::core::v1::{Pod, PodAffinityTerm, PodSpec, WeightedPodAffinityTerm};
use api::labels::Selector;

use crate::counts::{PodMatcher, PodPattern, PodSelection, read_selector};

#[derive(Clone, Debug, PartialEq)]
pub struct AffinityTerm {
    pub topology_key: String,
    pub pods: Arc<PodSelection>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct PodAffinity {
    /// Required affinity terms.
    pub required: Vec<AffinityTerm>,
    /// Pods that match all required terms; only they count towards any of them.
    pub required_selection: Option<Arc<PodSelection>>,
    /// Required anti-affinity terms.
    pub forbidden: Vec<AffinityTerm>,
    /// Preferred terms; anti-affinity has a negative weight.
    pub preferred: Vec<(AffinityTerm, i64)>,
}

impl PodAffinity {
    /// Reads a pod's affinity; `None` when it has none.
    pub(crate) fn from_pod(pod: &Pod, spec: &PodSpec) -> Option<Self> {
        let affinity = spec.affinity.as_ref()?;
        let mut all = Self::default();
        let terms = |list: &Option<Vec<PodAffinityTerm>>| {
            list.iter().flatten().map(|term| AffinityTerm::new(term, pod)).collect()
        };
        let mut weigh = |list: &Option<Vec<WeightedPodAffinityTerm>>, sign: i64| {
            let weighted = list.iter().flatten();
            all.preferred.extend(weighted.map(|it| {
                (
                    AffinityTerm::new(&it.pod_affinity_term, pod),
                    sign * i64::from(it.weight),
                )
            }));
        };
        if let Some(affinity) = &affinity.pod_affinity {
            weigh(&affinity.preferred_during_scheduling_ignored_during_execution, 1);
        }
        if let Some(anti) = &affinity.pod_anti_affinity {
            weigh(&anti.preferred_during_scheduling_ignored_during_execution, -1);
        }
        if let Some(affinity) = &affinity.pod_affinity {
            all.required = terms(&affinity.required_during_scheduling_ignored_during_execution);
        }
        if let Some(anti) = &affinity.pod_anti_affinity {
            all.forbidden = terms(&anti.required_during_scheduling_ignored_during_execution);
        }
        // A node chooses the terms of its mirror pods, and could otherwise keep all pods off all other nodes.
        let is_bound = spec.node_name.as_ref().is_some_and(|node| !node.is_empty());
        if is_bound
            && pod
                .controller()
                .is_some_and(|owner| owner.kind == "Node" && owner.api_version == "v1")
        {
            all.forbidden
                .retain(|term| term.topology_key == crate::spread::HOSTNAME);
        }
        all.required_selection = match all.required.as_slice() {
            [] => None,
            [only] => Some(only.pods.clone()),
            several => {
                let selections: Vec<&PodSelection> = several.iter().map(|term| &*term.pods).collect();
                Some(Arc::new(PodSelection::all(&selections)))
            }
        };
        (!(all.required.is_empty() && all.forbidden.is_empty() && all.preferred.is_empty())).then_some(all)
    }
}

impl AffinityTerm {
    fn new(term: &PodAffinityTerm, pod: &Pod) -> Self {
        let keys = |list: &Option<Vec<String>>| list.clone().unwrap_or_default();
        let (selector, mark) = read_selector(
            term.label_selector.as_ref(),
            &keys(&term.match_label_keys),
            &keys(&term.mismatch_label_keys),
            pod.labels(),
        );
        let mut namespaces = keys(&term.namespaces);
        if namespaces.is_empty() && term.namespace_selector.is_none() {
            namespaces.push(pod.namespace().to_owned());
        }
        let namespace_selector = term
            .namespace_selector
            .as_ref()
            .map(|selector| Selector::from_label_selector(selector).unwrap_or_else(|_| Selector::nothing()));
        let pattern = PodPattern {
            namespaces,
            namespace_selector,
            pods: PodMatcher::Labelled(selector),
            includes_terminating: true,
        };
        Self {
            topology_key: term.topology_key.clone(),
            pods: Arc::new(PodSelection::new(pattern, mark)),
        }
    }
}
