//! Pods that were force-deleted while the kubelet was down.

use std::time::Duration;

use serde_json::json;

use super::pressure::collector;
use super::{kubelet, pod, ready, restart_kubelet};

#[tokio::test(flavor = "multi_thread")]
async fn one_round_releases_the_volumes_of_an_orphan() -> anyhow::Result<()> {
    let (_containerd, node) = kubelet().await?;
    let spec = json!({"volumes": [{"name": "data", "emptyDir": {}}], "containers": [
        {"name": "main", "command": ["sleep", "1000"], "volumeMounts": [{"name": "data", "mountPath": "/data"}]}]});
    for name in ["deleted", "kept"] {
        node.apply(pod(name, spec.clone())?);
        node.until(&format!("uid-{name}"), "readiness", ready).await?;
    }
    node.stop();
    let node = restart_kubelet(&node).await?;
    node.apply(node.memory.pod("uid-kept"));
    // A younger sandbox does not count as an orphan.
    tokio::time::sleep(Duration::from_secs(1)).await;

    collector(&node).collect_pods().await?;
    for (uid, remains) in [("uid-deleted", false), ("uid-kept", true)] {
        let observed = node.deps.runtime.observe(uid, &Default::default()).await?;
        assert_eq!(observed.sandboxes.len(), usize::from(remains), "{uid}");
        assert_eq!(node.deps.volumes.pod_directory(uid).exists(), remains, "{uid}");
    }
    node.delete("uid-kept", 1).await
}
