//! Optional pod features: each is provided, or rejected with a reason.

use super::support::TestKubelet;
use super::{kubelet, message, phase, pod, restart_kubelet};
use api::core::v1::Pod;
use serde_json::{Value, json};

fn restarts(pod: &Pod) -> i32 {
    let status = pod
        .status
        .as_ref()
        .and_then(|status| status.container_statuses.as_ref());
    status
        .and_then(|list| list.first())
        .map_or(0, |first| first.restart_count)
}

#[tokio::test(flavor = "multi_thread")]
async fn pod_features_are_provided_or_rejected() -> anyhow::Result<()> {
    let (_containerd, node) = kubelet().await?;
    rejects_user_namespaces(&node).await?;
    keeps_running_pods_with_host_users(&node).await?;
    admits_with_fresh_node_labels(&node).await?;
    rejects_without_container_statuses(&node).await?;
    masks_side_channels(&node).await?;
    applies_localhost_seccomp_profile(&node).await?;
    restarts_by_exit_code(&node).await?;
    reads_variables_from_a_file(&node).await?;
    applies_hostname_override(&node).await?;
    finishes_only_after_its_sidecar(&node).await?;
    is_evicted_for_disk_usage(&node).await
}

/// Runs a script, which must succeed, and returns its termination message.
async fn run(node: &TestKubelet, name: &str, script: &str, mut spec: Value) -> anyhow::Result<String> {
    spec["restartPolicy"] = "Never".into();
    spec["containers"][0]["name"] = "c".into();
    spec["containers"][0]["command"] = json!(["sh", "-c", format!("({script}) > /dev/termination-log 2>&1")]);
    node.apply(pod(name, spec)?);
    let uid = format!("uid-{name}");
    let done = node
        .until(&uid, "end", |pod| matches!(phase(pod), "Succeeded" | "Failed"))
        .await?;
    anyhow::ensure!(phase(&done) == "Succeeded", "{name}: {:#?}", done.status);
    node.delete(&uid, 1).await?;
    Ok(message(&done).unwrap_or_default())
}

async fn rejects_user_namespaces(node: &TestKubelet) -> anyhow::Result<()> {
    let spec = json!({"hostUsers": false, "containers": [{"name": "c", "command": ["sleep", "1000"]}]});
    node.apply(pod("users", spec)?);
    node.eventually("refusal", || {
        node.event_message("users", "FailedCreatePodSandBox").is_some()
    })
    .await?;
    assert_eq!(
        node.event_message("users", "FailedCreatePodSandBox").as_deref(),
        Some(
            "Failed to create pod sandbox: can't set `spec.hostUsers: false`, runtime does not support user namespaces"
        )
    );
    let observed = node.deps.runtime.observe("uid-users", &Default::default()).await?;
    assert_eq!(observed, Default::default(), "nothing of it was made");
    node.delete("uid-users", 1).await
}

/// Such pods started by earlier kubelets keep running, but get a warning that they will not be started again.
async fn keeps_running_pods_with_host_users(node: &TestKubelet) -> anyhow::Result<()> {
    let spec = json!({"terminationGracePeriodSeconds": 1, "containers": [{"name": "c", "command": ["sleep", "1000"]}]});
    let earlier = restart_kubelet(node).await?;
    earlier.apply(pod("heir", spec)?);
    earlier
        .until("uid-heir", "start", |pod| phase(pod) == "Running")
        .await?;
    earlier.stop();
    let mut heir = node.memory.pod("uid-heir");
    if let Some(spec) = heir.spec.as_mut() {
        spec.host_users = Some(false);
    }
    node.apply(heir);
    node.eventually("refusal", || {
        node.event_message("heir", "FailedCreatePodSandBox").is_some()
    })
    .await?;
    let observed = node.deps.runtime.observe("uid-heir", &Default::default()).await?;
    assert_eq!(observed.running().count(), 1);
    node.delete("uid-heir", 1).await
}

/// The scheduler has seen a label that this kubelet has not yet.
async fn admits_with_fresh_node_labels(node: &TestKubelet) -> anyhow::Result<()> {
    let spec = || json!({"nodeSelector": {"disk": "ssd"}, "containers": [{"name": "c", "command": ["sleep", "1000"]}]});
    node.apply(pod("early", spec())?);
    let refused = node.until("uid-early", "refusal", |pod| phase(pod) == "Failed").await?;
    assert_eq!(
        refused.status.and_then(|status| status.reason).as_deref(),
        Some("NodeAffinity")
    );
    let mut labeled = node.memory.node.lock().clone();
    labeled.metadata.labels = Some([("disk".to_owned(), "ssd".to_owned())].into());
    *node.memory.newer_node.lock() = Some(labeled);
    node.apply(pod("late", spec())?);
    node.until("uid-late", "start", |pod| phase(pod) == "Running").await?;
    node.delete("uid-late", 1).await?;
    node.delete("uid-early", 1).await
}

async fn rejects_without_container_statuses(node: &TestKubelet) -> anyhow::Result<()> {
    let spec = json!({"containers": [{"name": "c", "resources": {"requests": {"cpu": "50"}}}]});
    node.apply(pod("large", spec)?);
    let refused = node.until("uid-large", "refusal", |pod| phase(pod) == "Failed").await?;
    let status = refused.status.unwrap_or_default();
    assert_eq!(status.reason.as_deref(), Some("OutOfcpu"));
    assert_eq!(status.container_statuses, None);
    node.delete("uid-large", 1).await
}

