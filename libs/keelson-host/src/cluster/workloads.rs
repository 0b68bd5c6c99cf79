//! Tells whether a change to a node has harmed its workloads.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use api::Object;
use api::apps::v1::{DaemonSet, ReplicaSet, StatefulSet};
use api::core::v1::{Node, Pod, Volume};
pub use keelson_api::node_operation::Baseline;

use super::api::ApiClient;
use super::nodes;
use super::rollout::retry;

/// The kubelet looks for pressure every ten seconds.
pub const OBSERVATION_PERIOD: Duration = Duration::from_secs(12);
/// How long a pod may be unready, such as one that exited when an API server restarted.
pub const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
const PRESSURE_CONDITIONS: [&str; 3] = ["DiskPressure", "MemoryPressure", "PIDPressure"];
pub const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";
pub const OVERRIDE_ADVICE: &str = "if that is intended or unrelated, add --ignore-workloads";

/// The PersistentVolumeClaims of a pod, including those of its ephemeral volumes.
pub fn claim_names(pod: &Pod) -> Vec<String> {
    let name = |volume| api::pod_volumes::claim_name(pod.name(), volume);
    volumes(pod).iter().filter_map(name).collect()
}

pub fn volumes(pod: &Pod) -> &[Volume] {
    pod.spec
        .as_ref()
        .and_then(|spec| spec.volumes.as_deref())
        .unwrap_or_default()
}

#[derive(clap::Args)]
pub struct WorkloadsFlag {
    /// Do not roll back if a node comes under pressure or its pods stop being Ready.
    #[arg(long)]
    pub ignore_workloads: bool,
    /// Do not roll back for pods of this namespace that stop being Ready. Can be repeated.
    #[arg(long, value_name = "NAME", value_parser = crate::pki::node_name)]
    pub ignore_namespace: Vec<String>,
}

impl WorkloadsFlag {
    /// For a command on another host.
    pub fn arguments(&self) -> String {
        let namespaces = self
            .ignore_namespace
            .iter()
            .map(|name| format!(" --ignore-namespace {name}"));
        namespaces
            .chain(self.ignore_workloads.then(|| " --ignore-workloads".into()))
            .collect()
    }

    pub fn ignores(&self, pod: &Pod) -> bool {
        self.ignore_namespace.iter().any(|name| name == pod.namespace())
    }
}

pub fn is_ready(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

pub(crate) fn has_terminated(pod: &Pod) -> bool {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    matches!(phase, Some("Succeeded" | "Failed"))
}

/// Whether it is the mirror of a static pod.
pub fn is_static(pod: &Pod) -> bool {
    pod.annotations().contains_key(MIRROR_ANNOTATION)
}

pub async fn pods_on(api: &ApiClient, node: &str) -> Result<Vec<Pod>> {
    api.list_objects(&format!("/api/v1/pods?fieldSelector=spec.nodeName%3D{node}"))
        .await
}

/// A node before a change.
pub async fn take_baseline(api: &ApiClient, node: &str) -> Result<Baseline> {
    let object = nodes::get(api, node).await?.unwrap_or_default();
    Ok(baseline(node, &object, &pods_on(api, node).await?))
}

fn baseline(name: &str, node: &Node, pods: &[Pod]) -> Baseline {
    let ready = pods.iter().filter(|pod| is_ready(pod));
    Baseline {
        node: name.to_owned(),
        pressure: pressure(node).map(String::from).collect(),
        ready_pod_uids: ready.map(|pod| pod.uid().to_owned()).collect(),
    }
}

fn pressure(node: &Node) -> impl Iterator<Item = &'static str> {
    PRESSURE_CONDITIONS
        .into_iter()
        .filter(move |kind| nodes::condition(node, kind) == Some("True"))
}

fn new_pressure(baseline: &Baseline, node: &Node) -> Option<&'static str> {
    pressure(node).find(|kind| !baseline.pressure.iter().any(|previous| previous == kind))
}

