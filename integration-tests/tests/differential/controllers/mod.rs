//! Upstream's kube-controller-manager and kube-scheduler run the same scenarios as ours, each against our API server, and must leave the same objects.
//!
//! `KEELSON_SEED` sets how long pods take to start and the first seed of the generated scenarios.

mod accepted;
mod cluster;
mod devices;
mod kubelets;
mod nodes;
mod restarts;
mod scenario;
mod scheduling;
mod snapshot;
mod workloads;

use std::collections::VecDeque;
use std::path::Path;

use integration_tests::eventually;
use integration_tests::upstream::{TestPki, Upstream};
use parking_lot::Mutex;
use serde_json::{Value, json};
use testing::env_number;

use crate::rules::Rules;
use cluster::Cluster;
use scenario::Scenario;

/// The number of scenarios that run at the same time.
const CONCURRENCY: usize = 16;

/// The scenarios whose name contains one of the comma-separated parts of `filter`.
fn select(scenarios: Vec<Scenario>, filter: &str) -> VecDeque<Scenario> {
    let is_selected = |scenario: &Scenario| filter.split(',').any(|part| scenario.name.contains(part));
    scenarios.into_iter().filter(is_selected).collect()
}

/// Runs the selected scenarios on both clusters and fails on any difference.
fn run_scenarios(nodes: &[(&str, &str, Value)], scenarios: Vec<Scenario>) {
    let seed = env_number("KEELSON_SEED", 1);
    let filter = std::env::var("KEELSON_SCENARIOS").unwrap_or_default();
    let names = Vec::from_iter(scenarios.iter().map(|scenario| scenario.name.clone()));
    let chosen = select(scenarios, &filter);
    assert!(
        !chosen.is_empty(),
        "KEELSON_SCENARIOS={filter} matches none of this test's scenarios: {names:?}"
    );
    let theirs = Upstream::find();
    let rules = Rules::new(accepted::ACCEPTED, accepted::OPEN);
    let keys = TestPki::make();
    let clusters = [None, Some(&theirs)].map(|theirs| Cluster::start(&keys, theirs, seed));
    for cluster in &clusters {
        for (pool, name, fields) in nodes {
            cluster.node(&format!("{pool}-{name}"), pool, fields);
        }
    }
    // Otherwise the first pods go to whichever node is ready first.
    for cluster in &clusters {
        eventually("the nodes are ready", || cluster.ready_nodes() == nodes.len());
    }
    let (waiting, found) = (Mutex::new(chosen), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..CONCURRENCY {
            scope.spawn(|| {
                loop {
                    let Some(scenario) = waiting.lock().pop_front() else {
                        break;
                    };
                    let started = std::time::Instant::now();
                    let differences = scenario.run(clusters.each_ref(), &rules);
                    eprintln!("{}: {:?}\n{}", scenario.name, started.elapsed(), differences.join("\n"));
                    if !differences.is_empty() {
                        let steps = scenario.steps.iter().enumerate();
                        steps.for_each(|(number, step)| eprintln!("  step {number}: {step:?}"));
                    }
                    found.lock().extend(differences);
                }
            });
        }
    });
    if let Some(directory) = std::env::var_os("KEELSON_LOGS") {
        for (cluster, name) in clusters.iter().zip(["ours", "upstream"]) {
            for daemon in ["kube-controller-manager", "kube-scheduler", "kube-apiserver"] {
                let file = Path::new(&directory).join(format!("{name}-{daemon}.log"));
                std::fs::write(file, cluster.logged(daemon)).expect("write a log");
            }
        }
    }
    eprintln!("{}", rules.report());
    let found = found.into_inner();
    assert!(found.is_empty(), "{} differences\n{}", found.len(), found.join("\n"));
}

/// The nodes for pods without placement constraints.
fn common_nodes() -> [(&'static str, &'static str, Value); 3] {
    ["1", "2", "3"].map(|number| ("common", number, json!({})))
}

#[test]
fn controllers_match_upstream() {
    let scenarios = nodes::scenarios().into_iter().chain(workloads::scenarios());
    run_scenarios(&common_nodes(), scenarios.collect());
}

#[test]
fn scheduler_matches_upstream() {
    run_scenarios(&scheduling::nodes(), scheduling::scenarios());
}

#[test]
fn device_allocation_matches_upstream() {
    run_scenarios(&devices::nodes(), devices::scenarios());
}

#[test]
fn restarted_controllers_match_upstream() {
    let (first, count) = (env_number("KEELSON_SEED", 1), env_number("KEELSON_CASES", 6));
    let generated = (first..first + count).map(restarts::generated);
    run_scenarios(
        &common_nodes(),
        restarts::scenarios().into_iter().chain(generated).collect(),
    );
}
