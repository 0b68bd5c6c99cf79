//! Reconciles the node's pod network: the CNI configuration and the routes to other nodes' pods.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use daemon::Shutdown;
use daemon::backoff::Backoff;
use daemon::failure_log::FailureLog;
use daemon::health::PlanLog;
use ipnet::IpNet;
use rtnetlink::MulticastGroup;
use rtnetlink::sys::protocols::NETLINK_ROUTE;

use crate::cache::{NodeNetworkInfo, ProxyCaches, SyncSignals, node_network_info};
use crate::cni::{self, CniWriteOutcome};
use crate::config::{Config, NetworkMode};
use crate::firewall::PortmapBackend;
use crate::netlink_monitor::NetlinkMonitor;
use crate::network::{NetlinkClient, NextHop, PeerNode, TUNNEL_DEVICE, VxlanEndpoint, plan_routes};
use crate::sysctl::SysctlManager;
use crate::wireguard::{self, WireguardMesh};

const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// Devices, addresses and routes change together, so they are read this long after the first change.
const SETTLE_DELAY: Duration = Duration::from_secs(1);
/// The kernel disables IPv6 on a device with a smaller MTU.
const MIN_IPV6_MTU: u32 = 1280;

/// Changes of devices, addresses and routes of both families.
const NETLINK_GROUPS: [u32; 5] = [
    MulticastGroup::Link as u32,
    MulticastGroup::Ipv4Ifaddr as u32,
    MulticastGroup::Ipv4Route as u32,
    MulticastGroup::Ipv6Ifaddr as u32,
    MulticastGroup::Ipv6Route as u32,
];
/// The kernel does not report each route that is removed along with its device.
const NETLINK_MESSAGE_TYPES: [u16; 5] = [
    libc::RTM_NEWLINK,
    libc::RTM_DELLINK,
    libc::RTM_NEWADDR,
    libc::RTM_DELADDR,
    libc::RTM_DELROUTE,
];

/// Reconciles on node and kernel changes until shutdown. Leaves the network in place on exit.
pub(crate) async fn run(
    config: Arc<Config>,
    caches: ProxyCaches,
    wakes: Arc<SyncSignals>,
    kernel: NetlinkClient,
    shutdown: Shutdown,
) {
    let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
    let plan_log = PlanLog::new(
        "set up the pod network",
        "check that the host's network is up and that no other routes conflict",
    );
    let monitor = NetlinkMonitor::subscribe(NETLINK_ROUTE, &NETLINK_GROUPS, &NETLINK_MESSAGE_TYPES);
    let mut network = PodNetworkReconciler {
        config: Arc::clone(&config),
        caches,
        kernel,
        settings: SysctlManager::default(),
        mesh: (config.network.mode == NetworkMode::Wireguard).then(|| WireguardMesh::new(&config)),
        logged_outcome: None,
        ignored_cidrs: FailureLog::new(
            "route the pod CIDRs of all nodes",
            "remove that node and join it again, or correct clusterCIDR",
        ),
        rejected_routes: FailureLog::new(
            "route to the pods of all nodes",
            "check the other nodes' addresses, and that no other routes conflict",
        ),
    };
    if shutdown.run_until(network.caches.usable()).await.is_none() {
        return;
    }
    loop {
        monitor.drain();
        let attempt = plan_log.attempt();
        let done = network.sync().await;
        drop(attempt);
        let has_failed = !matches!(done, Ok(Routes::Complete));
        match done {
            Ok(_) => plan_log.succeeded(),
            Err(error) => plan_log.failed(&format!("{error:#}")),
        }
        let wait = async {
            if has_failed {
                // A change since this attempt started may be what was missing, such as a device coming up or a default
                // route.
                let has_news = tokio::select! {
                    () = tokio::time::sleep(backoff.next_delay()) => false,
                    () = monitor.wait_for_change(MAX_BACKOFF) => true,
                };
                if has_news {
                    backoff.reset();
                    tokio::time::sleep(SETTLE_DELAY).await;
                }
                return;
            }
            backoff.reset();
            tokio::select! {
                () = network.rotation_due() => (),
                // Restarting the host's network removes kube-proxy's routes and addresses.
                () = monitor.wait_for_change(config.sync_period) => tokio::time::sleep(SETTLE_DELAY).await,
            }
        };
        tokio::select! {
            () = shutdown.cancelled() => return,
            // Never delayed: traffic to a node with a new key stops until the next sync.
            () = wakes.nodes.notified() => (),
            () = wait => (),
        }
    }
}

struct PodNetworkReconciler {
    config: Arc<Config>,
    caches: ProxyCaches,
    kernel: NetlinkClient,
    settings: SysctlManager,
    mesh: Option<WireguardMesh>,
    /// The last logged outcome of writing the CNI configuration.
    logged_outcome: Option<CniWriteOutcome>,
    ignored_cidrs: FailureLog,
    /// Apart from the plan's failures, so that one node cannot make every kube-proxy unhealthy.
    rejected_routes: FailureLog,
}

enum Routes {
    Complete,
    /// The kernel rejected some.
    Incomplete,
}

