//! Manages addresses, devices, routes and neighbours through netlink.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::{IpAddr, Ipv4Addr};

use futures_util::TryStreamExt;
use ipnet::IpNet;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::address::{AddressAttribute, AddressHeaderFlags};
use rtnetlink::packet_route::link::{LinkAttribute, LinkFlags};
use rtnetlink::packet_route::neighbour::{NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState};
use rtnetlink::packet_route::route::{RouteAttribute, RouteFlags, RouteMessage, RouteMetric, RouteProtocol, RouteType};
use rtnetlink::{Handle, LinkUnspec, LinkVxlan, LinkWireguard, RouteMessageBuilder};

use super::routes::{ConnectedNetwork, NextHop, VxlanEndpoint};
use crate::wireguard;

/// Marks kube-proxy's routes: one of the few unregistered numbers below 128.
const ROUTE_PROTOCOL: RouteProtocol = RouteProtocol::Other(75);
pub(crate) const TUNNEL_DEVICE: &str = "keelson-vxlan";
const VXLAN_VNI: u32 = 75;

#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    #[error("cannot open a netlink socket")]
    Open(#[source] std::io::Error),
    /// The kernel rejected a request.
    #[error("{what}")]
    Refused {
        /// Describes the failed operation.
        what: String,
        #[source]
        source: rtnetlink::Error,
    },
}

#[derive(Default)]
pub(crate) struct DeviceInfo {
    pub name: String,
    is_loopback: bool,
    mac: Option<Vec<u8>>,
    mtu: Option<u32>,
    is_up: bool,
    has_carrier: bool,
}

fn netlink_error(what: impl Into<String>) -> impl FnOnce(rtnetlink::Error) -> NetworkError {
    let what = what.into();
    move |source| NetworkError::Refused { what, source }
}

/// A netlink connection to the network namespace that it was opened in. Each task needs its own, because the kernel
/// refuses a second dump on a socket with EBUSY.
#[derive(Debug)]
pub struct NetlinkClient {
    handle: Handle,
}

impl NetlinkClient {
    /// Must be called within a Tokio runtime, which drives the connection.
    pub fn open() -> Result<Self, NetworkError> {
        let (connection, handle, _) = rtnetlink::new_connection().map_err(NetworkError::Open)?;
        daemon::spawn(connection);
        Ok(Self { handle })
    }

    /// The directly connected networks, with this node's address in each. Excludes loopback and the tunnel device.
    pub async fn links(&self) -> Result<Vec<ConnectedNetwork>, NetworkError> {
        let tunnels = [
            self.device_index(TUNNEL_DEVICE).await?,
            self.device_index(wireguard::DEVICE).await?,
        ];
        let messages: Vec<_> = self
            .handle
            .address()
            .get()
            .execute()
            .try_collect()
            .await
            .map_err(netlink_error("cannot list addresses"))?;
        let link = |message: &rtnetlink::packet_route::address::AddressMessage| {
            // On point-to-point devices this is the local address, and IFA_ADDRESS is the peer's.
            let local = message.attributes.iter().find_map(|a| match a {
                AddressAttribute::Local(ip) => Some(*ip),
                _ => None,
            });
            let address = message.attributes.iter().find_map(|a| match a {
                AddressAttribute::Address(ip) => Some(*ip),
                _ => None,
            });
            let network = IpNet::new(local.or(address)?, message.header.prefix_len).ok()?;
            let device = message.header.index;
            (!network.addr().is_loopback() && !tunnels.contains(&Some(device)))
                .then_some(ConnectedNetwork { device, network })
        };
        Ok(messages.iter().filter_map(link).collect())
    }

    async fn device_index(&self, name: &str) -> Result<Option<u32>, NetworkError> {
        let found = self
            .handle
            .link()
            .get()
            .match_name(name.to_string())
            .execute()
            .try_next()
            .await;
        match found {
            Ok(link) => Ok(link.map(|link| link.header.index)),
            Err(error) if is_errno(&error, libc::ENODEV) => Ok(None),
            Err(error) => Err(netlink_error(format!("cannot look up device {name}"))(error)),
        }
    }

    /// Adds missing addresses to `lo`, where they are local and not advertised to any network.
    pub async fn add_loopback_addresses(&self, addresses: &[IpAddr]) -> Result<(), NetworkError> {
        self.add_addresses("lo", addresses).await
    }

