//! Resource usage, eviction and preemption.

use super::support::TestKubelet;
use super::{kubelet, phase, pod, ready};
use jiff::SignedDuration;
use kubelet::eviction::{EvictionConfig, EvictionManager};
use kubelet::gc::{self, GarbageCollector};
use kubelet::stats::StatsDetail;
use kubelet_base::threshold::{EvictionSignal, EvictionThreshold, PressureCondition, ThresholdValue};
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;

const MEBIBYTE: u64 = 1 << 20;

pub(super) fn collector(node: &TestKubelet) -> Arc<GarbageCollector> {
    let deps = &node.deps;
    let targets = gc::GcTargets {
        pinning: node.deps.pinning.clone(),
        runtime: deps.runtime.clone(),
        volumes: deps.volumes.clone(),
        devices: deps.devices.clone(),
        claims: deps.claims.clone(),
        cgroups: deps.cgroups.clone(),
        cluster: deps.cluster.clone(),
        log_root: deps.node.log_root.clone(),
    };
    let policy = gc::ImageGcPolicy {
        high: 100,
        low: 80,
        min_age: SignedDuration::ZERO,
        max_age: SignedDuration::ZERO,
    };
    GarbageCollector::new(
        node.pod_workers.clone(),
        targets,
        policy,
        deps.images.clone(),
        deps.metrics.clone(),
    )
}

