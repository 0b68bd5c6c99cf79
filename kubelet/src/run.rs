//! The kubelet's startup and shutdown: runtime, registration, informers, workers and server, then draining.

use crate::api_client::ApiServerClient;
use crate::api_pods::ApiPodSource;
use crate::checkpoint::ObjectCheckpoint;
use crate::cluster::ClusterApi;
use crate::config::KubeletSettings;
use crate::credential_providers::CredentialProviders;
use crate::devices::cdi::CdiRegistry;
use crate::devices::{DeviceManager, pod_resources};
use crate::dra::DraManager;
use crate::eviction;
use crate::gc::{GarbageCollector, GcTargets};
use crate::logs::rotate;
use crate::manifests::{StaticPodSource, mirrors::MirrorPodManager};
use crate::metrics::Metrics;
use crate::node::{
    csi_node, host_shutdown, kernel_tunables, lease, machine_info::MachineCapacity, report::NodeStatusReporter,
};
use crate::pinning::PinningManager;
use crate::pod_files::{DnsSettings, ResolvConf};
use crate::pods::admit::sysctls;
use crate::pods::status_writer::PodStatusWriter;
use crate::pods::{AdmittedPods, EMPTY_DIR, PodAdmitter, PodManager, PodWorkerDeps, PodWorkers, StaticNodeInfo};
use crate::rotation::CertificateRotator;
use crate::runtime::cgroups::{CgroupManager, CgroupVersion, CpuQuotas};
use crate::runtime::features::RuntimeFeatures;
use crate::runtime::images::ImagePuller;
use crate::runtime::pod_subnets::PodSubnets;
use crate::runtime::relist::Relister;
use crate::runtime::security::SeccompConfig;
use crate::runtime::{CriClient, driver, events, node_limit, thermal};
use crate::server::node_logs::NodeLogs;
use crate::server::{NodeService, certificate, health};
use crate::stats::StatsProvider;
use crate::stats::disk::DiskUsageCache;
use crate::streams::StreamDeps;
use crate::volumes::NodeVolumes;
use crate::volumes::copy::reserve::DiskThresholds;
use crate::volumes::csi::{self, drivers};
use crate::{pause, server};
use anyhow::Context as _;
use api::core::v1::{Node, Service};
use api::features::Feature;
use client::{Client, EventRecorder, Informer, ListParams};
use daemon::config::ConfigError;
use daemon::failure_log::FailureLog;
use daemon::health::{HealthScope, PlanLog};
use daemon::http::AdminServer;
use daemon::tls::{ClientAuth, ServerTls, TlsFiles, TlsOptions};
use daemon::{Shutdown, tasks};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

const DEFAULT_PARALLEL_PULLS: usize = 8;
const RUNTIME_RETRY_INTERVAL: Duration = Duration::from_millis(100);

pub fn listen(settings: &KubeletSettings) -> Result<std::net::TcpListener, ConfigError> {
    let has_ipv6 = settings.node_ip.is_ipv6() || settings.second_ip.is_some_and(|second| second.is_given);
    // Upstream's default, 0.0.0.0, means both families in Go.
    let address = match settings.file.address {
        any if any.is_unspecified() && has_ipv6 => std::net::Ipv6Addr::UNSPECIFIED.into(),
        address => address,
    };
    daemon::cli::listen((address, settings.file.port).into())
}

/// Runs until shutdown. Pods keep running afterwards.
pub fn run(
    settings: KubeletSettings,
    listener: std::net::TcpListener,
    shutdown: Shutdown,
) -> daemon::cli::DaemonFuture {
    Box::pin(serve_until(settings, listener, shutdown))
}

