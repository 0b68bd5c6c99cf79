//! NodeRestriction: a kubelet may write only its own Node, Lease and pods' status, and request tokens only for its
//! pods. Also limits the other identities on a worker, kube-proxy and the gateway.
//! Source: `plugin/pkg/admission/noderestriction`.

use access::authz::node::node_of;
use access::authz::{gateway, kube_proxy};
use api::{At, Error};
use async_trait::async_trait;
use keelson_api::names::{
    BACKUP_STATUS_ANNOTATION, COPIED_AT_ANNOTATION, COPY_ERROR_ANNOTATION, MOVE_STATUS_ANNOTATION,
    RESTORE_STATUS_ANNOTATION, VOLUME_NODE_LABEL,
};
use registry::admission::{AdmissionOperation, AdmissionRequest};
use serde_json::Value;
use types::field::{list, text};

use super::certificates::common_name;
use super::{AdmissionPlugin, PluginContext, forbidden, mirrors, node_addresses, node_certificate, node_token};

pub(super) const MIRROR: &str = "/metadata/annotations/kubernetes.io~1config.mirror";
const KUBELET_SIGNERS: [&str; 2] = [
    "kubernetes.io/kubelet-serving",
    "kubernetes.io/kube-apiserver-client-kubelet",
];
/// The gateways wait this long for a silent leader, also after a stolen node has lost its access.
const MAX_GATEWAY_LEASE_SECONDS: i64 = 300;
const API_SERVER_LABEL: &str = "/metadata/labels/apiserver.kubernetes.io~1identity";
/// The fields of its own Node that a kubelet cannot set.
const PROTECTED_NODE_FIELDS: [(&str, &str); 3] = [
    // It could have itself garbage collected, and register again without its taints and labels.
    ("metadata", "ownerReferences"),
    // The other nodes route these addresses to it.
    ("spec", "podCIDR"),
    ("spec", "podCIDRs"),
];
const LABEL_GROUPS: [&str; 2] = ["kubernetes.io", "k8s.io"];
const KUBELET_LABELS: [&str; 12] = [
    "kubernetes.io/hostname",
    "kubernetes.io/arch",
    "kubernetes.io/os",
    "beta.kubernetes.io/instance-type",
    "node.kubernetes.io/instance-type",
    "failure-domain.beta.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/zone",
    "topology.kubernetes.io/region",
    "topology.kubernetes.io/zone",
    "beta.kubernetes.io/arch",
    "beta.kubernetes.io/os",
    "node.kubernetes.io/windows-build",
];

pub(super) struct NodeRestriction;

#[async_trait]
impl AdmissionPlugin for NodeRestriction {
    fn applies(&self, request: &AdmissionRequest<'_>) -> bool {
        node_of(request.user).is_some() || gateway::is_gateway(request.user) || kube_proxy::is_kube_proxy(request.user)
    }

    async fn validate(&self, cx: &PluginContext, request: &AdmissionRequest<'_>, object: &Value) -> Result<(), Error> {
        if request.attributes.resource == "leases" && object.at(API_SERVER_LABEL).is_some() {
            return Err(forbidden(
                request,
                "a node cannot set the label apiserver.kubernetes.io/identity",
            ));
        }
        check_finalizers(request, object)?;
        if kube_proxy::is_kube_proxy(request.user) {
            kube_proxy_lease(request, object)?;
        }
        if gateway::is_gateway(request.user) {
            gateways_lease(request, object)?;
            gateways_status(request, object)?;
        }
        let Some(node) = node_of(request.user) else {
            return Ok(());
        };
        let a = request.attributes;
        match (a.group.as_str(), a.resource.as_str(), a.subresource.as_str()) {
            ("", "pods", "") => pod(cx, node, request, object).await,
            ("", "pods", "status") => pod_status(node, request, object),
            ("", "pods", "eviction") => evict(cx, node, request).await,
            ("", "pods", other) if request.operation != AdmissionOperation::Connect => Err(forbidden(
                request,
                format!("unexpected pod subresource {other:?}, only 'status' and 'eviction' are allowed"),
            )),
            ("", "persistentvolumeclaims", "status") => claim_status(node, request, object),
            ("", "persistentvolumeclaims", _) => Err(forbidden(request, "may only update PVC status")),
            ("", "persistentvolumes", "status") => volume_report(node, request, object),
            ("", "nodes", _) => {
                own_node(node, request, object)?;
                node_addresses::check(cx, node, request, object).await
            }
            ("", "serviceaccounts", "token") => node_token::check(cx, node, request, object).await,
            ("coordination.k8s.io", "leases", "") => lease(node, request, object),
            ("storage.k8s.io", "csinodes", "") => csi_node(node, request, object),
            ("resource.k8s.io", "resourceslices", "") => resource_slice(node, request, object),
            ("certificates.k8s.io", "certificatesigningrequests", "") => signing_request(request, object),
            ("certificates.k8s.io", "podcertificaterequests", _) => {
                node_certificate::check(cx, node, request, object).await
            }
            _ => Ok(()),
        }
    }
}

