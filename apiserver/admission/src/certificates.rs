//! Admission for certificate requests: permission to approve, sign and attest, and subject restrictions.

use access::authz::escalation::changes_owners_only;
use access::authz::{APISERVERS, SUPERUSERS};
use api::{At, Error, FieldError, GroupKind};
use async_trait::async_trait;
use base64::Engine as _;
use mutual_tls::CertificateIdentity;
use registry::admission::{AdmissionOperation, AdmissionRequest};
use serde_json::Value;
use types::access::{Authorizer, RequestAttributes};
use types::field::{semantically_equal, text};
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::prelude::FromDer;

use super::{AdmissionPlugin, PluginContext, creates, forbidden, is_resource, writes};

const GROUP: &str = "certificates.k8s.io";
const REQUESTS: &str = "certificatesigningrequests";
const BUNDLES: &str = "clustertrustbundles";
const CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client";

/// Approval requires `approve` on the signer.
pub(super) struct CertificateApproval;
/// Setting the certificate or conditions requires `sign` on the signer.
pub(super) struct CertificateSigning;
/// Setting the status of a PodCertificateRequest requires `sign` on the signer.
pub(super) struct PodCertificateSigning;
/// Rejects client certificates for superusers and API servers.
pub(super) struct SubjectRestriction;
/// Writing a signer's trust bundle requires `attest` on the signer.
pub(super) struct BundleAttest;

fn updates(request: &AdmissionRequest<'_>, subresource: &str) -> bool {
    let a = request.attributes;
    request.operation == AdmissionOperation::Update
        && a.subresource == subresource
        && a.resource == REQUESTS
        && a.group == GROUP
}

#[async_trait]
impl AdmissionPlugin for CertificateApproval {
    fn applies(&self, request: &AdmissionRequest<'_>) -> bool {
        updates(request, "approval")
    }

    async fn validate(&self, cx: &PluginContext, request: &AdmissionRequest<'_>, object: &Value) -> Result<(), Error> {
        // From the old object, so that the caller cannot substitute a signer.
        let signer = text(request.old.unwrap_or(object), "/spec/signerName");
        match is_allowed_for_signer(cx, request, "approve", signer).await {
            true => Ok(()),
            false => Err(forbidden(
                request,
                format!("user not permitted to approve requests with signerName {signer:?}"),
            )),
        }
    }
}

#[async_trait]
impl AdmissionPlugin for CertificateSigning {
    fn applies(&self, request: &AdmissionRequest<'_>) -> bool {
        updates(request, "status")
    }

    async fn validate(&self, cx: &PluginContext, request: &AdmissionRequest<'_>, object: &Value) -> Result<(), Error> {
        let old = request.old.unwrap_or(&Value::Null);
        let same = |path: &str| old.at(path) == object.at(path);
        if same("/status/certificate") && same("/status/conditions") {
            return Ok(());
        }
        let signer = text(old, "/spec/signerName");
        match is_allowed_for_signer(cx, request, "sign", signer).await {
            true => Ok(()),
            false => Err(forbidden(
                request,
                format!("user not permitted to sign requests with signerName {signer:?}"),
            )),
        }
    }
}

#[async_trait]
impl AdmissionPlugin for PodCertificateSigning {
    fn applies(&self, request: &AdmissionRequest<'_>) -> bool {
        let a = request.attributes;
        a.subresource == "status" && a.resource == "podcertificaterequests" && a.group == GROUP
    }

    async fn validate(&self, cx: &PluginContext, request: &AdmissionRequest<'_>, object: &Value) -> Result<(), Error> {
        let old = request.old.unwrap_or(&Value::Null);
        let signer = text(old, "/spec/signerName");
        if semantically_equal(&old["status"], &object["status"])
            || is_allowed_for_signer(cx, request, "sign", signer).await
        {
            return Ok(());
        }
        let detail = format!(
            "User {:?} is not permitted to \"sign\" for signer {signer:?}",
            request.user.name
        );
        Err(Error::invalid(
            &GroupKind::new(GROUP, "PodCertificateRequest"),
            &request.attributes.name,
            vec![FieldError::forbidden("spec.signerName", detail)],
        ))
    }
}

#[async_trait]
impl AdmissionPlugin for SubjectRestriction {
    fn applies(&self, request: &AdmissionRequest<'_>) -> bool {
        creates(request, GROUP, REQUESTS)
    }

