//! The pods of this node, with one worker per pod that is notified of changes to its object and its containers.
//!
//! `workers` tracks the workers, and `admitted` the pods that count against the node's resources. `stage` holds a pod's
//! progress, and `decide` picks a worker's next action. The kubelet only ever writes a pod's status, or deletes the pod
//! once nothing of it is left.

mod admission;
pub mod admit;
mod admitted;
mod apply_resize;
mod conditions;
mod cpusets;
pub mod credential_providers;
mod credentials;
pub mod decide;
mod env;
#[cfg(test)]
mod fields;
#[cfg(test)]
mod growth_tests;
mod handler;
mod hooks;
mod http_get;
mod image_volumes;
pub mod interactive;
pub mod manifests;
mod mounts;
pub mod node_address;
mod own_status;
pub mod pod_files;
mod pod_level;
pub mod pod_resources;
mod pods_api;
mod probes;
mod publish;
mod qos_cgroups;
pub mod references;
mod resize;
mod restart;
mod restart_all;
mod sandboxes;
pub mod shutdown;
mod stage;
mod start;
pub mod status;
mod status_reporter;
pub mod status_writer;
mod stop;
mod storage;
mod terminate;
mod volumes;
mod worker;
mod workers;

use crate::credential_providers::CredentialProviders;
use crate::manifests::mirrors::MirrorPodManager;
use crate::node_address::SecondaryNodeIp;
use crate::pod_files::DnsSettings;
use crate::pods_api::PodsApi;
pub use admission::PodAdmitter;
pub use admitted::AdmittedPods;
use api::Object as _;
use api::core::v1::Pod;
use daemon::failure_log::FailureLog;
use daemon::health::PlanLog;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use kubelet_base::cluster::{ClusterApi, EventKind};
use kubelet_base::devices::DeviceManager;
use kubelet_base::devices::cdi::CdiRegistry;
use kubelet_base::dra::DraManager;
use kubelet_base::expansion::field::PodRuntimeInfo;
use kubelet_base::isolation::Unfinished;
use kubelet_base::metrics::Metrics;
use kubelet_base::pinning::PinningManager;
use kubelet_base::runtime::CriClient;
use kubelet_base::runtime::cgroups::CgroupManager;
use kubelet_base::runtime::images::ImagePuller;
use kubelet_base::runtime::pod_subnets::PodSubnets;
use kubelet_base::runtime::resources::ResourceList;
use kubelet_base::runtime::sandbox::format_pod;
use kubelet_base::runtime::security::SeccompConfig;
use kubelet_volumes::NodeVolumes;
use status_writer::PodStatusWriter;
use std::collections::BTreeSet;
use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
pub use stop::MIN_GRACE_SECONDS;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
pub use workers::{PodEviction, PodWorkers};

/// An always empty directory under the kubelet's root, used to mask other paths.
pub const EMPTY_DIR: &str = "empty";

/// The file in a pod's directory that is mounted as /etc/hosts.
pub const HOSTS_FILE: &str = "etc-hosts";
/// The subdirectory of a pod's directory with its containers' termination logs.
pub const TERMINATION_LOG_DIR: &str = "containers";

/// Node properties that are fixed while the kubelet runs.
#[derive(Clone, Debug, Default)]
pub struct StaticNodeInfo {
    pub name: String,
    pub ip: String,
    /// The node's address in the other family.
    pub second_ip: Option<SecondaryNodeIp>,
    /// In bytes.
    pub memory: i64,
    /// The memory limit of all pods together, if any.
    pub pods_memory: Option<u64>,
    pub allocatable: ResourceList,
    pub dns: DnsSettings,
    /// The kubelet's root directory.
    pub root: PathBuf,
    /// The parent of all pod log directories.
    pub log_root: PathBuf,
    /// Whether an OOM kill hits one process instead of the whole container.
    pub single_process_oom_kill: bool,
    /// Maximum number of processes per pod; `None` means no limit.
    pub pod_pids_limit: Option<i64>,
    pub seccomp: SeccompConfig,
    /// Whether the kernel has AppArmor.
    pub apparmor: bool,
    /// Sysctls that pods may set in addition to the safe ones.
    pub sysctls: Vec<String>,
    /// Lists the per-CPU thermal throttle directories, which are masked in containers.
    pub thermal: Option<fn() -> Vec<PathBuf>>,
    /// Lowers the longest delay of CrashLoopBackOff.
    pub max_restart_period: Option<std::time::Duration>,
    /// The size of a user namespace, if not the default.
    pub ids_per_pod: Option<u32>,
    /// The bytes of swap that pods share; zero for `NoSwap`.
    pub swap: i64,
}

/// The dependencies of a pod worker.
pub struct PodWorkerDeps {
    pub runtime: CriClient,
    pub images: Arc<ImagePuller>,
    pub volumes: Arc<NodeVolumes>,
    pub devices: Arc<DeviceManager>,
    pub claims: Arc<DraManager>,
    pub cdi: CdiRegistry,
    pub pods_api: Arc<PodsApi>,
    pub pinning: Arc<PinningManager>,
    pub credential_providers: CredentialProviders,
    pub cgroups: CgroupManager,
    pub cluster: Arc<dyn ClusterApi>,
    pub statuses: Arc<PodStatusWriter>,
    pub mirrors: Arc<MirrorPodManager>,
    pub metrics: Arc<Metrics>,
    pub node: Arc<StaticNodeInfo>,
    /// Whether the runtime's network is up.
    pub network_ready: watch::Receiver<bool>,
    pub subnets: PodSubnets,
    pub admission: PodAdmitter,
    pub synced: PlanLog,
}

