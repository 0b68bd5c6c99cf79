//! Safety invariants, checked after every write, and liveness conditions, checked once the faults stop.
//!
//! Some invariants hold only under delays, rejections and crashes. Two leaders, or a create whose response is lost, may
//! briefly cause an extra pod, as in upstream.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use api::batch::v1::Job;
use api::core::v1::{Namespace, Node, Pod};
use api::resources;
use api::{At, Object};
use serde_json::Value;

use crate::store::{ModelStore, StoreKey, StoreWrite, StoredObject, items, resource_of, text};

#[derive(Default)]
pub struct InvariantChecker {
    /// Whether to check the invariants that need a single leader and no outside pod deletions.
    pub is_strict: bool,
    /// Descriptions of the violations.
    pub broken: Vec<String>,
    /// The highest number of pods that each object may have since the last convergence, by UID.
    most: HashMap<String, i64>,
    /// The lowest number of available pods that each Deployment guarantees since the last convergence, by UID.
    fewest: HashMap<String, i64>,
    /// The pods of each Job that have succeeded.
    successes: HashMap<String, HashSet<String>>,
}

/// The kind and the uid of an object's controller.
fn controller(value: &Value) -> (&str, &str) {
    let owners = items(value, "/metadata/ownerReferences");
    let owner = owners.iter().find(|owner| owner["controller"] == true);
    owner.map_or(("", ""), |owner| (text(owner, "/kind"), text(owner, "/uid")))
}

fn uid(stored: &StoredObject) -> &str {
    text(&stored.value, "/metadata/uid")
}

fn number(value: &Value, path: &str) -> i64 {
    value.at(path).and_then(Value::as_i64).unwrap_or(0)
}

pub fn has_ended(pod: &Value) -> bool {
    ["Succeeded", "Failed"].contains(&text(pod, "/status/phase"))
}

fn is_deleting(value: &Value) -> bool {
    !value["metadata"]["deletionTimestamp"].is_null()
}

pub fn is_ready(pod: &Value) -> bool {
    let conditions = items(pod, "/status/conditions");
    conditions
        .iter()
        .any(|it| it["type"] == "Ready" && it["status"] == "True")
}

fn is_available(pod: &Value) -> bool {
    is_ready(pod) && !is_deleting(pod) && !has_ended(pod)
}

/// In millicores.
fn cpu(pod: &Value) -> i64 {
    let requests = items(pod, "/spec/containers")
        .iter()
        .map(|it| text(it, "/resources/requests/cpu"));
    requests
        .filter_map(|cpu| cpu.strip_suffix('m')?.parse::<i64>().ok())
        .sum()
}

fn pods_of<'a>(store: &'a ModelStore, owner: &'a str) -> impl Iterator<Item = &'a Value> {
    let pods = store.all(resource_of::<Pod>()).map(|(_, pod)| &pod.value);
    pods.filter(move |pod| controller(pod).1 == owner)
}

fn active(store: &ModelStore, owner: &str) -> i64 {
    pods_of(store, owner)
        .filter(|pod| !is_deleting(pod) && !has_ended(pod))
        .count() as i64
}

fn replica_sets_of<'a>(store: &'a ModelStore, deployment: &'a str) -> impl Iterator<Item = &'a Arc<StoredObject>> {
    let sets = store.all(resource_of::<ReplicaSet>()).map(|(_, set)| set);
    sets.filter(move |set| controller(&set.value).1 == deployment)
}

impl InvariantChecker {
    fn record_violation(&mut self, revision: u64, what: String) {
        self.broken.push(format!("at revision {revision}: {what}"));
    }

