//! One client opens the same streams through our API server and kubelet, and through upstream's. Both use containerd.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Stdio};

use integration_tests::upstream::{ApiServer, TestPki, Upstream, UpstreamKubelet};
use integration_tests::{Cluster, Kubectl, eventually, within};
use serde_json::{Value, json};

use super::namespace;

/// The ports are those of `upstream/streamclient`.
const SERVERS: &str = "nc -ll -p 7000 -e cat & nc -ll -p 7001 -e seq 3000000 & echo started; wait";

/// A part of a case's name, and of our result. `docs/upstream/differences.md` describes these.
const ACCEPTED: &[(&str, &str)] = &[
    ("SPDY [v3.", "no supported protocol"),
    ("no command", "you must specify at least 1 command"),
    ("port, invalid", "expected a number from 1 to 65535"),
];
/// The same, for errors that have upstream's status code and other words.
const REWORDED: &[(&str, &str)] = &[
    ("[unknown] exit code", "no supported protocol"),
    ("[unknown] input", "no supported protocol"),
    ("[unknown] log", "no supported protocol"),
    ("no streams", "you must specify at least 1 of stdin, stdout, stderr"),
    ("attach, waiting", "container not found"),
    ("waiting container", "container not found"),
    ("ports=0", "expected a number from 1 to 65535"),
    ("ports=x", "expected a number from 1 to 65535"),
    (
        "[v5.channel.k8s.io] exit code",
        r#"{"message":"3","reason":"ExitCode"}"#,
    ),
    ("[v5.channel.k8s.io] signal", r#"{"message":"137","reason":"ExitCode"}"#),
    ("[v5.channel.k8s.io] unknown program", "stat /unknown"),
];

fn results_match(case: &str, ours: &str, upstream: &str) -> bool {
    let find = |rules: &'static [(&str, &str)]| rules.iter().find(|(name, _)| case.contains(name));
    match (find(ACCEPTED), find(REWORDED)) {
        (Some((_, expected)), _) => ours.contains(expected),
        (_, Some((_, expected))) => ours.contains(expected) && ours.split(' ').next() == upstream.split(' ').next(),
        _ => ours == upstream,
    }
}

fn create_pods(kubectl: &Kubectl, namespace: &str, node: &str) {
    let pod = |name: &str, image: &str, mut spec: Value| {
        spec["containers"] =
            json!([{"name": "main", "image": image, "imagePullPolicy": "Never", "command": ["sh", "-c", SERVERS]}]);
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": namespace}, "spec": spec})
    };
    let pods = json!({"apiVersion": "v1", "kind": "List", "items": [
        pod("running", "keelson.dev/web:1", json!({"nodeName": node})),
        pod("waiting", "keelson.dev/absent:1", json!({"nodeName": node})),
        pod("unscheduled", "keelson.dev/web:1", json!({"schedulerName": "absent"})),
    ]});
    kubectl.run_with("create -f -", &pods.to_string());
}

fn start_pods(cluster: &Cluster, name: &str, node: &str) {
    let kubectl = cluster.kubectl();
    create_pods(&kubectl, &namespace(cluster, name), node);
    eventually("the pods have their final status", || {
        let table = kubectl.run(&format!("get pods -n {name}"));
        table.contains("Running") && table.contains("ErrImageNeverPull")
    });
}

/// The kubelet stays in the cluster, so this server only needs copies of its Node and its pods.
fn start_upstream_server(programs: &Upstream, cluster: &Cluster, namespace: &str, node: &str) -> ApiServer {
    let identity = cluster.dir().join("pki/node-1/kube-apiserver");
    let flags = [
        &format!("--kubelet-client-certificate={}.crt", identity.display()),
        &format!("--kubelet-client-key={}.key", identity.display()),
        &format!("--advertise-address={}", cluster.node_address(node)),
        "--kubelet-preferred-address-types=InternalIP",
        "--disable-admission-plugins=ServiceAccount",
    ];
    let node_object = cluster.kubectl().run(&format!("get node {node} -o json"));
    within(cluster.pid(node, "containerd"), || {
        let server = ApiServer::upstream(programs, &TestPki::make(), &flags);
        server.kubectl().run_with("create -f -", &node_object);
        server.kubectl().run(&format!("create namespace {namespace}"));
        create_pods(&server.kubectl(), namespace, node);
        server
    })
}

fn run_client(kubeconfig: &Path, namespace: &str) -> BTreeMap<String, String> {
    let mut client = Command::new(testing::tool("stream-client").join("bin/streamclient"));
    let output = client.arg(kubeconfig).arg(namespace).stderr(Stdio::inherit()).output();
    serde_json::from_slice(&output.expect("run the client").stdout).expect("the client prints its results")
}

#[test]
fn streams_match_upstream() {
    let programs = Upstream::find();
    let cluster = Cluster::start(2, 1);
    let _kubelet = UpstreamKubelet::replace(&cluster, "node-2", &programs.program("kubelet"), &[]);
    start_pods(&cluster, "streams-1", "node-1");
    start_pods(&cluster, "streams-2", "node-2");
    let server = start_upstream_server(&programs, &cluster, "streams-2", "node-2");
    let ours = within(cluster.pid("node-1", "containerd"), || {
        run_client(&cluster.dir().join("pki/admin.kubeconfig"), "streams-1")
    });
    let upstream = within(cluster.pid("node-2", "containerd"), || {
        run_client(&server.kubeconfig(), "streams-2")
    });

    let mut mismatches = Vec::new();
    for (case, result) in &ours {
        if !results_match(case, result, &upstream[case]) {
            mismatches.push(format!("{case}\n  ours:     {result}\n  upstream: {}", upstream[case]));
        }
    }
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
    // Two servers that refuse everything would also agree.
    for (case, result) in ours.iter().filter(|(case, _)| case.ends_with("slow reader")) {
        assert!(result.contains("2288889"), "{case}: {result}");
    }
}
