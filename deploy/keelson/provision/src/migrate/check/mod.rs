//! `keelson migrate check`. `keelson migrate start` runs the same checks first.

mod cluster;
pub mod drains;
mod hosts;
mod restarts;
mod versions;

use anyhow::{Result, ensure};
use api::Object as _;
use api::coordination::v1::Lease;
use api::core::v1::{ConfigMap, Node, PersistentVolume, Pod};
use keelson_core::fleet::in_parallel;
use keelson_core::fleet::remote::Remote;
use keelson_host::cluster::api::ApiClient;
use keelson_host::config::file;
use keelson_host::config::{ClusterConfig, SshSettings, rules};
use keelson_host::pki;
use keelson_host::system::{block_on, output};
use migration_protocol::ApiResource;

use super::crd::Crd;
use super::host::ControlPlaneState;
use super::kubeadm::facts::KubeadmFacts;
use super::objects::{self, Consistency, Snapshot};
use super::plan::Direction;
use super::report::Report;
use super::{CheckArguments, converter};

/// What the API tells about a cluster.
struct Inventory {
    version: String,
    /// The API server's metrics, which include its feature gates.
    metrics: Result<String>,
    snapshot: Snapshot,
    versions: Vec<versions::ServedVersions>,
    nodes: Vec<Node>,
    pods: Vec<Pod>,
    volumes: Vec<PersistentVolume>,
    /// Only those in kube-system.
    config_maps: Vec<ConfigMap>,
}

impl Inventory {
    async fn read(api: &ApiClient) -> Result<Self> {
        let api = objects::connect(api).await?;
        let version = api.git_version().await?;
        ensure!(!version.is_empty(), "/version has no gitVersion");
        ensure!(!version.contains("keelson"), "this cluster already runs Keelson");
        let resources = objects::discover(&api).await?;
        output::line(format_args!(
            "reading {} resources of Kubernetes {version}",
            resources.len()
        ));
        let snapshot = Snapshot::read(&api, &resources, Consistency::Latest).await?;
        let metrics = api.read("/metrics").await;
        let mut config_maps = snapshot.typed_objects::<ConfigMap>("configmaps")?;
        config_maps.retain(|map| map.namespace() == "kube-system");
        Ok(Self {
            version,
            metrics: metrics.map(|body| String::from_utf8_lossy(&body).into_owned()),
            versions: versions::read(&api, &snapshot).await?,
            nodes: snapshot.typed_objects("nodes")?,
            pods: snapshot.typed_objects("pods")?,
            volumes: snapshot.typed_objects("persistentvolumes")?,
            config_maps,
            snapshot,
        })
    }

    fn config_map(&self, name: &str) -> Option<&ConfigMap> {
        self.config_maps.iter().find(|map| map.name() == name)
    }

    /// The checks that depend on the configuration that Keelson would run with.
    fn check_objects(&self, config: &ClusterConfig, report: &mut Report) -> Result<()> {
        let issues = converter::check(&self.snapshot, config)?;
        cluster::check_import(&issues, report);
        let definitions = self.snapshot.partial_objects::<Crd>(objects::CRDS)?;
        versions::check(&definitions, &self.versions, report)?;
        restarts::check(&self.snapshot, &self.pods, &issues, report)?;
        drains::check(config, Direction::ToKeelson, &self.pods, &self.volumes, report);
        Ok(())
    }
}

