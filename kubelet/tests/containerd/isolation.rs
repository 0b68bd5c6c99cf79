//! One pod that is too large, or whose mount or shim hangs, affects no other.

use super::support::TestKubelet;
use super::{kubelet, phase, pod, pressure, ready};
use anyhow::Context as _;
use api::Object as _;
use api::core::v1::ConfigMap;
use kubelet::stats::{StatsDetail, StatsProvider};
use kubelet_base::runtime::CriClient;
use kubelet_base::threshold::{EvictionSignal, EvictionThreshold, ThresholdValue};
use nix::mount::{MsFlags, mount};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use std::fs::File;
use std::os::fd::AsRawFd as _;
use std::path::Path;
use std::time::Duration;

/// The spec of a pod that mounts the volumes.
fn sleeper(volumes: &[Value]) -> Value {
    let mounts = volumes
        .iter()
        .map(|volume| json!({"name": volume["name"], "mountPath": volume["name"]}));
    json!({"terminationGracePeriodSeconds": 1, "volumes": volumes,
        "containers": [{"name": "main", "command": ["sleep", "1000"], "volumeMounts": Vec::from_iter(mounts)}]})
}

async fn start(node: &TestKubelet, name: &str, spec: Value) -> anyhow::Result<()> {
    node.apply(pod(name, spec)?);
    node.until(&format!("uid-{name}"), "readiness", ready).await.map(drop)
}

async fn delete_all(node: &TestKubelet) -> anyhow::Result<()> {
    let uids = node.pods.uids();
    futures_util::future::try_join_all(uids.iter().map(|uid| node.delete(uid, 1)))
        .await
        .map(drop)
}

/// Mounts a file system on which every call blocks until the result is dropped.
fn hang(directory: &Path) -> anyhow::Result<File> {
    let device = File::options().read(true).write(true).open("/dev/fuse")?;
    let options = format!("fd={},rootmode=40000,user_id=0,group_id=0", device.as_raw_fd());
    mount(
        Some("hung"),
        directory,
        Some("fuse"),
        MsFlags::empty(),
        Some(options.as_str()),
    )?;
    Ok(device)
}

/// The shim of a pod, stopped until this is dropped.
struct StoppedShim(Pid);

impl StoppedShim {
    async fn of_pod(node: &TestKubelet, uid: &str) -> anyhow::Result<Self> {
        let containers = node.deps.runtime.list_containers(Some(uid)).await?;
        let argument = format!("\0-id\0{}\0", containers[0].pod_sandbox_id);
        let shim = std::fs::read_dir("/proc")?.flatten().find(|process| {
            std::fs::read_to_string(process.path().join("cmdline")).is_ok_and(|line| line.contains(&argument))
        });
        let pid = Pid::from_raw(shim.context("no shim")?.file_name().to_string_lossy().parse()?);
        kill(pid, Signal::SIGSTOP)?;
        Ok(Self(pid))
    }
}

impl Drop for StoppedShim {
    fn drop(&mut self) {
        let _ = kill(self.0, Signal::SIGCONT);
    }
}

fn always_exceeded(signal: EvictionSignal) -> EvictionThreshold {
    EvictionThreshold {
        signal,
        floor: ThresholdValue::Fixed(1 << 60),
        grace: Duration::ZERO,
        reclaim: None,
    }
}

