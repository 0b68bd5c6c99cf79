//! The daemons' health checks, health metrics and heartbeats, in a working cluster and under faults.

use std::process::Command;

use integration_tests::{Cluster, eventually, poll};
use serde_json::Value;

use crate::{Phase, has, run};

const API_SERVER: u16 = 6443;
const KUBE_PROXY: u16 = 10249;
const KUBELET: u16 = 10250;
const GATEWAY: u16 = 10254;
const CONTROLLER_MANAGER: u16 = 10257;
const SCHEDULER: u16 = 10259;
const API_CLIENTS: [u16; 5] = [KUBE_PROXY, KUBELET, GATEWAY, CONTROLLER_MANAGER, SCHEDULER];
const PROBLEM: &str = "keelson.dev/problem";

#[test]
fn health_shows_whether_daemons_do_their_job() {
    let phases: [Phase; 3] = [
        ("working daemons", working_daemons),
        ("kube-proxy cannot apply a plan", failing_plan),
        ("API outage", api_outage),
    ];
    run(&Cluster::start(1, 1), &phases);
}

/// The HTTPS endpoints of the only node.
struct Endpoints {
    address: String,
    admin: [String; 4],
}

impl Endpoints {
    fn new(cluster: &Cluster) -> Self {
        let file = |extension| format!("{}/pki/admin.{extension}", cluster.dir().display());
        Self {
            address: cluster.node_address("node-1"),
            admin: ["--cert".to_owned(), file("crt"), "--key".to_owned(), file("key")],
        }
    }

    /// The status code and the body.
    fn get_with(&self, credentials: &[String], port: u16, path: &str) -> (u16, String) {
        let output = Command::new("curl")
            .args(["-sk", "--max-time", "20", "-w", "\n%{http_code}"])
            .args(credentials)
            .arg(format!("https://{}:{port}{path}", self.address))
            .output()
            .expect("run curl");
        let text = String::from_utf8_lossy(&output.stdout);
        let (body, code) = text.rsplit_once('\n').expect("a status code");
        (code.parse().expect("a status code"), body.to_owned())
    }

    fn status(&self, port: u16, path: &str) -> u16 {
        self.get_with(&[], port, path).0
    }

    fn admin_page(&self, port: u16, path: &str) -> String {
        self.get_with(&self.admin, port, path).1
    }
}

fn proxy_lease(cluster: &Cluster, holds: impl Fn(&Value) -> bool) -> Value {
    poll("kube-proxy's Lease", || {
        let output = cluster
            .kubectl()
            .call("get lease kube-proxy-node-1 -n kube-system -o json");
        let lease: Value = serde_json::from_str(&output.out).map_err(|_| output.err)?;
        if holds(&lease) { Ok(lease) } else { Err(output.out) }
    })
}

fn problem(lease: &Value) -> Option<&str> {
    lease["metadata"]["annotations"][PROBLEM].as_str()
}

fn working_daemons(cluster: &Cluster) {
    let endpoints = Endpoints::new(cluster);
    let kubectl = cluster.kubectl();
    kubectl.run("create deployment web --image=keelson.dev/web:1");
    kubectl.run("rollout status deployment/web --timeout=90s");
    for (port, plan) in [
        (KUBE_PROXY, "apply the service rules"),
        (KUBELET, "sync pods"),
        (GATEWAY, "update the routes"),
        (CONTROLLER_MANAGER, "reconcile objects"),
        (SCHEDULER, "schedule pods"),
    ] {
        assert_eq!(endpoints.status(port, "/readyz?details"), 401, "{port}");
        let details = endpoints.admin_page(port, "/readyz?details");
        has(
            &details,
            &[
                "[+]api-server ok: last",
                "[+]informers ok: the oldest",
                "serving valid until",
                plan,
            ],
        );
        assert!(!details.contains("[-]"), "{details}");
        has(
            &endpoints.admin_page(port, "/metrics"),
            &[
                "\nkeelson_api_call_age_seconds ",
                "\nkeelson_informer_age_seconds{",
                &format!("\nkeelson_plan_age_seconds{{task=\"{plan}\"}}"),
                &format!("\nkeelson_plan_failing_seconds{{task=\"{plan}\"}} 0\n"),
            ],
        );
    }
    for port in API_CLIENTS.into_iter().chain([API_SERVER]) {
        has(
            &endpoints.admin_page(port, "/metrics"),
            &[
                "\nkeelson_task_stalled_seconds ",
                "\nkeelson_certificate_expiration_timestamp_seconds{usage=\"client\"}",
                "\nkeelson_certificate_expiration_timestamp_seconds{usage=\"serving\"}",
            ],
        );
    }
    let lease = proxy_lease(cluster, |lease| lease["spec"]["renewTime"].is_string());
    assert_eq!(lease["metadata"]["labels"]["keelson.dev/kube-proxy"], "true");
    assert_eq!(lease["metadata"]["ownerReferences"][0]["name"], "node-1");
}

fn failing_plan(cluster: &Cluster) {
    let endpoints = Endpoints::new(cluster);
    // kube-proxy cannot remove a directory in the place of its other CNI file.
    let obstacle = cluster.dir().join("nodes/node-1/etc/cni/net.d/00-keelson.conflist");
    std::fs::create_dir(&obstacle).expect("create the directory");
    let failing = proxy_lease(cluster, |lease| problem(lease).is_some());
    has(
        problem(&failing).unwrap_or_default(),
        &["plan: cannot set up the pod network", "00-keelson.conflist"],
    );
    assert_eq!(endpoints.status(KUBE_PROXY, "/readyz/plan"), 500);
    assert_eq!(endpoints.status(KUBE_PROXY, "/livez"), 200);

    std::fs::remove_dir(&obstacle).expect("remove the directory");
    let recovered = proxy_lease(cluster, |lease| problem(lease).is_none());
    assert_ne!(recovered["spec"]["renewTime"], failing["spec"]["renewTime"]);
}

fn api_outage(cluster: &Cluster) {
    let endpoints = Endpoints::new(cluster);
    let before = proxy_lease(cluster, |_| true);
    cluster.kill("node-1", "kube-apiserver");
    // The scheduler and the controller manager restart when they lose their Leases.
    for (port, readiness) in [(KUBELET, 500), (KUBE_PROXY, 200), (GATEWAY, 200)] {
        eventually("the outage is reported", || {
            endpoints.status(port, "/readyz/api-server") == 500
        });
        assert_eq!(endpoints.status(port, "/readyz"), readiness, "{port}");
    }
    for port in API_CLIENTS {
        assert_eq!(endpoints.status(port, "/livez"), 200, "{port}");
    }
    for url in ["http://127.0.0.1:10248/healthz", "http://127.0.0.1:10256/healthz"] {
        assert!(cluster.on_node("node-1", &["curl", "-sf", url]).is_some(), "{url}");
    }

    cluster.keelson(&["up"]);
    for port in API_CLIENTS {
        eventually("the outage is over", || {
            endpoints.status(port, "/readyz/api-server") == 200
        });
    }
    proxy_lease(cluster, |lease| {
        lease["spec"]["renewTime"] != before["spec"]["renewTime"]
    });
}