/// A pod that was deleted or ran to its end does not count. Without pressure, an eviction is for its own limits.
fn is_harmed(baseline: &Baseline, pod: &Pod) -> bool {
    let reason = pod.status.as_ref().and_then(|status| status.reason.as_deref());
    let has_finished = has_terminated(pod) && matches!(reason, None | Some("DeadlineExceeded" | "Evicted"));
    baseline.ready_pod_uids.iter().any(|ready| ready == pod.uid())
        && !is_ready(pod)
        && !has_finished
        && !pod.is_deleting()
}

/// What has become worse on a node.
#[derive(Debug, thiserror::Error)]
pub enum Harm {
    #[error("{node} now has {condition} ({OVERRIDE_ADVICE})")]
    Pressure { node: String, condition: &'static str },
    /// It may still recover.
    #[error("the pod {pod} on {node} is no longer Ready ({OVERRIDE_ADVICE} or --ignore-namespace)")]
    UnreadyPod { node: String, pod: String },
}

pub async fn find_harm(api: &ApiClient, baseline: &Baseline, ignored_namespaces: &[String]) -> Result<Option<Harm>> {
    let node = baseline.node.clone();
    if let Some(condition) = new_pressure(baseline, &nodes::get(api, &node).await?.unwrap_or_default()) {
        return Ok(Some(Harm::Pressure { node, condition }));
    }
    let pods = pods_on(api, &node).await?;
    let counts = |pod: &&Pod| !ignored_namespaces.iter().any(|name| name == pod.namespace());
    let harmed = pods.iter().filter(counts).find(|pod| is_harmed(baseline, pod));
    Ok(harmed.map(|pod| Harm::UnreadyPod {
        node,
        pod: pod.key().to_string(),
    }))
}

/// Fails at once on new pressure, and otherwise if the pods that were Ready do not recover.
pub async fn check_baseline(api: &ApiClient, baseline: &Baseline, flags: &WorkloadsFlag) -> Result<()> {
    let harm = retry(RECOVERY_TIMEOUT, async || {
        match find_harm(api, baseline, &flags.ignore_namespace).await? {
            Some(harm @ Harm::UnreadyPod { .. }) => bail!(harm),
            harm => Ok(harm),
        }
    });
    harm.await?.map_or(Ok(()), |harm| Err(harm.into()))
}

/// The number of ready replicas of each workload with a pod on a node, by the workload's path.
pub struct ReadyReplicas(pub BTreeMap<String, u64>);

impl ReadyReplicas {
    pub async fn count(api: &ApiClient, node: &str) -> Result<Self> {
        let mut counts = BTreeMap::from_iter(
            pods_on(api, node)
                .await?
                .iter()
                .filter_map(|pod| Some((workload_path(pod)?, 0))),
        );
        for (path, count) in &mut counts {
            *count = Replicas::read(api, path).await?.ready;
        }
        Ok(Self(counts))
    }

