//! Storage object in use protection: a PVC is not removed while pods use it, nor a PV while it is bound.
//! The condition `Unused` records since when no pod has used a PVC.

use std::sync::Arc;

use api::core::v1::{PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimCondition};
use api::features::Feature;
use api::meta::{ObjectMeta, Time};
use api::{Object, ObjectKey};
use client::{Cache, Client, ListParams};
use controller::{Action, Error};
use jiff::Timestamp;

use kube_controller_manager_shared::cached_pod::{CachedPod, PodVolumeClaim};
use kube_controller_manager_shared::setup::{ControllerSetup, NAMESPACE, enqueue};
use kube_controller_manager_shared::{conditions, pods};

const PVC_FINALIZER: &str = "kubernetes.io/pvc-protection";
const PV_FINALIZER: &str = "kubernetes.io/pv-protection";
const UNUSED: &str = "Unused";

/// The desired finalizers, or `None` if unchanged. `finalizer` is removed only once the object is being deleted and not
/// in use.
pub(crate) fn plan(metadata: &ObjectMeta, finalizer: &str, in_use: bool) -> Option<Vec<String>> {
    let mut finalizers = metadata.finalizers.clone().unwrap_or_default();
    let has = finalizers.iter().any(|f| f == finalizer);
    match (metadata.deletion_timestamp.is_some(), has) {
        (false, false) => finalizers.push(finalizer.to_owned()),
        (true, true) if !in_use => finalizers.retain(|f| f != finalizer),
        _ => return None,
    }
    Some(finalizers)
}

/// The names of a pod's PVCs, including those of ephemeral volumes.
pub(crate) fn claims_of(pod: &CachedPod) -> Vec<String> {
    pod.claims.iter().map(|claim| claim.name.clone()).collect()
}

/// Whether a pod protects a PVC. Any scheduled pod does, whatever its phase, since the node may still have the volume
/// and the data may still be needed. An ephemeral volume's PVC is deleted with its pod, so it is protected only until
/// the pod has shut down.
fn uses(pod: &CachedPod, claim: &str) -> bool {
    let keeps = |used: &PodVolumeClaim| used.name == claim && !(used.is_ephemeral && is_shut_down(pod));
    !pods::node(pod).is_empty() && pod.claims.iter().any(keeps)
}

/// Whether the pod has shut down and only its API object remains.
fn is_shut_down(pod: &CachedPod) -> bool {
    pod.is_deleting() && pod.metadata.deletion_grace_period_seconds == Some(0)
}

/// Whether a pod needs its volumes, now or once it is scheduled.
fn needs_volumes(pod: &CachedPod) -> bool {
    !pods::is_terminated(pod) && !is_shut_down(pod)
}

/// The claim with an up-to-date condition `Unused`, or `None` if unchanged.
fn with_usage(claim: &PersistentVolumeClaim, pods: &[Arc<CachedPod>], now: Timestamp) -> Option<PersistentVolumeClaim> {
    let is_user = |pod: &Arc<CachedPod>| needs_volumes(pod) && pod.claims.iter().any(|it| it.name == claim.name());
    let is_unused = !pods.iter().any(is_user);
    let status = conditions::status(is_unused);
    let mut conditions = claim
        .status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten());
    // A write to an unbound claim would conflict with its binding.
    let is_bound = claim.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Bound");
    if !is_bound || claim.is_deleting() || conditions.any(|it| it.type_ == UNUSED && it.status == status) {
        return None;
    }
    let (reason, message) = if is_unused {
        ("NoPodsUsingPVC", "No pods are currently referencing this PVC")
    } else {
        ("PodUsingPVC", "A pod is currently referencing this PVC")
    };
    let mut claim = claim.clone();
    let all = claim.status.get_or_insert_default().conditions.get_or_insert_default();
    all.retain(|it| it.type_ != UNUSED);
    all.push(PersistentVolumeClaimCondition {
        type_: UNUSED.to_owned(),
        status,
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_transition_time: Some(Time(now)),
        last_probe_time: None,
    });
    Some(claim)
}

pub fn start_claims(setup: &mut ControllerSetup) {
    let queue = setup.queue("pvcprotection");
    setup.informers.persistent_volume_claims.on_event(enqueue(&queue));
    let handler_queue = queue.clone();
    setup.informers.pods.on_event(move |event| {
        if matches!(event, client::Event::Updated { old, new } if old.uid() == new.uid() && needs_volumes(new)) {
            return;
        }
        for pod in event.previous().into_iter().chain([event.object()]) {
            claims_of(pod)
                .iter()
                .for_each(|claim| handler_queue.add(ObjectKey::new(pod.namespace(), claim.as_str())));
        }
    });
    let client = setup.client.clone();
    setup.run("pvcprotection", queue, 2, move |caches| {
        let volume_manager = Arc::new(PvcProtectionController {
            client,
            claims: caches.persistent_volume_claims,
            pods: caches.pods,
        });
        move |key| {
            let volume_manager = volume_manager.clone();
            async move { volume_manager.reconcile(key).await }
        }
    });
}

struct PvcProtectionController {
    client: Client,
    claims: Cache<PersistentVolumeClaim>,
    pods: Cache<CachedPod>,
}

