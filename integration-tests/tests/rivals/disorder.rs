//! Scenarios in which the manager is killed in the midst of its work, and those that a seed makes.

use std::collections::HashSet;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use serde_json::{Value, json};

use crate::scenario::Action::{Change, Delete, Evict, Force, Gone, Make, Restart};
use crate::scenario::{Action, Scenario};
use crate::workloads::{condition, image, spec, workload};

fn make(kind: &str, name: &str, image: &str, spec: &Value) -> Action {
    Make(workload(kind, name, image, spec))
}

pub fn scenarios() -> Vec<Scenario> {
    let indexed = json!({"completions": 12, "parallelism": 4, "completionMode": "Indexed"});
    vec![
        Scenario::new("roll-out")
            .then([make("Deployment", "web", "runs", &json!({"replicas": 6}))])
            .then([image("deployments/web", "runs:2"), Restart])
            .then([
                image("deployments/web", "unready"),
                Restart,
                spec("deployments/web", &json!({"replicas": 9})),
                Restart,
            ])
            .then([image("deployments/web", "runs:3"), Restart]),
        Scenario::new("in-order")
            .then([make("StatefulSet", "db", "runs", &json!({"replicas": 4})), Restart])
            .then([image("statefulsets/db", "runs:2"), Restart])
            .then([spec("statefulsets/db", &json!({"replicas": 2})), Restart]),
        Scenario::new("counted")
            .then([
                make("Job", "many", "ends", &indexed),
                make("Job", "some", "ends", &json!({"completions": 9, "parallelism": 3})),
                make("Job", "late", "fails-2", &json!({"completions": 1, "backoffLimit": 4})),
                Restart,
                condition("jobs/many", "Complete"),
                Restart,
                condition("jobs/some", "Complete"),
                condition("jobs/late", "Complete"),
            ])
            .then([
                Delete("jobs/many", "Foreground"),
                Delete("jobs/some", "Background"),
                Restart,
            ]),
        Scenario::new("collected")
            .then([
                make("Deployment", "web", "runs", &json!({"replicas": 6})),
                make("Deployment", "kept", "runs", &json!({"replicas": 2})),
                make("StatefulSet", "db", "lingers", &json!({"replicas": 1})),
            ])
            .then([
                Delete("deployments/web", "Foreground"),
                Delete("deployments/kept", "Orphan"),
                Delete("statefulsets/db", "Foreground"),
                Restart,
                Gone("deployments/web"),
                Gone("deployments/kept"),
            ])
            .then([make("Deployment", "kept", "runs", &json!({"replicas": 3})), Restart])
            .then([Force("pods?app=db"), Restart, Gone("statefulsets/db")])
            .then([
                Delete("namespaces/collected", "Background"),
                Restart,
                Gone("namespaces/collected"),
            ]),
    ]
}

/// What drawn scenarios have, by kind and path.
const WORKLOADS: [(&str, &str, &str); 5] = [
    ("Deployment", "deployments/web", "pods?app=web"),
    ("StatefulSet", "statefulsets/db", "pods?app=db"),
    ("DaemonSet", "daemonsets/agent", "pods?app=agent"),
    ("ReplicaSet", "replicasets/bare", "pods?app=bare"),
    ("Job", "jobs/work", "pods?app=work"),
];

/// A scenario that follows from a seed.
pub fn drawn(seed: u64) -> Scenario {
    let mut dice = StdRng::seed_from_u64(seed);
    let mut scenario = Scenario::new(format!("drawn-{seed}"));
    let mut there = [false; WORKLOADS.len()];
    for _ in 0..dice.random_range(4..8) {
        let (mut actions, mut touched) = (Vec::new(), HashSet::new());
        for _ in 0..dice.random_range(1..4) {
            let which = dice.random_range(0..WORKLOADS.len());
            // Whether a controller sees what is changed again at once is chance.
            if !touched.insert(which) {
                continue;
            }
            let (kind, path, pods) = WORKLOADS[which];
            let name = path.split_once('/').map_or("", |(_, name)| name);
            if !there[which] {
                there[which] = true;
                actions.push(make(
                    kind,
                    name,
                    draw_image(&mut dice, kind),
                    &draw_spec(&mut dice, kind),
                ));
                continue;
            }
            match dice.random_range(0..10) {
                0..3 if kind != "Job" => actions.push(image(path, draw_image(&mut dice, kind))),
                0..5 => actions.push(match kind {
                    "Job" => spec(path, &json!({"parallelism": dice.random_range(0..4)})),
                    "DaemonSet" => spec(path, &json!({"minReadySeconds": dice.random_range(0..2)})),
                    _ => spec(path, &json!({"replicas": dice.random_range(0..6)})),
                }),
                // Only at rest there are the same pods on both sides.
                5 => actions.insert(0, Delete(pods, "Background")),
                6 => actions.insert(0, Evict(pods)),
                7 => actions.insert(0, Force(pods)),
                _ => {
                    let way = ["Background", "Foreground", "Orphan"].choose(&mut dice);
                    actions.push(Delete(path, way.expect("a way")));
                    actions.push(Gone(path));
                    if kind == "DaemonSet" && way == Some(&"Orphan") {
                        // By this count upstream takes another set's pods for up to date, whatever their image.
                        actions.push(Change(
                            pods,
                            json!({"metadata": {"labels": {"pod-template-generation": null}}}),
                        ));
                    }
                    there[which] = false;
                }
            }
        }
        if dice.random_ratio(1, 3) {
            actions.push(Restart);
        }
        scenario = scenario.then(actions);
    }
    scenario
}

fn draw_image(dice: &mut StdRng, kind: &str) -> &'static str {
    let images: &[&str] = match kind {
        "Job" => &["ends", "fails-1", "fails-2", "runs"],
        _ => &["runs", "runs:2", "runs:3", "unready", "crashes"],
    };
    images.choose(dice).expect("an image")
}

fn draw_spec(dice: &mut StdRng, kind: &str) -> Value {
    let count = dice.random_range(1..6);
    match kind {
        "Job" => json!({"parallelism": dice.random_range(1..4), "completions": count, "backoffLimit": 20}),
        "DaemonSet" => json!({}),
        "StatefulSet" if dice.random() => json!({"replicas": count, "podManagementPolicy": "Parallel"}),
        "Deployment" if dice.random() => json!({"replicas": count, "strategy": {"type": "Recreate"}}),
        _ => json!({"replicas": count}),
    }
}
