//! A private containerd and a kubelet on it.

use anyhow::{Context as _, bail};
use api::core::v1::Pod;
use kubelet::stats::{StatsProvider, disk::DiskUsageCache};
use kubelet_base::cluster::ClusterApi;
use kubelet_base::metrics::Metrics;
use kubelet_base::pinning::PinningManager;
use kubelet_base::runtime::cgroups::{CgroupManager, CpuQuotas};
use kubelet_base::runtime::features::RuntimeFeatures;
use kubelet_base::runtime::images::ImagePuller;
use kubelet_base::runtime::pod_subnets::PodSubnets;
use kubelet_base::runtime::relist::Relister;
use kubelet_base::runtime::security::SeccompConfig;
use kubelet_base::runtime::{CriClient, events};
pub use kubelet_base::testing::FakeCluster;
use kubelet_base::threshold::PressureCondition;
use kubelet_pods::manifests::mirrors::MirrorPodManager;
use kubelet_pods::status_writer::PodStatusWriter;
use kubelet_pods::{AdmittedPods, PodAdmitter, PodManager, PodWorkerDeps, PodWorkers, StaticNodeInfo};
use kubelet_volumes::NodeVolumes;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;
use testing::Wait;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// A containerd with its own directories.
pub struct TestContainerd {
    pub directory: tempfile::TempDir,
    child: Child,
    _network: std::fs::File,
}

/// Reserves an unused `10.213.<number>.0/24` with a lock: tests run in parallel, and a killed one leaves addresses
/// behind.
pub fn free_network() -> anyhow::Result<(u32, std::fs::File)> {
    let locks = std::env::temp_dir().join("keelson-test-networks");
    std::fs::create_dir_all(&locks)?;
    for octet in 0..250 {
        let lock = std::fs::File::create(locks.join(octet.to_string()))?;
        let routes = || std::fs::read_to_string("/proc/net/fib_trie");
        if lock.try_lock().is_ok() && !routes()?.contains(&format!(" 10.213.{octet}.")) {
            return Ok((octet, lock));
        }
    }
    bail!("every network 10.213.0.0/24 to 10.213.249.0/24 is taken: see `ip address`")
}

impl TestContainerd {
    pub fn start() -> anyhow::Result<Self> {
        testing::require_root();
        testing::require_programs(&["containerd", "runc", "ctr", "docker-registry", "/bin/busybox"]);
        let directory = tempfile::tempdir()?;
        let path = directory.path();
        // A network without links: pods get an address but no connectivity.
        std::fs::create_dir_all(path.join("net.d"))?;
        let (octet, network) = free_network()?;
        std::fs::write(
            path.join("net.d/10-test.conflist"),
            serde_json::json!({"cniVersion": "0.4.0", "name": "test", "plugins": [{"type": "ptp",
                "ipam": {"type": "host-local", "subnet": format!("10.213.{octet}.0/24"), "dataDir": path.join("ipam")}}]})
            .to_string(),
        )?;
        std::fs::write(path.join("config.toml"), config(path))?;
        let log = std::fs::File::create(path.join("containerd.log"))?;
        let child = Command::new("containerd")
            .arg("--config")
            .arg(path.join("config.toml"))
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .context("start containerd")?;
        let this = Self {
            directory,
            child,
            _network: network,
        };
        let wait = Wait::at_most(Duration::from_secs(30)).every(Duration::from_millis(50));
        let answers = || this.ctr(&["version"]).is_ok_and(|output| output.contains("Server"));
        if wait.try_poll(|| answers().then_some(()).ok_or(())).is_err() {
            let log = std::fs::read_to_string(this.directory.path().join("containerd.log"))?;
            bail!("containerd does not answer: {log}");
        }
        Ok(this)
    }

    pub fn socket(&self) -> PathBuf {
        self.directory.path().join("containerd.sock")
    }