impl PvcProtectionController {
    async fn reconcile(&self, key: ObjectKey) -> Result<Action, Error> {
        let Some(claim) = self.claims.get(&key) else {
            return Ok(Action::Done);
        };
        let pods = self.pods.by_index(NAMESPACE, &key.namespace);
        let mut in_use = pods.iter().any(|pod| uses(pod, &key.name));
        if claim.is_deleting() && !in_use {
            // A pod may just have been scheduled.
            let pods = self
                .client
                .api::<CachedPod>()
                .list(&ListParams::namespace(&key.namespace))
                .await;
            let pods = pods.map_err(Error::client(format!(
                "list pods that may use PersistentVolumeClaim {key}"
            )))?;
            in_use = pods.items.iter().any(|pod| uses(pod, &key.name));
        }
        if let Some(finalizers) = plan(&claim.metadata, PVC_FINALIZER, in_use) {
            let mut written = PersistentVolumeClaim::clone(&claim);
            written.metadata.finalizers = Some(finalizers);
            let operation = format!("protect PersistentVolumeClaim {key}");
            let api = self.client.api::<PersistentVolumeClaim>();
            api.update(&written).await.map_err(Error::client(operation))?;
        } else if Feature::PersistentVolumeClaimUnusedSinceTime.enabled()
            && let Some(written) = with_usage(&claim, &pods, Timestamp::now())
        {
            let operation = format!("record the usage of PersistentVolumeClaim {key}");
            let api = self.client.api::<PersistentVolumeClaim>();
            api.update_status(&written).await.map_err(Error::client(operation))?;
        }
        Ok(Action::Done)
    }
}

pub fn start_volumes(setup: &mut ControllerSetup) {
    let queue = setup.queue("pvprotection");
    setup.informers.persistent_volumes.on_event(enqueue(&queue));
    let client = setup.client.clone();
    setup.run("pvprotection", queue, 1, move |caches| {
        let volumes = caches.persistent_volumes;
        move |key| {
            let client = client.clone();
            let volumes = volumes.clone();
            async move { reconcile_volume(&client, &volumes, key).await }
        }
    });
}

async fn reconcile_volume(client: &Client, volumes: &Cache<PersistentVolume>, key: ObjectKey) -> Result<Action, Error> {
    let Some(volume) = volumes.get(&key) else {
        return Ok(Action::Done);
    };
    let in_use = volume.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Bound");
    if let Some(finalizers) = plan(&volume.metadata, PV_FINALIZER, in_use) {
        let mut written = PersistentVolume::clone(&volume);
        written.metadata.finalizers = Some(finalizers);
        let operation = format!("protect PersistentVolume {key}");
        let api = client.api::<PersistentVolume>();
        api.update(&written).await.map_err(Error::client(operation))?;
    }
    Ok(Action::Done)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn finalizer_stays_while_in_use() {
        let metadata = |value| serde_json::from_value::<ObjectMeta>(value).unwrap();
        let new = metadata(json!({}));
        let kept = metadata(json!({"finalizers": ["x", PVC_FINALIZER]}));
        let terminating =
            metadata(json!({"finalizers": ["x", PVC_FINALIZER], "deletionTimestamp": "2026-01-01T00:00:00Z"}));
        assert_eq!(plan(&new, PVC_FINALIZER, false), Some(vec![PVC_FINALIZER.to_owned()]));
        assert_eq!(plan(&kept, PVC_FINALIZER, false), None);
        assert_eq!(plan(&terminating, PVC_FINALIZER, true), None);
        assert_eq!(plan(&terminating, PVC_FINALIZER, false), Some(vec!["x".to_owned()]));
    }

    #[test]
    fn scheduled_pods_protect_claims() {
        let pod = |patch: serde_json::Value| {
            let mut pod = json!({"metadata": {"name": "p"}, "spec": {"nodeName": "n", "containers": [], "volumes": [
                {"name": "a", "persistentVolumeClaim": {"claimName": "data"}}, {"name": "b", "ephemeral": {}}]}});
            for (key, value) in patch.as_object().unwrap() {
                pod[key] = value.clone();
            }
            CachedPod::from_value(pod).unwrap()
        };
        assert!(uses(&pod(json!({})), "data") && uses(&pod(json!({})), "p-b") && !uses(&pod(json!({})), "other"));
        let ended = pod(json!({"status": {"phase": "Succeeded"}}));
        assert!(
            uses(&ended, "data") && uses(&ended, "p-b"),
            "its volume may still be mounted"
        );
        let metadata =
            json!({"name": "p", "deletionTimestamp": "2026-01-01T00:00:00Z", "deletionGracePeriodSeconds": 0});
        let gone = pod(json!({"metadata": metadata}));
        assert!(uses(&gone, "data") && !uses(&gone, "p-b"));
    }

    #[test]
    fn claim_is_unused_while_no_unfinished_pod_names_it() {
        use kube_controller_manager_shared::testing::{ago, now};
        let pod = |claim: &str, phase: &str| {
            let volumes = json!([{"name": "a", "persistentVolumeClaim": {"claimName": claim}}]);
            Arc::new(CachedPod::from_value(json!({"spec": {"volumes": volumes}, "status": {"phase": phase}})).unwrap())
        };
        let claim =
            json!({"metadata": {"name": "data"}, "status": {"conditions": [{"type": "Resizing", "status": "True"}]}});
        let mut claim = PersistentVolumeClaim::from_value(claim).unwrap();
        assert_eq!(with_usage(&claim, &[], now()), None);
        claim.status.get_or_insert_default().phase = Some("Bound".into());
        for (pods, expected) in [
            (vec![], Some("True")),
            (vec![pod("other", "Running")], None),
            (vec![pod("data", "Pending")], Some("False")),
            (vec![pod("data", "Failed"), pod("data", "Running")], None),
            (vec![pod("data", "Succeeded")], Some("True")),
        ] {
            let written = with_usage(&claim, &pods, now());
            let all = written.as_ref().and_then(|it| it.status.as_ref()?.conditions.as_ref());
            let found = all.map(|all| (&*all[0].type_, &*all[1].status, all[1].last_transition_time.clone()));
            assert_eq!(found, expected.map(|status| ("Resizing", status, Some(ago(0)))));
            claim = written.unwrap_or(claim);
        }
    }
}