    /// Adds missing addresses to the device, if it exists.
    pub(crate) async fn add_addresses(&self, name: &str, addresses: &[IpAddr]) -> Result<(), NetworkError> {
        let Some(device) = self.device_index(name).await? else {
            return Ok(());
        };
        for ip in addresses {
            if self.has_address(device, *ip).await? {
                continue;
            }
            let mut add = self.handle.address().add(device, *ip, max_prefix(ip));
            if ip.is_ipv6() {
                // The address would be unusable during duplicate address detection.
                add.message_mut().header.flags |= AddressHeaderFlags::Nodad;
            }
            add.replace()
                .execute()
                .await
                .map_err(netlink_error(format!("cannot add address {ip} to {name}")))?;
        }
        Ok(())
    }

    async fn has_address(&self, device: u32, ip: IpAddr) -> Result<bool, NetworkError> {
        let list = self.handle.address().get();
        let list = list.set_link_index_filter(device).set_address_filter(ip);
        let found: Vec<_> = list
            .execute()
            .try_collect()
            .await
            .map_err(netlink_error("cannot list addresses"))?;
        Ok(!found.is_empty())
    }

    /// Ignores addresses that are not present.
    pub async fn remove_loopback_addresses(&self, addresses: &[IpAddr]) -> Result<(), NetworkError> {
        let Some(lo) = self.device_index("lo").await? else {
            return Ok(());
        };
        for ip in addresses {
            let list = self
                .handle
                .address()
                .get()
                .set_link_index_filter(lo)
                .set_address_filter(*ip);
            let found: Vec<_> = list
                .execute()
                .try_collect()
                .await
                .map_err(netlink_error("cannot list addresses"))?;
            for message in found {
                let removed = self.handle.address().del(message).execute().await;
                removed.map_err(netlink_error(format!("cannot remove address {ip} from lo")))?;
            }
        }
        Ok(())
    }

    /// Reconciles kube-proxy's routes to `routes`. `own` is the local tunnel endpoint, whose device is created on
    /// demand.
    pub async fn apply_routes(
        &self,
        routes: &BTreeMap<IpNet, NextHop>,
        own: Option<VxlanEndpoint>,
        port: u16,
        mtu: Option<u32>,
    ) -> Result<(), NetworkError> {
        let tunnels: Vec<VxlanEndpoint> = routes
            .values()
            .filter_map(|hop| match hop {
                NextHop::Vxlan(end) => Some(*end),
                NextHop::Direct { .. } | NextHop::Wireguard => None,
            })
            .collect();
        let tunnel = match own {
            Some(own) if !tunnels.is_empty() => Some(self.ensure_tunnel_device(own, port, mtu).await?),
            _ => self.device_index(TUNNEL_DEVICE).await?,
        };
        // A node can report an address that the kernel rejects, which must not affect the routes to the others.
        let mut result = Ok(());
        if let Some(tunnel) = tunnel {
            result = self.apply_neighbours(tunnel, &tunnels).await;
        }
        let wireguard = self.device_index(wireguard::DEVICE).await?;
        let existing = self.our_routes().await?;
        let mut kept = HashSet::new();
        for (cidr, hop) in routes {
            let Some(wanted) = route_message(*cidr, hop, tunnel, wireguard) else {
                continue;
            };
            if existing
                .get(cidr)
                .is_some_and(|found| next_hop(found) == next_hop(&wanted))
            {
                kept.insert(*cidr);
                continue;
            }
            // The kernel resolves an IPv6 gateway through existing routes, and the old one would lead to another
            // device.
            if let (IpNet::V6(_), Some(old)) = (cidr, existing.get(cidr)) {
                let removed = self.handle.route().del(old.clone()).execute().await;
                removed.map_err(netlink_error(format!("cannot replace the route to {cidr}")))?;
            }
            let added = self.handle.route().add(wanted).replace().execute().await;
            if added.is_ok() {
                tracing::info!(%cidr, ?hop, "route");
            }
            result = result.and(added.map_err(netlink_error(format!("cannot add the route to {cidr}"))));
            kept.insert(*cidr);
        }
        for (cidr, message) in existing.into_iter().filter(|(cidr, _)| !kept.contains(cidr)) {
            let removed = self.handle.route().del(message).execute().await;
            removed.map_err(netlink_error(format!("cannot remove the route to {cidr}")))?;
            tracing::info!(%cidr, "route removed");
        }
        result
    }

