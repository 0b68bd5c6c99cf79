//! Simulated kubelets: they start the pods bound to their nodes, report status, and stop deleted pods.

use std::collections::HashMap;
use std::time::Duration;

use api::core::v1::{Node, Pod};
use rand::Rng;
use rand::rngs::StdRng;
use serde_json::{Value, json};

use crate::invariants::{has_ended, is_ready};
use crate::store::{DeleteOptions, ModelStore, SharedStore, StoreKey, Subresource, now, resource_of, text};

/// Allocatable CPU of each node, in millicores.
pub const CPU: i64 = 4000;

pub struct SimulatedKubelets {
    store: SharedStore,
    rng: StdRng,
    /// The running pods and their nodes, by namespace and name.
    running: HashMap<(String, String), (String, String)>,
}

pub fn node(name: &str) -> Value {
    let amounts = json!({"cpu": format!("{CPU}m"), "memory": "8Gi", "pods": "40"});
    json!({
        "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}},
        "status": {"capacity": amounts, "allocatable": amounts, "conditions": [{"type": "Ready", "status": "True"}]},
    })
}

impl SimulatedKubelets {
    pub fn new(store: &SharedStore, rng: StdRng) -> SimulatedKubelets {
        SimulatedKubelets {
            store: store.clone(),
            rng,
            running: HashMap::new(),
        }
    }

    pub async fn run(mut self) {
        let (mut pods, mut nodes) = {
            let store = self.store.lock();
            (
                store.subscribe(resource_of::<Pod>()),
                store.subscribe(resource_of::<Node>()),
            )
        };
        loop {
            pods.mark_unchanged();
            nodes.mark_unchanged();
            if self.step() {
                let pause = self.rng.random_range(50..600);
                tokio::time::sleep(Duration::from_millis(pause)).await;
                continue;
            }
            tokio::select! {
                biased;
                _ = pods.changed() => {}
                _ = nodes.changed() => {}
            }
        }
    }

    /// Advances each pod by at most one step. Returns whether any has further steps.
    fn step(&mut self) -> bool {
        let store = self.store.clone();
        let mut store = store.lock();
        store.actor = "kubelet".into();
        let nodes: Vec<String> = store
            .all(resource_of::<Node>())
            .map(|(store_key, _)| store_key.name.clone())
            .collect();
        self.running.retain(|_, (_, node)| nodes.contains(node));
        let pods: Vec<(StoreKey, Value)> = store
            .all(resource_of::<Pod>())
            .map(|(store_key, pod)| (store_key.clone(), pod.value.clone()))
            .filter(|(_, pod)| nodes.iter().any(|node| node == text(pod, "/spec/nodeName")))
            .collect();
        // A force-deleted pod stops a little later.
        let is_there = |(namespace, name): &(String, String), uid: &str| {
            let same = |(store_key, pod): &&(StoreKey, Value)| {
                store_key.namespace == *namespace
                    && store_key.name == *name
                    && text(pod, "/metadata/uid") == uid
                    && !has_ended(pod)
            };
            pods.iter().any(|pod| same(&pod))
        };
        let rng = &mut self.rng;
        self.running
            .retain(|key, (uid, _)| is_there(key, uid) || rng.random_ratio(1, 2));
        let mut is_busy = false;
        for (store_key, pod) in pods {
            if !is_settled(&pod) {
                is_busy = true;
                if self.rng.random_ratio(1, 2) {
                    self.advance(&mut store, &store_key, &pod);
                }
            }
        }
        is_busy
    }

    fn advance(&mut self, store: &mut ModelStore, store_key: &StoreKey, pod: &Value) {
        let key = (store_key.namespace.clone(), store_key.name.clone());
        let uid = text(pod, "/metadata/uid").to_owned();
        if !pod["metadata"]["deletionTimestamp"].is_null() {
            let runs = self.running.get(&key).is_some_and(|(running, _)| *running == uid);
            if runs || !has_ended(pod) {
                self.running.remove(&key);
                let phase = if text(pod, "/status/phase") == "Pending" {
                    "Failed"
                } else {
                    ["Failed", "Succeeded"][usize::from(self.rng.random_ratio(1, 3))]
                };
                write_status(store, store_key, pod, phase, false);
            }
            let now = DeleteOptions {
                uid,
                grace: Some(0),
                ..Default::default()
            };
            let _ = store.delete(store_key, &now);
            return;
        }
        store.requests += 1;
        if !pod["spec"]["securityContext"]["sysctls"].is_null() {
            // No sysctl is allowed here, so admission rejects the pod.
            return write_status(store, store_key, pod, "Failed", false);
        }
        if text(pod, "/status/phase") == "Pending" {
            let other = self
                .running
                .insert(key, (uid.clone(), text(pod, "/spec/nodeName").to_owned()));
            if let Some((other, node)) = other.filter(|(other, _)| *other != uid && !had_terminated(store, other)) {
                let what = format!("{} runs as {uid}, and as {other} on {node}", store_key.name);
                store.rules.broken.push(what);
            }
            return write_status(store, store_key, pod, "Running", false);
        }
        if text(pod, "/spec/restartPolicy") == "Never" {
            let phase = if self.rng.random_ratio(1, 5) {
                "Failed"
            } else {
                "Succeeded"
            };
            self.running.remove(&key);
            return write_status(store, store_key, pod, phase, false);
        }
        write_status(store, store_key, pod, "Running", true);
    }
}

/// Whether a deleted pod had terminated first.
fn had_terminated(store: &ModelStore, uid: &str) -> bool {
    let mut changes = store.changes[resource_of::<Pod>()].iter().rev();
    changes
        .find(|change| text(&change.new.value, "/metadata/uid") == uid)
        .is_some_and(|last| has_ended(&last.new.value))
}

/// Whether the pod needs no further step.
fn is_settled(pod: &Value) -> bool {
    let is_deleting = !pod["metadata"]["deletionTimestamp"].is_null();
    let is_held = pod["metadata"]["deletionGracePeriodSeconds"] == 0;
    match is_deleting {
        true => has_ended(pod) && is_held,
        false => has_ended(pod) || (is_ready(pod) && text(pod, "/spec/restartPolicy") != "Never"),
    }
}

pub fn write_status(store: &mut ModelStore, key: &StoreKey, pod: &Value, phase: &str, is_ready: bool) {
    let mut new = pod.clone();
    let ready = if is_ready { "True" } else { "False" };
    let mut container = json!({"name": "main", "image": "i", "imageID": "i", "ready": is_ready, "restartCount": 0});
    if ["Succeeded", "Failed"].contains(&phase) {
        let code = i32::from(phase == "Failed");
        container["state"] = json!({"terminated": {"exitCode": code, "finishedAt": now()}});
    }
    new["metadata"]["resourceVersion"] = Value::Null;
    new["status"] = json!({
        "phase": phase,
        "conditions": [{"type": "Ready", "status": ready, "lastTransitionTime": now()}],
        "containerStatuses": [container],
    });
    let _ = store.update(key, Subresource::Status, new);
}