pub(super) fn manager(node: &TestKubelet, threshold: EvictionThreshold) -> EvictionManager {
    EvictionManager {
        policy: EvictionConfig {
            thresholds: vec![threshold],
            transition: SignedDuration::ZERO,
            max_grace: 0,
        },
        pods_memory: node.deps.node.pods_memory,
        pods: node.pod_workers.clone(),
        admitted: node.stats.admitted.clone(),
        stats: node.stats.clone(),
        cluster: node.deps.cluster.clone(),
        metrics: node.deps.metrics.clone(),
        collector: collector(node),
        pressures: node.pressures.clone(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pod_using_too_much_memory_is_evicted() -> anyhow::Result<()> {
    let (_containerd, node) = kubelet().await?;
    let fill = "dd if=/dev/zero of=/fast/file bs=1048576 count=60; echo full > /fast/done; sleep 1000 & wait";
    let greedy = json!({"terminationGracePeriodSeconds": 1, "volumes": [{"name": "fast", "emptyDir": {"medium": "Memory"}}],
        "containers": [{"name": "main", "command": ["sh", "-c", fill], "volumeMounts": [{"name": "fast", "mountPath": "/fast"}],
            "readinessProbe": {"exec": {"command": ["cat", "/fast/done"]}, "periodSeconds": 1}}]});
    let modest = json!({"terminationGracePeriodSeconds": 1, "containers": [{"name": "main", "command": ["sleep", "1000"],
        "resources": {"requests": {"memory": "64Mi"}}}]});
    node.apply(pod("greedy", greedy)?);
    node.apply(pod("modest", modest)?);
    node.until("uid-greedy", "readiness", ready).await?;
    node.until("uid-modest", "readiness", ready).await?;

    let stats = node.stats.collect(StatsDetail::All).await?;
    let seen = stats.pod("uid-greedy").cloned().unwrap_or_default();
    let memory = seen.group.usage.memory.unwrap_or_default();
    assert!(memory.working_set > 60 * MEBIBYTE, "{memory:?}");
    assert!(seen.group.usage.cpu.is_some_and(|cpu| cpu.total > 0));
    let [container] = &seen.containers[..] else {
        anyhow::bail!("{:?}", seen.containers)
    };
    assert_eq!(
        (container.name.as_str(), container.image.as_str()),
        ("main", super::IMAGE)
    );
    assert!(
        container
            .group
            .usage
            .memory
            .is_some_and(|memory| memory.working_set > 60 * MEBIBYTE)
    );
    assert!(
        container
            .open_files
            .is_some_and(|files| files.processes >= 1 && files.open > 0)
    );
    assert_eq!(
        seen.interfaces
            .iter()
            .filter(|interface| interface.name == "eth0")
            .count(),
        1
    );
    let limit = stats.system.iter().find(|service| service.name == "pods");
    let limit = limit.and_then(|service| service.group.usage.limits.memory).unwrap_or(0);

    let threshold = EvictionThreshold {
        signal: EvictionSignal::AllocatableMemory,
        floor: ThresholdValue::Fixed(i64::try_from(limit.saturating_sub(40 * MEBIBYTE))?),
        grace: Duration::ZERO,
        reclaim: None,
    };
    let mut pressures = node.pressures.subscribe();
    let watching = tokio::spawn(manager(&node, threshold).run(node.token()));
    let evicted = node
        .until("uid-greedy", "eviction", |pod| phase(pod) == "Failed")
        .await?;
    let status = evicted.status.unwrap_or_default();
    assert_eq!(status.reason.as_deref(), Some("Evicted"));
    let message = status.message.unwrap_or_default();
    assert!(
        message.starts_with("The node was low on resource: memory. Threshold quantity: "),
        "{message}"
    );
    assert!(
        message.contains("Container main was using ") && message.contains("request is 0,"),
        "{message}"
    );
    let conditions = status.conditions.unwrap_or_default();
    let disrupted = conditions
        .iter()
        .find(|condition| condition.type_ == "DisruptionTarget");
    assert_eq!(
        disrupted.and_then(|condition| condition.reason.as_deref()),
        Some("TerminationByKubelet")
    );
    assert_eq!(
        node.event_message("node", "EvictionThresholdMet").as_deref(),
        Some("Attempting to reclaim memory")
    );
    tokio::time::timeout(
        Duration::from_secs(60),
        pressures.wait_for(|now| !now.contains(&PressureCondition::Memory)),
    )
    .await??;
    assert_eq!(
        phase(&node.memory.pod("uid-modest")),
        "Running",
        "it asked for what it has"
    );
    node.delete("uid-modest", 1).await?;
    node.delete("uid-greedy", 1).await?;
    node.stop();
    Ok(watching.await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn garbage_is_collected_before_any_pod_is_evicted() -> anyhow::Result<()> {
    let (containerd, node) = kubelet().await?;
    critical_pod_preempts_others(&node).await?;
    let runtime = &node.deps.runtime;
    let over = json!({"restartPolicy": "Never", "containers": [{"name": "main", "command": ["true"]}]});
    let first = json!({"restartPolicy": "Never", "containers": [{"name": "first", "command": ["true"]},
        {"name": "second", "command": ["sleep", "1000"]}], "terminationGracePeriodSeconds": 1});
    node.apply(pod("over", over)?);
    node.apply(pod("half", first)?);
    node.until("uid-over", "end", |pod| phase(pod) == "Succeeded").await?;
    let ended = |pod: &api::core::v1::Pod| {
        let statuses = pod
            .status
            .iter()
            .flat_map(|status| status.container_statuses.iter().flatten());
        statuses
            .filter_map(|status| status.state.as_ref()?.terminated.as_ref())
            .count()
            == 1
    };
    node.until("uid-half", "end of one container", ended).await?;
    node.eventually("release", || node.stats.admitted.get("uid-over").is_none())
        .await?;

    node.apply(node.memory.pod("uid-over"));
    collector(&node).reclaim_all().await?;
    assert!(runtime.list_containers(Some("uid-over")).await?.is_empty());
    let left = runtime.list_containers(Some("uid-half")).await?;
    assert_eq!(left.len(), 2, "what has ended tells the pod not to start it again");
    assert!(runtime.image(super::IMAGE).await?.is_some(), "it is in use");
    assert_eq!(phase(&node.memory.pod("uid-over")), "Succeeded");

    node.delete("uid-half", 1).await?;
    node.delete("uid-over", 1).await?;
    collector(&node).reclaim_all().await?;
    assert!(
        runtime.image(super::IMAGE).await?.is_some(),
        "nobody could get it again"
    );

    // Make the image look as if it had been pulled from a registry.
    let listed = containerd.ctr(&["images", "ls", &format!("name=={}", super::IMAGE)])?;
    let digest = listed.split_whitespace().find(|word| word.starts_with("sha256:"));
    let from_registry = format!("keelson.dev/elsewhere@{}", digest.unwrap_or_default());
    containerd.ctr(&["images", "tag", super::IMAGE, &from_registry])?;
    while runtime.image(&from_registry).await?.is_none() {
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    collector(&node).reclaim_all().await?;
    assert!(runtime.image(super::IMAGE).await?.is_none());
    assert!(
        runtime.image(kubelet_base::pause::IMAGE).await?.is_some(),
        "every pod needs it"
    );
    Ok(())
}

async fn critical_pod_preempts_others(node: &TestKubelet) -> anyhow::Result<()> {
    let spec = |cpu: &str, priority: i32| {
        json!({"priority": priority, "terminationGracePeriodSeconds": 1,
            "containers": [{"name": "main", "command": ["sleep", "1000"], "resources": {"requests": {"cpu": cpu}}}]})
    };
    for name in ["small", "large"] {
        let cpu = if name == "small" { "100m" } else { "1500m" };
        node.apply(pod(name, spec(cpu, 0))?);
        node.until(&format!("uid-{name}"), "readiness", ready).await?;
    }
    node.apply(pod("vital", spec("1", 2_000_000_000))?);
    node.until("uid-vital", "readiness", ready).await?;
    let large = node.until("uid-large", "end", |pod| phase(pod) == "Failed").await?;
    let reason = large.status.and_then(|status| status.reason);
    assert_eq!(reason.as_deref(), Some("Preempting"));
    assert_eq!(phase(&node.memory.pod("uid-small")), "Running");
    for name in ["small", "large", "vital"] {
        node.delete(&format!("uid-{name}"), 1).await?;
    }
    Ok(())
}
