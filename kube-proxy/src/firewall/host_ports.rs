//! Restores host port rules. The CNI plugin `portmap` creates them only when a pod starts. If another firewall removes
//! or replaces them, or they are too wide, the plugin is invoked again with each pod's cached CNI result.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ipnet::IpNet;
use serde::Deserialize;
use serde_json::{Value, json};

use super::chains::ForeignChain;
use super::host_port_drift::{HostPortDrift, find_drift};
use super::portmap_backend::{LOCAL_DESTINATION, PortmapBackend, TABLE};
use super::run::run_command;
use crate::cni;
use crate::rules::NftFamily;

/// libcni's result cache, with one file per pod.
pub(super) const CNI_RESULTS_DIR: &str = "/var/lib/cni/results";
const PLUGIN: &str = "portmap";
/// Directories in which distributions install the plugins.
const PLUGIN_DIRS: [&str; 3] = ["/usr/lib/cni", "/usr/libexec/cni", "/opt/cni/bin"];
/// The rules and the cache differ briefly whenever a pod starts or stops.
const CONFIRMATION_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, PartialEq, Eq)]
struct PortmapInvocation {
    container: String,
    device: String,
    sandbox: PathBuf,
    /// The host end of the pod's veth pair.
    peer: String,
    configuration: Value,
}

impl PortmapInvocation {
    /// Whether the plugin writes DNAT rules of this family for the pod.
    fn has_ports_in(&self, family: NftFamily) -> bool {
        let is_of_family = |ip: IpAddr| ip.is_ipv4() == (family == NftFamily::V4);
        let Ok(input) = PortmapInput::deserialize(&self.configuration) else {
            return false;
        };
        let has_address = input.prev_result.ips.iter().flatten().any(|entry| {
            let address = entry.address.as_deref().and_then(|text| text.parse::<IpNet>().ok());
            address.is_some_and(|address| is_of_family(address.addr()))
        });
        let has_port = input.runtime_config.port_mappings.iter().any(|port| {
            let host = port.host_ip.as_deref();
            host.and_then(|text| text.parse().ok()).is_none_or(is_of_family)
        });
        has_address && has_port
    }
}

/// The addresses in the plugin's input.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct PortmapInput {
    prev_result: PodAddresses,
    runtime_config: RuntimeConfig,
}

#[derive(Deserialize)]
struct PodAddresses {
    ips: Option<Vec<PodAddress>>,
}

