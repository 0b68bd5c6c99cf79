//! The pod network on a host with its own firewalls and networks.

use std::time::Duration;

use testing::Wait;

use crate::machine::Machine;
use crate::{ADDRESS, TIMEOUT, keelson, kubectl, machine_with_kubectl};

/// The configuration as installed by the podman package.
const PODMAN: &str = r#"{"cniVersion": "0.4.0", "name": "podman", "plugins": [{"type": "bridge", "bridge": "cni-podman0", "isGateway": true,
    "ipam": {"type": "host-local", "ranges": [[{"subnet": "10.88.0.0/16"}]]}}, {"type": "portmap", "capabilities": {"portMappings": true}}]}"#;
/// The filter table as Docker leaves it.
const DOCKER: &str = "*filter\n:INPUT ACCEPT [0:0]\n:FORWARD DROP [0:0]\n:OUTPUT ACCEPT [0:0]\n:DOCKER - [0:0]\n:DOCKER-USER - [0:0]\n\
    -A FORWARD -j DOCKER-USER\n-A FORWARD -o docker0 -j DOCKER\n-A FORWARD -i docker0 ! -o docker0 -j ACCEPT\n-A DOCKER-USER -j RETURN\nCOMMIT\n";
pub const PODS: &str = r#"---
{apiVersion: v1, kind: Pod, metadata: {name: a}, spec: {containers: [{name: c, image: "keelson.dev/pause:1"}]}}
---
{apiVersion: v1, kind: Pod, metadata: {name: b, labels: {app: b}}, spec: {containers: [{name: c, image: "keelson.dev/pause:1", ports: [{containerPort: 80, hostPort: 8081}]}]}}
"#;
const DENY: &str = r#"---
{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: deny}, spec: {podSelector: {matchLabels: {app: b}}, policyTypes: [Ingress]}}
"#;

/// Whether one pod's packets reach another. A closed port refuses the connection, while a firewall drops it.
pub fn reaches(machine: &Machine, from: &str, to: &str) -> bool {
    let script = format!(
        "for ns in /run/netns/*; do nsenter --net=$ns ip -4 -o address | grep -q '{from}/' || continue; \
         nsenter --net=$ns timeout 2 bash -c '</dev/tcp/{to}/80'; done"
    );
    let output = machine.try_run(["sh", "-c", &script]);
    String::from_utf8_lossy(&output.stderr).contains("refused")
}

pub fn wait(what: &str, holds: impl FnMut() -> bool) {
    Wait::at_most(TIMEOUT).until(what, holds);
}

#[test]
fn pod_network_works_beside_other_firewalls() {
    let (_folder, machine) = machine_with_kubectl("fire");
    machine.run(["mkdir", "-p", "/etc/cni/net.d"]);
    machine.write("/etc/cni/net.d/87-podman-bridge.conflist", PODMAN.as_bytes());
    keelson(&machine, &format!("init --name one --address {ADDRESS}")).expect("a cluster");
    let apply = |manifest: &str| {
        machine.write("/root/manifest.yaml", manifest.as_bytes());
        wait("the manifest to be accepted", || {
            kubectl(&machine, "apply -f /root/manifest.yaml").contains('/')
        });
    };
    apply(PODS);
    let address = |pod: &str| kubectl(&machine, &format!("get pod {pod} -o jsonpath={{.status.podIP}}"));
    wait("both pods to have addresses", || {
        ["a", "b"].iter().all(|pod| !address(pod).is_empty())
    });
    let (a, b) = (address("a"), address("b"));
    assert!(
        a.starts_with("10.244.") && b.starts_with("10.244."),
        "not podman's: {a}, {b}"
    );
    wait("one pod to reach the other", || reaches(&machine, &a, &b));

    eprintln!("--- Docker comes and drops what it does not know");
    machine.write("/root/docker", DOCKER.as_bytes());
    machine.run(["sh", "-c", "iptables-restore < /root/docker"]);
    wait("Docker's firewall to let them pass", || reaches(&machine, &a, &b));
    let rules = machine.run(["iptables", "-S", "FORWARD"]);
    assert!(
        rules.contains("-P FORWARD DROP"),
        "Docker's policy is as it was: {rules}"
    );

    eprintln!("--- a policy holds after the machine's firewall was loaded anew");
    apply(DENY);
    wait("the policy to hold", || !reaches(&machine, &a, &b));
    machine.run(["systemctl", "start", "nftables"]);
    for verb in ["reload", "restart"] {
        machine.run(["systemctl", verb, "nftables"]);
        let tables = || machine.run(["nft", "list", "tables"]);
        Wait::at_most(Duration::from_secs(5)).until("the tables to be back", || {
            ["ip keelson-policy", "ip keelson-proxy"]
                .iter()
                .all(|table| tables().contains(table))
        });
        assert!(!reaches(&machine, &a, &b), "after {verb}");
        assert!(reaches(&machine, &b, &a), "after {verb}");
        wait("the host port to be back", || {
            machine
                .run(["iptables", "-t", "nat", "-S"])
                .contains("--dport 8081 -j DNAT")
        });
    }

    eprintln!("--- an operator's own firewall is the operator's, and the journal says what helps");
    machine.run([
        "nft",
        "add table inet own; add chain inet own forward { type filter hook forward priority 0; policy drop; }",
    ]);
    let remedy = "nft insert rule inet own forward ip saddr 10.244.0.0/16 accept";
    let warnings = || {
        machine.run([
            "journalctl",
            "--no-pager",
            "--output=cat",
            "--priority=warning",
            "--unit=kube-proxy",
        ])
    };
    wait("a warning", || warnings().contains(remedy));
    assert!(!reaches(&machine, &b, &a));
    let status = String::from_utf8_lossy(&machine.try_run(["/keelson/keelson", "status"]).stdout).into_owned();
    assert!(
        status
            .lines()
            .any(|line| line.starts_with("this host: ") && line.contains(remedy)),
        "{status}"
    );
    let output = keelson(&machine, &format!("init --name one --address {ADDRESS}")).expect("the same cluster");
    assert!(output.contains(remedy), "{output}");
    for way in ["saddr", "daddr"] {
        machine.run([
            "nft",
            &format!("insert rule inet own forward ip {way} 10.244.0.0/16 accept"),
        ]);
    }
    assert!(reaches(&machine, &b, &a));
}
