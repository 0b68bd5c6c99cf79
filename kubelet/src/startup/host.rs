//! Prepares the host for pods: directories, the container runtime and cgroups.

use crate::config::KubeletSettings;
use crate::node::machine_info::MachineCapacity;
use anyhow::Context as _;
use daemon::{Shutdown, tasks};
use kubelet_base::pause;
use kubelet_base::pinning::PinningManager;
use kubelet_base::runtime::cgroups::{CgroupManager, CpuQuotas};
use kubelet_base::runtime::security::SeccompConfig;
use kubelet_base::runtime::{CriClient, driver, node_limit, thermal};
use kubelet_pods::pod_files::{DnsSettings, ResolvConf};
use kubelet_pods::{EMPTY_DIR, StaticNodeInfo};
use kubelet_volumes::csi::drivers;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

const RUNTIME_RETRY_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) fn create_directories(settings: &KubeletSettings) -> anyhow::Result<()> {
    let empty = settings.root.join(EMPTY_DIR);
    let plugins = settings.root.join("plugins");
    let registry = settings.root.join(drivers::REGISTRY_DIR);
    for directory in [&settings.root, &settings.file.pod_logs_dir, &empty, &plugins, &registry] {
        std::fs::create_dir_all(directory).with_context(|| format!("cannot create {}", directory.display()))?;
    }
    Ok(())
}

/// Waits until the runtime responds and has the pause image.
pub(crate) async fn wait_for_runtime(runtime: &CriClient, settings: &KubeletSettings, shutdown: &Shutdown) {
    let mut has_warned = false;
    while !shutdown.is_requested() {
        match pause::ensure(runtime, &settings.root).await {
            Ok(()) => return,
            Err(error) if has_warned => {
                tracing::debug!(error = &error as &dyn std::error::Error, "waiting for the runtime")
            }
            Err(error) => {
                has_warned = true;
                tracing::warn!(error = &error as &dyn std::error::Error, "waiting for the runtime");
            }
        }
        tokio::time::sleep(RUNTIME_RETRY_INTERVAL).await;
    }
}

/// Creates the parent cgroups of all pods, with the runtime's cgroup driver.
pub(crate) async fn set_up_cgroups(
    cgroups: CgroupManager,
    runtime: &CriClient,
    settings: &KubeletSettings,
    machine: &MachineCapacity,
    stop: &CancellationToken,
) -> anyhow::Result<CgroupManager> {
    let (driver, disagreement) = driver::resolve(settings.file.cgroup_driver, runtime.cgroup_driver().await);
    if let Some(disagreement) = disagreement {
        tracing::warn!("{disagreement}");
    }
    let quotas = match (settings.file.cpu_cfs_quota, settings.policies.pinning.static_cpus) {
        (false, _) => CpuQuotas::None,
        (true, true) => CpuQuotas::Shared,
        (true, false) => CpuQuotas::All,
    };
    let cgroups = cgroups
        .with_driver(driver)
        .with_quotas(quotas)
        .with_memory_qos(settings.policies.memory_qos);
    let (cpu, memory) = machine.pods_limit(settings);
    cgroups.prepare_node(cpu).context("cannot create the pods' cgroup")?;
    let memory = i64::try_from(memory).unwrap_or(i64::MAX);
    tasks::spawn_critical(
        "pods memory limit",
        node_limit::enforce(cgroups.clone(), memory, stop.clone()),
    );
    Ok(cgroups)
}

pub(crate) fn pinning_manager(settings: &KubeletSettings, machine: &MachineCapacity) -> anyhow::Result<PinningManager> {
    let listed = kubelet_base::cpus::parse(&settings.file.reserved_system_cpus).unwrap_or_default();
    // The reservation, rounded up to whole CPUs.
    let count = machine
        .cpus
        .saturating_sub(machine.pods_limit(settings).0.unsigned_abs() / 1000);
    PinningManager::new(
        &settings.root,
        settings.policies.pinning.clone(),
        &listed,
        count as usize,
    )
    .context("cannot read the CPU topology")
}

pub(crate) fn static_node_info(settings: &KubeletSettings, machine: &MachineCapacity) -> StaticNodeInfo {
    StaticNodeInfo {
        name: settings.node_name.clone(),
        ip: settings.node_ip.to_string(),
        second_ip: settings.second_ip,
        memory: i64::try_from(machine.memory).unwrap_or(i64::MAX),
        pods_memory: Some(machine.pods_limit(settings).1),
        allocatable: machine.allocatable(settings),
        dns: DnsSettings {
            cluster: settings.file.cluster_dns.clone(),
            domain: settings.file.cluster_domain.clone(),
            host: ResolvConf::load_for_pods(&settings.file.resolv_conf),
        },
        root: settings.root.clone(),
        log_root: settings.file.pod_logs_dir.clone(),
        single_process_oom_kill: settings.file.single_process_oom_kill == Some(true),
        pod_pids_limit: Some(settings.file.pod_pids_limit).filter(|limit| *limit > 0),
        seccomp: SeccompConfig {
            directory: settings.root.join("seccomp"),
            by_default: settings.file.seccomp_default,
        },
        sysctls: settings.file.allowed_unsafe_sysctls.clone(),
        apparmor: std::fs::read("/sys/module/apparmor/parameters/enabled").is_ok_and(|text| text.starts_with(b"Y")),
        thermal: Some(thermal::throttle_directories),
        max_restart_period: settings.policies.max_restart_period,
        ids_per_pod: settings.policies.ids_per_pod,
        swap: if settings.policies.has_limited_swap {
            i64::try_from(machine.swap).unwrap_or(0)
        } else {
            0
        },
    }
}
