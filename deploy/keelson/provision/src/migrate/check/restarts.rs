//! Names the pods that a migration would restart or replace. No I/O.

use std::collections::BTreeMap;

use anyhow::Result;
use api::Object as _;
use api::coordination::v1::Lease;
use api::core::v1::Pod;
use api::meta::OwnerReference;
use keelson_host::cluster::workloads::is_static;
use migration_protocol::{ImportIssue, ImportProblem};
use serde::Deserialize;
use serde_json::Value;

use super::super::kubeadm::static_pod::CONTROL_PLANE_PODS;
use super::super::objects::{Metadata, Snapshot};
use super::super::report::{Finding, Report};

/// How long a switch may close the API of an ordinary cluster.
const CLOSED_API_SECONDS: u64 = 30;
const MAX_HOST_NAME: usize = 63;

/// A StatefulSet or a DaemonSet.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Workload {
    metadata: Metadata,
    spec: WorkloadSpec,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct WorkloadSpec {
    /// JSON, because fields that Keelson's types lack are compared too.
    template: Value,
    update_strategy: UpdateStrategy,
}

#[derive(Default, Deserialize)]
struct UpdateStrategy {
    #[serde(rename = "type")]
    type_: Option<String>,
}

/// A ControllerRevision.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Revision {
    metadata: Metadata,
    /// Any controller may store anything here.
    data: Value,
}

/// Empty if the pod is not scheduled.
pub(super) fn node_name(pod: &Pod) -> &str {
    let name = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref());
    name.unwrap_or_default()
}

/// Whether it is one of kubeadm's own four, which Keelson replaces.
pub fn is_control_plane_pod(pod: &Pod) -> bool {
    let node = node_name(pod);
    let is_named = |name: &&str| pod.name() == format!("{name}-{node}");
    is_static(pod) && pod.namespace() == "kube-system" && CONTROL_PLANE_PODS.iter().any(is_named)
}

fn controller_uid(owners: Option<&[OwnerReference]>) -> Option<&str> {
    let mut owners = owners?.iter();
    let controller = owners.find(|owner| owner.controller == Some(true))?;
    Some(controller.uid.as_str())
}

pub(super) fn check_static_pods(pods: &[Pod], report: &mut Report) {
    for pod in pods.iter().filter(|pod| is_static(pod) && !is_control_plane_pod(pod)) {
        let reason = "each kubelet gives a static pod another UID";
        report.restarts.insert(Finding::new(pod.key(), reason));
    }
}

/// Most leaders exit when they cannot renew their Lease for two thirds of its duration.
pub(super) fn check_leaders(leases: &[Lease], pods: &[Pod], report: &mut Report) {
    let mut pods_by_name: BTreeMap<&str, Vec<&Pod>> = BTreeMap::new();
    for pod in pods {
        pods_by_name.entry(pod.name()).or_default().push(pod);
    }
    for lease in leases.iter().filter(|lease| lease.namespace() != "kube-node-lease") {
        let Some(spec) = &lease.spec else { continue };
        let duration = spec
            .lease_duration_seconds
            .and_then(|seconds| u64::try_from(seconds).ok());
        let seconds = duration.unwrap_or(u64::MAX) / 3 * 2;
        if seconds > CLOSED_API_SECONDS {
            continue;
        }
        // An identity is the pod's host name, usually with a suffix after `_` or `-`.
        let holder = spec.holder_identity.as_deref().unwrap_or_default();
        let prefixes = holder.match_indices(['_', '-']).map(|(end, _)| &holder[..end]);
        let names = prefixes.take_while(|name| name.len() <= MAX_HOST_NAME).chain([holder]);
        let Some(namesakes) = names.filter_map(|name| pods_by_name.get(name)).last() else {
            continue;
        };
        let neighbor = namesakes.iter().find(|pod| pod.namespace() == lease.namespace());
        // The Lease may be in another namespace, such as kube-system.
        for pod in neighbor.map_or(&namesakes[..], std::slice::from_ref) {
            let name = lease.key();
            let reason =
                format!("it holds the Lease {name}, so it may exit if the API is closed for {seconds} seconds");
            report.restarts.insert(Finding::new(pod.key(), reason));
        }
    }
}

