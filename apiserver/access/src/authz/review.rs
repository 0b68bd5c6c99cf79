//! SubjectAccessReview and related resources. Source: `pkg/apis/authorization/validation`.

use api::{Error, GroupKind, names};
use serde_json::{Map, Value, json};
use types::access::{AuthorizationDecision, Authorizer, RequestAttributes, UserInfo};
use types::field::{ErrorList, FieldCursor, list, text};

use super::rules::RbacRule;
use super::{Authorizers, selectors};

const GROUP: &str = "authorization.k8s.io";

/// Evaluates an `authorization.k8s.io` review and returns it with its status.
///
/// # Errors
///
/// 422 for an invalid spec, 400 for a bad namespace.
pub async fn evaluate(
    authorizers: &Authorizers,
    resource: &str,
    namespace: &str,
    user: &UserInfo,
    mut review: Value,
) -> Result<Value, Error> {
    types::meta::wipe_system_fields(&mut review);
    let kind = match resource {
        "selfsubjectaccessreviews" => "SelfSubjectAccessReview",
        "subjectaccessreviews" => "SubjectAccessReview",
        "localsubjectaccessreviews" => "LocalSubjectAccessReview",
        "selfsubjectrulesreviews" => {
            let status = rules(authorizers, user, text(&review, "/spec/namespace"))?;
            // The spec is not echoed.
            (review["spec"], review["status"]) = (json!({}), status);
            review["metadata"] = json!({});
            return Ok(review);
        }
        _ => return Err(Error::no_such_path()),
    };
    let faults = validate(kind, namespace, &review);
    if !faults.is_empty() {
        // Upstream leaves out the kind.
        return Err(Error::invalid(&GroupKind::new(GROUP, ""), "", faults));
    }
    let requested = attributes(&review["spec"]);
    review["status"] = match kind {
        "SelfSubjectAccessReview" => decide(authorizers, user, &requested).await,
        _ => decide(authorizers, &subject(&review), &requested).await,
    };
    if let Some(why) = selectors::ignored(&review["spec"]["resourceAttributes"]) {
        review["status"]["evaluationError"] = why.into();
    }
    Ok(review)
}

async fn decide(authorizer: &dyn Authorizer, user: &UserInfo, attributes: &RequestAttributes) -> Value {
    let mut status = Map::new();
    let (allowed, denied, reason) = match authorizer.authorize(user, attributes).await {
        AuthorizationDecision::Allow(reason) => (true, false, reason),
        AuthorizationDecision::Deny(reason) => (false, true, reason),
        AuthorizationDecision::NoOpinion(reason) => (false, false, reason),
    };
    status.insert("allowed".into(), json!(allowed));
    if denied {
        status.insert("denied".into(), json!(true));
    }
    if !reason.is_empty() {
        status.insert("reason".into(), json!(reason));
    }
    Value::Object(status)
}

fn attributes(spec: &Value) -> RequestAttributes {
    let field = |value: &Value, name: &str| text(value, &format!("/{name}")).to_owned();
    let Some(r) = spec.get("resourceAttributes").filter(|r| r.is_object()) else {
        let other = &spec["nonResourceAttributes"];
        return RequestAttributes {
            verb: field(other, "verb"),
            path: field(other, "path"),
            ..RequestAttributes::default()
        };
    };
    RequestAttributes {
        field_selector: r.get("fieldSelector").map(selectors::field_text).unwrap_or_default(),
        label_selector: r.get("labelSelector").map(selectors::label_text).unwrap_or_default(),
        is_resource: true,
        verb: field(r, "verb"),
        group: field(r, "group"),
        version: field(r, "version"),
        resource: field(r, "resource"),
        subresource: field(r, "subresource"),
        namespace: field(r, "namespace"),
        name: field(r, "name"),
        ..RequestAttributes::default()
    }
}

