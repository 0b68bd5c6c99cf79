//! Writes the requests of restores, deletes the pods that are in their way, and follows their progress.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use api::patch::merge_patch;
use hyper::Method;
use keelson_host::cluster::api::{ApiClient, JSON, status_code};
use keelson_host::cluster::config_store::random_hex;
use keelson_host::cluster::workloads::{has_condition, key};
use keelson_host::system::output;
use local_volumes::restore::{ExistingData, ORIGIN_ANNOTATION, RestoreRequest, RestoreStatus};
use local_volumes::state::CREATED_CONDITION;
use local_volumes::{JsonAnnotation as _, NODE_LABEL, PROVISIONED_BY, PROVISIONER};
use serde_json::{Value, json};

use super::placement::Placement;
use super::plan::{RESTORED_VOLUME_PREFIX, Restore, Target, is_restored_volume_name};
use crate::volume::claims::{ClaimName, LocalVolume, VOLUMES};
use crate::volume::format;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const MAX_CONFLICTS: usize = 10;

/// A restore that the kubelet has been asked for.
struct Running<'a> {
    restore: &'a Restore,
    volume: String,
    request: RestoreRequest,
    last_line: String,
}

pub(super) async fn run(api: &ApiClient, restores: &[Restore], placement: &Placement) -> Result<()> {
    // All requests come first, so that a pod with two claims is replaced only once, and on the right node.
    let mut running = Vec::new();
    for restore in restores {
        running.push(request(api, restore).await.with_context(|| restore.claim())?);
    }
    let mut pods = Vec::new();
    for restore in restores {
        let users = restore.claim().pods(api).await?;
        pods.extend(users.into_iter().filter(|pod| restore.must_delete(pod)));
    }
    for pod in &pods {
        let node = pod["spec"]["nodeName"].as_str().unwrap_or_default();
        delete_pod(api, pod, !placement.is_ready(node)).await?;
    }

    let mut failures = Vec::new();
    while !running.is_empty() {
        tokio::time::sleep(POLL_INTERVAL).await;
        let mut unfinished = Vec::new();
        for mut one in running {
            match one.poll(api).await {
                Ok(true) => (),
                Ok(false) => unfinished.push(one),
                Err(error) => failures.push(error.context(one.restore.claim())),
            }
        }
        running = unfinished;
    }
    let Some(last) = failures.pop() else { return Ok(()) };
    for failure in failures {
        output::line(format_args!("{failure:#}"));
    }
    Err(last)
}

async fn request<'a>(api: &ApiClient, restore: &'a Restore) -> Result<Running<'a>> {
    let mut request = RestoreRequest {
        id: random_hex::<8>()?,
        repository: restore.point.repository.to_string(),
        snapshot: restore.point.snapshot.id.clone(),
        taken_at: restore.point.snapshot.time,
        bytes: restore.point.volume.used_bytes,
        existing_data: restore.existing_data(jiff::Timestamp::now()),
    };
    let volume = match &restore.target {
        Target::Existing(volume) => {
            match running_request(volume, restore) {
                Some(running) => request = running,
                None => request_in_place(api, restore, volume, &request).await?,
            }
            volume.name.clone()
        }
        Target::New {
            claim,
            class,
            reserved_volume,
        } => {
            let name = match reserved_volume {
                Some(name) => name.clone(),
                None => format!("{RESTORED_VOLUME_PREFIX}{}", request.id),
            };
            // The claim comes first, because a quota may refuse it.
            let claim = match reserved_volume {
                Some(_) => claim.get(api).await?,
                None => api.create(&claim.collection(), &new_claim(restore, &name)).await?,
            };
            api.create(VOLUMES, &new_volume(restore, &name, &claim, class, &request))
                .await?;
            name
        }
    };
    Ok(Running {
        restore,
        volume,
        request,
        last_line: String::new(),
    })
}

/// The request of an interrupted command, if it is for the same restore and has not failed.
fn running_request(volume: &LocalVolume, restore: &Restore) -> Option<RestoreRequest> {
    let status = volume.annotation::<RestoreStatus>();
    let has_failed = status.is_some_and(|status| status.error.is_some());
    RestoreRequest::pending_in_object(&volume.object).filter(|request| {
        let has_expired = matches!(request.existing_data, ExistingData::DeleteIfUnchangedSince(limit) if limit < jiff::Timestamp::now());
        request.snapshot == restore.point.snapshot.id && volume.node == restore.location.node && !has_failed && !has_expired
    })
}

