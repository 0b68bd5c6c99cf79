//! Validation of the `clusterTrustBundle` and `podCertificate` sources of projected volumes.

use types::field::{ErrorList, FieldCursor};

use super::volumes::validate_non_reserved_path;
use crate::certificates::signer_name;
use crate::common::label_selector;
use crate::pod_certificate::{MIN_LIFETIME_SECONDS, max_lifetime_seconds, user_annotations};
use crate::trust_bundle;

/// The fields of a `podCertificate` source that name a file.
pub(super) const CERTIFICATE_PATHS: [&str; 3] = ["credentialBundlePath", "keyPath", "certificateChainPath"];
const KEY_TYPES: &[&str] = &["RSA3072", "RSA4096", "ECDSAP256", "ECDSAP384", "ECDSAP521", "ED25519"];

pub(super) fn trust_bundle(source: &FieldCursor<'_>, errors: &mut ErrorList) {
    let name = source.get("name");
    let signer = source.get("signerName");
    let selector = source.get("labelSelector");
    match (name.exists(), signer.exists()) {
        (true, true) => source.invalid(errors, "only one of name and signerName may be used"),
        (false, false) => source.required(errors, "either name or signerName must be specified"),
        (true, false) => {
            if name.is_empty() {
                name.required(errors, "must be a valid object name");
            }
            for fault in trust_bundle::validate_reference(name.str()) {
                name.invalid(errors, format!("not a valid clustertrustbundlename: {fault}"));
            }
            if selector.exists() {
                selector.invalid(errors, "labelSelector must be unset if name is specified");
            }
        }
        (false, true) => {
            signer_name(&signer, errors);
            label_selector(&selector, errors);
        }
    }
    source.require(errors, &["path"]);
    validate_non_reserved_path(&source.get("path"), errors);
}

pub(super) fn pod_certificate(source: &FieldCursor<'_>, errors: &mut ErrorList) {
    let signer = source.get("signerName");
    let seconds = source.get("maxExpirationSeconds");
    signer_name(&signer, errors);
    user_annotations(&source.get("userAnnotations"), errors);
    source.get("keyType").one_of(errors, KEY_TYPES);
    let max_lifetime = max_lifetime_seconds(signer.str());
    if seconds.int().is_some_and(|n| n < MIN_LIFETIME_SECONDS) {
        seconds.invalid(
            errors,
            format!("if provided, maxExpirationSeconds must be >= {MIN_LIFETIME_SECONDS}"),
        );
    } else if seconds.number() > max_lifetime {
        seconds.invalid(
            errors,
            format!("if provided, maxExpirationSeconds must be <= {max_lifetime}"),
        );
    }
    let paths = CERTIFICATE_PATHS.map(|name| source.get(name));
    paths.iter().for_each(|path| validate_non_reserved_path(path, errors));
    if paths.iter().all(FieldCursor::is_empty) {
        source.required(
            errors,
            "specify at least one of credentialBundlePath, keyPath, and certificateChainPath",
        );
    }
}
