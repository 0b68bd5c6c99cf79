//! Cancels a restore that has no VolumeRestore: release 0.3.0 has requested it, or its object was deleted.

use anyhow::{Context as _, Result, bail, ensure};
use api::Object as _;
use hyper::Method;
use keelson_api::names::RESTORE_ORIGIN_ANNOTATION;
use keelson_host::backups::claims::{ClaimName, LocalVolume};
use keelson_host::cluster::api::{ApiClient, JSON, status_code};
use keelson_host::cluster::nodes;
use keelson_host::system::output;
use local_volumes::JsonAnnotation as _;
use local_volumes::restore::{RestoreRequest, RestoreStatus};
use serde_json::{Value, json};

/// The kubelet's reports cause conflicts.
const MAX_CONFLICTS: usize = 10;

pub(super) async fn cancel(api: &ApiClient, claim: &ClaimName) -> Result<()> {
    remove_request(api, claim).await?;
    let node = LocalVolume::of_claim(api, claim).await?.node;
    delete_misplaced_pods(api, claim, &node).await?;
    output::line(format_args!(
        "{claim}: the restore is cancelled, and the volume keeps the data that it now has on {node}"
    ));
    Ok(())
}

async fn remove_request(api: &ApiClient, claim: &ClaimName) -> Result<()> {
    for _ in 0..MAX_CONFLICTS {
        let volume = LocalVolume::of_claim(api, claim).await?;
        ensure!(volume.pending_restore().is_some(), "{claim} has no unfinished restore");
        let origin = volume.object.annotations().get(RESTORE_ORIGIN_ANNOTATION);
        let mut patch = origin.and_then(|text| text.parse::<Value>().ok()).unwrap_or_default();
        patch["metadata"]["annotations"] =
            json!({RestoreRequest::KEY: null, RestoreStatus::KEY: null, RESTORE_ORIGIN_ANNOTATION: null});
        patch["metadata"]["resourceVersion"] = volume.object.resource_version().into();
        match api.patch(&volume.path(), &patch).await {
            Err(error) if status_code(&error) == Some(409) => (),
            patched => return patched.map(drop),
        }
    }
    bail!("the PersistentVolume of {claim} keeps changing; try again")
}

async fn delete_misplaced_pods(api: &ApiClient, claim: &ClaimName, volume_node: &str) -> Result<()> {
    for pod in claim.pods(api).await? {
        let node = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref());
        let Some(node) = node.filter(|node| *node != volume_node) else {
            continue;
        };
        // No kubelet will confirm the end of a pod on a lost node.
        let is_node_lost = !nodes::get(api, node).await?.as_ref().is_some_and(nodes::is_ready);
        let options = json!({"preconditions": {"uid": pod.uid()}, "gracePeriodSeconds": is_node_lost.then_some(0)});
        let path = format!("/api/v1/namespaces/{}/pods/{}", pod.namespace(), pod.name());
        let headers = [("accept", JSON), ("content-type", JSON)];
        match api.send(Method::DELETE, &path, &headers, Some(&options)).await {
            Err(error) if matches!(status_code(&error), Some(404 | 409)) => (),
            deleted => drop(deleted.with_context(|| format!("cannot delete the pod {}", pod.key()))?),
        }
    }
    Ok(())
}
