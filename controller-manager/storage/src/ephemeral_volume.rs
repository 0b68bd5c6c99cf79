//! Generic ephemeral volumes: creates a PVC for each, owned by its pod.

use std::sync::Arc;

use api::core::v1::{PersistentVolumeClaim, Volume};
use api::meta::ObjectMeta;
use api::{Object, ObjectKey};
use client::{Cache, Client, EventRecorder, EventType};
use controller::{Action, Error};

use kube_controller_manager_shared::cached_pod::CachedPod;
use kube_controller_manager_shared::pods;
use kube_controller_manager_shared::setup::{ControllerSetup, enqueue};

/// The PVC for an ephemeral volume of the pod.
fn claim(pod: &CachedPod, volume: &Volume) -> Option<PersistentVolumeClaim> {
    let template = volume.ephemeral.as_ref()?.volume_claim_template.as_ref()?;
    let metadata = template.metadata.clone().unwrap_or_default();
    Some(PersistentVolumeClaim {
        metadata: ObjectMeta {
            name: Some(api::pod_volumes::ephemeral_claim_name(pod.name(), &volume.name)),
            namespace: Some(pod.namespace().to_owned()),
            labels: metadata.labels,
            annotations: metadata.annotations,
            owner_references: Some(vec![pod.owner_reference(true)]),
            ..Default::default()
        },
        spec: Some(template.spec.clone()),
        status: None,
    })
}

fn has_ephemeral(pod: &CachedPod) -> bool {
    pod.claims.iter().any(|claim| claim.is_ephemeral)
}

/// The PVCs that are missing.
///
/// # Errors
/// The name of an existing PVC that the pod does not own.
pub fn plan(
    pod: &CachedPod,
    find: impl Fn(&ObjectKey) -> Option<Arc<PersistentVolumeClaim>>,
) -> Result<Vec<PersistentVolumeClaim>, String> {
    if pod.is_deleting() || pods::is_terminated(pod) || !has_ephemeral(pod) {
        return Ok(Vec::new());
    }
    let spec = pod.to_pod().spec;
    let volumes = spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let mut missing = Vec::new();
    for claim in volumes.filter_map(|volume| claim(pod, volume)) {
        match find(&claim.key()) {
            None => missing.push(claim),
            Some(found) if found.controller().is_some_and(|owner| owner.uid == pod.uid()) => {}
            Some(found) => return Err(found.name().to_owned()),
        }
    }
    Ok(missing)
}

pub fn start(setup: &mut ControllerSetup) {
    let queue = setup.queue("ephemeral_volume");
    let wake = enqueue(&queue);
    setup.informers.pods.on_event(move |event| {
        if has_ephemeral(event.object()) {
            wake(event);
        }
    });
    let client = setup.client.clone();
    let events = setup.events("ephemeral-volume-controller");
    setup.run("ephemeral_volume", queue, 2, move |caches| {
        let controller = Arc::new(EphemeralVolumeController {
            client,
            events,
            pods: caches.pods,
            claims: caches.persistent_volume_claims,
        });
        move |key| {
            let controller = controller.clone();
            async move { controller.reconcile(key).await }
        }
    });
}

struct EphemeralVolumeController {
    client: Client,
    events: EventRecorder,
    pods: Cache<CachedPod>,
    claims: Cache<PersistentVolumeClaim>,
}

impl EphemeralVolumeController {
    async fn reconcile(&self, key: ObjectKey) -> Result<Action, Error> {
        let Some(pod) = self.pods.get(&key) else {
            return Ok(Action::Done);
        };
        let missing = match plan(&pod, |key| self.claims.get(key)) {
            Ok(missing) => missing,
            Err(name) => {
                let message = format!(
                    "PVC {}/{name} was not created for pod {key} (pod is not owner)",
                    key.namespace
                );
                self.events
                    .event(&*pod, EventType::Warning, "EphemeralVolumeConflict", message);
                return Ok(Action::Done);
            }
        };
        for claim in missing {
            match self.client.api::<PersistentVolumeClaim>().create(&claim).await {
                Err(error) if !error.is_already_exists() && !error.is_namespace_terminating() => {
                    return Err(Error::client(format!("create PersistentVolumeClaim {}", claim.key()))(
                        error,
                    ));
                }
                _ => {}
            }
        }
        Ok(Action::Done)
    }
}

#[cfg(test)]
mod tests {
    use api::core::v1::{EphemeralVolumeSource, PersistentVolumeClaimTemplate};

    use super::*;
    use kube_controller_manager_shared::testing::{cached, pod};

    #[test]
    fn each_volume_gets_a_pvc_owned_by_its_pod() {
        let mut pod = pod("web", "Pending");
        pod.spec.get_or_insert_default().volumes = Some(vec![Volume {
            name: "scratch".into(),
            ephemeral: Some(EphemeralVolumeSource {
                volume_claim_template: Some(PersistentVolumeClaimTemplate::default()),
            }),
            ..Default::default()
        }]);
        let claims = plan(&cached(&pod), |_| None).unwrap();
        let [claim] = &claims[..] else { panic!("{claims:?}") };
        assert_eq!(
            (claim.name(), claim.controller().unwrap().uid.as_str()),
            ("web-scratch", pod.uid())
        );
        assert_eq!(plan(&cached(&pod), |_| Some(Arc::new(claim.clone()))), Ok(vec![]));
        let mut foreign = claim.clone();
        foreign.metadata.owner_references = None;
        assert_eq!(
            plan(&cached(&pod), |_| Some(Arc::new(foreign.clone()))),
            Err("web-scratch".into())
        );
        pod.metadata.deletion_timestamp = Some(kube_controller_manager_shared::testing::ago(1));
        assert_eq!(plan(&cached(&pod), |_| None), Ok(vec![]));
    }
}
