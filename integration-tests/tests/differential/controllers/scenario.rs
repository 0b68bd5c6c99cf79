//! A scenario is a list of steps, each of a few actions. After each step both clusters settle and are compared.

use std::time::{Duration, Instant};

use integration_tests::eventually;
use serde_json::{Value, json};
use testing::Wait;

use super::accepted::ScenarioName;
use super::cluster::{Cluster, KINDS, kind_of};
use super::snapshot::{self, compare};
use crate::diff::Difference;
use crate::rules::Rules;

/// Clusters that match have settled after this long without a change.
const QUIET_PERIOD: Duration = Duration::from_millis(1500);
/// Clusters that differ get this long without a change, because a controller may have a retry scheduled.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(40);
/// The limit for one wait, even if objects keep changing.
const STEP_TIMEOUT: Duration = Duration::from_secs(240);

/// Something that a user does or waits for. Objects are selected by name, as in `deployments/web`, or by label, as in `pods?app=web`.
#[derive(Debug, Clone)]
pub enum Action {
    Create(Value),
    Patch(&'static str, Value),
    PatchSubresource(&'static str, &'static str, Value),
    /// With its propagation policy.
    Delete(&'static str, &'static str),
    /// With a grace period of zero.
    ForceDelete(&'static str),
    Evict(&'static str),
    /// Waits until one of the selected objects has these fields.
    Await(&'static str, Value),
    Gone(&'static str),
    /// Upstream's result of this step is random, so only ours is checked: none of these objects is being deleted.
    NotDeleted(&'static str),
    /// The manager is killed and started again.
    Restart,
}

pub struct Scenario {
    /// It has a namespace of this name, and nodes with it as the label `pool`.
    pub name: String,
    pub steps: Vec<Vec<Action>>,
}

/// Whether `wanted` is a subset of `value`.
fn has(value: &Value, wanted: &Value) -> bool {
    match (value, wanted) {
        (Value::Object(value), Value::Object(wanted)) => wanted
            .iter()
            .all(|(name, wanted)| has(value.get(name).unwrap_or(&Value::Null), wanted)),
        (Value::Array(value), Value::Array(wanted)) => {
            wanted.iter().all(|wanted| value.iter().any(|value| has(value, wanted)))
        }
        _ => value == wanted,
    }
}

impl Scenario {
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            steps: Vec::new(),
        }
    }

    /// Appends a step.
    pub fn then(mut self, actions: impl IntoIterator<Item = Action>) -> Self {
        self.steps.push(actions.into_iter().collect());
        self
    }

    /// Runs it on both clusters and describes the differences that no rule covers.
    pub fn run(&self, clusters: [&Cluster; 2], rules: &Rules<ScenarioName>) -> Vec<String> {
        let namespace = json!({"metadata": {"name": self.name}});
        for cluster in clusters {
            cluster.write("POST", "/api/v1/namespaces", &namespace);
        }
        for cluster in clusters {
            eventually("the default ServiceAccount exists", || {
                self.find(cluster, "serviceaccounts/default").len() == 1
            });
        }
        let mut found = Vec::new();
        for (number, step) in self.steps.iter().enumerate() {
            for action in step {
                let errors = std::thread::scope(|scope| {
                    let threads = clusters.map(|cluster| scope.spawn(|| self.act(cluster, action)));
                    threads.map(|thread| thread.join().expect("an action"))
                });
                let timed_out = matches!(action, Action::Await(..) | Action::Gone(_)) && errors != [None, None];
                // A force-deleted object may already be gone.
                let is_same = errors[0] == errors[1] || matches!(action, Action::ForceDelete(_));
                if timed_out || !is_same {
                    found.push(format!(
                        "{} {number}: {action:?}: ours {:?}, theirs {:?}",
                        self.name, errors[0], errors[1]
                    ));
                }
            }
            let not_deleted = step.iter().find_map(|action| match action {
                Action::NotDeleted(of) => Some(of),
                _ => None,
            });
            let differences = self.settle(clusters, not_deleted.is_none().then_some(rules));
            let mut differences = Vec::from_iter(differences.iter().map(Difference::to_string));
            if let Some(of) = not_deleted {
                let all = self.find(clusters[0], of).into_iter();
                let terminating = all.filter(|(_, object)| !object["metadata"]["deletionTimestamp"].is_null());
                differences = terminating.map(|(path, _)| format!("ours deletes {path}")).collect();
            }
            for difference in differences {
                if !found.iter().any(|line| line.ends_with(&difference)) {
                    found.push(format!("{} {number}: {difference}", self.name));
                }
            }
        }
        found
    }

    /// Waits until nothing changes any more and, given rules, until the clusters match.
    fn settle(&self, clusters: [&Cluster; 2], rules: Option<&Rules<ScenarioName>>) -> Vec<Difference> {
        let context = ScenarioName(self.name.clone());
        let started = Instant::now();
        loop {
            std::thread::sleep(Duration::from_millis(200));
            let quiet = clusters.map(|cluster| cluster.quiet(&self.name));
            let quiet = quiet.into_iter().min().unwrap_or_default().min(started.elapsed());
            if quiet < QUIET_PERIOD && started.elapsed() < STEP_TIMEOUT {
                continue;
            }
            let Some(rules) = rules else { return Vec::new() };
            let mut snapshot = clusters.map(|cluster| snapshot::of(cluster, &self.name));
            if clusters.iter().any(|cluster| cluster.was_restarted()) {
                snapshot
                    .iter_mut()
                    .for_each(|snapshot| snapshot.retain(|(resource, _), _| *resource != "events"));
            }
            let [ours, theirs] = snapshot;
            let differences = compare([&ours, &theirs]);
            let is_match = differences.iter().all(|difference| rules.covers(&context, difference));
            if is_match || quiet > CONVERGENCE_TIMEOUT || started.elapsed() > STEP_TIMEOUT {
                return rules.filter(&context, differences);
            }
            std::thread::sleep(Duration::from_secs(1));
        }
    }

    /// The selected objects and their paths.
    fn find(&self, cluster: &Cluster, of: &str) -> Vec<(String, Value)> {
        let (resource, name) = of.split_once(['/', '?']).expect("a resource and a name or label");
        let kind = kind_of(resource);
        let label = name.split_once('=').filter(|_| of.contains('?'));
        let cache = cluster.cache.lock();
        let all = cache.all(kind.resource).filter(|object| {
            let metadata = &object["metadata"];
            let is_selected = match label {
                Some((label, value)) => metadata["labels"][label] == value,
                None => metadata["name"] == name,
            };
            is_selected && (!kind.is_namespaced || metadata["namespace"] == *self.name)
        });
        all.map(|object| {
            let name = object["metadata"]["name"].as_str().unwrap_or_default();
            (kind.path(&self.name, name), Value::clone(object))
        })
        .collect()
    }

    /// Performs an action and returns its error, if any.
    fn act(&self, cluster: &Cluster, action: &Action) -> Option<String> {
        let each = |of: &str, method: &str, part: &str, body: &Value| {
            let found = self.find(cluster, of);
            let replies = found
                .iter()
                .map(|(path, _)| cluster.write(method, &format!("{path}{part}"), body));
            let refused: Vec<String> = replies
                .filter(|reply| reply.status >= 300)
                .map(|reply| reply.json()["message"].as_str().unwrap_or_default().to_owned())
                .collect();
            match found.is_empty() {
                true => Some("no object matches".to_owned()),
                false => refused.into_iter().next(),
            }
        };
        match action {
            Action::Create(object) => {
                let kind = KINDS
                    .iter()
                    .find(|kind| object["kind"] == kind.kind)
                    .expect("a compared kind");
                let reply = cluster.write("POST", &kind.path(&self.name, ""), object);
                let status = &object["status"];
                if reply.status < 300 && !status.is_null() {
                    let name = object["metadata"]["name"].as_str().unwrap_or_default();
                    let path = format!("{}/status", kind.path(&self.name, name));
                    cluster.write("PATCH", &path, &json!({"status": status}));
                }
                (reply.status >= 300).then(|| reply.json()["message"].as_str().unwrap_or_default().to_owned())
            }
            Action::Patch(of, patch) => each(of, "PATCH", "", patch),
            Action::PatchSubresource(of, part, patch) => each(of, "PATCH", part, patch),
            Action::Delete(of, propagation) => each(of, "DELETE", "", &json!({"propagationPolicy": propagation})),
            Action::ForceDelete(of) => each(of, "DELETE", "", &json!({"gracePeriodSeconds": 0})),
            Action::Evict(of) => {
                let refused: Vec<String> = self
                    .find(cluster, of)
                    .iter()
                    .map(|(path, pod)| {
                        let body = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod["metadata"]["name"]}});
                        cluster.write("POST", &format!("{path}/eviction"), &body)
                    })
                    .filter(|reply| reply.status >= 300)
                    .map(|reply| reply.json()["message"].as_str().unwrap_or_default().to_owned())
                    .collect();
                (!refused.is_empty()).then(|| format!("{refused:?}"))
            }
            Action::Await(of, fields) => self.wait(|| {
                let found = self.find(cluster, of);
                match found.iter().any(|(_, object)| has(object, fields)) {
                    true => Ok(()),
                    false => Err(found.iter().map(|(_, object)| object["status"].to_string()).collect()),
                }
            }),
            Action::NotDeleted(_) => None,
            Action::Restart => {
                cluster.restart();
                None
            }
            Action::Gone(of) => self.wait(|| match self.find(cluster, of).len() {
                0 => Ok(()),
                count => Err(format!("{count} left")),
            }),
        }
    }

    fn wait(&self, check: impl Fn() -> Result<(), String>) -> Option<String> {
        Wait::at_most(STEP_TIMEOUT).try_poll(check).err()
    }
}
