//! Prevents privilege escalation through writes of roles and bindings. Runs in admission, using the RBAC index.

use api::Error;
use serde_json::Value;
use types::access::{Authorizer, RequestAttributes, UserInfo};
use types::field::{list, text};

use super::rbac::RbacAuthorizer;
use super::rules::{RbacRule, compact, describe, uncovered};
use super::{Authorizers, SUPERUSERS};

const GROUP: &str = "rbac.authorization.k8s.io";
/// Metadata that the garbage collector or any write changes.
const GC_FIELDS: [&str; 4] = ["ownerReferences", "finalizers", "managedFields", "resourceVersion"];

/// Checks a create or update of a role or binding for privilege escalation.
///
/// # Errors
///
/// 403 with upstream's message.
pub async fn check(
    authorizers: &Authorizers,
    user: &UserInfo,
    attributes: &RequestAttributes,
    object: &Value,
    old: Option<&Value>,
) -> Result<(), Error> {
    if attributes.group != GROUP || !attributes.subresource.is_empty() || user.in_group(SUPERUSERS) {
        return Ok(());
    }
    match attributes.resource.as_str() {
        "roles" | "clusterroles" => role(authorizers, user, attributes, object, old).await,
        "rolebindings" | "clusterrolebindings" => binding(authorizers, user, attributes, object, old).await,
        _ => Ok(()),
    }
}

fn rules_of(object: &Value) -> Vec<RbacRule> {
    list(object, "/rules").iter().map(RbacRule::from_value).collect()
}

async fn is_allowed(
    authorizers: &Authorizers,
    user: &UserInfo,
    attributes: &RequestAttributes,
    verb: &str,
    resource: &str,
    namespace: &str,
    name: &str,
) -> bool {
    let wanted = RequestAttributes {
        verb: verb.to_owned(),
        resource: resource.to_owned(),
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        ..attributes.clone()
    };
    authorizers.authorize(user, &wanted).await.is_allowed()
}

async fn role(
    authorizers: &Authorizers,
    user: &UserInfo,
    attributes: &RequestAttributes,
    object: &Value,
    old: Option<&Value>,
) -> Result<(), Error> {
    let name = text(object, "/metadata/name");
    if changes_owners_only(object, old)
        || is_allowed(
            authorizers,
            user,
            attributes,
            "escalate",
            &attributes.resource,
            &attributes.namespace,
            name,
        )
        .await
    {
        return Ok(());
    }
    confirm_no_escalation(&authorizers.rbac, user, attributes, name, &rules_of(object))?;
    // Setting an aggregation rule can gain any permission, and removing one can retain any.
    let aggregates = |role: &Value| role.get("aggregationRule").is_some_and(|rule| !rule.is_null());
    if (aggregates(object) || old.is_some_and(aggregates))
        && confirm_no_escalation(&authorizers.rbac, user, attributes, name, &cluster_admin_rules()).is_err()
    {
        let why = "must have cluster-admin privileges to use the aggregationRule";
        return Err(Error::forbidden(&attributes.group_resource(), name, why));
    }
    Ok(())
}

fn cluster_admin_rules() -> [RbacRule; 2] {
    let all = || vec!["*".to_owned()];
    let resources = RbacRule {
        verbs: all(),
        groups: all(),
        resources: all(),
        ..RbacRule::default()
    };
    let urls = RbacRule {
        verbs: all(),
        urls: all(),
        ..RbacRule::default()
    };
    [resources, urls]
}

/// Whether an update only changes fields that the garbage collector must be able to change.
pub fn changes_owners_only(object: &Value, old: Option<&Value>) -> bool {
    let rest = |object: &Value| {
        let mut rest = object.clone();
        if let Some(metadata) = rest.get_mut("metadata").and_then(Value::as_object_mut) {
            metadata.retain(|field, _| !GC_FIELDS.contains(&field.as_str()));
        }
        rest
    };
    old.is_some_and(|old| rest(old) == rest(object))
}

async fn binding(
    authorizers: &Authorizers,
    user: &UserInfo,
    attributes: &RequestAttributes,
    object: &Value,
    old: Option<&Value>,
) -> Result<(), Error> {
    if changes_owners_only(object, old) {
        return Ok(());
    }
    let local = text(object, "/roleRef/kind") == "Role";
    let (resource, namespace) = if local {
        ("roles", attributes.namespace.as_str())
    } else {
        ("clusterroles", "")
    };
    let role = text(object, "/roleRef/name");
    if is_allowed(
        authorizers,
        user,
        attributes,
        "bind",
        resource,
        &attributes.namespace,
        role,
    )
    .await
    {
        return Ok(());
    }
    let Some(rules) = authorizers.rbac.role(namespace, role) else {
        return Err(Error::not_found(&api::GroupResource::new(GROUP, resource), role));
    };
    confirm_no_escalation(
        &authorizers.rbac,
        user,
        attributes,
        text(object, "/metadata/name"),
        &rules,
    )
}

