//! Chooses how the CNI plugin `portmap` writes the rules of host ports.
//!
//! Left alone, it uses iptables even if the kernel lacks the modules. Without iptables it uses nftables, where versions
//! 1.6 to 1.8 also redirect traffic that is addressed to other hosts and pods (CVE-2025-67499).
//!
//! Host ports stay with that plugin instead of kube-proxy's own rules, so that they exist before a pod starts and
//! survive a rollback.

use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};

use super::chains;
use super::run::run_command;

pub(super) const TABLE: &str = "cni_hostport";
pub(super) const LOCAL_DESTINATION: &str = "fib daddr type local";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortmapBackend {
    Iptables,
    Nftables,
}

impl PortmapBackend {
    pub(crate) async fn detect() -> Self {
        // The firewall monitor reports a failure to list them.
        let chains = chains::list_foreign().unwrap_or_default();
        // Only the backend that wrote a pod's rules removes them.
        if chains.iter().any(|chain| chain.name.starts_with("CNI-DN-")) {
            return Self::Iptables;
        }
        if chains.iter().any(|chain| chain.table == TABLE) || !is_iptables_usable().await {
            return Self::Nftables;
        }
        Self::Iptables
    }

    /// The plugin's entry in a CNI configuration.
    pub(crate) fn plugin(self) -> Value {
        let mut plugin = json!({ "type": "portmap", "capabilities": { "portMappings": true } });
        if self == Self::Nftables {
            plugin["backend"] = json!("nftables");
            plugin["conditionsV4"] = json!([LOCAL_DESTINATION]);
            plugin["conditionsV6"] = json!([LOCAL_DESTINATION]);
        }
        plugin
    }
}

/// True if in doubt, because plugins before 1.6 have no other backend.
async fn is_iptables_usable() -> bool {
    static WAS_USABLE: AtomicBool = AtomicBool::new(false);
    if WAS_USABLE.load(Ordering::Relaxed) {
        return true;
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    if !std::env::split_paths(&path).any(|directory| directory.join("iptables").is_file()) {
        return false;
    }
    // Looking for a rule loads its modules and changes nothing.
    let check = "-t nat -C OUTPUT -m addrtype --dst-type LOCAL -m comment --comment keelson";
    let result = run_command("iptables", &Vec::from_iter(check.split(' ')), &[], "").await;
    let is_usable = !result.is_err_and(|error| error.contains("missing kernel module"));
    WAS_USABLE.store(is_usable, Ordering::Relaxed);
    is_usable
}
