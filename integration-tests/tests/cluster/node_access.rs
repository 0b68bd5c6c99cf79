//! The kubelet's endpoints: authorization, metrics and events.

use std::process::Command;
use std::time::SystemTime;

use integration_tests::{Cluster, eventually, poll};

use crate::{has, namespace};

/// The status code and body of a `curl` to the kubelet on its own node.
pub fn ask(address: &str, path: &str, arguments: &[&str]) -> (String, String) {
    let mut curl = Command::new("curl");
    curl.args(["-sk", "--max-time", "20", "-w", "\n%{http_code}"]);
    curl.args(arguments).arg(format!("https://{address}:10250{path}"));
    let output = curl.output().expect("run curl");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let (body, code) = text.rsplit_once('\n').unwrap_or_default();
    (code.to_owned(), body.to_owned())
}

pub fn metrics(cluster: &Cluster) {
    let kubectl = cluster.kubectl();
    let n = namespace(cluster, "figures");
    let address = cluster.node_address("node-1");
    let ask = |path: &str, arguments: &[&str]| ask(&address, path, arguments);
    assert_eq!(ask("/metrics/resource", &[]).0, "401");

    kubectl.run(&format!("create serviceaccount scraper -n {n}"));
    let token = kubectl.run(&format!("create token scraper -n {n}"));
    let header = format!("Authorization: Bearer {}", token.trim());
    let (code, body) = ask("/metrics/resource", &["-H", &header]);
    assert_eq!(code, "403");
    has(
        &body,
        &["Forbidden (user=system:serviceaccount:figures:scraper, verb=get, resource=nodes"],
    );

    kubectl.run(&format!("create serviceaccount reader -n {n}"));
    kubectl.run(&format!(
        "create clusterrolebinding figures --clusterrole=system:kubelet-api-admin --serviceaccount={n}:reader"
    ));
    kubectl.run(&format!("run busy -n {n} --image=keelson.dev/web:1"));
    kubectl.run(&format!("wait pod/busy -n {n} --for=condition=Ready --timeout=90s"));
    let token = kubectl.run(&format!("create token reader -n {n}"));
    let header = format!("Authorization: Bearer {}", token.trim());
    let started = || {
        let (code, body) = ask("/metrics/resource", &["-H", &header]);
        let line = body
            .lines()
            .find(|line| line.starts_with("container_start_time_seconds") && line.contains("pod=\"busy\""));
        let value = line.and_then(|line| line.rsplit(' ').next()).map(str::to_owned);
        value.ok_or_else(|| format!("{code}: {body}"))
    };
    let first = poll("the start of a container", started);
    let now = || {
        let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        since.expect("a time after 1970").as_secs()
    };
    let requested_at = now();
    eventually("another second", || now() > requested_at + 1);
    assert_eq!(started(), Ok(first), "a container starts once");

    // The cluster's own monitoring has a certificate with a role.
    let pki = cluster.dir().join("pki");
    let file = |name: &str| pki.join(name).display().to_string();
    let (certificate, key) = (file("prometheus.crt"), file("prometheus.key"));
    let own = ["--cert", certificate.as_str(), "--key", key.as_str()];
    assert_eq!(ask("/metrics", &own).0, "200");
    assert_eq!(ask("/metrics/cadvisor", &own).0, "200");
    assert_eq!(ask("/pods", &own).0, "403");
}

pub fn events(cluster: &Cluster) {
    let described = cluster.kubectl().run("describe node node-1");
    has(
        &described,
        &[
            "Starting kubelet.",
            "NodeReady",
            "NodeHasSufficientMemory",
            "NodeAllocatableEnforced",
        ],
    );
}
