//! Keeps a VolumeAttributesClass from being removed while a PVC or PV uses or requests it.

use std::collections::BTreeSet;
use std::sync::Arc;

use api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use api::{GroupVersionResource, ObjectKey};
use client::{Cache, DynamicApi, Event, Informer, ListParams, PartialObject, Patch};
use controller::{Action, Error};
use serde_json::json;

use super::storage_protection::plan;
use kube_controller_manager_shared::setup::ControllerSetup;

const FINALIZER: &str = "kubernetes.io/vac-protection";

/// A PVC's requested, current and target classes.
fn classes_of_claim(claim: &PersistentVolumeClaim) -> BTreeSet<&str> {
    let spec = claim.spec.as_ref();
    let status = claim.status.as_ref();
    let wanted = spec.and_then(|spec| spec.volume_attributes_class_name.as_deref());
    let has = status.and_then(|status| status.current_volume_attributes_class_name.as_deref());
    let next = status.and_then(|status| {
        status
            .modify_volume_status
            .as_ref()?
            .target_volume_attributes_class_name
            .as_deref()
    });
    [wanted, has, next]
        .into_iter()
        .flatten()
        .filter(|name| !name.is_empty())
        .collect()
}

fn class_of_volume(volume: &PersistentVolume) -> Option<&str> {
    let name = volume.spec.as_ref()?.volume_attributes_class_name.as_deref();
    name.filter(|name| !name.is_empty())
}

pub fn start(setup: &mut ControllerSetup) {
    let queue = setup.queue::<ObjectKey>("vacprotection");
    // A class may become removable when its last user changes class or is deleted.
    let handler_queue = queue.clone();
    setup.informers.persistent_volume_claims.on_event(move |event| {
        let before = event
            .previous()
            .map(|claim| classes_of_claim(claim))
            .unwrap_or_default();
        before
            .into_iter()
            .for_each(|class| handler_queue.add(ObjectKey::new("", class)));
    });
    let handler_queue = queue.clone();
    setup.informers.persistent_volumes.on_event(move |event| {
        let before = event.previous().and_then(|volume| class_of_volume(volume));
        before
            .into_iter()
            .for_each(|class| handler_queue.add(ObjectKey::new("", class)));
    });
    let resource = GroupVersionResource::new("storage.k8s.io", "v1", "volumeattributesclasses");
    let classes = setup.client.dynamic(&resource);
    let shutdown = setup.shutdown.clone();
    setup.task(move |caches| async move {
        let handler_queue = queue.clone();
        let cache = Informer::partial(&classes, &ListParams::default())
            .on_event(move |event: &Event<PartialObject>| handler_queue.add(event.object().key()))
            .start(&shutdown);
        let volume_manager = Arc::new(VacProtectionController {
            classes,
            cache,
            claims: caches.persistent_volume_claims,
            volumes: caches.persistent_volumes,
        });
        let reconcile = move |key| {
            let volume_manager = volume_manager.clone();
            async move { volume_manager.reconcile(key).await }
        };
        controller::run("vacprotection", queue, 1, reconcile, shutdown.token()).await;
    });
}

struct VacProtectionController {
    classes: DynamicApi,
    cache: Cache<PartialObject>,
    claims: Cache<PersistentVolumeClaim>,
    volumes: Cache<PersistentVolume>,
}

impl VacProtectionController {
    fn is_in_use(&self, class: &str) -> bool {
        let by_claim = || {
            self.claims
                .list()
                .iter()
                .any(|claim| classes_of_claim(claim).contains(class))
        };
        by_claim()
            || self
                .volumes
                .list()
                .iter()
                .any(|volume| class_of_volume(volume) == Some(class))
    }

    async fn reconcile(&self, key: ObjectKey) -> Result<Action, Error> {
        let Some(class) = self.cache.get(&key) else {
            return Ok(Action::Done);
        };
        let metadata = &class.metadata;
        let in_use = metadata.deletion_timestamp.is_some() && self.is_in_use(&key.name);
        if let Some(finalizers) = plan(metadata, FINALIZER, in_use) {
            let change = json!({"metadata": {"resourceVersion": metadata.resource_version, "finalizers": finalizers}});
            match self.classes.patch("", &key.name, &Patch::Merge(change)).await {
                Err(error) if !error.is_not_found() => {
                    return Err(Error::client(format!("protect VolumeAttributesClass {key}"))(error));
                }
                _ => {}
            }
        }
        Ok(Action::Done)
    }
}

#[cfg(test)]
mod tests {
    use api::Object;

    use super::*;

    #[test]
    fn claim_uses_current_and_requested_classes() {
        let claim = |value| PersistentVolumeClaim::from_value(value).unwrap();
        let changing = claim(json!({
            "spec": {"volumeAttributesClassName": "gold"},
            "status": {"currentVolumeAttributesClassName": "silver",
                "modifyVolumeStatus": {"status": "InProgress", "targetVolumeAttributesClassName": "bronze"}},
        }));
        assert_eq!(
            Vec::from_iter(classes_of_claim(&changing)),
            ["bronze", "gold", "silver"]
        );
        assert!(classes_of_claim(&claim(json!({"spec": {"volumeAttributesClassName": ""}}))).is_empty());
        let volume = PersistentVolume::from_value(json!({"spec": {"volumeAttributesClassName": "gold"}})).unwrap();
        assert_eq!(class_of_volume(&volume), Some("gold"));
    }
}
