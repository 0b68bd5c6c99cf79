//! PodCertificateRequests: a kubelet asks a signer for a pod's certificate. Admission checks who may ask and sign.

mod status;
#[cfg(test)]
mod tests;

use api::names;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Value, json};
use types::field::{ErrorList, FieldCursor, default, ensure, text};
use types::rules::SimpleStrategy;
use types::table::{self, TableColumn};
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::oid_registry::{OID_EC_P256, OID_NIST_EC_P384, OID_NIST_EC_P521, OID_SIG_ED25519};
use x509_parser::prelude::FromDer;
use x509_parser::public_key::PublicKey;
use x509_parser::x509::SubjectPublicKeyInfo;

use super::certificates::signer_name;
use super::common::format_labels;

const DAY: i64 = 24 * 3600;
pub(crate) const MIN_LIFETIME_SECONDS: i64 = 3600;
const MAX_UID_BYTES: usize = 128;
const MAX_REQUEST_BYTES: usize = 10 << 10;
const MAX_ANNOTATIONS_BYTES: usize = 256 << 10;

pub(crate) static REQUEST: SimpleStrategy = SimpleStrategy {
    kept_by_status: &["spec", "metadata"],
    default: |object| {
        if let Some(spec) = ensure(object, "spec") {
            default(spec, "maxExpirationSeconds", DAY);
        }
    },
    validate_create: |root, errors| validate_spec(&root.get("spec"), errors),
    validate_update: |root, old, errors| root.get("spec").immutable(errors, &old["spec"]),
    validate_status: |root, old, errors| status::validate(root, old, jiff::Timestamp::now(), errors),
    columns: &[
        TableColumn::NAME,
        TableColumn::text("PodName"),
        TableColumn::text("ServiceAccountName"),
        TableColumn::text("NodeName"),
        TableColumn::text("SignerName"),
        TableColumn::text("State"),
        TableColumn::text("UnverifiedUserAnnotations"),
    ],
    row: |object, _| {
        let spec = &object["spec"];
        let mut cells = vec![table::name(object)];
        let fields = ["/podName", "/serviceAccountName", "/nodeName", "/signerName"];
        cells.extend(fields.map(|field| json!(text(spec, field))));
        cells.push(json!(status::outcome(object).unwrap_or("Pending")));
        cells.push(json!(format_labels(spec.get("unverifiedUserAnnotations"))));
        cells
    },
    fields: &["spec.signerName", "spec.podName", "spec.nodeName"],
    unconditional_update: false,
    ..SimpleStrategy::NONE
};

/// The longest lifetime that a signer may be asked for.
pub(crate) fn max_lifetime_seconds(signer: &str) -> i64 {
    let domain = signer.split('/').next().unwrap_or_default();
    if domain == "kubernetes.io" || domain.ends_with(".kubernetes.io") {
        DAY
    } else {
        91 * DAY
    }
}

/// Validates the annotations that a pod passes to its signer.
pub(crate) fn user_annotations(annotations: &FieldCursor<'_>, errors: &mut ErrorList) {
    let mut size = 0;
    for (key, value) in annotations.entries() {
        size += key.len() + value.str().len();
        if key.is_empty() {
            annotations.required(errors, "");
            continue;
        }
        let key = key.to_lowercase();
        let mut faults = names::qualified_name(&key);
        if faults.is_empty() && !key.contains('/') {
            faults.push("must be a domain-prefixed key (such as \"acme.io/foo\")".to_owned());
        }
        annotations.with_value(&json!(key)).invalid_all(errors, faults);
    }
    if size > MAX_ANNOTATIONS_BYTES {
        annotations.too_long(errors, MAX_ANNOTATIONS_BYTES);
    }
}

fn validate_spec(spec: &FieldCursor<'_>, errors: &mut ErrorList) {
    signer_name(&spec.get("signerName"), errors);
    user_annotations(&spec.get("unverifiedUserAnnotations"), errors);
    for (name, uid) in [
        ("podName", "podUID"),
        ("serviceAccountName", "serviceAccountUID"),
        ("nodeName", "nodeUID"),
    ] {
        spec.get(name).check(errors, names::dns1123_subdomain);
        let uid = spec.get(uid);
        if uid.is_empty() {
            uid.invalid(errors, "must not be empty");
        } else if uid.str().len() > MAX_UID_BYTES {
            uid.too_long(errors, MAX_UID_BYTES);
        }
    }
    let seconds = spec.get("maxExpirationSeconds");
    let max_lifetime = max_lifetime_seconds(spec.get("signerName").str());
    if !(MIN_LIFETIME_SECONDS..=max_lifetime).contains(&seconds.number()) {
        seconds.invalid(
            errors,
            format!("must be in the range [{MIN_LIFETIME_SECONDS}, {max_lifetime}]"),
        );
    }
    if spec.get("stubPKCS10Request").is_empty() {
        let detail = "exactly one of (stubPKCS10Request) or (pkixPublicKey, proofOfPossession) must be set";
        return spec.invalid_without_value(errors, detail);
    }
    validate_request(&spec.get("stubPKCS10Request"), &request_der(spec.value), errors);
}

fn request_der(spec: &Value) -> Vec<u8> {
    BASE64.decode(text(spec, "/stubPKCS10Request")).unwrap_or_default()
}

/// Only the key and the proof of its possession matter; the rest of the request is up to the signer.
fn validate_request(field: &FieldCursor<'_>, der: &[u8], errors: &mut ErrorList) {
    if der.len() > MAX_REQUEST_BYTES {
        return field.too_long(errors, MAX_REQUEST_BYTES);
    }
    let Ok(([], request)) = X509CertificationRequest::from_der(der) else {
        return field.invalid_without_value(errors, "must be a valid PKCS#10 CSR");
    };
    match key_fault(&request.certification_request_info.subject_pki) {
        Some((Some(shown), detail)) => field.invalid_as(errors, shown, detail),
        Some((None, detail)) => field.invalid_without_value(errors, detail),
        None if csr_signature::verify(&request).is_err() => field.invalid_without_value(errors, "invalid signature"),
        None => {}
    }
}

/// Why the key is not allowed, after a description of it if there is one.
fn key_fault(key: &SubjectPublicKeyInfo<'_>) -> Option<(Option<String>, &'static str)> {
    match key.parsed() {
        _ if key.algorithm.algorithm == OID_SIG_ED25519 => None,
        Ok(PublicKey::RSA(rsa)) => {
            let bits = 8 * rsa.modulus.iter().skip_while(|byte| **byte == 0).count();
            let detail = "RSA keys must have modulus size 3072 or 4096";
            (!matches!(bits, 3072 | 4096)).then(|| (Some(format!("{bits}-bit modulus")), detail))
        }
        Ok(PublicKey::EC(_)) => {
            let curve = key.algorithm.parameters.as_ref().and_then(|curve| curve.as_oid().ok());
            let is_allowed =
                curve.is_some_and(|curve| [OID_EC_P256, OID_NIST_EC_P384, OID_NIST_EC_P521].contains(&curve));
            (!is_allowed).then_some((None, "elliptic public keys must use curve P256, P384, or P521"))
        }
        _ => Some((
            None,
            "unknown public key type; supported types are Ed25519, ECDSA, and RSA",
        )),
    }
}
