//! Mirror pods: a read-only API object for each static pod. A pure function plans the writes.

use crate::own_status::is_up_to_date;
use crate::status_writer::PodStatusWriter;
use api::Object as _;
use api::core::v1::{Node, Pod, PodStatus};
use api::meta::ObjectMeta;
use daemon::failure_log::FailureLog;
use kubelet_base::cluster::API_REMEDY;
use kubelet_base::cluster::{ClusterApi, ClusterApiError, EventKind};
use kubelet_base::metrics::Metrics;
use kubelet_base::pacing::{self, WritePacer};
use kubelet_base::pod_source;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

const RESYNC_PERIOD: Duration = Duration::from_secs(30);

/// `kubectl delete` reads a pod twice before waiting for its deletion. If it were recreated in between, kubectl would
/// wait for the new one.
const RECREATE_DELAY: Duration = Duration::from_millis(250);

/// Namespace and name.
pub type StaticPodKey = (String, String);

pub fn key(pod: &Pod) -> StaticPodKey {
    let text = |text: &Option<String>| text.clone().unwrap_or_default();
    (text(&pod.metadata.namespace), text(&pod.metadata.name))
}

#[derive(Default)]
struct MirrorState {
    /// The static pods.
    own: BTreeMap<StaticPodKey, Arc<Pod>>,
    /// Their mirror pods.
    shown: BTreeMap<StaticPodKey, Arc<Pod>>,
    /// The newest statuses.
    statuses: BTreeMap<StaticPodKey, PodStatus>,
}

pub struct MirrorPodManager {
    state: Mutex<MirrorState>,
    changed: Notify,
    statuses: Arc<PodStatusWriter>,
}

impl MirrorPodManager {
    pub fn new(statuses: Arc<PodStatusWriter>) -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::default(),
            changed: Notify::new(),
            statuses,
        })
    }

    pub fn set_static_pods(&self, own: BTreeMap<StaticPodKey, Arc<Pod>>) {
        let mut state = self.state.lock();
        if state.own != own {
            state.statuses.retain(|key, _| own.contains_key(key));
            state.own = own;
            self.changed.notify_one();
        }
    }

    pub fn observe(&self, mirror: Arc<Pod>) {
        let key = key(&mirror);
        let mut state = self.state.lock();
        state.shown.insert(key.clone(), mirror.clone());
        let theirs = mirror.status.clone().unwrap_or_default();
        // The mirror pod is new, or its status was overwritten.
        if let Some(status) = state.statuses.get(&key).filter(|ours| !is_up_to_date(ours, &theirs)) {
            self.statuses.set(with_status(&mirror, status.clone()));
        }
        drop(state);
        self.changed.notify_one();
    }

    pub fn observe_deletion(&self, mirror: &Pod) {
        let mut state = self.state.lock();
        let key = key(mirror);
        if state
            .shown
            .get(&key)
            .is_some_and(|shown| shown.metadata.uid == mirror.metadata.uid)
        {
            state.shown.remove(&key);
        }
        drop(state);
        self.changed.notify_one();
    }

    pub(crate) fn report_status(&self, pod: Pod) {
        let key = key(&pod);
        let status = pod.status.unwrap_or_default();
        let mut state = self.state.lock();
        if let Some(mirror) = state.shown.get(&key) {
            self.statuses.set(with_status(mirror, status.clone()));
        }
        state.statuses.insert(key, status);
    }

    /// Reconciles mirror pods until `stop`. Call once the API's pods are known.
    pub async fn run(&self, cluster: &dyn ClusterApi, metrics: &Metrics, stop: CancellationToken) {
        let failure_log = FailureLog::new("publish the node's mirror pods", API_REMEDY);
        let refusals = FailureLog::new(
            "publish a mirror pod",
            "correct the static pod's manifest, or the policy that rejects it; the pod runs regardless",
        );
        // Keyed by name: a mirror pod that is repeatedly deleted and created has a new UID each time.
        let mut pacers: BTreeMap<StaticPodKey, WritePacer> = BTreeMap::new();
        while !stop.is_cancelled() {
            let changes = {
                let state = self.state.lock();
                plan(&state.own, &state.shown)
            };
            let mut pause = RESYNC_PERIOD;
            // Pods with a change still pending. A successor must wait for the deletion of its predecessor.
            let mut held = BTreeSet::new();
            for change in changes {
                let (MirrorChange::Create(pod) | MirrorChange::Delete(pod)) = &change;
                let pacer = pacers.entry(key(pod)).or_default();
                if !held.contains(&key(pod)) && pacer.wait(Instant::now()).is_none() {
                    let outcome = self.apply(cluster, &change).await;
                    let mut is_exhausted = pacer.record(outcome.as_ref().copied(), Instant::now());
                    if outcome.is_ok() && matches!(change, MirrorChange::Create(_)) {
                        // The status of the new object.
                        is_exhausted |= pacer.record(Ok(()), Instant::now());
                    }
                    if is_exhausted {
                        metrics.budgets_exhausted.with_label_values(&["pods"]).inc();
                        let message = format!("Mirror pod {}: {}", pod.key(), pacing::EXHAUSTED_MESSAGE);
                        cluster.node_event(EventKind::Warning, pacing::EXHAUSTED_REASON, &message);
                    }
                    let Err(error) = outcome else { continue };
                    let log = if matches!(error, ClusterApiError::Refused(_)) {
                        &refusals
                    } else {
                        &failure_log
                    };
                    log.failed(&format!("{}: {error}", pod.key()));
                }
                held.insert(key(pod));
                pause = pause.min(pacer.wait(Instant::now()).unwrap_or(RECREATE_DELAY));
            }
            if held.is_empty() {
                failure_log.succeeded();
                refusals.succeeded();
            }
            pacers.retain(|_, pacer| !pacer.is_idle(Instant::now()));
            tokio::select! {
                () = self.changed.notified() => tokio::time::sleep(RECREATE_DELAY).await,
                () = tokio::time::sleep(pause) => {}
                () = stop.cancelled() => return,
            }
        }
    }

    async fn apply(&self, cluster: &dyn ClusterApi, change: &MirrorChange) -> Result<(), ClusterApiError> {
        match change {
            MirrorChange::Create(pod) => {
                // If it already exists, the informer will report it.
                if let Some(created) = cluster.create_pod(&build_mirror_pod(pod, &cluster.node())).await? {
                    self.observe(Arc::new(created));
                }
            }
            MirrorChange::Delete(mirror) => match cluster
                .delete_pod(mirror.namespace(), mirror.name(), mirror.uid())
                .await
            {
                Ok(()) | Err(ClusterApiError::NotFound(_) | ClusterApiError::Conflict(_)) => {
                    self.observe_deletion(mirror)
                }
                Err(error) => return Err(error),
            },
        }
        Ok(())
    }
}

