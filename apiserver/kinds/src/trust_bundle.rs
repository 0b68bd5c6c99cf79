//! ClusterTrustBundles: sets of X.509 trust anchors, optionally tied to a signer.

use std::collections::BTreeMap;

use api::names;
use serde_json::json;
use types::field::{ErrorList, FieldCursor, text};
use types::rules::SimpleStrategy;
use types::table::{self, TableColumn};

use super::certificates::signer_name;
use super::common::or_none;

const MAX_BUNDLE_BYTES: usize = 1 << 20;
const OMITTED: &str = "<value omitted>";

pub(crate) static TRUST_BUNDLE: SimpleStrategy = SimpleStrategy {
    // The rule depends on the signer, so `validate` applies it.
    name: |_| Vec::new(),
    validate: |root, errors| {
        let metadata = root.get("metadata");
        let spec = root.get("spec");
        let name = metadata.get("name");
        let signer = spec.get("signerName");
        if !name.is_empty() {
            name.invalid_all(errors, validate_name(name.str(), signer.str()));
        }
        if !signer.is_empty() {
            signer_name(&signer, errors);
        }
    },
    validate_create: |root, errors| anchors(&root.get("spec").get("trustBundle"), errors),
    validate_update: |root, old, errors| {
        let spec = root.get("spec");
        let signer = spec.get("signerName");
        let bundle = spec.get("trustBundle");
        // A stored bundle stays valid even if a later version parses certificates more strictly.
        if bundle.str() != text(old, "/spec/trustBundle") {
            anchors(&bundle, errors);
        }
        if signer.str() != text(old, "/spec/signerName") {
            signer.invalid(errors, types::field::IMMUTABLE);
        }
    },
    columns: &[TableColumn::NAME, TableColumn::text("SignerName")],
    row: |object, _| vec![table::name(object), json!(or_none(text(object, "/spec/signerName")))],
    fields: &["spec.signerName"],
    unconditional_update: false,
    ..SimpleStrategy::NONE
};

/// With a signer, a name starts with the signer's name, with `/` replaced by `:`.
fn validate_name(name: &str, signer: &str) -> Vec<String> {
    if signer.is_empty() {
        return if name.contains(':') {
            vec!["ClusterTrustBundle without signer name must not have \":\" in its name".to_owned()]
        } else {
            names::dns1123_subdomain(name)
        };
    }
    let prefix = format!("{}:", signer.replace('/', ":"));
    match name.strip_prefix(&prefix) {
        Some(rest) => names::dns1123_subdomain(rest),
        None => vec![format!(
            "ClusterTrustBundle for signerName {signer} must be named with prefix {prefix}"
        )],
    }
}

/// Validates a reference to a bundle, whose signer is known only from the name.
pub(crate) fn validate_reference(name: &str) -> Vec<String> {
    validate_name(name, name.rsplit_once(':').map_or("", |(signer, _)| signer))
}

/// Requires one or more distinct CA certificates and nothing else.
fn anchors(bundle: &FieldCursor<'_>, errors: &mut ErrorList) {
    if bundle.str().len() > MAX_BUNDLE_BYTES {
        return bundle.too_long(errors, MAX_BUNDLE_BYTES);
    }
    let blocks = match pem::parse_many(bundle.str()) {
        Ok(blocks) => blocks,
        Err(error) => return bundle.invalid_as(errors, OMITTED, format!("must be valid PEM: {error}")),
    };
    let mut faults = Vec::new();
    let mut indices = BTreeMap::<_, Vec<String>>::new();
    for (index, block) in blocks.iter().enumerate() {
        faults.extend(anchor_fault(block).map(|fault| format!("entry {index} {fault}")));
        indices.entry(block.contents()).or_default().push(index.to_string());
    }
    if faults.is_empty() {
        let repeated = indices.values().filter(|indices| indices.len() > 1);
        faults.extend(repeated.map(|indices| format!("duplicate trust anchor (indices [{}])", indices.join(" "))));
    }
    if blocks.is_empty() {
        faults.push("at least one trust anchor must be provided".to_owned());
    }
    for fault in faults {
        bundle.invalid_as(errors, OMITTED, fault);
    }
}

fn anchor_fault(block: &pem::Pem) -> Option<String> {
    if block.tag() != "CERTIFICATE" {
        return Some(format!("has bad block type: {}", block.tag()));
    }
    if block.headers().iter().next().is_some() {
        return Some("has PEM block headers".to_owned());
    }
    match x509_parser::parse_x509_certificate(block.contents()) {
        Ok(([], certificate)) if certificate.is_ca() => None,
        Ok(([], _)) => Some("does not have the CA bit set".to_owned()),
        _ => Some("does not parse as X.509".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};

    use super::*;

    fn certificate(is_ca: IsCa) -> String {
        let mut parameters = CertificateParams::default();
        parameters.is_ca = is_ca;
        parameters.self_signed(&KeyPair::generate().unwrap()).unwrap().pem()
    }

    #[test]
    fn bundle_holds_only_distinct_ca_certificates() {
        let [one, other] = [(); 2].map(|()| certificate(IsCa::Ca(BasicConstraints::Unconstrained)));
        let key = KeyPair::generate().unwrap().serialize_pem();
        for (bundle, expected) in [
            (format!("{one}a comment\n{other}"), None),
            (format!("\u{feff}{}", one.replace('\n', "\r\n")), None),
            (String::new(), Some("at least one trust anchor must be provided")),
            (format!("{one}{key}"), Some("entry 1 has bad block type: PRIVATE KEY")),
            (certificate(IsCa::NoCa), Some("entry 0 does not have the CA bit set")),
            (
                format!("{one}{other}{one}"),
                Some("duplicate trust anchor (indices [0 2])"),
            ),
            (
                one.replacen('\n', "\nA: b\n\n", 1),
                Some("entry 0 has PEM block headers"),
            ),
            (
                pem::Pem::new("CERTIFICATE", *b"x").to_string(),
                Some("entry 0 does not parse as X.509"),
            ),
        ] {
            let mut errors = ErrorList::new();
            anchors(&FieldCursor::root("", &json!(bundle)), &mut errors);
            let found = Vec::from_iter(errors.iter().map(|error| error.detail.as_str()));
            assert_eq!(found, expected.as_slice(), "{bundle}");
        }
    }

    #[test]
    fn name_starts_with_the_signer() {
        for (name, signer, is_valid) in [
            ("a", "", true),
            ("a.b:c:d", "a.b/c", true),
            ("a.b:c:d", "", false),
            ("d", "a.b/c", false),
            ("a.b:cc:d", "a.b/c", false),
            ("a.b:c:D", "a.b/c", false),
        ] {
            assert_eq!(validate_name(name, signer).is_empty(), is_valid, "{name} {signer}");
        }
        assert!(validate_reference("a.b:c:d").is_empty());
        assert!(!validate_reference("a.b:c:").is_empty());
    }
}