/// One write makes pods wait and, if necessary, assigns the volume to its new node.
async fn request_in_place(
    api: &ApiClient,
    restore: &Restore,
    confirmed: &LocalVolume,
    request: &RestoreRequest,
) -> Result<()> {
    update(api, confirmed, |volume| {
        ensure!(
            volume.node == confirmed.node && volume.repository == confirmed.repository,
            "the volume has changed meanwhile; run the command again"
        );
        super::plan::check_fits(volume, &restore.point)?;
        let mut patch =
            json!({"metadata": {"annotations": {RestoreRequest::KEY: request.to_text(), RestoreStatus::KEY: null}}});
        let is_relocation = volume.node != restore.location.node;
        if is_relocation {
            merge_patch(&mut patch, &restore.location.patch_for(&volume.name));
        }
        let has_origin = RestoreRequest::pending_in_object(&volume.object).is_some() && origin(volume).is_some();
        if !has_origin {
            let origin = is_relocation.then(|| present_location(volume).to_string());
            patch["metadata"]["annotations"][ORIGIN_ANNOTATION] = origin.into();
        }
        Ok(patch)
    })
    .await
}

fn present_location(volume: &LocalVolume) -> Value {
    let spec = &volume.object["spec"];
    json!({
        "metadata": {"labels": {NODE_LABEL: volume.node}},
        "spec": {"local": {"path": spec["local"]["path"]}, "nodeAffinity": spec["nodeAffinity"]},
    })
}

fn origin(volume: &LocalVolume) -> Option<Value> {
    serde_json::from_str(volume.object["metadata"]["annotations"][ORIGIN_ANNOTATION].as_str()?).ok()
}

/// Applies a merge patch to the version of the volume that it was made for. The kubelet's reports cause conflicts.
async fn update(
    api: &ApiClient,
    volume: &LocalVolume,
    patch_for: impl Fn(&LocalVolume) -> Result<Value>,
) -> Result<()> {
    for _ in 0..MAX_CONFLICTS {
        let current = volume.reload(api).await?;
        let mut patch = patch_for(&current)?;
        patch["metadata"]["resourceVersion"] = current.object["metadata"]["resourceVersion"].clone();
        match api.patch(&current.path(), &patch).await {
            Err(error) if status_code(&error) == Some(409) => (),
            patched => return patched.map(drop),
        }
    }
    bail!("the PersistentVolume {} keeps changing; try again", volume.name)
}

fn new_claim(restore: &Restore, volume_name: &str) -> Value {
    let description = &restore.point.volume;
    json!({
        "metadata": {"name": restore.claim().name},
        "spec": {
            "accessModes": [description.access_mode],
            "resources": {"requests": {"storage": quantity(description.capacity_bytes)}},
            "storageClassName": description.class,
            "volumeMode": description.volume_mode(),
            "volumeName": volume_name,
        },
    })
}

fn quantity(bytes: u64) -> String {
    let units = [(40, "Ti"), (30, "Gi"), (20, "Mi"), (10, "Ki")];
    match units.into_iter().find(|(shift, _)| bytes.is_multiple_of(1 << shift)) {
        Some((shift, unit)) => format!("{}{unit}", bytes >> shift),
        None => bytes.to_string(),
    }
}

fn new_volume(restore: &Restore, name: &str, claim: &Value, class: &Value, request: &RestoreRequest) -> Value {
    let description = &restore.point.volume;
    let metadata = &claim["metadata"];
    let mut volume = json!({
        "metadata": {
            "name": name,
            "annotations": {PROVISIONED_BY: PROVISIONER, RestoreRequest::KEY: request.to_text()},
        },
        "spec": {
            "accessModes": [description.access_mode],
            "capacity": {"storage": quantity(description.capacity_bytes)},
            "claimRef": {
                "apiVersion": "v1",
                "kind": "PersistentVolumeClaim",
                "namespace": metadata["namespace"],
                "name": metadata["name"],
                "uid": metadata["uid"],
            },
            "mountOptions": class["mountOptions"],
            "persistentVolumeReclaimPolicy": class["reclaimPolicy"],
            "storageClassName": description.class,
            "volumeMode": description.volume_mode(),
        },
    });
    merge_patch(&mut volume, &restore.location.patch_for(name));
    volume
}