fn with_status(mirror: &Pod, status: PodStatus) -> Pod {
    Pod {
        metadata: mirror.metadata.clone(),
        spec: mirror.spec.clone(),
        status: Some(status),
    }
}

#[derive(Debug, PartialEq)]
enum MirrorChange {
    Create(Arc<Pod>),
    Delete(Arc<Pod>),
}

/// Plans one up-to-date mirror pod per static pod. A deleted one is recreated.
fn plan(own: &BTreeMap<StaticPodKey, Arc<Pod>>, shown: &BTreeMap<StaticPodKey, Arc<Pod>>) -> Vec<MirrorChange> {
    let hash = |pod: &Pod, key: &str| pod.metadata.annotations.as_ref().and_then(|all| all.get(key).cloned());
    let is_good = |key: &StaticPodKey, mirror: &Pod| {
        let own = own.get(key).map(|pod| hash(pod, pod_source::HASH_ANNOTATION));
        own == Some(hash(mirror, pod_source::MIRROR_ANNOTATION)) && mirror.metadata.deletion_timestamp.is_none()
    };
    let wrong = shown.iter().filter(|(key, mirror)| !is_good(key, mirror));
    let wrong: Vec<MirrorChange> = wrong.map(|(_, mirror)| MirrorChange::Delete(mirror.clone())).collect();
    let missing = own
        .iter()
        .filter(|(key, _)| shown.get(*key).is_none_or(|mirror| !is_good(key, mirror)));
    wrong
        .into_iter()
        .chain(missing.map(|(_, pod)| MirrorChange::Create(pod.clone())))
        .collect()
}