/// A finalizer would outlast the node's removal, and keep a Node, a pod, its namespace or an address's Lease forever.
fn check_finalizers(request: &AdmissionRequest<'_>, object: &Value) -> Result<(), Error> {
    let is_write = matches!(
        request.operation,
        AdmissionOperation::Create | AdmissionOperation::Update
    );
    let old = request.old.unwrap_or(&Value::Null);
    if is_write && list(old, "/metadata/finalizers") != list(object, "/metadata/finalizers") {
        return Err(forbidden(request, "a node is not allowed to modify finalizers"));
    }
    Ok(())
}

/// RBAC cannot grant names by prefix, and the authorizer cannot see the name on create.
fn kube_proxy_lease(request: &AdmissionRequest<'_>, object: &Value) -> Result<(), Error> {
    if request.attributes.resource != "leases" {
        return Ok(());
    }
    let name = text(request.old.unwrap_or(object), "/metadata/name");
    match request.attributes.namespace.as_str() {
        "kube-public" if !name.starts_with("address-") && !name.starts_with("node-") => Err(forbidden(
            request,
            "kube-proxy can only write the leases address-* and node-*",
        )),
        "kube-system" if !kube_proxy::is_heartbeat(name) => {
            Err(forbidden(request, "kube-proxy can only write the leases kube-proxy-*"))
        }
        // Gateways are found by this label, and get traffic at the addresses in their Leases.
        "kube-system" if object.at("/metadata/labels/keelson.dev~1gateway").is_some() => Err(forbidden(
            request,
            "kube-proxy cannot set the label keelson.dev/gateway",
        )),
        _ => Ok(()),
    }
}

async fn pod(cx: &PluginContext, node: &str, request: &AdmissionRequest<'_>, object: &Value) -> Result<(), Error> {
    match request.operation {
        AdmissionOperation::Create => mirror_pod(cx, node, object)
            .await?
            .map_err(|why| forbidden(request, why)),
        AdmissionOperation::Delete if request.old.is_some_and(|pod| text(pod, "/spec/nodeName") != node) => {
            Err(forbidden(
                request,
                format!("node {node:?} can only delete pods with spec.nodeName set to itself"),
            ))
        }
        AdmissionOperation::Delete => Ok(()),
        AdmissionOperation::Update | AdmissionOperation::Connect => Err(forbidden(
            request,
            format!(
                "unexpected operation {:?}, node {node:?} can only create and delete mirror pods",
                request.operation.name()
            ),
        )),
    }
}

