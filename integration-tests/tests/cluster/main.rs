//! Real clusters, driven with upstream's kubectl.
//!
//! One cluster serves many phases, each in its own namespace, because creating a cluster is slow.

mod access;
mod acme;
mod check;
mod configured;
mod dead_nodes;
mod gateway;
mod health;
mod inspect;
mod load_balancing;
mod members;
mod node_access;
mod node_pods;
mod node_restrictions;
mod node_suite;
mod objects;
mod postgres;
mod restarts;
mod snapshots;
mod storage;
mod streams;
mod usage;
mod volume_backups;
mod volume_moves;
mod workloads;
mod worst_objects;

use integration_tests::{Cluster, poll};

type Phase = (&'static str, fn(&Cluster));

#[test]
fn single_node_cluster_serves_kubectl() {
    let first: &[Phase] = &[
        ("discovery and versions", inspect::discovery),
        // Cordons the node.
        ("a node as people see it", inspect::node),
    ];
    let objects: &[Phase] = &[
        ("output formats and selectors", inspect::formats),
        (
            "create, apply, replace, patch, label, annotate, delete",
            objects::change,
        ),
        ("errors as upstream words them", objects::errors),
        ("watch", objects::watch),
        ("who may", access::access),
        ("rollouts", workloads::rollouts),
        ("StatefulSets, DaemonSets, Jobs", workloads::sets),
        ("what is used, and an autoscaler that follows it", usage::usage),
    ];
    let pods: &[Phase] = &[
        ("pods: environment, volumes, probes, init containers", workloads::pods),
        ("indexed Jobs, their policies, CronJobs", workloads::jobs),
        ("logs, exec, cp, port-forward", streams::streams),
        ("logs of the run before", streams::previous),
    ];
    // Each of these expects to own all PersistentVolumes.
    let storage: &[Phase] = &[
        ("raw devices, and volumes that are used again", storage::devices),
        ("snapshots and clones", snapshots::copies),
        ("keelson check", check::passes),
        ("services and names", workloads::services),
    ];
    // These share the gateway's ConfigMaps.
    let gateways: &[Phase] = &[
        ("an Ingress and its page", gateway::ingress),
        ("a Gateway and its page", gateway::gateway),
        ("certificates from an authority", acme::certificates),
    ];
    let disruptive: &[Phase] = &[
        ("nothing to complain of", inspect::logs),
        ("restarts disturb nothing", restarts::daemons),
        ("interrupted streams do not look complete", restarts::streams),
        ("a node is drained, within disruption budgets", workloads::drain),
    ];
    let cluster = &Cluster::start(1, 1);
    let mut failed = failed_phases(cluster, first);
    // Most of a phase is waiting for the cluster.
    std::thread::scope(|scope| {
        let threads = [objects, pods, storage, gateways].map(|phases| scope.spawn(|| failed_phases(cluster, phases)));
        failed.extend(
            threads
                .into_iter()
                .flat_map(|thread| thread.join().expect("panics are caught")),
        );
    });
    failed.extend(failed_phases(cluster, disruptive));
    assert!(failed.is_empty(), "failed: {failed:?}");
}

/// Debian's kubectl 1.20 validates with OpenAPI v2 and streams over SPDY.
#[test]
fn old_kubectl_works_with_copied_binaries() {
    let old = testing::tool("old-kubectl").join("usr/bin/kubectl");
    let phases: [Phase; 7] = [
        ("discovery and versions", inspect::discovery),
        ("a node as people see it", inspect::node),
        ("output formats and selectors", inspect::formats),
        (
            "create, apply, replace, patch, label, annotate, delete",
            objects::change,
        ),
        ("errors as upstream words them", objects::errors),
        ("rollouts", workloads::rollouts),
        ("logs, exec, cp, port-forward", streams::streams),
    ];
    run(&Cluster::start_from_copies(1, 1).with_kubectl(old), &phases);
}

#[test]
fn three_node_cluster_survives_failures() {
    let phases: [Phase; 6] = [
        ("pods and services across nodes", members::network),
        (
            "addresses outlive the machines that answer for them",
            load_balancing::addresses,
        ),
        ("claims and their data", storage::claims),
        ("any API server may be lost", members::lose_each_api_server),
        ("a node may be lost", members::lose_a_node),
        ("a lost API server is taken out", members::replace_member),
    ];
    run(&Cluster::start(3, 3), &phases);
}

fn run(cluster: &Cluster, phases: &[Phase]) {
    let failed = failed_phases(cluster, phases);
    assert!(failed.is_empty(), "failed: {failed:?}");
}

/// Runs the phases in order, continuing after a failed one.
fn failed_phases(cluster: &Cluster, phases: &[Phase]) -> Vec<&'static str> {
    let failed = phases.iter().filter(|(title, phase)| {
        eprintln!("phase: {title}");
        let started = std::time::Instant::now();
        let has_failed = std::panic::catch_unwind(|| phase(cluster)).is_err();
        eprintln!("{} s: {title}", started.elapsed().as_secs());
        has_failed
    });
    failed.map(|(title, _)| *title).collect()
}

/// A namespace for a phase, with its default service account.
fn namespace(cluster: &Cluster, name: &str) -> String {
    let kubectl = cluster.kubectl();
    kubectl.run(&format!("create namespace {name}"));
    poll("the default service account", || {
        let output = kubectl.call(&format!("get serviceaccount default -n {name}"));
        if output.code == 0 { Ok(()) } else { Err(output.err) }
    });
    name.to_owned()
}

/// Checks that a text has all these parts, in any order.
fn has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "expected {part:?} in:\n{text}");
    }
}
