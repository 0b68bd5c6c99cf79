//! The fencer's I/O on a real control plane node.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use api::core::v1::{Node, ObjectReference};
use client::{EventRecorder, EventType};
use keelson_host::cluster::api::ApiClient;
use keelson_host::config::fencing::FencingSettings;
use keelson_host::node::services;
use keelson_host::system::fence_agent::{self, FenceDevice, Power};
use tokio::net::TcpStream;

use super::devices::has_wrong_device;
use super::fencer::FencingHost;
use super::metrics::FencingMetrics;
use super::state::FencingApi;
use super::supervision::Progress;

const KUBELET_PORT: u16 = 10250;
/// Long enough for a second SYN.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1500);

/// The cluster's present settings. Without the key there are no devices, and fenced nodes are only released.
pub async fn settings(api: &ApiClient) -> Result<FencingSettings> {
    let revision = services::current_revision(api, true).await?;
    let settings: Option<FencingSettings> = revision.sealed.fencing.load(api).await?;
    Ok(settings.unwrap_or_default())
}

/// Its calls of fence agents block, which is harmless because each pass has its own thread and runtime.
pub(super) struct ThisHost<'a> {
    pub api: &'a ApiClient,
    pub events: &'a EventRecorder,
    pub metrics: &'a FencingMetrics,
    pub progress: &'a Progress,
}

impl ThisHost<'_> {
    /// The agents of all devices run at the same time.
    fn announce_call(&self, devices: &[FenceDevice]) {
        let longest = devices.iter().map(|device| device.timeout).max();
        self.progress.allow(longest.unwrap_or_default());
    }
}

impl FencingHost for ThisHost<'_> {
    fn api(&self) -> &impl FencingApi {
        self.api
    }

    fn now(&self) -> Instant {
        Instant::now()
    }

    async fn settings(&self) -> Result<FencingSettings> {
        settings(self.api).await
    }

    async fn reaches(&self, node: &Node) -> bool {
        self.progress.allow(PROBE_TIMEOUT);
        is_reachable(node).await
    }

    async fn switch(&self, name: &str, devices: &[FenceDevice], power: Power) -> Result<()> {
        ensure!(
            power == Power::On || !has_wrong_device(name, devices)?,
            "its device belongs to another host"
        );
        self.announce_call(devices);
        fence_agent::switch_all(devices, power)
    }

    async fn status(&self, devices: &[FenceDevice]) -> Result<Power> {
        self.announce_call(devices);
        fence_agent::status_of_all(devices)
    }

    async fn report(&self, name: &str, reason: &str, text: &str) {
        let message = format!("Node {name} {text}");
        tracing::warn!("{message}");
        let node = ObjectReference {
            kind: Some("Node".into()),
            name: Some(name.into()),
            // kubectl finds a Node's events by its name as the UID.
            uid: Some(name.into()),
            ..ObjectReference::default()
        };
        self.events.event_about(node, EventType::Warning, reason, message);
    }

    fn count_attempt(&self, power: Power, is_success: bool) {
        self.metrics.attempts(power, is_success).inc();
    }
}

pub async fn is_reachable(node: &Node) -> bool {
    match internal_ip(node) {
        Some(address) => kubelet_port_responds(address).await,
        None => false,
    }
}

pub(super) async fn kubelet_port_responds(address: IpAddr) -> bool {
    responds(SocketAddr::new(address, KUBELET_PORT)).await
}

fn internal_ip(node: &Node) -> Option<IpAddr> {
    let addresses = node.status.as_ref()?.addresses.as_ref()?;
    let internal = addresses.iter().find(|address| address.type_ == "InternalIP")?;
    internal.address.parse().ok()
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
    use api::Object;
    use keelson_host::system::block_on;
    use serde_json::json;

    use super::*;

    #[test]
    fn host_responds_with_or_without_a_kubelet() {
        let addresses = json!([{"type": "Hostname", "address": "a"}, {"type": "InternalIP", "address": "127.0.0.1"}]);
        let node = Node::from_value(json!({"status": {"addresses": addresses}})).unwrap();
        let ip = internal_ip(&node).unwrap();
        let kubelet = std::net::TcpListener::bind((ip, 0)).unwrap();
        let address = kubelet.local_addr().unwrap();
        assert!(block_on(responds(address)).unwrap());
        drop(kubelet);
        assert!(block_on(responds(address)).unwrap());
    }
}