/// A kubelet may create only mirror pods, which must not reference API objects.
async fn mirror_pod(cx: &PluginContext, node: &str, pod: &Value) -> Result<Result<(), String>, Error> {
    let refuse = |why: &str| Ok(Err(why.replace("{}", &format!("{node:?}"))));
    if pod.at(MIRROR).is_none() {
        return refuse(
            "pod does not have \"kubernetes.io/config.mirror\" annotation, node {} can only create mirror pods",
        );
    }
    if text(pod, "/spec/nodeName") != node {
        return refuse("node {} can only create pods with spec.nodeName set to itself");
    }
    let owner = match list(pod, "/metadata/ownerReferences") {
        [owner] => owner,
        [] => return refuse("node {} can only create pods with an owner reference set to itself"),
        _ => return refuse("node {} can only create pods with a single owner reference set to itself"),
    };
    if (text(owner, "/apiVersion"), text(owner, "/kind"), text(owner, "/name")) != ("v1", "Node", node) {
        return refuse("node {} can only create pods with an owner reference set to itself");
    }
    if owner.get("controller") != Some(&Value::Bool(true)) {
        return refuse("node {} can only create pods with a controller owner reference set to itself");
    }
    if owner.get("blockOwnerDeletion") == Some(&Value::Bool(true)) {
        return refuse("node {} must not set blockOwnerDeletion on an owner reference");
    }
    let Some(stored) = cx.get("", "nodes", "", node).await? else {
        return Err(Error::not_found(&api::GroupResource::new("", "nodes"), node));
    };
    let (is, owner_uid) = (text(&stored, "/metadata/uid"), text(owner, "/uid"));
    if is != owner_uid {
        return Ok(Err(format!("node {node} UID mismatch: expected {owner_uid} got {is}")));
    }
    // Every kubelet names them so. With any name, a node could keep a StatefulSet from creating its pods.
    if !text(pod, "/metadata/name").ends_with(&format!("-{}", node.to_lowercase())) {
        return refuse("node {} can only create pods whose name ends with its own");
    }
    Ok(match mirrors::reference(pod) {
        Ok(None) => Ok(()),
        Ok(Some(what)) => Err(format!("node {node:?} can not create pods that reference {what}")),
        Err(why) => Err(format!("error checking mirror pod for API references: {why}")),
    })
}

fn pod_status(node: &str, request: &AdmissionRequest<'_>, object: &Value) -> Result<(), Error> {
    let old = request.old.unwrap_or(&Value::Null);
    if text(old, "/spec/nodeName") != node {
        return Err(forbidden(
            request,
            format!("node {node:?} can only update pod status for pods with spec.nodeName set to itself"),
        ));
    }
    if old.at("/metadata/labels") != object.at("/metadata/labels") {
        return Err(forbidden(
            request,
            format!("node {node:?} cannot update labels through pod status"),
        ));
    }
    let claims = |pod: &Value| -> Vec<(String, String)> {
        let statuses = list(pod, "/status/resourceClaimStatuses").iter();
        statuses
            .map(|s| (text(s, "/name").to_owned(), text(s, "/resourceClaimName").to_owned()))
            .collect()
    };
    if claims(old) != claims(object) {
        return Err(forbidden(
            request,
            format!("node {node:?} cannot update resource claim statues"),
        ));
    }
    // It decides which ResourceClaim the node may read.
    if old.at("/status/extendedResourceClaimStatus") != object.at("/status/extendedResourceClaimStatus") {
        return Err(forbidden(
            request,
            format!("node {node:?} cannot update extended resource claim status"),
        ));
    }
    Ok(())
}

async fn evict(cx: &PluginContext, node: &str, request: &AdmissionRequest<'_>) -> Result<(), Error> {
    let a = request.attributes;
    match cx.get("", "pods", &a.namespace, &a.name).await? {
        Some(pod) if text(&pod, "/spec/nodeName") != node => Err(forbidden(
            request,
            format!("node {node} can only evict pods with spec.nodeName set to itself"),
        )),
        Some(_) => Ok(()),
        None => Err(Error::not_found(&a.group_resource(), &a.name)),
    }
}

