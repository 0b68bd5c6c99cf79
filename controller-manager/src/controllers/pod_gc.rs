//! Pod garbage collection: deletes pods that nothing else will.
//!
//! These are terminated pods beyond a threshold, pods bound to nonexistent nodes, terminating pods that were never
//! scheduled, and pods on nodes marked out of service.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::core::v1::Node;
use api::{Object, ObjectKey};
use client::{Cache, Client, DeleteParams};
use controller::{Action, Error, Queue};
use parking_lot::Mutex;

use kube_controller_manager_shared::cached_pod::CachedPod;
use kube_controller_manager_shared::clock::Now;
use kube_controller_manager_shared::disrupt::{self, Disruption};
use kube_controller_manager_shared::nodes::{self, has_out_of_service_taint};
use kube_controller_manager_shared::pods;
use kube_controller_manager_shared::setup::ControllerSetup;

const GC_INTERVAL: Duration = Duration::from_secs(20);
/// How long a node must be missing before its pods are deleted, since it may be re-registering.
const QUARANTINE: Duration = Duration::from_secs(40);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PodGcReason {
    /// There are more terminated pods than the threshold.
    Terminated,
    /// The pod's node does not exist.
    Orphaned,
    /// It was deleted before it was scheduled.
    Unscheduled,
    /// The pod is terminating on an out-of-service node.
    OutOfService,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct PodDeletion {
    pub pod: Arc<CachedPod>,
    pub reason: PodGcReason,
}

/// The pods to delete. `missing` are nodes known not to exist. At most `threshold` terminated pods are
/// kept; 0 keeps all.
pub(crate) fn plan(
    pods: &[Arc<CachedPod>],
    nodes: &HashMap<String, Arc<Node>>,
    missing: &HashSet<String>,
    threshold: usize,
) -> Vec<PodDeletion> {
    let mut changes = Vec::new();
    let mut ended = Vec::new();
    for pod in pods {
        let node = pods::node(pod);
        let reason = match () {
            () if pod.is_deleting() && node.is_empty() => Some(PodGcReason::Unscheduled),
            () if missing.contains(node) => Some(PodGcReason::Orphaned),
            () if pod.is_deleting() && nodes.get(node).is_some_and(|node| is_out_of_service(node)) => {
                Some(PodGcReason::OutOfService)
            }
            () => None,
        };
        match reason {
            Some(reason) => changes.push(PodDeletion {
                pod: pod.clone(),
                reason,
            }),
            None if pods::is_terminated(pod) && !pod.is_deleting() => ended.push(pod),
            None => {}
        }
    }
    if threshold > 0 && ended.len() > threshold {
        ended.sort_by_key(|pod| (pod.metadata.creation_timestamp.as_ref().map(|time| time.0), pod.key()));
        let surplus = ended.len() - threshold;
        changes.extend(ended.into_iter().take(surplus).map(|pod| PodDeletion {
            pod: pod.clone(),
            reason: PodGcReason::Terminated,
        }));
    }
    changes
}

fn is_out_of_service(node: &Node) -> bool {
    !nodes::is_ready(node) && has_out_of_service_taint(node)
}

pub(crate) fn start(setup: &mut ControllerSetup, threshold: usize) {
    let client = setup.client.clone();
    let shutdown = setup.shutdown.clone();
    let queue = setup.queue("pod_gc");
    // A StatefulSet's replacement waits for these deletions, so they do not wait for the next sweep.
    let sweeps = queue.clone();
    setup.informers.nodes.on_event(move |event| {
        if is_out_of_service(event.object()) && event.previous().is_some_and(|old| !is_out_of_service(old)) {
            sweeps.add(sweep_key());
        }
    });
    let sweeps = queue.clone();
    let nodes = setup.informers.nodes.lazy_cache();
    setup.informers.pods.on_event(move |event| {
        let pod = event.object();
        let node = || nodes.get(&ObjectKey::new("", pods::node(pod)));
        let is_newly_deleting = pod.is_deleting() && event.previous().is_some_and(|old| !old.is_deleting());
        if is_newly_deleting && node().is_some_and(|node| is_out_of_service(&node)) {
            sweeps.add(sweep_key());
        }
    });
    setup.task(move |caches| async move {
        let collector = PodGcController {
            client,
            pods: caches.pods,
            nodes: caches.nodes,
            threshold,
            missing: Mutex::default(),
            planned: Mutex::default(),
            queue: queue.clone(),
        };
        shutdown.run_until(tokio::time::sleep(GC_INTERVAL)).await;
        queue.add(sweep_key());
        controller::run("pod_gc", queue, 2, |key| collector.reconcile(key), shutdown.token()).await;
    });
}

fn sweep_key() -> ObjectKey {
    ObjectKey::new("", "sweep")
}

struct PodGcController {
    client: Client,
    pods: Cache<CachedPod>,
    nodes: Cache<Node>,
    threshold: usize,
    missing: Mutex<MissingNodes>,
    /// The deletions of the last sweep that have not been tried yet.
    planned: Mutex<HashMap<ObjectKey, PodDeletion>>,
    /// The pods to delete, and a key without a namespace for the sweep.
    queue: Queue<ObjectKey>,
}

/// Nodes that pods reference but the cache lacks, and since when.
#[derive(Default)]
struct MissingNodes(HashMap<String, Instant>);

impl MissingNodes {
    /// Records the nodes that are absent now, and returns those whose quarantine is over.
    fn update<'a>(&mut self, mut absent: HashSet<&'a str>, now: Now) -> HashSet<&'a str> {
        self.0.retain(|node, _| absent.contains(node.as_str()));
        absent.retain(|node| {
            let since = self.0.entry((*node).to_owned()).or_insert(now.monotonic);
            now.monotonic.duration_since(*since) >= QUARANTINE
        });
        absent
    }
}

