//! The `Recycle` reclaim policy: a pod wipes the volume, which then becomes available again.
//!
//! The pod is scheduled and mounts the volume like any other. Nothing is pulled: it uses the image that every node has,
//! and the host's own binaries.

use api::Object;
use api::core::v1::{PersistentVolume, Pod};
use jiff::Timestamp;
use keelson_api::names::PAUSE_IMAGE;
use serde_json::{Value, json};

use kube_controller_manager_shared::cached_pod::CachedPod;
use kube_controller_manager_shared::pods;

/// Admission may reject host paths in other namespaces.
pub(crate) const NAMESPACE: &str = "kube-system";
/// Followed by the volume's name.
const POD_NAME_PREFIX: &str = "recycler-for-";
/// Annotation on a recycler pod: the UID of the claim whose data it wipes.
const CLAIM_ANNOTATION: &str = "keelson.dev/recycled-claim";
/// Host directories that the host's binaries need.
const HOST_MOUNTS: [&str; 3] = ["/usr", "/lib", "/lib64"];
const GIBIBYTE: i64 = 1 << 30;
/// How long a failed pod is kept for inspection before the next attempt.
pub(crate) const RETRY_SECONDS: i64 = 300;

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum RecycleAction {
    /// Create this recycler pod.
    Start(Box<Pod>),
    /// The pod has not finished.
    Wait,
    /// The volume is empty.
    Done,
    /// The pod failed, with this message.
    Failed(String),
    /// Delete a stale pod.
    Remove,
}

pub(crate) fn is_recyclable(volume: &PersistentVolume) -> bool {
    let spec = volume.spec.as_ref();
    spec.is_some_and(|spec| spec.host_path.is_some() || spec.nfs.is_some())
}

/// The name of a volume's recycler pod.
pub(crate) fn pod_name(volume: &str) -> String {
    format!("{POD_NAME_PREFIX}{volume}")
}

/// The volume's name, if this is a recycler pod.
pub(crate) fn volume_of(pod: &CachedPod) -> Option<&str> {
    let name = pod.name().strip_prefix(POD_NAME_PREFIX);
    name.filter(|_| pod.namespace() == NAMESPACE && pod.annotations().contains_key(CLAIM_ANNOTATION))
}

/// `found` is the volume's existing recycler pod.
pub(crate) fn plan(volume: &PersistentVolume, found: Option<&CachedPod>, now: Timestamp) -> RecycleAction {
    let holder = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
    let claim = holder.and_then(|holder| holder.uid.as_deref()).unwrap_or_default();
    let Some(found) = found else {
        return RecycleAction::Start(Box::new(pod(volume, claim)));
    };
    if found.is_deleting() {
        return RecycleAction::Wait;
    }
    // Another PVC may have written to the volume since this pod ran.
    if found.annotations().get(CLAIM_ANNOTATION).is_none_or(|uid| uid != claim) {
        return RecycleAction::Remove;
    }
    match pods::phase(found) {
        "Succeeded" => RecycleAction::Done,
        "Failed" => {
            let created = found.metadata.creation_timestamp.as_ref().map_or(now, |time| time.0);
            if now.duration_since(created).as_secs() >= RETRY_SECONDS.max(deadline_seconds(volume)) {
                return RecycleAction::Remove;
            }
            let message = found.to_pod().status.and_then(|status| status.message);
            RecycleAction::Failed(message.unwrap_or_else(|| {
                format!(
                    "pod failed, see the log of pod {} in namespace {NAMESPACE}",
                    found.name()
                )
            }))
        }
        _ => RecycleAction::Wait,
    }
}

/// The pod's deadline in seconds. As upstream, 30 per GiB.
fn deadline_seconds(volume: &PersistentVolume) -> i64 {
    let is_remote = volume.spec.as_ref().is_some_and(|spec| spec.nfs.is_some());
    let least = if is_remote { 300 } else { 60 };
    (placement_rules::volume::capacity_bytes(volume) / GIBIBYTE * 30).max(least)
}