async fn serve_until(
    settings: KubeletSettings,
    listener: std::net::TcpListener,
    shutdown: Shutdown,
) -> anyhow::Result<()> {
    if let Some(Err(why)) = settings
        .file
        .tracing
        .as_ref()
        .map(|tracing| tracing.start("kubelet", &settings.node_name))
    {
        tracing::warn!(why, "ignoring the key tracing");
    }
    let figures = daemon::metrics::registry();
    let metrics = Metrics::new(&figures)?;
    metrics.node_name.with_label_values(&[&settings.node_name]).set(1);
    let empty = settings.root.join(EMPTY_DIR);
    let plugins = settings.root.join("plugins");
    let registry = settings.root.join(drivers::REGISTRY_DIR);
    for directory in [&settings.root, &settings.file.pod_logs_dir, &empty, &plugins, &registry] {
        std::fs::create_dir_all(directory).with_context(|| format!("cannot create {}", directory.display()))?;
    }
    let config = client::Config::from_kubeconfig(&settings.kubeconfig)?.user_agent("kubelet");
    let own_certificate = config.tls.clone();
    let client = Client::with_listener(config.clone(), Some(Arc::new(metrics.client.clone())))?;
    config.keep_current(&client, shutdown.clone());
    let relist = Arc::new(Relister::default());
    let admin = admin(&settings, figures, relist.clone(), &config, &client)?;
    if settings.file.healthz_port > 0 {
        let address = (settings.file.healthz_bind_address, settings.file.healthz_port).into();
        tasks::spawn_critical(
            "healthz port",
            health::serve(address, admin.health.clone(), shutdown.token()),
        );
    }
    let runtime = CriClient::new(&settings.file.container_runtime_endpoint, metrics.clone())?.with_root(&settings.root);
    let cgroups = CgroupManager::detect(Path::new(&settings.file.cgroup_root))?;
    warn_unsupported_settings(&settings, cgroups.version());
    if settings.file.protect_kernel_defaults {
        tasks::spawn_critical("kernel tunables", kernel_tunables::monitor(shutdown.clone()));
    }
    let machine = MachineCapacity::read(&settings.root).context("cannot read the node's capacity")?;
    machine.validate_reservations(&settings)?;
    let _unmet_restrictions = report_unmet_restrictions(&settings, &machine, cgroups.version());

    let services = Informer::<Service>::new(&client, &ListParams::default()).start(&shutdown);
    let recorder = EventRecorder::new(&client, "kubelet", &settings.node_name);

    let (network_sender, network_ready) = watch::channel(false);
    let (features_sender, features) = watch::channel(None);
    let (pressure_sender, pressures) = watch::channel(BTreeSet::new());
    let (end_sender, ends) = watch::channel(false);
    let (known_sender, known) = watch::channel(Arc::new(Node::default()));
    let (volumes_sender, volumes_in_use) = watch::channel(csi::in_use(&settings.root));
    let devices = Arc::new(DeviceManager::new(&settings.root));
    let reporter = NodeStatusReporter {
        client: client.clone(),
        runtime: runtime.clone(),
        relist: relist.clone(),
        settings: settings.clone(),
        machine: machine.clone(),
        pressures: pressures.clone(),
        ends: ends.clone(),
        volumes: volumes_in_use,
        network_ready: network_sender,
        features: features_sender,
        known: known_sender,
        recorder: recorder.clone(),
        metrics: metrics.clone(),
        devices: devices.clone(),
        address: FailureLog::new(
            "find the node's IP on the host's interfaces",
            "correct --node-ip, unless the node is behind NAT",
        ),
    };
    let stop = shutdown.token();
    tasks::spawn_critical("node", register_and_report(client.clone(), reporter, stop.clone()));

    rotate_certificates(&settings, &client, &stop)?;
    let remembered = Arc::new(ObjectCheckpoint::new(&settings.root));
    let cluster: Arc<dyn ClusterApi> = ApiServerClient::new(
        client.clone(),
        services.clone(),
        known.clone(),
        volumes_sender,
        recorder,
        remembered.clone(),
        &shutdown,
    );
    let statuses = Arc::new(PodStatusWriter::default());
    let writer = tasks::spawn_critical("statuses", {
        let (statuses, cluster, stop) = (statuses.clone(), cluster.clone(), stop.clone());
        let metrics = metrics.clone();
        async move { statuses.run(cluster, metrics, stop).await }
    });
    // The runtime's features must be known before the first pod is admitted, and its cgroup driver before the first
    // cgroup is created.
    let runs = async {
        tokio::join!(
            wait_for_runtime(&runtime, &settings, &shutdown),
            wait_for_features(features.clone())
        )
    };
    if shutdown.run_until(runs).await.is_none() {
        return Ok(());
    }
    let cgroups = set_up_cgroups(cgroups, &runtime, &settings, &machine, &stop).await?;
    let pulls = match (
        settings.file.serialize_image_pulls,
        settings.file.max_parallel_image_pulls,
    ) {
        (true, None) => 1,
        (_, Some(count)) => count,
        (false, None) => DEFAULT_PARALLEL_PULLS,
    };
    let node = Arc::new(static_node_info(&settings, &machine));
    let images = ImagePuller::new(
        runtime.clone(),
        pulls,
        &settings.root,
        settings.policies.image_verification.clone(),
    );
    let pinning = Arc::new(pinning_manager(&settings, &machine)?);
    let volumes = Arc::new(NodeVolumes::new(
        &settings.root,
        cluster.clone(),
        runtime.clone(),
        metrics.clone(),
    ));
    let claims = Arc::new(DraManager::new(&settings.root));
    let mirrors = MirrorPodManager::new(statuses.clone());
    let (pod_workers, admitted) = (PodWorkers::new(metrics.clone()), AdmittedPods::new(cgroups.clone()));
    let deps = Arc::new(PodWorkerDeps {
        pinning: pinning.clone(),
        pods_api: Arc::default(),
        synced: PlanLog::for_successes("sync pods"),
        credential_providers: CredentialProviders::new(settings.credential_providers.clone()),
        runtime: runtime.clone(),
        images: images.clone(),
        volumes: volumes.clone(),
        devices: devices.clone(),
        claims: claims.clone(),
        cdi: CdiRegistry::default(),
        cgroups: cgroups.clone(),
        cluster: cluster.clone(),
        statuses: statuses.clone(),
        mirrors: mirrors.clone(),
        metrics: metrics.clone(),
        node: node.clone(),
        network_ready,
        subnets: PodSubnets::new(runtime.clone()),
        admission: PodAdmitter {
            deferred: Default::default(),
            admitted: admitted.clone(),
            pod_workers: pod_workers.clone(),
            devices: devices.clone(),
            cluster: cluster.clone(),
            node: node.clone(),
            features,
            pressures,
            ends,
        },
    });
    let pods = PodManager::new(pod_workers.clone(), deps.clone(), stop.clone());
    let meter = Arc::new(StatsProvider {
        runtime: runtime.clone(),
        cgroups: cgroups.clone(),
        root: settings.root.clone(),
        admitted: admitted.clone(),
        disks: DiskUsageCache::new(volumes.clone(), node.log_root.clone()),
        rates: Default::default(),
        layers: Default::default(),
    });
    let places = GcTargets {
        pinning,
        runtime: runtime.clone(),
        volumes: volumes.clone(),
        devices: devices.clone(),
        claims: claims.clone(),
        cgroups,
        cluster: cluster.clone(),
        log_root: node.log_root.clone(),
    };
    let collector = GarbageCollector::new(
        pod_workers.clone(),
        places,
        settings.image_gc_policy(),
        images,
        metrics.clone(),
    );

    tasks::spawn_critical("drivers", {
        let (volumes, cluster, devices, stop) = (volumes.clone(), cluster.clone(), devices.clone(), stop.clone());
        async move {
            let drivers = &volumes.csi().drivers;
            drivers
                .watch(&registry, cluster.as_ref(), (&claims, &devices), stop)
                .await;
        }
    });
    tasks::spawn_critical("unstage volumes", {
        let (volumes, stop) = (volumes.clone(), stop.clone());
        async move {
            stop.run_until_cancelled(volumes.csi().retry_unstaging()).await;
        }
    });
    serve_sockets(&deps, &stop);
    tasks::spawn_critical(
        "runtime events",
        events::watch(runtime.clone(), relist.trigger(), stop.clone()),
    );
    tasks::spawn_critical("relist", {
        let (pods, runtime, metrics, relist, stop) = (
            pod_workers.clone(),
            runtime.clone(),
            metrics.clone(),
            relist.clone(),
            stop.clone(),
        );
        async move { relist.run(runtime, metrics, move |uid| pods.wake(uid), stop).await }
    });
    if let Ok(period) = Duration::try_from(settings.file.volume_stats_agg_period) {
        tasks::spawn_critical(
            "volume stats",
            meter.disks.clone().run(admitted.clone(), period, stop.clone()),
        );
    }
    let policy = rotate::LogRotatePolicy {
        max_size: settings.log_max_size()?,
        max_files: settings.file.container_log_max_files as usize,
    };
    tasks::spawn_critical("pod subnets", pods.clone().follow_subnets());
    tasks::spawn_critical("log rotation", rotate::run(runtime.clone(), policy, stop.clone()));
    tasks::spawn_critical("images", collector.clone().run_image_gc(stop.clone()));
    let manager = eviction::EvictionManager {
        policy: settings.eviction.clone(),
        pods_memory: node.pods_memory,
        pods: pod_workers.clone(),
        admitted: admitted.clone(),
        meter: meter.clone(),
        cluster: cluster.clone(),
        metrics: metrics.clone(),
        collector: collector.clone(),
        pressures: pressure_sender,
    };
    tasks::spawn_critical("eviction", manager.run(stop.clone()));
    let periods = settings.shutdown_periods();
    if !periods.is_empty() {
        let manager = crate::shutdown::ShutdownManager {
            periods,
            pods: pod_workers.clone(),
            admitted,
            statuses: statuses.clone(),
            metrics: metrics.clone(),
            ends: end_sender,
        };
        tasks::spawn_critical("shutdown", manager.run(crate::shutdown::LogindPaths::default()));
    }
    if settings.has_static_pod_source() {
        let remote = settings.remote_pods.clone();
        let of_url = remote.as_ref().map(|remote| remote.file.as_path());
        let manifests = StaticPodSource::new(settings.static_pod_path(), of_url, &settings.node_name);
        let (pods, mirrors, period) = (pods.clone(), mirrors.clone(), settings.file.file_check_frequency);
        tasks::spawn_critical("static pods", manifests.run(pods, mirrors, period, stop.clone()));
        if let Some(remote) = remote {
            tasks::spawn_critical(
                "static pod URL",
                remote.run(settings.file.http_check_frequency, stop.clone()),
            );
        }
        // The API server may be one of the static pods.
        daemon::notify::ready(&shutdown);
    }
    tasks::spawn_critical("API pods", {
        let api_pods = ApiPodSource {
            client: client.clone(),
            services,
            known,
            pods,
            node: settings.node_name.clone(),
            mirrors,
            statuses,
            cluster,
            metrics: metrics.clone(),
            volumes: volumes.clone(),
            cgroups: deps.cgroups.clone(),
            disk_thresholds: disk_thresholds(&settings, &runtime).await,
            own_certificate: own_certificate.clone(),
            collector,
            shutdown: shutdown.clone(),
            is_ready: settings.has_static_pod_source(),
            remembered,
        };
        api_pods.run()
    });
    let service = NodeService {
        name: settings.node_name.clone(),
        containers: StreamDeps {
            pods: pod_workers,
            runtime,
            stop,
        },
        meter,
        volumes,
        metrics,
        admin,
        own_certificate,
        config: settings.file.to_configz(),
        is_enabled: settings.file.enable_server,
        has_debugging_handlers: settings.file.enable_debugging_handlers,
        node_logs: settings.file.enable_system_log_handler.then(|| NodeLogs {
            directory: "/var/log".into(),
            has_queries: settings.file.enable_system_log_query && Feature::NodeLogQuery.enabled(),
        }),
    };
    server::serve(listener, service, shutdown).await?;
    host_shutdown::announce(&client, &settings.node_name).await;
    writer.await.context("cannot write the final pod statuses")
}

