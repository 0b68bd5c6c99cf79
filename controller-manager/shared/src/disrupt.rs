//! Deletes a pod on behalf of the cluster, after recording the reason in its status.

use api::Object;
use api::core::v1::{Node, Pod};
use client::{Client, DeleteParams, Patch};
use controller::Error;
use jiff::Timestamp;
use serde_json::json;

use crate::cached_pod::CachedPod;

/// The content of the `DisruptionTarget` pod condition.
#[derive(Clone, Copy, Debug)]
pub struct Disruption {
    pub reason: &'static str,
    pub message: &'static str,
    /// Whether to also set the phase to `Failed`, because no kubelet is left to report it.
    pub ended: bool,
}

/// Reads a node from the API server, bypassing the cache: a stale cache must never be the reason to evict from a node.
pub async fn get_live_node(client: &Client, name: &str) -> Result<Option<Node>, Error> {
    match client.api::<Node>().get("", name).await {
        Ok(node) => Ok(Some(node)),
        Err(error) if error.is_object_not_found() => Ok(None),
        Err(error) => Err(Error::client(format!("read node {name}"))(error)),
    }
}

/// Deletes the pod with a UID precondition. A pod that is already gone is not an error.
pub async fn delete(
    client: &Client,
    pod: &CachedPod,
    why: Option<Disruption>,
    how: &DeleteParams,
) -> Result<(), Error> {
    let api = client.api::<Pod>();
    let (namespace, name) = (pod.namespace(), pod.name());
    if let Some(why) = why {
        let patch = Patch::Strategic(disruption_patch(pod, why, Timestamp::now()));
        match api.patch(namespace, name, "status", &patch).await {
            Err(error) if !error.is_not_found() => {
                return Err(Error::client(format!("mark pod {} as disrupted", pod.key()))(error));
            }
            _ => {}
        }
    }
    match api.delete(namespace, name, &how.clone().uid(pod.uid())).await {
        Err(error) if !error.is_not_found() => Err(Error::client(format!("delete pod {}", pod.key()))(error)),
        _ => Ok(()),
    }
}

fn disruption_patch(pod: &CachedPod, why: Disruption, now: Timestamp) -> serde_json::Value {
    let mut status = json!({"conditions": [{
        "type": "DisruptionTarget", "status": "True", "reason": why.reason, "message": why.message,
        "lastTransitionTime": format!("{now:.0}"), "observedGeneration": pod.metadata.generation,
    }]});
    if why.ended {
        status["phase"] = "Failed".into();
    }
    json!({"metadata": {"uid": pod.uid()}, "status": status})
}
