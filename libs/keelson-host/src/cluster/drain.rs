//! Moves the pods off a node, and predicts which of them cannot move.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use api::Object;
use api::core::v1::{Node, PersistentVolume, Pod, PodSpec, Taint};
use placement_rules::node::{RequiredNodeAffinity, tolerates};
use placement_rules::volume::is_accessible_from;
use serde_json::json;

use super::api::{ApiClient, status_code};
use super::nodes;
use super::workloads::{has_terminated, is_static, pods_on, volumes};
use crate::system::output;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// All but completed, DaemonSet and mirror pods.
pub fn is_evictable(pod: &Pod) -> bool {
    !has_terminated(pod) && pod.controller().is_none_or(|owner| owner.kind != "DaemonSet") && !is_static(pod)
}

/// A pod without a controller stays, and restarts with its node.
pub fn is_evicted_for_reboot(pod: &Pod) -> bool {
    is_evictable(pod) && pod.controller().is_some()
}

/// Evicts the selected pods of a cordoned node, as their disruption budgets allow, and waits until they are gone.
pub async fn drain(api: &ApiClient, node: &str, is_selected: fn(&Pod) -> bool, timeout: Duration) -> Result<()> {
    let start = Instant::now();
    // Selected once, because a replacement that tolerates the cordon would be evicted forever.
    let uids = select(api, node, is_selected).await?;
    let mut has_reported_budget = false;
    while let Some(obstacle) = evict_once(api, node, &uids).await? {
        if matches!(obstacle, Obstacle::Refused { .. }) && !std::mem::replace(&mut has_reported_budget, true) {
            output::line(&obstacle);
        }
        ensure!(start.elapsed() <= timeout, obstacle);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// The UIDs of some of a node's pods.
pub async fn select(api: &ApiClient, node: &str, is_selected: fn(&Pod) -> bool) -> Result<Vec<String>> {
    let pods = pods_on(api, node).await?.into_iter().filter(is_selected);
    Ok(pods.map(|pod| pod.uid().to_owned()).collect())
}

/// Why a drain is not complete.
#[derive(Debug, thiserror::Error)]
pub enum Obstacle {
    #[error("{0} has not terminated")]
    Terminating(String),
    #[error("{pod} cannot be evicted yet: {reason}")]
    Refused { pod: String, reason: String },
}

/// Evicts those of the pods that their disruption budgets allow. `None` once all have gone or completed.
pub async fn evict_once(api: &ApiClient, node: &str, uids: &[String]) -> Result<Option<Obstacle>> {
    let mut pods = pods_on(api, node).await?;
    pods.retain(|pod| is_evictable(pod) && uids.iter().any(|selected| selected == pod.uid()));
    let mut obstacle = pods.first().map(|first| Obstacle::Terminating(first.key().to_string()));
    for pod in pods.iter().filter(|pod| !pod.is_deleting()) {
        let Err(error) = evict(api, pod).await else { continue };
        match status_code(&error) {
            Some(404 | 409) => {}
            Some(429) => {
                obstacle = Some(Obstacle::Refused {
                    pod: pod.key().to_string(),
                    reason: format!("{error:#}"),
                });
            }
            _ => return Err(error),
        }
    }
    Ok(obstacle)
}

async fn evict(api: &ApiClient, pod: &Pod) -> Result<()> {
    let namespace = pod.namespace();
    let name = pod.name();
    let eviction = json!({
        "apiVersion": "policy/v1",
        "kind": "Eviction",
        "metadata": {"namespace": namespace, "name": name},
        "deleteOptions": {"preconditions": {"uid": pod.uid()}},
    });
    let path = format!("/api/v1/namespaces/{namespace}/pods/{name}/eviction");
    api.create(&path, &eviction).await.map(drop)
}

/// Why a pod can run on no other node. Free capacity and the affinity between pods are not considered.
pub fn why_pinned(pod: &Pod, nodes: &[Node], volumes: &[PersistentVolume]) -> Option<&'static str> {
    if pod.controller().is_none() {
        return Some("it has no controller");
    }
    let spec = pod.spec.as_ref()?;
    let claimed = Vec::from_iter(volumes.iter().filter(|volume| is_claimed_by(volume, pod)));
    let mut candidates = nodes
        .iter()
        .filter(|node| spec.node_name.as_deref() != Some(node.name()) && nodes::is_ready(node) && accepts(node, spec))
        .peekable();
    if candidates.peek().is_none() {
        return Some("no other node matches its selectors and tolerations");
    }
    let can_follow = candidates.any(|node| claimed.iter().all(|volume| is_accessible_from(volume, node.into())));
    (!can_follow).then_some("its volume is on this node")
}

/// An ephemeral volume does not count, because the pod's replacement gets a new one.
fn is_claimed_by(volume: &PersistentVolume, pod: &Pod) -> bool {
    let Some(claim) = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()) else {
        return false;
    };
    let mut sources = volumes(pod)
        .iter()
        .filter_map(|own| own.persistent_volume_claim.as_ref());
    claim.namespace.as_deref() == Some(pod.namespace())
        && sources.any(|own| claim.name.as_ref() == Some(&own.claim_name))
}

