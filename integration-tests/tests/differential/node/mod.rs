//! Upstream's node daemons run on one node of a real cluster and ours on another.

mod kubelet;
mod proxy;
mod streams;

use integration_tests::{Cluster, poll};

#[test]
fn pod_statuses_match_upstream_kubelet() {
    kubelet::compare();
}

#[test]
fn service_traffic_matches_upstream_kube_proxy() {
    proxy::compare();
}

/// Creates a namespace and waits for its default ServiceAccount.
fn namespace(cluster: &Cluster, name: &str) -> String {
    let kubectl = cluster.kubectl();
    kubectl.run(&format!("create namespace {name}"));
    poll("the default service account", || {
        let output = kubectl.call(&format!("get serviceaccount default -n {name}"));
        if output.code == 0 { Ok(()) } else { Err(output.err) }
    });
    name.to_owned()
}
