//! Checks that a daemon is healthy after a restart.

use std::net::SocketAddr;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
use api::Object;
use api::coordination::v1::Lease;
use api::core::v1::Node;
use jiff::Timestamp;
use keelson_api::component::UpgradeComponent;
use keelson_host::cluster::api::ApiClient;
use keelson_host::cluster::nodes;
use keelson_host::node::bundle::NodeDescription;
use keelson_host::node::{self, agent};
use keelson_host::system::{block_on, host};
use semver::Version;

use super::installed::{InstalledComponent, UnitStatus};

/// How long a daemon may take to become healthy.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(120);
/// How long it must then stay healthy, because some failures appear only under load.
const STABILITY_PERIOD: Duration = Duration::from_secs(5);
const AGENT_RESTART_TIMEOUT: Duration = Duration::from_secs(30);
const API_PORT: u16 = 6443;
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Waits until a daemon that was started after `start` is healthy.
///
/// # Errors
///
/// If it crashes or stays unhealthy.
pub fn wait_until_healthy(
    component: UpgradeComponent,
    installed: &InstalledComponent,
    node: &NodeDescription,
    start: Timestamp,
) -> Result<()> {
    let restarts = UnitStatus::read(component)?.restarts;
    let begin = Instant::now();
    let mut well_since = None;
    loop {
        let unit = UnitStatus::read(component)?;
        if unit.restarts > restarts {
            bail!("the daemon exited and was restarted (see `journalctl -u {component}`)");
        }
        match check_health(component, &unit, installed, node, start) {
            Ok(()) if well_since.get_or_insert_with(Instant::now).elapsed() >= STABILITY_PERIOD => return Ok(()),
            Ok(()) => {}
            Err(error) if begin.elapsed() > HEALTH_TIMEOUT => return Err(error),
            Err(_) => well_since = None,
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// The agent's unit, if it runs `program`.
pub fn running_agent(program: &Path) -> Option<UnitStatus> {
    UnitStatus::of_unit(agent::UNIT)
        .ok()
        .filter(|unit| unit.is_active && unit.runs_binary(program))
}

/// Fails if the agent does not stay up with its new binary. It restarts by itself, because a restart from outside could
/// interrupt a change of the node's files.
pub fn wait_for_agent(before: &UnitStatus, program: &Path) -> Result<()> {
    let begin = Instant::now();
    let mut since = (before.pid, begin);
    while begin.elapsed() < HEALTH_TIMEOUT {
        thread::sleep(POLL_INTERVAL);
        // systemctl can fail while systemd reloads.
        let Ok(unit) = UnitStatus::of_unit(agent::UNIT) else {
            continue;
        };
        if unit.pid != since.0 {
            since = (unit.pid, Instant::now());
        }
        // The old process may be waiting for the Lease that this upgrade holds, which says nothing about the new one.
        let is_still_old = unit.pid == before.pid && begin.elapsed() > AGENT_RESTART_TIMEOUT;
        if is_still_old || (since.1.elapsed() >= STABILITY_PERIOD && unit.runs_binary(program)) {
            return Ok(());
        }
    }
    bail!("keelson-agent does not stay up (see `journalctl -u keelson-config`)")
}

/// After a rollback. systemd does not restart an agent that has exited as if it lacked the command.
pub fn revive_agent() {
    if UnitStatus::of_unit(agent::UNIT).is_ok_and(|unit| unit.is_enabled && !unit.is_active) {
        let _ = host::run("systemctl", &["start", "--no-block", agent::UNIT]);
    }
}

fn check_health(
    component: UpgradeComponent,
    unit: &UnitStatus,
    installed: &InstalledComponent,
    node: &NodeDescription,
    start: Timestamp,
) -> Result<()> {
    if !unit.is_active || !unit.runs_binary(&installed.program) {
        return Err(anyhow!("the daemon is not running (see `journalctl -u {component}`)"));
    }
    let api = node::client_as("kubelet")?;
    match component {
        UpgradeComponent::KubeApiserver => block_on(api.at(SocketAddr::new(node.address, API_PORT)).read("/readyz"))?
            .map(drop)
            .context("/readyz"),
        UpgradeComponent::Kubelet => block_on(check_node(&api, &node.name, start))?,
        _ => Ok(()),
    }
}

/// Fails unless this node's kubelet has reported since `start` and the node is ready.
async fn check_node(api: &ApiClient, name: &str, start: Timestamp) -> Result<()> {
    let lease = api
        .get(&format!(
            "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/{name}"
        ))
        .await?;
    let node = api.get(&format!("/api/v1/nodes/{name}")).await?;
    check_node_status(&Lease::from_value(lease)?, &Node::from_value(node)?, start)
}

/// The API servers on other nodes, with their versions. Unreachable ones are skipped, since they run nothing that could
/// be too old.
pub async fn other_servers(node: &NodeDescription) -> Result<Vec<(String, Version)>> {
    let api = node::client_as("kubelet")?;
    let mut versions = Vec::new();
    for address in nodes::servers(&api.get(nodes::API_ENDPOINTS_PATH).await?) {
        let server = SocketAddr::new(address, API_PORT).to_string();
        if address != node.address
            && let Ok(git_version) = api.at(&server).git_version().await
        {
            versions.extend(keelson_version(&git_version).map(|version| (server, version)));
        }
    }
    Ok(versions)
}

fn check_node_status(lease: &Lease, node: &Node, start: Timestamp) -> Result<()> {
    let renewed = lease.spec.as_ref().and_then(|spec| spec.renew_time.as_ref());
    if renewed.is_none_or(|renewed| renewed.0 < start) {
        return Err(anyhow!("the kubelet has not reported its status yet"));
    }
    let conditions = node.status.as_ref().and_then(|status| status.conditions.as_deref());
    match conditions
        .unwrap_or_default()
        .iter()
        .find(|condition| condition.type_ == "Ready")
    {
        Some(ready) if ready.status == "True" => Ok(()),
        Some(ready) => Err(anyhow!(
            "the node is not ready: {}",
            ready.message.as_deref().unwrap_or_default()
        )),
        None => Err(anyhow!("the node is not ready")),
    }
}

/// The Keelson version in an API server's version: `v1.35.0+keelson-0.1.0`.
fn keelson_version(git_version: &str) -> Option<Version> {
    git_version.split_once("+keelson-")?.1.parse().ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn node_is_ready_only_after_the_new_kubelet_reports() {
        let start: Timestamp = "2026-01-01T10:00:00Z".parse().expect("a time");
        let lease = |time: &str| Lease::from_value(json!({"spec": {"renewTime": time}})).expect("a Lease");
        let node = |ready: &str| {
            let condition = json!({"type": "Ready", "status": ready, "message": "no runtime"});
            Node::from_value(json!({"status": {"conditions": [condition]}})).expect("a Node")
        };
        for (renewed, ready, expected_error) in [
            ("2026-01-01T10:00:00.250000Z", "True", None),
            ("2026-01-01T09:59:59.900000Z", "True", Some("not reported")),
            ("2026-01-01T10:00:01.000000Z", "False", Some("no runtime")),
        ] {
            let judged = check_node_status(&lease(renewed), &node(ready), start).map_err(|error| error.to_string());
            match expected_error {
                None => assert_eq!(judged, Ok(())),
                Some(expected_error) => assert!(
                    judged.is_err_and(|error| error.contains(expected_error)),
                    "{expected_error}"
                ),
            }
        }
        assert!(check_node_status(&lease("2026-01-01T10:00:01.000000Z"), &Node::default(), start).is_err());
    }

    #[test]
    fn keelson_version_is_parsed_from_git_version() {
        assert_eq!(keelson_version("v1.35.0+keelson-0.2.1"), Some(Version::new(0, 2, 1)));
        assert_eq!(keelson_version("v1.35.0"), None);
    }
}