fn pod(volume: &PersistentVolume, claim: &str) -> Pod {
    let spec = volume.spec.clone().unwrap_or_default();
    let source = match spec.nfs {
        Some(nfs) => json!({"name": "vol", "nfs": {"server": nfs.server, "path": nfs.path}}),
        None => json!({"name": "vol", "hostPath": {"path": spec.host_path.unwrap_or_default().path}}),
    };
    let mut volumes = vec![source];
    let mut mounts = vec![json!({"name": "vol", "mountPath": "/scrub"})];
    for path in HOST_MOUNTS {
        let name = path.trim_start_matches('/');
        volumes.push(json!({"name": name, "hostPath": {"path": path}}));
        mounts.push(json!({"name": name, "mountPath": path, "readOnly": true}));
    }
    let required = spec.node_affinity.and_then(|affinity| affinity.required);
    let affinity = required.map(|required| {
        let required = serde_json::to_value(required).unwrap_or_default();
        json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": required}})
    });
    let value: Value = json!({
        "metadata": {"name": pod_name(volume.name()), "namespace": NAMESPACE, "annotations": {CLAIM_ANNOTATION: claim}},
        "spec": {
            "restartPolicy": "Never",
            "activeDeadlineSeconds": deadline_seconds(volume),
            "automountServiceAccountToken": false,
            "affinity": affinity,
            "containers": [{
                "name": "pv-recycler",
                "image": PAUSE_IMAGE,
                "imagePullPolicy": "Never",
                "command": ["/usr/bin/find", "/scrub", "-mindepth", "1", "-delete"],
                "securityContext": {"runAsUser": 0, "runAsGroup": 0},
                "volumeMounts": mounts,
            }],
            "volumes": volumes,
        },
    });
    // Cannot fail: the literal above is covered by tests.
    Pod::from_value(value).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use kube_controller_manager_shared::testing::{ago, cached, now};

    fn volume(source: Value) -> PersistentVolume {
        let mut volume = json!({"metadata": {"name": "pv"}, "spec": {"capacity": {"storage": "1Gi"},
            "claimRef": {"uid": "claim"}}});
        volume["spec"]
            .as_object_mut()
            .unwrap()
            .extend(source.as_object().unwrap().clone());
        PersistentVolume::from_value(volume).unwrap()
    }

    #[test]
    fn recycler_pod_runs_where_the_volume_is_reachable() {
        let term = json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["n1"]}]});
        let directory = volume(json!({"hostPath": {"path": "/srv/data", "type": "Directory"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}}));
        let RecycleAction::Start(pod) = plan(&directory, None, now()) else {
            panic!("no pod")
        };
        assert_eq!((pod.name(), volume_of(&cached(&pod))), ("recycler-for-pv", Some("pv")));
        let spec = pod.spec.clone().unwrap();
        assert_eq!(spec.active_deadline_seconds, Some(60));
        let volumes = spec.volumes.unwrap();
        assert_eq!(volumes[0].host_path.as_ref().unwrap().path, "/srv/data");
        let mounts = spec.containers[0].volume_mounts.clone().unwrap();
        assert!(
            mounts
                .iter()
                .all(|mount| (mount.read_only == Some(true)) == (mount.name != "vol"))
        );
        let affinity = spec.affinity.unwrap().node_affinity.unwrap();
        let required = affinity.required_during_scheduling_ignored_during_execution.unwrap();
        assert_eq!(
            serde_json::to_value(required.node_selector_terms).unwrap(),
            json!([term])
        );

        let export = volume(json!({"nfs": {"server": "nas", "path": "/data"}, "capacity": {"storage": "20Gi"}}));
        let RecycleAction::Start(pod) = plan(&export, None, now()) else {
            panic!("no pod")
        };
        let spec = pod.spec.clone().unwrap();
        assert_eq!(spec.volumes.unwrap()[0].nfs.as_ref().unwrap().server, "nas");
        assert_eq!((spec.active_deadline_seconds, spec.affinity), (Some(600), None));
        assert!(
            is_recyclable(&directory)
                && is_recyclable(&export)
                && !is_recyclable(&volume(json!({"local": {"path": "/"}})))
        );
    }

    #[test]
    fn only_recycler_pod_of_current_claim_counts() {
        let volume = volume(json!({"hostPath": {"path": "/srv/data"}}));
        let pod = |phase: &str, claim: &str, age: i64| {
            let mut pod = kube_controller_manager_shared::testing::pod("recycler-for-pv", phase);
            pod.metadata.annotations = Some([(CLAIM_ANNOTATION.to_owned(), claim.to_owned())].into());
            pod.metadata.creation_timestamp = Some(ago(age));
            pod
        };
        for (found, expected) in [
            (pod("Pending", "claim", 1), "wait"),
            (pod("Succeeded", "claim", 1), "done"),
            (pod("Succeeded", "earlier", 1), "remove"),
            (pod("Failed", "claim", 1), "failed"),
            (pod("Failed", "claim", 301), "remove"),
            (
                kube_controller_manager_shared::testing::deleting(pod("Succeeded", "claim", 1)),
                "wait",
            ),
        ] {
            let step = match plan(&volume, Some(&cached(&found)), now()) {
                RecycleAction::Start(_) => "start",
                RecycleAction::Wait => "wait",
                RecycleAction::Done => "done",
                RecycleAction::Failed(_) => "failed",
                RecycleAction::Remove => "remove",
            };
            assert_eq!(step, expected, "{found:?}");
        }
    }
}
