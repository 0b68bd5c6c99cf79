//! The subnets from which the built-in pod network assigns addresses. They change if the node registers again and gets
//! another pod CIDR, which leaves the running pods unreachable.
//!
//! They are read from the runtime and not from the Node, because other networks ignore the Node's pod CIDR, and because
//! a new sandbox helps only once the runtime has loaded the new CNI configuration.

use super::CriClient;
use ipnet::IpNet;
use parking_lot::Mutex;
use serde::Deserialize;
use std::net::IpAddr;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// The name in the CNI configuration that kube-proxy writes.
const NETWORK_NAME: &str = "keelson";
const POLL_INTERVAL: Duration = Duration::from_secs(10);

pub struct PodSubnets {
    runtime: CriClient,
    /// Empty if they are unknown, or if another network is in use.
    last_seen: Mutex<Vec<IpNet>>,
}

impl PodSubnets {
    pub fn new(runtime: CriClient) -> Self {
        Self {
            runtime,
            last_seen: Mutex::default(),
        }
    }

    /// Calls `on_change` whenever the subnets change, until `stop`.
    pub async fn watch(&self, on_change: impl Fn(), stop: CancellationToken) {
        let watch = async {
            loop {
                let subnets = self.read().await;
                if *self.last_seen.lock() != subnets {
                    *self.last_seen.lock() = subnets;
                    on_change();
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        stop.run_until_cancelled(watch).await;
    }

    /// Whether a sandbox has an address that the network would no longer assign.
    pub async fn excludes(&self, ips: &[String]) -> bool {
        let is_suspect = is_outside(&self.last_seen.lock(), ips);
        // The sandbox may be newer than the last poll.
        is_suspect && is_outside(&self.read().await, ips)
    }

    async fn read(&self) -> Vec<IpNet> {
        let config = self.runtime.verbose_status("cniconfig").await;
        config.and_then(|config| parse(&config)).unwrap_or_default()
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct CniStatus {
    networks: Vec<Network>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Network {
    #[serde(rename = "IFName")]
    interface: String,
    config: Option<NetworkConfig>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct NetworkConfig {
    /// A [`PluginList`] as JSON.
    source: String,
}

#[derive(Deserialize)]
struct PluginList {
    name: String,
    plugins: Vec<Plugin>,
}

#[derive(Deserialize)]
struct Plugin {
    ipam: Option<Ipam>,
}

#[derive(Deserialize)]
struct Ipam {
    /// One list for each IP family.
    #[serde(default)]
    ranges: Vec<Vec<Range>>,
}

#[derive(Deserialize)]
struct Range {
    subnet: IpNet,
}

/// Reads the CNI configuration in containerd's verbose status.
fn parse(config: &str) -> Option<Vec<IpNet>> {
    let status: CniStatus = serde_json::from_str(config).ok()?;
    let network = status.networks.iter().find(|network| network.interface == "eth0")?;
    let list: PluginList = serde_json::from_str(&network.config.as_ref()?.source).ok()?;
    if list.name != NETWORK_NAME {
        return None;
    }
    let ranges = list.plugins.first()?.ipam.as_ref()?.ranges.iter().flatten();
    Some(ranges.map(|range| range.subnet).collect())
}

fn is_outside(subnets: &[IpNet], ips: &[String]) -> bool {
    let mut ips = ips.iter().filter_map(|ip| ip.parse::<IpAddr>().ok());
    !subnets.is_empty() && ips.any(|ip| !subnets.iter().any(|subnet| subnet.contains(&ip)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_the_built_in_network_excludes_addresses() {
        for (name, ips, expected) in [
            ("keelson", ["10.244.3.7", "fd00:3::7"], false),
            ("keelson", ["10.244.2.7", "fd00:3::7"], true),
            ("keelson", ["10.244.3.7", "fd00:2::7"], true),
            ("calico", ["10.244.2.7", "fd00:2::7"], false),
        ] {
            let ranges = json!([[{"subnet": "10.244.3.0/24"}], [{"subnet": "fd00:3::/64"}]]);
            let list = json!({"name": name, "plugins": [{"ipam": {"ranges": ranges}}]});
            let config =
                json!({"Networks": [{"IFName": "lo"}, {"IFName": "eth0", "Config": {"Source": list.to_string()}}]});
            let subnets = parse(&config.to_string()).unwrap_or_default();
            assert_eq!(
                is_outside(&subnets, &ips.map(str::to_owned)),
                expected,
                "{name} {ips:?}"
            );
        }
    }
}
