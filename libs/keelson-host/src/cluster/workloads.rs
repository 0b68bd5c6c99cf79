//! Tells whether a change to a node has harmed its workloads.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use diagnosis::Json;
pub use keelson_api::node_operation::Baseline;
use serde_json::Value;

use super::api::ApiClient;
use super::rollout::retry;

/// The kubelet looks for pressure every ten seconds.
pub const OBSERVATION_PERIOD: Duration = Duration::from_secs(12);
/// How long a pod may be unready, such as one that exited when an API server restarted.
pub const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
const PRESSURE_CONDITIONS: [&str; 3] = ["DiskPressure", "MemoryPressure", "PIDPressure"];
pub const OVERRIDE_ADVICE: &str = "if that is intended or unrelated, add --ignore-workloads";

/// The PersistentVolumeClaims of a pod, including those of its ephemeral volumes.
pub fn claim_names(pod: &Value) -> Vec<String> {
    let mut names = Vec::new();
    for volume in pod["spec"]["volumes"].items() {
        if let Some(name) = volume["persistentVolumeClaim"]["claimName"].as_str() {
            names.push(name.to_owned());
        } else if volume["ephemeral"].is_object() {
            names.push(format!("{}-{}", pod.name(), volume["name"].text()));
        }
    }
    names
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

    pub fn ignores(&self, pod: &Value) -> bool {
        self.ignore_namespace
            .iter()
            .any(|name| pod["metadata"]["namespace"] == *name)
    }
}

pub fn has_condition(object: &Value, kind: &str) -> bool {
    let mut conditions = object["status"]["conditions"].as_array().into_iter().flatten();
    conditions.any(|condition| condition["type"] == kind && condition["status"] == "True")
}

/// `namespace/name`.
pub fn key(object: &Value) -> String {
    ["namespace", "name"]
        .map(|field| object["metadata"][field].as_str().unwrap_or_default())
        .join("/")
}

/// Whether it is the mirror of a static pod.
pub fn is_static(pod: &Value) -> bool {
    !pod["metadata"]["annotations"]["kubernetes.io/config.mirror"].is_null()
}

pub fn controller(pod: &Value) -> Option<&Value> {
    pod["metadata"]["ownerReferences"]
        .as_array()?
        .iter()
        .find(|owner| owner["controller"] == true)
}

pub async fn pods_on(api: &ApiClient, node: &str) -> Result<Vec<Value>> {
    api.list(&format!("/api/v1/pods?fieldSelector=spec.nodeName%3D{node}"), "")
        .await
}

pub(super) fn uid(pod: &Value) -> &str {
    pod["metadata"]["uid"].text()
}

/// A node before a change.
pub async fn take_baseline(api: &ApiClient, node: &str) -> Result<Baseline> {
    let object = api.get_optional(&format!("/api/v1/nodes/{node}")).await?;
    Ok(baseline(node, &object, &pods_on(api, node).await?))
}

fn baseline(name: &str, node: &Value, pods: &[Value]) -> Baseline {
    let pressure = PRESSURE_CONDITIONS.into_iter().filter(|kind| has_condition(node, kind));
    let ready = pods.iter().filter(|pod| has_condition(pod, "Ready"));
    Baseline {
        node: name.to_owned(),
        pressure: pressure.map(String::from).collect(),
        ready_pod_uids: ready.map(|pod| uid(pod).to_owned()).collect(),
    }
}

fn new_pressure(baseline: &Baseline, node: &Value) -> Option<&'static str> {
    PRESSURE_CONDITIONS
        .into_iter()
        .find(|kind| has_condition(node, kind) && !baseline.pressure.iter().any(|previous| previous == kind))
}

/// A pod that was deleted or ran to its end does not count. Without pressure, an eviction is for its own limits.
fn is_harmed(baseline: &Baseline, pod: &Value) -> bool {
    let status = &pod["status"];
    let has_finished = (status["phase"] == "Succeeded" || status["phase"] == "Failed")
        && matches!(status["reason"].as_str(), None | Some("DeadlineExceeded" | "Evicted"));
    baseline.ready_pod_uids.iter().any(|ready| ready == uid(pod))
        && !has_condition(pod, "Ready")
        && !has_finished
        && pod["metadata"]["deletionTimestamp"].is_null()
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
    if let Some(condition) = new_pressure(baseline, &api.get_optional(&format!("/api/v1/nodes/{node}")).await?) {
        return Ok(Some(Harm::Pressure { node, condition }));
    }
    let pods = pods_on(api, &node).await?;
    let counts = |pod: &&Value| !ignored_namespaces.iter().any(|name| name == pod.namespace());
    let harmed = pods.iter().filter(counts).find(|pod| is_harmed(baseline, pod));
    Ok(harmed.map(|pod| Harm::UnreadyPod { node, pod: key(pod) }))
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
            [*count, _] = ready_and_desired(&api.get_optional(path).await?);
        }
        Ok(Self(counts))
    }

    /// Fails until each has as many again, or as many as it now wants.
    pub async fn check(&self, api: &ApiClient) -> Result<()> {
        for (path, before) in &self.0 {
            let workload = api.get_optional(path).await?;
            let [ready, desired] = ready_and_desired(&workload);
            ensure!(
                ready >= desired.min(*before),
                "the {} {} has {ready} of its {before} Ready pods",
                workload["kind"].as_str().unwrap_or_default(),
                key(&workload)
            );
        }
        Ok(())
    }
}

fn workload_path(pod: &Value) -> Option<String> {
    let owner = controller(pod)?;
    let kind = ["ReplicaSet", "StatefulSet", "DaemonSet"]
        .into_iter()
        .find(|kind| owner["kind"] == *kind)?;
    let name = owner["name"].as_str().filter(|name| diagnosis::is_plain_name(name))?;
    Some(format!(
        "/apis/apps/v1/namespaces/{}/{}s/{name}",
        pod["metadata"]["namespace"].as_str()?,
        kind.to_lowercase()
    ))
}

fn ready_and_desired(workload: &Value) -> [u64; 2] {
    let status = &workload["status"];
    let counts = if workload["kind"] == "DaemonSet" {
        [&status["numberReady"], &status["desiredNumberScheduled"]]
    } else {
        [&status["readyReplicas"], &workload["spec"]["replicas"]]
    };
    counts.map(|count| count.as_u64().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn with_condition(kind: &str) -> Value {
        json!({"metadata": {"uid": "a"}, "status": {"conditions": [{"type": kind, "status": "True"}]}})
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
            ("a", Some("now"), "Running", None, false),
            ("new", None, "Pending", None, false),
        ] {
            let pod = json!({"metadata": {"uid": uid, "deletionTimestamp": deleted}, "status": {"phase": phase, "reason": reason}});
            assert_eq!(is_harmed(&baseline, &pod), expected, "{pod}");
        }
    }
}