    pub fn ctr(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let output = Command::new("ctr")
            .arg("--address")
            .arg(self.socket())
            .args(["-n", "k8s.io"])
            .args(arguments)
            .output()?;
        if !output.status.success() {
            bail!("ctr {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Imports an image that contains only busybox.
    pub fn import_busybox(&self, name: &str) -> anyhow::Result<()> {
        self.import_image(name, &[("bin/busybox", &std::fs::read("/bin/busybox")?)])
    }

    /// Imports an image with these files and links for busybox's applets.
    pub fn import_image(&self, name: &str, files: &[(&str, &[u8])]) -> anyhow::Result<()> {
        use sha2::Digest as _;
        let hex = |data: &[u8]| {
            sha2::Sha256::digest(data)
                .iter()
                .map(|byte| format!("{byte:02x}"))
                .collect::<String>()
        };
        let append = |archive: &mut tar::Builder<Vec<u8>>, path: &str, data: &[u8], mode: u32| {
            let mut header = tar::Header::new_gnu();
            header.set_size(data.len() as u64);
            header.set_mode(mode);
            archive.append_data(&mut header, path, data)
        };
        let mut layer = tar::Builder::new(Vec::new());
        for (path, data) in files {
            append(&mut layer, path, data, 0o755)?;
        }
        for applet in [
            "sh", "sleep", "cat", "echo", "env", "kill", "true", "false", "ls", "httpd", "hostname", "id", "stat", "dd",
        ] {
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(tar::EntryType::Symlink);
            header.set_size(0);
            layer.append_link(&mut header, format!("bin/{applet}"), "busybox")?;
        }
        let layer = layer.into_inner()?;
        let config = serde_json::json!({"architecture": "amd64", "os": "linux", "config": {"Env": ["PATH=/bin"]},
            "rootfs": {"type": "layers", "diff_ids": [format!("sha256:{}", hex(&layer))]}})
        .to_string();
        let config_name = format!("{}.json", hex(config.as_bytes()));
        let manifest = serde_json::json!([{"Config": config_name, "RepoTags": [name], "Layers": ["layer.tar"]}]);
        let mut archive = tar::Builder::new(Vec::new());
        append(&mut archive, &config_name, config.as_bytes(), 0o644)?;
        append(&mut archive, "layer.tar", &layer, 0o644)?;
        append(&mut archive, "manifest.json", manifest.to_string().as_bytes(), 0o644)?;
        let file = self.directory.path().join("busybox.tar");
        std::fs::write(&file, archive.into_inner()?)?;
        self.ctr(&["images", "import", &file.to_string_lossy()])?;
        Ok(())
    }
}

impl Drop for TestContainerd {
    fn drop(&mut self) {
        // Clean up after a failed test: its shims are children of init, identified by their socket argument.
        for pid in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
            let Ok(pid) = pid.file_name().to_string_lossy().parse::<i32>() else {
                continue;
            };
            let command = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            let ours = String::from_utf8_lossy(&command).contains(&*self.socket().to_string_lossy());
            if ours && pid != self.child.id() as i32 {
                let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGTERM);
            }
        }
        let _ = nix::sys::signal::kill(
            nix::unistd::Pid::from_raw(self.child.id() as i32),
            nix::sys::signal::Signal::SIGTERM,
        );
        let _ = self.child.wait();
        for point in std::fs::read_to_string("/proc/self/mountinfo")
            .unwrap_or_default()
            .lines()
            .rev()
        {
            if let Some(point) = point
                .split(' ')
                .nth(4)
                .filter(|point| Path::new(point).starts_with(self.directory.path()))
            {
                let _ = nix::mount::umount2(point, nix::mount::MntFlags::MNT_DETACH);
            }
        }
    }
}

/// Without CAP_SYS_RESOURCE no process may lower its OOM score, so containerd must not try.
fn may_lower_oom_score() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:\t"));
    effective
        .and_then(|hex| u64::from_str_radix(hex, 16).ok())
        .is_some_and(|bits| bits & 1 << 24 != 0)
}

/// The pods' network namespaces stay out of `/run/netns`. The host's first `ip netns add`, as for a local cluster, mounts
/// that directory over itself. Unless `/run` is a shared mount, that hides a copy of each mount in it, and containerd can
/// then never remove those sandboxes.
fn config(path: &Path) -> String {
    let path = path.display();
    let restrict = !may_lower_oom_score();
    format!(
        r#"version = 2
root = "{path}/root"
state = "{path}/state"
oom_score = 0
[grpc]
  address = "{path}/containerd.sock"
[ttrpc]
  address = "{path}/containerd.sock.ttrpc"
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "keelson.dev/pause:1"
  restrict_oom_score_adj = {restrict}
  disable_apparmor = true
  netns_mounts_under_state_dir = true
  [plugins."io.containerd.grpc.v1.cri".containerd]
    snapshotter = "native"
  [plugins."io.containerd.grpc.v1.cri".cni]
    bin_dir = "/usr/lib/cni"
    conf_dir = "{path}/net.d"
"#
    )
}

