//! Encrypts pod traffic between nodes with the kernel's WireGuard.
//!
//! Each node generates its own key ([`keys`]) and publishes the public half as an annotation of its Node. It does so
//! with the kubelet's credentials: all kube-proxies are the same user, and could replace each other's keys. [`peers`]
//! computes the device's configuration from the Nodes (pure), and [`device`] applies it.

mod device;
mod keys;
mod peers;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use api::core::v1::Node;
use client::{Client, Patch};
use daemon::failure_log::FailureLog;
use jiff::Timestamp;
use serde_json::json;

use crate::cache::NodeNetworkInfo;
use crate::config::Config;
use keys::KeyRing;
pub(crate) use keys::PublicKey;

pub(crate) const DEVICE: &str = "keelson-wg";
/// Annotation on a Node: its public WireGuard key.
pub(crate) const KEY_ANNOTATION: &str = "keelson.dev/wireguard-public-key";
/// Outer IPv6, UDP and WireGuard headers.
pub(crate) const OVERHEAD: u32 = 80;
const KEY_FILE: &str = "wireguard.json";
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct WireguardMesh {
    keys: KeyRing,
    /// Without a state directory, every start generates a key.
    key_file: Option<PathBuf>,
    keyless_peers: FailureLog,
}

impl WireguardMesh {
    pub(crate) fn new(config: &Config) -> Self {
        let key_file = config.state.as_ref().map(|directory| directory.join(KEY_FILE));
        let saved = key_file
            .as_ref()
            .and_then(|path| serde_json::from_slice(&std::fs::read(path).ok()?).ok());
        Self {
            keys: saved.unwrap_or_else(|| KeyRing::generate(Timestamp::now())),
            key_file,
            keyless_peers: FailureLog::new(
                "reach the pods of all nodes through WireGuard",
                "set nodeNetwork.mode to wireguard on every node, and check kube-proxy's log there",
            ),
        }
    }

    /// Sets the device's key and peers.
    pub(crate) fn configure(
        &mut self,
        config: &Config,
        own: &NodeNetworkInfo,
        others: &[NodeNetworkInfo],
    ) -> Result<()> {
        if self.keys.finish_rotation(own.wireguard_key) {
            tracing::info!(key = %self.keys.key_to_publish(), "rotated the WireGuard key");
        }
        match others
            .iter()
            .find(|node| node.wireguard_key.is_none() && !node.pod_cidrs.is_empty())
        {
            Some(node) => self
                .keyless_peers
                .failed(&format!("the node at {:?} has published no key", node.addresses)),
            None => self.keyless_peers.succeeded(),
        }
        let port = config.network.wireguard.port.get();
        device::configure(self.keys.private_key(), port, &peers::plan(own, others, port))
            .context("cannot configure the WireGuard device")
    }

    /// Starts a rotation if one is due, and publishes the key if the Node has another.
    pub(crate) async fn publish(&mut self, config: &Config, own: &NodeNetworkInfo) -> Result<()> {
        if self.time_to_rotation(config) == Some(Duration::ZERO) {
            self.keys.start_rotation(Timestamp::now());
        }
        // Saved first, so that a node never restarts without the key that its peers expect.
        self.save()?;
        let key = self.keys.key_to_publish();
        if own.wireguard_key == Some(key) {
            return Ok(());
        }
        let kubeconfig = config.network.wireguard.kubeconfig.clone();
        let kubeconfig = kubeconfig.unwrap_or_else(|| config.kubeconfig.with_file_name("kubelet.kubeconfig"));
        let annotate = async {
            let nodes =
                Client::new(client::Config::from_kubeconfig(&kubeconfig)?.user_agent("kube-proxy"))?.api::<Node>();
            let patch = Patch::Merge(json!({"metadata": {"annotations": {KEY_ANNOTATION: key.to_string()}}}));
            tokio::time::timeout(PUBLISH_TIMEOUT, nodes.patch("", &config.node_name, "", &patch)).await??;
            anyhow::Ok(())
        };
        annotate
            .await
            .with_context(|| format!("cannot publish the WireGuard key with {}", kubeconfig.display()))
    }

    pub(crate) fn time_to_rotation(&self, config: &Config) -> Option<Duration> {
        self.keys
            .time_to_rotation(config.network.wireguard.rotation_period()?, Timestamp::now())
    }

    fn save(&self) -> Result<()> {
        let Some(path) = &self.key_file else { return Ok(()) };
        crate::state_file::write(path, &serde_json::to_vec(&self.keys)?)
            .with_context(|| format!("cannot write {}", path.display()))
    }
}
