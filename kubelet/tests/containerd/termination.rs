//! Behaviour while a pod terminates or its referenced objects are deleted.

use std::time::{Duration, Instant};

use super::volumes::is_terminal;
use super::{kubelet, phase, pod, ready, restart_kubelet};
use api::Object as _;
use api::core::v1::{ConfigMap, Pod, Secret};
use serde_json::json;

fn is_unready(pod: &Pod) -> bool {
    phase(pod) == "Running" && !ready(pod)
}

#[tokio::test(flavor = "multi_thread")]
async fn hooks_run_concurrently_and_readiness_is_reported_until_exit() -> anyhow::Result<()> {
    let (_containerd, node) = kubelet().await?;
    let host = node.deps.node.root.join("host");
    // The main container exits once the sidecar's hook has run and the test has seen it become unready.
    let main = "trap 'until [ -e /host/hook -a -e /host/heard ]; do sleep 0.1; done; touch /host/seen; exit 0' TERM; \
        while :; do sleep 0.1; done";
    let spec = json!({"terminationGracePeriodSeconds": 30,
        "volumes": [{"name": "host", "hostPath": {"path": host, "type": "DirectoryOrCreate"}}],
        "initContainers": [{"name": "proxy", "restartPolicy": "Always", "command": ["sh", "-c", "trap 'exit 0' TERM; while :; do sleep 0.1; done"],
            "lifecycle": {"preStop": {"exec": {"command": ["sh", "-c", "touch /host/hook"]}}},
            "volumeMounts": [{"name": "host", "mountPath": "/host"}]}],
        "containers": [{"name": "main", "command": ["sh", "-c", main],
            "readinessProbe": {"exec": {"command": ["sh", "-c", "[ ! -e /host/hook ]"]}, "periodSeconds": 1, "failureThreshold": 1},
            "volumeMounts": [{"name": "host", "mountPath": "/host"}]}]});
    node.apply(pod("served", spec)?);
    node.until("uid-served", "readiness", ready).await?;
    let links = node.deps.node.root.join("containers");
    let names = std::fs::read_dir(links)?.flatten().map(|entry| entry.file_name());
    let mut names = names.map(|name| name.to_string_lossy().into_owned());
    assert!(
        names.any(|name| name.starts_with("served_default_main-")),
        "for those who collect logs"
    );
    let (deleted, received) = tokio::join!(node.delete("uid-served", 30), async {
        node.until("uid-served", "unreadiness", is_unready).await?;
        Ok::<_, anyhow::Error>(std::fs::write(host.join("heard"), "")?)
    });
    received?;
    deleted?;
    assert!(host.join("seen").exists(), "it did not have to be killed");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn pre_stop_hook_runs_during_an_exec_probe() -> anyhow::Result<()> {
    let (_containerd, node) = kubelet().await?;
    let host = node.deps.node.root.join("host");
    let spec = json!({"terminationGracePeriodSeconds": 15,
        "volumes": [{"name": "host", "hostPath": {"path": host, "type": "DirectoryOrCreate"}}],
        "containers": [{"name": "main", "command": ["sh", "-c", "trap 'exit 0' TERM; while :; do sleep 0.1; done"],
            "livenessProbe": {"exec": {"command": ["sh", "-c", "touch /host/probe; sleep 50"]}, "timeoutSeconds": 60},
            "lifecycle": {"preStop": {"exec": {"command": ["sh", "-c", "touch /host/hook"]}}},
            "volumeMounts": [{"name": "host", "mountPath": "/host"}]}]});
    node.apply(pod("probed", spec)?);
    node.eventually("the probe", || host.join("probe").exists()).await?;
    node.delete("uid-probed", 15).await?;
    assert!(host.join("hook").exists());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn replacement_of_a_force_deleted_pod_is_admitted() -> anyhow::Result<()> {
    let (_containerd, node) = kubelet().await?;
    let spec = json!({"terminationGracePeriodSeconds": 3,
        "containers": [{"name": "main", "command": ["sh", "-c", "trap '' TERM; while :; do sleep 1; done"],
            "ports": [{"containerPort": 80, "hostPort": 18080}]}]});
    node.apply(pod("old", spec.clone())?);
    node.until("uid-old", "readiness", ready).await?;
    node.apply(pod("third", spec.clone())?);
    node.until("uid-third", "refusal", |pod| phase(pod) == "Failed").await?;
    // Like `kubectl delete --force`: the object is deleted at once, while the containers keep running.
    node.pods.handle_deletion(&node.memory.pod("uid-old"));
    node.apply(pod("new", spec)?);
    node.until("uid-new", "readiness", ready).await?;
    node.eventually("end", || !node.pods.uids().contains("uid-old")).await?;
    node.delete("uid-new", 1).await
}

#[tokio::test(flavor = "multi_thread")]
async fn volume_with_a_missing_object_does_not_block_other_volumes() -> anyhow::Result<()> {
    let (_containerd, node) = kubelet().await?;
    let map = ConfigMap::from_value(json!({"data": {"key": "old"}}))?;
    node.memory.config_maps.lock().insert("first".into(), map.into());
    let secret = |text: &str| Secret::from_value(json!({"data": {"key": text}}));
    node.memory
        .secrets
        .lock()
        .insert("second".into(), secret("b2xk")?.into());
    let mounts = json!([{"name": "first", "mountPath": "/first"}, {"name": "second", "mountPath": "/second"}]);
    let spec = json!({"terminationGracePeriodSeconds": 1,
        "containers": [{"name": "main", "command": ["sleep", "1000"], "volumeMounts": mounts}],
        "volumes": [{"name": "first", "configMap": {"name": "first"}}, {"name": "second", "secret": {"secretName": "second"}}]});
    node.apply(pod("reads", spec)?);
    let running = node.until("uid-reads", "readiness", ready).await?;
    let read = |volume: &str| {
        let volume_paths = node.deps.volumes.paths("uid-reads");
        volume_paths
            .get(volume)
            .and_then(|path| std::fs::read_to_string(path.join("key")).ok())
    };
    assert_eq!(
        (read("first"), read("second")),
        (Some("old".into()), Some("old".into()))
    );
    node.memory.config_maps.lock().clear();
    node.memory
        .secrets
        .lock()
        .insert("second".into(), secret("bmV3")?.into());
    let mut looked_at = running;
    looked_at.metadata.annotations = Some([("look".to_owned(), "again".to_owned())].into());
    node.apply(looked_at);
    node.eventually("new content", || read("second").as_deref() == Some("new"))
        .await?;
    assert_eq!(read("first").as_deref(), Some("old"));
    let message = node.event_message("reads", "FailedMount").unwrap_or_default();
    assert_eq!(
        message,
        "MountVolume.SetUp failed for volume \"first\" : configmap \"first\" not found"
    );
    node.delete("uid-reads", 1).await
}

#[tokio::test(flavor = "multi_thread")]
async fn deletion_does_not_interrupt_the_start_of_a_container() -> anyhow::Result<()> {
    let (_containerd, node) = kubelet().await?;
    node.apply(pod(
        "brief",
        json!({"containers": [{"name": "c", "command": ["sleep", "1000"]}]}),
    )?);
    node.eventually("creation", || node.event_message("brief", "Created").is_some())
        .await?;
    node.delete("uid-brief", 1).await?;
    let statuses = node
        .memory
        .pod("uid-brief")
        .status
        .and_then(|status| status.container_statuses);
    let state = statuses.and_then(|all| all.first()?.state.clone()?.terminated);
    assert_eq!(state.map(|state| state.exit_code), Some(137));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn finished_pod_frees_its_resources_before_its_cleanup_is_done() -> anyhow::Result<()> {
    let (_containerd, node) = kubelet().await?;
    // The cleanup fails for as long as it cannot remove this as a file.
    let obstacle = node.deps.node.root.join("pods/uid-first/userns");
    std::fs::create_dir_all(&obstacle)?;
    let spec = json!({"restartPolicy": "Never",
        "containers": [{"name": "c", "command": ["sh", "-c", "true"], "resources": {"requests": {"cpu": "2"}}}]});
    for name in ["first", "second"] {
        node.apply(pod(name, spec.clone())?);
        let finished = node.until(&format!("uid-{name}"), "exit", is_terminal).await?;
        assert_eq!(phase(&finished), "Succeeded", "{:?}", finished.status);
    }
    assert!(
        node.deps.admission.admitted.get("uid-first").is_some(),
        "the cleanup is pending"
    );
    std::fs::remove_dir(obstacle)?;
    node.delete("uid-first", 1).await?;
    node.delete("uid-second", 1).await
}

#[tokio::test(flavor = "multi_thread")]
async fn pod_that_finished_in_time_succeeds_after_its_deadline() -> anyhow::Result<()> {
    let (_containerd, node) = kubelet().await?;
    let started = Instant::now();
    let spec = json!({"restartPolicy": "Never", "containers": [{"name": "c", "command": ["sh", "-c", "true"]}]});
    node.apply(pod("job", spec)?);
    let mut job = node.until("uid-job", "exit", is_terminal).await?;
    node.stop();
    // The kubelet is down from before it reports the phase until after the deadline.
    let deadline = started.elapsed().as_secs() + 2;
    job.status.get_or_insert_default().phase = Some("Running".into());
    job.spec.get_or_insert_default().active_deadline_seconds = Some(deadline.try_into()?);
    tokio::time::sleep(Duration::from_secs(deadline)).await;
    let node = restart_kubelet(&node).await?;
    node.apply(job);
    let job = node.until("uid-job", "final phase", is_terminal).await?;
    assert_eq!(phase(&job), "Succeeded", "{:?}", job.status);
    node.delete("uid-job", 1).await
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_pod_from_the_checkpoint_does_not_get_its_replacement_rejected() -> anyhow::Result<()> {
    let (_containerd, node) = kubelet().await?;
    let spec = json!({"terminationGracePeriodSeconds": 1,
        "containers": [{"name": "c", "command": ["sleep", "1000"], "resources": {"requests": {"cpu": "2"}}}]});
    node.pods.set_unconfirmed(true);
    node.apply(pod("old", spec.clone())?);
    let old = node.until("uid-old", "readiness", ready).await?;
    node.apply(pod("new", spec)?);
    node.eventually("the event", || node.event_message("new", "AdmissionDeferred").is_some())
        .await?;
    node.pods.handle_deletion(&old);
    node.pods.set_unconfirmed(false);
    node.until("uid-new", "readiness", ready).await?;
    node.delete("uid-new", 1).await
}