fn own_node(node: &str, request: &AdmissionRequest<'_>, object: &Value) -> Result<(), Error> {
    let name = match request.attributes.name.as_str() {
        "" => text(object, "/metadata/name"),
        name => name,
    };
    if name != node {
        return Err(forbidden(
            request,
            format!("node {node:?} is not allowed to modify node {name:?}"),
        ));
    }
    let old = request.old.unwrap_or(&Value::Null);
    match request.operation {
        AdmissionOperation::Create => {
            check_protected_fields(node, request, object, old)?;
            check_labels(node, request, object, old)
        }
        AdmissionOperation::Update => {
            if list(old, "/spec/taints") != list(object, "/spec/taints") {
                return Err(forbidden(
                    request,
                    format!("node {node:?} is not allowed to modify taints"),
                ));
            }
            check_protected_fields(node, request, object, old)?;
            check_labels(node, request, object, old)
        }
        AdmissionOperation::Delete => Err(forbidden(
            request,
            format!("node {node:?} is not allowed to delete itself"),
        )),
        AdmissionOperation::Connect => Ok(()),
    }
}

fn check_protected_fields(
    node: &str,
    request: &AdmissionRequest<'_>,
    object: &Value,
    old: &Value,
) -> Result<(), Error> {
    for (parent, field) in PROTECTED_NODE_FIELDS {
        if differs(&old[parent][field], &object[parent][field]) {
            return Err(forbidden(
                request,
                format!("node {node:?} is not allowed to modify {field}"),
            ));
        }
    }
    Ok(())
}

/// Encodings differ in whether they omit an empty value.
fn differs(old: &Value, new: &Value) -> bool {
    let is_empty = |value: &Value| match value {
        Value::Null => true,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
        Value::Bool(_) | Value::Number(_) => false,
    };
    old != new && !(is_empty(old) && is_empty(new))
}

fn check_labels(node: &str, request: &AdmissionRequest<'_>, object: &Value, old: &Value) -> Result<(), Error> {
    let labels = |v: &Value| {
        v.at("/metadata/labels")
            .and_then(Value::as_object)
            .cloned()
            .unwrap_or_default()
    };
    let (new, before) = (labels(object), labels(old));
    let changed = new
        .keys()
        .chain(before.keys())
        .filter(|key| new.get(*key) != before.get(*key));
    let mut refused: Vec<&str> = changed.map(String::as_str).filter(|key| !allowed_label(key)).collect();
    refused.sort_unstable();
    refused.dedup();
    if refused.is_empty() {
        return Ok(());
    }
    Err(forbidden(
        request,
        match request.operation {
            AdmissionOperation::Create => format!(
                "node {node:?} is not allowed to set the following labels: {}",
                refused.join(", ")
            ),
            _ => format!("is not allowed to modify labels: {}", refused.join(", ")),
        },
    ))
}

fn allowed_label(key: &str) -> bool {
    let Some((namespace, _)) = key.split_once('/') else {
        return true;
    };
    let within =
        |group: &str| namespace == group || namespace.strip_suffix(group).is_some_and(|rest| rest.ends_with('.'));
    if !LABEL_GROUPS.into_iter().any(within) {
        return true;
    }
    let kubelet_own = ["kubelet.kubernetes.io", "node.kubernetes.io"]
        .into_iter()
        .any(|g| namespace == g || namespace.ends_with(&format!(".{g}")));
    KUBELET_LABELS.contains(&key) || kubelet_own
}

/// The authorizer cannot see which node a created or deleted slice belongs to.
fn resource_slice(node: &str, request: &AdmissionRequest<'_>, object: &Value) -> Result<(), Error> {
    let (slice, what) = match request.operation {
        AdmissionOperation::Create => (object, "create"),
        AdmissionOperation::Delete => (request.old.unwrap_or(&Value::Null), "delete"),
        AdmissionOperation::Update | AdmissionOperation::Connect => return Ok(()),
    };
    match text(slice, "/spec/nodeName") == node {
        true => Ok(()),
        false => Err(forbidden(
            request,
            format!("can only {what} ResourceSlice with the same NodeName as the requesting node"),
        )),
    }
}

/// A node may request certificates only in its own name.
fn signing_request(request: &AdmissionRequest<'_>, object: &Value) -> Result<(), Error> {
    if request.operation != AdmissionOperation::Create || !KUBELET_SIGNERS.contains(&text(object, "/spec/signerName")) {
        return Ok(());
    }
    let own = &request.user.name;
    match common_name(object) {
        Ok(name) if name == *own => Ok(()),
        Ok(_) => Err(forbidden(request, format!("can only create a node CSR with CN={own}"))),
        Err(why) => Err(forbidden(request, format!("unable to parse csr: {why}"))),
    }
}

