//! The cluster's network: a bridge on the host, and a network namespace per node, attached with a veth pair.

use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::{Context, Result};
use ipnet::Ipv4Net;
use keelson_host::system::host::{mounts_below, run, run_with_input};
use nix::fcntl::{Flock, FlockArg};
use nix::mount::{MntFlags, umount2};
use nix::net::if_::{if_nameindex, if_nametoindex};
use serde::Deserialize;

use super::cluster::{LocalCluster, LocalNode};

/// Where `ip netns` stores named namespaces.
pub const NETNS_DIR: &str = "/run/netns";

/// Serializes subnet allocation and cleanup of the namespace directory among this host's clusters.
pub fn lock() -> Result<Flock<File>> {
    let directory = File::open("/run").context("cannot open /run")?;
    Flock::lock(directory, FlockArg::LockExclusive)
        .map_err(|(_, e)| e)
        .context("cannot lock /run")
}

/// A /24 of 172.30.0.0/16 that overlaps no route of this host. `seed` spreads out clusters created at the same time.
pub fn choose_subnet(seed: u8) -> Result<Ipv4Net> {
    #[derive(Deserialize)]
    struct Route {
        dst: Option<String>,
    }
    let routes: Vec<Route> = serde_json::from_str(&run("ip", &["-json", "-4", "route", "show", "table", "all"])?)
        .context("cannot parse the routing table")?;
    let taken = |route: &Route| route.dst.as_deref().and_then(parse_destination);
    let taken: Vec<Ipv4Net> = routes.iter().filter_map(taken).collect();
    free_network(seed, &taken).context("every /24 of 172.30.0.0/16 is already in use on this host")
}

fn free_network(seed: u8, taken: &[Ipv4Net]) -> Option<Ipv4Net> {
    let networks = (0..=u8::MAX).map(|i| Ipv4Net::new_assert([172, 30, seed.wrapping_add(i), 0].into(), 24));
    networks.into_iter().find(|network| {
        !taken
            .iter()
            .any(|other| other.contains(network) || network.contains(other))
    })
}

/// A route's destination; `None` for the default route.
fn parse_destination(text: &str) -> Option<Ipv4Net> {
    text.parse()
        .ok()
        .or_else(|| text.parse::<Ipv4Addr>().ok().map(Ipv4Net::from))
}

/// Creates the bridge and the nodes' namespaces, if missing.
pub fn ensure(cluster: &LocalCluster) -> Result<()> {
    let bridge = cluster.bridge();
    if !interface_exists(&bridge) {
        let (address, length) = (cluster.host_address(), cluster.shape.network.prefix_len());
        batch(
            &[],
            &format!(
                "link add {bridge} type bridge\naddress add {address}/{length} dev {bridge}\nlink set {bridge} up\n"
            ),
        )?;
    }
    for node in cluster.nodes() {
        if !interface_exists(&cluster.host_veth(&node)) || !Path::new(NETNS_DIR).join(&node.namespace).exists() {
            connect(cluster, &node).with_context(|| format!("cannot set up the network of {}", node.name))?;
        }
    }
    add_ipv6(cluster).context("cannot give the nodes IPv6 addresses; is IPv6 disabled on this host?")
}

fn add_ipv6(cluster: &LocalCluster) -> Result<()> {
    let Some(gateway) = cluster.ipv6_twin(cluster.host_address()) else {
        return Ok(());
    };
    batch(
        &[],
        &format!("address replace {gateway}/64 dev {} nodad\n", cluster.bridge()),
    )?;
    for node in cluster.nodes() {
        if let Some(address) = cluster.ipv6_twin(node.address) {
            batch(
                &["-6", "-netns", &node.namespace],
                &format!("address replace {address}/64 dev eth0 nodad\nroute replace default via {gateway}\n"),
            )?;
        }
    }
    Ok(())
}

fn connect(cluster: &LocalCluster, node: &LocalNode) -> Result<()> {
    let (bridge, cable, namespace) = (cluster.bridge(), cluster.host_veth(node), &node.namespace);
    // Left over from an interrupted attempt.
    if interface_exists(&cable) {
        run("ip", &["link", "delete", &cable])?;
    }
    if !Path::new(NETNS_DIR).join(namespace).exists() {
        run("ip", &["netns", "add", namespace])?;
    }
    batch(
        &[],
        &format!(
            "link add {cable} type veth peer name eth0 netns {namespace}\nlink set {cable} master {bridge}\nlink set {cable} up\n"
        ),
    )?;
    let (address, length, gateway) = (node.address, cluster.shape.network.prefix_len(), cluster.host_address());
    batch(
        &["-netns", namespace],
        &format!(
            "link set lo up\naddress add {address}/{length} dev eth0\nlink set eth0 up\nroute add default via {gateway}\n"
        ),
    )
}

