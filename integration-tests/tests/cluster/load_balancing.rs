//! Virtual IPs, requested from the host, which is on the nodes' link but outside the cluster.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::process::Command;
use std::time::Duration;

use integration_tests::{Cluster, Kubectl, poll};

use crate::namespace;

/// A Service and the API stay reachable at their virtual IPs when the announcing nodes are cut off.
pub fn addresses(cluster: &Cluster) {
    let kubectl = cluster.kubectl();
    let n = namespace(cluster, "addresses");
    let k = |line: &str| kubectl.run(&format!("-n {n} {line}"));
    k("create deployment web --image=keelson.dev/web:1 --replicas=3 --port=8080");
    k("expose deployment web --type=LoadBalancer --port=80 --target-port=8080");
    k("rollout status deployment/web --timeout=90s");
    let node: Ipv4Addr = cluster.node_address("node-1").parse().expect("an address");
    let [a, b, c, _] = node.octets();
    let api = Ipv4Addr::new(a, b, c, 10);
    let settings = format!("{{\"data\":{{\"api\":\"{api}\"}}}}");
    kubectl.run(&format!(
        "patch configmap load-balancing -n kube-system -p '{settings}'"
    ));
    let of_web = format!("get service web -n {n} -o 'jsonpath={{.status.loadBalancer.ingress[0].ip}}'");
    let web: Ipv4Addr = address(&kubectl, &of_web);

    // A local cluster's certificates do not include the address.
    let at_api = format!("--server=https://{api}:6443 --tls-server-name=kubernetes --request-timeout=2s");
    let ask_api = || {
        let output = kubectl.call(&format!("{at_api} get nodes -o name"));
        if output.out.contains("node/node-1") {
            Ok(())
        } else {
            Err(output.err)
        }
    };
    poll("the page at the service's address", || page(web));
    poll("the API at its address", ask_api);
    for address in [web, api] {
        let lease =
            format!("{at_api} get lease address-{address} -n kube-public -o 'jsonpath={{.spec.holderIdentity}}'");
        let holder = kubectl.run(&lease);
        let cable = LinkDown::cut(node, &holder);
        poll("the page comes from another machine", || page(web));
        poll("the API answers from another machine", ask_api);
        poll("another machine has the address", || {
            let now = kubectl.call(&lease).out;
            if now.is_empty() || now == holder {
                Err(now)
            } else {
                Ok(())
            }
        });
        drop(cable);
        poll("all machines are there again", || {
            let output = kubectl.call(&format!(
                "--request-timeout=2s get --raw /api/v1/nodes/{holder}/proxy/healthz"
            ));
            if output.code == 0 { Ok(()) } else { Err(output.err) }
        });
    }
    k("delete service web");
    poll("the address is free", || {
        page(web).err().map(drop).ok_or_else(|| "it still answers".to_owned())
    });
}

/// Waits until kubectl prints an IP address.
pub fn address(kubectl: &Kubectl, line: &str) -> Ipv4Addr {
    poll("an address", || {
        let output = kubectl.run(line);
        output.parse().map_err(|_| output)
    })
}

fn page(address: Ipv4Addr) -> Result<(), String> {
    let ask = || {
        let timeout = Duration::from_secs(1);
        let mut stream = TcpStream::connect_timeout(&SocketAddr::new(address.into(), 80), timeout)?;
        stream.set_read_timeout(Some(timeout))?;
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
        let mut text = String::new();
        stream.read_to_string(&mut text).map(|_| text)
    };
    match ask() {
        Ok(text) if text.contains("Hello") => Ok(()),
        Ok(text) => Err(text),
        Err(error) => Err(error.to_string()),
    }
}

/// Keeps a node's link down until dropped.
pub struct LinkDown(String);

impl LinkDown {
    /// `address` is any node's; it identifies the bridge that all nodes are attached to.
    pub fn cut(address: Ipv4Addr, node: &str) -> Self {
        let route = ip(&format!("route get {address}"));
        let mut words = route.split_whitespace().skip_while(|word| *word != "dev");
        let bridge = words.nth(1).expect("a device");
        let number = node.strip_prefix("node-").expect("a node of this cluster");
        let cable = Self(format!("{bridge}-{number}"));
        ip(&format!("link set {} down", cable.0));
        cable
    }
}

impl Drop for LinkDown {
    fn drop(&mut self) {
        ip(&format!("link set {} up", self.0));
    }
}

fn ip(arguments: &str) -> String {
    let output = Command::new("ip").args(arguments.split(' ')).output().expect("run ip");
    assert!(
        output.status.success(),
        "ip {arguments}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8_lossy(&output.stdout).into_owned()
}