fn accepts(node: &Node, spec: &PodSpec) -> bool {
    let is_tolerated = |taint: &Taint| {
        spec.tolerations
            .iter()
            .flatten()
            .any(|toleration| tolerates(toleration, taint))
    };
    let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    RequiredNodeAffinity::from_pod_spec(spec).is_none_or(|required| required.accepts(node.into()))
        && taints.all(|taint| taint.effect == "PreferNoSchedule" || is_tolerated(taint))
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn object<K: Object>(value: Value) -> K {
        K::from_value(value).expect("a valid object")
    }

    fn pod(owner: &str, spec: Value) -> Pod {
        let owners = json!([{"kind": owner, "controller": !owner.is_empty()}]);
        object(json!({"metadata": {"namespace": "a", "ownerReferences": owners}, "spec": spec}))
    }

    #[test]
    fn daemon_mirror_and_completed_pods_stay() {
        for (pod, expected) in [
            (pod("ReplicaSet", json!({})), true),
            (pod("", json!({})), true),
            (pod("DaemonSet", json!({})), false),
            (object(json!({"status": {"phase": "Succeeded"}})), false),
            (
                object(json!({"metadata": {"annotations": {"kubernetes.io/config.mirror": ""}}})),
                false,
            ),
        ] {
            assert_eq!(is_evictable(&pod), expected, "{pod:?}");
        }
    }

    #[test]
    fn pinned_pods_have_a_reason() {
        let ready = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        let taints = json!([{"key": "t", "effect": "NoSchedule"}]);
        let nodes = [
            json!({"metadata": {"name": "b", "labels": {"n": "b"}}, "status": ready}),
            json!({"metadata": {"name": "c", "labels": {"n": "c"}}, "spec": {"taints": taints}, "status": ready}),
        ]
        .map(object);
        let here =
            json!({"nodeSelectorTerms": [{"matchExpressions": [{"key": "n", "operator": "In", "values": ["a"]}]}]});
        let volumes =
            [json!({"spec": {"claimRef": {"namespace": "a", "name": "data"}, "nodeAffinity": {"required": here}}})]
                .map(object);
        for (owner, spec, expected) in [
            ("Job", json!({"volumes": [{"emptyDir": {}}]}), "movable"),
            ("", json!({}), "it has no controller"),
            ("Job", json!({"nodeSelector": {"n": "c"}}), "no other node"),
            (
                "Job",
                json!({"nodeSelector": {"n": "c"}, "tolerations": [{"operator": "Exists"}]}),
                "movable",
            ),
            (
                "Job",
                json!({"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": here}}}),
                "no other node",
            ),
            (
                "Job",
                json!({"volumes": [{"persistentVolumeClaim": {"claimName": "data"}}]}),
                "its volume",
            ),
        ] {
            let reason = why_pinned(&pod(owner, spec.clone()), &nodes, &volumes).unwrap_or("movable");
            assert!(reason.starts_with(expected), "{spec}: {reason}");
        }
    }
}
