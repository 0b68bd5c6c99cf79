//! Sandboxes that exited on their own release their addresses, and those outside the pod CIDR are replaced.

use super::support::{TestContainerd, free_network};
use super::{kubelet, phase, pod, ready};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;

/// The number of allocated addresses.
fn addresses(containerd: &TestContainerd) -> usize {
    let directory = containerd.directory.path().join("ipam/test");
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_name().to_string_lossy().starts_with("10."))
        .count()
}

/// Kills a container's main process, as a host crash would.
fn kill_task(containerd: &TestContainerd, id: &str) -> anyhow::Result<()> {
    let tasks = containerd.ctr(&["tasks", "ls"])?;
    let line = tasks.lines().find(|line| line.starts_with(id));
    let pid = line.and_then(|line| line.split_whitespace().nth(1)?.parse().ok());
    kill(Pid::from_raw(pid.unwrap_or(i32::MAX)), Signal::SIGKILL)?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_sandboxes_release_their_addresses() -> anyhow::Result<()> {
    let (containerd, node) = kubelet().await?;
    let command = json!(["sleep", "1000"]);
    for (name, policy) in [("again", "Always"), ("once", "Never")] {
        let spec = json!({"restartPolicy": policy, "terminationGracePeriodSeconds": 1, "containers": [{"name": "c", "command": command}]});
        node.apply(pod(name, spec)?);
        let uid = format!("uid-{name}");
        node.until(&uid, "readiness", ready).await?;
        let observed = node.deps.runtime.observe(&uid, &Default::default()).await?;
        let ids = observed.containers.iter().map(|container| &container.id);
        for id in ids.chain(observed.sandboxes.iter().map(|sandbox| &sandbox.id)) {
            kill_task(&containerd, id)?;
        }
    }
    // Once, or twice if the kubelet acted before the sandbox had exited.
    let restarted = |pod: &api::core::v1::Pod| {
        let first = pod
            .status
            .as_ref()
            .and_then(|status| status.container_statuses.as_ref()?.first());
        ready(pod) && first.is_some_and(|first| first.restart_count > 0)
    };
    node.until("uid-again", "second run", restarted).await?;
    node.until("uid-once", "end", |pod| phase(pod) == "Failed").await?;
    node.eventually("released addresses", || addresses(&containerd) == 1)
        .await?;
    node.delete("uid-again", 1).await?;
    node.delete("uid-once", 1).await
}

#[tokio::test(flavor = "multi_thread")]
async fn network_namespace_is_out_of_reach_of_ip_netns() -> anyhow::Result<()> {
    let (containerd, node) = kubelet().await?;
    let directory = containerd.directory.path().to_string_lossy();
    let own_namespaces = || -> anyhow::Result<usize> {
        let mounts = std::fs::read_to_string("/proc/self/mountinfo")?;
        let own = mounts.lines().filter(|line| line.contains(&*directory));
        Ok(own.filter(|line| line.contains(" net:[")).count())
    };
    let spec = json!({"terminationGracePeriodSeconds": 1, "containers": [{"name": "c", "command": ["sleep", "1000"]}]});
    node.apply(pod("web", spec)?);
    node.until("uid-web", "readiness", ready).await?;
    assert_eq!(own_namespaces()?, 1);
    node.delete("uid-web", 1).await?;
    assert_eq!(own_namespaces()?, 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn pod_gets_an_address_from_the_new_pod_cidr() -> anyhow::Result<()> {
    let (containerd, node) = kubelet().await?;
    let spec = json!({"terminationGracePeriodSeconds": 1, "containers": [{"name": "c", "command": ["sleep", "1000"]}]});
    node.apply(pod("web", spec)?);
    node.until("uid-web", "readiness", ready).await?;

    let (octet, _reservation) = free_network()?;
    let directory = containerd.directory.path();
    let ranges = json!([[{"subnet": format!("10.213.{octet}.0/24")}]]);
    let ipam = json!({"type": "host-local", "ranges": ranges, "dataDir": directory.join("ipam")});
    let list = json!({"cniVersion": "0.4.0", "name": "keelson", "plugins": [{"type": "ptp", "ipam": ipam}]});
    std::fs::write(directory.join("net.d/10-test.conflist"), list.to_string())?;
    tokio::spawn(node.pods.clone().follow_subnets());

    let has_moved = |pod: &api::core::v1::Pod| {
        let ip = pod.status.as_ref().and_then(|status| status.pod_ip.as_ref());
        ready(pod) && ip.is_some_and(|ip| ip.starts_with(&format!("10.213.{octet}.")))
    };
    node.until("uid-web", "new address", has_moved).await?;
    assert!(node.event_message("web", "SandboxChanged").is_some());
    let observed = node.deps.runtime.observe("uid-web", &Default::default()).await?;
    assert_eq!(observed.sandboxes[0].attempt, 1);
    node.delete("uid-web", 1).await
}
