//! `keelson local up`: creates whatever is missing of a cluster, starts its daemons, and waits until it is ready.

use std::collections::BTreeSet;
use std::fs;
use std::future::Future;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use serde_json::{Value, json};
use time::OffsetDateTime;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::cluster::{Component, LocalCluster, LocalNode, MAX_CONTROL_PLANES, MAX_NODES};
use super::process::{self, RunningDaemon};
use super::{daemons, egress, enter, network};
use crate::cluster::api::ApiClient;
use crate::cluster::load_balancing;
use crate::pki;
use crate::system::containerd_config::cni_links;
use crate::system::host::{self, RuntimeSupport};
use crate::system::output::{self, Progress};
use crate::system::runtime;

/// Required system binaries, with the Debian package of each.
const REQUIRED_BINARIES: [(&str, &str); 5] = [
    ("ip", "iproute2"),
    ("nft", "nftables"),
    ("containerd", "containerd"),
    ("ctr", "containerd"),
    ("runc", "runc"),
];
/// The interval between readiness checks.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub struct UpOptions {
    pub dir: PathBuf,
    /// For an existing cluster, this must match its node count.
    pub nodes: Option<u8>,
    pub control_planes: Option<u8>,
    /// Whether the nodes get no egress. An existing cluster keeps its setting.
    pub isolated: bool,
    /// An existing cluster keeps its setting.
    pub disabled: BTreeSet<Component>,
    pub timeout: Duration,
}

/// Brings the cluster up. Idempotent.
pub async fn up(options: UpOptions) -> Result<()> {
    let progress = Progress::start();
    check_host()?;
    let is_new = LocalCluster::load(&options.dir)?.is_none();
    let cluster = Arc::new(load_or_create(&options)?);
    let shape = &cluster.shape;
    progress.step(format_args!(
        "cluster {} in {}: {} node(s), {} control plane(s)",
        cluster.id,
        cluster.dir.display(),
        shape.nodes,
        shape.control_planes
    ));
    create_directories(&cluster)?;
    pki::ensure_cluster(&cluster.pki(), &cluster.credentials(), OffsetDateTime::now_utc())?;
    progress.step(format_args!("certificates and network {} are ready", shape.network));
    let images = Arc::new(write_pause_image(&cluster)?);
    let mut support = RuntimeSupport::detect(&cluster.dir)?;
    if !shape.has(Component::PodNetwork) {
        for node in cluster.nodes() {
            copy_cni_plugins(&support.plugins, &node).context("cannot copy the CNI plugins")?;
        }
        support.plugins = cni_links::SHARED_DIR.into();
    }
    let up = Arc::new(ClusterStartup {
        api: cluster.api()?,
        support,
        deadline: Instant::now() + options.timeout,
        cluster,
        images,
        progress,
    });
    up.clone().start_everything().await?;
    if up.cluster.shape.has(Component::PodNetwork) {
        up.wait_for_nodes().await?;
        up.progress.step("every node is ready");
    } else {
        up.reserve_dns_service().await?;
        up.progress
            .step("the nodes become ready once a pod network is installed");
    }
    if is_new && up.cluster.shape.has(Component::LoadBalancer) {
        up.configure_load_balancer_pool().await?;
    }
    output::line(format_args!("export KUBECONFIG={}", up.cluster.kubeconfig().display()));
    Ok(())
}

fn check_host() -> Result<()> {
    ensure!(nix::unistd::geteuid().is_root(), "keelson local up must be run as root");
    for (program, package) in REQUIRED_BINARIES {
        ensure!(
            host::find_program(program).is_some(),
            "{program} not found; install the package {package}"
        );
    }
    for (program, _) in daemons::CONTROL_PLANE_DAEMONS.iter().chain(&daemons::NODE_DAEMONS) {
        host::sibling_binary(program)?;
    }
    Ok(())
}