fn build_mirror_pod(pod: &Pod, node: &Node) -> Pod {
    let meta = &pod.metadata;
    let mut annotations = meta.annotations.clone().unwrap_or_default();
    let hash = annotations
        .get(pod_source::HASH_ANNOTATION)
        .cloned()
        .unwrap_or_default();
    annotations.insert(pod_source::MIRROR_ANNOTATION.to_owned(), hash);
    let metadata = ObjectMeta {
        name: meta.name.clone(),
        namespace: meta.namespace.clone(),
        labels: meta.labels.clone(),
        annotations: Some(annotations),
        // The API server only lets a node create pods that it owns.
        owner_references: Some(vec![api::meta::OwnerReference {
            block_owner_deletion: None,
            ..node.owner_reference(true)
        }]),
        ..Default::default()
    };
    Pod {
        metadata,
        spec: pod.spec.clone(),
        status: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::At;

    fn pod(annotations: serde_json::Value, deleted: bool) -> Arc<Pod> {
        let mut pod = Pod::from_value(
            serde_json::json!({"metadata": {"name": "a", "namespace": "n", "annotations": annotations}}),
        )
        .unwrap_or_default();
        pod.metadata.deletion_timestamp = deleted.then_some(api::meta::Time(jiff::Timestamp::UNIX_EPOCH));
        Arc::new(pod)
    }

    #[test]
    fn each_static_pod_gets_one_current_mirror() {
        let own = pod(serde_json::json!({pod_source::HASH_ANNOTATION: "1"}), false);
        let shows = |hash: &str, deleted: bool| pod(serde_json::json!({pod_source::MIRROR_ANNOTATION: hash}), deleted);
        let good = shows("1", false);
        let old = shows("0", false);
        let deleted = shows("1", true);
        let create = || MirrorChange::Create(own.clone());
        let delete = |pod: &Arc<Pod>| MirrorChange::Delete(pod.clone());
        for (what, exists, shown, expected) in [
            ("missing", true, None, vec![create()]),
            ("there", true, Some(&good), vec![]),
            ("another", true, Some(&old), vec![delete(&old), create()]),
            ("deleted", true, Some(&deleted), vec![delete(&deleted), create()]),
            ("without its file", false, Some(&good), vec![delete(&good)]),
        ] {
            let map = |pod: Option<&Arc<Pod>>| pod.map(|pod| (key(pod), pod.clone())).into_iter().collect();
            assert_eq!(plan(&map(exists.then_some(&own)), &map(shown)), expected, "{what}");
        }
    }

    #[test]
    fn mirror_pod_is_owned_by_the_node() {
        let node =
            Node::from_value(serde_json::json!({"metadata": {"name": "node-1", "uid": "u"}})).unwrap_or_default();
        let shown = build_mirror_pod(
            &pod(
                serde_json::json!({pod_source::HASH_ANNOTATION: "1", pod_source::SOURCE_ANNOTATION: "file"}),
                false,
            ),
            &node,
        )
        .to_value();
        let owner =
            serde_json::json!([{"apiVersion": "v1", "kind": "Node", "name": "node-1", "uid": "u", "controller": true}]);
        assert_eq!(shown.at("/metadata/ownerReferences"), Some(&owner));
        let annotations = serde_json::json!({pod_source::HASH_ANNOTATION: "1", pod_source::SOURCE_ANNOTATION: "file", pod_source::MIRROR_ANNOTATION: "1"});
        assert_eq!(shown.at("/metadata/annotations"), Some(&annotations));
    }

    #[tokio::test]
    async fn status_is_written_to_the_mirror_pod() {
        let mirrors = MirrorPodManager::new(Arc::default());
        let own = pod(serde_json::json!({pod_source::HASH_ANNOTATION: "1"}), false);
        let mut reported = own.as_ref().clone();
        reported.status = Some(PodStatus {
            phase: Some("Running".into()),
            ..Default::default()
        });
        mirrors.report_status(reported.clone());
        assert_eq!(mirrors.statuses.pending(), 0, "nobody shows it yet");
        let mut mirror = pod(serde_json::json!({pod_source::MIRROR_ANNOTATION: "1"}), false)
            .as_ref()
            .clone();
        mirror.metadata.uid = Some("m".into());
        mirrors.observe(Arc::new(mirror.clone()));
        assert_eq!(mirrors.statuses.pending(), 1);
        mirrors.report_status(reported);
        assert_eq!(mirrors.statuses.pending(), 1, "the newest counts");
        mirrors.observe_deletion(&mirror);
        assert!(mirrors.state.lock().shown.is_empty());
    }

    #[test]
    fn overwritten_status_is_restored() {
        let mirrors = MirrorPodManager::new(Arc::default());
        let seen = |phase: &str| {
            let status = PodStatus {
                phase: Some(phase.into()),
                ..Default::default()
            };
            with_status(
                &pod(serde_json::json!({pod_source::MIRROR_ANNOTATION: "1"}), false),
                status,
            )
        };
        mirrors.report_status(seen("Running"));
        mirrors.observe(Arc::new(seen("Running")));
        assert_eq!(mirrors.statuses.pending(), 0, "it is as it was told");
        mirrors.observe(Arc::new(seen("Failed")));
        assert_eq!(mirrors.statuses.pending(), 1);
    }
}
