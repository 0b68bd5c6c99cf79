//! The preflight check that the cluster's networks do not hide addresses that this host uses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use anyhow::{Result, ensure};
use ipnet::IpNet;

use crate::config::{ClusterConfig, Network, rules};
use crate::system::{host, output};

/// Shorter prefixes stand for a default route, as with VPNs.
const MIN_PREFIX: u8 = 8;

/// Checks a host that is not a node yet. A node has addresses and routes in these networks by design.
pub fn check(config: &ClusterConfig, address: Option<IpAddr>) -> Result<()> {
    // A node that joins again may have lost its credentials, and one that was set up by hand may not record its address.
    if super::this_node().is_some() || std::path::Path::new("/etc/kubernetes/pki/kubelet.kubeconfig").exists() {
        return Ok(());
    }
    let primary = config.primary_service_cidr();
    if let Some(address) = address.filter(|address| address.is_ipv6() != primary.addr().is_ipv6()) {
        let problem = format!("{address} is not in the IP family of the Service network {primary}");
        // Earlier releases accepted this with the default networks.
        ensure!(
            config.network.service_cidrs == Network::default().service_cidrs,
            "{problem}; choose another with --address"
        );
        output::line(format_args!(
            "warning: {problem}; see --pod-cidr and --service-cidr of `keelson init`"
        ));
    }
    let table = |name| std::fs::read_to_string(format!("/proc/net/{name}")).unwrap_or_default();
    let routes = parse_routes(&table("route"), &table("ipv6_route"));
    let mut errors = Vec::new();
    for (is_fatal, text) in find(&config.network, &host::addresses()?, &routes) {
        match is_fatal && !config.network.allow_overlap {
            true => errors.push(text),
            false => output::line(format_args!("warning: {text}")),
        }
    }
    ensure!(
        errors.is_empty(),
        "{}; choose other networks with --pod-cidr and --service-cidr of `keelson init`, or set network.allowOverlap in the cluster configuration",
        errors.join("; ")
    );
    Ok(())
}

/// Each overlap, and whether it is fatal. Of a wider route, the part that the cluster hides may well be unused.
fn find(network: &Network, addresses: &[IpAddr], routes: &[(IpNet, String)]) -> Vec<(bool, String)> {
    let pods = network.pod_cidrs.iter().map(|cidr| ("pod", cidr));
    let mut found = Vec::new();
    for (kind, cidr) in pods.chain(network.service_cidrs.iter().map(|cidr| ("Service", cidr))) {
        if let Some(address) = addresses.iter().find(|address| cidr.contains(*address)) {
            found.push((
                true,
                format!("the {kind} network {cidr} contains this host's address {address}"),
            ));
            continue;
        }
        let overlapping = routes
            .iter()
            .filter(|(route, _)| route.prefix_len() >= MIN_PREFIX && rules::overlaps(cidr, route));
        if let Some((route, device)) = overlapping.max_by_key(|(route, _)| route.prefix_len()) {
            // In this mode, the operator routes the pod network.
            let is_intended = kind == "pod" && network.mode == "none";
            found.push((
                cidr.contains(route) && !is_intended,
                format!("the {kind} network {cidr} overlaps this host's route to {route} on {device}"),
            ));
        }
    }
    found
}

/// The destination and device of each route in `/proc/net/route` and `/proc/net/ipv6_route`.
fn parse_routes(ipv4: &str, ipv6: &str) -> Vec<(IpNet, String)> {
    let ipv4 = ipv4.lines().filter_map(|line| {
        let fields = Vec::from_iter(line.split_whitespace());
        let address =
            |index: usize| Some(Ipv4Addr::from(u32::from_str_radix(fields.get(index)?, 16).ok()?.to_ne_bytes()).into());
        Some((
            IpNet::with_netmask(address(1)?, address(7)?).ok()?,
            fields[0].to_owned(),
        ))
    });
    let ipv6 = ipv6.lines().filter_map(|line| {
        let mut fields = line.split_whitespace();
        let address = Ipv6Addr::from(u128::from_str_radix(fields.next()?, 16).ok()?);
        let prefix = u8::from_str_radix(fields.next()?, 16).ok()?;
        Some((IpNet::new(address.into(), prefix).ok()?, fields.next_back()?.to_owned()))
    });
    ipv4.chain(ipv6).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_narrow_routes_are_fatal() {
        for (address, route, expected) in [
            ("192.0.2.1", "0.0.0.0/1", &[][..]),
            ("10.244.3.4", "10.244.3.0/24", &[true]),
            ("192.0.2.1", "10.96.7.0/24", &[true]),
            ("10.0.0.1", "10.0.0.0/8", &[false, false]),
        ] {
            let found = find(
                &Network::default(),
                &[address.parse().unwrap()],
                &[(route.parse().unwrap(), "eth0".into())],
            );
            assert_eq!(
                Vec::from_iter(found.iter().map(|(is_fatal, _)| *is_fatal)),
                expected,
                "{found:?}"
            );
        }
    }

    #[test]
    fn kernel_route_tables_are_parsed() {
        let ipv4 = "Iface\tDestination\tGateway\neth0\t0007600A\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0\n";
        let ipv6 = "fd000042000000000000000000000000 40 0 00 0 00000100 00000001 00000000 00000001 eth1\n";
        let expected = [("10.96.7.0/24", "eth0"), ("fd00:42::/64", "eth1")];
        assert_eq!(
            parse_routes(ipv4, ipv6),
            expected.map(|(route, device)| (route.parse().unwrap(), device.to_owned()))
        );
    }
}
