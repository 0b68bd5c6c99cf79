//! Which nodes a change of the configuration concerns.

use std::time::{Duration, Instant};

use anyhow::Result;

use super::config_store::ConcurrentChange;
use super::nodes::ClusterNode;
use crate::config::ClusterConfig;
use crate::config::render::{Document, GENERATED_DIR, HostEnvironment, NodeDescription, NodeFiles};
use crate::pki::ApiNames;

/// Whether a change concerns a node's files, certificates or daemons.
pub fn affects(old: &ClusterConfig, new: &ClusterConfig, node: &NodeDescription) -> bool {
    let host = HostEnvironment::default();
    NodeFiles::new(old, node, &host) != NodeFiles::new(new, node, &host)
        || old.components.gateway != new.components.gateway
        || (node.raft_id.is_some() && ApiNames::configured(old) != ApiNames::configured(new))
}

pub fn restarts_daemons(configs: [&ClusterConfig; 2], node: &NodeDescription) -> bool {
    let [old, new] = configs.map(|config| NodeFiles::new(config, node, &HostEnvironment::default()));
    let generated = |files: &NodeFiles| {
        Vec::from_iter(
            files
                .files
                .clone()
                .into_iter()
                .filter(|(path, _)| path.starts_with(GENERATED_DIR)),
        )
    };
    configs[0].proxy != configs[1].proxy
        || generated(&old) != generated(&new)
        || old.flags != new.flags
        || [Document::Kubelet, Document::Proxy]
            .into_iter()
            .any(|file| old.document(file) != new.document(file))
}

/// Enough of a node to compare its files under two configurations.
pub fn describe(node: &ClusterNode) -> NodeDescription {
    NodeDescription::new(&node.name, node.address, node.control_plane.then_some(0))
}

pub async fn retry<T>(timeout: Duration, mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let start = Instant::now();
    loop {
        match attempt().await {
            Err(error) if start.elapsed() < timeout && !error.is::<ConcurrentChange>() => {
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
            outcome => return outcome,
        }
    }
}
