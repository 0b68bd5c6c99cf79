//! `/reachability`: tells the controller manager whether this node can reach another whose heartbeats have stopped.
//!
//! The probes are TCP connections that the other host's kernel accepts or refuses, so no daemon has to run there.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use serde_json::{Value, json};
use tokio::net::TcpStream;

pub(super) const PATH: &str = "/reachability";
/// The kubelet's port and kube-proxy's health port, which a node's firewall is the most likely to leave open.
const PORTS: [u16; 2] = [10250, 10256];
const MAX_ADDRESSES: usize = 2;
/// New connections instead of the kernel's retransmissions, of which only one fits into a probe.
const ATTEMPTS: u32 = 10;
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(250);
const PROBE_DURATION: Duration = Duration::from_secs(3);

/// Probes the addresses in the parameters `target` and `control`.
pub(super) async fn probe(query: &str) -> Result<Value, String> {
    let target = endpoints(query, "target")?;
    let control = endpoints(query, "control")?;
    let (target, control) = tokio::join!(is_reachable(&target), is_reachable(&control));
    Ok(json!({"target": target, "control": control}))
}

fn endpoints(query: &str, parameter: &str) -> Result<Vec<SocketAddr>, String> {
    let invalid = || format!("{parameter}: expected at most {MAX_ADDRESSES} IP addresses of a node");
    let mut parameters = form_urlencoded::parse(query.as_bytes());
    let (_, list) = parameters.find(|(key, _)| key == parameter).ok_or_else(invalid)?;
    let addresses: Result<Vec<IpAddr>, _> = list.split(',').map(str::parse).collect();
    let addresses = addresses.map_err(|_| invalid())?;
    if addresses.len() > MAX_ADDRESSES || !addresses.iter().all(is_node_address) {
        return Err(invalid());
    }
    let with_ports = |address: IpAddr| PORTS.map(|port| SocketAddr::new(address, port));
    Ok(addresses.into_iter().flat_map(with_ports).collect())
}

/// A node reports its own addresses, and must not direct probes at what is local to the witness.
fn is_node_address(address: &IpAddr) -> bool {
    let address = address.to_canonical();
    let is_link_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    !(is_link_local || address.is_loopback() || address.is_unspecified() || address.is_multicast())
}

async fn is_reachable(endpoints: &[SocketAddr]) -> bool {
    let attempt = async |number: u32, endpoint: SocketAddr| {
        tokio::time::sleep(ATTEMPT_INTERVAL * number).await;
        match TcpStream::connect(endpoint).await {
            Ok(_) => true,
            Err(error) => error.kind() == ErrorKind::ConnectionRefused,
        }
    };
    let mut attempts = FuturesUnordered::new();
    for number in 0..ATTEMPTS {
        attempts.extend(endpoints.iter().map(|endpoint| attempt(number, *endpoint)));
    }
    let any_response = async {
        while let Some(has_responded) = attempts.next().await {
            if has_responded {
                return true;
            }
        }
        false
    };
    tokio::time::timeout(PROBE_DURATION, any_response).await == Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_of_other_hosts_are_accepted() {
        let parsed = endpoints("target=192.0.2.1%2C2001%3Adb8%3A%3A1&control=x", "target").unwrap();
        assert_eq!(
            Vec::from_iter(parsed.iter().map(ToString::to_string)),
            [
                "192.0.2.1:10250",
                "192.0.2.1:10256",
                "[2001:db8::1]:10250",
                "[2001:db8::1]:10256"
            ]
        );
        let too_many = "192.0.2.1,192.0.2.2,192.0.2.3";
        for list in [
            "",
            "node-1",
            "192.0.2.1:22",
            "::ffff:127.0.0.1",
            "169.254.0.1",
            "fe80::1",
            too_many,
        ] {
            assert!(endpoints(&format!("target={list}"), "target").is_err(), "{list}");
        }
        assert!(endpoints("target=192.0.2.1", "control").is_err());
    }

    #[tokio::test]
    async fn host_whose_daemons_are_stopped_is_reachable() {
        let closed = testing::ReservedPort::reserve();
        assert!(is_reachable(&[SocketAddr::from(([127, 0, 0, 1], closed.number()))]).await);
    }
}