impl PodWorkerDeps {
    /// Releases a terminated pod's CPUs, devices and share of the node.
    fn release(&self, uid: &str) {
        self.release_cpus_and_devices(uid);
        self.admission.admitted.remove(uid);
    }

    fn release_cpus_and_devices(&self, uid: &str) {
        self.pinning.retain_pods(|other| other != uid);
        self.devices.retain_pods(|other| other != uid);
    }

    /// Whether deleted pods may still hold resources that the scheduler regards as free.
    fn has_stale_allocations(&self) -> bool {
        let workers = &self.admission.pod_workers;
        workers.has_unconfirmed_pods.load(Ordering::Acquire)
            || self.pinning.pods().iter().any(|uid| !workers.is_active(uid))
    }

    /// The node's addresses, the primary one first.
    fn host_ips(&self) -> Vec<String> {
        node_address::node_ips(&self.node.ip, self.node.second_ip, &self.cluster.node())
    }

    /// The downward API inputs of a pod.
    fn runtime_info(&self, pod: &Pod, sandbox_ips: &[String]) -> PodRuntimeInfo {
        let host_network = pod.spec.as_ref().and_then(|spec| spec.host_network) == Some(true);
        let host_ips = self.host_ips();
        PodRuntimeInfo {
            pod_ips: if host_network {
                host_ips.clone()
            } else {
                sandbox_ips.to_vec()
            },
            host_ips,
            node_name: self.node.name.clone(),
            allocatable: self.node.allocatable.clone(),
        }
    }
}

/// Starts a worker for each new pod.
pub struct PodManager {
    pod_workers: Arc<PodWorkers>,
    deps: Arc<PodWorkerDeps>,
    /// Stops all workers without touching their pods.
    stop: CancellationToken,
}

impl PodManager {
    /// Workers are registered in `pod_workers` and exit on `stop`.
    pub fn new(pod_workers: Arc<PodWorkers>, deps: Arc<PodWorkerDeps>, stop: CancellationToken) -> Arc<Self> {
        Arc::new(Self {
            pod_workers,
            deps,
            stop,
        })
    }

    /// Handles a new or updated pod.
    pub fn update(self: &Arc<Self>, pod: Arc<Pod>) {
        let Some((updates, changed)) = self.pod_workers.update(pod.clone()) else {
            return;
        };
        self.deps.pods_api.set(&pod);
        let (pods, uid) = (self.clone(), pod.uid().to_owned());
        let failure = Arc::new(FailureLog::new("run a pod without an internal error", "delete the pod"));
        // A restarted worker finds the pod's containers just as after a kubelet restart.
        daemon::tasks::spawn_restartable("pods", format_pod(&pod), move || {
            let (pods, uid) = (pods.clone(), uid.clone());
            let worker = worker::PodWorker::new(pods.deps.clone(), updates.clone(), changed.clone());
            let updates = updates.clone();
            let failure = failure.clone();
            async move {
                let namespace = updates.borrow().pod.namespace().to_owned();
                let run: BoxFuture<'static, ()> = worker.run().boxed();
                let run = kubelet_base::isolation::in_namespace(namespace, run);
                let outcome = pods
                    .stop
                    .run_until_cancelled(AssertUnwindSafe(run).catch_unwind())
                    .await;
                if let Some(Err(panic)) = outcome {
                    let update = updates.borrow().clone();
                    let message = Unfinished::Panicked.to_string();
                    pods.deps
                        .cluster
                        .event(&update.pod, EventKind::Warning, "FailedSync", &message);
                    failure.failed(&format_args!("{}: {message}", format_pod(&update.pod)));
                    // Once the object is gone, garbage collection removes the rest without reading the spec.
                    if !update.gone {
                        std::panic::resume_unwind(panic);
                    }
                } else if outcome.is_none() {
                    return;
                }

                pods.deps.release(&uid);
                pods.deps.pods_api.remove(&uid);
                pods.pod_workers.remove(&uid);
            }
        });
    }

    /// Makes every worker check its pod's addresses when the pod network's subnets change.
    pub async fn follow_subnets(self: Arc<Self>) {
        let wake_all = || self.uids().iter().for_each(|uid| self.pod_workers.wake(uid));
        self.deps.subnets.watch(wake_all, self.stop.clone()).await;
    }

    /// Set while pods from the checkpoint have not been compared with the API server's.
    pub fn set_unconfirmed(&self, is_unconfirmed: bool) {
        self.pod_workers
            .has_unconfirmed_pods
            .store(is_unconfirmed, Ordering::Release);
    }

    /// Records that all of the node's pods have been passed to [`Self::update`].
    pub fn mark_synced(&self) {
        self.deps.pods_api.mark_synced();
    }

    /// Uids of all pods that have a worker.
    pub fn uids(&self) -> BTreeSet<String> {
        self.pod_workers.uids()
    }

    pub fn handle_deletion(&self, pod: &Pod) {
        self.pod_workers.mark_deleted(pod);
    }
}
