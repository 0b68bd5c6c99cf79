//! The `RestartAllContainers` action.

use super::{kubelet, pod, ready, restart_kubelet};
use api::core::v1::Pod;
use serde_json::json;

fn restart_counts(pod: &Pod) -> Vec<i32> {
    let lists = pod
        .status
        .iter()
        .flat_map(|it| [&it.init_container_statuses, &it.container_statuses]);
    lists.flatten().flatten().map(|status| status.restart_count).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn matching_exit_restarts_all_containers_once_in_the_same_sandbox() -> anyhow::Result<()> {
    let (_containerd, node) = kubelet().await?;
    let host = node.deps.node.root.join("host");
    let container = |name: &str, policy: &str, command: &str| {
        // Being killed for the restart matches this rule too.
        let rule = json!({"action": "RestartAllContainers", "exitCodes": {"operator": "NotIn", "values": [0]}});
        json!({"name": name, "command": ["sh", "-c", command], "restartPolicy": policy, "restartPolicyRules": [rule],
            "volumeMounts": [{"name": "host", "mountPath": "/host"}]})
    };
    let fails = "until [ -e /host/fail ]; do sleep 0.1; done; rm /host/fail; exit 42";
    let spec = json!({"restartPolicy": "Never", "terminationGracePeriodSeconds": 1,
        "volumes": [{"name": "host", "hostPath": {"path": host, "type": "DirectoryOrCreate"}}],
        "initContainers": [container("init", "Never", "echo -n x >> /host/runs"), container("sidecar", "Always", "sleep 1000")],
        "containers": [container("source", "Never", fails), container("other", "Never", "sleep 1000")]});
    node.apply(pod("gang", spec)?);
    node.until("uid-gang", "readiness", ready).await?;
    std::fs::write(host.join("fail"), "")?;
    let has_restarted = |pod: &Pod| ready(pod) && restart_counts(pod) == [1; 4];
    let mut again = node.until("uid-gang", "restart", has_restarted).await?;
    let status = again.status.get_or_insert_default();
    let last = status.container_statuses.iter().flatten();
    let last: Vec<i32> = last
        .filter_map(|it| Some(it.last_state.as_ref()?.terminated.as_ref()?.exit_code))
        .collect();
    assert_eq!(last, [137, 42], "other, then source");
    let mut conditions = status.conditions.iter().flatten();
    assert!(conditions.any(|it| it.type_ == "AllContainersRestarting" && it.status == "False"));

    node.stop();
    let node = restart_kubelet(&node).await?;
    status.conditions = None;
    node.apply(again);
    node.until("uid-gang", "adoption", has_restarted).await?;
    assert_eq!(std::fs::read_to_string(host.join("runs"))?, "xx");
    let observed = node.deps.runtime.observe("uid-gang", &Default::default()).await?;
    assert_eq!(observed.sandboxes.len(), 1);
    node.delete("uid-gang", 1).await
}
