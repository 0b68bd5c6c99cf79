//! OwnerReferencesPermissionEnforcement: setting owner references requires permission to delete the object, and
//! `blockOwnerDeletion` requires permission to update the owner's finalizers.

use api::Error;
use api::meta::OwnerReference;
use async_trait::async_trait;
use registry::admission::AdmissionRequest;
use serde_json::Value;
use types::access::{AuthorizationDecision, Authorizer, RequestAttributes};
use types::field::{list, text};

use super::{AdmissionPlugin, PluginContext, forbidden, writes};

const REFERENCES: &str = "/metadata/ownerReferences";

pub(super) struct OwnerReferencesPermissionEnforcement;

#[async_trait]
impl AdmissionPlugin for OwnerReferencesPermissionEnforcement {
    fn applies(&self, request: &AdmissionRequest<'_>) -> bool {
        let status = request.attributes.resource == "pods" && request.attributes.subresource == "status";
        writes(request) && !status
    }

    async fn validate(&self, cx: &PluginContext, request: &AdmissionRequest<'_>, object: &Value) -> Result<(), Error> {
        let before = request.old.map_or(&[][..], |old| list(old, REFERENCES));
        let after = list(object, REFERENCES);
        if before == after {
            return Ok(());
        }
        let mut delete = request.attributes.clone();
        delete.verb = "delete".into();
        allowed(
            cx,
            request,
            &delete,
            "cannot set an ownerRef on a resource you can't delete",
        )
        .await?;
        let blocks = |reference: &&Value| reference.get("blockOwnerDeletion") == Some(&Value::Bool(true));
        let old_uids: std::collections::HashSet<&str> = before.iter().filter(blocks).map(|r| text(r, "/uid")).collect();
        for reference in after
            .iter()
            .filter(blocks)
            .filter(|r| !old_uids.contains(text(r, "/uid")))
        {
            let finalize = finalizers(request, reference)?;
            let why =
                "cannot set blockOwnerDeletion if an ownerReference refers to a resource you can't set finalizers on";
            allowed(cx, request, &finalize, why).await?;
        }
        Ok(())
    }
}

async fn allowed(
    cx: &PluginContext,
    request: &AdmissionRequest<'_>,
    wanted: &RequestAttributes,
    why: &str,
) -> Result<(), Error> {
    match cx.authorizers.authorize(request.user, wanted).await {
        AuthorizationDecision::Allow(_) => Ok(()),
        AuthorizationDecision::Deny(reason) | AuthorizationDecision::NoOpinion(reason) => {
            Err(forbidden(request, format!("{why}: {reason}, <nil>")))
        }
    }
}

/// Authorization attributes for updating the owner's finalizers.
fn finalizers(request: &AdmissionRequest<'_>, reference: &Value) -> Result<RequestAttributes, Error> {
    let reference: OwnerReference = serde_json::from_value(reference.clone()).map_err(Error::internal)?;
    let (group, version) = reference
        .api_version
        .split_once('/')
        .unwrap_or(("", &reference.api_version));
    let Some(owner) = api::resources::find_kind(group, version, &reference.kind) else {
        let why = format!(
            "cannot set blockOwnerDeletion in this case because cannot find RESTMapping for APIVersion {} Kind {}",
            reference.api_version, reference.kind
        );
        return Err(forbidden(request, why));
    };
    let namespace = if owner.namespaced {
        &request.attributes.namespace
    } else {
        ""
    };
    let attributes = RequestAttributes::for_resource("update", (group, version, &owner.resource));
    Ok(attributes
        .named(namespace, &reference.name)
        .with_subresource("finalizers"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::PluginFixture;
    use registry::admission::AdmissionOperation;
    use types::access::UserInfo;

    #[tokio::test]
    async fn owner_references_require_permission() {
        let mut fixture = PluginFixture::default();
        let object = json!({"metadata": {"ownerReferences": [{"apiVersion": "apps/v1", "kind": "Deployment", "name": "d", "uid": "1", "blockOwnerDeletion": true}]}});
        let plugin = &OwnerReferencesPermissionEnforcement;
        assert!(
            fixture
                .validate(plugin, AdmissionOperation::Create, "", "pods", &object, None)
                .await
                .is_ok()
        );
        fixture.user = UserInfo::anonymous();
        let refused = fixture
            .validate(plugin, AdmissionOperation::Create, "", "pods", &object, None)
            .await
            .unwrap_err();
        assert!(
            refused
                .message
                .contains("cannot set an ownerRef on a resource you can't delete"),
            "{}",
            refused.message
        );
        assert!(
            fixture
                .validate(plugin, AdmissionOperation::Update, "", "pods", &object, Some(&object))
                .await
                .is_ok()
        );
    }
}