pub fn run(arguments: &CheckArguments) -> Result<()> {
    if let Some(path) = &arguments.write_config {
        ensure!(
            !path.exists(),
            "{} exists; remove it or choose another name",
            path.display()
        );
    }
    let api = arguments.kubeconfig.client()?;
    let inventory = block_on(Inventory::read(&api))??;
    let mut report = Report::ignoring(&arguments.ignore.settings);
    let mut config = cluster::check(&inventory, &mut report)?;
    cluster::check_readiness(&inventory.nodes, &[], &mut report);
    let is_kubeadm = cluster::check_installer(&inventory, &mut report);
    if arguments.ssh && is_kubeadm {
        let ssh = SshSettings {
            user: arguments.ssh_user.clone(),
            ..SshSettings::default()
        };
        let hosts = hosts::from_nodes(&inventory.nodes, api.servers())?;
        let remotes = in_parallel(&hosts, |host| Remote::for_host(host, &ssh))?;
        let facts = in_parallel(&remotes, KubeadmFacts::read)?;
        config = hosts::check(&inventory, &hosts, &remotes, &facts, &mut report)?;
        config.ssh = ssh;
    }
    inventory.check_objects(&config, &mut report)?;
    report.warn_of_unused_ignores();
    report.print();
    report.ensure_no_errors()?;
    output::line(format_args!(
        "all {} objects can be imported",
        inventory.snapshot.object_count()
    ));
    match &arguments.write_config {
        Some(path) => {
            pki::write_private(path, file::to_yaml(&config)?.as_bytes())?;
            let path = path.display();
            output::line(format_args!(
                "wrote {path}; review it, then run `keelson migrate start -f {path}`"
            ));
        }
        None if !arguments.ssh => output::line("the nodes' settings were not checked; add --ssh for that"),
        None => (),
    }
    Ok(())
}

/// Checks the cluster against the configuration that the operator has reviewed, and returns what its API serves.
pub fn before_start(
    api: &ApiClient,
    config: &ClusterConfig,
    remotes: &[Remote],
    facts: &[KubeadmFacts],
    mut report: Report,
) -> Result<Vec<ApiResource>> {
    let inventory = block_on(Inventory::read(api))??;
    cluster::check(&inventory, &mut report)?;
    let is_kubeadm = cluster::check_installer(&inventory, &mut report);
    let states = facts.iter().filter_map(|facts| facts.state.as_ref());
    let stopped = states.filter(|state| state.control_plane == Some(ControlPlaneState::Stopped));
    let stopped = Vec::from_iter(stopped.map(|state| state.node.as_str()));
    cluster::check_readiness(&inventory.nodes, &stopped, &mut report);
    hosts::check_listed(&inventory.nodes, &config.hosts, &mut report);
    if is_kubeadm && report.errors.is_empty() {
        let running = hosts::check(&inventory, &config.hosts, remotes, facts, &mut report)?;
        for problem in rules::check_change(&running, config) {
            report.error(problem.key, problem.message);
        }
        hosts::check_file_is_current(&running, config, &mut report);
        inventory.check_objects(config, &mut report)?;
    }
    report.print();
    report.ensure_no_errors()?;
    Ok(inventory.snapshot.resources())
}

/// A node that the file does not list would be left behind with a kubelet or a control plane that cannot work.
pub async fn hosts_are_listed(api: &ApiClient, config: &ClusterConfig) -> Result<()> {
    let mut report = Report::default();
    hosts::check_listed(
        &api.list_objects::<Node>("/api/v1/nodes").await?,
        &config.hosts,
        &mut report,
    );
    report.print();
    ensure!(report.errors.is_empty(), "the file does not match the cluster");
    Ok(())
}

/// Prints the pods that will restart, and the nodes that need a drain.
pub async fn before_back(api: &ApiClient, config: &ClusterConfig) -> Result<()> {
    hosts_are_listed(api, config).await?;
    let mut report = Report::default();
    let pods = api.list_objects::<Pod>("/api/v1/pods").await?;
    restarts::check_static_pods(&pods, &mut report);
    let leases = api.list_objects::<Lease>("/apis/coordination.k8s.io/v1/leases").await?;
    restarts::check_leaders(&leases, &pods, &mut report);
    let volumes = api
        .list_objects::<PersistentVolume>("/api/v1/persistentvolumes")
        .await?;
    drains::check(config, Direction::ToKubeadm, &pods, &volumes, &mut report);
    report.print();
    Ok(())
}
