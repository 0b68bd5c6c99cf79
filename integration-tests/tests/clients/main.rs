//! Programs and libraries that people use with Kubernetes, unchanged and from their registries, against a cluster.
//! `KEELSON_CLIENT=Django` runs only those with that text in their title.

mod kube_rs;
mod login;
mod prometheus;

use std::path::{Path, PathBuf};
use std::process::Command;

use integration_tests::{Cluster, Tools, program};

const PLAYWRIGHT: &str = "playwright-core@1.66.1 axe-core@4.14.1";

type Client = (&'static str, fn(&Cluster, &Tools));

#[test]
fn clients_work_unchanged() {
    let cluster = Cluster::start(1, 1);
    let tools = Tools::new(env!("CARGO_TARGET_TMPDIR"));
    let clients: [Client; 11] = [
        ("a login to Django behind an Ingress", login::django),
        ("the Python client", python),
        ("a WebSocket library that sends an Origin", websocket),
        ("the JavaScript client", javascript),
        ("the console in a browser", console),
        ("k9s", k9s),
        ("what Headlamp asks", headlamp),
        ("Ansible", ansible),
        ("Prometheus", prometheus::scrapes),
        ("kube-rs", kube_rs::client),
        ("an operator of kube-rs", kube_rs::operator),
    ];
    let only = std::env::var("KEELSON_CLIENT").unwrap_or_default();
    let clients: Vec<Client> = clients.into_iter().filter(|(title, _)| title.contains(&only)).collect();
    assert!(!clients.is_empty(), "KEELSON_CLIENT={only} is in no client's title");
    let failed: Vec<&str> = clients
        .iter()
        .filter(|(title, client)| {
            eprintln!("client: {title}");
            std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| client(&cluster, &tools))).is_err()
        })
        .map(|(title, _)| *title)
        .collect();
    assert!(failed.is_empty(), "failed: {failed:?}");
}

fn python(cluster: &Cluster, tools: &Tools) {
    let mut command = Command::new(tools.python("kubernetes==35.0.0"));
    succeed(command.arg(script("python.py")), cluster);
}

/// Debian 12's version, whose `Origin` begins with `http://`.
fn websocket(cluster: &Cluster, tools: &Tools) {
    const WATCH: &str = "import sys, websocket
tls = {'ca_certs': 'ca.crt', 'certfile': 'admin.crt', 'keyfile': 'admin.key'}
assert 'ADDED' in websocket.create_connection(sys.argv[1], sslopt=tls, timeout=60).recv()";
    let server = cluster
        .kubectl()
        .run("config view -o jsonpath={.clusters[0].cluster.server}");
    let url = format!("{}/api/v1/namespaces?watch=true", server.replace("https", "wss"));
    let mut command = Command::new(tools.python("websocket-client==1.2.3"));
    succeed(
        command.args(["-c", WATCH, &url]).current_dir(cluster.dir().join("pki")),
        cluster,
    );
}

fn javascript(cluster: &Cluster, tools: &Tools) {
    with_node("javascript.mjs", cluster, tools);
}

fn headlamp(cluster: &Cluster, tools: &Tools) {
    with_node("headlamp.mjs", cluster, tools);
}

fn with_node(name: &str, cluster: &Cluster, tools: &Tools) {
    // Later ones need a newer Node.js than Debian has. Modules are looked for beside the script.
    let folder = tools.javascript("@kubernetes/client-node@1.3.0");
    let copy = folder.join(name);
    std::fs::copy(script(name), &copy).expect("copy the script");
    succeed(Command::new("node").arg(copy), cluster);
}

/// Its types are checked as well, since nothing is built of it.
fn console(cluster: &Cluster, tools: &Tools) {
    let types = tools.javascript("typescript@5.9.3").join("node_modules/.bin/tsc");
    succeed(
        Command::new(types).args(["-p", "../apiserver/console/jsconfig.json"]),
        cluster,
    );
    let folder = tools.javascript(PLAYWRIGHT);
    let copy = folder.join("console.mjs");
    std::fs::copy(script("console.mjs"), &copy).expect("copy the script");
    succeed(
        Command::new("node")
            .arg(copy)
            .env("KEELSON", program("keelson"))
            .env("PROMETHEUS", tools.debian("prometheus").join("usr/bin/prometheus")),
        cluster,
    );
}

fn k9s(cluster: &Cluster, tools: &Tools) {
    if Command::new("micromamba").arg("--version").output().is_err() {
        eprintln!("LEFT OUT: k9s, since this machine has no micromamba to install it");
        return;
    }
    let program = tools.conda("k9s=0.50.18").join("bin/k9s");
    let mut command = Command::new(tools.python("pyte==0.8.2"));
    succeed(command.arg(script("k9s.py")).env("K9S", program), cluster);
}

fn ansible(cluster: &Cluster, tools: &Tools) {
    let python = tools.python("ansible==12.2.0 kubernetes==35.0.0");
    let mut command = Command::new(python.with_file_name("ansible-playbook"));
    command
        .arg("-e")
        .arg(format!("ansible_python_interpreter={}", python.display()));
    succeed(command.arg(script("playbook.yaml")), cluster);
}

fn script(name: &str) -> PathBuf {
    std::path::absolute(Path::new("tests/clients").join(name)).expect("a path")
}

/// Runs a program as the cluster's administrator, with a home of its own.
fn succeed(command: &mut Command, cluster: &Cluster) {
    let home = tempfile::tempdir().expect("a folder");
    let output = command
        .env("KUBECONFIG", cluster.dir().join("pki/admin.kubeconfig"))
        .env("HOME", home.path())
        .output()
        .unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(
        output.status.success(),
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
}
