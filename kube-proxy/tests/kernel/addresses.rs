//! Virtual IPs: two nodes and a client on one link, in both families.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use kube_proxy::addresses::link::{AnnounceDevice, L2Announcer};
use kube_proxy::rules::{NftFamily, RuleApplier, ServiceRuleSet};
use testing::Wait;

use crate::network::with_kernel;
use crate::support::NetnsHost;

const ADDRESSES: [&str; 2] = ["192.0.2.100", "fd00:2::64"];

/// A node that forwards port 80 of the virtual IPs to a local server.
struct VipTestNode {
    host: NetnsHost,
    link: Arc<L2Announcer>,
}

impl VipTestNode {
    /// Node `n`, at the other end of the switch's port `p<n>`.
    fn new(switch: &NetnsHost, n: u8, name: &str) -> Self {
        let host = NetnsHost::new();
        plug(switch, &host, n);
        host.serve_tcp("[::]:6443", name);
        let own = [format!("192.0.2.{n}"), format!("fd00:2::{n}")];
        let mut rules = ServiceRuleSet::default();
        for (address, own) in ADDRESSES.iter().zip(own) {
            let at = |ip: &str, port| SocketAddr::new(ip.parse().unwrap(), port);
            rules.forward(at(address, 80), at(&own, 6443));
        }
        let (opened, link) = mpsc::channel();
        host.run(move || {
            let runtime = || {
                tokio::runtime::Builder::new_current_thread()
                    .enable_all()
                    .build()
                    .unwrap()
            };
            let mut applier = RuleApplier::new(NftFamily::ALL.to_vec(), 0x4000);
            runtime().block_on(applier.apply(rules)).unwrap();
            std::thread::spawn(move || {
                runtime().block_on(async {
                    let link = Arc::new(L2Announcer::open().unwrap());
                    opened.send(Arc::clone(&link)).unwrap();
                    link.answer().await;
                });
            });
        });
        let link = link.recv().unwrap();
        Self { host, link }
    }

    /// These addresses, each on the device of the link.
    fn ports(&self, addresses: &[&str]) -> BTreeMap<IpAddr, Vec<AnnounceDevice>> {
        let port = with_kernel(&self.host, |kernel| async move {
            let links = kernel.links().await.unwrap();
            let device = links
                .iter()
                .find(|link| link.network.prefix_len() == 24)
                .unwrap()
                .device;
            let mac = kernel.hardware_address(device).await.unwrap().unwrap();
            let source = None;
            AnnounceDevice { device, mac, source }
        });
        addresses.iter().map(|ip| (ip.parse().unwrap(), vec![port])).collect()
    }

    /// The addresses that another host is using.
    fn conflicting(&self, addresses: &[&str]) -> Vec<String> {
        let (link, wanted) = (Arc::clone(&self.link), self.ports(addresses));
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let owners = runtime.block_on(link.owners(&wanted));
        owners.keys().map(ToString::to_string).collect()
    }

    fn hold(&self, addresses: &[&str]) {
        let wanted = self.ports(addresses);
        let link = Arc::clone(&self.link);
        // Multicast memberships belong to the node's network namespace.
        self.host.run(move || link.hold(&wanted));
    }
}

fn plug(switch: &NetnsHost, host: &NetnsHost, n: u8) {
    switch.link(&format!("p{n}"), host, "eth0");
    switch.sh(&format!("ip link set p{n} master br0"));
    host.sh(&format!(
        "ip addr add 192.0.2.{n}/24 dev eth0; ip addr add fd00:2::{n}/64 dev eth0 nodad"
    ));
}

#[test]
fn address_conflict_is_detected_before_acquiring() {
    let (switch, other) = (NetnsHost::new(), NetnsHost::new());
    switch.sh("ip link add br0 type bridge; ip link set br0 up");
    plug(&switch, &other, 9);
    let node = VipTestNode::new(&switch, 1, "one");
    assert!(node.conflicting(&ADDRESSES).is_empty());
    other.sh("ip addr add 192.0.2.100/24 dev eth0; ip addr add fd00:2::64/64 dev eth0 nodad");
    assert_eq!(node.conflicting(&ADDRESSES), ADDRESSES);
    assert!(node.conflicting(&["192.0.2.77"]).is_empty());
}

#[test]
fn client_reaches_the_holder_and_follows_failover() {
    let (switch, client) = (NetnsHost::new(), NetnsHost::new());
    switch.sh("ip link add br0 type bridge; ip link set br0 up");
    plug(&switch, &client, 9);
    let (one, two) = (VipTestNode::new(&switch, 1, "one"), VipTestNode::new(&switch, 2, "two"));
    let at = |address: &str| SocketAddr::new(address.parse().unwrap(), 80).to_string();
    for address in ADDRESSES {
        assert!(client.ask(&at(address)).is_err(), "{address} is nobody's yet");
    }
    one.hold(&ADDRESSES);
    let reaches = |address: &str, holder: &str| client.ask(&at(address)).is_ok_and(|(name, _)| name == holder);
    for address in ADDRESSES {
        // A connection fails if it joins the client's earlier, unanswered neighbor lookup.
        eventually(&format!("{address} is on one"), || reaches(address, "one"));
    }

    two.hold(&ADDRESSES);
    for address in ADDRESSES {
        let ip = address.parse().unwrap();
        // The client has just cached the other node's MAC, and ignores announcements for a second after that.
        eventually(&format!("{address} moves to two"), || {
            two.link.announce(ip);
            reaches(address, "two")
        });
        eventually(&format!("one hears the claim for {address}"), || {
            two.link.announce(ip);
            one.link.claims().contains_key(&ip)
        });
    }

    one.hold(&[]);
    two.hold(&[]);
    for address in ADDRESSES {
        eventually(&format!("{address} is released"), || {
            client.sh("ip neigh flush all; ip -6 neigh flush all");
            client.ask(&at(address)).is_err()
        });
    }
}

fn eventually(what: &str, condition: impl Fn() -> bool) {
    Wait::at_most(Duration::from_secs(90))
        .every(Duration::from_millis(50))
        .until(what, condition);
}