    /// Removes kube-proxy's routes and the tunnel device.
    pub async fn remove_routes(&self) -> Result<(), NetworkError> {
        self.apply_routes(&BTreeMap::new(), None, 0, None).await?;
        self.remove_device(TUNNEL_DEVICE).await?;
        self.remove_device(wireguard::DEVICE).await
    }

    pub(crate) async fn remove_device(&self, name: &str) -> Result<(), NetworkError> {
        let Some(device) = self.device_index(name).await? else {
            return Ok(());
        };
        let removed = self.handle.link().del(device).execute().await;
        removed.map_err(netlink_error(format!("cannot remove the device {name}")))
    }

    pub(crate) async fn ensure_wireguard_device(&self, mtu: Option<u32>) -> Result<(), NetworkError> {
        if self.device_index(wireguard::DEVICE).await?.is_none() {
            let add = self.handle.link().add(LinkWireguard::new(wireguard::DEVICE).build());
            add.execute().await.map_err(netlink_error(
                "cannot create the WireGuard device, which needs the kernel module `wireguard`",
            ))?;
        }
        match self.device_index(wireguard::DEVICE).await? {
            Some(device) => self.bring_up(device, mtu).await,
            None => Ok(()),
        }
    }

    async fn our_routes(&self) -> Result<BTreeMap<IpNet, RouteMessage>, NetworkError> {
        let routes = self.all_routes().await?.into_iter();
        let ours = routes.filter(|route| route.header.protocol == ROUTE_PROTOCOL);
        Ok(ours.filter_map(|route| Some((destination(&route)?, route))).collect())
    }

    async fn all_routes(&self) -> Result<Vec<RouteMessage>, NetworkError> {
        let mut found = Vec::new();
        for query in [
            RouteMessageBuilder::<Ipv4Addr>::new().build(),
            RouteMessageBuilder::<std::net::Ipv6Addr>::new().build(),
        ] {
            let messages: Vec<_> = self
                .handle
                .route()
                .get(query)
                .execute()
                .try_collect()
                .await
                .map_err(netlink_error("cannot list routes"))?;
            found.extend(messages);
        }
        Ok(found)
    }

    /// Creates the tunnel device, replaces it if its MAC address is wrong, and repairs external changes.
    async fn ensure_tunnel_device(&self, own: VxlanEndpoint, port: u16, mtu: Option<u32>) -> Result<u32, NetworkError> {
        if let Some(device) = self.device_index(TUNNEL_DEVICE).await? {
            if self.device_info(device).await?.mac.as_deref() == Some(&own.mac()) {
                self.prepare_tunnel(device, own, mtu).await?;
                return Ok(device);
            }
            self.handle
                .link()
                .del(device)
                .execute()
                .await
                .map_err(netlink_error("cannot replace the tunnel device"))?;
        }
        let message = LinkVxlan::new(TUNNEL_DEVICE, VXLAN_VNI)
            .port(port)
            .learning(false)
            .address(own.mac().to_vec());
        let message = match own.node {
            IpAddr::V4(ip) => message.local(ip),
            IpAddr::V6(ip) => message.local6(ip),
        };
        let created = self.handle.link().add(message.build()).execute().await;
        created.map_err(netlink_error("cannot create the tunnel device"))?;
        let Some(device) = self.device_index(TUNNEL_DEVICE).await? else {
            return Err(netlink_error("cannot find the tunnel device")(
                rtnetlink::Error::RequestFailed,
            ));
        };
        self.prepare_tunnel(device, own, mtu).await?;
        tracing::info!(device = TUNNEL_DEVICE, address = %own.inner, "made");
        Ok(device)
    }

    async fn prepare_tunnel(&self, device: u32, own: VxlanEndpoint, mtu: Option<u32>) -> Result<(), NetworkError> {
        self.bring_up(device, mtu).await?;
        self.add_addresses(TUNNEL_DEVICE, &[own.inner]).await
    }

    /// Sets a tunnel device's MTU and state. Skips values that are already correct, which would trigger a change
    /// notification.
    async fn bring_up(&self, device: u32, mtu: Option<u32>) -> Result<(), NetworkError> {
        let link = self.device_info(device).await?;
        if let Some(mtu) = mtu.filter(|mtu| link.mtu != Some(*mtu)) {
            let message = LinkUnspec::new_with_index(device).mtu(mtu).build();
            self.handle
                .link()
                .set(message)
                .execute()
                .await
                .map_err(netlink_error("cannot set the tunnel device's MTU"))?;
        }
        if !link.is_up {
            let up = LinkUnspec::new_with_index(device).up().build();
            let started = self.handle.link().set(up).execute().await;
            started.map_err(netlink_error("cannot bring up the tunnel device"))?;
        }
        Ok(())
    }

