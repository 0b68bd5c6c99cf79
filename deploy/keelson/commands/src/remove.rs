//! `keelson node remove`.

use std::time::Duration;

use anyhow::{Result, ensure};
use keelson_host::cluster::api::ApiClient;
use keelson_host::cluster::kubeconfig::KubeconfigFlags;
use keelson_host::cluster::{nodes, removal};
use keelson_host::pki::node_name;
use keelson_host::system::{block_on, output};

use crate::backup::{configured, record};
use crate::member::MembershipClient;
use crate::setup::load_node_list;
use crate::volume::node_removal;

#[derive(clap::Args)]
pub struct RemoveArguments {
    /// Name of the node.
    #[arg(value_parser = node_name)]
    name: String,
    /// For a lost host: do not wait for its pods to be evicted. Implies --abandon-volumes.
    #[arg(long)]
    force: bool,
    /// Continue even if it has volumes that no other node can use.
    #[arg(long)]
    abandon_volumes: bool,
    /// First move its volumes of the default StorageClass to this node, one pod at a time.
    #[arg(long, value_name = "NODE", value_parser = node_name, conflicts_with = "force")]
    move_volumes_to: Option<String>,
    /// List those volumes and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// How long to wait for its pods to be evicted.
    #[arg(long, default_value = "5m", value_name = "DURATION", value_parser = duration)]
    timeout: Duration,
    #[command(flatten)]
    access: KubeconfigFlags,
}

fn duration(text: &str) -> Result<Duration, String> {
    time_formats::duration::parse(text).ok_or_else(|| time_formats::duration::expected(text))
}

pub fn run(arguments: &RemoveArguments) -> Result<()> {
    match arguments.access.workstation_client()? {
        Some(api) => block_on(remove_worker(&api, arguments))?,
        None => remove_on_control_plane(arguments),
    }
}

async fn remove_worker(api: &ApiClient, arguments: &RemoveArguments) -> Result<()> {
    let name = &arguments.name;
    let cluster_nodes = nodes::list(api).await?;
    // Only an API server's certificate may change the Raft membership, and a member that is left behind counts towards
    // quorum.
    ensure!(
        !cluster_nodes
            .iter()
            .any(|node| node.name == *name && node.control_plane),
        "{name} is a control plane node; run this command on another control plane node, without --kubeconfig and --context"
    );
    release_volumes(api, arguments).await?;
    if arguments.dry_run {
        return removal::ensure_known(api, name).await;
    }
    report(
        name,
        removal::remove(api, name, arguments.force, arguments.timeout).await?,
    )
}

fn remove_on_control_plane(arguments: &RemoveArguments) -> Result<()> {
    let name = &arguments.name;
    let mut node_list = load_node_list()?;
    let is_own = node_list.local_node().is_some_and(|own| own.name == *name);
    ensure!(
        !is_own,
        "{name} is this node; use `keelson reset` to remove it from the cluster"
    );
    let api = node_list.api()?;
    block_on(release_volumes(&api, arguments))??;
    if arguments.dry_run {
        return block_on(removal::ensure_known(&api, name))?;
    }
    let cluster_nodes = block_on(async { nodes::list(&node_list.api()?).await })??;
    let server = cluster_nodes
        .iter()
        .find(|node| node.name == *name && node.control_plane);
    let was_node =
        block_on(async { removal::remove(&node_list.api()?, name, arguments.force, arguments.timeout).await })??;
    if let Some(server) = server {
        node_list.merge_cluster_nodes(&cluster_nodes);
        let servers = MembershipClient::at(node_list.servers())?;
        block_on(servers.remove_at(&server.server()))??;
    }
    let was_listed = node_list.remove(name)?;
    report(name, was_node || was_listed)?;
    let record = block_on(async { record::read(&node_list.api()?).await })?;
    if matches!(record, Ok(Some(record)) if record.machine == *name) && !configured::is_set() {
        output::line(format_args!(
            "{name} was taking the cluster's daily backups; to continue them, set `backup` in the cluster configuration, or run `keelson backup enable` here with the same options"
        ));
    }
    Ok(())
}

/// Moves the volumes that only this node can use, or checks that they may be abandoned.
async fn release_volumes(api: &ApiClient, arguments: &RemoveArguments) -> Result<()> {
    let name = &arguments.name;
    let may_abandon = arguments.abandon_volumes || arguments.force;
    match &arguments.move_volumes_to {
        Some(target) => node_removal::move_away(api, name, target, may_abandon, arguments.dry_run).await,
        None => node_removal::check_removal(api, name, may_abandon).await,
    }
}

fn report(name: &str, was_found: bool) -> Result<()> {
    ensure!(was_found, "node {name} not found; see `kubectl get nodes`");
    output::line(format_args!(
        "removed {name} from the cluster; run `keelson reset` on it to clean up"
    ));
    Ok(())
}