/// A kubelet's pod machinery on a real runtime and the in-memory API.
pub struct TestKubelet {
    pub deps: Arc<PodWorkerDeps>,
    pub pod_workers: Arc<PodWorkers>,
    pub stats: Arc<StatsProvider>,
    pub pods: Arc<PodManager>,
    pub memory: Arc<FakeCluster>,
    /// Sets the node's pressure conditions.
    pub pressures: watch::Sender<BTreeSet<PressureCondition>>,
    stop: CancellationToken,
}

impl TestKubelet {
    pub async fn start(containerd: &TestContainerd, memory: Arc<FakeCluster>, root: &Path) -> anyhow::Result<Self> {
        Self::start_on_socket(&containerd.socket().to_string_lossy(), memory, root).await
    }

    pub async fn start_on_socket(socket: &str, memory: Arc<FakeCluster>, root: &Path) -> anyhow::Result<Self> {
        let metrics = Metrics::new(&prometheus::Registry::new())?;
        let runtime = CriClient::new(socket, metrics.clone())?.with_root(root);
        std::fs::create_dir_all(root)?;
        kubelet_base::pause::ensure(&runtime, root).await?;
        let containerd = Path::new(socket).parent().and_then(Path::file_name).unwrap_or_default();
        let cgroup_root = format!("/keelson-test-{}", containerd.to_string_lossy());
        let pinning = PinningManager::new(root, memory.pinning.clone(), &Default::default(), 1)?;
        let quotas = if memory.pinning.static_cpus {
            CpuQuotas::Shared
        } else {
            CpuQuotas::All
        };
        let cgroups = CgroupManager::detect(Path::new(&cgroup_root))?.with_quotas(quotas);
        cgroups.prepare_node(2000)?;
        cgroups.set_pods_memory_limit(8 << 30)?;
        let cluster: Arc<dyn ClusterApi> = memory.clone();
        let statuses = Arc::new(PodStatusWriter::default());
        let stop = CancellationToken::new();
        let amount = |text: &str| api::meta::Quantity(text.to_owned());
        let allocatable = [
            ("cpu", "2"),
            ("memory", "8Gi"),
            ("pods", "110"),
            ("ephemeral-storage", "10Gi"),
        ];
        let node = StaticNodeInfo {
            name: "node-1".into(),
            ip: "192.0.2.1".into(),
            second_ip: None,
            memory: 8 << 30,
            allocatable: allocatable
                .iter()
                .map(|(name, text)| ((*name).to_owned(), amount(text)))
                .collect(),
            root: root.to_path_buf(),
            log_root: root.join("logs"),
            seccomp: SeccompConfig {
                directory: root.join("seccomp"),
                by_default: false,
            },
            // Test hosts have no thermal throttle directories; any directory shows that masking works.
            thermal: Some(|| vec!["/sys/devices/system/cpu/cpu0/topology".into()]),
            ..Default::default()
        };
        let (_, network_ready) = watch::channel(true);
        let (_, features) = watch::channel(Some(RuntimeFeatures::from_status(&runtime.status().await?)));
        std::fs::create_dir_all(root.join(kubelet_pods::EMPTY_DIR))?;
        let pressures = watch::Sender::default();
        let (node, devices) = (
            Arc::new(node),
            Arc::new(kubelet_base::devices::DeviceManager::new(root)),
        );
        let (pod_workers, admitted) = (PodWorkers::new(metrics.clone()), AdmittedPods::new(cgroups.clone()));
        let deps = Arc::new(PodWorkerDeps {
            images: ImagePuller::new(runtime.clone(), 2, root, Default::default()),
            pinning: Arc::new(pinning),
            pods_api: Arc::default(),
            synced: daemon::health::PlanLog::for_successes("sync pods"),
            credential_providers: Default::default(),
            volumes: Arc::new(NodeVolumes::new(
                root,
                cluster.clone(),
                runtime.clone(),
                metrics.clone(),
            )),
            cgroups: cgroups.clone(),
            devices: devices.clone(),
            claims: Arc::new(kubelet_base::dra::DraManager::new(root)),
            cdi: kubelet_base::devices::cdi::CdiRegistry::new(vec![root.join("cdi")]),
            cluster: cluster.clone(),
            mirrors: MirrorPodManager::new(statuses.clone()),
            statuses: statuses.clone(),
            metrics: metrics.clone(),
            node: node.clone(),
            network_ready,
            subnets: PodSubnets::new(runtime.clone()),
            runtime: runtime.clone(),
            admission: PodAdmitter {
                deferred: Default::default(),
                admitted: admitted.clone(),
                pod_workers: pod_workers.clone(),
                devices,
                cluster: cluster.clone(),
                node,
                features,
                pressures: pressures.subscribe(),
                is_shutting_down: watch::channel(false).1,
            },
        });
        let stats = Arc::new(StatsProvider {
            runtime: runtime.clone(),
            cgroups,
            root: root.to_owned(),
            admitted,
            disks: DiskUsageCache::new(deps.volumes.clone(), root.join("logs")),
            rates: Default::default(),
            layers: Default::default(),
        });
        let pods = PodManager::new(pod_workers.clone(), deps.clone(), stop.clone());
        let relist = Relister::default();
        tokio::spawn(events::watch(runtime.clone(), relist.trigger(), stop.clone()));
        let (woken, stopped) = (pod_workers.clone(), stop.clone());
        tokio::spawn(async move { relist.run(runtime, metrics, move |uid| woken.wake(uid), stopped).await });
        let (metrics, stopped) = (deps.metrics.clone(), stop.clone());
        tokio::spawn(async move { statuses.run(cluster, metrics, stopped).await });
        Ok(Self {
            deps,
            pod_workers,
            stats,
            pods,
            memory,
            pressures,
            stop,
        })
    }

