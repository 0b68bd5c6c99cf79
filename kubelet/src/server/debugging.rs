//! `/runningpods` and `/checkpoint`, which go to the runtime directly.

use crate::streams::StreamDeps;
use api::Object as _;
use http::StatusCode;
use kubelet_base::runtime::model::ObservedContainerState;
use kubelet_base::runtime::{CriClient, CriError, labels};
use proto::cri;
use serde_json::{Value, json};
use std::collections::{BTreeMap, HashMap};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

/// The pods that run according to the runtime, whether or not the kubelet knows them.
pub(super) async fn running_pods(runtime: &CriClient) -> Result<Value, CriError> {
    let (sandboxes, containers) = tokio::try_join!(runtime.list_sandboxes(None), runtime.list_containers(None))?;
    Ok(pod_list(&sandboxes, &containers))
}

fn pod_list(sandboxes: &[cri::PodSandbox], containers: &[cri::Container]) -> Value {
    let identity = |all: &HashMap<String, String>| {
        [labels::POD_NAMESPACE, labels::POD_NAME, labels::POD_UID].map(|key| all.get(key).cloned().unwrap_or_default())
    };
    let ready = sandboxes
        .iter()
        .filter(|it| it.state == cri::PodSandboxState::SandboxReady as i32);
    let mut pods: BTreeMap<_, Vec<Value>> = ready.map(|it| (identity(&it.labels), Vec::new())).collect();
    for container in containers {
        if ObservedContainerState::from_cri(container.state) == ObservedContainerState::Running {
            let image = container.image.as_ref().map(|image| &image.image);
            let entry = json!({"name": container.labels.get(labels::CONTAINER_NAME), "image": image});
            pods.entry(identity(&container.labels)).or_default().push(entry);
        }
    }
    let items = pods.into_iter().map(|([namespace, name, uid], containers)| {
        json!({"metadata": {"namespace": namespace, "name": name, "uid": uid}, "spec": {"containers": containers}, "status": {}})
    });
    json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items.collect::<Vec<_>>()})
}

/// Has the runtime write a checkpoint of a running container below `root`. `path` is `namespace/pod/container`.
pub(super) async fn checkpoint(
    deps: &StreamDeps,
    root: &Path,
    path: &str,
    query: &str,
) -> Result<Value, (StatusCode, String)> {
    let missing = |what: String| (StatusCode::NOT_FOUND, format!("{what} not found"));
    let failed = |error: &dyn std::fmt::Display| {
        (
            StatusCode::INTERNAL_SERVER_ERROR,
            format!("checkpointing of {path} failed ({error})"),
        )
    };
    let [namespace, name, container] = path.split('/').collect::<Vec<_>>()[..] else {
        return Err(missing("page".into()));
    };
    let timeout = form_urlencoded::parse(query.as_bytes()).find(|(key, _)| key == "timeout");
    let timeout = timeout.map_or(Ok(0), |(_, seconds)| seconds.parse::<u32>());
    let timeout = timeout.map_err(|_| (StatusCode::BAD_REQUEST, "timeout: expected seconds".to_owned()))?;
    let pod = deps
        .pods
        .find(namespace, name)
        .ok_or_else(|| missing(format!("pod {name}")))?;
    let observed = deps.runtime.observe(pod.uid(), &Default::default()).await;
    let observed = observed.map_err(|error| failed(&error))?;
    let seen = observed.running().find(|seen| seen.name == container);
    let seen = seen.ok_or_else(|| missing(format!("running container {container}")))?;
    // An archive contains the container's memory.
    let directory = root.join("checkpoints");
    let created = std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&directory);
    created.map_err(|error| failed(&error))?;
    let now = jiff::Timestamp::now();
    let archive = directory.join(format!("checkpoint-{name}_{namespace}-{container}-{now:.0}.tar"));
    let written = deps.runtime.checkpoint_container(&seen.id, &archive, timeout).await;
    written.map_err(|error| failed(&error))?;
    Ok(json!({"items": [archive]}))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_running_containers_are_listed() {
        let container = |name: &str, state: cri::ContainerState| cri::Container {
            labels: [
                (labels::POD_NAME.into(), "p".into()),
                (labels::CONTAINER_NAME.into(), name.into()),
            ]
            .into(),
            state: state as i32,
            ..Default::default()
        };
        let stopped = cri::PodSandbox {
            state: cri::PodSandboxState::SandboxNotready as i32,
            ..Default::default()
        };
        let containers = [
            container("a", cri::ContainerState::ContainerRunning),
            container("b", cri::ContainerState::ContainerExited),
        ];
        let pod = json!({"metadata": {"namespace": "", "name": "p", "uid": ""}, "spec": {"containers": [{"name": "a", "image": null}]}, "status": {}});
        assert_eq!(pod_list(&[stopped], &containers)["items"], json!([pod]));
    }
}