    pub fn check(&mut self, store: &ModelStore, change: &StoreWrite) {
        let (resource, value) = (change.key.resource, &change.new.value);
        let revision = change.revision;
        let uid = uid(&change.new).to_owned();
        let wants = |path: &str| value.at(path).and_then(Value::as_i64).unwrap_or(1);
        if resource == resource_of::<Pod>() {
            self.check_pod(store, change);
        } else if resource == resource_of::<ReplicaSet>() {
            self.raise(&uid, wants("/spec/replicas"));
            let owner = controller(value).1;
            let size: i64 = replica_sets_of(store, owner)
                .map(|set| number(&set.value, "/spec/replicas"))
                .sum();
            if is_adopted(change) {
                self.raise(owner, size);
            }
            let most = self.most.get(owner).copied();
            if self.is_strict && !owner.is_empty() && most.is_some_and(|most| size > most) {
                self.record_violation(
                    revision,
                    format!("the ReplicaSets of a Deployment want {size} pods, {most:?} are allowed"),
                );
            }
        } else if resource == resource_of::<Deployment>() {
            let rolling = "/spec/strategy/rollingUpdate";
            let surge = number(value, &format!("{rolling}/maxSurge"));
            self.raise(&uid, wants("/spec/replicas") + surge);
            if let Some(fewest) = self.fewest.get_mut(&uid) {
                *fewest = (*fewest).min(min_available(value));
            }
        } else if resource == resource_of::<Job>() {
            self.raise(&uid, wants("/spec/parallelism"));
            let (counted, true_count) = (
                number(value, "/status/succeeded"),
                self.successes.get(&uid).map_or(0, HashSet::len),
            );
            if self.is_strict && counted > true_count as i64 {
                self.record_violation(revision, format!("a Job counts {counted} successes of {true_count}"));
            }
        }
    }

    fn raise(&mut self, uid: &str, most: i64) {
        let limit = self.most.entry(uid.to_owned()).or_insert(most);
        *limit = (*limit).max(most);
    }

    fn check_pod(&mut self, store: &ModelStore, change: &StoreWrite) {
        let (revision, pod) = (change.revision, &change.new.value);
        let (kind, owner) = controller(pod);
        if text(pod, "/status/phase") == "Succeeded" {
            self.successes
                .entry(owner.to_owned())
                .or_default()
                .insert(uid(&change.new).to_owned());
        }
        let node = text(pod, "/spec/nodeName");
        let was_bound = change
            .old
            .as_ref()
            .is_some_and(|old| !text(&old.value, "/spec/nodeName").is_empty());
        let is_refused = |it: &Value| it["type"] == "PodScheduled" && it["status"] == "False";
        if !node.is_empty() && items(pod, "/status/conditions").iter().any(is_refused) {
            self.record_violation(
                revision,
                format!("{} is on {node}, and says that it fits nowhere", change.key.name),
            );
        }
        if !node.is_empty() && !was_bound {
            let here = store.all(resource_of::<Pod>()).map(|(_, pod)| &pod.value);
            let used: i64 = here
                .filter(|it| text(it, "/spec/nodeName") == node && !has_ended(it))
                .map(cpu)
                .sum();
            if used > crate::kubelet::CPU {
                self.record_violation(revision, format!("{node} has pods for {used}m"));
            }
        }
        if !self.is_strict {
            return;
        }
        let count = active(store, owner);
        if is_adopted(change) {
            self.raise(owner, count);
        }
        let most = self.most.get(owner).copied();
        if change.old.is_none() {
            if ["ReplicaSet", "Job"].contains(&kind) && most.is_some_and(|most| count > most) {
                self.record_violation(
                    revision,
                    format!("{kind} {owner} has {count} pods, {most:?} are allowed"),
                );
            }
            if kind == "DaemonSet" {
                let hash = "/metadata/labels/controller-revision-hash";
                let target = |pod: &Value| {
                    (
                        pod.at("/spec/affinity/nodeAffinity").cloned(),
                        text(pod, hash).to_owned(),
                    )
                };
                let same =
                    pods_of(store, owner).filter(|it| target(it) == target(pod) && !is_deleting(it) && !has_ended(it));
                if same.count() > 1 {
                    self.record_violation(revision, format!("DaemonSet {owner} has two equal pods for a node"));
                }
            }
            if kind == "StatefulSet" {
                self.check_order(store, change);
            }
        }
        let was_available = change.old.as_ref().is_some_and(|old| is_available(&old.value));
        if was_available && (change.is_removal || !is_available(pod)) {
            let set = store
                .all(resource_of::<ReplicaSet>())
                .find(|(_, set)| uid(set) == owner);
            let deployment = set.map_or("", |(_, set)| controller(&set.value).1);
            if !is_to_stay(store, deployment) {
                return;
            }
            let all = replica_sets_of(store, deployment).flat_map(|set| pods_of(store, uid(set)));
            let available = all.filter(|pod| is_available(pod)).count() as i64;
            if let Some(fewest) = self.fewest.get(deployment).filter(|fewest| available < **fewest) {
                self.record_violation(
                    revision,
                    format!("Deployment {deployment} has {available} available pods, {fewest} were promised"),
                );
            }
        }
    }

