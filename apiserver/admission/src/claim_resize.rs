//! PersistentVolumeClaimResize: a PVC may grow only if its class allows expansion.

use api::{At, Error};
use async_trait::async_trait;
use kinds::common::parse_quantity;
use registry::admission::{AdmissionOperation, AdmissionRequest};
use serde_json::Value;
use types::field::text;

use super::{AdmissionPlugin, PluginContext, forbidden, is_resource};

pub(super) struct PersistentVolumeClaimResize;

#[async_trait]
impl AdmissionPlugin for PersistentVolumeClaimResize {
    fn applies(&self, request: &AdmissionRequest<'_>) -> bool {
        request.operation == AdmissionOperation::Update && is_resource(request, "", "persistentvolumeclaims")
    }

    async fn validate(&self, cx: &PluginContext, request: &AdmissionRequest<'_>, claim: &Value) -> Result<(), Error> {
        let old = request.old.unwrap_or(&Value::Null);
        let size = |claim: &Value| claim.at("/spec/resources/requests/storage").and_then(parse_quantity);
        match (size(old), size(claim)) {
            (before, Some(after)) if before.is_none_or(|before| after > before) => {}
            _ => return Ok(()),
        }
        if text(old, "/status/phase") != "Bound" {
            return Err(forbidden(
                request,
                "Only bound persistent volume claims can be expanded",
            ));
        }
        let (class, before) = (class(claim), class(old));
        let class = match class == before && !class.is_empty() {
            true => cx.get("storage.k8s.io", "storageclasses", "", class).await?,
            false => None,
        };
        if class.is_some_and(|class| class.get("allowVolumeExpansion") == Some(&Value::Bool(true))) {
            return Ok(());
        }
        Err(forbidden(
            request,
            "only dynamically provisioned pvc can be resized and the storageclass that provisions the pvc must support resize",
        ))
    }
}

fn class(claim: &Value) -> &str {
    match text(claim, "/metadata/annotations/volume.beta.kubernetes.io~1storage-class") {
        "" => text(claim, "/spec/storageClassName"),
        class => class,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::PluginFixture;

    #[tokio::test]
    async fn pvc_expands_only_if_storage_class_allows() {
        let fixture = PluginFixture::default();
        for (name, allowed) in [("fixed", false), ("growing", true)] {
            let class = json!({"metadata": {"name": name}, "provisioner": "p", "allowVolumeExpansion": allowed});
            fixture.put("storage.k8s.io", "storageclasses", class).await;
        }
        let claim = |class: &str, size: &str, phase: &str| json!({"spec": {"storageClassName": class, "resources": {"requests": {"storage": size}}}, "status": {"phase": phase}});
        for (class, size, phase, want) in [
            ("growing", "2Gi", "Bound", ""),
            (
                "growing",
                "2Gi",
                "Pending",
                "Only bound persistent volume claims can be expanded",
            ),
            (
                "fixed",
                "2Gi",
                "Bound",
                "only dynamically provisioned pvc can be resized and the storageclass that provisions the pvc must support resize",
            ),
            ("fixed", "1Gi", "Bound", ""),
        ] {
            let (old, new) = (claim(class, "1Gi", phase), claim(class, size, phase));
            let plugin = &PersistentVolumeClaimResize;
            let outcome = fixture
                .validate(
                    plugin,
                    AdmissionOperation::Update,
                    "",
                    "persistentvolumeclaims",
                    &new,
                    Some(&old),
                )
                .await;
            let message = outcome.err().map(|e| e.message).unwrap_or_default();
            assert!(
                message.ends_with(want) && message.is_empty() == want.is_empty(),
                "{message}"
            );
        }
    }
}
