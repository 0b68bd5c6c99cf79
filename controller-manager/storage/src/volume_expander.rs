//! Expands PVCs that request more than their capacity. The built-in provisioners' volumes are expanded immediately, other
//! `local` volumes by their kubelet, and the rest is left to an external controller.

use std::sync::Arc;

use api::core::v1::{PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimCondition};
use api::meta::{Quantity, Time};
use api::{Object, ObjectKey};
use client::{Cache, Client, EventRecorder, EventType};
use controller::{Action, Error};
use jiff::Timestamp;
use keelson_api::names::{LOCAL_PROVISIONER, NFS_PROVISIONER};

use super::persistent_volume::PROVISIONED_BY;
use kube_controller_manager_shared::setup::{ControllerSetup, enqueue};

const STORAGE: &str = "storage";
const RESIZE_PENDING: &str = "FileSystemResizePending";

#[derive(Debug, PartialEq)]
pub(crate) enum ExpandAction {
    /// It has the requested size, or is not bound.
    Nothing,
    /// Set the PV and the PVC to this size.
    Grow(Quantity),
    /// The `local` volume is large enough: report that its kubelet has to grow the file system.
    AwaitNode,
    /// Left to an external controller, with this event message.
    Leave(&'static str),
}

fn bytes(size: Option<&Quantity>) -> i64 {
    let size = size.and_then(|size| api::quantity::Quantity::parse(&size.0).ok());
    size.map_or(0, |size| size.as_i64())
}

pub(crate) fn plan(claim: &PersistentVolumeClaim, volume: Option<&PersistentVolume>) -> ExpandAction {
    let status = claim.status.as_ref();
    let is_bound = status.is_some_and(|status| status.phase.as_deref() == Some("Bound"));
    let Some(volume) = volume.filter(|_| is_bound) else {
        return ExpandAction::Nothing;
    };
    let requests = claim
        .spec
        .as_ref()
        .and_then(|spec| spec.resources.as_ref()?.requests.as_ref());
    let wanted = requests.and_then(|requests| requests.get(STORAGE));
    let has = status.and_then(|status| status.capacity.as_ref()?.get(STORAGE));
    let Some(wanted) = wanted.filter(|wanted| bytes(Some(wanted)) > bytes(has)) else {
        return ExpandAction::Nothing;
    };
    let is_ours = volume
        .annotations()
        .get(PROVISIONED_BY)
        .is_some_and(|by| by == LOCAL_PROVISIONER || by == NFS_PROVISIONER);
    if let Some(local) = volume.spec.as_ref().filter(|spec| spec.local.is_some() && !is_ours) {
        let mut conditions = status.iter().flat_map(|status| status.conditions.iter().flatten());
        return match bytes(local.capacity.as_ref().and_then(|it| it.get(STORAGE))) >= bytes(Some(wanted)) {
            true if conditions.any(|condition| condition.type_ == RESIZE_PENDING) => ExpandAction::Nothing,
            true => ExpandAction::AwaitNode,
            false => ExpandAction::Leave(
                "waiting for an administrator to enlarge the local volume and raise the capacity of its PersistentVolume",
            ),
        };
    }
    match volume.spec.as_ref().is_some_and(|spec| spec.csi.is_some()) {
        _ if is_ours => ExpandAction::Grow(wanted.clone()),
        true => ExpandAction::Leave("waiting for an external controller to expand this PVC"),
        false => ExpandAction::Leave(
            "Ignoring the PVC: didn't find a plugin capable of expanding the volume; waiting for an external controller to process this PVC.",
        ),
    }
}

pub fn start(setup: &mut ControllerSetup) {
    let queue = setup.queue("volume_expand");
    setup.informers.persistent_volume_claims.on_event(enqueue(&queue));
    let handler_queue = queue.clone();
    setup.informers.persistent_volumes.on_event(move |event| {
        if let Some(claim) = event.object().spec.as_ref().and_then(|spec| spec.claim_ref.clone()) {
            handler_queue.add(ObjectKey::new(
                claim.namespace.unwrap_or_default(),
                claim.name.unwrap_or_default(),
            ));
        }
    });
    let client = setup.client.clone();
    let events = setup.events("volume_expand");
    setup.run("volume_expand", queue, 1, move |caches| {
        let expander = Arc::new(VolumeExpandController {
            client,
            events,
            claims: caches.persistent_volume_claims,
            volumes: caches.persistent_volumes,
        });
        move |key| {
            let expander = expander.clone();
            async move { expander.reconcile(key).await }
        }
    });
}

struct VolumeExpandController {
    client: Client,
    events: EventRecorder,
    claims: Cache<PersistentVolumeClaim>,
    volumes: Cache<PersistentVolume>,
}

impl VolumeExpandController {
    async fn reconcile(&self, key: ObjectKey) -> Result<Action, Error> {
        let Some(claim) = self.claims.get(&key) else {
            return Ok(Action::Done);
        };
        let name = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref());
        let volume = name.and_then(|name| self.volumes.get(&ObjectKey::new("", name)));
        let failed = || Error::client(format!("expand PersistentVolumeClaim {key}"));
        let api = self.client.api::<PersistentVolumeClaim>();
        let size = match plan(&claim, volume.as_deref()) {
            ExpandAction::Nothing => return Ok(Action::Done),
            ExpandAction::Leave(why) => {
                self.events.event(&*claim, EventType::Normal, "ExternalExpanding", why);
                return Ok(Action::Done);
            }
            ExpandAction::AwaitNode => {
                let mut pending = PersistentVolumeClaim::clone(&claim);
                let conditions = &mut pending.status.get_or_insert_default().conditions;
                conditions.get_or_insert_default().push(PersistentVolumeClaimCondition {
                    type_: RESIZE_PENDING.to_owned(),
                    status: "True".to_owned(),
                    message: Some("The resize finishes on the node while a pod uses the volume.".to_owned()),
                    last_transition_time: Some(Time(Timestamp::now())),
                    ..Default::default()
                });
                api.update_status(&pending).await.map_err(failed())?;
                return Ok(Action::Done);
            }
            ExpandAction::Grow(size) => size,
        };
        if let Some(volume) = volume {
            let mut larger = PersistentVolume::clone(&volume);
            let capacity = &mut larger.spec.get_or_insert_default().capacity;
            let before = capacity.get_or_insert_default().insert(STORAGE.into(), size.clone());
            if before.as_ref() != Some(&size) {
                self.client
                    .api::<PersistentVolume>()
                    .update(&larger)
                    .await
                    .map_err(failed())?;
            }
        }
        let mut larger = PersistentVolumeClaim::clone(&claim);
        let capacity = &mut larger.status.get_or_insert_default().capacity;
        capacity.get_or_insert_default().insert(STORAGE.into(), size);
        api.update_status(&larger).await.map_err(failed())?;
        let message = format!("ExpandVolume succeeded for volume {key}");
        self.events
            .event(&*claim, EventType::Normal, "VolumeResizeSuccessful", message);
        Ok(Action::Done)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn claim_is_expanded_if_its_volume_supports_it() {
        let ours = json!({"metadata": {"annotations": {PROVISIONED_BY: LOCAL_PROVISIONER}}, "spec": {}});
        let driver = json!({"spec": {"csi": {"driver": "d", "volumeHandle": "h"}}});
        let local = |size: &str| json!({"spec": {"local": {"path": "/dev/sdb"}, "capacity": {"storage": size}}});
        let external = |step: &ExpandAction| matches!(step, ExpandAction::Leave(why) if why.starts_with("waiting for an external"));
        let grows = |step: &ExpandAction| *step == ExpandAction::Grow(Quantity("2Gi".into()));
        let stays = |step: &ExpandAction| *step == ExpandAction::Nothing;
        let cases: [(&Value, &str, &str, &dyn Fn(&ExpandAction) -> bool); 8] = [
            (
                &local("1Gi"),
                "Bound",
                "1Gi",
                &|step| matches!(step, ExpandAction::Leave(why) if why.contains("local volume")),
            ),
            (&local("3Gi"), "Bound", "1Gi", &|step| *step == ExpandAction::AwaitNode),
            (&local("3Gi"), "Bound", "3Gi", &stays),
            (&ours, "Bound", "1Gi", &grows),
            (&ours, "Bound", "2048Mi", &stays),
            (&ours, "Bound", "3Gi", &stays),
            (&ours, "Pending", "1Gi", &stays),
            (&driver, "Bound", "1Gi", &external),
        ];
        for (volume, phase, has, expected) in cases {
            let claim = json!({"spec": {"resources": {"requests": {"storage": "2Gi"}}},
                "status": {"phase": phase, "capacity": {"storage": has}}});
            let claim = PersistentVolumeClaim::from_value(claim).unwrap();
            let step = plan(&claim, Some(&PersistentVolume::from_value(volume.clone()).unwrap()));
            assert!(expected(&step), "{volume} {phase} {has}: {step:?}");
        }
    }
}