    /// With ordered pod management, a pod waits for its predecessors.
    fn check_order(&mut self, store: &ModelStore, change: &StoreWrite) {
        let (name, owner) = (&change.key.name, controller(&change.new.value).1);
        let set = store
            .all(resource_of::<StatefulSet>())
            .find(|(_, set)| uid(set) == owner);
        let is_ordered = set.is_some_and(|(_, set)| text(&set.value, "/spec/podManagementPolicy") != "Parallel");
        let Some((set, ordinal)) = name.rsplit_once('-').filter(|_| is_ordered) else {
            return;
        };
        for before in 0..ordinal.parse().unwrap_or(0) {
            let key = StoreKey {
                name: format!("{set}-{before}"),
                ..change.key.clone()
            };
            if !store.get(&key).is_ok_and(|pod| is_available(&pod.value)) {
                self.record_violation(change.revision, format!("{name} is made before {before} is ready"));
            }
        }
    }

    /// Resets the bounds after convergence.
    pub fn reset(&mut self, store: &ModelStore, is_strict: bool) {
        self.is_strict = is_strict;
        self.most.clear();
        self.fewest.clear();
        for (resource, path) in [
            (resource_of::<ReplicaSet>(), "/spec/replicas"),
            (resource_of::<Job>(), "/spec/parallelism"),
        ] {
            for (_, stored) in store.all(resource) {
                self.raise(uid(stored), number(&stored.value, path));
            }
        }
        for (_, deployment) in store.all(resource_of::<Deployment>()) {
            let surge = number(&deployment.value, "/spec/strategy/rollingUpdate/maxSurge");
            self.raise(uid(deployment), number(&deployment.value, "/spec/replicas") + surge);
            if text(&deployment.value, "/spec/strategy/type") != "Recreate" {
                self.fewest
                    .insert(uid(deployment).to_owned(), min_available(&deployment.value));
            }
        }
    }
}

/// Whether the object's controller changed.
fn is_adopted(change: &StoreWrite) -> bool {
    let old = change.old.as_ref();
    old.is_some_and(|old| controller(&old.value) != controller(&change.new.value))
}

/// Whether neither the Deployment nor its namespace is being deleted.
fn is_to_stay(store: &ModelStore, deployment: &str) -> bool {
    let found = store
        .all(resource_of::<Deployment>())
        .find(|(_, it)| uid(it) == deployment);
    found.is_some_and(|(key, it)| {
        let namespace = StoreKey {
            resource: resource_of::<Namespace>(),
            namespace: String::new(),
            name: key.namespace.clone(),
        };
        !is_deleting(&it.value) && store.get(&namespace).is_ok_and(|it| !is_deleting(&it.value))
    })
}

/// The number of pods that a Deployment keeps available during any rollout.
fn min_available(deployment: &Value) -> i64 {
    let missing = number(deployment, "/spec/strategy/rollingUpdate/maxUnavailable");
    number(deployment, "/spec/replicas") - missing
}

