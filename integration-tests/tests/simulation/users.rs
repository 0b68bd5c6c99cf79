//! Simulated users: they create, update, scale and delete workloads, and delete namespaces.

use api::Object;
use api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use api::batch::v1::Job;
use api::core::v1::{Namespace, Node, Pod};
use rand::Rng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde_json::{Value, json};

use crate::invariants::names;
use crate::kubelet;
use crate::store::{DeleteOptions, ModelStore, PatchType, StoreKey, Subresource, items, resource_of, text};

pub const NODES: usize = 4;
/// The first is permanent; the second is deleted and recreated.
const NAMESPACES: [&str; 2] = ["default", "team"];

pub struct SimulatedUsers {
    pub rng: StdRng,
    count: usize,
}

/// A pod template of `version`, whose pods either complete or run forever.
fn template(app: &str, version: usize, cpu: &str, restart: &str) -> Value {
    json!({
        "metadata": {"labels": {"app": app}},
        "spec": {
            "restartPolicy": restart, "schedulerName": "default-scheduler", "terminationGracePeriodSeconds": 30,
            "containers": [{"name": "main", "image": format!("app:{version}"), "resources": {"requests": {"cpu": cpu}}}],
        },
    })
}

impl SimulatedUsers {
    pub fn new(rng: StdRng) -> SimulatedUsers {
        SimulatedUsers { rng, count: 0 }
    }

    fn one_in(&mut self, of: u32) -> bool {
        self.rng.random_ratio(1, of)
    }

    fn any<T: Clone>(&mut self, of: &[T]) -> Option<T> {
        of.choose(&mut self.rng).cloned()
    }

    /// Creates the initial objects.
    pub fn bootstrap(&mut self, store: &mut ModelStore) {
        store.actor = "people".into();
        for name in NAMESPACES {
            let namespace = json!({"metadata": {"name": name}});
            store
                .create(resource_of::<Namespace>(), "", namespace)
                .expect("a namespace");
        }
        self.restore_nodes(store);
    }

    /// Recreates the lost nodes.
    pub fn restore_nodes(&mut self, store: &mut ModelStore) {
        store.actor = "people".into();
        for number in 0..NODES {
            let _ = store.create(resource_of::<Node>(), "", kubelet::node(&format!("n{number}")));
        }
    }

    /// Performs a random action; with `is_gentle`, only one that cannot break a strict invariant.
    pub fn act(&mut self, store: &mut ModelStore, is_gentle: bool) {
        store.actor = "people".into();
        match self.rng.random_range(0..20) {
            0..6 => self.create(store),
            6..9 => self.scale(store),
            9..12 => self.update_template(store),
            12..14 => self.delete(store, is_gentle),
            14 => self.change_namespace(store),
            15 => self.suspend(store),
            _ if is_gentle => {}
            16 => self.lose_node(store),
            17 => self.delete_any::<Pod>(store, "Background"),
            _ => self.break_pod(store),
        }
    }

