//! `keelson local status`: the state of the daemons and nodes.

use std::path::Path;

use anyhow::{Result, bail};
use keelson_host::cluster::api::ApiClient;
use keelson_host::cluster::nodes;
use keelson_host::system::output;

use super::cluster::{LocalCluster, LocalNode};
use super::{daemons, network, process, up};

/// Prints a line for each daemon and node; fails if any is unhealthy.
pub async fn status(dir: &Path) -> Result<()> {
    let cluster = LocalCluster::existing(dir)?;
    network::require_bridge(&cluster)?;
    let api = cluster.api()?;
    let mut failed = 0;
    output::line(format_args!(
        "{:<10} {:<24} {:>8}  {}",
        "NODE", "DAEMON", "PID", "STATE"
    ));
    let agent_node = daemons::agent_node(&cluster).map(|node| node.name);
    for node in cluster.nodes() {
        let has_agent = agent_node.as_ref() == Some(&node.name);
        for (name, state) in daemon_states(&node, has_agent, &api).await {
            let pid = process::running(&node, name).map_or("-".to_owned(), |process| process.pid().to_string());
            keelson_host::system::report::push(
                "daemons",
                serde_json::json!({"node": node.name, "name": name, "ready": state.is_ok()}),
            );
            failed += usize::from(state.is_err());
            output::line(format_args!(
                "{:<10} {name:<24} {pid:>8}  {}",
                node.name,
                state.unwrap_or_else(|e| format!("{e:#}"))
            ));
        }
    }
    match nodes::list_objects(&api).await {
        Ok(list) => {
            for node in cluster.nodes() {
                let not_ready = up::why_not_ready(&list, &node.name);
                keelson_host::system::report::push(
                    "nodes",
                    serde_json::json!({"name": node.name, "ready": not_ready.is_none()}),
                );
                failed += usize::from(not_ready.is_some());
                output::line(not_ready.unwrap_or_else(|| format!("{} is Ready", node.name)));
            }
        }
        Err(error) => output::line(format_args!("cannot get the node conditions: {error:#}")),
    }
    output::line(format_args!("export KUBECONFIG={}", cluster.kubeconfig().display()));
    if failed > 0 {
        bail!("{failed} daemon(s) or node(s) not ready; run `keelson local up` to start whatever is not running");
    }
    Ok(())
}

async fn daemon_states(node: &LocalNode, has_agent: bool, api: &ApiClient) -> Vec<(&'static str, Result<String>)> {
    let mut states = Vec::new();
    for (name, address) in daemons::for_node(node) {
        let state = match process::running(node, name) {
            None => Err(anyhow::anyhow!(
                "not running; see {}",
                process::log_file(node, name).display()
            )),
            Some(_) => api.at_daemon(address).read("/readyz").await.map(|_| "ready".to_owned()),
        };
        states.push((name, state));
    }
    for name in ["containerd"].into_iter().chain(has_agent.then_some(daemons::AGENT)) {
        let state = match process::running(node, name) {
            Some(_) => Ok("running".to_owned()),
            None => Err(anyhow::anyhow!(
                "not running; see {}",
                process::log_file(node, name).display()
            )),
        };
        states.push((name, state));
    }
    states
}
