//! The objects of the namespace `tenant`. Each scenario waits until its daemon has processed them.

use integration_tests::{Cluster, eventually, poll};
use serde_json::{Value, json};

use super::{cluster_ip, expect_status, on_node, resolve};
use crate::Phase;

/// The last one leaves a quota that admits no further pods.
pub const ALL: [Phase; 8] = [
    ("gateway-ingresses", ingresses),
    ("gateway-routes", routes),
    ("proxy-policies", policies),
    ("proxy-services", services),
    ("kubelet", expanding_pods),
    ("scheduler", spread_constraints),
    ("diagnosis", diagnosis),
    ("controller-manager", stateful_set),
];

const NETWORKING: &str = "networking.k8s.io/v1";
const GATEWAY_API: &str = "gateway.networking.k8s.io/v1";
const DNS_TYPE_SRV: u8 = 33;

fn create(cluster: &Cluster, api_version: &str, kind: &str, name: &str, mut object: Value) {
    object["apiVersion"] = json!(api_version);
    object["kind"] = json!(kind);
    object["metadata"]["name"] = json!(name);
    cluster
        .kubectl()
        .run_with("-n tenant create --validate=false -f -", &object.to_string());
}

fn list(count: usize, item: impl Fn(usize) -> Value) -> Value {
    (0..count).map(item).collect()
}

/// No two are adjacent, so they cannot be merged.
fn address(index: usize) -> String {
    format!("198.18.{}.{}", index / 100, index % 100 * 2 + 1)
}

fn ports(count: usize) -> Value {
    list(count, |index| json!({"name": format!("p{index}"), "port": index + 1}))
}

fn expect_event(cluster: &Cluster, name: &str, selector: &str) {
    let command = format!("-n tenant get events -o name --field-selector=involvedObject.name={name},{selector}");
    eventually(&command, || !cluster.kubectl().run(&command).is_empty());
}

fn expect_field(cluster: &Cluster, object: &str, path: &str, expected: &str) {
    poll(object, || {
        let text = cluster
            .kubectl()
            .run(&format!("-n tenant get {object} -o jsonpath={{{path}}}"));
        if text.contains(expected) { Ok(()) } else { Err(text) }
    });
}

fn ingresses(cluster: &Cluster) {
    cluster
        .kubectl()
        .run("-n tenant expose pod idle --port=80 --target-port=8080");
    let ingress = |name: &str, paths: usize, suffix: &str, annotations: &[(&str, &str)]| {
        let backend = json!({"service": {"name": "idle", "port": {"number": 80}}});
        let paths = list(
            paths,
            |index| json!({"path": format!("/{index}{suffix}"), "pathType": "Prefix", "backend": backend}),
        );
        let mut object = json!({"spec": {"rules": [{"host": format!("{name}.tenant"), "http": {"paths": paths}}]}});
        for (key, value) in annotations.iter().chain(&[("rewrite-target", "/")]) {
            object["metadata"]["annotations"][format!("nginx.ingress.kubernetes.io/{key}")] = json!(value);
        }
        create(cluster, NETWORKING, "Ingress", name, object);
    };
    let aliases = Vec::from_iter((0..5000).map(|index| format!("{index}.tenant"))).join(",");
    ingress("aliases", 500, "", &[("server-alias", &aliases)]);
    create(
        cluster,
        "v1",
        "ConfigMap",
        "headers",
        json!({"data": {"x-large": "x".repeat(1_000_000)}}),
    );
    ingress("headers", 3000, "", &[("custom-headers", "headers")]);
    ingress("patterns", 300, r"/\w{16}", &[("use-regex", "true")]);
    let data = json!({"tls.crt": "", "tls.key": "", "auth": format!("u:$2y$31${}", ".".repeat(53))});
    create(
        cluster,
        "v1",
        "Secret",
        "users",
        json!({"type": "kubernetes.io/tls", "stringData": data}),
    );
    ingress("login", 1, "", &[("auth-type", "basic"), ("auth-secret", "users")]);

    // With these settings, the gateway watches each TLS Secret that it does not find.
    cluster.kubectl().run("-n kube-system create configmap gateway-nginx");
    let tls = list(
        3000,
        |index| json!({"hosts": [format!("{index}.tls.tenant")], "secretName": format!("s{index}")}),
    );
    create(
        cluster,
        NETWORKING,
        "Ingress",
        "secrets",
        json!({"spec": {"tls": tls, "rules": [{"host": "tls.tenant"}]}}),
    );

    expect_status(cluster, "4999.tenant", "/499", 200);
    expect_status(cluster, "headers.tenant", "/2999", 200);
    expect_status(cluster, "patterns.tenant", "/0/0123456789abcdef", 503);
    expect_status(cluster, "login.tenant", "/0", 401);
    expect_event(cluster, "patterns", "reason=LimitExceeded");
    expect_event(cluster, "login", "reason=Annotation");
    expect_event(cluster, "secrets", "reason=LimitExceeded");
}