async fn disk_thresholds(settings: &KubeletSettings, runtime: &CriClient) -> DiskThresholds {
    DiskThresholds {
        thresholds: settings.eviction.thresholds.clone(),
        node_fs: settings.root.clone(),
        image_fs: runtime.image_fs_path().await.unwrap_or_else(|| settings.root.clone()),
    }
}

/// Serves device plugin registration, the pod resources API and the Pods API.
fn serve_sockets(deps: &Arc<PodWorkerDeps>, stop: &CancellationToken) {
    if Feature::PodsAPI.enabled() {
        let (api, root, stop) = (deps.pods_api.clone(), deps.node.root.clone(), stop.clone());
        tasks::spawn_critical("Pods API", async move {
            if let Err(error) = api.serve(&root, stop).await {
                tracing::error!(%error, "cannot serve the Pods API");
            }
        });
    }
    tasks::spawn_critical("device plugins", {
        let (devices, stop) = (deps.devices.clone(), stop.clone());
        async move {
            if let Err(error) = devices.serve(stop).await {
                tracing::error!(%error, "cannot serve device plugin registration");
            }
        }
    });
    tasks::spawn_critical("pod resources API", {
        let (deps, stop) = (deps.clone(), stop.clone());
        async move {
            if let Err(error) = pod_resources::serve(deps, stop).await {
                tracing::error!(%error, "cannot serve the pod resources API");
            }
        }
    });
}