    /// Fails until each has as many again, or as many as it now wants.
    pub async fn check(&self, api: &ApiClient) -> Result<()> {
        for (path, before) in &self.0 {
            let Replicas {
                workload,
                ready,
                desired,
            } = Replicas::read(api, path).await?;
            ensure!(
                ready >= desired.min(*before),
                "the {workload} has {ready} of its {before} Ready pods"
            );
        }
        Ok(())
    }
}

fn workload_path(pod: &Pod) -> Option<String> {
    let owner = pod.controller()?;
    let is_known = matches!(owner.kind.as_str(), "ReplicaSet" | "StatefulSet" | "DaemonSet");
    (is_known && diagnosis::is_plain_name(&owner.name)).then(|| {
        format!(
            "/apis/apps/v1/namespaces/{}/{}s/{}",
            pod.namespace(),
            owner.kind.to_lowercase(),
            owner.name
        )
    })
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Replicas {
    /// Its kind, namespace and name.
    workload: String,
    ready: u64,
    desired: u64,
}

impl Replicas {
    /// `path` is from [`workload_path`]. A workload that has been deleted wants no replicas.
    async fn read(api: &ApiClient, path: &str) -> Result<Self> {
        let replicas = match path.rsplit('/').nth(1) {
            Some("replicasets") => api.get_object(path).await?.as_ref().map(Self::of_replica_set),
            Some("statefulsets") => api.get_object(path).await?.as_ref().map(Self::of_stateful_set),
            Some("daemonsets") => api.get_object(path).await?.as_ref().map(Self::of_daemon_set),
            _ => bail!("{path} is not the path of a ReplicaSet, StatefulSet or DaemonSet"),
        };
        Ok(replicas.unwrap_or_default())
    }

    fn of_replica_set(set: &ReplicaSet) -> Self {
        let ready = set.status.as_ref().and_then(|status| status.ready_replicas);
        Self::new(set, ready, set.spec.replicas)
    }

    fn of_stateful_set(set: &StatefulSet) -> Self {
        let ready = set.status.as_ref().and_then(|status| status.ready_replicas);
        Self::new(set, ready, set.spec.replicas)
    }

    fn of_daemon_set(set: &DaemonSet) -> Self {
        let status = set.status.as_ref();
        let ready = status.map(|status| status.number_ready);
        Self::new(set, ready, status.map(|status| status.desired_number_scheduled))
    }

    fn new<K: Object>(workload: &K, ready: Option<i32>, desired: Option<i32>) -> Self {
        let count = |count: Option<i32>| u64::try_from(count.unwrap_or(0)).unwrap_or(0);
        Self {
            workload: format!("{} {}", K::KIND, workload.key()),
            ready: count(ready),
            desired: count(desired),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn object<K: Object>(value: Value) -> K {
        K::from_value(value).expect("a valid object")
    }

    fn with_condition<K: Object>(kind: &str) -> K {
        object(json!({"metadata": {"uid": "a"}, "status": {"conditions": [{"type": kind, "status": "True"}]}}))
    }

    #[test]
    fn replicas_of_each_kind_are_counted() {
        let metadata = json!({"namespace": "a", "name": "b"});
        let set = json!({"metadata": metadata, "spec": {"replicas": 3}, "status": {"readyReplicas": 2}});
        let daemons = json!({"metadata": metadata, "status": {"numberReady": 2, "desiredNumberScheduled": 3}});
        for (kind, counted) in [
            ("ReplicaSet", Replicas::of_replica_set(&object(set.clone()))),
            ("StatefulSet", Replicas::of_stateful_set(&object(set))),
            ("DaemonSet", Replicas::of_daemon_set(&object(daemons))),
        ] {
            let workload = format!("{kind} a/b");
            assert_eq!(
                counted,
                Replicas {
                    workload,
                    ready: 2,
                    desired: 3
                }
            );
        }
    }

    #[test]
    fn only_what_got_worse_counts() {
        let baseline = baseline("n", &with_condition("PIDPressure"), &[with_condition("Ready")]);
        assert_eq!(new_pressure(&baseline, &with_condition("PIDPressure")), None);
        assert_eq!(
            new_pressure(&baseline, &with_condition("DiskPressure")),
            Some("DiskPressure")
        );
        assert!(!is_harmed(&baseline, &with_condition("Ready")));
        for (uid, deleted, phase, reason, expected) in [
            ("a", None, "Running", None, true),
            ("a", None, "Failed", Some("OutOfpods"), true),
            ("a", None, "Failed", Some("Evicted"), false),
            ("a", None, "Failed", None, false),
            ("a", None, "Succeeded", None, false),
            ("a", Some("2027-01-01T00:00:00Z"), "Running", None, false),
            ("new", None, "Pending", None, false),
        ] {
            let pod = json!({"metadata": {"uid": uid, "deletionTimestamp": deleted}, "status": {"phase": phase, "reason": reason}});
            assert_eq!(is_harmed(&baseline, &object(pod.clone())), expected, "{pod}");
        }
    }
}