    /// Cancelled when the kubelet stops.
    pub fn token(&self) -> CancellationToken {
        self.stop.clone()
    }

    /// Stops the kubelet, but not its pods.
    pub fn stop(&self) {
        self.stop.cancel();
    }

    /// The message of a pod's event with this reason.
    pub fn event_message(&self, name: &str, reason: &str) -> Option<String> {
        let start = format!("{name}: ");
        let events = self.memory.events.lock();
        let mut found = events.iter().filter(|(kind, _)| kind == reason);
        found.find_map(|(_, text)| text.strip_prefix(&start).map(str::to_owned))
    }

    /// Waits for a condition that no status shows.
    pub async fn eventually(&self, what: &str, holds: impl Fn() -> bool) -> anyhow::Result<()> {
        let wait = Wait::at_most(Duration::from_secs(60)).every(Duration::from_millis(20));
        while !holds() {
            let failure = format!("no {what}: {:#?}", self.memory.events.lock());
            wait.pause(&failure).await;
        }
        Ok(())
    }

    /// Gives a pod to the kubelet as an informer would.
    pub fn apply(&self, pod: Pod) {
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        self.memory.pods.lock().insert(uid, pod.clone());
        self.pods.update(Arc::new(pod));
    }

    /// Waits until the pod satisfies `pleases`.
    pub async fn until(&self, uid: &str, what: &str, pleases: impl Fn(&Pod) -> bool) -> anyhow::Result<Pod> {
        let mut changed = self.memory.changed.subscribe();
        let wait = async {
            loop {
                let pod = self.memory.pod(uid);
                if pleases(&pod) {
                    return pod;
                }
                if changed.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };
        match tokio::time::timeout(Duration::from_secs(60), wait).await {
            Ok(pod) => Ok(pod),
            Err(_) => bail!(
                "no {what} in 60 s: {:#?} {:#?}",
                self.memory.pod(uid).status,
                self.memory.events.lock()
            ),
        }
    }

    /// Deletes a pod and waits until the kubelet has cleaned it up.
    pub async fn delete(&self, uid: &str, grace: i64) -> anyhow::Result<()> {
        let mut pod = self.memory.pod(uid);
        pod.metadata.deletion_timestamp = Some(api::meta::Time(jiff::Timestamp::now()));
        pod.metadata.deletion_grace_period_seconds = Some(grace);
        self.apply(pod.clone());
        let mut changed = self.memory.changed.subscribe();
        let deleted = async {
            while !self.memory.deleted.lock().iter().any(|deleted| deleted == uid) {
                if changed.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };
        let limit = Duration::from_secs(60);
        if tokio::time::timeout(limit, deleted).await.is_err() {
            bail!(
                "not deleted: {:#?} {:#?}",
                self.memory.pod(uid).status,
                self.memory.events.lock()
            );
        }
        self.pods.handle_deletion(&pod);
        let wait = Wait::at_most(limit).every(Duration::from_millis(20));
        while self.pods.uids().contains(uid) {
            // A worker's errors cause no events, but are on this page.
            let tasks = daemon::tasks::debug_page();
            let failure = format!(
                "the worker of {uid} did not end:\n{tasks}{:#?}",
                self.memory.events.lock()
            );
            wait.pause(&failure).await;
        }
        Ok(())
    }
}

impl Drop for TestKubelet {
    fn drop(&mut self) {
        self.stop.cancel();
        let root = self.deps.cgroups.kubepods();
        let parent = root.parent().unwrap_or(&root).to_path_buf();
        let _ = self.deps.cgroups.remove(&parent);
    }
}
