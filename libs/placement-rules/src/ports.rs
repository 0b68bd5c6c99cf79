//! Host ports: two pods on a node cannot use the same port on overlapping addresses.

use api::core::v1::PodSpec;
use api::requests::ContainerLifetime;

use crate::requests::containers_in_start_order;

const ANY_ADDRESS: &str = "0.0.0.0";

/// A port that a pod binds on its node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct HostPort {
    /// "TCP", "UDP" or "SCTP".
    pub protocol: String,
    /// The address, "0.0.0.0" for all.
    pub ip: String,
    pub port: i32,
}

impl HostPort {
    /// Whether the two conflict on one node.
    pub fn collides_with(&self, other: &Self) -> bool {
        self.protocol == other.protocol
            && self.port == other.port
            && (self.ip == other.ip || self.ip == ANY_ADDRESS || other.ip == ANY_ADDRESS)
    }
}

/// A pod's host ports. Regular init containers are skipped, because they hold theirs only briefly.
pub fn of_pod(spec: &PodSpec) -> impl Iterator<Item = HostPort> + '_ {
    let lasting = containers_in_start_order(spec).filter(|(runs, _)| *runs != ContainerLifetime::Init);
    let ports = lasting.flat_map(|(_, container)| container.ports.iter().flatten());
    ports.filter_map(|port| {
        Some(HostPort {
            port: port.host_port.filter(|port| *port > 0)?,
            protocol: port.protocol.clone().unwrap_or_else(|| "TCP".to_owned()),
            ip: port
                .host_ip
                .clone()
                .filter(|ip| !ip.is_empty())
                .unwrap_or_else(|| ANY_ADDRESS.to_owned()),
        })
    })
}

#[cfg(test)]
mod tests {
    use api::Object;
    use api::core::v1::Pod;
    use serde_json::json;

    use super::*;

    fn ports(ip: &str, protocol: &str, port: i32) -> Vec<HostPort> {
        let port = json!({"hostIP": ip, "protocol": protocol, "hostPort": port, "containerPort": 1});
        let pod = json!({"spec": {"containers": [{"name": "c", "ports": [port]}]}});
        of_pod(&Pod::from_value(pod).unwrap().spec.unwrap()).collect()
    }

    #[test]
    fn host_ports_conflict_on_same_or_wildcard_address() {
        let first = &ports("127.0.0.1", "TCP", 80)[0];
        for (ip, protocol, port, collides) in [
            ("127.0.0.1", "TCP", 80, true),
            ("", "TCP", 80, true),
            ("0.0.0.0", "TCP", 80, true),
            ("10.0.0.1", "TCP", 80, false),
            ("127.0.0.1", "UDP", 80, false),
            ("127.0.0.1", "TCP", 81, false),
        ] {
            let second = &ports(ip, protocol, port)[0];
            assert_eq!(
                (first.collides_with(second), second.collides_with(first)),
                (collides, collides),
                "{second:?}"
            );
        }
        assert!(ports("", "TCP", 0).is_empty());
    }

    #[test]
    fn sidecars_use_host_ports_and_init_containers_do_not() {
        for (policy, expected) in [(json!("Always"), 1), (json!(null), 0)] {
            let container =
                json!({"name": "i", "restartPolicy": policy, "ports": [{"containerPort": 1, "hostPort": 80}]});
            let pod = Pod::from_value(json!({"spec": {"containers": [], "initContainers": [container]}})).unwrap();
            assert_eq!(of_pod(&pod.spec.unwrap()).count(), expected);
        }
    }
}
