//! Limits the distinct affinity terms of a namespace's placed pods. Each one can match every pod in the cluster, so
//! their cost is a product. Replicas share their terms.

use std::collections::{HashMap, HashSet};

use api::ObjectKey;

use super::selection::hash_of;
use crate::pod::PodInfo;

const MAX_NAMESPACE_TERMS: usize = 10_000;

#[derive(Debug, Default)]
pub(crate) struct TermBudget {
    /// For each namespace, the number of uses of each term, by its hash.
    namespaces: HashMap<String, HashMap<u64, usize>>,
    /// Pods that got a node although their terms do not fit.
    ignored: HashSet<ObjectKey>,
}

impl TermBudget {
    pub(crate) fn check(&self, pod: &PodInfo) -> Result<(), String> {
        let Some(term_counts) = self.namespaces.get(&pod.key.namespace) else {
            return Ok(());
        };
        let new: HashSet<u64> = terms(pod).filter(|term| !term_counts.contains_key(term)).collect();
        if term_counts.len() + new.len() > MAX_NAMESPACE_TERMS {
            return Err(format!(
                "the pods of this namespace would have more than {MAX_NAMESPACE_TERMS} different pod affinity terms"
            ));
        }
        Ok(())
    }

    /// Returns whether the pod's terms apply.
    pub(super) fn add(&mut self, pod: &PodInfo) -> bool {
        if self.check(pod).is_err() {
            self.ignored.insert(pod.key.clone());
            return false;
        }
        let term_counts = self.namespaces.entry(pod.key.namespace.clone()).or_default();
        for term in terms(pod) {
            *term_counts.entry(term).or_default() += 1;
        }
        true
    }

    /// Returns whether the pod's terms applied.
    pub(super) fn remove(&mut self, pod: &PodInfo) -> bool {
        if self.ignored.remove(&pod.key) {
            return false;
        }
        let Some(term_counts) = self.namespaces.get_mut(&pod.key.namespace) else {
            return false;
        };
        for term in terms(pod) {
            match term_counts.get_mut(&term) {
                Some(uses) if *uses > 1 => *uses -= 1,
                _ => _ = term_counts.remove(&term),
            }
        }
        if term_counts.is_empty() {
            self.namespaces.remove(&pod.key.namespace);
        }
        true
    }
}

fn terms(pod: &PodInfo) -> impl Iterator<Item = u64> {
    let terms = pod.affinity.iter().flat_map(|affinity| {
        let preferred = affinity.preferred.iter().map(|(term, _)| term);
        preferred.chain(&affinity.required).chain(&affinity.forbidden)
    });
    terms.map(|term| hash_of(&(&term.topology_key, &term.pods)))
}