pub(super) fn check(snapshot: &Snapshot, pods: &[Pod], issues: &[ImportIssue], report: &mut Report) -> Result<()> {
    check_static_pods(pods, report);
    check_leaders(
        &snapshot.typed_objects::<Lease>("leases.coordination.k8s.io")?,
        pods,
        report,
    );
    let revisions = snapshot.partial_objects::<Revision>("controllerrevisions.apps")?;
    // A Deployment compares its template with its ReplicaSets', which get the same defaults. Revisions get none.
    for resource in ["statefulsets.apps", "daemonsets.apps"] {
        for Workload { metadata, spec } in snapshot.partial_objects::<Workload>(resource)? {
            let namespace = metadata.namespace.as_deref().unwrap_or_default();
            let name = format!("{namespace}/{}", metadata.name.as_deref().unwrap_or_default());
            let gets_defaults = issues.iter().any(|issue| {
                issue.problem == ImportProblem::TemplateChanged && issue.resource == resource && issue.object == name
            });
            let uid = metadata.uid.as_deref().unwrap_or_default();
            let is_owned = |owners: Option<&[OwnerReference]>| controller_uid(owners) == Some(uid);
            let template = without_empty_fields(&spec.template);
            let has_template = |revision: &Revision| {
                is_owned(revision.metadata.owner_references.as_deref())
                    && without_empty_fields(&revision.data["spec"]["template"]) == template
            };
            let has_revision = !gets_defaults && revisions.iter().any(has_template);
            if has_revision || spec.update_strategy.type_.as_deref() == Some("OnDelete") {
                continue;
            }
            for pod in pods
                .iter()
                .filter(|pod| is_owned(pod.metadata.owner_references.as_deref()))
            {
                let reason = format!("{resource} {name} will roll out, because its revision lacks newer defaults");
                report.restarts.insert(Finding::new(pod.key(), reason));
            }
        }
    }
    Ok(())
}

/// Versions of Kubernetes differ in which unset fields they write into a revision.
fn without_empty_fields(value: &Value) -> Value {
    match value {
        Value::Object(fields) => {
            let set = fields
                .iter()
                .filter(|(name, value)| *name != "$patch" && !value.is_null());
            set.map(|(name, value)| (name.clone(), without_empty_fields(value)))
                .collect()
        }
        Value::Array(items) => items.iter().map(without_empty_fields).collect(),
        other => other.clone(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn leaders_with_short_leases_may_restart() {
        let pods = [("a", "db"), ("b", "db"), ("a", "db-operator-1")]
            .map(|(namespace, name)| json!({"metadata": {"namespace": namespace, "name": name}}))
            .map(|pod| Pod::from_value(pod).expect("a valid Pod"));
        for (namespace, holder, seconds, expected) in [
            ("a", "db-operator-1_0b4c-77", 15, "a/db-operator-1"),
            ("kube-system", "db-operator-1-external", 45, "a/db-operator-1"),
            ("b", "db", 15, "b/db"),
            ("kube-node-lease", "db", 40, ""),
            ("a", "db-operator-1_0b4c-77", 60, ""),
            ("a", "cp-1_0b4c-77", 15, ""),
            ("a", "", 15, ""),
        ] {
            let spec = json!({"holderIdentity": holder, "leaseDurationSeconds": seconds});
            let mut report = Report::default();
            let lease = json!({"metadata": {"namespace": namespace, "name": "lock"}, "spec": spec});
            check_leaders(&[Lease::from_value(lease).expect("a valid Lease")], &pods, &mut report);
            let subjects = Vec::from_iter(report.restarts.iter().map(|finding| finding.subject.as_str()));
            assert_eq!(subjects.join(" "), expected, "{spec}");
        }
    }

    #[test]
    fn latest_time_that_the_api_accepts_does_not_fail_the_check() {
        let objects = json!([{"metadata": {"name": "db", "managedFields": [{"time": "9999-12-31T23:59:59Z"}]}}]);
        let snapshot = Snapshot::of(&[
            ("statefulsets.apps", objects.clone()),
            ("controllerrevisions.apps", objects),
        ]);
        check(&snapshot, &[], &[], &mut Report::default()).expect("valid objects");
    }

    #[test]
    fn pods_are_replaced_only_if_no_revision_has_the_template() {
        let owned = json!({"namespace": "a", "name": "db-0", "ownerReferences": [{"uid": "1", "controller": true}]});
        let template = json!({"metadata": {}, "spec": {"dnsPolicy": "ClusterFirst"}});
        let older = json!({"$patch": "replace", "metadata": {"creationTimestamp": null}, "spec": template["spec"]});
        let defaulted = ImportIssue {
            resource: "statefulsets.apps".into(),
            object: "a/db".into(),
            problem: ImportProblem::TemplateChanged,
        };
        for (revision, strategy, issues, expected) in [
            (&older, "RollingUpdate", vec![], 0),
            (&older, "RollingUpdate", vec![defaulted], 1),
            (&json!({"metadata": {}, "spec": {}}), "RollingUpdate", vec![], 1),
            (&json!({"metadata": {}, "spec": {}}), "OnDelete", vec![], 0),
        ] {
            let spec = json!({"template": template, "updateStrategy": {"type": strategy}});
            let snapshot = Snapshot::of(&[
                (
                    "statefulsets.apps",
                    json!([{"metadata": {"namespace": "a", "name": "db", "uid": "1"}, "spec": spec}]),
                ),
                (
                    "controllerrevisions.apps",
                    json!([{"metadata": owned, "data": {"spec": {"template": revision}}}]),
                ),
            ]);
            let mut report = Report::default();
            let pod = Pod::from_value(json!({"metadata": owned})).expect("a valid Pod");
            check(&snapshot, &[pod], &issues, &mut report).expect("valid objects");
            assert_eq!(report.restarts.len(), expected, "{revision} {strategy}");
        }
    }
}