fn batch(options: &[&str], commands: &str) -> Result<()> {
    let arguments = [options, &["-batch", "-"]].concat();
    run_with_input("ip", &arguments, commands).map(drop)
}

/// Asks the kernel, because /sys/class/net shows the network namespace that mounted it, which may be another one.
fn interface_exists(name: &str) -> bool {
    if_nametoindex(name).is_ok()
}

/// Fails unless the cluster's bridge is in this network namespace. Without the bridge, requests to the cluster's
/// addresses would leave by the default route.
pub fn require_bridge(cluster: &LocalCluster) -> Result<()> {
    let bridge = cluster.bridge();
    anyhow::ensure!(
        interface_exists(&bridge),
        "the cluster's bridge {bridge} is not in this network namespace; run this command where the cluster was \
         started, or run `keelson local up` if it is not running"
    );
    Ok(())
}

/// Removes whatever exists of the bridge and namespaces of the cluster `id`.
pub fn remove(id: &str) -> Result<()> {
    let prefix = format!("keelson-{id}-");
    for namespace in names_in(NETNS_DIR).iter().filter(|name| name.starts_with(&prefix)) {
        // This also removes its end of the veth pair and its nftables tables.
        run("ip", &["netns", "delete", namespace])?;
    }
    let cables = format!("kl-{id}");
    let interfaces = if_nameindex().context("cannot list the network interfaces")?;
    let interfaces: Vec<String> = interfaces
        .iter()
        .map(|it| it.name().to_string_lossy().into_owned())
        .collect();
    for interface in interfaces.iter().filter(|name| name.starts_with(&cables)) {
        // A veth whose namespace is being torn down may already be gone.
        if let Err(e) = run("ip", &["link", "delete", interface])
            && interface_exists(interface)
        {
            return Err(e);
        }
    }
    Ok(())
}

/// Whether no cluster is left on this host.
pub fn no_clusters_left() -> bool {
    !names_in(NETNS_DIR).iter().any(|name| name.starts_with("keelson-"))
}

/// Unmounts the mount that `ip netns` creates on its directory, once it is unused.
pub fn unmount_netns_dir() -> Result<()> {
    let directory = File::open(NETNS_DIR).with_context(|| format!("cannot open {NETNS_DIR}"))?;
    // The lock that `ip netns add` takes.
    let _lock = Flock::lock(directory, FlockArg::LockExclusive)
        .map_err(|(_, e)| e)
        .with_context(|| format!("cannot lock {NETNS_DIR}"))?;
    if names_in(NETNS_DIR).is_empty() {
        for mount in mounts_below(Path::new(NETNS_DIR))? {
            umount2(&mount, MntFlags::MNT_DETACH).with_context(|| format!("cannot unmount {}", mount.display()))?;
        }
    }
    Ok(())
}

fn names_in(directory: &str) -> Vec<String> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| entry.file_name().into_string().ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chooses_a_non_overlapping_network() {
        let taken: Vec<Ipv4Net> = ["172.30.7.0/24", "172.30.8.1", "10.0.0.0/8"]
            .iter()
            .filter_map(|text| parse_destination(text))
            .collect();
        assert_eq!(taken.len(), 3);
        assert_eq!(free_network(7, &taken).expect("network").to_string(), "172.30.9.0/24");
        assert_eq!(
            free_network(255, &["172.30.255.128/25".parse().expect("network")])
                .expect("network")
                .to_string(),
            "172.30.0.0/24"
        );
        assert!(free_network(0, &["172.16.0.0/12".parse().expect("network")]).is_none());
        assert!(parse_destination("default").is_none());
    }

    #[test]
    fn interfaces_are_looked_up_in_the_current_network_namespace_as_root() {
        let in_new_namespace = std::thread::spawn(|| {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).expect("a network namespace");
            batch(&[], "link add kl-unit-test type bridge\n").expect("a bridge");
            interface_exists("kl-unit-test")
        });
        assert!(in_new_namespace.join().expect("no panic"));
        assert!(!interface_exists("kl-unit-test"));
    }
}
