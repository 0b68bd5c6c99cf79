//! Image volumes.

use super::support::TestContainerd;
use super::{IMAGE, kubelet, message, phase, pod, restart_kubelet};
use api::core::v1::Pod;
use serde_json::json;

fn with_image(name: &str, reference: &str, sub_path: &str, command: &str) -> anyhow::Result<Pod> {
    let mounts =
        json!([{"name": "v", "mountPath": "/whole"}, {"name": "v", "mountPath": "/part", "subPath": sub_path}]);
    let spec = json!({"restartPolicy": "Never", "terminationGracePeriodSeconds": 1,
        "containers": [{"name": "c", "command": ["sh", "-c", command], "volumeMounts": mounts}],
        "volumes": [{"name": "v", "image": {"reference": reference, "pullPolicy": "Never"}}]});
    pod(name, spec)
}

fn views(containerd: &TestContainerd) -> anyhow::Result<usize> {
    let all = containerd.ctr(&["snapshots", "--snapshotter", "native", "ls"])?;
    Ok(all.matches("keelson-image-volume/").count())
}

fn waiting_reason(pod: &Pod) -> Option<String> {
    let status = pod.status.as_ref()?.container_statuses.as_ref()?.first()?;
    status.state.as_ref()?.waiting.as_ref()?.reason.clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn image_is_mounted_read_only_and_released_after_a_kubelet_restart() -> anyhow::Result<()> {
    let (containerd, node) = kubelet().await?;
    // No container has used this image, so it is not unpacked yet.
    containerd.import_image("keelson.dev/data:1", &[("data/greeting", b"hello")])?;
    let command =
        "(cat /whole/data/greeting /part/greeting; echo > /whole/new || echo -n ' read-only') > /dev/termination-log";
    node.apply(with_image("reads", "keelson.dev/data:1", "data", command)?);
    let over = node.until("uid-reads", "end", |pod| phase(pod) == "Succeeded").await?;
    assert_eq!(message(&over).as_deref(), Some("hellohello read-only"));
    node.delete("uid-reads", 1).await?;

    for (name, image, sub_path, reason) in [
        ("absent", "keelson.dev/absent:1", "bin", "ErrImageNeverPull"),
        ("astray", IMAGE, "absent", "CreateContainerConfigError"),
    ] {
        let uid = format!("uid-{name}");
        node.apply(with_image(name, image, sub_path, "true")?);
        node.until(&uid, reason, |pod| waiting_reason(pod).as_deref() == Some(reason))
            .await?;
        node.delete(&uid, 1).await?;
    }

    node.apply(with_image("stays", "keelson.dev/data:1", "data", "sleep 1000")?);
    node.until("uid-stays", "start", |pod| phase(pod) == "Running").await?;
    node.stop();
    let node = restart_kubelet(&node).await?;
    let id = node
        .deps
        .runtime
        .image("keelson.dev/data:1")
        .await?
        .map(|image| image.id);
    assert_eq!(node.deps.volumes.images_in_use(), id.into_iter().collect());
    assert_eq!(views(&containerd)?, 1);
    node.apply(node.memory.pod("uid-stays"));
    node.delete("uid-stays", 1).await?;
    assert!(node.deps.volumes.images_in_use().is_empty());
    assert_eq!(views(&containerd)?, 0);
    assert!(!node.deps.volumes.pod_directory("uid-stays").exists());
    Ok(())
}