fn lease(node: &str, request: &AdmissionRequest<'_>, object: &Value) -> Result<(), Error> {
    if request.attributes.namespace != "kube-node-lease" {
        return Err(forbidden(
            request,
            "can only access leases in the \"kube-node-lease\" system namespace",
        ));
    }
    let name = if request.operation == AdmissionOperation::Create {
        text(object, "/metadata/name")
    } else {
        &request.attributes.name
    };
    if name == node {
        Ok(())
    } else {
        Err(forbidden(
            request,
            "can only access node lease with the same name as the requesting node",
        ))
    }
}

/// The authorizer cannot see the name on create, and the namespace also holds leader election and API server Leases.
fn gateways_lease(request: &AdmissionRequest<'_>, object: &Value) -> Result<(), Error> {
    let seconds = object["spec"]["leaseDurationSeconds"].as_i64().unwrap_or(0);
    if seconds > MAX_GATEWAY_LEASE_SECONDS {
        return Err(forbidden(
            request,
            format!("a gateway cannot set leaseDurationSeconds above {MAX_GATEWAY_LEASE_SECONDS}"),
        ));
    }
    let is_new = request.attributes.resource == "leases" && request.operation == AdmissionOperation::Create;
    match is_new && !gateway::is_lease(text(object, "/metadata/name")) {
        true => Err(forbidden(request, "a gateway can only create leases of gateways")),
        false => Ok(()),
    }
}

/// A status update keeps the spec but not the metadata, and an Ingress has its access control in annotations.
fn gateways_status(request: &AdmissionRequest<'_>, object: &Value) -> Result<(), Error> {
    if request.attributes.subresource != "status" {
        return Ok(());
    }
    let old = &request.old.unwrap_or(&Value::Null)["metadata"];
    let new = &object["metadata"];
    for (field, _) in [old, new].into_iter().filter_map(Value::as_object).flatten() {
        if !matches!(field.as_str(), "resourceVersion" | "managedFields") && differs(&old[field], &new[field]) {
            return Err(forbidden(
                request,
                format!("a gateway can only update the status, not metadata.{field}"),
            ));
        }
    }
    Ok(())
}

fn csi_node(node: &str, request: &AdmissionRequest<'_>, object: &Value) -> Result<(), Error> {
    let name = match request.operation {
        AdmissionOperation::Create => text(object, "/metadata/name"),
        _ => &request.attributes.name,
    };
    match name == node {
        true => Ok(()),
        false => Err(forbidden(
            request,
            "can only access CSINode with the same name as the requesting node",
        )),
    }
}

/// A kubelet may update only the resize fields of a PVC's status.
fn claim_status(node: &str, request: &AdmissionRequest<'_>, claim: &Value) -> Result<(), Error> {
    let rest = |claim: &Value| {
        let mut rest = claim.clone();
        for (parent, fields) in [
            ("metadata", &["resourceVersion", "managedFields"][..]),
            (
                "status",
                &[
                    "capacity",
                    "conditions",
                    "allocatedResources",
                    "allocatedResourceStatuses",
                ][..],
            ),
        ] {
            if let Some(map) = rest.get_mut(parent).and_then(Value::as_object_mut) {
                map.retain(|field, _| !fields.contains(&field.as_str()));
            }
        }
        rest
    };
    match request.old.is_some_and(|old| rest(old) == rest(claim)) {
        true => Ok(()),
        false => Err(forbidden(
            request,
            format!("node {node:?} is not allowed to update fields other than status.quantity and status.conditions"),
        )),
    }
}

