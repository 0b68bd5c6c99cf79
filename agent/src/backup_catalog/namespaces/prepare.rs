//! Turns a saved object into one that can be created in the target namespace.

use api::At as _;
use api::Object as _;
use api::core::v1::PersistentVolumeClaim;
use keelson_api::namespace_restore::ClaimRestore;
use serde_json::{Value, json};

use super::classes::{self, Mapping};
use super::{Header, remove};

pub(super) const RBAC: &str = "rbac.authorization.k8s.io";
const BINDING_ANNOTATIONS: [&str; 7] = [
    "pv.kubernetes.io/bind-completed",
    "pv.kubernetes.io/bound-by-controller",
    "pv.kubernetes.io/migrated-to",
    "volume.beta.kubernetes.io/storage-provisioner",
    "volume.kubernetes.io/selected-node",
    "volume.kubernetes.io/storage-provisioner",
    "volume.kubernetes.io/storage-resizer",
];
const JOB_UID_LABELS: [&str; 2] = ["batch.kubernetes.io/controller-uid", "controller-uid"];
const HELM_NAMESPACE: &str = "/metadata/annotations/meta.helm.sh~1release-namespace";
/// The labels, with their values, by which an administrator exempts a namespace from restrictions.
const PRIVILEGES: [(&str, &str); 2] = [
    ("pod-security.kubernetes.io/enforce", "privileged"),
    ("resource.kubernetes.io/admin-access", "true"),
];

pub(super) struct Target<'a> {
    pub source: &'a str,
    pub namespace: &'a str,
    pub claims: &'a [ClaimRestore],
    pub classes: &'a Mapping,
}

/// Restrictions come before the pods, and what a pod needs before it. An operator finds its objects there, so it adopts
/// them instead of creating new ones. A new quota refuses everything until its usage is counted.
pub(super) fn rank(header: &Header) -> u8 {
    match header.group_kind() {
        ("", "LimitRange") | ("networking.k8s.io", "NetworkPolicy") => 0,
        ("", "ServiceAccount") | (RBAC, "Role") => 1,
        ("", "Pod") => 3,
        ("", "ReplicationController") | ("apps" | "batch", _) => 4,
        ("", "ResourceQuota") => 6,
        ("" | RBAC | "resource.k8s.io" | keelson_api::GROUP, _) => 2,
        _ => 5,
    }
}

impl Target<'_> {
    fn is_renamed(&self) -> bool {
        self.source != self.namespace
    }

    /// Without its owners, which may not exist yet, and without finalizers, which their controllers add again.
    pub fn object(&self, header: &Header, saved: &Value) -> Value {
        let mut object = saved.clone();
        remove(&mut object, "", &["status"]);
        object["metadata"] = json!({
            "name": header.name(),
            "namespace": self.namespace,
            "labels": header.metadata.labels.clone().unwrap_or_default(),
            "annotations": header.metadata.annotations.clone().unwrap_or_default(),
        });
        if let Some(namespace) = object.at_mut(HELM_NAMESPACE).filter(|it| **it == self.source) {
            *namespace = self.namespace.into();
        }
        classes::replace(self.classes, header, &mut object);
        match header.group_kind() {
            ("", "PersistentVolumeClaim") => self.claim(header, &mut object),
            ("", "Service") => self.service(&mut object),
            // Admission sets the last three again, and refuses other values.
            ("", "Pod") => remove(
                &mut object,
                "/spec",
                &[
                    "nodeName",
                    "ephemeralContainers",
                    "priority",
                    "preemptionPolicy",
                    "overhead",
                ],
            ),
            ("batch", "Job") if object.at("/spec/manualSelector") != Some(&Value::Bool(true)) => {
                remove(&mut object, "/spec", &["selector"]);
                remove(&mut object, "/metadata/labels", &JOB_UID_LABELS);
                remove(&mut object, "/spec/template/metadata/labels", &JOB_UID_LABELS);
            }
            (RBAC, "RoleBinding") => {
                let subjects = object.at_mut("/subjects").and_then(Value::as_array_mut);
                subjects.into_iter().flatten().for_each(|it| self.subject(it));
            }
            _ => (),
        }
        object
    }

    fn claim(&self, header: &Header, object: &mut Value) {
        remove(object, "/metadata/annotations", &BINDING_ANNOTATIONS);
        remove(object, "/spec", &["volumeName", "dataSource", "dataSourceRef"]);
        let Some(restore) = self.claims.iter().find(|claim| claim.name == header.name()) else {
            return;
        };
        remove(object, "/spec", &["selector"]);
        let claim = PersistentVolumeClaim::from_value(object.clone()).unwrap_or_default();
        let capacity = restore.backup.capacity_bytes;
        let Some(Value::Object(spec)) = object.get_mut("spec") else {
            return;
        };
        // It may have been expanded after the objects were saved.
        if i128::from(placement_rules::volume::requested_bytes(&claim)) < i128::from(capacity) {
            let size = volume_planning::restore::quantity(capacity);
            spec.insert("resources".into(), json!({"requests": {"storage": size}}));
        }
        let source =
            json!({"apiGroup": keelson_api::GROUP, "kind": "VolumeBackup", "name": restore.volume_backup_name});
        spec.insert("dataSourceRef".into(), source);
        spec.insert("storageClassName".into(), json!(restore.class()));
    }

    fn service(&self, object: &mut Value) {
        if object.at("/spec/clusterIP").and_then(Value::as_str) != Some("None") {
            remove(object, "/spec", &["clusterIP", "clusterIPs"]);
        }
        // A copy must not take the traffic of the original.
        if self.is_renamed() {
            remove(object, "/spec", &["externalIPs", "loadBalancerIP"]);
            remove_node_ports(object);
        }
    }

    fn subject(&self, subject: &mut Value) {
        let Self { source, namespace, .. } = self;
        let name = subject["name"].as_str().unwrap_or_default();
        let (field, value) = match subject["kind"].as_str() {
            Some("ServiceAccount") if subject["namespace"] == *source => ("namespace", (*namespace).to_owned()),
            Some("Group") if name == format!("system:serviceaccounts:{source}") => {
                ("name", format!("system:serviceaccounts:{namespace}"))
            }
            Some("User") => match name.strip_prefix(&format!("system:serviceaccount:{source}:")) {
                Some(account) => ("name", format!("system:serviceaccount:{namespace}:{account}")),
                None => return,
            },
            _ => return,
        };
        subject[field] = value.into();
    }
}