/// The liveness conditions that are violated after convergence.
pub fn check_converged(store: &ModelStore) -> Vec<String> {
    let mut wrong = Vec::new();
    let uids: HashSet<&str> = store.objects.values().map(|stored| uid(stored)).collect();
    for (key, stored) in &store.objects {
        let (what, value) = (&resources::all()[key.resource].resource, &stored.value);
        let name = format!("{what} {}/{}", key.namespace, key.name);
        if is_deleting(value) {
            wrong.push(format!(
                "{name} is deleted and does not go: {}",
                value["metadata"]["finalizers"]
            ));
        }
        let owners = items(value, "/metadata/ownerReferences");
        if !owners.is_empty() && !owners.iter().any(|owner| uids.contains(text(owner, "/uid"))) {
            wrong.push(format!("{name} outlives its owners"));
        }
        let (generation, seen) = (
            number(value, "/metadata/generation"),
            number(value, "/status/observedGeneration"),
        );
        let pods = || pods_of(store, uid(stored)).filter(|pod| !is_deleting(pod) && !has_ended(pod));
        let ready = || pods().filter(|pod| is_ready(pod)).count() as i64;
        let wanted = number(value, "/spec/replicas");
        let is = |resource| key.resource == resource;
        if is(resource_of::<Deployment>()) {
            let counts = ["replicas", "updatedReplicas", "availableReplicas"];
            let counts = counts.map(|count| number(value, &format!("/status/{count}")));
            if counts != [wanted; 3] || seen != generation {
                wrong.push(format!("{name} wants {wanted} pods and has {}", value["status"]));
            }
        } else if is(resource_of::<ReplicaSet>()) || is(resource_of::<StatefulSet>()) {
            if (pods().count() as i64, ready()) != (wanted, wanted) {
                wrong.push(format!(
                    "{name} wants {wanted} pods and has {}, {} of them ready",
                    pods().count(),
                    ready()
                ));
            }
            let counted = number(value, "/status/readyReplicas");
            if counted != wanted || seen != generation {
                wrong.push(format!("{name} wants {wanted} pods and counts {}", value["status"]));
            }
            let update = text(value, "/status/updateRevision");
            let is_old = |pod: &&Value| text(pod, "/metadata/labels/controller-revision-hash") != update;
            if is(resource_of::<StatefulSet>()) && pods().any(|pod| is_old(&pod)) {
                wrong.push(format!("{name} has pods that are not of {update}"));
            }
        } else if is(resource_of::<DaemonSet>()) {
            let nodes = store.all(resource_of::<Node>()).count() as i64;
            let counted = ["desiredNumberScheduled", "updatedNumberScheduled", "numberAvailable"]
                .map(|count| number(value, &format!("/status/{count}")));
            if counted != [nodes; 3] || ready() != nodes {
                wrong.push(format!(
                    "{name} has {} ready pods on {nodes} nodes, and counts {}",
                    ready(),
                    value["status"]
                ));
            }
        } else if is(resource_of::<Job>()) {
            let conditions = items(value, "/status/conditions");
            let is_over =
                |it: &Value| ["Complete", "Failed", "Suspended"].contains(&text(it, "/type")) && it["status"] == "True";
            if !conditions.iter().any(is_over) {
                wrong.push(format!("{name} does not come to its end: {}", value["status"]));
            }
        } else if is(resource_of::<Pod>()) && !items(value, "/metadata/finalizers").is_empty() {
            wrong.push(format!("{name} keeps its finalizers"));
        } else if is(resource_of::<Namespace>()) && text(value, "/status/phase") != "Active" {
            wrong.push(format!("{name} is {}", value["status"]));
        }
    }
    wrong
}

pub fn names<K: Object>(store: &ModelStore) -> Vec<StoreKey> {
    store.all(resource_of::<K>()).map(|(key, _)| key.clone()).collect()
}