    async fn validate(&self, _cx: &PluginContext, request: &AdmissionRequest<'_>, object: &Value) -> Result<(), Error> {
        if text(object, "/spec/signerName") != CLIENT_SIGNER {
            return Ok(());
        }
        let groups = organizations(object);
        match [SUPERUSERS, APISERVERS]
            .iter()
            .find(|all| groups.iter().any(|group| group == **all))
        {
            Some(all) => Err(forbidden(
                request,
                format!("use of {CLIENT_SIGNER} signer with {all} group is not allowed"),
            )),
            None => Ok(()),
        }
    }
}

#[async_trait]
impl AdmissionPlugin for BundleAttest {
    fn applies(&self, request: &AdmissionRequest<'_>) -> bool {
        writes(request) && is_resource(request, GROUP, BUNDLES)
    }

    async fn validate(&self, cx: &PluginContext, request: &AdmissionRequest<'_>, object: &Value) -> Result<(), Error> {
        let signer = text(object, "/spec/signerName");
        // Pods select a signer's bundles by label, so labels need the permission too.
        let unchanged = changes_owners_only(object, request.old);
        if signer.is_empty() || unchanged || is_allowed_for_signer(cx, request, "attest", signer).await {
            return Ok(());
        }
        Err(forbidden(
            request,
            format!("user not permitted to attest for signerName {signer:?}"),
        ))
    }
}

/// Whether the user may `verb` for the signer, or for all signers of its domain.
async fn is_allowed_for_signer(cx: &PluginContext, request: &AdmissionRequest<'_>, verb: &str, signer: &str) -> bool {
    let domain = signer
        .split_once('/')
        .map_or_else(String::new, |(domain, _)| format!("{domain}/*"));
    for name in [signer.to_owned(), domain] {
        let wanted = RequestAttributes::for_resource(verb, (GROUP, "*", "signers")).named("", &name);
        if cx.authorizers.authorize(request.user, &wanted).await.is_allowed() {
            return true;
        }
    }
    false
}

/// The organizations in the CSR's subject; empty if the CSR cannot be parsed, in which case the signer rejects it
/// anyway.
fn organizations(object: &Value) -> Vec<String> {
    subject(object).map(|named| named.groups).unwrap_or_default()
}

/// The common name in the CSR's subject.
pub(super) fn common_name(object: &Value) -> Result<String, String> {
    subject(object).map(|named| named.user)
}

/// Reads the subject of a `CertificateSigningRequest`.
fn subject(object: &Value) -> Result<CertificateIdentity, String> {
    let no_pem = || "PEM block type must be CERTIFICATE REQUEST".to_owned();
    let pem = base64::engine::general_purpose::STANDARD
        .decode(text(object, "/spec/request"))
        .map_err(|_| no_pem())?;
    let (_, pem) = x509_parser::pem::parse_x509_pem(&pem).map_err(|_| no_pem())?;
    let (_, request) = X509CertificationRequest::from_der(&pem.contents).map_err(|e| e.to_string())?;
    let named = CertificateIdentity::from_subject(&request.certification_request_info.subject);
    named.ok_or_else(|| "a name in the subject cannot be read".to_owned())
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use types::access::UserInfo;

    use super::*;
    use crate::testing::PluginFixture;

    #[tokio::test]
    async fn writes_for_a_signer_need_its_permission() {
        let with = |pointer: &str, value: Value| {
            let mut object = json!({"metadata": {"labels": {}, "finalizers": []}, "spec": {"signerName": "a.example/s"}, "status": {}});
            *object.at_mut(pointer).unwrap() = value;
            object
        };
        let old = with("/status", json!({}));
        let bundle = (&BundleAttest as &dyn AdmissionPlugin, BUNDLES, "");
        let request = (
            &PodCertificateSigning as &dyn AdmissionPlugin,
            "podcertificaterequests",
            "status",
        );
        for ((plugin, resource, subresource), new, needs_permission) in [
            (bundle, with("/metadata/labels", json!({"a": "b"})), true),
            (bundle, with("/metadata/finalizers", json!(["orphan"])), false),
            (request, with("/status", json!({"certificateChain": "c"})), true),
            (request, old.clone(), false),
        ] {
            for (user, allowed) in [
                (UserInfo::apiserver(), true),
                (UserInfo::anonymous(), !needs_permission),
            ] {
                let fixture = PluginFixture {
                    user,
                    subresource,
                    ..PluginFixture::default()
                };
                let outcome = fixture.validate(plugin, AdmissionOperation::Update, GROUP, resource, &new, Some(&old));
                assert_eq!(outcome.await.is_ok(), allowed, "{new}");
            }
        }
    }
}
