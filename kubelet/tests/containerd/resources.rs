//! Pod-level limits and in-place resizes, as seen in the kernel.

use super::support::{FakeCluster, TestContainerd, TestKubelet};
use super::{kubelet, phase, pod, restart_kubelet};
use api::core::v1::{Pod, ResourceRequirements};
use api::meta::Quantity;
use kubelet_base::pinning::{PinningPolicy, TopologyPolicy};
use kubelet_base::runtime::cgroups::CgroupVersion;
use serde_json::json;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;

/// A limit in a cgroup below the pod's; "" is the pod's own.
fn limit(node: &TestKubelet, pod: &Pod, below: &str, resource: &str) -> Option<i64> {
    let cgroups = &node.deps.cgroups;
    let (controller, file) = match (cgroups.version(), resource) {
        (CgroupVersion::V1, "cpu") => ("cpu", "cpu.cfs_quota_us"),
        (CgroupVersion::V1, _) => ("memory", "memory.limit_in_bytes"),
        (CgroupVersion::V2, "cpu") => ("cpu", "cpu.max"),
        (CgroupVersion::V2, _) => ("memory", "memory.max"),
    };
    let directory = cgroups.directory(controller, &cgroups.pod_path(pod).join(Path::new(below)))?;
    let text = std::fs::read_to_string(directory.join(file)).ok()?;
    text.split_whitespace().next()?.parse().ok()
}

fn memory_limit(node: &TestKubelet, pod: &Pod, below: &str) -> Option<i64> {
    limit(node, pod, below, "memory")
}

fn applied_resources(pod: &Pod) -> Option<String> {
    let first = pod.status.as_ref()?.container_statuses.as_ref()?.first()?;
    Some(first.resources.as_ref()?.limits.as_ref()?.get("memory")?.0.clone())
}

fn container_id(pod: &Pod) -> String {
    let status = pod
        .status
        .as_ref()
        .and_then(|status| status.container_statuses.as_ref());
    let id = status
        .and_then(|list| list.first()?.container_id.clone())
        .unwrap_or_default();
    id.trim_start_matches("containerd://").to_owned()
}