    fn create(&mut self, store: &mut ModelStore) {
        self.count += 1;
        let namespace = self.any(&NAMESPACES).unwrap_or("default");
        let replicas = self.rng.random_range(0..5);
        let cpu = self.any(&["0m", "100m", "200m"]).unwrap_or("0m");
        let selector = |app: &str| json!({"matchLabels": {"app": app}});
        let kind = self.rng.random_range(0..9);
        let (resource, object) = match kind {
            0..3 => {
                let app = self.any(&["web", "api"]).unwrap_or("web");
                let (surge, unavailable) = self.any(&[(1, 0), (1, 1), (0, 1), (2, 1)]).unwrap_or((1, 0));
                let rolling = json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable}});
                let strategy = if self.one_in(6) {
                    json!({"type": "Recreate"})
                } else {
                    rolling
                };
                let spec = json!({
                    "replicas": replicas, "selector": selector(app), "template": template(app, 1, cpu, "Always"), "strategy": strategy,
                    "revisionHistoryLimit": 2, "progressDeadlineSeconds": 600,
                });
                (
                    resource_of::<Deployment>(),
                    json!({"metadata": {"name": app}, "spec": spec}),
                )
            }
            3..5 => {
                let policy = self
                    .any(&["OrderedReady", "OrderedReady", "Parallel"])
                    .unwrap_or("Parallel");
                let spec = json!({
                    "replicas": replicas, "selector": selector("db"), "template": template("db", 1, cpu, "Always"), "podManagementPolicy": policy,
                    "serviceName": "db", "updateStrategy": {"type": "RollingUpdate"}, "revisionHistoryLimit": 2,
                });
                (
                    resource_of::<StatefulSet>(),
                    json!({"metadata": {"name": "db"}, "spec": spec}),
                )
            }
            5 => {
                let surge = self.rng.random_range(0..2);
                let spec = json!({
                    "selector": selector("agent"), "template": template("agent", 1, "0m", "Always"), "revisionHistoryLimit": 2,
                    "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": 1 - surge, "maxSurge": surge}},
                });
                (
                    resource_of::<DaemonSet>(),
                    json!({"metadata": {"name": "agent"}, "spec": spec}),
                )
            }
            _ => {
                let (parallelism, completions) = (self.rng.random_range(1..4), self.rng.random_range(1..6));
                let mode = self.any(&["NonIndexed", "Indexed"]).unwrap_or("Indexed");
                let mut spec = json!({
                    "parallelism": parallelism, "completions": completions, "completionMode": mode, "backoffLimit": 3,
                    "template": template("work", 1, cpu, "Never"), "podReplacementPolicy": "TerminatingOrFailed",
                });
                if self.one_in(3) {
                    spec["ttlSecondsAfterFinished"] = self.rng.random_range(0..100).into();
                }
                let name = format!("work-{}", self.count);
                (resource_of::<Job>(), json!({"metadata": {"name": name}, "spec": spec}))
            }
        };
        let _ = store.create(resource, namespace, object);
    }

    fn patch(store: &mut ModelStore, key: &StoreKey, change: &Value) {
        let _ = store.patch(key, Subresource::All, PatchType::Merge, change.to_string().as_bytes());
    }

    fn workloads(store: &ModelStore) -> Vec<StoreKey> {
        [names::<Deployment>(store), names::<StatefulSet>(store)].concat()
    }

    fn scale(&mut self, store: &mut ModelStore) {
        if let Some(key) = self.any(&Self::workloads(store)) {
            let replicas = self.rng.random_range(0..6);
            Self::patch(store, &key, &json!({"spec": {"replicas": replicas}}));
        }
    }

    /// Rolls out a new or an earlier version.
    fn update_template(&mut self, store: &mut ModelStore) {
        let keys = [Self::workloads(store), names::<DaemonSet>(store)].concat();
        let Some(key) = self.any(&keys) else { return };
        let Ok(object) = store.get(&key) else { return };
        let mut containers = items(&object.value, "/spec/template/spec/containers").to_vec();
        containers[0]["image"] = format!("app:{}", self.rng.random_range(1..5)).into();
        Self::patch(
            store,
            &key,
            &json!({"spec": {"template": {"spec": {"containers": containers}}}}),
        );
    }

    fn suspend(&mut self, store: &mut ModelStore) {
        if let Some(key) = self.any(&names::<Job>(store)) {
            let is_on = self.one_in(2);
            Self::patch(store, &key, &json!({"spec": {"suspend": is_on}}));
        }
    }

    fn delete(&mut self, store: &mut ModelStore, is_gentle: bool) {
        let propagation = self
            .any(&["Background", "Background", "Foreground", "Foreground", "Orphan"])
            .unwrap_or("");
        match self.rng.random_range(0..6) {
            0 => self.delete_any::<Deployment>(store, propagation),
            1 => self.delete_any::<StatefulSet>(store, propagation),
            2 => self.delete_any::<DaemonSet>(store, propagation),
            3 if !is_gentle => self.delete_any::<ReplicaSet>(store, "Background"),
            // An orphaned Job leaves its pods behind, and nothing ever removes them.
            _ => self.delete_any::<Job>(store, propagation),
        }
    }

    fn delete_any<K: Object>(&mut self, store: &mut ModelStore, propagation: &str) {
        if let Some(key) = self.any(&names::<K>(store)) {
            let how = DeleteOptions {
                propagation: propagation.to_owned(),
                ..Default::default()
            };
            let _ = store.delete(&key, &how);
        }
    }

    fn change_namespace(&mut self, store: &mut ModelStore) {
        let key = StoreKey {
            resource: resource_of::<Namespace>(),
            namespace: String::new(),
            name: "team".into(),
        };
        match store.get(&key) {
            Ok(_) => drop(store.delete(&key, &DeleteOptions::default())),
            Err(_) => drop(store.create(key.resource, "", json!({"metadata": {"name": "team"}}))),
        }
    }

    fn lose_node(&mut self, store: &mut ModelStore) {
        if names::<Node>(store).len() > NODES / 2 {
            self.delete_any::<Node>(store, "Background");
        } else {
            self.restore_nodes(store);
        }
    }

    /// Fails a pod or makes it unready.
    fn break_pod(&mut self, store: &mut ModelStore) {
        let Some(key) = self.any(&names::<Pod>(store)) else {
            return;
        };
        let Ok(pod) = store.get(&key) else { return };
        if text(&pod.value, "/status/phase") == "Running" {
            let phase = self.any(&["Running", "Failed", "Succeeded"]).unwrap_or("Failed");
            kubelet::write_status(store, &key, &pod.value, phase, false);
        }
    }
}
