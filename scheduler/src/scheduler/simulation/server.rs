//! The simulated API server: the true state, and the events not yet delivered.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use api::Object;
use api::core::v1::{Node, Pod};
use client::Event;

use crate::pod::PodInfo;
use crate::scheduler::BindError;

/// Delivered objects of one kind, and the pending events in order.
pub(super) struct SimulatedWatch<T> {
    delivered: BTreeMap<String, Arc<T>>,
    undelivered: VecDeque<(String, Option<Arc<T>>)>,
}

impl<T> Default for SimulatedWatch<T> {
    fn default() -> Self {
        Self {
            delivered: BTreeMap::new(),
            undelivered: VecDeque::new(),
        }
    }
}

impl<T> SimulatedWatch<T> {
    pub(super) fn next(&mut self) -> Option<Event<T>> {
        let (name, object) = self.undelivered.pop_front()?;
        self.deliver(name, object)
    }

    fn deliver(&mut self, name: String, object: Option<Arc<T>>) -> Option<Event<T>> {
        let Some(new) = object else {
            return self.delivered.remove(&name).map(Event::Deleted);
        };
        Some(match self.delivered.insert(name, new.clone()) {
            Some(old) => Event::Updated { old, new },
            None => Event::Added(new),
        })
    }

    /// Relists. Unchanged objects yield events only if the store was `replaced`; pending events are lost.
    fn list(&mut self, all: BTreeMap<String, Arc<T>>, replaced: bool) -> Vec<Event<T>> {
        self.undelivered.clear();
        let gone: Vec<String> = self
            .delivered
            .keys()
            .filter(|name| !all.contains_key(*name))
            .cloned()
            .collect();
        let gone = gone.into_iter().map(|name| (name, None));
        let is_changed = |(name, object): &(String, Arc<T>)| {
            replaced
                || self
                    .delivered
                    .get(name)
                    .is_none_or(|existing| !Arc::ptr_eq(existing, object))
        };
        let all = all
            .into_iter()
            .filter(is_changed)
            .map(|(name, object)| (name, Some(object)));
        let events: Vec<_> = gone.chain(all).collect();
        events
            .into_iter()
            .filter_map(|(name, object)| self.deliver(name, object))
            .collect()
    }
}

pub(super) struct StoreSnapshot {
    pods: BTreeMap<String, Pod>,
    infos: BTreeMap<String, Arc<PodInfo>>,
    nodes: BTreeMap<String, Arc<Node>>,
    revision: u64,
}

#[derive(Default)]
pub(super) struct SimulatedApiServer {
    pub(super) pods: BTreeMap<String, Pod>,
    /// The same pods as the scheduler sees them.
    pub(super) infos: BTreeMap<String, Arc<PodInfo>>,
    pub(super) nodes: BTreeMap<String, Arc<Node>>,
    revision: u64,
    pub(super) pod_watch: SimulatedWatch<PodInfo>,
    pub(super) node_watch: SimulatedWatch<Node>,
}

impl SimulatedApiServer {
    pub(super) fn put_pod(&mut self, mut pod: Pod) {
        self.revision += 1;
        pod.metadata.resource_version = Some(self.revision.to_string());
        let info = Arc::new(PodInfo::new(&pod));
        self.infos.insert(pod.name().to_owned(), info.clone());
        self.pod_watch
            .undelivered
            .push_back((pod.name().to_owned(), Some(info)));
        self.pods.insert(pod.name().to_owned(), pod);
    }

    pub(super) fn change_pod(&mut self, name: &str, change: impl FnOnce(&mut Pod)) {
        if let Some(mut pod) = self.pods.get(name).cloned() {
            change(&mut pod);
            self.put_pod(pod);
        }
    }

    pub(super) fn remove_pod(&mut self, name: &str) {
        self.infos.remove(name);
        if self.pods.remove(name).is_some() {
            self.pod_watch.undelivered.push_back((name.to_owned(), None));
        }
    }

    /// Requests a pod's deletion. A bound pod remains until it has terminated.
    pub(super) fn delete_pod(&mut self, name: &str) {
        match self.node_of(name) {
            Some(_) => self.change_pod(name, |pod| {
                pod.metadata.deletion_timestamp = Some(api::meta::Time(jiff::Timestamp::UNIX_EPOCH));
            }),
            None => self.remove_pod(name),
        }
    }

    pub(super) fn put_node(&mut self, node: Arc<Node>) {
        let name = node.name().to_owned();
        self.node_watch
            .undelivered
            .push_back((name.clone(), Some(node.clone())));
        self.nodes.insert(name, node);
    }

    pub(super) fn remove_node(&mut self, name: &str) {
        if self.nodes.remove(name).is_some() {
            self.node_watch.undelivered.push_back((name.to_owned(), None));
        }
    }

    pub(super) fn node_of(&self, pod: &str) -> Option<&str> {
        self.infos.get(pod)?.node.as_deref()
    }

    pub(super) fn bind(&mut self, name: &str, uid: &str, node: &str) -> Result<(), BindError> {
        let pod = self.pods.get(name).filter(|pod| pod.uid() == uid && !pod.is_deleting());
        if pod.is_none() || self.node_of(name).is_some() {
            return Err(BindError::Obsolete);
        }
        self.change_pod(name, |pod| {
            pod.spec.get_or_insert_default().node_name = Some(node.to_owned());
        });
        Ok(())
    }

    pub(super) fn list_pods(&mut self, replaced: bool) -> Vec<Event<PodInfo>> {
        self.pod_watch.list(self.infos.clone(), replaced)
    }

    pub(super) fn list_nodes(&mut self, replaced: bool) -> Vec<Event<Node>> {
        self.node_watch.list(self.nodes.clone(), replaced)
    }

    pub(super) fn copy(&self) -> StoreSnapshot {
        StoreSnapshot {
            pods: self.pods.clone(),
            infos: self.infos.clone(),
            nodes: self.nodes.clone(),
            revision: self.revision,
        }
    }

    pub(super) fn restore(&mut self, copy: StoreSnapshot) {
        (self.pods, self.infos) = (copy.pods, copy.infos);
        (self.nodes, self.revision) = (copy.nodes, copy.revision);
    }
}
