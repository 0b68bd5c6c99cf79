//! Each part of a ResourceClaim's status needs a permission of its own: `resourceclaims/binding` for the allocation
//! and reservations, and `resourceclaims/driver` for the status of a driver's devices.

use std::collections::{BTreeSet, HashSet};

use api::features::Feature;
use api::{Error, FieldError, GroupKind};
use async_trait::async_trait;
pub use keelson_api::names::ENFORCE_DRA_AUTHORIZATION;
use registry::admission::AdmissionRequest;
use serde_json::Value;
use types::access::{Authorizer, RequestAttributes, UserInfo};
use types::field::{list, semantically_equal, text};

use super::{AdmissionPlugin, PluginContext};

const GROUP: &str = "resource.k8s.io";
const GATE: Feature = Feature::DRAResourceClaimGranularStatusAuthorization;

pub(super) struct ClaimStatusAuthorization;

/// A permission that a status update needs.
#[derive(Debug, PartialEq)]
enum Permission<'a> {
    /// In all namespaces, because an allocation takes devices from the whole cluster.
    Binding,
    /// `is_on_node`: the user runs on the node of the claim's devices.
    Driver { name: &'a str, is_on_node: bool },
}

fn required_permissions<'a>(user: &UserInfo, new: &'a Value, old: &'a Value) -> Vec<Permission<'a>> {
    let changes = |field: &str| !semantically_equal(&new[field], &old[field]);
    let mut required = Vec::from_iter((changes("allocation") || changes("reservedFor")).then_some(Permission::Binding));
    // Deallocation removes the status of all devices.
    if new["allocation"].is_object() {
        let [after, before] = [new, old].map(|status| HashSet::<_>::from_iter(list(status, "/devices")));
        let drivers = BTreeSet::from_iter(
            after
                .symmetric_difference(&before)
                .map(|device| text(device, "/driver")),
        );
        let is_on_node = is_on_node(user, &new["allocation"]);
        required.extend(drivers.into_iter().map(|name| Permission::Driver { name, is_on_node }));
    }
    required
}

/// Whether the allocation is for exactly one node, and the user is a pod's service account on it.
fn is_on_node(user: &UserInfo, allocation: &Value) -> bool {
    let nodes = user.extra.get("authentication.kubernetes.io/node-name");
    let (Some([node]), [term]) = (
        nodes.map(Vec::as_slice),
        list(allocation, "/nodeSelector/nodeSelectorTerms"),
    ) else {
        return false;
    };
    let only_that_node =
        serde_json::json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]});
    user.name.starts_with("system:serviceaccount:") && semantically_equal(term, &only_that_node)
}

/// The error for a permission that the user lacks.
async fn check(cx: &PluginContext, request: &AdmissionRequest<'_>, permission: Permission<'_>) -> Option<FieldError> {
    let (verb, namespace) = (&request.attributes.verb, request.attributes.namespace.as_str());
    let (subresource, namespace, name, prefixes) = match permission {
        Permission::Binding => ("binding", "", "", &[""][..]),
        Permission::Driver { name, is_on_node: true } => {
            ("driver", namespace, name, &["associated-node:", "arbitrary-node:"][..])
        }
        Permission::Driver { name, .. } => ("driver", namespace, name, &["arbitrary-node:"][..]),
    };
    let verbs = Vec::from_iter(prefixes.iter().map(|prefix| format!("{prefix}{verb}")));
    let mut denial = String::new();
    for verb in &verbs {
        let wanted = RequestAttributes::for_resource(verb, (GROUP, "v1", "resourceclaims"));
        let wanted = wanted.with_subresource(subresource).named(namespace, name);
        if cx.authorizers.authorize(request.user, &wanted).await.is_allowed() {
            return None;
        }
        denial = types::errors::forbidden(request.user, &wanted, "").message;
    }
    Some(match permission {
        Permission::Binding => FieldError::forbidden(
            "status.allocation",
            format!(
                "changing status.allocation or status.reservedFor requires resource=\"resourceclaims/binding\", verb=\"{verb}\" permission: {denial}"
            ),
        ),
        Permission::Driver { .. } => FieldError::forbidden(
            "status.devices",
            format!(
                "changing status.devices requires resource=\"resourceclaims/driver\", verb=\"[{}]\" permission: {denial}",
                verbs.join(" ")
            ),
        ),
    })
}