impl PodGcController {
    async fn reconcile(&self, key: ObjectKey) -> Result<Action, Error> {
        if key.namespace.is_empty() {
            self.sweep(Now::read()).await;
            return Ok(Action::RequeueAfter(GC_INTERVAL));
        }
        let deletion = self.planned.lock().remove(&key);
        if let Some(deletion) = deletion {
            self.remove(&deletion).await?;
        }
        Ok(Action::Done)
    }

    async fn sweep(&self, now: Now) {
        let pods = self.pods.list();
        let nodes: HashMap<_, _> = self
            .nodes
            .list()
            .into_iter()
            .map(|node| (node.name().to_owned(), node))
            .collect();
        let missing = self.confirmed_missing_nodes(&pods, now).await;
        let mut planned = self.planned.lock();
        *planned = HashMap::new();
        for deletion in plan(&pods, &nodes, &missing, self.threshold) {
            self.queue.add(deletion.pod.key());
            planned.insert(deletion.pod.key(), deletion);
        }
    }

    /// The nodes that have been missing long enough, confirmed with the API server.
    async fn confirmed_missing_nodes(&self, pods: &[Arc<CachedPod>], now: Now) -> HashSet<String> {
        let named = pods.iter().map(|pod| pods::node(pod)).filter(|node| !node.is_empty());
        let absent: HashSet<&str> = named
            .filter(|node| self.nodes.get(&ObjectKey::new("", *node)).is_none())
            .collect();
        let mut confirmed = HashSet::new();
        let expired = self.missing.lock().update(absent, now);
        for node in expired {
            if matches!(disrupt::get_live_node(&self.client, node).await, Ok(None)) {
                confirmed.insert(node.to_owned());
            }
        }
        confirmed
    }

