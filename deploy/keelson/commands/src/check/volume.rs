//! Writes to a new volume of the default StorageClass.

use anyhow::Result;
use check_pod::Task;
use diagnosis::Json;
use serde_json::{Value, json};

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
    let classes = run.api.list("/apis/storage.k8s.io/v1/storageclasses", "").await?;
    let volumes = run.api.list("/api/v1/persistentvolumes", "").await?;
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
    let has_ended = |pod: &Result<Value>| {
        let phase = pod.as_ref().map(|pod| pod["status"]["phase"].text());
        matches!(phase, Ok("Succeeded" | "Failed"))
    };
    let pod = poll(run.start_timeout(), async || run.api.get(&path).await, has_ended).await?;
    if pod["status"]["phase"] == "Succeeded" {
        return Ok(Verdict::Passed);
    }
    let cause = pods::explain(&pod, &pods::warning_events(run).await);
    Ok(Verdict::failed(format_args!(
        "a pod could not write to a volume of the StorageClass {class}: {cause}"
    )))
}

/// The default class, unless a claim would leave a volume behind, or take and then delete an administrator's.
fn choose_class<'a>(classes: &'a [Value], volumes: &[Value]) -> Result<&'a str, String> {
    let is_default = |class: &&Value| class["metadata"]["annotations"][DEFAULT_CLASS_ANNOTATION] == "true";
    let defaults = classes.iter().filter(is_default);
    let Some(class) = defaults.max_by_key(|class| class["metadata"]["creationTimestamp"].text()) else {
        return Err("there is no default StorageClass".into());
    };
    let name = class.name();
    if class["provisioner"] == "kubernetes.io/no-provisioner" || class["reclaimPolicy"] != "Delete" {
        return Err(format!(
            "the StorageClass {name} does not create and delete its volumes"
        ));
    }
    let is_unclaimed = |volume: &&Value| {
        let legacy_class = &volume["metadata"]["annotations"]["volume.beta.kubernetes.io/storage-class"];
        let has_class = volume["spec"]["storageClassName"] == name || legacy_class == name;
        has_class && volume["spec"]["claimRef"].is_null()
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
            json!({"metadata": metadata, "provisioner": provisioner, "reclaimPolicy": policy})
        };
        let usable = || class("true", "example.com/csi", "Delete");
        let volume = |class: &str, claim| json!({"spec": {"storageClassName": class, "claimRef": claim}});
        for (class, volumes, is_chosen) in [
            (usable(), vec![], true),
            (usable(), vec![volume("fast", json!({"name": "db"}))], true),
            (usable(), vec![volume("other", Value::Null)], true),
            (usable(), vec![volume("fast", Value::Null)], false),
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
