//! Pods nominated to a node by preemption. Lower-priority pods see them as already running there.

use std::collections::HashMap;
use std::sync::Arc;

use api::ObjectKey;

use crate::cluster::ClusterCache;
use crate::pod::PodInfo;

#[derive(Debug, Default)]
pub(crate) struct Nominator(HashMap<ObjectKey, NominatedPod>);

#[derive(Debug)]
struct NominatedPod {
    node: String,
    pod: Arc<PodInfo>,
    /// Its victims, with their UIDs.
    victims: Vec<(ObjectKey, String)>,
    /// Whether it is currently placed in the cluster cache.
    is_shown: bool,
}

impl Nominator {
    pub(crate) fn node_of(&self, pod: &ObjectKey) -> Option<&str> {
        self.0.get(pod).map(|nominee| nominee.node.as_str())
    }

    pub(crate) fn of_node(&self, node: &str) -> Vec<ObjectKey> {
        let here = self.0.iter().filter(|(_, nominee)| nominee.node == node);
        here.map(|(pod, _)| pod.clone()).collect()
    }

    /// Whether the pod is in the cluster cache only because it is nominated.
    pub(crate) fn is_shown(&self, pod: &ObjectKey) -> bool {
        self.0.get(pod).is_some_and(|nominee| nominee.is_shown)
    }

    /// The position of the pod's nominated node, while victims are still terminating there.
    pub(crate) fn node_awaiting_victims(&self, pod: &PodInfo, cluster: &ClusterCache) -> Option<usize> {
        let nominee = self.0.get(&pod.key)?;
        let is_present = |(key, uid): &(ObjectKey, String)| cluster.pod(key).is_some_and(|victim| victim.uid() == uid);
        // Victims of another scheduler, or of this one before a restart.
        let leaves = |other: &Arc<PodInfo>| other.gives_way && other.is_terminating() && other.priority < pod.priority;
        let at = cluster.position(&nominee.node)?;
        let is_awaited = nominee.victims.iter().any(is_present) || cluster.nodes()[at].pods.iter().any(leaves);
        is_awaited.then_some(at)
    }

    /// Nominates a pod to a node, replacing any earlier nomination.
    pub(crate) fn nominate(
        &mut self,
        pod: Arc<PodInfo>,
        node: &str,
        victims: &[Arc<PodInfo>],
        cluster: &mut ClusterCache,
    ) {
        self.withdraw(&pod.key, cluster);
        let nominee = NominatedPod {
            node: node.to_owned(),
            pod: pod.clone(),
            victims: victims.iter().map(|it| (it.key.clone(), it.uid().to_owned())).collect(),
            is_shown: false,
        };
        self.0.insert(pod.key.clone(), nominee);
    }

    /// Clears the nominations of lower-priority pods on this node and returns those pods.
    pub(crate) fn clear_lower_priority(
        &mut self,
        node: &str,
        priority: i32,
        cluster: &mut ClusterCache,
    ) -> Vec<Arc<PodInfo>> {
        let less_important = self
            .0
            .values()
            .filter(|it| it.node == node && it.pod.priority < priority);
        let pods: Vec<ObjectKey> = less_important.map(|it| it.pod.key.clone()).collect();
        let withdrawn = pods.iter().filter_map(|pod| self.withdraw(pod, cluster));
        withdrawn.map(|(_, pod)| pod).collect()
    }

    pub(crate) fn clear_victims(&mut self, pod: &ObjectKey) {
        if let Some(nominee) = self.0.get_mut(pod) {
            nominee.victims.clear();
        }
    }

    pub(crate) fn update_pod(&mut self, pod: &Arc<PodInfo>, cluster: &mut ClusterCache) {
        let Some(nominee) = self.0.get_mut(&pod.key) else {
            return;
        };
        nominee.pod = pod.clone();
        if std::mem::take(&mut nominee.is_shown) {
            cluster.remove_pod(&pod.key);
        }
    }

    /// Clears a nomination; returns the node and the pod.
    pub(crate) fn withdraw(&mut self, pod: &ObjectKey, cluster: &mut ClusterCache) -> Option<(String, Arc<PodInfo>)> {
        let nominee = self.0.remove(pod)?;
        if nominee.is_shown {
            cluster.remove_pod(pod);
        }
        Some((nominee.node, nominee.pod))
    }

    /// Makes the cluster cache include the other nominated pods of equal or higher priority, and exclude the rest.
    pub(crate) fn apply_for(&mut self, pod: &PodInfo, cluster: &mut ClusterCache) {
        for (key, nominee) in &mut self.0 {
            let counts = *key != pod.key && nominee.pod.priority >= pod.priority;
            if counts && !nominee.is_shown && cluster.node_of(key).is_none() {
                cluster.place(nominee.pod.clone(), &nominee.node);
                nominee.is_shown = true;
            } else if !counts && std::mem::take(&mut nominee.is_shown) {
                cluster.remove_pod(key);
            }
        }
    }

    /// Removes all nominated pods from the cluster cache; returns whether there were any.
    pub(crate) fn hide(&mut self, cluster: &mut ClusterCache) -> bool {
        let mut any = false;
        for (key, nominee) in &mut self.0 {
            if std::mem::take(&mut nominee.is_shown) {
                any |= cluster.remove_pod(key);
            }
        }
        any
    }
}