fn validate(kind: &str, namespace: &str, review: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    let root = FieldCursor::root("", review);
    let spec = root.get("spec");
    let (resource, other) = (spec.get("resourceAttributes"), spec.get("nonResourceAttributes"));
    // Uses Go's field names.
    let attributes = json!({"Path": other.get("path").str(), "Verb": other.get("verb").str()});
    if resource.exists() == other.exists() {
        let shown = if other.exists() {
            spec.value.clone()
        } else {
            Value::Null
        };
        let why = "exactly one of nonResourceAttributes or resourceAttributes must be specified";
        spec.invalid_as(&mut errors, shown, why);
    }
    if kind != "SelfSubjectAccessReview" && spec.get("user").is_empty() && spec.get("groups").is_empty() {
        spec.get("user")
            .invalid_as(&mut errors, "", "at least one of user or group must be specified");
    }
    check_selectors(&resource, &mut errors);
    let local = kind == "LocalSubjectAccessReview";
    let metadata = root.get("metadata");
    let named = metadata.value.as_object().into_iter().flatten();
    let mut named = named.filter(|(field, value)| {
        let counts = *field != "managedFields" && !(local && *field == "namespace");
        counts && !value.is_null()
    });
    if named.next().is_some() {
        let why = if local {
            "must be empty except for namespace"
        } else {
            "must be empty"
        };
        metadata.invalid(&mut errors, why);
    }
    if local {
        let wanted = resource.get("namespace");
        if resource.exists() && wanted.str() != namespace {
            wanted.invalid_as(&mut errors, wanted.str(), "must match metadata.namespace");
        }
        if other.exists() {
            other.invalid_as(&mut errors, attributes, "disallowed on this kind of request");
        }
    }
    errors
}

/// A selector is either raw text or requirements. Unknown operators are left to the authorizers.
fn check_selectors(resource: &FieldCursor<'_>, errors: &mut ErrorList) {
    for name in ["fieldSelector", "labelSelector"] {
        let selector = resource.get(name);
        if !selector.exists() {
            continue;
        }
        let (raw, requirements) = (selector.get("rawSelector"), selector.get("requirements"));
        if !raw.is_empty() && !requirements.is_empty() {
            raw.invalid(errors, "may not specified at the same time as requirements");
        }
        if raw.is_empty() && requirements.is_empty() {
            let why = format!("when {selector} is specified, requirements or rawSelector is required");
            requirements.required(errors, &why);
        }
        for requirement in requirements.items() {
            let (key, values) = (requirement.get("key"), requirement.get("values"));
            match requirement.get("operator").str() {
                "In" | "NotIn" if values.is_empty() => {
                    values.required(errors, "must be specified when `operator` is 'In' or 'NotIn'");
                }
                "Exists" | "DoesNotExist" if !values.is_empty() => values.forbidden(
                    errors,
                    "may not be specified when `operator` is 'Exists' or 'DoesNotExist'",
                ),
                _ => {}
            }
            match name {
                "labelSelector" => key.invalid_all(errors, names::qualified_name(key.str())),
                _ if key.is_empty() => key.required(errors, "must be specified"),
                _ => {}
            }
        }
    }
}

fn subject(review: &Value) -> UserInfo {
    let spec = &review["spec"];
    let strings = |value: &[Value]| {
        value
            .iter()
            .filter_map(Value::as_str)
            .map(str::to_owned)
            .collect::<Vec<_>>()
    };
    let extra = spec.get("extra").and_then(Value::as_object);
    UserInfo {
        name: text(spec, "/user").to_owned(),
        uid: text(spec, "/uid").to_owned(),
        groups: strings(list(spec, "/groups")),
        extra: extra
            .into_iter()
            .flatten()
            .map(|(k, v)| {
                (
                    k.to_lowercase(),
                    strings(v.as_array().map(Vec::as_slice).unwrap_or_default()),
                )
            })
            .collect(),
    }
}