/// Returns whether the Service had any.
pub(super) fn remove_node_ports(service: &mut Value) -> bool {
    let before = service.clone();
    remove(service, "/spec", &["healthCheckNodePort"]);
    let ports = service.at_mut("/spec/ports").and_then(Value::as_array_mut);
    for port in ports.into_iter().flatten() {
        remove(port, "", &["nodePort"]);
    }
    *service != before
}

/// The labels for a new namespace, and warnings. Privileges were granted to one name in one cluster.
pub(super) fn namespace_labels(saved: &Header, is_original: bool) -> (Value, Vec<String>) {
    let mut labels = saved.metadata.labels.clone().unwrap_or_default();
    labels.remove("kubernetes.io/metadata.name");
    let mut warnings = Vec::new();
    for (key, value) in PRIVILEGES {
        if !is_original && labels.get(key).is_some_and(|it| it == value) {
            labels.remove(key);
            warnings.push(format!(
                "the Namespace does not get the label {key}={value}; add it if its pods need it"
            ));
        }
    }
    (json!(labels), warnings)
}

#[cfg(test)]
mod tests {
    use keelson_api::volume_backup::StoredBackup;

    use super::*;

    /// `expected` has JSON pointers, with null for what must be absent.
    fn check(namespace: &str, (version, kind): (&str, &str), mut saved: Value, expected: &Value) {
        saved["apiVersion"] = version.into();
        saved["kind"] = kind.into();
        let claims = [ClaimRestore {
            name: "data".into(),
            volume_backup_name: "data-1".into(),
            backup: StoredBackup {
                capacity_bytes: 2048,
                ..StoredBackup::default()
            },
            ..ClaimRestore::default()
        }];
        let target = Target {
            source: "shop",
            namespace,
            claims: &claims,
            classes: &Mapping::new(),
        };
        let object = target.object(&Header::of(&saved), &saved);
        for (pointer, value) in expected.as_object().unwrap() {
            assert_eq!(
                object.at(pointer).unwrap_or(&Value::Null),
                value,
                "{pointer} of {object}"
            );
        }
    }