/// No kubelet will confirm the end of a pod on a lost node.
async fn delete_pod(api: &ApiClient, pod: &Value, is_node_lost: bool) -> Result<()> {
    if !is_node_lost && !pod["metadata"]["deletionTimestamp"].is_null() {
        return Ok(());
    }
    let [namespace, name] = ["namespace", "name"].map(|field| pod["metadata"][field].as_str().unwrap_or_default());
    let options = json!({
        "preconditions": {"uid": pod["metadata"]["uid"]},
        "gracePeriodSeconds": is_node_lost.then_some(0),
    });
    let path = format!("/api/v1/namespaces/{namespace}/pods/{name}");
    let headers = [("accept", JSON), ("content-type", JSON)];
    match api.send(Method::DELETE, &path, &headers, Some(&options)).await {
        Err(error) if matches!(status_code(&error), Some(404 | 409)) => Ok(()),
        deleted => deleted
            .map(drop)
            .with_context(|| format!("cannot delete the pod {}", key(pod))),
    }
}

/// Deletes the pods that the scheduler bound before it saw where the volume is now. They could never start.
async fn delete_misplaced_pods(api: &ApiClient, claim: &ClaimName, volume_node: &str) -> Result<()> {
    for pod in claim.pods(api).await? {
        if let Some(node) = pod["spec"]["nodeName"].as_str().filter(|node| *node != volume_node) {
            delete_pod(api, &pod, !is_node_ready(api, node).await?).await?;
        }
    }
    Ok(())
}

async fn is_node_ready(api: &ApiClient, name: &str) -> Result<bool> {
    let node = api.get_optional(&format!("/api/v1/nodes/{name}")).await?;
    Ok(has_condition(&node, "Ready"))
}

impl Running<'_> {
    /// Returns whether the restore is complete.
    async fn poll(&mut self, api: &ApiClient) -> Result<bool> {
        let claim = self.restore.claim();
        let node = &self.restore.location.node;
        let volume = api.get(&format!("{VOLUMES}/{}", self.volume)).await;
        let volume = volume.context("cannot follow the restore, which continues; run the command again")?;
        delete_misplaced_pods(api, &claim, node).await?;
        let status = RestoreStatus::from_object(&volume).filter(|status| status.id == self.request.id);
        let status = status.unwrap_or_default();
        if status.is_complete {
            output::line(format_args!("{claim}: restored on {node}"));
            return Ok(true);
        }
        ensure!(
            RestoreRequest::from_object(&volume).as_ref() == Some(&self.request),
            "the restore was cancelled, or replaced by another"
        );
        if let Some(error) = status.error {
            bail!(
                "{}. {node} keeps trying, and the claim's pods wait; run the command again, or give up with `keelson volume restore {claim} --cancel`",
                format::untrusted(&error)
            );
        }
        ensure!(
            is_node_ready(api, node).await?,
            "{node} is no longer Ready; the restore continues when it returns, or run the command again with --to"
        );
        if let Some(progress) = status.progress {
            let progress = keelson_api::volume_operation::Progress {
                bytes_done: progress.done_bytes,
                total_bytes: progress.total_bytes,
            };
            let line = format!("{claim}: {}", format::progress(progress));
            if line != self.last_line {
                output::line(&line);
            }
            self.last_line = line;
        }
        Ok(false)
    }
}

pub(super) async fn cancel(api: &ApiClient, claim: &ClaimName) -> Result<()> {
    let volume = LocalVolume::of_claim(api, claim).await?;
    update(api, &volume, |volume| {
        ensure!(
            RestoreRequest::pending_in_object(&volume.object).is_some(),
            "{claim} has no unfinished restore"
        );
        let mut patch = origin(volume).unwrap_or_else(|| json!({}));
        patch["metadata"]["annotations"] =
            json!({RestoreRequest::KEY: null, RestoreStatus::KEY: null, ORIGIN_ANNOTATION: null});
        Ok(patch)
    })
    .await?;
    let volume = volume.reload(api).await?;
    delete_misplaced_pods(api, claim, &volume.node).await?;
    output::line(format_args!(
        "{claim}: the restore is cancelled, and the volume keeps the data that it now has on {}",
        volume.node
    ));
    let has_backup = volume
        .annotation::<local_volumes::backup::BackupStatus>()
        .is_some_and(|status| status.last_good.is_some());
    // An earlier restore may have created the claim, and pods may have written to it since.
    let was_mounted = has_condition(&claim.get(api).await?, CREATED_CONDITION);
    if is_restored_volume_name(&volume.name) && !has_backup && !was_mounted {
        output::line(
            "a restore created this claim, and no pod has used it; to start again, delete it and repeat that restore",
        );
    }
    Ok(())
}