/// Loads or creates the cluster and sets up its network, which marks this host as in use.
fn load_or_create(options: &UpOptions) -> Result<LocalCluster> {
    if let Some(cluster) = LocalCluster::load(&options.dir)? {
        let shape = &cluster.shape;
        let as_asked = options.nodes.is_none_or(|nodes| nodes == shape.nodes)
            && options
                .control_planes
                .is_none_or(|control_planes| control_planes == shape.control_planes);
        ensure!(
            as_asked,
            "{} already has a cluster with {} node(s) and {} control plane(s); run `keelson local down` first to change its size",
            options.dir.display(),
            shape.nodes,
            shape.control_planes
        );
        ensure!(
            shape.isolated || !options.isolated,
            "{} already has a cluster with outbound access; run `keelson local down` first to make it --isolated",
            options.dir.display()
        );
        ensure!(
            options.disabled.is_empty() || options.disabled == shape.disabled,
            "{} already has a cluster with other components; run `keelson local down` first to change --disable",
            options.dir.display()
        );
        // The network does not survive a reboot.
        let _lock = network::lock()?;
        set_up_network(&cluster)?;
        return Ok(cluster);
    }
    let (nodes, control_planes) = (options.nodes.unwrap_or(1), options.control_planes.unwrap_or(1));
    ensure!(
        (1..=MAX_NODES).contains(&nodes),
        "--nodes must be between 1 and {MAX_NODES}"
    );
    ensure!(
        (1..=MAX_CONTROL_PLANES.min(nodes)).contains(&control_planes),
        "--control-planes must be between 1 and {MAX_CONTROL_PLANES}, and at most --nodes"
    );
    let mut cluster = LocalCluster::create(&options.dir, nodes, control_planes)?;
    let _lock = network::lock()?;
    let seed = u8::from_str_radix(&cluster.id[..2], 16).unwrap_or_default();
    cluster.shape.network = network::choose_subnet(seed)?;
    cluster.shape.isolated = options.isolated;
    cluster.shape.disabled.clone_from(&options.disabled);
    cluster.save()?;
    set_up_network(&cluster)?;
    Ok(cluster)
}

fn set_up_network(cluster: &LocalCluster) -> Result<()> {
    network::ensure(cluster)?;
    match cluster.shape.isolated {
        true => Ok(()),
        false => egress::enable(cluster)
            .context("cannot set up outbound network access for the nodes (use --isolated to run without it)"),
    }
}

fn create_directories(cluster: &LocalCluster) -> Result<()> {
    let make = |path: &Path| fs::create_dir_all(path).with_context(|| format!("cannot create {}", path.display()));
    for node in cluster.nodes() {
        for inside in ["etc/cni/net.d", "log", "run", "var/lib", "var/log/pods"] {
            make(&node.path(inside))?;
        }
        for (host, own) in enter::PRIVATE_DIRS {
            make(Path::new(host))?;
            make(&node.path(own))?;
        }
    }
    make(&cluster.dir.join("images"))
}

/// Copies, not links: the node's directory may hide the host's, and add-ons overwrite plugins.
fn copy_cni_plugins(packaged: &Path, node: &LocalNode) -> std::io::Result<()> {
    let own = node.path(cni_links::SHARED_DIR.trim_start_matches('/'));
    fs::create_dir_all(&own)?;
    for plugin in fs::read_dir(packaged)? {
        let plugin = plugin?;
        let copy = own.join(plugin.file_name());
        if plugin.path().is_file() && !copy.exists() {
            fs::copy(plugin.path(), copy)?;
        }
    }
    Ok(())
}

/// Writes the pause image archive that every node imports.
fn write_pause_image(cluster: &LocalCluster) -> Result<PathBuf> {
    let path = cluster.dir.join("images/pause.tar");
    let kubelet = host::sibling_binary("kubelet")?;
    host::run(
        &kubelet.to_string_lossy(),
        &["--write-pause-image", &path.to_string_lossy()],
    )?;
    Ok(path)
}

/// State shared by the startup steps.
struct ClusterStartup {
    cluster: Arc<LocalCluster>,
    support: RuntimeSupport,
    /// The archive of the pause image.
    images: Arc<PathBuf>,
    /// With administrator credentials.
    api: ApiClient,
    progress: Progress,
    deadline: Instant,
}

impl ClusterStartup {
    /// Starts all stopped daemons concurrently and waits until each is ready.
    async fn start_everything(self: Arc<Self>) -> Result<()> {
        let mut steps = JoinSet::new();
        for node in self.cluster.nodes() {
            for (name, address) in daemons::for_node(&node) {
                if name != "kubelet" {
                    steps.spawn(self.clone().start_daemon(node.clone(), name, address));
                }
            }
            steps.spawn(self.clone().start_runtime_and_kubelet(node));
        }
        while let Some(step) = steps.join_next().await {
            step.context("a startup task panicked")??;
        }
        Ok(())
    }

    async fn start_runtime_and_kubelet(self: Arc<Self>, node: LocalNode) -> Result<()> {
        let daemon = daemons::prepare_runtime(&node, &self.support)?;
        let mut running = process::ensure(&self.cluster, &node, &daemon).await?;
        let fresh = running.fresh;
        self.while_running(&node, &mut running, runtime::wait_for_socket(&node.runtime_socket()))
            .await?;
        self.report(&node, &running);
        if fresh {
            let socket = node.runtime_socket();
            let import = runtime::import(&socket, &self.images, self.support.snapshotter);
            self.while_running(&node, &mut running, import)
                .await?
                .with_context(|| node.name.clone())?;
        }
        let kubelet = daemons::for_node(&node)
            .into_iter()
            .find(|(name, _)| *name == "kubelet")
            .context("the node has no kubelet")?;
        self.start_daemon(node, kubelet.0, kubelet.1).await
    }

