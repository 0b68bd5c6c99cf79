//! `keelson node remove`: drains a node, deletes it, and revokes its access to the API.

use std::time::Duration;

use ::api::Object;
use ::api::core::v1::Pod;
use anyhow::{Result, anyhow, bail};
use keelson_api::names::REMOVED_NODE_PREFIX;
use serde_json::{Value, json};

use super::api::{self, ApiClient};
use super::{drain, nodes, workloads};
use crate::system::output;

const POLICIES: &str = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies";
const BINDINGS: &str = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicybindings";

/// Removes the node `name`. A ready node is drained first, unless `forced`. Returns whether it existed. `forced` blocks
/// the name even if not: the host of a Node that was deleted with kubectl still has valid credentials.
pub async fn remove(api: &ApiClient, name: &str, forced: bool, timeout: Duration) -> Result<bool> {
    let path = format!("/api/v1/nodes/{name}");
    let Some(node) = nodes::get(api, name).await? else {
        if forced {
            block_registration(api, name).await?;
            output::line(format_args!(
                "there is no Node named {name}, so check the name; the API now refuses any host with it until that joins again"
            ));
        }
        return Ok(false);
    };
    let delete = async || {
        block_registration(api, name).await?;
        api.delete(&path).await
    };
    if forced || !nodes::is_ready(&node) {
        return delete().await;
    }
    api.patch(&path, &json!({ "spec": { "unschedulable": true } })).await?;
    let cordoned = |error: anyhow::Error, remedy: &str| anyhow!("{error:#}; {name} remains cordoned; {remedy}");
    let (again, force) = (
        "run the command again",
        format!("run `keelson node remove {name} --force` to remove it without waiting"),
    );
    let pods = workloads::pods_on(api, name).await;
    warn_of_unmanaged(&pods.map_err(|error| cordoned(error, again))?);
    let drained = drain::drain(api, name, drain::is_evictable, timeout).await;
    drained.map_err(|error| cordoned(error, &force))?;
    delete().await.map_err(|error| cordoned(error, again))
}

fn warn_of_unmanaged(pods: &[Pod]) {
    for pod in pods {
        if drain::is_evictable(pod) && pod.controller().is_none() {
            output::line(format_args!(
                "evicting {}, which has no controller and will not be replaced",
                pod.key()
            ));
        }
    }
}

/// Fails for a mistyped name, but not for a node that has been removed already.
pub async fn ensure_known(api: &ApiClient, name: &str) -> Result<()> {
    for path in [
        format!("/api/v1/nodes/{name}"),
        format!("{POLICIES}/{REMOVED_NODE_PREFIX}{name}"),
    ] {
        match api.get(&path).await {
            Err(error) if api::is_not_found(&error) => (),
            found => return found.map(drop),
        }
    }
    bail!("node {name} not found; see `kubectl get nodes`")
}

/// Blocks the node, since its certificate is still valid.
async fn block_registration(api: &ApiClient, node: &str) -> Result<()> {
    for (collection, object) in [(POLICIES, policy(node)), (BINDINGS, binding(node))] {
        match api.create(collection, &object).await {
            Err(error) if !api::is_already_exists(&error) => return Err(error),
            _ => (),
        }
    }
    Ok(())
}

/// Allows the node to use the API again.
pub async fn unblock_registration(api: &ApiClient, node: &str) -> Result<()> {
    for collection in [BINDINGS, POLICIES] {
        api.delete(&format!("{collection}/{REMOVED_NODE_PREFIX}{node}")).await?;
    }
    Ok(())
}

fn policy(node: &str) -> Value {
    let nodes = json!({ "apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["nodes"] });
    json!({
        "metadata": { "name": format!("{REMOVED_NODE_PREFIX}{node}") },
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
    let name = format!("{REMOVED_NODE_PREFIX}{node}");
    json!({ "metadata": { "name": name }, "spec": { "policyName": name, "validationActions": ["Deny"] } })
}
