//! Moves the pods off a node, and predicts which of them cannot move.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use diagnosis::volume_fits_node;
use serde_json::{Value, json};

use super::api::{ApiClient, status_code};
use super::workloads::{controller, has_condition, key, pods_on, uid};
use crate::system::output;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// All but completed, DaemonSet and mirror pods.
pub fn is_evictable(pod: &Value) -> bool {
    !matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed"))
        && controller(pod).is_none_or(|owner| owner["kind"] != "DaemonSet")
        && !super::workloads::is_static(pod)
}

/// A pod without a controller stays, and restarts with its node.
pub fn is_evicted_for_reboot(pod: &Value) -> bool {
    is_evictable(pod) && controller(pod).is_some()
}

/// Evicts the selected pods of a cordoned node, as their disruption budgets allow, and waits until they are gone.
pub async fn drain(api: &ApiClient, node: &str, is_selected: fn(&Value) -> bool, timeout: Duration) -> Result<()> {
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
pub async fn select(api: &ApiClient, node: &str, is_selected: fn(&Value) -> bool) -> Result<Vec<String>> {
    let pods = pods_on(api, node).await?.into_iter().filter(is_selected);
    Ok(pods.map(|pod| uid(&pod).to_owned()).collect())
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
    pods.retain(|pod| is_evictable(pod) && uids.iter().any(|selected| selected == uid(pod)));
    let mut obstacle = pods.first().map(|first| Obstacle::Terminating(key(first)));
    for pod in pods.iter().filter(|pod| pod["metadata"]["deletionTimestamp"].is_null()) {
        let Err(error) = evict(api, pod).await else { continue };
        match status_code(&error) {
            Some(404 | 409) => {}
            Some(429) => {
                obstacle = Some(Obstacle::Refused {
                    pod: key(pod),
                    reason: format!("{error:#}"),
                });
            }
            _ => return Err(error),
        }
    }
    Ok(obstacle)
}

async fn evict(api: &ApiClient, pod: &Value) -> Result<Value> {
    let [namespace, name, uid] =
        ["namespace", "name", "uid"].map(|field| pod["metadata"][field].as_str().unwrap_or_default());
    let eviction = json!({
        "apiVersion": "policy/v1",
        "kind": "Eviction",
        "metadata": {"namespace": namespace, "name": name},
        "deleteOptions": {"preconditions": {"uid": uid}},
    });
    api.create(
        &format!("/api/v1/namespaces/{namespace}/pods/{name}/eviction"),
        &eviction,
    )
    .await
}

/// Why a pod can run on no other node. Free capacity and the affinity between pods are not considered.
pub fn why_pinned(pod: &Value, nodes: &[Value], volumes: &[Value]) -> Option<&'static str> {
    if controller(pod).is_none() {
        return Some("it has no controller");
    }
    let spec = &pod["spec"];
    let is_claimed = |volume: &&Value| {
        let claim = &volume["spec"]["claimRef"];
        claim["namespace"] == pod["metadata"]["namespace"]
            && items(&spec["volumes"]).any(|own| own["persistentVolumeClaim"]["claimName"] == claim["name"])
    };
    let claimed = Vec::from_iter(volumes.iter().filter(is_claimed));
    let mut candidates = nodes
        .iter()
        .filter(|node| {
            node["metadata"]["name"] != spec["nodeName"] && has_condition(node, "Ready") && accepts(node, spec)
        })
        .peekable();
    if candidates.peek().is_none() {
        return Some("no other node matches its selectors and tolerations");
    }
    let can_follow = candidates.any(|node| claimed.iter().all(|volume| volume_fits_node(volume, node)));
    (!can_follow).then_some("its volume is on this node")
}

fn accepts(node: &Value, spec: &Value) -> bool {
    let tolerates = |taint: &Value| {
        items(&spec["tolerations"]).any(|toleration| {
            ["key", "effect"]
                .iter()
                .all(|field| toleration[field].is_null() || toleration[field] == taint[field])
                && (toleration["operator"] == "Exists" || toleration["value"] == taint["value"])
        })
    };
    // A volume's node affinity has the same form.
    let required = &spec["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"];
    let mut selector = spec["nodeSelector"].as_object().into_iter().flatten();
    selector.all(|(label, value)| node["metadata"]["labels"][label] == *value)
        && volume_fits_node(&json!({"spec": {"nodeAffinity": {"required": required}}}), node)
        && items(&node["spec"]["taints"]).all(|taint| taint["effect"] == "PreferNoSchedule" || tolerates(taint))
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(owner: &str, spec: Value) -> Value {
        json!({"metadata": {"namespace": "a", "ownerReferences": [{"kind": owner, "controller": !owner.is_empty()}]}, "spec": spec})
    }

    #[test]
    fn daemon_mirror_and_completed_pods_stay() {
        for (pod, expected) in [
            (pod("ReplicaSet", json!({})), true),
            (pod("", json!({})), true),
            (pod("DaemonSet", json!({})), false),
            (json!({"status": {"phase": "Succeeded"}}), false),
            (
                json!({"metadata": {"annotations": {"kubernetes.io/config.mirror": ""}}}),
                false,
            ),
        ] {
            assert_eq!(is_evictable(&pod), expected, "{pod}");
        }
    }

    #[test]
    fn pinned_pods_have_a_reason() {
        let ready = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        let taints = json!([{"key": "t", "effect": "NoSchedule"}]);
        let nodes = [
            json!({"metadata": {"name": "b", "labels": {"n": "b"}}, "status": ready}),
            json!({"metadata": {"name": "c", "labels": {"n": "c"}}, "spec": {"taints": taints}, "status": ready}),
        ];
        let here =
            json!({"nodeSelectorTerms": [{"matchExpressions": [{"key": "n", "operator": "In", "values": ["a"]}]}]});
        let volumes =
            [json!({"spec": {"claimRef": {"namespace": "a", "name": "data"}, "nodeAffinity": {"required": here}}})];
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