    async fn start_daemon(self: Arc<Self>, node: LocalNode, name: &'static str, address: SocketAddr) -> Result<()> {
        let daemon = daemons::prepare(&self.cluster, &node, name)?;
        let mut running = process::ensure(&self.cluster, &node, &daemon).await?;
        let ready = self.retry_until_deadline(|| async { self.api.at_daemon(address).read("/readyz").await.map(drop) });
        self.while_running(&node, &mut running, ready)
            .await?
            .with_context(|| format!("{}: {name} is not ready", node.name))?;
        self.report(&node, &running);
        Ok(())
    }

    fn report(&self, node: &LocalNode, running: &RunningDaemon) {
        let how = if running.fresh {
            "is ready"
        } else {
            "is already running"
        };
        self.progress
            .step(format_args!("{}: {} {how}", node.name, running.name));
    }

    /// Runs `work`, but fails with the daemon's log tail as soon as the daemon exits.
    async fn while_running<T>(
        &self,
        node: &LocalNode,
        running: &mut RunningDaemon,
        work: impl Future<Output = T>,
    ) -> Result<T> {
        let ended = async {
            loop {
                if let Some(report) = running.exit_report() {
                    return report;
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            result = work => Ok(result),
            report = ended => bail!("{}: {report}", node.name),
        }
    }

    /// Retries until success, or returns the last error at the deadline.
    async fn retry_until_deadline<F: Future<Output = Result<()>>>(&self, mut attempt: impl FnMut() -> F) -> Result<()> {
        loop {
            let Err(error) = attempt().await else { return Ok(()) };
            if Instant::now() > self.deadline {
                return Err(error);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Configures the LoadBalancer address pool. Only done for a new cluster, so that removing the pool sticks.
    async fn configure_load_balancer_pool(&self) -> Result<()> {
        load_balancing::set(
            &self.api,
            load_balancing::SERVICES_KEY,
            &self.cluster.service_addresses(),
        )
        .await
    }

    /// A pod network that handles cluster IPs would reject DNS queries, because the Service has no endpoints.
    async fn reserve_dns_service(&self) -> Result<()> {
        let path = "/api/v1/namespaces/kube-system/services/kube-dns";
        let patch = json!({"metadata": {"labels": {"service.kubernetes.io/service-proxy-name": "keelson"}}});
        self.retry_until_deadline(|| async { self.api.patch(path, &patch).await.map(drop) })
            .await
    }

    async fn wait_for_nodes(&self) -> Result<()> {
        let nodes = self.cluster.nodes();
        self.retry_until_deadline(|| async {
            let list = self.api.get("/api/v1/nodes").await?;
            match nodes.iter().find_map(|node| why_not_ready(&list, &node.name)) {
                None => Ok(()),
                Some(reason) => Err(anyhow!(reason)),
            }
        })
        .await
        .context("timed out waiting for the nodes to become ready")
    }
}

/// Why the node `name` in a node list is not ready; `None` if it is.
pub fn why_not_ready(list: &Value, name: &str) -> Option<String> {
    let Some(node) = list["items"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|node| node["metadata"]["name"] == name)
    else {
        return Some(format!("{name} has not registered"));
    };
    let conditions = node["status"]["conditions"].as_array().into_iter().flatten();
    match conditions.into_iter().find(|condition| condition["type"] == "Ready") {
        Some(ready) if ready["status"] == "True" => None,
        Some(ready) => Some(format!("{name}: {}", ready["message"].as_str().unwrap_or("not ready"))),
        None => Some(format!("{name} has not reported a Ready condition")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_why_a_node_is_not_ready() {
        let list = json!({ "items": [
            { "metadata": { "name": "a" }, "status": { "conditions": [{ "type": "Ready", "status": "True" }] } },
            { "metadata": { "name": "b" }, "status": { "conditions": [{ "type": "Ready", "status": "False", "message": "no network" }] } },
            { "metadata": { "name": "c" }, "status": {} },
        ] });
        assert_eq!(why_not_ready(&list, "a"), None);
        assert_eq!(why_not_ready(&list, "b").as_deref(), Some("b: no network"));
        assert_eq!(
            why_not_ready(&list, "c").as_deref(),
            Some("c has not reported a Ready condition")
        );
        assert_eq!(why_not_ready(&list, "d").as_deref(), Some("d has not registered"));
    }
}