fn rules(authorizers: &Authorizers, user: &UserInfo, namespace: &str) -> Result<Value, Error> {
    if namespace.is_empty() {
        return Err(Error::bad_request("no namespace on request"));
    }
    let powers = authorizers.resolve_rules(user, namespace);
    let (urls, resources): (Vec<&RbacRule>, Vec<&RbacRule>) = powers.rules.iter().partition(|r| !r.urls.is_empty());
    let shown = |list: Vec<&RbacRule>| list.into_iter().map(RbacRule::to_value).collect::<Vec<_>>();
    let mut status =
        json!({"resourceRules": shown(resources), "nonResourceRules": shown(urls), "incomplete": powers.incomplete});
    match powers.faults.as_slice() {
        [] => {}
        [one] => status["evaluationError"] = json!(one),
        many => status["evaluationError"] = json!(format!("[{}]", many.join(", "))),
    }
    Ok(status)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn authorizers() -> Authorizers {
        let authorizers = Authorizers::default();
        let rbac = &authorizers.rbac;
        let role = json!({"rules": [{"verbs": ["get"], "apiGroups": [""], "resources": ["pods"]}]});
        rbac.apply("clusterroles", "", "pods", Some(&role));
        for (name, role) in [("b", "pods"), ("c", "gone")] {
            let binding = json!({"roleRef": {"kind": "ClusterRole", "name": role}, "subjects": [{"kind": "User", "name": "amy"}]});
            rbac.apply("clusterrolebindings", "", name, Some(&binding));
        }
        authorizers
    }

    async fn ask(user: &str, resource: &str, namespace: &str, review: Value) -> Result<Value, Error> {
        let user = UserInfo {
            name: user.into(),
            groups: vec!["system:nodes".into()],
            ..UserInfo::default()
        };
        evaluate(&authorizers(), resource, namespace, &user, review).await
    }

    #[tokio::test]
    async fn reviews_are_evaluated() {
        let review_for = |verb: &str| json!({"spec": {"resourceAttributes": {"verb": verb, "resource": "pods", "namespace": "dev"}}});
        let status = async |verb: &str| {
            ask("amy", "selfsubjectaccessreviews", "", review_for(verb))
                .await
                .unwrap()["status"]
                .clone()
        };
        assert_eq!(
            status("get").await,
            json!({"allowed": true, "reason": "RBAC: allowed by ClusterRoleBinding \"b\" of ClusterRole \"pods\" to User \"amy\""})
        );
        let missing = "clusterrole.rbac.authorization.k8s.io \"gone\" not found";
        assert_eq!(
            status("delete").await,
            json!({"allowed": false, "reason": format!("rbac: RBAC: {missing}")})
        );
        let namespace = || json!({"metadata": {"labels": {"a": "b"}}, "spec": {"namespace": "dev"}});
        let rules = ask("amy", "selfsubjectrulesreviews", "", namespace()).await.unwrap();
        assert_eq!(rules["spec"], json!({}));
        assert_eq!(rules["metadata"], json!({}));
        assert_eq!(
            rules["status"],
            json!({"resourceRules": [{"verbs": ["get"], "apiGroups": [""], "resources": ["pods"]}], "nonResourceRules": [],
                "incomplete": false, "evaluationError": missing})
        );
        let rules = ask("system:node:n", "selfsubjectrulesreviews", "", namespace())
            .await
            .unwrap();
        assert_eq!(
            (&rules["status"]["incomplete"], &rules["status"]["evaluationError"]),
            (
                &json!(true),
                &json!("node authorizer does not support user rule resolution")
            )
        );
    }

    #[tokio::test]
    async fn reviews_are_validated() {
        let path = json!({"path": "/", "verb": "get"});
        for (resource, review, want) in [
            ("subjectaccessreviews", json!({"spec": {}}), &["spec", "spec.user"][..]),
            (
                "selfsubjectaccessreviews",
                json!({"metadata": {"name": "x"}, "spec": {"nonResourceAttributes": path, "resourceAttributes": {"verb": "get"}}}),
                &["spec", "metadata"],
            ),
            (
                "localsubjectaccessreviews",
                json!({"metadata": {"namespace": "dev"}, "spec": {"user": "amy", "resourceAttributes": {"namespace": "foo"}}}),
                &["spec.resourceAttributes.namespace"],
            ),
            (
                "localsubjectaccessreviews",
                json!({"metadata": {"namespace": "dev"}, "spec": {"user": "amy", "nonResourceAttributes": path}}),
                &["spec.nonResourceAttributes"],
            ),
            (
                "selfsubjectaccessreviews",
                json!({"spec": {"resourceAttributes": {"fieldSelector": {}, "labelSelector": {"rawSelector": "a", "requirements": [{"key": "a", "operator": "In"}]}}}}),
                &[
                    "spec.resourceAttributes.fieldSelector.requirements",
                    "spec.resourceAttributes.labelSelector.rawSelector",
                    "spec.resourceAttributes.labelSelector.requirements[0].values",
                ],
            ),
        ] {
            let error = ask("amy", resource, "dev", review).await.unwrap_err();
            let fields: Vec<&str> = error.causes().iter().filter_map(|c| c.field.as_deref()).collect();
            assert_eq!(fields, want, "{}", error.message);
        }
    }
}
