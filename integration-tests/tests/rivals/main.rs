//! Kubernetes' own kube-controller-manager and kube-scheduler go through the same as ours, each against our API server, and what remains must be the same.
//!
//! A usual run has every third scenario of controllers and all of the scheduler. `make rivals` has those that `KEELSON_RIVALS` names by parts of their names, and
//! `all` means all of them; `KEELSON_RIVALS_SEED` says how long pods take, which third it is, and where the scenarios begin that are drawn from a seed, of which
//! there are `KEELSON_RIVALS_DRAWN`.

mod disorder;
mod known;
mod kubelets;
mod nodes;
mod remains;
mod scenario;
mod scheduling;
mod workloads;
mod world;

use std::collections::VecDeque;

use integration_tests::eventually;
use integration_tests::upstream::{Keys, Upstream};
use parking_lot::Mutex;
use serde_json::{Value, json};

use scenario::Scenario;
use world::World;

/// Scenarios that go on at the same time.
const AT_ONCE: usize = 16;

fn setting(name: &str, otherwise: u64) -> u64 {
    let text = std::env::var(name).ok();
    text.map_or(otherwise, |text| {
        text.parse().unwrap_or_else(|_| panic!("{name} is a number"))
    })
}

/// Leads both clusters through the scenarios that are wanted, and answers what they differ in.
fn play(nodes: &[(&str, &str, Value)], scenarios: Vec<Scenario>, wish: Option<&str>) -> Vec<String> {
    let seed = setting("KEELSON_RIVALS_SEED", 1);
    let is_chosen = |(number, scenario): &(u64, Scenario)| match wish {
        None => number % 3 == seed % 3,
        Some("all") => true,
        Some(parts) => parts.split(',').any(|part| scenario.name.contains(part)),
    };
    let chosen = (0..).zip(scenarios).filter(is_chosen).map(|(_, scenario)| scenario);
    let chosen: VecDeque<_> = chosen.collect();
    // Without the programs there is nothing to compare with, and that is said.
    let Some(theirs) = Upstream::find().filter(|_| !chosen.is_empty()) else {
        return Vec::new();
    };
    let keys = Keys::make();
    let worlds = [None, Some(&theirs)].map(|theirs| World::start(&keys, theirs, seed));
    for world in &worlds {
        for (pool, name, fields) in nodes {
            world.node(&format!("{pool}-{name}"), pool, fields);
        }
    }
    // Or the first pods go to whichever node is ready first.
    for world in &worlds {
        eventually("the nodes take pods", || world.ready_nodes() == nodes.len());
    }
    let (waiting, found) = (Mutex::new(chosen), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..AT_ONCE {
            scope.spawn(|| {
                loop {
                    let Some(scenario) = waiting.lock().pop_front() else {
                        break;
                    };
                    let begun = std::time::Instant::now();
                    let differences = scenario.lead(worlds.each_ref());
                    eprintln!("{}: {:?}\n{}", scenario.name, begun.elapsed(), differences.join("\n"));
                    if !differences.is_empty() {
                        let steps = scenario.steps.iter().enumerate();
                        steps.for_each(|(number, step)| eprintln!("  step {number}: {step:?}"));
                    }
                    found.lock().extend(differences);
                }
            });
        }
    });
    if std::env::var("KEELSON_RIVALS_LOGS").is_ok() {
        for (world, name) in worlds.iter().zip(["ours", "theirs"]) {
            for daemon in ["kube-controller-manager", "kube-scheduler", "kube-apiserver"] {
                std::fs::write(format!("/tmp/rivals-{name}-{daemon}.log"), world.logged(daemon)).expect("write a log");
            }
        }
    }
    found.into_inner()
}

fn judge(found: &[String]) {
    assert!(found.is_empty(), "{} differences\n{}", found.len(), found.join("\n"));
}

fn controllers(wish: Option<&str>) -> Vec<String> {
    let scenarios = nodes::scenarios().into_iter().chain(workloads::scenarios());
    play(&common(), scenarios.collect(), wish)
}

fn schedulers(wish: Option<&str>) -> Vec<String> {
    play(&scheduling::nodes(), scheduling::scenarios(), wish)
}

fn killed_managers(wish: Option<&str>) -> Vec<String> {
    let (first, count) = (setting("KEELSON_RIVALS_SEED", 1), setting("KEELSON_RIVALS_DRAWN", 6));
    let drawn = (first..first + count).map(disorder::drawn);
    play(
        &common(),
        disorder::scenarios().into_iter().chain(drawn).collect(),
        wish,
    )
}

/// The nodes where pods go that do not care.
fn common() -> [(&'static str, &'static str, Value); 3] {
    ["1", "2", "3"].map(|number| ("common", number, json!({})))
}

#[test]
fn controllers_leave_the_same() {
    judge(&controllers(None));
}

#[test]
fn schedulers_choose_the_same() {
    judge(&schedulers(Some("all")));
}

#[test]
#[ignore = "takes long; make rivals"]
fn what_is_asked_for_is_the_same() {
    let wish = std::env::var("KEELSON_RIVALS").ok().filter(|wish| !wish.is_empty());
    let parts = [controllers, schedulers, killed_managers];
    let found: Vec<String> = parts.into_iter().flat_map(|part| part(wish.as_deref())).collect();
    judge(&found);
}