fn confirm_no_escalation(
    rbac: &RbacAuthorizer,
    user: &UserInfo,
    attributes: &RequestAttributes,
    name: &str,
    wanted: &[RbacRule],
) -> Result<(), Error> {
    let (owned, missing_roles) = rbac.rules_for(user, &attributes.namespace);
    let Some(missing) = uncovered(&owned, wanted).map(compact) else {
        let why = "too many combinations of verbs, API groups, resources and names to compare with the permissions held; split the rules among several roles";
        return Err(Error::forbidden(&attributes.group_resource(), name, why));
    };
    if missing.is_empty() {
        return Ok(());
    }
    let lines: Vec<String> = missing.iter().map(describe).collect();
    let mut why = format!(
        "user {:?} (groups={}) is attempting to grant RBAC permissions not currently held:\n{}",
        user.name,
        serde_json::to_string(&user.groups)
            .unwrap_or_default()
            .replace("\",\"", "\" \""),
        lines.join("\n")
    );
    if !missing_roles.is_empty() {
        why.push_str(&format!("; resolution errors: [{}]", missing_roles.join(", ")));
    }
    Err(Error::forbidden(&attributes.group_resource(), name, why))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[tokio::test]
    async fn granting_unheld_permissions_is_forbidden() {
        let authorizers = Authorizers::default();
        authorizers.rbac.apply(
            "clusterroles",
            "",
            "pods",
            Some(&json!({"rules": [{"verbs": ["get", "list"], "apiGroups": [""], "resources": ["pods"]}]})),
        );
        authorizers.rbac.apply("clusterrolebindings", "", "b", Some(&json!({"roleRef": {"kind": "ClusterRole", "name": "pods"}, "subjects": [{"kind": "User", "name": "amy"}]})));
        let amy = UserInfo {
            name: "amy".into(),
            groups: vec!["g1".into(), "g2".into()],
            ..UserInfo::default()
        };
        let attributes = RequestAttributes {
            verb: "create".into(),
            is_resource: true,
            group: GROUP.into(),
            resource: "roles".into(),
            namespace: "dev".into(),
            ..RequestAttributes::default()
        };
        let role = |verb: &str| json!({"metadata": {"name": "r"}, "rules": [{"verbs": [verb], "apiGroups": [""], "resources": ["pods"]}]});
        assert!(check(&authorizers, &amy, &attributes, &role("get"), None).await.is_ok());
        let refused = check(&authorizers, &amy, &attributes, &role("delete"), None)
            .await
            .err()
            .map(|e| e.message);
        assert_eq!(
            refused.as_deref(),
            Some(
                "roles.rbac.authorization.k8s.io \"r\" is forbidden: user \"amy\" (groups=[\"g1\" \"g2\"]) is attempting to grant RBAC permissions not currently held:\n{APIGroups:[\"\"], Resources:[\"pods\"], Verbs:[\"delete\"]}"
            )
        );
        // On a role that exceeds the writer's permissions, only owner metadata may change.
        let mut strong = role("delete");
        let mut owned = strong.clone();
        owned["metadata"]["ownerReferences"] = json!([{"uid": "1"}]);
        assert!(
            check(&authorizers, &amy, &attributes, &strong, Some(&owned))
                .await
                .is_ok()
        );
        strong["metadata"]["labels"] = json!({"a": "b"});
        assert!(
            check(&authorizers, &amy, &attributes, &strong, Some(&owned))
                .await
                .is_err()
        );
        let collecting = json!({"metadata": {"name": "r"}, "aggregationRule": {}});
        let refused = check(&authorizers, &amy, &attributes, &collecting, None)
            .await
            .unwrap_err();
        assert!(
            refused
                .message
                .ends_with("must have cluster-admin privileges to use the aggregationRule")
        );
        let binding = RequestAttributes {
            resource: "rolebindings".into(),
            ..attributes
        };
        let bind = |name: &str| json!({"metadata": {"name": "b"}, "roleRef": {"kind": "ClusterRole", "name": name}});
        assert!(check(&authorizers, &amy, &binding, &bind("pods"), None).await.is_ok());
        assert!(
            check(&authorizers, &amy, &binding, &bind("none"), None)
                .await
                .is_err_and(|e| e.is_not_found())
        );
    }
}
