//! The fencing loop of the agent on each control plane node. It runs there because the agent can decrypt the
//! credentials and start programs, which the controller manager's sandbox forbids.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tokio::net::TcpStream;

use super::watches::Watches;
use super::{CLUSTER_DIR, NodeList, fence_devices, services};
use crate::cluster::api::{ApiClient, status_code};
use crate::cluster::fencing::fencer::{Fencer, FencingHost, pause_after};
use crate::cluster::fencing::{self, FencingApi};
use crate::config::fencing::FencingSettings;
use crate::system::fence_agent::{self, FenceDevice, Power};
use crate::system::{block_on, output};

const KUBELET_PORT: u16 = 10250;
/// Long enough for a second SYN.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1500);

/// Starts the threads, which run until the process ends. `own` is this node's name.
pub fn start(own: String) {
    std::thread::spawn(fence_devices::check_regularly);
    std::thread::spawn(move || {
        let watches = Watches::new();
        for path in fencing::watch_paths() {
            watches.add("kube-proxy", path);
        }
        let mut fencer = Fencer::new(own);
        let mut logged = None;
        loop {
            let outcome = ThisHost::load().and_then(|host| block_on(fencer.pass(&host))?);
            let pause = pause_after(&outcome);
            // A conflict means that another control plane node was faster.
            let error = outcome.err().filter(|error| status_code(error) != Some(409));
            let error = error.map(|error| format!("fencing: {error:#}"));
            if error != logged {
                error.iter().for_each(output::line);
                logged = error;
            }
            watches.wait(pause);
        }
    });
}

/// The cluster's present settings. Without the key there are no devices, and fenced nodes are only released.
pub async fn settings(api: &ApiClient) -> Result<FencingSettings> {
    let revision = services::current_revision(api, true).await?;
    let settings: Option<FencingSettings> = revision.sealed.fencing.load(api).await?;
    Ok(settings.unwrap_or_default())
}

/// Its calls of fence agents block, which is harmless because the fencer has its own thread and runtime.
struct ThisHost {
    api: ApiClient,
}

impl ThisHost {
    fn load() -> Result<Self> {
        let api = NodeList::load(Path::new(CLUSTER_DIR))?.api()?;
        Ok(Self { api })
    }
}

impl FencingHost for ThisHost {
    fn api(&self) -> &impl FencingApi {
        &self.api
    }

    fn now(&self) -> Instant {
        Instant::now()
    }

    async fn settings(&self) -> Result<FencingSettings> {
        settings(&self.api).await
    }

    async fn reaches(&self, node: &Value) -> bool {
        is_reachable(node).await
    }

    async fn switch(&self, name: &str, devices: &[FenceDevice], power: Power) -> Result<()> {
        ensure!(
            power == Power::On || !fence_devices::has_wrong_device(name, devices)?,
            "its device belongs to another host"
        );
        fence_agent::switch_all(devices, power)
    }

    async fn status(&self, devices: &[FenceDevice]) -> Result<Power> {
        fence_agent::status_of_all(devices)
    }

    async fn report(&self, name: &str, reason: &str, text: &str) {
        let message = format!("Node {name} {text}");
        output::line(&message);
        let now = format!("{:.0}", jiff::Timestamp::now());
        let event = json!({
            "metadata": {"generateName": "fencing-"},
            // kubectl finds a Node's events by its name as the UID.
            "involvedObject": {"kind": "Node", "name": name, "uid": name},
            "type": "Warning",
            "reason": reason,
            "message": message,
            "source": {"component": "keelson-fencing"},
            "count": 1,
            "firstTimestamp": now,
            "lastTimestamp": now,
        });
        let _ = self.api.create("/api/v1/namespaces/default/events", &event).await;
    }
}

pub async fn is_reachable(node: &Value) -> bool {
    match internal_ip(node) {
        Some(address) => kubelet_port_responds(address).await,
        None => false,
    }
}

pub(super) async fn kubelet_port_responds(address: IpAddr) -> bool {
    responds(SocketAddr::new(address, KUBELET_PORT)).await
}

fn internal_ip(node: &Value) -> Option<IpAddr> {
    let addresses = node["status"]["addresses"].as_array()?;
    let internal = addresses.iter().find(|address| address["type"] == "InternalIP")?;
    internal["address"].as_str()?.parse().ok()
}

/// A refusal is a response too, because the kubelet of a booting host may not have started yet.
async fn responds(address: SocketAddr) -> bool {
    match tokio::time::timeout(PROBE_TIMEOUT, TcpStream::connect(address)).await {
        Ok(Ok(_)) => true,
        Ok(Err(error)) => error.kind() == ErrorKind::ConnectionRefused,
        Err(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_responds_with_or_without_a_kubelet() {
        let addresses = json!([{"type": "Hostname", "address": "a"}, {"type": "InternalIP", "address": "127.0.0.1"}]);
        let ip = internal_ip(&json!({"status": {"addresses": addresses}})).unwrap();
        let kubelet = std::net::TcpListener::bind((ip, 0)).unwrap();
        let address = kubelet.local_addr().unwrap();
        assert!(block_on(responds(address)).unwrap());
        drop(kubelet);
        assert!(block_on(responds(address)).unwrap());
    }
}
