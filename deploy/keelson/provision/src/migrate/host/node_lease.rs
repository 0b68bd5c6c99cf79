//! Keeps a control plane node Ready while its API server is stopped. Its kubelet may know no other, and the node's
//! pods would then leave their Services.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use keelson_host::cluster::api::ApiClient;
use keelson_host::config::daemons::KUBELET;
use keelson_host::system::{block_on, host, output};
use serde_json::json;

use super::{ControlPlaneState, MigrationState, systemctl};

const UNIT: &str = "keelson-migrate-lease";
const KUBELET_KUBECONFIG: &str = "/etc/kubernetes/kubelet.conf";
const INTERVAL: Duration = Duration::from_secs(5);
/// The time that the kubelet may take to reconnect.
const HANDOVER_PERIOD: Duration = Duration::from_secs(30);

/// As a unit, so that it also covers an interruption of the command.
pub fn start_renewing(leader: IpAddr) -> Result<()> {
    let own = std::env::current_exe().context("cannot find the path of the keelson binary")?;
    // It fails if the unit is not running.
    let _ = systemctl("stop", &[UNIT]);
    let command = [
        &own.to_string_lossy(),
        "migrate",
        "step",
        "renew-lease",
        &leader.to_string(),
    ];
    host::run(
        "systemd-run",
        &[&["--quiet", "--collect", "--unit", UNIT], &command[..]].concat(),
    )
    .map(drop)
}

/// Renews the node's Lease through `leader`, as long as the kubelet runs but has no API server on this host.
pub fn renew(node: &str, leader: IpAddr) -> Result<()> {
    let path = format!("/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/{node}");
    let api = ApiClient::from_kubeconfig(KUBELET_KUBECONFIG.as_ref())?.at(SocketAddr::new(leader, 6443));
    let mut last_stopped = Instant::now();
    let mut was_failing = false;
    while last_stopped.elapsed() < HANDOVER_PERIOD {
        if MigrationState::load()?.and_then(|state| state.control_plane) == Some(ControlPlaneState::Stopped) {
            last_stopped = Instant::now();
        }
        if systemctl("is-active", &[KUBELET]).is_ok() {
            let patch = json!({"spec": {"renewTime": format!("{:.6}", jiff::Timestamp::now())}});
            let renewed = block_on(api.patch(&path, &patch))?;
            if let (Err(error), false) = (&renewed, was_failing) {
                output::line(format_args!("cannot renew the node's Lease; retrying: {error:#}"));
            }
            was_failing = renewed.is_err();
        }
        std::thread::sleep(INTERVAL);
    }
    Ok(())
}