impl PodNetworkReconciler {
    async fn sync(&mut self) -> anyhow::Result<Routes> {
        let config = Arc::clone(&self.config);
        let network = &config.network;
        self.kernel.add_loopback_addresses(&network.dns_addresses).await?;
        // Nothing to do until the controller assigns a pod CIDR, which triggers another sync.
        let own = self.caches.node(&config.node_name).map(|node| node_network_info(&node));
        let Some(own) = own.filter(|own| !own.pod_cidrs.is_empty()) else {
            return Ok(Routes::Complete);
        };
        let has = |ipv6| own.pod_cidrs.iter().any(|cidr| cidr.addr().is_ipv6() == ipv6);
        let uplinks = self.kernel.devices_with(&own.addresses).await?;
        let uplinks = Vec::from_iter(uplinks.iter().map(|device| device.name.as_str()));
        self.settings.apply(has(false), has(true), &uplinks, &config.conntrack);

        let (others, problems) = self.caches.other_nodes(&config, &own.pod_cidrs);
        match problems.first() {
            Some(problem) => self.ignored_cidrs.failed(problem),
            None => self.ignored_cidrs.succeeded(),
        }
        let peers: Vec<PeerNode> = others.iter().map(PeerNode::from).collect();
        let tunnel = VxlanEndpoint::new(&own.addresses, own.pod_cidrs[0]);
        let mut routes = plan_routes(&peers, &self.kernel.links().await?, network.mode);
        // A VXLAN device uses one IP family.
        routes.retain(|_, hop| match (hop, tunnel) {
            (NextHop::Vxlan(peer), Some(own)) => peer.node.is_ipv6() == own.node.is_ipv6(),
            _ => true,
        });
        let uses_vxlan =
            network.mode == NetworkMode::Vxlan || routes.values().any(|hop| matches!(hop, NextHop::Vxlan(_)));
        let overhead = match tunnel {
            _ if self.mesh.is_some() => wireguard::OVERHEAD,
            Some(own) if uses_vxlan => own.overhead(),
            _ => 0,
        };
        let mtu = match network.mtu {
            Some(mtu) => Some(mtu),
            None => self
                .underlay_mtu(&own, &peers)
                .await?
                .map(|mtu| mtu.saturating_sub(overhead)),
        };
        let mtu = mtu.map(|mtu| if has(true) { mtu.max(MIN_IPV6_MTU) } else { mtu });
        if !network.cni_conf_dir.as_os_str().is_empty() {
            let conflist = cni::conflist(&own.pod_cidrs, mtu, PortmapBackend::detect().await);
            let written = cni::write(&network.cni_conf_dir, &conflist)?;
            self.log_cni_outcome(written);
        }
        if network.mode == NetworkMode::None {
            self.kernel.remove_routes().await?;
            return Ok(Routes::Complete);
        }

        let (device, unused) = match self.mesh {
            Some(_) => (wireguard::DEVICE, TUNNEL_DEVICE),
            None => (TUNNEL_DEVICE, wireguard::DEVICE),
        };
        self.kernel.remove_device(unused).await?;
        if let Some(mesh) = &mut self.mesh {
            self.kernel.ensure_wireguard_device(mtu).await?;
            mesh.configure(&config, &own, &others)?;
        }
        // A failure can concern a single node, and the others need the remaining steps.
        let routed = self.kernel.apply_routes(&routes, tunnel, network.vxlan_port, mtu).await;
        // With these source addresses, replies to the node's own traffic return through the tunnel.
        let inner: Vec<IpAddr> = own.pod_cidrs.iter().map(IpNet::network).collect();
        self.kernel.add_addresses(device, &inner).await?;
        if let Some(mesh) = self.mesh.as_mut().filter(|_| self.caches.fallback().is_none()) {
            mesh.publish(&config, &own).await?;
        }
        if let Err(error) = routed {
            self.rejected_routes
                .failed(&format!("{:#}", anyhow::Error::from(error)));
            return Ok(Routes::Incomplete);
        }
        self.rejected_routes.succeeded();
        Ok(Routes::Complete)
    }

    async fn underlay_mtu(&self, own: &NodeNetworkInfo, peers: &[PeerNode]) -> anyhow::Result<Option<u32>> {
        let pod_networks = self.caches.pod_networks(&self.config.cluster_cidrs);
        let mut addresses = Vec::new();
        for peer in peers {
            // A node can report any number of addresses.
            addresses.extend(peer.addresses.iter().copied().find(IpAddr::is_ipv4));
            addresses.extend(peer.addresses.iter().copied().find(IpAddr::is_ipv6));
        }
        // The route to a pod has the MTU that is computed here, which would shrink with every sync.
        addresses.retain(|ip| !pod_networks.iter().any(|network| network.contains(ip)));
        Ok(self.kernel.underlay_mtu(&own.addresses, &addresses).await?)
    }

    /// Completes when the WireGuard key is due for rotation.
    async fn rotation_due(&self) {
        match self.mesh.as_ref().and_then(|mesh| mesh.time_to_rotation(&self.config)) {
            // It stays due while the Node is unknown.
            Some(left) => tokio::time::sleep(left.max(SETTLE_DELAY)).await,
            None => std::future::pending().await,
        }
    }

    fn log_cni_outcome(&mut self, written: CniWriteOutcome) {
        if written == CniWriteOutcome::Before
            || self.logged_outcome.as_ref() == Some(&written) && written != CniWriteOutcome::Now
        {
            return;
        }
        match &written {
            CniWriteOutcome::Now => {
                tracing::info!(dir = %self.config.network.cni_conf_dir.display(), "CNI configuration written")
            }
            CniWriteOutcome::Before => (),
            CniWriteOutcome::Foreign(path) => tracing::warn!(
                path = %path.display(),
                "pods use another CNI configuration; remove it to use Keelson's pod network, or set nodeNetwork.cniConfDir: \"\" if this is intended"
            ),
            CniWriteOutcome::Behind(path) => tracing::warn!(
                path = %path.display(),
                "pods use another CNI configuration whose file name sorts before Keelson's; remove it"
            ),
        }
        self.logged_outcome = Some(written);
    }
}

impl From<&NodeNetworkInfo> for PeerNode {
    fn from(node: &NodeNetworkInfo) -> Self {
        Self {
            addresses: node.addresses.clone(),
            pod_cidrs: node.pod_cidrs.clone(),
        }
    }
}
