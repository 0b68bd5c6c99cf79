//! Restores host port rules. The CNI plugin `portmap` creates them only when a pod starts. If another firewall removes
//! them or they are too wide, the plugin is invoked again with each pod's cached CNI result.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::chains::ForeignChain;
use super::portmap_backend::{LOCAL_DESTINATION, PortmapBackend, TABLE};
use super::run::run_command;
use crate::cni;

/// libcni's result cache, with one file per pod.
const CNI_RESULTS_DIR: &str = "/var/lib/cni/results";
const PLUGIN: &str = "portmap";
/// Directories in which distributions install the plugins.
const PLUGIN_DIRS: [&str; 3] = ["/usr/lib/cni", "/usr/libexec/cni", "/opt/cni/bin"];

#[derive(Debug, PartialEq, Eq)]
struct PortmapInvocation {
    container: String,
    device: String,
    sandbox: PathBuf,
    /// The host end of the pod's veth pair.
    peer: String,
    configuration: Value,
}

/// Whether the plugin's rules exist, in iptables or nftables form.
pub(super) fn rules_exist<'a>(chains: impl IntoIterator<Item = &'a ForeignChain>) -> bool {
    let is_plugins = |chain: &ForeignChain| chain.name.starts_with("CNI-HOSTPORT") || chain.table == TABLE;
    chains.into_iter().any(is_plugins)
}

/// Whether the plugin wrote nftables rules without the conditions of [`PortmapBackend::plugin`].
pub(super) async fn rules_are_too_wide(chains: &BTreeSet<ForeignChain>) -> bool {
    for chain in chains
        .iter()
        .filter(|chain| chain.table == TABLE && chain.name == "prerouting")
    {
        let listed = run_command("nft", &["list", "chain", chain.family, TABLE, &chain.name], &[], "").await;
        if listed.is_ok_and(|rules| !rules.contains(LOCAL_DESTINATION)) {
            return PortmapBackend::detect().await == PortmapBackend::Nftables;
        }
    }
    false
}

/// Recreates the rules of all pods with host ports. Returns the number of pods.
pub(super) async fn restore() -> Result<usize, String> {
    let backend = PortmapBackend::detect().await;
    let devices = std::fs::read_to_string("/proc/self/net/dev").unwrap_or_default();
    let entries = std::fs::read_dir(CNI_RESULTS_DIR).into_iter().flatten().flatten();
    let remembered = |path: PathBuf| serde_json::from_slice(&std::fs::read(path).ok()?).ok();
    let calls: Vec<PortmapInvocation> = entries
        .filter_map(|entry| invocation_from_cache(&remembered(entry.path())?, backend))
        // Skip leftovers of deleted pods, and pods of other nodes on the same host, which share the directory.
        .filter(|call| call.sandbox.exists() && has_device(&devices, &call.peer))
        .collect();
    if calls.is_empty() {
        return Ok(0);
    }
    let directories = PLUGIN_DIRS.map(Path::new).into_iter();
    let directory = directories.clone().find(|directory| directory.join(PLUGIN).is_file());
    let directory = directory.ok_or("CNI plugin portmap not found")?;
    for call in &calls {
        let variables = [
            ("CNI_COMMAND", "ADD".as_ref()),
            ("CNI_CONTAINERID", call.container.as_ref()),
            ("CNI_IFNAME", call.device.as_ref()),
            ("CNI_NETNS", call.sandbox.as_os_str()),
            ("CNI_PATH", directory.as_os_str()),
        ];
        run_command(directory.join(PLUGIN), &[], &variables, &call.configuration.to_string()).await?;
    }
    Ok(calls.len())
}

/// The invocation that recreates a pod's rules; `None` for pods without host ports or on other networks.
fn invocation_from_cache(remembered: &Value, backend: PortmapBackend) -> Option<PortmapInvocation> {
    let text = |value: &Value| value.as_str().map(str::to_owned);
    let ports = &remembered["capabilityArgs"]["portMappings"];
    let result = &remembered["result"];
    if remembered["networkName"] != cni::NETWORK_NAME || ports.as_array().is_none_or(Vec::is_empty) {
        return None;
    }
    let interfaces = result["interfaces"].as_array()?;
    let sandbox = |interface: &Value| text(&interface["sandbox"]).filter(|sandbox| !sandbox.is_empty());
    let mut configuration = backend.plugin();
    configuration["cniVersion"] = json!(cni::CNI_VERSION);
    configuration["name"] = json!(cni::NETWORK_NAME);
    configuration["runtimeConfig"] = json!({ "portMappings": ports });
    configuration["prevResult"] = result.clone();
    Some(PortmapInvocation {
        container: text(&remembered["containerId"])?,
        device: text(&remembered["ifName"])?,
        sandbox: interfaces.iter().find_map(sandbox)?.into(),
        peer: text(&interfaces.iter().find(|interface| sandbox(interface).is_none())?["name"])?,
        configuration,
    })
}

/// Whether a device is in the table of `/proc/net/dev`.
fn has_device(table: &str, name: &str) -> bool {
    table
        .lines()
        .any(|line| line.trim_start().split(':').next() == Some(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pods_with_host_ports_are_restored() {
        let ports = json!([{"hostPort": 8080, "containerPort": 80, "protocol": "tcp", "hostIP": ""}]);
        let result = json!({"cniVersion": "0.4.0", "interfaces": [{"name": "veth1"}, {"name": "eth0", "sandbox": "/run/netns/cni-1"}],
            "ips": [{"version": "4", "interface": 1, "address": "10.244.0.2/24"}]});
        let mut remembered = json!({"kind": "cniCacheV1", "containerId": "c1", "ifName": "eth0", "networkName": "keelson",
            "capabilityArgs": {"portMappings": ports, "dns": {}}, "result": result});
        let invocation_from_cache = |cached: &Value| invocation_from_cache(cached, PortmapBackend::Iptables);
        let call_of = invocation_from_cache(&remembered).unwrap();
        assert_eq!(
            (
                call_of.container.as_str(),
                call_of.device.as_str(),
                call_of.sandbox.as_path()
            ),
            ("c1", "eth0", Path::new("/run/netns/cni-1"))
        );
        assert_eq!(call_of.configuration["runtimeConfig"]["portMappings"], ports);
        assert_eq!(call_of.configuration["prevResult"], result);
        let table = "Inter-|   Receive\n face |bytes\n    lo:  0 0\n veth1: 1 2\n veth10: 1 2\n";
        assert!(has_device(table, &call_of.peer) && !has_device(table, "veth"));
        remembered["networkName"] = json!("podman");
        assert_eq!(invocation_from_cache(&remembered), None);
        remembered["networkName"] = json!("keelson");
        remembered["capabilityArgs"] = json!({"portMappings": []});
        assert_eq!(invocation_from_cache(&remembered), None);
        assert_eq!(invocation_from_cache(&json!("something else")), None);
    }
}