    async fn remove(&self, change: &PodDeletion) -> Result<(), Error> {
        if change.reason == PodGcReason::OutOfService {
            let node = disrupt::get_live_node(&self.client, pods::node(&change.pod)).await?;
            if !node.is_some_and(|node| is_out_of_service(&node)) {
                return Ok(());
            }
        }
        let message = match change.reason {
            PodGcReason::Terminated | PodGcReason::Unscheduled => None,
            PodGcReason::Orphaned => Some("PodGC: node no longer exists"),
            PodGcReason::OutOfService => Some("PodGC: node was declared out of service"),
        };
        let ended = !pods::is_terminated(&change.pod);
        let disruption = message.map(|message| Disruption {
            reason: "DeletionByPodGC",
            message,
            ended,
        });
        tracing::info!(pod = %change.pod.key(), reason = ?change.reason, "removing pod");
        disrupt::delete(&self.client, &change.pod, disruption, &DeleteParams::now()).await
    }
}

#[cfg(test)]
mod tests {
    use api::core::v1::Pod;
    use api::core::v1::{NodeSpec, Taint};

    use super::*;
    use kube_controller_manager_shared::nodes::OUT_OF_SERVICE;
    use kube_controller_manager_shared::testing::{ago, cached, deleting, on_node, pod};

    fn removed(pods: Vec<Pod>, threshold: usize) -> Vec<(String, PodGcReason)> {
        let mut broken = Node::default();
        broken.metadata.name = Some("broken".into());
        broken.spec = Some(NodeSpec {
            taints: Some(vec![Taint {
                key: OUT_OF_SERVICE.into(),
                effect: "NoExecute".into(),
                ..Default::default()
            }]),
            ..Default::default()
        });
        let nodes = HashMap::from([
            ("broken".to_owned(), Arc::new(broken)),
            ("n1".to_owned(), Arc::default()),
        ]);
        let pods: Vec<_> = pods.iter().map(cached).collect();
        let changes = plan(&pods, &nodes, &HashSet::from(["gone".to_owned()]), threshold);
        changes
            .into_iter()
            .map(|change| (change.pod.name().to_owned(), change.reason))
            .collect()
    }

    #[test]
    fn pods_are_collected_for_each_reason_and_no_other() {
        let pods = vec![
            on_node(pod("fine", "Running"), "n1"),
            on_node(deleting(pod("leaving", "Running")), "n1"),
            pod("waiting", "Pending"),
            on_node(pod("ended", "Succeeded"), "n1"),
            on_node(pod("orphan", "Running"), "gone"),
            deleting(pod("unscheduled", "Pending")),
            on_node(deleting(pod("stuck", "Running")), "broken"),
            on_node(pod("not-deleted", "Running"), "broken"),
        ];
        let expected = [
            ("orphan".to_owned(), PodGcReason::Orphaned),
            ("unscheduled".to_owned(), PodGcReason::Unscheduled),
            ("stuck".to_owned(), PodGcReason::OutOfService),
        ];
        assert_eq!(removed(pods, 12500), expected);
    }

    #[test]
    fn oldest_terminated_pods_beyond_threshold_are_deleted() {
        let ended = |name: &str, age| {
            let mut pod = on_node(pod(name, "Failed"), "n1");
            pod.metadata.creation_timestamp = Some(ago(age));
            pod
        };
        let pods = vec![ended("b", 20), ended("c", 10), ended("a", 30)];
        assert_eq!(
            removed(pods.clone(), 1),
            [
                ("a".to_owned(), PodGcReason::Terminated),
                ("b".to_owned(), PodGcReason::Terminated)
            ]
        );
        assert_eq!(removed(pods.clone(), 3), []);
        assert_eq!(removed(pods, 0), [], "0 keeps all");
    }

    #[test]
    fn wall_clock_step_does_not_change_the_quarantine() {
        for (seconds, step, is_over) in [(39, 0, false), (39, 3600, false), (40, 0, true), (40, -3600, true)] {
            let start = Now::read();
            let mut missing = MissingNodes::default();
            assert!(missing.update(["n"].into(), start).is_empty());
            let expired = missing.update(["n"].into(), start.after_step(seconds, step));
            assert_eq!(
                expired.contains("n"),
                is_over,
                "after {seconds} s and a step of {step} s"
            );
        }
    }
}
