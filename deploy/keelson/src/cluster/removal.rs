//! `keelson node remove`: drains a node, deletes it, and prevents it from registering again.

use std::time::Duration;

use anyhow::{Result, bail};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::api::{self, ApiClient};
use crate::system::output;

const POLICIES: &str = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies";
const BINDINGS: &str = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicybindings";
/// The name prefix of the policy that blocks a removed node. kube-controller-manager deletes the policy when the node
/// joins again.
const BLOCK_POLICY_PREFIX: &str = "keelson-removed-";
const DRAIN_POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, PartialEq, Eq)]
struct EvictablePod {
    namespace: String,
    name: String,
    /// Whether a controller will replace it.
    is_replaced: bool,
    is_ending: bool,
}

/// Removes the node `name` and returns whether it existed. A ready node is drained first, unless `forced`.
pub async fn remove(api: &ApiClient, name: &str, forced: bool, timeout: Duration) -> Result<bool> {
    let path = format!("/api/v1/nodes/{name}");
    let node = match api.get(&path).await {
        Err(error) if api::is_not_found(&error) => return Ok(false),
        node => node?,
    };
    let mut conditions = node["status"]["conditions"].as_array().into_iter().flatten();
    let lives = conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True");
    if lives && !forced {
        api.patch(&path, &json!({ "spec": { "unschedulable": true } })).await?;
        drain(api, name, timeout).await?;
    }
    block_registration(api, name).await?;
    api.delete(&path).await
}

/// Fails for a mistyped name, but not for a node that has been removed already.
pub async fn ensure_known(api: &ApiClient, name: &str) -> Result<()> {
    for path in [
        format!("/api/v1/nodes/{name}"),
        format!("{POLICIES}/{BLOCK_POLICY_PREFIX}{name}"),
    ] {
        match api.get(&path).await {
            Err(error) if api::is_not_found(&error) => (),
            found => return found.map(drop),
        }
    }
    bail!("node {name} not found; see `kubectl get nodes`")
}

/// Evicts the node's pods, as their disruption budgets allow, and waits until they are gone.
async fn drain(api: &ApiClient, node: &str, timeout: Duration) -> Result<()> {
    let (start, mut is_told) = (Instant::now(), false);
    loop {
        let list = api
            .get(&format!("/api/v1/pods?fieldSelector=spec.nodeName%3D{node}"))
            .await?;
        let pods = evictable_pods(&list);
        if !is_told {
            for pod in pods.iter().filter(|pod| !pod.is_replaced) {
                output::line(format_args!(
                    "evicting {}/{}, which has no controller and will not be replaced",
                    pod.namespace, pod.name
                ));
            }
            is_told = true;
        }
        let Some(first) = pods.first() else { return Ok(()) };
        let mut held_up = format!("{}/{} has not terminated", first.namespace, first.name);
        for pod in pods.iter().filter(|pod| !pod.is_ending) {
            let path = format!("/api/v1/namespaces/{}/pods/{}/eviction", pod.namespace, pod.name);
            let eviction = json!({
                "apiVersion": "policy/v1",
                "kind": "Eviction",
                "metadata": { "namespace": pod.namespace, "name": pod.name },
            });
            match api.create(&path, &eviction).await {
                Err(error) if api::status_code(&error) == Some(429) => {
                    held_up = format!("{}/{} cannot be evicted yet: {error:#}", pod.namespace, pod.name);
                }
                Err(error) if !api::is_not_found(&error) => return Err(error),
                _ => (),
            }
        }
        if start.elapsed() > timeout {
            bail!(
                "{held_up}; {node} remains cordoned; run `keelson node remove {node} --force` to remove it without waiting"
            );
        }
        tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
    }
}

/// The pods to evict: all but completed, DaemonSet and mirror pods.
fn evictable_pods(pods: &Value) -> Vec<EvictablePod> {
    let pod = |pod: &Value| {
        let metadata = &pod["metadata"];
        let owners = metadata["ownerReferences"].as_array().cloned().unwrap_or_default();
        let owner = owners.iter().find(|owner| owner["controller"] == true);
        let is_over = ["Succeeded", "Failed"]
            .iter()
            .any(|phase| pod["status"]["phase"] == *phase);
        let is_nodes = owner.is_some_and(|owner| owner["kind"] == "DaemonSet")
            || metadata["annotations"].get("kubernetes.io/config.mirror").is_some();
        (!is_over && !is_nodes).then(|| EvictablePod {
            namespace: metadata["namespace"].as_str().unwrap_or_default().to_owned(),
            name: metadata["name"].as_str().unwrap_or_default().to_owned(),
            is_replaced: owner.is_some(),
            is_ending: metadata.get("deletionTimestamp").is_some(),
        })
    };
    pods["items"].as_array().into_iter().flatten().filter_map(pod).collect()
}

/// Blocks the node from registering again, since its certificate is still valid.
async fn block_registration(api: &ApiClient, node: &str) -> Result<()> {
    for (collection, object) in [(POLICIES, policy(node)), (BINDINGS, binding(node))] {
        match api.create(collection, &object).await {
            Err(error) if !api::is_already_exists(&error) => return Err(error),
            _ => (),
        }
    }
    Ok(())
}

/// Allows the node to register again.
pub async fn unblock_registration(api: &ApiClient, node: &str) -> Result<()> {
    for collection in [BINDINGS, POLICIES] {
        api.delete(&format!("{collection}/{BLOCK_POLICY_PREFIX}{node}")).await?;
    }
    Ok(())
}

fn policy(node: &str) -> Value {
    let nodes = json!({ "apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["nodes"] });
    json!({
        "metadata": { "name": format!("{BLOCK_POLICY_PREFIX}{node}") },
        "spec": {
            "matchConstraints": { "resourceRules": [nodes] },
            "validations": [{
                "expression": format!("request.userInfo.username != 'system:node:{node}'"),
                "message": format!("{node} was removed from the cluster; to add it back, run `keelson reset` and then `keelson join` on it"),
            }],
        },
    })
}

fn binding(node: &str) -> Value {
    let name = format!("{BLOCK_POLICY_PREFIX}{node}");
    json!({ "metadata": { "name": name }, "spec": { "policyName": name, "validationActions": ["Deny"] } })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn daemon_set_mirror_and_completed_pods_are_not_evicted() {
        let pod = |name: &str, owner: Option<&str>, phase: &str| {
            let owners: Vec<Value> = owner
                .iter()
                .map(|kind| json!({ "kind": kind, "controller": true }))
                .collect();
            json!({ "metadata": { "namespace": "n", "name": name, "ownerReferences": owners }, "status": { "phase": phase } })
        };
        let mut mirror = pod("mirror", Some("Node"), "Running");
        mirror["metadata"]["annotations"] = json!({ "kubernetes.io/config.mirror": "x" });
        let mut ending = pod("ending", Some("ReplicaSet"), "Running");
        ending["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        let list = json!({ "items": [
            pod("web", Some("ReplicaSet"), "Running"),
            pod("alone", None, "Pending"),
            pod("agent", Some("DaemonSet"), "Running"),
            pod("done", Some("Job"), "Succeeded"),
            mirror,
            ending,
        ]});
        let movable = evictable_pods(&list);
        let found: Vec<_> = movable
            .iter()
            .map(|p| (p.name.as_str(), p.is_replaced, p.is_ending))
            .collect();
        assert_eq!(
            found,
            [("web", true, false), ("alone", false, false), ("ending", true, true)]
        );
    }
}
