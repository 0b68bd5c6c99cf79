//! What only nodes of release 0.3.0 and earlier need. They read no NodeAgent, so the command acts on them over SSH.

use std::ops::ControlFlow;

use anyhow::{Context, Result};
use api::Object;
use api::core::v1::Node;
use keelson_core::fleet::in_parallel;
use keelson_core::fleet::remote::Remote;
use keelson_host::cluster::api::ApiClient;
use keelson_host::cluster::ca_rotation::published_ca_bundle;
use keelson_host::cluster::config_store::StoredConfig;
use keelson_host::cluster::lease::HELD_VARIABLE;
use keelson_host::cluster::legacy::lacks_node_agent;
use keelson_host::cluster::nodes::{self, ClusterNode};
use keelson_host::node::reboot;
use keelson_host::system::output;

use crate::operation::{self, Operation};

/// The command that brings a node up to the current stage.
const RENEW_COMMAND: &str = "keelson pki renew --due";

/// The older nodes, and the others.
pub(crate) async fn partition_older(
    api: &ApiClient,
    nodes: Vec<ClusterNode>,
) -> Result<(Vec<ClusterNode>, Vec<ClusterNode>)> {
    let objects = nodes::list_objects(api).await?;
    let is_older = |node: &ClusterNode| {
        let is_it = |object: &&Node| object.name() == node.name;
        objects.iter().find(is_it).is_some_and(lacks_node_agent)
    };
    Ok(nodes.into_iter().partition(is_older))
}

/// With `if_required`, those that need a reboot. Also checks that SSH reaches all of them.
pub(crate) async fn due_older_nodes(
    api: &ApiClient,
    older: Vec<ClusterNode>,
    ssh_user: Option<&str>,
    if_required: bool,
) -> Result<Vec<ClusterNode>> {
    let hosts = connect(api, &older, ssh_user).await?;
    let required = in_parallel(&hosts, |host| {
        Ok(!if_required || host.query(reboot::IS_REQUIRED_SCRIPT, "")?)
    })?;
    Ok(older
        .into_iter()
        .zip(required)
        .filter_map(|(node, is_due)| is_due.then_some(node))
        .collect())
}

/// `listed` has the node `name`, unless it lacks an address.
pub(crate) async fn reboot_if_older(
    api: &ApiClient,
    name: &str,
    listed: &[ClusterNode],
    ssh_user: Option<&str>,
    boot_id: &str,
) -> Result<()> {
    if nodes::get(api, name).await?.as_ref().is_some_and(lacks_node_agent) {
        for host in connect(api, listed, ssh_user).await? {
            host.run(&reboot::script(boot_id)?, "")?;
        }
    }
    Ok(())
}

async fn connect(api: &ApiClient, nodes: &[ClusterNode], ssh_user: Option<&str>) -> Result<Vec<Remote>> {
    if nodes.is_empty() {
        return Ok(Vec::new());
    }
    let config = StoredConfig::read(api).await?.unwrap_or_default().current.config;
    let ca_bundle = published_ca_bundle(api).await?;
    in_parallel(nodes, |node| {
        let remote = Remote::with_config(node, ssh_user, &config)?;
        remote.probe(false)?.ensure_is_node(&node.name, &ca_bundle)?;
        Ok(remote)
    })
}

/// Stands in for the agent of an older node. Without SSH, it ends the operation, because the node's own renewal needs the
/// rollout Lease. `answered` is the last request that this has carried out.
pub(crate) async fn update_older_node(
    api: &ApiClient,
    operation: &Operation,
    ssh_user: Option<&str>,
    answered: &mut Option<(String, String)>,
) -> Result<ControlFlow<()>> {
    let older_node = async {
        let (name, action) = operation::current_action(api, operation).await.ok()??;
        let object = nodes::get(api, &name).await.ok()??;
        let request = Some((name.clone(), action.id));
        if request == *answered || !lacks_node_agent(&object) {
            return None;
        }
        let node = nodes::list(api)
            .await
            .ok()?
            .into_iter()
            .find(|node| node.name == name)?;
        Some((node, request))
    };
    // After an error, as while an API server restarts, the next call tries again.
    let Some((node, request)) = older_node.await else {
        return Ok(ControlFlow::Continue(()));
    };
    *answered = request;
    let Some(user) = ssh_user else {
        let canceled = operation::cancel(api, operation).await?;
        operation::wait_until_ended(api, &canceled).await?;
        output::line(format_args!(
            "waiting for {}, which has an older release: run `{RENEW_COMMAND}` on it, or wait up to a day for its timer; then run this command again",
            node.name
        ));
        return Ok(ControlFlow::Break(()));
    };
    Remote::for_node(&node, user)
        .and_then(|(remote, _)| remote.show(&format!("{HELD_VARIABLE}=1 {RENEW_COMMAND}"), ""))
        .context("cannot update a node; fix the problem, then run this command again")?;
    Ok(ControlFlow::Continue(()))
}