    #[test]
    fn what_the_cluster_assigned_is_removed() {
        let claim = |name: &str, size: &str| {
            json!({
                "metadata": {"name": name, "labels": {"a": "b"}, "annotations": {BINDING_ANNOTATIONS[0]: "yes", "c": "d"}},
                "spec": {"volumeName": "v", "dataSource": {"kind": "K", "name": "n"}, "resources": {"requests": {"storage": size}}},
            })
        };
        let service = |address: &str| json!({"spec": {"clusterIP": address, "ports": [{"nodePort": 30_000}]}});
        let job = |is_manual: bool| {
            let template = json!({"metadata": {"labels": {"controller-uid": "1"}}});
            json!({"spec": {"manualSelector": is_manual, "selector": {}, "template": template}})
        };
        let of_claim = ("v1", "PersistentVolumeClaim");
        for (kind, saved, expected) in [
            (
                ("v1", "Secret"),
                json!({"metadata": {"namespace": "kube-system", "uid": "1", "finalizers": ["a"]}, "status": {}}),
                json!({"/metadata/namespace": "shop", "/metadata/uid": null, "/metadata/finalizers": null, "/status": null}),
            ),
            (
                of_claim,
                claim("data", "4Ki"),
                json!({
                    "/metadata/labels/a": "b", "/metadata/annotations": {"c": "d"}, "/spec/volumeName": null,
                    "/spec/dataSource": null, "/spec/dataSourceRef/name": "data-1", "/spec/resources/requests/storage": "4Ki",
                }),
            ),
            (
                of_claim,
                claim("data", "1Ki"),
                json!({"/spec/resources/requests/storage": "2Ki"}),
            ),
            (
                of_claim,
                claim("cache", "1Ki"),
                json!({"/spec/dataSourceRef": null, "/spec/volumeName": null}),
            ),
            (
                ("v1", "Service"),
                service("10.96.0.5"),
                json!({"/spec/clusterIP": null, "/spec/ports/0/nodePort": 30_000}),
            ),
            (("v1", "Service"), service("None"), json!({"/spec/clusterIP": "None"})),
            (
                ("v1", "Pod"),
                json!({"spec": {"nodeName": "n", "priority": 0}}),
                json!({"/spec": {}}),
            ),
            (
                ("batch/v1", "Job"),
                job(false),
                json!({"/spec/selector": null, "/spec/template/metadata/labels": {}}),
            ),
            (("batch/v1", "Job"), job(true), json!({"/spec/selector": {}})),
        ] {
            check("shop", kind, saved, &expected);
        }
    }

    #[test]
    fn copy_refers_to_itself_and_takes_no_address() {
        let service = json!({
            "metadata": {"annotations": {"meta.helm.sh/release-namespace": "shop"}},
            "spec": {"externalIPs": ["192.0.2.1"], "healthCheckNodePort": 30_001, "ports": [{"nodePort": 30_000}]},
        });
        let expected = json!({"/spec": {"ports": [{}]}, HELM_NAMESPACE: "copy"});
        check("copy", ("v1", "Service"), service, &expected);
        for (kind, field, old, new) in [
            ("ServiceAccount", "namespace", "shop", "copy"),
            ("ServiceAccount", "namespace", "monitoring", "monitoring"),
            (
                "Group",
                "name",
                "system:serviceaccounts:shop",
                "system:serviceaccounts:copy",
            ),
            (
                "User",
                "name",
                "system:serviceaccount:shop:a",
                "system:serviceaccount:copy:a",
            ),
            (
                "User",
                "name",
                "system:serviceaccount:shops:a",
                "system:serviceaccount:shops:a",
            ),
        ] {
            let binding = json!({"subjects": [{"kind": kind, field: old}]});
            let expected = json!({"/subjects": [{"kind": kind, field: new}]});
            check(
                "copy",
                ("rbac.authorization.k8s.io/v1", "RoleBinding"),
                binding,
                &expected,
            );
        }
    }

    #[test]
    fn only_the_original_namespace_keeps_its_privileges() {
        let key = PRIVILEGES[0].0;
        for (level, is_original, is_kept) in [
            ("privileged", true, true),
            ("privileged", false, false),
            ("restricted", false, true),
        ] {
            let saved = Header::of(&json!({"metadata": {"labels": {key: level}}}));
            let (labels, warnings) = namespace_labels(&saved, is_original);
            assert_eq!((labels[key] == level, warnings.is_empty()), (is_kept, is_kept));
        }
    }

    #[test]
    fn restrictions_and_data_precede_workloads_and_operators() {
        let ranks = [
            ("networking.k8s.io/v1", "NetworkPolicy"),
            ("v1", "ServiceAccount"),
            ("v1", "PersistentVolumeClaim"),
            ("v1", "Pod"),
            ("apps/v1", "StatefulSet"),
            ("example.com/v1", "Database"),
            ("v1", "ResourceQuota"),
        ];
        let ranks = ranks.map(|(version, kind)| rank(&Header::of(&json!({"apiVersion": version, "kind": kind}))));
        assert!(ranks.is_sorted_by(|a, b| a < b), "{ranks:?}");
    }
}