async fn masks_side_channels(node: &TestKubelet) -> anyhow::Result<()> {
    let script = "ls /sys/devices/system/cpu/cpu0/topology; cat /proc/interrupts";
    assert_eq!(run(node, "masked", script, json!({"containers": [{}]})).await?, "");
    let own = json!({"securityContext": {"privileged": true}});
    let seen = run(node, "unmasked", script, json!({"containers": [own]})).await?;
    assert!(seen.contains("core_id") && seen.contains("CPU0"), "{seen}");
    Ok(())
}

async fn applies_localhost_seccomp_profile(node: &TestKubelet) -> anyhow::Result<()> {
    let directory = node.deps.node.root.join("seccomp/profiles");
    std::fs::create_dir_all(&directory)?;
    let denied = json!({"names": ["mkdir", "mkdirat"], "action": "SCMP_ACT_ERRNO"});
    let profile = json!({"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [denied]});
    std::fs::write(directory.join("no-folders.json"), profile.to_string())?;
    let profile = json!({"type": "Localhost", "localhostProfile": "profiles/no-folders.json"});
    let spec = json!({"securityContext": {"seccompProfile": profile}, "containers": [{}]});
    let output = run(node, "profile", "busybox mkdir /new || true", spec).await?;
    assert!(output.contains("Operation not permitted"), "{output}");
    Ok(())
}

async fn restarts_by_exit_code(node: &TestKubelet) -> anyhow::Result<()> {
    let rule = json!({"action": "Restart", "exitCodes": {"operator": "In", "values": [42]}});
    let script = "test -e /v/again && exit 7; touch /v/again; exit 42";
    let spec = json!({"restartPolicy": "Never", "volumes": [{"name": "v", "emptyDir": {}}],
        "containers": [{"name": "c", "command": ["sh", "-c", script], "restartPolicy": "Never",
            "restartPolicyRules": [rule], "volumeMounts": [{"name": "v", "mountPath": "/v"}]}]});
    node.apply(pod("rules", spec)?);
    let over = node
        .until("uid-rules", "end", |pod| matches!(phase(pod), "Succeeded" | "Failed"))
        .await?;
    assert_eq!((phase(&over), restarts(&over)), ("Failed", 1));
    node.delete("uid-rules", 1).await
}

async fn reads_variables_from_a_file(node: &TestKubelet) -> anyhow::Result<()> {
    let mounts = json!([{"name": "v", "mountPath": "/v"}]);
    let variable = |name: &str, key: &str, optional: bool| json!({"name": name, "valueFrom": {"fileKeyRef": {"volumeName": "v", "path": "env", "key": key, "optional": optional}}});
    let init =
        json!({"name": "init", "command": ["sh", "-c", "echo \"COLOR='deep blue'\" > /v/env"], "volumeMounts": mounts});
    let main = json!({"env": [variable("PAINT", "COLOR", false), variable("NONE", "SIZE", true)]});
    let spec = json!({"volumes": [{"name": "v", "emptyDir": {}}], "initContainers": [init], "containers": [main]});
    let output = run(node, "paint", "echo $PAINT; echo ${NONE-unset}", spec).await?;
    assert_eq!(output, "deep blue\nunset\n");
    Ok(())
}

async fn applies_hostname_override(node: &TestKubelet) -> anyhow::Result<()> {
    let spec = json!({"hostnameOverride": "db.example.com", "containers": [{}]});
    assert_eq!(run(node, "named", "hostname", spec).await?, "db.example.com\n");
    Ok(())
}

async fn finishes_only_after_its_sidecar(node: &TestKubelet) -> anyhow::Result<()> {
    let sidecar = json!({"name": "side", "restartPolicy": "Always",
        "command": ["sh", "-c", "trap 'sleep 2; exit 0' TERM; while :; do sleep 0.1; done"]});
    let spec = json!({"restartPolicy": "Never", "initContainers": [sidecar], "containers": [{"name": "task", "command": ["true"]}]});
    node.apply(pod("side", spec)?);
    let over = node
        .until("uid-side", "end", |pod| matches!(phase(pod), "Succeeded" | "Failed"))
        .await?;
    let status = over.status.clone().unwrap_or_default();
    let sidecar = status.init_container_statuses.unwrap_or_default().remove(0);
    let ended = sidecar.state.and_then(|state| state.terminated);
    assert_eq!(phase(&over), "Succeeded");
    assert_eq!(ended.map(|ended| ended.exit_code), Some(0), "it had ended by then");
    node.delete("uid-side", 1).await
}

async fn is_evicted_for_disk_usage(node: &TestKubelet) -> anyhow::Result<()> {
    let script = "dd if=/dev/zero of=/v/file bs=1M count=3; sleep 1000";
    let spec = json!({"volumes": [{"name": "v", "emptyDir": {"sizeLimit": "1Mi"}}],
        "containers": [{"name": "c", "command": ["sh", "-c", script], "volumeMounts": [{"name": "v", "mountPath": "/v"}]}]});
    node.apply(pod("greedy", spec)?);
    let over = node
        .until("uid-greedy", "eviction", |pod| phase(pod) == "Failed")
        .await?;
    let status = over.status.unwrap_or_default();
    assert_eq!(status.reason.as_deref(), Some("Evicted"));
    let mut conditions = status.conditions.iter().flatten();
    let is_disrupted = conditions.any(|condition| condition.type_ == "DisruptionTarget");
    assert!(!is_disrupted, "it would do so again elsewhere");
    assert_eq!(
        status.message.as_deref(),
        Some("Usage of EmptyDir volume \"v\" exceeds the limit \"1Mi\". ")
    );
    node.delete("uid-greedy", 1).await
}
