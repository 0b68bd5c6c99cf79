//! Writes to a new volume of the default StorageClass.

use anyhow::Result;
use api::Object as _;
use api::core::v1::{PersistentVolume, Pod};
use api::storage::v1::StorageClass;
use check_pod::Task;
use placement_rules::volume::class_of_volume;
use serde_json::json;

use super::pods::{self, CheckPod};
use super::results::{Check, Verdict};
use super::{CheckRun, OptionalCheck, poll};

/// Of the claim, and of the pod that mounts it.
const NAME: &str = "volume";
const MOUNT_PATH: &str = "/data";
const MAX_CANDIDATE_NODES: usize = 100;
const DEFAULT_CLASS_ANNOTATION: &str = "storageclass.kubernetes.io/is-default-class";

pub async fn check(run: &CheckRun<'_>, pods: &[CheckPod]) {
    if run.skip.contains(&OptionalCheck::Volume) {
        run.results.record(Check::Volume, "", Verdict::skipped("--skip"));
    } else {
        let verdict = write(run, pods).await.unwrap_or_else(Verdict::failed);
        run.results.record(Check::Volume, "", verdict);
    }
}

async fn write(run: &CheckRun<'_>, pods: &[CheckPod]) -> Result<Verdict> {
    let classes: Vec<StorageClass> = run.api.list_objects("/apis/storage.k8s.io/v1/storageclasses").await?;
    let volumes: Vec<PersistentVolume> = run.api.list_objects("/api/v1/persistentvolumes").await?;
    let class = match choose_class(&classes, &volumes) {
        Ok(class) => class,
        Err(reason) => return Ok(Verdict::skipped(reason)),
    };
    let claim = json!({
        "metadata": {"name": NAME},
        "spec": {
            "storageClassName": class,
            "accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": "16Mi"}},
        },
    });
    run.api
        .create(&run.path("v1", "persistentvolumeclaims"), &claim)
        .await?;

    // The scheduler chooses the node, because a driver need not run on all of them.
    let nodes = Vec::from_iter(pods.iter().take(MAX_CANDIDATE_NODES).map(|pod| pod.node.as_str()));
    let mut pod = pods::manifest(NAME, &nodes, &Task::WriteVolume(MOUNT_PATH.into()));
    pod["spec"]["volumes"] = json!([{"name": NAME, "persistentVolumeClaim": {"claimName": NAME}}]);
    pod["spec"]["containers"][0]["volumeMounts"] = json!([{"name": NAME, "mountPath": MOUNT_PATH}]);
    run.api.create(&run.path("v1", "pods"), &pod).await?;

    let path = run.path("v1", &format!("pods/{NAME}"));
    let read = async || anyhow::Ok(Pod::from_value(run.api.get(&path).await?)?);
    let has_ended = |pod: &Result<Pod>| matches!(pod.as_ref().map(pods::phase), Ok(Some("Succeeded" | "Failed")));
    let pod = poll(run.start_timeout(), read, has_ended).await?;
    if pods::phase(&pod) == Some("Succeeded") {
        return Ok(Verdict::Passed);
    }
    let cause = pods::explain(&pod, &pods::warning_events(run).await);
    Ok(Verdict::failed(format_args!(
        "a pod could not write to a volume of the StorageClass {class}: {cause}"
    )))
}

/// The default class, unless a claim would leave a volume behind, or take and then delete an administrator's.
fn choose_class<'a>(classes: &'a [StorageClass], volumes: &[PersistentVolume]) -> Result<&'a str, String> {
    let is_default = |class: &&StorageClass| {
        let value = class.annotations().get(DEFAULT_CLASS_ANNOTATION);
        value.is_some_and(|value| value == "true")
    };
    let defaults = classes.iter().filter(is_default);
    let Some(class) = defaults.max_by_key(|class| class.metadata.creation_timestamp.clone()) else {
        return Err("there is no default StorageClass".into());
    };
    let name = class.name();
    if class.provisioner == "kubernetes.io/no-provisioner" || class.reclaim_policy.as_deref() != Some("Delete") {
        return Err(format!(
            "the StorageClass {name} does not create and delete its volumes"
        ));
    }
    let is_unclaimed = |volume: &&PersistentVolume| {
        class_of_volume(volume) == name && volume.spec.as_ref().is_none_or(|spec| spec.claim_ref.is_none())
    };
    match volumes.iter().find(is_unclaimed) {
        Some(volume) => Err(format!("a claim could bind the existing volume {}", volume.name())),
        None => Ok(name),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claim_never_takes_or_leaves_a_volume() {
        let class = |is_default: &str, provisioner: &str, policy: &str| {
            let metadata = json!({"name": "fast", "annotations": {DEFAULT_CLASS_ANNOTATION: is_default}});
            let class = json!({"metadata": metadata, "provisioner": provisioner, "reclaimPolicy": policy});
            StorageClass::from_value(class).unwrap()
        };
        let usable = || class("true", "example.com/csi", "Delete");
        let volume = |spec: serde_json::Value| PersistentVolume::from_value(json!({"spec": spec})).unwrap();
        let bound = volume(json!({"storageClassName": "fast", "claimRef": {"name": "db"}}));
        for (class, volumes, is_chosen) in [
            (usable(), vec![], true),
            (usable(), vec![bound], true),
            (usable(), vec![volume(json!({"storageClassName": "other"}))], true),
            (usable(), vec![volume(json!({"storageClassName": "fast"}))], false),
            (class("false", "example.com/csi", "Delete"), vec![], false),
            (class("true", "example.com/csi", "Retain"), vec![], false),
            (class("true", "kubernetes.io/no-provisioner", "Delete"), vec![], false),
        ] {
            let classes = [class];
            let chosen = choose_class(&classes, &volumes);
            assert_eq!(chosen.ok(), is_chosen.then_some("fast"), "{classes:?} {volumes:?}");
        }
    }
}
