//! `keelson local up`: creates whatever is missing of a cluster, starts its daemons, and waits until it is ready.

use std::collections::BTreeSet;
use std::fs;
use std::future::Future;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use api::Object as _;
use api::core::v1::Node;
use keelson_host::cluster::api::ApiClient;
use keelson_host::cluster::{config_objects, volume_backups};
use keelson_host::config::ClusterConfig;
use keelson_host::config::nodes::NodeSettings;
use keelson_host::pki;
use keelson_host::system::containerd_config::cni_links;
use keelson_host::system::host::{self, RuntimeSupport};
use keelson_host::system::output::{self, Progress};
use keelson_host::system::runtime;
use time::OffsetDateTime;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::cluster::{Component, LocalCluster, LocalNode, MAX_CONTROL_PLANES, MAX_NODES};
use super::daemons::LocalNodeFiles;
use super::process::{self, RunningDaemon};
use super::{config, daemons, egress, enter, network};

/// Required system binaries, with the Debian package of each.
const REQUIRED_BINARIES: [(&str, &str); 5] = [
    ("ip", "iproute2"),
    ("nft", "nftables"),
    ("containerd", "containerd"),
    ("ctr", "containerd"),
    ("runc", "runc"),
];
/// Exists until a new cluster has the objects of its configuration.
const UNCONFIGURED_FILE: &str = "unconfigured";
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
    pub config: Option<ClusterConfig>,
    pub timeout: Duration,
}

/// Brings the cluster up. Idempotent.
pub async fn up(options: UpOptions) -> Result<()> {
    let progress = Progress::start();
    check_host()?;
    let cluster = Arc::new(load_or_create(&options)?);
    let shape = &cluster.shape;
    progress.step(format_args!(
        "cluster {} in {}: {} node(s), {} control plane(s)",
        cluster.id,
        cluster.dir.display(),
        shape.nodes,
        shape.control_planes
    ));
    options
        .config
        .iter()
        .flat_map(config::differences)
        .for_each(|text| progress.step(text));
    create_directories(&cluster)?;
    for node in cluster.nodes() {
        LocalNodeFiles::new(&cluster, &node).write()?;
    }
    pki::ensure_cluster(&cluster.pki(), &cluster.credentials(), OffsetDateTime::now_utc())?;
    progress.step(format_args!("certificates and network {} are ready", shape.network));
    let images = Arc::new(write_pause_image(&cluster)?);
    let mut support = RuntimeSupport::detect(&cluster.dir)?;
    if !cluster.config.components.pod_network {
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
    if up.cluster.config.components.pod_network {
        up.wait_for_nodes().await?;
        up.progress.step("every node is ready");
    } else {
        up.progress
            .step("the nodes become ready once a pod network is installed");
    }
    up.create_objects().await?;
    if let Some(node) = daemons::agent_node(&up.cluster) {
        process::ensure(&up.cluster, &node, &daemons::agent(&up.cluster)?).await?;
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
        ensure!(
            options.config.is_none() || options.config == shape.config,
            "{} already has a cluster with another configuration; run `keelson local down` first to change it",
            options.dir.display()
        );
        // The network does not survive a reboot.
        let _lock = network::lock()?;
        set_up_network(&cluster)?;
        return Ok(cluster);
    }
    let listed = options.config.as_ref().map(config::size).transpose()?.flatten();
    ensure!(
        listed.is_none() || options.nodes.or(options.control_planes).is_none(),
        "the file lists the hosts; remove them, or --nodes and --control-planes"
    );
    let (nodes, control_planes) = listed.unwrap_or((options.nodes.unwrap_or(1), options.control_planes.unwrap_or(1)));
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
    cluster.shape.config.clone_from(&options.config);
    let cluster = LocalCluster::new(cluster.dir, cluster.shape);
    cluster.save()?;
    pki::write_private(&cluster.dir.join(UNCONFIGURED_FILE), b"")?;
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
        for inside in [
            "etc/cni/net.d",
            "log",
            "run",
            "var/lib/keelson-gateway",
            "var/log/kube-apiserver",
            "var/log/pods",
        ] {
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
        let daemon = daemons::prepare_runtime(&self.cluster, &node, &self.support)?;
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
        let daemon = LocalNodeFiles::new(&self.cluster, &node).daemon(name)?;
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

    /// Done once, so that later changes with kubectl stay.
    async fn create_objects(&self) -> Result<()> {
        let marker = self.cluster.dir.join(UNCONFIGURED_FILE);
        if !marker.exists() {
            return Ok(());
        }
        let config = &self.cluster.config;
        self.retry_until_deadline(|| async {
            if config.components.dns {
                self.api.get("/api/v1/namespaces/kube-system/services/kube-dns").await?;
            }
            for host in &config.hosts {
                self.api.get(&format!("/api/v1/nodes/{}", host.name)).await?;
                let settings = NodeSettings::new(config, &host.name, host.is_control_plane());
                config_objects::update_node(&self.api, &host.name, &NodeSettings::default(), &settings).await?;
            }
            volume_backups::create_directory(config)?;
            volume_backups::publish(&self.api, config, &self.cluster.dir.join("volume-backups.key")).await?;
            config_objects::update(&self.api, &ClusterConfig::default(), config).await
        })
        .await?;
        Ok(fs::remove_file(marker)?)
    }

    async fn wait_for_nodes(&self) -> Result<()> {
        let nodes = self.cluster.nodes();
        self.retry_until_deadline(|| async {
            let list = self.api.list_objects::<Node>("/api/v1/nodes").await?;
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
pub fn why_not_ready(list: &[Node], name: &str) -> Option<String> {
    let Some(node) = list.iter().find(|node| node.name() == name) else {
        return Some(format!("{name} has not registered"));
    };
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    match conditions.find(|condition| condition.type_ == "Ready") {
        Some(ready) if ready.status == "True" => None,
        Some(ready) => Some(format!("{name}: {}", ready.message.as_deref().unwrap_or("not ready"))),
        None => Some(format!("{name} has not reported a Ready condition")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn reports_why_a_node_is_not_ready() {
        let list = [
            json!({"metadata": {"name": "a"}, "status": {"conditions": [{"type": "Ready", "status": "True"}]}}),
            json!({"metadata": {"name": "b"}, "status": {"conditions": [{"type": "Ready", "status": "False", "message": "no network"}]}}),
            json!({"metadata": {"name": "c"}, "status": {}}),
        ];
        let list = list.map(|node| Node::from_value(node).unwrap());
        assert_eq!(why_not_ready(&list, "a"), None);
        assert_eq!(why_not_ready(&list, "b").as_deref(), Some("b: no network"));
        assert_eq!(
            why_not_ready(&list, "c").as_deref(),
            Some("c has not reported a Ready condition")
        );
        assert_eq!(why_not_ready(&list, "d").as_deref(), Some("d has not registered"));
    }
}