fn routes(cluster: &Cluster) {
    let listeners = list(
        64,
        |index| json!({"name": format!("l{index}"), "port": 9000 + index, "protocol": "HTTP"}),
    );
    create(
        cluster,
        GATEWAY_API,
        "Gateway",
        "front",
        json!({"spec": {"gatewayClassName": "keelson", "listeners": listeners}}),
    );
    for (name, pattern, reason) in [("wide", ".*", "Accepted"), ("costly", r"(\w{16})", "LimitExceeded")] {
        let headers = list(
            16,
            |index| json!({"name": format!("h{index}"), "value": "x".repeat(1000)}),
        );
        let matches = list(
            64,
            |index| json!({"path": {"type": "RegularExpression", "value": format!("/{index}/{pattern}")}, "headers": headers}),
        );
        let hostnames = list(16, |index| json!(format!("{index}.{name}.tenant")));
        let spec = json!({"parentRefs": [{"name": "front"}], "hostnames": hostnames, "rules": [{"matches": matches}]});
        create(cluster, GATEWAY_API, "HTTPRoute", name, json!({"spec": spec}));
        expect_field(cluster, &format!("httproute/{name}"), ".status..reason", reason);
    }
}

fn unmatched_peer(index: usize) -> Value {
    json!({"podSelector": {"matchLabels": {"none": index.to_string()}}})
}

fn policies(cluster: &Cluster) {
    let peers = list(2000, |index| json!({"ipBlock": {"cidr": address(index) + "/32"}}));
    let ports = list(200, |index| json!({"port": 20_000 + 2 * index}));
    create(
        cluster,
        NETWORKING,
        "NetworkPolicy",
        "blocks",
        json!({"spec": {"ingress": [{"from": peers, "ports": ports}]}}),
    );
    let rules = list(5000, |index| json!({"from": [unmatched_peer(index)]}));
    create(
        cluster,
        NETWORKING,
        "NetworkPolicy",
        "rules",
        json!({"spec": {"ingress": rules}}),
    );
    expect_event(cluster, "rules", "reason=LimitExceeded");
}

fn services(cluster: &Cluster) {
    create(
        cluster,
        "v1",
        "Service",
        "ports",
        json!({"spec": {"ports": ports(15_000)}}),
    );
    let addresses = list(3000, |index| json!(address(index)));
    create(
        cluster,
        "v1",
        "Service",
        "addresses",
        json!({"spec": {"ports": ports(3000), "externalIPs": addresses}}),
    );
    expect_event(cluster, "addresses", "reason=LimitExceeded");
    let dns = cluster_ip(cluster, "kube-system", "kube-dns");
    on_node(cluster, || resolve(dns, "ports.tenant", DNS_TYPE_SRV, 100)).expect("SRV records");
}

/// Without service links, which would add variables for each port of the other scenarios' Services.
fn pod() -> Value {
    json!({"spec": {"enableServiceLinks": false,
        "containers": [{"name": "web", "image": "keelson.dev/web:1", "resources": {"limits": {"memory": "32Mi"}}}]}})
}

fn expanding_pods(cluster: &Cluster) {
    let mut doubling = pod();
    doubling["spec"]["containers"][0]["env"] = list(
        31,
        |index| json!({"name": format!("V{}", index + 1), "value": format!("$(V{index})$(V{index})")}),
    );
    create(cluster, "v1", "Pod", "variables", doubling);

    create(
        cluster,
        "v1",
        "ConfigMap",
        "payload",
        json!({"data": {"key": "x".repeat(1_000_000)}}),
    );
    let items = list(3000, |index| json!({"key": "key", "path": format!("f{index}")}));
    let mut projecting = pod();
    projecting["spec"]["volumes"] =
        json!([{"name": "files", "projected": {"sources": [{"configMap": {"name": "payload", "items": items}}]}}]);
    projecting["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "files", "mountPath": "/files"}]);
    create(cluster, "v1", "Pod", "projection", projecting);

    expect_event(cluster, "variables", "type=Warning");
    expect_event(cluster, "projection", "type=Warning");
}

fn spread_constraints(cluster: &Cluster) {
    let mut pod = pod();
    pod["spec"]["topologySpreadConstraints"] = list(
        4_000,
        |index| json!({"maxSkew": 1, "topologyKey": format!("k{index}"), "whenUnsatisfiable": "DoNotSchedule", "labelSelector": {}}),
    );
    create(cluster, "v1", "Pod", "spread", pod);
    expect_event(cluster, "spread", "reason=FailedScheduling");
}

fn diagnosis(cluster: &Cluster) {
    let spec = json!({"clusterIP": "None", "selector": {"run": "idle"}, "ports": ports(8000)});
    create(cluster, "v1", "Service", "headless", json!({"spec": spec}));
    create(
        cluster,
        NETWORKING,
        "NetworkPolicy",
        "peers",
        json!({"spec": {"ingress": [{"from": list(8000, unmatched_peer)}]}}),
    );
    let kubectl = cluster.kubectl();
    let request = "get --raw /console-api/problems?check=resources&namespace=tenant";
    // Clients that hang up must not leave their work running.
    for _ in 0..14 {
        kubectl.call(&format!("{request} --request-timeout=500ms"));
    }
    poll("the diagnosis completes", || {
        let output = kubectl.call(&format!("{request} --request-timeout=60s"));
        if output.code == 0 { Ok(()) } else { Err(output.err) }
    });
}

fn stateful_set(cluster: &Cluster) {
    cluster.kubectl().run("-n tenant create quota pods --hard=pods=3");
    expect_field(cluster, "quota/pods", ".status.used", "pods");
    let mut template = pod();
    template["metadata"] = json!({"labels": {"app": "many"}});
    let spec = json!({"replicas": i32::MAX, "podManagementPolicy": "Parallel",
        "selector": {"matchLabels": {"app": "many"}}, "template": template});
    create(cluster, "apps/v1", "StatefulSet", "many", json!({"spec": spec}));
    expect_event(cluster, "many", "reason=FailedCreate");
}
