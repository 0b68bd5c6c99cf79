//! A VolumeRestore that names a repository can read the backups of any namespace, also of a deleted one whose name is in
//! use again. Only a user who can read them all anyway may create it.

use api::Error;
use async_trait::async_trait;
use registry::admission::AdmissionRequest;
use serde_json::Value;
use types::access::{Authorizer, RequestAttributes};

use super::{AdmissionPlugin, PluginContext, creates, forbidden};

/// In `kube-system`. It has the key of all repositories.
const SECRET: &str = "keelson-volume-backups";

pub(super) struct VolumeRestoreSource;

#[async_trait]
impl AdmissionPlugin for VolumeRestoreSource {
    /// The source is immutable.
    fn applies(&self, request: &AdmissionRequest<'_>) -> bool {
        creates(request, "keelson.dev", "volumerestores")
    }

    async fn validate(&self, cx: &PluginContext, request: &AdmissionRequest<'_>, object: &Value) -> Result<(), Error> {
        if object["spec"]["source"]["backup"].is_null() {
            return Ok(());
        }
        let wanted = RequestAttributes::for_resource("get", ("", "v1", "secrets")).named("kube-system", SECRET);
        if cx.authorizers.authorize(request.user, &wanted).await.is_allowed() {
            return Ok(());
        }
        Err(forbidden(
            request,
            format!(
                "spec.source.backup requires the permission to get the Secret kube-system/{SECRET}; use spec.source.volumeBackupName"
            ),
        ))
    }
}