/// Registers the node, then maintains its Lease and status.
async fn register_and_report(client: Client, reporter: NodeStatusReporter, stop: CancellationToken) {
    let Some(node) = reporter.register(&stop).await else {
        return;
    };
    let life = reporter.settings.file.node_lease_duration_seconds;
    tokio::join!(
        stop.run_until_cancelled(csi_node::ensure(client.clone(), node.clone())),
        stop.run_until_cancelled(host_shutdown::withdraw(client.clone(), node.clone())),
        lease::run(client, node.clone(), life, stop.clone()),
        reporter.run(node, stop.clone())
    );
}

/// `keelson status` shows the failure while the result exists. Upstream refuses to start instead, but that would take
/// down nodes that ran with earlier versions.
fn report_unmet_restrictions(
    settings: &KubeletSettings,
    machine: &MachineCapacity,
    cgroups: CgroupVersion,
) -> Option<FailureLog> {
    const REMEDY: &str = "correct the configuration or the host, and restart the kubelet";
    let mut errors = settings.invalid_restrictions.clone();
    if settings.file.fail_swap_on && machine.swap > 0 {
        errors.push("failSwapOn: the host has swap".into());
    }
    if settings.file.fail_cgroup_v1 && cgroups == CgroupVersion::V1 {
        errors.push("failCgroupV1: the host uses cgroup v1".into());
    }
    if errors.is_empty() {
        return None;
    }
    for error in &errors {
        tracing::error!(%error, remedy = REMEDY, "cannot apply a restriction as configured");
    }
    let failure = FailureLog::new("apply the restrictions in the kubelet's configuration", REMEDY);
    failure.record_failure(&errors.join("; "));
    Some(failure)
}