async fn is_enforced(cx: &PluginContext) -> Result<bool, Error> {
    if GATE.enabled_explicitly() {
        return Ok(true);
    }
    let namespace = cx.get("", "namespaces", "", "kube-system").await?;
    Ok(namespace.is_some_and(|namespace| {
        namespace["metadata"]["annotations"]
            .get(ENFORCE_DRA_AUTHORIZATION)
            .is_some()
    }))
}

#[async_trait]
impl AdmissionPlugin for ClaimStatusAuthorization {
    fn applies(&self, request: &AdmissionRequest<'_>) -> bool {
        let a = request.attributes;
        a.subresource == "status" && a.resource == "resourceclaims" && a.group == GROUP && GATE.enabled()
    }

    async fn validate(&self, cx: &PluginContext, request: &AdmissionRequest<'_>, claim: &Value) -> Result<(), Error> {
        let old = request.old.unwrap_or(&Value::Null);
        let mut faults = Vec::new();
        for permission in required_permissions(request.user, &claim["status"], &old["status"]) {
            faults.extend(check(cx, request, permission).await);
        }
        if !faults.is_empty() && is_enforced(cx).await? {
            let kind = GroupKind::new(GROUP, "ResourceClaim");
            return Err(Error::invalid(&kind, &request.attributes.name, faults));
        }
        // In an upgraded cluster, the roles of installed drivers were written for a version without this check.
        for fault in faults {
            request.warn(format!("{}: {}", fault.field, fault.detail));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use registry::admission::AdmissionOperation::Update;
    use serde_json::json;

    use super::*;
    use crate::testing::PluginFixture;

    fn status(node: &str, devices: Value) -> Value {
        let term = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]});
        json!({"allocation": {"nodeSelector": {"nodeSelectorTerms": [term]}}, "devices": devices})
    }

    #[test]
    fn each_changed_part_needs_its_permission() {
        let user = UserInfo {
            name: "system:serviceaccount:a:b".into(),
            extra: [(
                "authentication.kubernetes.io/node-name".to_owned(),
                vec!["n".to_owned()],
            )]
            .into(),
            ..UserInfo::default()
        };
        let (one, both) = (json!([{"driver": "a"}]), json!([{"driver": "a"}, {"driver": "b"}]));
        let driver = |name, is_on_node| vec![Permission::Driver { name, is_on_node }];
        for (old, new, expected) in [
            (status("n", one.clone()), status("n", one.clone()), vec![]),
            (json!({}), status("n", json!([])), vec![Permission::Binding]),
            (status("n", one.clone()), json!({}), vec![Permission::Binding]),
            (status("n", one.clone()), status("n", both.clone()), driver("b", true)),
            (status("m", both), status("m", one), driver("b", false)),
        ] {
            assert_eq!(required_permissions(&user, &new, &old), expected, "{new}");
        }
    }

    #[tokio::test]
    async fn upgraded_cluster_refuses_only_with_the_explicit_gate() {
        let fixture = PluginFixture {
            user: UserInfo::default(),
            subresource: "status",
            ..Default::default()
        };
        let (old, new) = (json!({}), json!({"status": status("n", json!([]))}));
        let update = || {
            fixture.validate(
                &ClaimStatusAuthorization,
                Update,
                GROUP,
                "resourceclaims",
                &new,
                Some(&old),
            )
        };
        update().await.unwrap();
        assert!(fixture.warnings.lock()[0].contains("resourceclaims/binding"));
        let _gate = GATE.set_for_test(true);
        assert_eq!(update().await.unwrap_err().code, 422);
    }
}
