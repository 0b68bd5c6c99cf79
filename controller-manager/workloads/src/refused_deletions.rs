//! Retries rejected pod deletions with one request per reconcile.
//!
//! The delay before a retry grows with the number of rejected requests. Repeating them all would keep an owner waiting
//! for minutes after a webhook has recovered.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use api::{Object, ObjectKey};

use kube_controller_manager_shared::cached_pod::CachedPod;

/// For each owner, the UIDs of the pods whose deletion was rejected, with the number of rejections.
#[derive(Debug, Default)]
pub(crate) struct RefusedDeletions(HashMap<ObjectKey, HashMap<String, u64>>);

impl RefusedDeletions {
    /// The pods to try now. Rejected ones take turns, because a policy may protect only some of them.
    pub(crate) fn select<'a>(&mut self, owner: &ObjectKey, pods: &'a [Arc<CachedPod>]) -> Vec<&'a Arc<CachedPod>> {
        let Some(refused) = self.0.get_mut(owner) else {
            return pods.iter().collect();
        };
        let wanted: HashSet<&str> = pods.iter().map(|pod| pod.uid()).collect();
        refused.retain(|uid, _| wanted.contains(uid.as_str()));
        let (retries, mut selected): (Vec<_>, Vec<_>) = pods.iter().partition(|pod| refused.contains_key(pod.uid()));
        selected.extend(retries.into_iter().min_by_key(|pod| refused[pod.uid()]));
        selected
    }

    /// Once a retry is not rejected, all pods are tried again.
    pub(crate) fn record(&mut self, owner: &ObjectKey, uid: &str, is_refused: bool) {
        if is_refused {
            let refused = self.0.entry(owner.clone()).or_default();
            *refused.entry(uid.to_owned()).or_default() += 1;
        } else if self.0.get(owner).is_some_and(|refused| refused.contains_key(uid)) {
            self.forget(owner);
        }
    }

    pub(crate) fn forget(&mut self, owner: &ObjectKey) {
        self.0.remove(owner);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kube_controller_manager_shared::testing::{cached, pod};

    #[test]
    fn rejected_pods_are_retried_in_turn_until_one_succeeds() {
        let owner = ObjectKey::new("default", "web");
        let mut deletions = RefusedDeletions::default();
        for (surplus, rejected, expected) in [
            ("abc", "abc", "abc"),
            ("abc", "abc", "a"),
            ("abcd", "abc", "db"),
            ("abc", "", "c"),
            ("ab", "", "ab"),
        ] {
            let pods: Vec<_> = surplus
                .chars()
                .map(|name| cached(&pod(&name.to_string(), "Running")))
                .collect();
            let mut tried = String::new();
            for pod in deletions.select(&owner, &pods) {
                deletions.record(&owner, pod.uid(), rejected.contains(pod.name()));
                tried += pod.name();
            }
            assert_eq!(tried, expected);
        }
        assert!(deletions.0.is_empty());
    }
}