fn warn_unsupported_settings(settings: &KubeletSettings, cgroups: CgroupVersion) {
    let mut keys = settings.unserved.clone();
    if settings.file.single_process_oom_kill == Some(false) && cgroups == CgroupVersion::V1 {
        keys.push("singleProcessOOMKill (cgroup v1 always kills a single process)".into());
    }
    if settings.policies.has_limited_swap && cgroups == CgroupVersion::V1 {
        keys.push("memorySwap (LimitedSwap needs cgroup v2)".into());
    }
    if settings.policies.memory_qos != Default::default() && cgroups == CgroupVersion::V1 {
        keys.push("memoryThrottlingFactor and memoryReservationPolicy (they need cgroup v2)".into());
    }
    if settings.file.server_tls_bootstrap && !bootstraps_serving_certificate(settings) {
        keys.push("serverTLSBootstrap (tlsCertFile is set, or RotateKubeletServerCertificate is off)".into());
    }
    let shared = sysctls::non_namespaced(&settings.file.allowed_unsafe_sysctls);
    keys.extend(shared.map(|name| format!("allowedUnsafeSysctls {name} (not namespaced)")));
    if !keys.is_empty() {
        tracing::warn!(
            keys = keys.join(", "),
            "ignoring unsupported settings in the configuration"
        );
    }
}