#[derive(Deserialize)]
struct PodAddress {
    address: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RuntimeConfig {
    port_mappings: Vec<PortMapping>,
}

#[derive(Deserialize)]
struct PortMapping {
    /// containerd spells it `HostIP`.
    #[serde(rename = "hostIP", alias = "HostIP")]
    host_ip: Option<String>,
}

/// A file of libcni's cache. What the plugin gets back stays JSON, so that no field is lost.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct CacheEntry {
    network_name: String,
    container_id: String,
    if_name: Option<String>,
    capability_args: Option<CapabilityArgs>,
    #[serde(default)]
    result: Value,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct CapabilityArgs {
    port_mappings: Option<Vec<Value>>,
}

#[derive(Deserialize)]
struct CniResult {
    interfaces: Vec<Interface>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Interface {
    name: String,
    /// Empty for an interface of the host.
    sandbox: String,
}

/// The pods in the runtime's cache of CNI results.
struct CachedPods {
    /// Of all pods on Keelson's network.
    containers: BTreeSet<String>,
    /// For the running pods that have host ports.
    calls: Vec<PortmapInvocation>,
}

impl CachedPods {
    fn read(directory: &Path, backend: PortmapBackend) -> Self {
        let devices = std::fs::read_to_string("/proc/thread-self/net/dev").unwrap_or_default();
        let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
        let results: Vec<CacheEntry> = entries
            .filter_map(|entry| serde_json::from_slice(&std::fs::read(entry.path()).ok()?).ok())
            .collect();
        let containers = results
            .iter()
            .filter(|result| result.network_name == cni::NETWORK_NAME)
            .map(|result| result.container_id.clone())
            .collect();
        let calls = results
            .iter()
            .filter_map(|result| invocation_from_cache(result, backend))
            // Skip leftovers of deleted pods, and pods of other nodes on the same host, which share the directory.
            .filter(|call| call.sandbox.exists() && has_device(&devices, &call.peer))
            .collect();
        Self { containers, calls }
    }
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
    let pods = CachedPods::read(Path::new(CNI_RESULTS_DIR), PortmapBackend::detect().await);
    invoke_plugin(&pods.calls).await
}

/// Makes the plugin's iptables rules match the CNI results in `cache`. Returns whether they differed.
///
/// # Errors
///
/// If iptables or the plugin fails.
pub async fn repair_iptables(cache: &Path) -> Result<bool, String> {
    let mut has_changed = false;
    for family in NftFamily::ALL {
        let (suspected, _) = read_drift(cache, family).await?;
        if suspected.is_empty() {
            continue;
        }
        tokio::time::sleep(CONFIRMATION_DELAY).await;
        let (mut drift, mut calls) = read_drift(cache, family).await?;
        drift.retain_common(&suspected);
        if let Some(script) = drift.removal_script() {
            let restore = format!("{}-restore", iptables_program(family));
            run_command(restore, &["-w", "10", "--noflush"], &[], &script).await?;
        }
        calls.retain(|call| drift.missing.contains(&call.container));
        invoke_plugin(&calls).await?;
        has_changed |= !drift.is_empty();
    }
    Ok(has_changed)
}

/// Also returns the pods that should have rules in this family.
async fn read_drift(cache: &Path, family: NftFamily) -> Result<(HostPortDrift, Vec<PortmapInvocation>), String> {
    let CachedPods { containers, mut calls } = CachedPods::read(cache, PortmapBackend::Iptables);
    calls.retain(|call| call.has_ports_in(family));
    // Without host ports, stale rules are in nobody's way, and iptables need not be installed.
    if calls.is_empty() || PortmapBackend::detect().await != PortmapBackend::Iptables {
        return Ok((HostPortDrift::default(), calls));
    }
    let rules = run_command(iptables_program(family), &["-w", "10", "-t", "nat", "-S"], &[], "").await?;
    let expected = calls.iter().map(|call| call.container.as_str());
    Ok((find_drift(&rules, expected, &containers), calls))
}

fn iptables_program(family: NftFamily) -> &'static str {
    match family {
        NftFamily::V4 => "iptables",
        NftFamily::V6 => "ip6tables",
    }
}

/// Returns the number of calls.
async fn invoke_plugin(calls: &[PortmapInvocation]) -> Result<usize, String> {
    if calls.is_empty() {
        return Ok(0);
    }
    let directories = PLUGIN_DIRS.map(Path::new).into_iter();
    let directory = directories.clone().find(|directory| directory.join(PLUGIN).is_file());
    let directory = directory.ok_or("CNI plugin portmap not found")?;
    for call in calls {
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
fn invocation_from_cache(cached: &CacheEntry, backend: PortmapBackend) -> Option<PortmapInvocation> {
    let ports = cached.capability_args.as_ref()?.port_mappings.as_ref()?;
    if cached.network_name != cni::NETWORK_NAME || ports.is_empty() {
        return None;
    }
    let CniResult { interfaces } = CniResult::deserialize(&cached.result).ok()?;
    let in_pod = interfaces.iter().find(|interface| !interface.sandbox.is_empty())?;
    let on_host = interfaces.iter().find(|interface| interface.sandbox.is_empty())?;
    let mut configuration = backend.plugin();
    configuration["cniVersion"] = json!(cni::CNI_VERSION);
    configuration["name"] = json!(cni::NETWORK_NAME);
    configuration["runtimeConfig"] = json!({ "portMappings": ports });
    configuration["prevResult"] = cached.result.clone();
    Some(PortmapInvocation {
        container: cached.container_id.clone(),
        device: cached.if_name.clone()?,
        sandbox: PathBuf::from(&in_pod.sandbox),
        peer: on_host.name.clone(),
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
        let invocation_from_cache =
            |cached: &Value| invocation_from_cache(&CacheEntry::deserialize(cached).ok()?, PortmapBackend::Iptables);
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