/// Evicts pods until `uid` has failed.
async fn evict_until(node: &TestKubelet, signal: EvictionSignal, uid: &str) -> anyhow::Result<()> {
    let threshold = always_exceeded(signal);
    tokio::select! {
        () = pressure::manager(node, threshold).run(node.token()) => anyhow::bail!("the eviction manager ended"),
        evicted = node.until(uid, "eviction", |pod| phase(pod) == "Failed") => evicted.map(drop),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn hung_mount_does_not_stop_eviction() -> anyhow::Result<()> {
    let (containerd, node) = kubelet().await?;
    let share = containerd.directory.path().join("share");
    let source = json!({"path": share.join("data"), "type": "DirectoryOrCreate"});
    let claim = serde_json::from_value(json!({"metadata": {"name": "c"}, "status": {"phase": "Bound"}}))?;
    let volume = serde_json::from_value(json!({"metadata": {"name": "v"}, "spec": {"hostPath": source}}))?;
    node.memory.claims.lock().insert("c".into(), (claim, Some(volume)));
    let scratch = json!({"name": "scratch", "emptyDir": {}});
    let mut stuck = sleeper(&[
        json!({"name": "a", "hostPath": source}),
        json!({"name": "b", "persistentVolumeClaim": {"claimName": "c"}}),
        scratch.clone(),
    ]);
    stuck["priority"] = 2_000_000_000.into();
    start(&node, "stuck", stuck).await?;
    start(&node, "other", sleeper(&[scratch])).await?;

    let hung = hang(&share)?;
    let evicted = evict_until(&node, EvictionSignal::NodeFs, "uid-other").await;
    let usage = node.stats.disks.get("uid-stuck").unwrap_or_default();
    drop(hung);
    delete_all(&node).await?;
    evicted?;
    assert_eq!(
        Vec::from_iter(usage.volumes.iter().map(|volume| &volume.name)),
        ["scratch"]
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn hung_shim_stops_neither_stats_nor_eviction() -> anyhow::Result<()> {
    let (_containerd, node) = kubelet().await?;
    let mut first_victim = sleeper(&[]);
    first_victim["priority"] = (-1).into();
    start(&node, "stuck", first_victim).await?;
    node.stats.collect(StatsDetail::All).await?;
    start(&node, "other", sleeper(&[])).await?;

    let shim = StoppedShim::of_pod(&node, "uid-stuck").await?;
    let stats = tokio::time::timeout(Duration::from_secs(30), node.stats.collect(StatsDetail::All)).await;
    let evicted = evict_until(&node, EvictionSignal::Pids, "uid-other").await;
    drop(shim);
    delete_all(&node).await?;
    let has_layer = Vec::from_iter(stats??.pods.iter().map(|pod| pod.containers[0].layer.is_some()));
    assert_eq!(has_layer, [true, true]);
    evicted
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_runtime_does_not_hide_the_pod_that_fills_the_disk() -> anyhow::Result<()> {
    let (_containerd, node) = kubelet().await?;
    let writer = |path: &str, mebibytes: u32| {
        let mut spec = sleeper(&[json!({"name": "scratch", "emptyDir": {}})]);
        let script = format!("dd if=/dev/zero of={path} bs=1M count={mebibytes}; exec sleep 1000");
        spec["containers"][0]["command"] = json!(["sh", "-c", script]);
        spec
    };
    start(&node, "small", writer("/scratch/file", 1)).await?;
    start(&node, "large", writer("/file", 30)).await?;
    // containerd measures layers periodically.
    let measured = async {
        loop {
            let stats = node.stats.collect(StatsDetail::All).await?;
            let layer = stats.pod("uid-large").and_then(|pod| pod.containers[0].layer);
            if layer.is_some_and(|layer| layer.bytes >= 30 << 20) {
                return anyhow::Ok(());
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(120), measured).await??;

    // A provider that nothing has scraped knows no earlier sizes.
    let mut manager = pressure::manager(&node, always_exceeded(EvictionSignal::NodeFs));
    manager.stats = std::sync::Arc::new(StatsProvider {
        runtime: node.stats.runtime.clone(),
        cgroups: node.stats.cgroups.clone(),
        root: node.stats.root.clone(),
        admitted: node.stats.admitted.clone(),
        disks: node.stats.disks.clone(),
        rates: Default::default(),
        layers: Default::default(),
    });
    let shim = StoppedShim::of_pod(&node, "uid-large").await?;
    let resume = async {
        tokio::time::sleep(Duration::from_secs(12)).await;
        drop(shim);
    };
    let first = tokio::select! {
        _ = async { tokio::join!(manager.run(node.token()), resume) } => anyhow::bail!("the eviction manager ended"),
        evicted = node.until("uid-small", "eviction", |pod| phase(pod) == "Failed") => evicted,
        evicted = node.until("uid-large", "eviction", |pod| phase(pod) == "Failed") => evicted,
    };
    delete_all(&node).await?;
    assert_eq!(first?.name(), "large");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_that_are_too_large_or_cause_a_panic_get_an_event() -> anyhow::Result<()> {
    let (_containerd, node) = kubelet().await?;
    let large = ConfigMap::from_value(json!({"data": {"key": "x".repeat(1 << 20)}}))?;
    node.memory.config_maps.lock().insert("large".into(), large.into());
    let with = |fields: Value| {
        let mut spec = sleeper(&[]);
        api::patch::merge_patch(&mut spec["containers"][0], &fields);
        spec
    };
    let source = json!({"configMapRef": {"name": "large"}});
    let doubling = vec![json!({"name": "A", "value": "$(A)$(A)"}); 21];
    let items = Vec::from_iter((0..30).map(|index| json!({"key": "key", "path": index.to_string()})));
    let copies = ["a", "b"].map(|name| json!({"name": name, "configMap": {"name": "large", "items": items}}));
    let mut many = sleeper(&[]);
    many["volumes"] = (0..1001)
        .map(|index| json!({"name": format!("v{index}"), "emptyDir": {}}))
        .collect();
    let mut panicking = sleeper(&[]);
    panicking["runtimeClassName"] = "panic".into();
    let cases = [
        ("panicking", panicking, "FailedSync", "internal error"),
        (
            "env",
            with(json!({"env": doubling})),
            "Failed",
            "the environment exceeds 6291456 bytes",
        ),
        (
            "from",
            with(json!({"envFrom": vec![&source; 7]})),
            "Failed",
            "the environment exceeds",
        ),
        (
            "args",
            with(json!({"envFrom": [source], "args": vec!["$(key)"; 7]})),
            "Failed",
            "the command line exceeds",
        ),
        ("files", sleeper(&copies), "FailedMount", "of this pod exceed 48 MiB"),
        ("many", many, "PodTooLarge", "more than 1000 volumes"),
    ];
    for (name, spec, ..) in &cases {
        node.apply(pod(name, spec.clone())?);
    }
    let reported = node
        .eventually("events", || {
            cases.iter().all(|(name, _, reason, text)| {
                node.event_message(name, reason)
                    .is_some_and(|message| message.contains(text))
            })
        })
        .await;
    delete_all(&node).await?;
    reported
}

#[tokio::test(flavor = "multi_thread")]
async fn containers_are_listed_beyond_the_message_size_of_the_runtime() -> anyhow::Result<()> {
    let (_containerd, node) = kubelet().await?;
    for index in 0..17 {
        let mut spec = sleeper(&[]);
        spec["containers"][0]["lifecycle"] = json!({"preStop": {"exec": {"command": ["true", "x".repeat(1_040_000)]}}});
        start(&node, &format!("p{index}"), spec).await?;
    }
    let without_fallback = CriClient::new(node.deps.runtime.socket(), node.deps.metrics.clone())?;
    let in_one_message = without_fallback.list_containers(None).await;
    let listed = node.deps.runtime.list_containers(None).await;
    delete_all(&node).await?;
    assert!(in_one_message.is_err_and(|error| error.to_string().contains("large")));
    assert_eq!(listed?.len(), 17);
    Ok(())
}