    async fn device_info(&self, device: u32) -> Result<DeviceInfo, NetworkError> {
        let link = self.handle.link().get().match_index(device).execute().try_next().await;
        let mut found = DeviceInfo::default();
        if let Some(link) = link.map_err(netlink_error("cannot read a network device"))? {
            found.is_up = link.header.flags.contains(LinkFlags::Up);
            found.has_carrier = link.header.flags.contains(LinkFlags::LowerUp);
            found.is_loopback = link.header.flags.contains(LinkFlags::Loopback);
            for attribute in link.attributes {
                match attribute {
                    LinkAttribute::Address(mac) => found.mac = Some(mac),
                    LinkAttribute::IfName(name) => found.name = name,
                    LinkAttribute::Mtu(mtu) => found.mtu = Some(mtu),
                    _ => (),
                }
            }
        }
        Ok(found)
    }

    /// The device's MAC address, if it is an Ethernet device.
    pub async fn hardware_address(&self, device: u32) -> Result<Option<[u8; 6]>, NetworkError> {
        Ok(self.device_info(device).await?.mac.and_then(|mac| mac.try_into().ok()))
    }

    /// Whether the device is up and has a link.
    pub(crate) async fn has_carrier(&self, device: u32) -> Result<bool, NetworkError> {
        Ok(self.device_info(device).await?.has_carrier)
    }

    /// The devices that have one of these addresses, except loopback.
    pub(crate) async fn devices_with(&self, addresses: &[IpAddr]) -> Result<Vec<DeviceInfo>, NetworkError> {
        let mut devices = Vec::new();
        for link in self.links().await? {
            if addresses.contains(&link.network.addr()) {
                devices.push(self.device_info(link.device).await?);
            }
        }
        devices.retain(|device| !device.is_loopback);
        Ok(devices)
    }

    /// The smallest MTU of the routes to `peers`. Without any, that of the device with one of the node's `own`
    /// addresses, or else of the default routes.
    pub(crate) async fn underlay_mtu(&self, own: &[IpAddr], peers: &[IpAddr]) -> Result<Option<u32>, NetworkError> {
        let mut routes = Vec::new();
        for peer in peers {
            routes.extend(self.route_to(*peer).await);
        }
        if let Some(mtu) = self.smallest_mtu(&routes).await? {
            return Ok(Some(mtu));
        }
        if let Some(mtu) = self
            .devices_with(own)
            .await?
            .iter()
            .filter_map(|device| device.mtu)
            .min()
        {
            return Ok(Some(mtu));
        }
        let mut defaults = self.all_routes().await?;
        defaults
            .retain(|route| route.header.destination_prefix_length == 0 && route.header.table == libc::RT_TABLE_MAIN);
        self.smallest_mtu(&defaults).await
    }

    /// `None` if the address is unreachable.
    async fn route_to(&self, ip: IpAddr) -> Option<RouteMessage> {
        let mut query = RouteMessageBuilder::<IpAddr>::new()
            .destination_prefix(ip, max_prefix(&ip))
            .ok()?
            .build();
        // The configured route, without a path MTU that ICMP messages have lowered for a few minutes.
        query.header.flags |= RouteFlags::FibMatch;
        self.handle.route().get(query).execute().try_next().await.ok()?
    }

    async fn smallest_mtu(&self, routes: &[RouteMessage]) -> Result<Option<u32>, NetworkError> {
        let mut devices = BTreeSet::new();
        let mut mtus = Vec::new();
        let unicast = routes.iter().filter(|route| route.header.kind == RouteType::Unicast);
        for attribute in unicast.flat_map(|route| &route.attributes) {
            match attribute {
                RouteAttribute::Oif(device) => _ = devices.insert(*device),
                RouteAttribute::MultiPath(hops) => devices.extend(hops.iter().map(|hop| hop.interface_index)),
                RouteAttribute::Metrics(metrics) => mtus.extend(metrics.iter().filter_map(|metric| match metric {
                    RouteMetric::Mtu(mtu) => Some(*mtu),
                    _ => None,
                })),
                _ => (),
            }
        }
        for device in devices {
            let device = self.device_info(device).await?;
            mtus.extend(device.mtu.filter(|_| !device.is_loopback));
        }
        Ok(mtus.into_iter().min())
    }

