//! `adminAccess` to devices requires a label on the namespace.

use api::{At, Error, FieldError, GroupKind};
use async_trait::async_trait;
use registry::admission::AdmissionRequest;
use serde_json::Value;
use types::field::{list, text};

use super::{AdmissionPlugin, PluginContext, writes};

const GROUP: &str = "resource.k8s.io";
const LABEL: &str = "resource.kubernetes.io/admin-access";

pub(super) struct AdminAccess;

/// The path of the first field that newly requests admin access.
fn requesting_field(request: &AdmissionRequest<'_>, object: &Value) -> Option<String> {
    let at = |field_path: &str, pointer: &str, item: &str| {
        let is_asked = |one: &Value| one.at(item) == Some(&Value::Bool(true));
        let index = list(object, pointer).iter().position(is_asked)?;
        Some(format!("{field_path}[{index}].adminAccess"))
    };
    match (&*request.resource.resource, request.attributes.subresource.as_str()) {
        // Upstream reports the path within the template's claim.
        ("resourceclaimtemplates", _) => at(
            "spec.devices.requests",
            "/spec/spec/devices/requests",
            "/exactly/adminAccess",
        ),
        (_, "status") => {
            let had = request.old.is_some_and(|old| old.at("/status/allocation").is_some());
            let requesting = at(
                "status.allocation.devices.results",
                "/status/allocation/devices/results",
                "/adminAccess",
            );
            requesting.filter(|_| !had)
        }
        _ => at(
            "spec.devices.requests",
            "/spec/devices/requests",
            "/exactly/adminAccess",
        ),
    }
}

#[async_trait]
impl AdmissionPlugin for AdminAccess {
    fn applies(&self, request: &AdmissionRequest<'_>) -> bool {
        let resource = &*request.resource.resource;
        writes(request) && request.resource.group == GROUP && resource.starts_with("resourceclaim")
    }

    async fn validate(&self, cx: &PluginContext, request: &AdmissionRequest<'_>, object: &Value) -> Result<(), Error> {
        let Some(field) = requesting_field(request, object) else {
            return Ok(());
        };
        let namespace = cx.get("", "namespaces", "", &request.attributes.namespace).await?;
        if namespace.is_some_and(|namespace| namespace["metadata"]["labels"][LABEL] == "true") {
            return Ok(());
        }
        let detail = format!("admin access to devices requires the `{LABEL}: true` label on the containing namespace");
        let kind = GroupKind::new(GROUP, &*request.resource.kind);
        Err(Error::invalid(
            &kind,
            text(object, "/metadata/name"),
            vec![FieldError::forbidden(field, detail)],
        ))
    }
}

#[cfg(test)]
mod tests {
    use registry::admission::AdmissionOperation;
    use serde_json::json;

    use super::*;
    use crate::testing::PluginFixture;

    #[tokio::test]
    async fn admin_access_requires_namespace_label() {
        let claim = |admin: bool| {
            let requests = json!([{"name": "a", "exactly": {"deviceClassName": "gpu"}},
                {"name": "b", "exactly": {"deviceClassName": "gpu", "adminAccess": admin}}]);
            json!({"metadata": {"name": "x", "namespace": "dev"}, "spec": {"devices": {"requests": requests}}})
        };
        let template = json!({"metadata": {"name": "x", "namespace": "dev"}, "spec": claim(true)});
        for (label, resource, object, expected) in [
            (json!({}), "resourceclaims", claim(false), ""),
            (
                json!({}),
                "resourceclaims",
                claim(true),
                "spec.devices.requests[1].adminAccess: Forbidden",
            ),
            (
                json!({}),
                "resourceclaimtemplates",
                template.clone(),
                "spec.devices.requests[1].adminAccess: Forbidden",
            ),
            (json!({LABEL: "true"}), "resourceclaims", claim(true), ""),
            (json!({LABEL: "true"}), "resourceclaimtemplates", template, ""),
        ] {
            let fixture = PluginFixture::default();
            let namespace = json!({"metadata": {"name": "dev", "labels": label}});
            fixture.put("", "namespaces", namespace).await;
            let outcome = fixture
                .validate(&AdminAccess, AdmissionOperation::Create, GROUP, resource, &object, None)
                .await;
            let message = outcome.err().map(|error| error.message).unwrap_or_default();
            assert!(
                message.contains(expected) && message.is_empty() == expected.is_empty(),
                "{resource}: {message}"
            );
        }
    }
}