const VOLUME_REPORTS: [&str; 5] = [
    BACKUP_STATUS_ANNOTATION,
    COPIED_AT_ANNOTATION,
    COPY_ERROR_ANNOTATION,
    MOVE_STATUS_ANNOTATION,
    RESTORE_STATUS_ANNOTATION,
];
/// Half of what an object's annotations may hold, which leaves room to request a backup, restore or move. The
/// kubelet shortens each error to 4 KiB, which escaping can multiply; those of earlier releases do not.
const MAX_VOLUME_REPORT_BYTES: usize = 128 << 10;

fn volume_report_bytes(volume: &Value) -> usize {
    let annotations = &volume["metadata"]["annotations"];
    let reports = VOLUME_REPORTS.iter().filter_map(|key| annotations[*key].as_str());
    reports.map(str::len).sum()
}

/// A kubelet reports its work on a local volume in annotations of the PersistentVolume.
fn volume_report(node: &str, request: &AdmissionRequest<'_>, volume: &Value) -> Result<(), Error> {
    // The authorizer may not know yet that the volume has moved.
    if volume["metadata"]["labels"][VOLUME_NODE_LABEL] != node {
        return Err(forbidden(request, format!("the volume is not on node {node:?}")));
    }
    // Reports that are too large already may shrink.
    if volume_report_bytes(volume) > MAX_VOLUME_REPORT_BYTES.max(request.old.map_or(0, volume_report_bytes)) {
        let limit = MAX_VOLUME_REPORT_BYTES >> 10;
        return Err(forbidden(
            request,
            format!("the reports of node {node:?} on this volume exceed {limit} KiB"),
        ));
    }
    let rest = |volume: &Value| {
        let mut rest = volume.clone();
        let annotations: Value = VOLUME_REPORTS.iter().map(|key| (*key, Value::Null)).collect();
        let metadata = serde_json::json!({"resourceVersion": null, "managedFields": null, "annotations": annotations});
        api::patch::merge_patch(&mut rest["metadata"], &metadata);
        rest
    };
    match request.old.is_some_and(|old| rest(old) == rest(volume)) {
        true => Ok(()),
        false => Err(forbidden(
            request,
            format!("node {node:?} can only report the result of a copy, backup, restore or move"),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels() {
        for (key, want) in [
            ("mine", true),
            ("example.com/x", true),
            ("kubernetes.io/hostname", true),
            ("node.kubernetes.io/x", true),
            ("kubernetes.io/other", false),
            ("node-role.kubernetes.io/master", false),
            ("node-restriction.kubernetes.io/x", false),
            ("notkubernetes.io/x", true),
        ] {
            assert_eq!(allowed_label(key), want, "{key}");
        }
    }

    #[tokio::test]
    async fn kubelet_may_modify_only_its_own_objects() {
        let user = types::access::UserInfo {
            name: "system:node:n1".into(),
            groups: vec!["system:nodes".into()],
            ..Default::default()
        };
        let mut fixture = crate::testing::PluginFixture {
            user,
            ..Default::default()
        };
        fixture
            .put(
                "",
                "nodes",
                serde_json::json!({"metadata": {"name": "n1", "uid": "u1"}}),
            )
            .await;
        let mirror = |patch: Value| {
            let mut pod = serde_json::json!({"metadata": {"name": "p-n1", "annotations": {"kubernetes.io/config.mirror": "h"}, "ownerReferences":
                [{"apiVersion": "v1", "kind": "Node", "name": "n1", "uid": "u1", "controller": true}]}, "spec": {"nodeName": "n1"}});
            api::patch::merge_patch(&mut pod, &patch);
            pod
        };
        for (patch, want) in [
            (serde_json::json!({}), ""),
            (
                serde_json::json!({"metadata": {"annotations": null}}),
                "node \"n1\" can only create mirror pods",
            ),
            (
                serde_json::json!({"metadata": {"ownerReferences": null}}),
                "with an owner reference set to itself",
            ),
            (
                serde_json::json!({"spec": {"nodeName": "n2"}}),
                "with spec.nodeName set to itself",
            ),
            (
                serde_json::json!({"spec": {"volumes": [{"ephemeral": {}}]}}),
                "reference persistentvolumeclaims (via ephemeral volumes)",
            ),
            (
                serde_json::json!({"spec": {"containers": [{"envFrom": [{"configMapRef": {}}]}]}}),
                "reference configmaps",
            ),
        ] {
            let pod = mirror(patch);
            let outcome = fixture
                .validate(&NodeRestriction, AdmissionOperation::Create, "", "pods", &pod, None)
                .await;
            let message = outcome.err().map(|e| e.message).unwrap_or_default();
            assert!(
                message.ends_with(want) && message.is_empty() == want.is_empty(),
                "{message}"
            );
        }
        fixture.subresource = "binding";
        let refused = fixture
            .validate(
                &NodeRestriction,
                AdmissionOperation::Create,
                "",
                "pods",
                &Value::Null,
                None,
            )
            .await;
        assert!(
            refused
                .unwrap_err()
                .message
                .contains("unexpected pod subresource \"binding\"")
        );
    }

    #[tokio::test]
    async fn kubelet_cannot_change_taints_or_owners_of_its_node() {
        let mut fixture = crate::testing::PluginFixture {
            user: types::access::UserInfo {
                name: "system:node:x".into(),
                groups: vec!["system:nodes".into()],
                ..Default::default()
            },
            ..Default::default()
        };
        let old =
            serde_json::json!({"metadata": {"name": "x"}, "spec": {"taints": [{"key": "k", "effect": "NoSchedule"}]}});
        let owner = serde_json::json!([{"apiVersion": "v1", "kind": "Namespace", "name": "none", "uid": "u9"}]);
        for (patch, want) in [
            (serde_json::json!({"metadata": {"annotations": {"a": "b"}}}), ""),
            (
                serde_json::json!({"metadata": {"ownerReferences": owner}}),
                "node \"x\" is not allowed to modify ownerReferences",
            ),
            (
                serde_json::json!({"spec": {"taints": null}}),
                "node \"x\" is not allowed to modify taints",
            ),
        ] {
            let mut new = old.clone();
            api::patch::merge_patch(&mut new, &patch);
            for (part, operation) in [
                ("", AdmissionOperation::Update),
                ("status", AdmissionOperation::Update),
                ("", AdmissionOperation::Create),
            ] {
                fixture.subresource = part;
                let before = (operation == AdmissionOperation::Update).then_some(&old);
                let outcome = fixture
                    .validate(&NodeRestriction, operation, "", "nodes", &new, before)
                    .await;
                // A node may set taints when it is created.
                let is_allowed = want.is_empty() || (before.is_none() && want.ends_with("taints"));
                let message = outcome.err().map(|e| e.message).unwrap_or_default();
                assert!(message.ends_with(want) || is_allowed, "{message}");
                assert_eq!(message.is_empty(), is_allowed, "{message}");
            }
        }
    }

    #[tokio::test]
    async fn kubelet_may_change_only_the_copy_result_of_a_volume() {
        use serde_json::json;
        let fixture = crate::testing::PluginFixture {
            user: types::access::UserInfo {
                name: "system:node:x".into(),
                groups: vec!["system:nodes".into()],
                ..Default::default()
            },
            subresource: "status",
            ..Default::default()
        };
        let old = json!({"metadata": {
            "name": "b",
            "labels": {"keelson.dev/node": "x"},
            "annotations": {"keelson.dev/copy-source": "a"},
        }});
        for (patch, allowed) in [
            (
                json!({"metadata": {"annotations": {"keelson.dev/copied-at": "now"}}}),
                true,
            ),
            (
                json!({"metadata": {"annotations": {"keelson.dev/copy-source": "c"}}}),
                false,
            ),
            (json!({"metadata": {"labels": {"keelson.dev/node": "y"}}}), false),
            (json!({"status": {"phase": "Released"}}), false),
        ] {
            let mut new = old.clone();
            api::patch::merge_patch(&mut new, &patch);
            let outcome = fixture.validate(
                &NodeRestriction,
                AdmissionOperation::Update,
                "",
                "persistentvolumes",
                &new,
                Some(&old),
            );
            assert_eq!(outcome.await.is_ok(), allowed, "{patch}");
        }
    }
}