    /// Reconciles the tunnel's neighbour entries (inner address to MAC) and FDB entries (MAC to node).
    async fn apply_neighbours(&self, device: u32, endpoints: &[VxlanEndpoint]) -> Result<(), NetworkError> {
        let mut result = Ok(());
        for end in endpoints {
            let neighbours = self.handle.neighbours();
            let inner = neighbours
                .add(device, end.inner)
                .link_layer_address(&end.mac())
                .replace()
                .execute()
                .await;
            result = result.and(inner.map_err(netlink_error(format!("cannot add neighbour {}", end.inner))));
            let outer = neighbours.add_bridge(device, &end.mac()).destination(end.node);
            let outer = outer.flags(NeighbourFlags::Own).replace().execute().await;
            result = result.and(outer.map_err(netlink_error(format!("cannot add the tunnel to {}", end.node))));
        }
        let wanted_macs: HashSet<Vec<u8>> = endpoints.iter().map(|end| end.mac().to_vec()).collect();
        for family in [AddressFamily::Inet, AddressFamily::Inet6, AddressFamily::Bridge] {
            let list = self.handle.neighbours().get().set_address_family(family).execute();
            let found: Vec<NeighbourMessage> = list
                .try_collect()
                .await
                .map_err(netlink_error("cannot list neighbours"))?;
            for message in found {
                let gone = neighbour_mac(&message).is_some_and(|mac| !wanted_macs.contains(mac));
                let permanent = message.header.state == NeighbourState::Permanent;
                if message.header.ifindex == device && permanent && gone {
                    self.handle
                        .neighbours()
                        .del(message)
                        .execute()
                        .await
                        .map_err(netlink_error("cannot remove a neighbour"))?;
                }
            }
        }
        result
    }
}

fn neighbour_mac(message: &NeighbourMessage) -> Option<&Vec<u8>> {
    message.attributes.iter().find_map(|a| match a {
        NeighbourAttribute::LinkLayerAddress(address) => Some(address),
        _ => None,
    })
}

fn max_prefix(ip: &IpAddr) -> u8 {
    if ip.is_ipv4() { 32 } else { 128 }
}

fn is_errno(error: &rtnetlink::Error, errno: i32) -> bool {
    matches!(error, rtnetlink::Error::NetlinkError(message) if message.raw_code().abs() == errno)
}

/// None for a tunnel route without a tunnel device.
fn route_message(cidr: IpNet, hop: &NextHop, tunnel: Option<u32>, wireguard: Option<u32>) -> Option<RouteMessage> {
    let builder = RouteMessageBuilder::<IpAddr>::new().protocol(ROUTE_PROTOCOL);
    let builder = builder.destination_prefix(cidr.network(), cidr.prefix_len()).ok()?;
    let builder = match hop {
        NextHop::Direct { gateway, device } => builder.gateway(*gateway).ok()?.output_interface(*device),
        // The gateway lies inside the route's own destination, so it must be marked on-link.
        NextHop::Vxlan(end) => builder.gateway(end.inner).ok()?.output_interface(tunnel?).onlink(),
        NextHop::Wireguard => builder.output_interface(wireguard?),
    };
    Some(builder.build())
}

fn destination(message: &RouteMessage) -> Option<IpNet> {
    use rtnetlink::packet_route::route::RouteAddress;
    let ip = message.attributes.iter().find_map(|a| match a {
        RouteAttribute::Destination(RouteAddress::Inet(ip)) => Some(IpAddr::V4(*ip)),
        RouteAttribute::Destination(RouteAddress::Inet6(ip)) => Some(IpAddr::V6(*ip)),
        _ => None,
    })?;
    IpNet::new(ip, message.header.destination_prefix_length).ok()
}

/// Gateway and device of a route.
fn next_hop(message: &RouteMessage) -> (Option<&RouteAttribute>, Option<&RouteAttribute>) {
    let find = |wanted: fn(&RouteAttribute) -> bool| message.attributes.iter().find(|a| wanted(a));
    (
        find(|a| matches!(a, RouteAttribute::Gateway(_))),
        find(|a| matches!(a, RouteAttribute::Oif(_))),
    )
}
