//! kube-proxy on real hosts: DNS, host ports, the MTU, parts that are switched off, and a reboot without the API.

use std::fs;

use integration_tests::{eventually, poll};
use serde_json::{Value, json};

use crate::joining::join_commands;
use crate::machine::Machine;
use crate::{ADDRESS, SECOND, keelson, kubectl, programs_with_kubectl};

const SERVICE: &str = "apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: NodePort, clusterIP: 10.96.0.80, selector: {app: web}, ports: [{port: 8080, nodePort: 30080}]}";
const DENY_ALL: &str = "apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: deny}
spec: {podSelector: {}}";

/// Three CoreDNS servers that answer every name with their own address. The second is the resolver of a link's domain.
const START_RESOLVERS: &str = r#"
for n in 51 52 53; do
    ip link add dns$n up type veth peer name peer$n
    ip link set peer$n up
    ip address add 198.51.100.$n dev dns$n
    printf '. {\nbind %s\ntemplate IN A {\nanswer "{{ .Name }} 0 IN A %s"\nauthority ". 0 IN NS ns."\n}\n}\n' \
        198.51.100.$n 198.51.100.$n >> /root/Corefile
done
systemd-run /coredns/coredns -conf /root/Corefile
dpkg --install --force-depends /resolved/*.deb
systemctl reload dbus
printf 'DNS=198.51.100.51\nFallbackDNS=\nLLMNR=no\nMulticastDNS=no\n' >> /etc/systemd/resolved.conf
echo 127.0.1.1 one.example >> /etc/hosts
systemctl restart systemd-resolved
resolvectl dns dns52 198.51.100.52
resolvectl domain dns52 '~vpn.example' '~vpn.local'
"#;

pub fn programs() -> tempfile::TempDir {
    let directory = programs_with_kubectl();
    fs::copy("/bin/busybox", directory.path().join("busybox")).expect("copy busybox");
    directory
}

fn create(one: &Machine, manifest: &str) {
    one.write("/root/object.yaml", manifest.as_bytes());
    eventually(manifest, || {
        !kubectl(one, "create --validate=false -f /root/object.yaml").is_empty()
    });
}

/// Starts a pod that is named after its node, and returns its IP.
pub fn start_pod(one: &Machine, node: &Machine, name: &str) -> String {
    node.sh("keelson image build-web --busybox /keelson/busybox --output web.tar; keelson image load web.tar");
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": "web"}},
        "spec": {"nodeName": name, "containers": [{"name": "web", "image": "keelson.dev/web:1"}]}});
    create(one, &pod.to_string());
    poll("the pod", || {
        let is_running = kubectl(one, &format!("get pod {name}")).contains("Running");
        is_running.then_some(()).ok_or_else(|| kubectl(one, "get events"))
    });
    kubectl(one, &format!("get pod {name} -o jsonpath={{.status.podIP}}"))
}

/// Sets keys of `nodeNetwork`, and restarts kube-proxy.
fn configure(machine: &Machine, keys: &Value) {
    const FILE: &str = "/etc/kubernetes/kube-proxy.yaml";
    let mut config: Value = serde_json::from_str(&machine.run(["cat", FILE])).expect("JSON");
    for (key, value) in keys.as_object().expect("a map") {
        config["nodeNetwork"][key] = value.clone();
    }
    machine.write(FILE, config.to_string().as_bytes());
    machine.sh(&format!(
        "kube-proxy --config {FILE} --check-config; systemctl restart kube-proxy"
    ));
}

/// The name of the pod that responds, or an empty string.
pub fn responder(machine: &Machine, ip: &str, port: u16) -> String {
    let request = format!(r#"exec 3<>/dev/tcp/{ip}/{port} && printf "GET / HTTP/1.0\r\n\r\n" >&3 && cat <&3"#);
    let page = machine.sh(&format!("timeout 5 bash -c '{request}' || true"));
    page.split_whitespace().last().unwrap_or_default().to_owned()
}

fn assert_resolves(machine: &Machine, name: &str, address: &str) {
    poll(name, || {
        let output = machine.sh(&format!(
            "/keelson/busybox nslookup -type=a {name}. 10.96.0.10 2>&1 || true"
        ));
        output
            .contains(&format!("Address: {address}\n"))
            .then_some(())
            .ok_or(output)
    });
}

#[test]
fn dns_follows_the_configuration_and_systemd_resolved() {
    let (programs, coredns) = (programs(), testing::tool("coredns").join("env/bin"));
    let resolved = testing::tool("systemd-resolved");
    let one = Machine::boot(
        "dns",
        &[
            (programs.path(), "/keelson"),
            (&coredns, "/coredns"),
            (&resolved, "/resolved"),
        ],
    );
    one.connect_all(ADDRESS, &[]);
    one.sh(START_RESOLVERS);
    keelson(&one, &format!("init --name one --address {ADDRESS}")).expect("a cluster");
    configure(
        &one,
        &json!({"resolvConf": "/run/systemd/resolve/stub-resolv.conf", "dns": {
            "forwarders": [{"zone": "corp.example", "servers": ["198.51.100.53"]}],
            "hosts": [{"ip": "192.0.2.7", "hostnames": ["git.corp.example"]}],
            "rewrites": [
                {"from": "api.example", "to": "kubernetes.default.svc.cluster.local"},
                {"from": "*.old.example", "to": "*.corp.example"},
            ],
        }}),
    );
    for (name, address) in [
        ("www.example", "198.51.100.51"),
        ("db.vpn.example", "198.51.100.52"),
        ("db.vpn.local", "198.51.100.52"),
        ("db.corp.example", "198.51.100.53"),
        ("db.old.example", "198.51.100.53"),
        ("git.corp.example", "192.0.2.7"),
        ("api.example", "10.96.0.1"),
        // systemd-resolved does not forward these three.
        ("one.example", "198.51.100.51"),
        ("printer.office.local", "198.51.100.51"),
        ("intranet", "198.51.100.51"),
    ] {
        assert_resolves(&one, name, address);
    }
    one.sh("systemctl stop systemd-resolved");
    assert_resolves(&one, "later.example", "198.51.100.51");
}

#[test]
fn services_survive_a_reboot_without_the_api_and_can_be_switched_off() {
    let programs = programs();
    let [one, mut two] =
        ["net-one", "net-two"].map(|label| Machine::with_disk(label, &[(programs.path(), "/keelson")]));
    Machine::connect([(&one, ADDRESS), (&two, SECOND)]);
    for machine in [&one, &two] {
        // Their disks are as full as the real host's.
        machine.sh("mkdir /etc/kubernetes; echo 'KUBELET_ARGS=--eviction-hard=nodefs.available<1Mi' > /etc/kubernetes/kubelet.env");
    }
    let [join, _] = join_commands(&keelson(&one, &format!("init --name one --address {ADDRESS}")).expect("a cluster"));
    keelson(&two, &format!("{join} --name two")).expect("joined");
    create(&one, SERVICE);
    let pods = [start_pod(&one, &one, "one"), start_pod(&one, &two, "two")];
    eventually("the snapshot", || {
        pods.iter().all(|ip| {
            two.try_run(["grep", "-qF", ip, "/var/lib/kube-proxy/services"])
                .status
                .success()
        })
    });

    eprintln!("--- the node forwards to the pod that still runs");
    one.sh("systemctl stop kube-apiserver; ip link delete host0");
    two.cut_power();
    Machine::connect([(&one, ADDRESS), (&two, SECOND)]);
    two.sh(&format!("ip route add 10.96.0.0/16 via {ADDRESS}"));
    poll("the node port", || {
        (responder(&one, SECOND, 30080) == "one")
            .then_some(())
            .ok_or_else(|| two.sh("journalctl -b -o cat -u kube-proxy; ip route"))
    });
    for _ in 0..10 {
        assert_eq!(
            [responder(&one, SECOND, 30080), responder(&two, "10.96.0.80", 8080)],
            ["one"; 2]
        );
    }
    assert_resolves(&two, "web.default.svc.cluster.local", "10.96.0.80");
    assert_ne!(one.property("kube-apiserver", "ActiveState"), "active");
    one.sh("systemctl start kube-apiserver");
    eventually("its own pod to return", || responder(&one, SECOND, 30080) == "two");

    eprintln!("--- each part leaves the others running when it is switched off");
    let has_rule = |text: &str| one.sh("nft list ruleset").contains(text);
    create(&one, DENY_ALL);
    eventually("the policy", || responder(&two, &pods[0], 8080).is_empty());
    configure(&one, &json!({"networkPolicy": false}));
    eventually("no policy", || {
        responder(&two, &pods[0], 8080) == "one" && !has_rule("keelson-policy")
    });
    one.sh("test ! -e /var/lib/kube-proxy/policies.nft");

    configure(&one, &json!({"serviceProxy": false, "loadBalancer": false}));
    // The pod network has one rule for host ports, whose connections `portmap` translates and marks with 0x2000.
    let is_for_services = |rule: &str| rule.contains("10.96.0.80") || (rule.contains("dnat") && !rule.contains("2000"));
    eventually("no Service rules", || {
        !one.sh("nft list ruleset").lines().any(is_for_services)
    });
    assert_eq!(one.sh("ss -Hltn sport 10256"), "");
    assert_eq!(responder(&two, &pods[0], 8080), "one");
    assert!(has_rule("10.244.0.0/24"), "pods are still masqueraded");

    configure(
        &one,
        &json!({"mode": "none", "cniConfDir": "", "masqueradePods": false}),
    );
    eventually("no pod network", || {
        one.sh("ip route show proto 75").is_empty() && !has_rule("10.244.0.0/24")
    });
    assert_resolves(&one, "web.default.svc.cluster.local", "10.96.0.80");
}

#[test]
fn host_port_gets_only_the_nodes_traffic_without_iptables() {
    let programs = programs();
    let portmap = testing::tool("portmap");
    let one = Machine::boot("ports", &[(programs.path(), "/keelson"), (&portmap, "/portmap")]);
    let client = Machine::boot("ports-client", &[]);
    one.connect_all(ADDRESS, &[(&client, SECOND)]);
    client.sh(&format!("ip route add 10.244.0.0/16 via {ADDRESS}"));
    one.sh("cp /portmap/portmap /usr/lib/cni; rm /usr/sbin/iptables* /usr/sbin/ip6tables*");
    keelson(&one, &format!("init --name one --address {ADDRESS}")).expect("a cluster");
    let other_pod = start_pod(&one, &one, "one");
    let ports = json!([{"containerPort": 8080, "hostPort": 8080},
        {"containerPort": 8080, "hostPort": 8081, "hostIP": other_pod}]);
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "mapped"},
        "spec": {"containers": [{"name": "web", "image": "keelson.dev/web:1", "ports": ports}]}});
    create(&one, &pod.to_string());
    eventually("the host port", || responder(&client, ADDRESS, 8080) == "mapped");
    let responders =
        || [(ADDRESS, 8080), (&other_pod, 8080), (&other_pod, 8081)].map(|(ip, port)| responder(&client, ip, port));
    let expected = ["mapped", "one", ""];
    assert_eq!(responders(), expected);
    one.sh("grep -q fib /etc/cni/net.d/10-keelson.conflist");

    eprintln!("--- rules from before an upgrade are corrected, and flushed ones restored");
    one.sh("systemctl stop kube-proxy
        nft 'flush chain ip cni_hostport prerouting; add rule ip cni_hostport prerouting jump hostports'");
    assert_eq!(responder(&client, &other_pod, 8080), "mapped");
    one.sh("systemctl start kube-proxy");
    eventually("the corrected rules", || responders() == expected);
    one.sh("nft flush ruleset");
    eventually("the restored rules", || responders() == expected);
    kubectl(&one, "delete pod mapped --grace-period=1");
    eventually("no rules", || {
        !one.sh("nft list table ip cni_hostport").contains("dport")
    });
}

#[test]
fn mtu_follows_the_routes_to_other_nodes() {
    let programs = programs();
    let one = Machine::boot("mtu", &[(programs.path(), "/keelson")]);
    one.sh(&format!(
        "ip link set lo up; ip address add {ADDRESS}/32 dev lo
        ip link add uplink mtu 1400 up type veth peer name switch; ip link set switch up
        ip address add 198.51.100.1/24 dev uplink; ip route add default via 198.51.100.254"
    ));
    keelson(&one, &format!("init --name one --address {ADDRESS}")).expect("a cluster");
    let expect = |file: &str, text: &str| {
        poll(text, || {
            let found = one.sh(&format!("cat {file} || true"));
            found.contains(text).then_some(()).ok_or(found)
        });
    };
    let expect_for_pods = |mtu: u32| expect("/etc/cni/net.d/10-keelson.conflist", &format!("\"mtu\": {mtu}"));
    let add_node = |number: u8, address: &str| {
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": format!("n{number}")},
            "spec": {"podCIDR": format!("10.244.{number}.0/24")},
            "status": {"addresses": [{"type": "InternalIP", "address": address}]}});
        create(&one, &node.to_string());
    };
    expect_for_pods(1400);
    add_node(2, "198.51.100.2");
    one.sh("ip link set uplink mtu 9000");
    expect_for_pods(9000);
    one.sh("ip route add 203.0.113.3 nexthop via 198.51.100.253 nexthop via 198.51.100.254");
    add_node(3, "203.0.113.3");
    expect_for_pods(8950);
    // The route to this address is the tunnel itself, whose MTU would shrink with every sync.
    add_node(4, "10.244.3.4");
    one.sh("ip route add 203.0.113.5 mtu 1450 nexthop via 198.51.100.253 nexthop via 198.51.100.254");
    add_node(5, "203.0.113.5");
    expect_for_pods(1400);
    expect("<(ip link show keelson-vxlan)", "mtu 1400");
    configure(&one, &json!({"mtu": 1300}));
    expect_for_pods(1300);
    expect("<(ip link show keelson-vxlan)", "mtu 1300");
    configure(&one, &json!({"mtu": null}));
    expect_for_pods(1400);
}