fn condition(pod: &Pod, kind: &str) -> Option<String> {
    let conditions = pod.status.as_ref()?.conditions.as_ref()?;
    conditions
        .iter()
        .find(|condition| condition.type_ == kind)?
        .reason
        .clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn limits_are_applied_and_reported_in_the_status() -> anyhow::Result<()> {
    let (_containerd, node) = kubelet().await?;
    applies_pod_level_limits(&node).await?;
    applies_a_resize(&node).await
}

async fn applies_pod_level_limits(node: &TestKubelet) -> anyhow::Result<()> {
    let spec = json!({"resources": {"limits": {"memory": "32Mi"}, "requests": {"memory": "32Mi"}},
        "containers": [{"name": "a", "command": ["sleep", "1000"]}, {"name": "b", "command": ["sleep", "1000"]}]});
    node.apply(pod("whole", spec)?);
    let running = node.until("uid-whole", "start", |pod| phase(pod) == "Running").await?;
    assert_eq!(memory_limit(node, &running, ""), Some(32 << 20));
    node.delete("uid-whole", 1).await
}

/// Changes the resources of a pod's only container, as the API server does for `kubectl patch --subresource resize`.
fn resize(node: &TestKubelet, uid: &str, cpu: &str, memory: &str) {
    let amounts = || -> std::collections::BTreeMap<String, Quantity> {
        [
            ("cpu".to_owned(), Quantity(cpu.into())),
            ("memory".to_owned(), Quantity(memory.into())),
        ]
        .into()
    };
    let mut pod = node.memory.pod(uid);
    let container = pod.spec.as_mut().and_then(|spec| spec.containers.first_mut());
    if let Some(container) = container {
        container.resources = Some(ResourceRequirements {
            limits: Some(amounts()),
            requests: Some(amounts()),
            ..Default::default()
        });
    }
    node.apply(pod);
}

fn sized(name: &str, policy: serde_json::Value) -> anyhow::Result<Pod> {
    let amounts = json!({"memory": "32Mi", "cpu": "200m"});
    let container = json!({"name": "c", "command": ["sleep", "1000"], "resizePolicy": policy,
        "resources": {"limits": amounts, "requests": amounts}});
    pod(
        name,
        json!({"terminationGracePeriodSeconds": 1, "containers": [container]}),
    )
}

async fn applies_a_resize(node: &TestKubelet) -> anyhow::Result<()> {
    node.apply(sized("grows", json!([]))?);
    let running = node.until("uid-grows", "start", |pod| phase(pod) == "Running").await?;
    let id = container_id(&running);
    assert_eq!(memory_limit(node, &running, &id), Some(32 << 20));

    resize(node, "uid-grows", "400m", "64Mi");
    let grown = node
        .until("uid-grows", "resize", |pod| {
            applied_resources(pod).as_deref() == Some("64Mi")
        })
        .await?;
    assert_eq!(container_id(&grown), id, "in place");
    for cgroup in ["", id.as_str()] {
        assert_eq!(memory_limit(node, &grown, cgroup), Some(64 << 20));
        assert_eq!(limit(node, &grown, cgroup, "cpu"), Some(40_000));
    }

    // More than the node has: nothing changes and the status says why, even after a kubelet restart.
    resize(node, "uid-grows", "400m", "900Gi");
    let refused = |pod: &Pod| condition(pod, "PodResizePending").as_deref() == Some("Infeasible");
    node.until("uid-grows", "condition", refused).await?;
    node.stop();
    let node = &restart_kubelet(node).await?;
    let mut forgetful = node.memory.pod("uid-grows");
    if let Some(status) = forgetful.status.as_mut() {
        status.conditions = None;
    }
    node.apply(forgetful);
    let waiting = node.until("uid-grows", "condition", refused).await?;
    assert_eq!(applied_resources(&waiting).as_deref(), Some("64Mi"));
    assert_eq!(memory_limit(node, &waiting, &id), Some(64 << 20));

    resize(node, "uid-grows", "100m", "48Mi");
    let back = node
        .until("uid-grows", "resize", |pod| {
            applied_resources(pod).as_deref() == Some("48Mi")
        })
        .await?;
    assert_eq!(condition(&back, "PodResizePending"), None);
    assert_eq!(container_id(&back), id);
    assert_eq!(memory_limit(node, &back, &id), Some(48 << 20));
    node.eventually("room that is given back", || {
        limit(node, &back, "", "cpu") == Some(10_000)
    })
    .await?;
    node.delete("uid-grows", 1).await?;
    restarts_container_if_resize_policy_requires(node).await
}

/// Models a process that reads its limit only at startup.
async fn restarts_container_if_resize_policy_requires(node: &TestKubelet) -> anyhow::Result<()> {
    let policy = json!([{"resourceName": "memory", "restartPolicy": "RestartContainer"}]);
    node.apply(sized("stubborn", policy)?);
    let running = node
        .until("uid-stubborn", "start", |pod| phase(pod) == "Running")
        .await?;
    resize(node, "uid-stubborn", "200m", "64Mi");
    let grown = node
        .until("uid-stubborn", "resize", |pod| {
            applied_resources(pod).as_deref() == Some("64Mi")
        })
        .await?;
    let id = container_id(&grown);
    assert_ne!(id, container_id(&running));
    assert_eq!(memory_limit(node, &grown, &id), Some(64 << 20));
    node.delete("uid-stubborn", 1).await
}

#[tokio::test(flavor = "multi_thread")]
async fn pod_level_resources_and_a_running_init_container_are_resized() -> anyhow::Result<()> {
    let (_containerd, node) = kubelet().await?;
    let sized = |memory: &str| json!({"limits": {"memory": memory}, "requests": {"memory": memory}});
    let spec = json!({"resources": sized("64Mi"), "terminationGracePeriodSeconds": 1,
        "initContainers": [{"name": "i", "command": ["sleep", "1000"]}], "containers": [{"name": "c"}]});
    node.apply(pod("whole", spec)?);
    let init = |pod: &Pod| pod.status.as_ref()?.init_container_statuses.as_ref()?.first().cloned();
    let is_running = |pod: &Pod| init(pod).is_some_and(|status| status.started == Some(true));
    let running = node.until("uid-whole", "start", is_running).await?;
    let id = init(&running)
        .and_then(|status| status.container_id)
        .unwrap_or_default();
    let id = id.trim_start_matches("containerd://");
    let resize = |whole: &str, own: Option<&str>| -> anyhow::Result<()> {
        let mut pod = node.memory.pod("uid-whole");
        let spec = pod.spec.get_or_insert_default();
        spec.resources = serde_json::from_value(sized(whole))?;
        spec.init_containers.get_or_insert_default()[0].resources = serde_json::from_value(own.map(sized).into())?;
        node.apply(pod);
        Ok(())
    };
    let reports = |pod: &Pod, memory: &str| {
        pod.status
            .as_ref()
            .is_some_and(|it| json!(it.resources) == sized(memory))
    };
    for (whole, own, limits) in [
        ("96Mi", None, [96, 96]),
        ("48Mi", None, [48, 48]),
        ("40Mi", Some("32Mi"), [40, 32]),
    ] {
        resize(whole, own)?;
        let resized = node.until("uid-whole", "resize", |pod| reports(pod, whole)).await?;
        let found = ["", id].map(|cgroup| memory_limit(&node, &resized, cgroup));
        assert_eq!(found, limits.map(|limit: i64| Some(limit << 20)));
    }

    resize("4Ki", Some("4Ki"))?;
    let has_failed = |pod: &Pod| condition(pod, "PodResizeInProgress").as_deref() == Some("Error");
    assert!(reports(&node.until("uid-whole", "error", has_failed).await?, "40Mi"));
    let event = node.event_message("whole", "ResizeError").unwrap_or_default();
    assert!(event.contains("pod memory limit (4096) below current usage"), "{event}");
    resize("40Mi", Some("32Mi"))?;
    node.until("uid-whole", "recovery", |pod| !has_failed(pod)).await?;
    node.delete("uid-whole", 1).await
}

#[tokio::test(flavor = "multi_thread")]
async fn exclusive_cpu_leaves_the_shared_pool_while_its_pod_runs() -> anyhow::Result<()> {
    let containerd = TestContainerd::start()?;
    containerd.import_busybox(super::IMAGE)?;
    let memory = FakeCluster {
        pinning: PinningPolicy {
            static_cpus: true,
            static_memory: true,
            topology: TopologyPolicy::SingleNumaNode,
            ..Default::default()
        },
        ..Default::default()
    };
    let node = TestKubelet::start(&containerd, memory.into(), &containerd.directory.path().join("kubelet")).await?;
    let start = async |name: &str, cpu: &str| {
        let container =
            json!({"name": "c", "command": ["sleep", "1000"], "resources": {"limits": {"cpu": cpu, "memory": "32Mi"}}});
        node.apply(pod(
            name,
            json!({"terminationGracePeriodSeconds": 1, "containers": [container]}),
        )?);
        node.until(&format!("uid-{name}"), "start", |pod| phase(pod) == "Running")
            .await
    };
    let cpus = |pod: &Pod| -> Vec<u16> {
        let cgroups = &node.deps.cgroups;
        let directory = cgroups.directory("cpuset", &cgroups.pod_path(pod).join(container_id(pod)));
        let text = std::fs::read_to_string(directory.unwrap_or_default().join("cpuset.cpus")).unwrap_or_default();
        let range = |part: &str| {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            Some(first.parse().ok()?..=last.parse().ok()?)
        };
        text.trim().split(',').filter_map(range).flatten().collect()
    };
    let shared = start("shared", "500m").await?;
    let all = cpus(&shared);
    let pinned = start("pinned", "1").await?;
    let [own] = cpus(&pinned)[..] else {
        anyhow::bail!("not one CPU")
    };
    let rest: Vec<u16> = all.iter().copied().filter(|cpu| *cpu != own).collect();
    node.eventually("smaller pool", || cpus(&shared) == rest).await?;
    assert_eq!(limit(&node, &shared, &container_id(&shared), "cpu"), Some(50_000));
    assert_eq!(memory_limit(&node, &shared, &container_id(&shared)), Some(32 << 20));
    for cgroup in [String::new(), container_id(&pinned)] {
        assert_eq!(limit(&node, &pinned, &cgroup, "cpu").filter(|quota| *quota > 0), None);
    }
    // On a host with two CPUs, the replacement of a force-deleted pod has to wait for that pod's CPU.
    node.pods.handle_deletion(&pinned);
    start("replacement", "1").await?;
    node.delete("uid-replacement", 1).await?;
    node.eventually("whole pool", || cpus(&shared) == all).await?;
    node.delete("uid-shared", 1).await
}

#[tokio::test(flavor = "multi_thread")]
async fn process_that_the_runtime_lost_does_not_block_deletion() -> anyhow::Result<()> {
    let containerd = TestContainerd::start()?;
    containerd.import_busybox(super::IMAGE)?;
    let node = TestKubelet::start(
        &containerd,
        FakeCluster::default().into(),
        &containerd.directory.path().join("kubelet"),
    )
    .await?;
    node.apply(pod(
        "lost",
        json!({"containers": [{"name": "c", "command": ["sleep", "1000"]}]}),
    )?);
    let running = node.until("uid-lost", "start", |pod| phase(pod) == "Running").await?;
    let cgroups = &node.deps.cgroups;
    let directory = cgroups
        .directory("pids", &cgroups.pod_path(&running).join("lost"))
        .unwrap_or_default();
    std::fs::create_dir(&directory)?;
    let mut process = std::process::Command::new("sleep").arg("300").spawn()?;
    std::fs::write(directory.join("cgroup.procs"), process.id().to_string())?;
    node.delete("uid-lost", 1).await?;
    assert_eq!(process.wait()?.signal(), Some(libc::SIGKILL));
    assert!(!directory.exists());
    Ok(())
}