fn pinning_manager(settings: &KubeletSettings, machine: &MachineCapacity) -> anyhow::Result<PinningManager> {
    let listed = crate::config::cpus::parse(&settings.file.reserved_system_cpus).unwrap_or_default();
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

fn bootstraps_serving_certificate(settings: &KubeletSettings) -> bool {
    let file = &settings.file;
    file.server_tls_bootstrap
        && file.tls_cert_file.as_os_str().is_empty()
        && Feature::RotateKubeletServerCertificate.enabled()
}

fn rotate_certificates(settings: &KubeletSettings, client: &Client, stop: &CancellationToken) -> anyhow::Result<()> {
    let (node, mut rotators) = (&settings.node_name, Vec::new());
    if settings.file.rotate_certificates {
        rotators.extend(CertificateRotator::for_kubeconfig(&settings.kubeconfig, node));
        if rotators.is_empty() {
            tracing::warn!(
                "ignoring rotateCertificates: the kubeconfig must name files in client-certificate and client-key"
            );
        }
    }
    if bootstraps_serving_certificate(settings) {
        let file = certificate::ensure_bootstrap_file(settings)?;
        let second = settings
            .second_ip
            .filter(|second| second.is_given)
            .map(|second| second.ip);
        let ips = [settings.node_ip].into_iter().chain(second).map(|ip| ip.to_string());
        rotators.push(CertificateRotator {
            node: node.clone(),
            certificate: file.clone(),
            key: file,
            hosts: ips.chain([node.clone()]).collect(),
        });
    }
    for rotator in rotators {
        let (client, stop) = (client.clone(), stop.clone());
        tasks::spawn_critical("certificate rotation", async move {
            stop.run_until_cancelled(rotator.run(client)).await;
        });
    }
    Ok(())
}

/// Creates the parent cgroups of all pods, with the runtime's cgroup driver.
async fn set_up_cgroups(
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

/// Waits until the runtime has reported its features, which admission needs.
async fn wait_for_features(mut features: watch::Receiver<Option<RuntimeFeatures>>) {
    // The reporter holds the sender for as long as this runs.
    let _ = features.wait_for(Option::is_some).await;
}

fn admin(
    settings: &KubeletSettings,
    metrics: prometheus::Registry,
    relist: Arc<Relister>,
    target: &client::Config,
    client: &Client,
) -> anyhow::Result<AdminServer> {
    let (mut certificate, mut key) = (
        settings.file.tls_cert_file.clone(),
        settings.file.tls_private_key_file.clone(),
    );
    if bootstraps_serving_certificate(settings) {
        certificate = certificate::ensure_bootstrap_file(settings)?;
        key.clone_from(&certificate);
    } else if certificate.as_os_str().is_empty() {
        (certificate, key) = certificate::ensure_self_signed(&settings.root, &settings.node_name, settings.node_ip)?;
        tracing::warn!(
            certificate = %certificate.display(),
            "tlsCertFile is not set: kube-apiserver does not trust the kubelet's self-signed certificate, so logs and exec will not work"
        );
    }
    let files = TlsFiles {
        certificate,
        key,
        ca: settings.file.authentication.x509.client_ca_file.clone(),
    };
    let options = TlsOptions::new(Some(&settings.file.tls_min_version), &settings.file.tls_cipher_suites)
        .map_err(ConfigError::Usage)?
        .with_groups(&settings.file.tls_curve_preferences);
    let tls = ServerTls::load_with_options(files, ClientAuth::Requested, options)?;
    let status = target.daemon_status(client, Some(tls.clone()));
    status.register_metrics(&metrics);
    let mut health = status.checks(HealthScope::Ready);
    health.add("pleg", HealthScope::Ready, move || relist.healthy());
    let (authentication, authorization) = (&settings.file.authentication, &settings.file.authorization);
    Ok(AdminServer {
        health,
        metrics,
        tls,
        access: server::access_control(client, &settings.node_name, authentication, authorization),
    })
}

/// Waits until the runtime responds and has the pause image.
async fn wait_for_runtime(runtime: &CriClient, settings: &KubeletSettings, shutdown: &Shutdown) {
    let mut told = false;
    while !shutdown.is_requested() {
        match pause::ensure(runtime, &settings.root).await {
            Ok(()) => return,
            Err(error) if told => tracing::debug!(error = &error as &dyn std::error::Error, "waiting for the runtime"),
            Err(error) => {
                told = true;
                tracing::warn!(error = &error as &dyn std::error::Error, "waiting for the runtime");
            }
        }
        tokio::time::sleep(RUNTIME_RETRY_INTERVAL).await;
    }
}

fn static_node_info(settings: &KubeletSettings, machine: &MachineCapacity) -> StaticNodeInfo {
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
