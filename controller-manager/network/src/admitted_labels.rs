//! Labels that a mutating admission webhook added to Endpoints or EndpointSlices.
//!
//! Their controllers copy the Service's labels and remove all others. Removing one that admission immediately adds back
//! would be a pointless write.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use api::{Object, ObjectKey};
use client::Event;
use parking_lot::Mutex;

use super::service_pods::TRIGGER_TIME;
use kube_controller_manager_shared::semantic;
use kube_controller_manager_shared::setup::SharedInformer;

type Labels = BTreeMap<String, String>;

/// The labels that were sent and those that were stored, for each object where the two differ. Clones share the map.
#[derive(Clone, Default)]
pub(crate) struct AdmittedLabels(Arc<Mutex<HashMap<ObjectKey, (Labels, Labels)>>>);

impl AdmittedLabels {
    /// An empty map that forgets objects when `informer` sees them deleted.
    pub(crate) fn tracking<K: Object>(informer: &mut SharedInformer<K>) -> AdmittedLabels {
        let admitted = AdmittedLabels::default();
        let map = admitted.0.clone();
        informer.on_event(move |event| {
            if let Event::Deleted(object) = event {
                map.lock().remove(&object.key());
            }
        });
        admitted
    }

    /// Records the response to a create or update.
    pub(crate) fn record<K: Object>(&self, sent: &K, stored: &K) {
        let mut map = self.0.lock();
        if sent.labels() == stored.labels() {
            map.remove(&stored.key());
        } else {
            map.insert(stored.key(), (sent.labels().clone(), stored.labels().clone()));
        }
    }

    /// Whether updating `current` to `wanted` would only undo what admission did to the last write.
    pub(crate) fn is_futile<K: Object>(&self, current: &K, wanted: &K) -> bool {
        let is_same = |(sent, stored): &(Labels, Labels)| sent == wanted.labels() && stored == current.labels();
        if !self.0.lock().get(&current.key()).is_some_and(is_same) {
            return false;
        }
        let [current, wanted] = [current, wanted].map(|object| {
            let mut object = object.clone();
            let metadata = object.metadata_mut();
            metadata.labels = None;
            metadata.annotations.get_or_insert_default().remove(TRIGGER_TIME);
            object
        });
        semantic::equal(&current, &wanted)
    }
}
