//! Which objects of a namespace are backed up, and in what form.

use api::At as _;
use serde_json::Value;

use super::{Header, remove};

/// False for records of what has happened, and for requests that would be carried out again.
pub(super) fn is_saved_kind(group_kind: (&str, &str)) -> bool {
    match group_kind {
        (keelson_api::GROUP, kind) => kind == "BackupSchedule",
        ("" | "events.k8s.io", "Event")
        | ("coordination.k8s.io" | "certificates.k8s.io" | "storage.k8s.io", _)
        | ("snapshot.storage.k8s.io" | "groupsnapshot.storage.k8s.io" | "velero.io", _)
        | ("acme.cert-manager.io", _)
        | ("cert-manager.io", "CertificateRequest") => false,
        _ => true,
    }
}

/// False for what a controller creates again, and for what has finished.
pub(super) fn is_saved(header: &Header, object: &Value) -> bool {
    let text = |pointer: &str| object.at(pointer).and_then(Value::as_str).unwrap_or_default();
    let mut owners = header.metadata.owner_references.iter().flatten();
    let controller = owners.find(|owner| owner.controller == Some(true));
    if header.metadata.deletion_timestamp.is_some()
        || controller.is_some_and(|owner| matches!(owner.kind.as_str(), "Pod" | "Gateway"))
    {
        return false;
    }
    match header.group_kind() {
        ("", "Pod") => {
            let is_mirror = object
                .at("/metadata/annotations/kubernetes.io~1config.mirror")
                .is_some();
            controller.is_none() && !is_mirror && !matches!(text("/status/phase"), "Succeeded" | "Failed")
        }
        ("batch", "Job") => controller.is_none() && !has_finished(object),
        ("apps", "ReplicaSet" | "ControllerRevision") | ("discovery.k8s.io", "EndpointSlice") => controller.is_none(),
        ("", "Secret") => text("/type") != "kubernetes.io/service-account-token",
        ("", "ConfigMap") => header.name() != "kube-root-ca.crt",
        group_kind => is_saved_kind(group_kind),
    }
}

fn has_finished(job: &Value) -> bool {
    let conditions = job.at("/status/conditions").and_then(Value::as_array);
    conditions.into_iter().flatten().any(|condition| {
        let is_final = matches!(
            condition["type"].as_str(),
            Some("Complete" | "Failed" | "SuccessCriteriaMet" | "FailureTarget")
        );
        is_final && condition["status"] == "True"
    })
}

/// Removes what changes without a change of the application, so that it causes no backup.
pub(super) fn normalize(object: &mut Value) {
    remove(object, "", &["status"]);
    remove(object, "/metadata", &["resourceVersion", "generation", "managedFields"]);
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn recreated_and_finished_objects_are_left_out() {
        let owned = |kind: &str| {
            let owner = json!({"apiVersion": "v1", "kind": kind, "name": "a", "uid": "1", "controller": true});
            json!({"metadata": {"ownerReferences": [owner]}})
        };
        let condition = |status: &str| json!({"status": {"conditions": [{"type": "Complete", "status": status}]}});
        let deleted = json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}});
        let token = json!({"type": "kubernetes.io/service-account-token"});
        for (version, kind, mut object, expected) in [
            ("v1", "Pod", json!({}), true),
            ("v1", "Pod", owned("ReplicaSet"), false),
            ("v1", "Pod", json!({"status": {"phase": "Succeeded"}}), false),
            ("apps/v1", "ReplicaSet", owned("Deployment"), false),
            ("apps/v1", "StatefulSet", owned("Database"), true),
            ("apps/v1", "Deployment", deleted, false),
            ("batch/v1", "Job", condition("False"), true),
            ("batch/v1", "Job", condition("True"), false),
            ("batch/v1", "Job", owned("CronJob"), false),
            ("v1", "PersistentVolumeClaim", owned("StatefulSet"), true),
            ("v1", "PersistentVolumeClaim", owned("Pod"), false),
            ("v1", "Secret", owned("Certificate"), true),
            ("v1", "Secret", token, false),
            ("discovery.k8s.io/v1", "EndpointSlice", owned("Service"), false),
            ("coordination.k8s.io/v1", "Lease", json!({}), false),
            ("keelson.dev/v1", "VolumeRestore", json!({}), false),
            ("keelson.dev/v1", "BackupSchedule", json!({}), true),
            ("example.com/v1", "Event", json!({}), true),
        ] {
            object["apiVersion"] = version.into();
            object["kind"] = kind.into();
            assert_eq!(is_saved(&Header::of(&object), &object), expected, "{object}");
        }
    }

    #[test]
    fn new_status_is_no_change() {
        let mut object = json!({"metadata": {"uid": "1", "resourceVersion": "2"}, "spec": 3, "status": 4});
        normalize(&mut object);
        assert_eq!(object, json!({"metadata": {"uid": "1"}, "spec": 3}));
    }
}
