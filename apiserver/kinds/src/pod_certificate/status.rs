//! The status of a PodCertificateRequest, which a signer sets once: issued, denied or failed.

use api::FieldError;
use jiff::Timestamp;
use serde_json::{Value, json};
use types::field::{ErrorList, FieldCursor, list, number, semantically_equal, text};
use x509_parser::certificate::X509Certificate;
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::FromDer;

use super::{MIN_LIFETIME_SECONDS, request_der};
use crate::common;

const OUTCOMES: [&str; 3] = ["Issued", "Denied", "Failed"];
const MAX_CHAIN_BYTES: usize = 100 << 10;
const MAX_CLOCK_SKEW_SECONDS: i64 = 5 * 60;
/// The least distance of `beginRefreshAt` from both ends of the validity period.
const REFRESH_MARGIN_SECONDS: i64 = 10 * 60;

/// `Issued`, `Denied` or `Failed`; `None` while the request is pending.
pub(super) fn outcome(request: &Value) -> Option<&str> {
    let conditions = list(request, "/status/conditions").iter();
    conditions
        .map(|c| text(c, "/type"))
        .find(|kind| OUTCOMES.contains(kind))
}

pub(super) fn validate(root: &FieldCursor<'_>, old: &Value, now: Timestamp, errors: &mut ErrorList) {
    let status = root.get("status");
    conditions(&status.get("conditions"), errors);
    if !errors.is_empty() {
        return;
    }
    let (allowed, detail) = match (outcome(old), outcome(root.value)) {
        (None, Some("Issued")) => return issued(&status, &old["spec"], now, errors),
        (Some(_), _) => (
            old["status"].clone(),
            "immutable after PodCertificateRequest is issued, denied, or failed",
        ),
        (None, Some(_)) => (
            json!({"conditions": status.value["conditions"]}),
            "non-condition status fields must be empty when denying or failing the PodCertificateRequest",
        ),
        (None, None) => (
            Value::Null,
            "status is immutable unless transitioning to \"Issued\", \"Denied\", or \"Failed\"",
        ),
    };
    if !semantically_equal(status.value, &allowed) {
        status.invalid_without_value(errors, detail);
    }
}

fn conditions(list: &FieldCursor<'_>, errors: &mut ErrorList) {
    let mut has_outcome = false;
    for (index, condition) in list.items().enumerate() {
        // Upstream has a dot before the index.
        let path = format!("{list}.[{index}]");
        let condition = FieldCursor::root(&path, condition.value);
        let kind = condition.get("type");
        if !OUTCOMES.contains(&kind.str()) {
            kind.not_supported(errors, &OUTCOMES);
            continue;
        }
        if std::mem::replace(&mut has_outcome, true) {
            let detail = "There may be at most one condition with type \"Issued\", \"Denied\", or \"Failed\"";
            kind.invalid(errors, detail);
        }
        condition.get("status").one_of(errors, &["True"]);
    }
    common::conditions(list, errors);
}

fn issued(status: &FieldCursor<'_>, spec: &Value, now: Timestamp, errors: &mut ErrorList) {
    let chain = status.get("certificateChain");
    if chain.str().len() > MAX_CHAIN_BYTES {
        return chain.too_long(errors, MAX_CHAIN_BYTES);
    }
    let blocks = pem::parse_many(chain.str()).unwrap_or_default();
    let leaf = match parse_leaf(&blocks) {
        Ok(leaf) => leaf,
        Err(detail) => return chain.invalid(errors, detail),
    };
    let alternatives = leaf.subject_alternative_name().ok().flatten();
    for name in alternatives.iter().flat_map(|names| &names.value.general_names) {
        if let Some((name, detail)) = name_fault(name) {
            chain.invalid_as(errors, name, detail);
        }
    }
    let der = request_der(spec);
    let is_for_request = X509CertificationRequest::from_der(&der).is_ok_and(|(_, request)| {
        let wanted = &request.certification_request_info.subject_pki;
        let found = leaf.public_key();
        wanted.algorithm.algorithm == found.algorithm.algorithm && wanted.subject_public_key == found.subject_public_key
    });
    if !is_for_request {
        return chain.invalid(errors, "leaf certificate was not issued to the requested public key");
    }
    for (name, detail) in [
        (
            "notBefore",
            "must be present and consistent with the issued certificate",
        ),
        ("notAfter", "must be present and consistent with the issued certificate"),
        (
            "beginRefreshAt",
            "must be present and in the range [notbefore+10min, notafter-10min]",
        ),
    ] {
        if !status.get(name).exists() {
            status.get(name).required(errors, detail);
        }
    }
    if errors.is_empty() {
        errors.extend(time_fault(status, &leaf, number(spec, "/maxExpirationSeconds"), now));
    }
}

/// The first certificate of a chain, all of whose blocks must be certificates. The chain is not verified, because its
/// root is not known here.
fn parse_leaf(blocks: &[pem::Pem]) -> Result<X509Certificate<'_>, &'static str> {
    fn parse(block: &pem::Pem) -> Option<X509Certificate<'_>> {
        let (rest, certificate) = X509Certificate::from_der(block.contents()).ok()?;
        rest.is_empty().then_some(certificate)
    }
    let [leaf, intermediates @ ..] = blocks else {
        return Err("issued certificate chain must contain at least one certificate");
    };
    if blocks.iter().any(|block| block.tag() != "CERTIFICATE") {
        return Err("issued certificate chain must consist entirely of CERTIFICATE PEM blocks");
    }
    let leaf = parse(leaf).ok_or("leaf certificate does not parse as valid X.509")?;
    if intermediates.iter().all(|block| parse(block).is_some()) {
        Ok(leaf)
    } else {
        Err("intermediate certificate does not parse as valid X.509")
    }
}

fn name_fault<'a>(name: &GeneralName<'a>) -> Option<(&'a str, &'static str)> {
    let is_mailbox = |address: &str| {
        let parts = address.split_once('@');
        parts.is_some_and(|(user, host)| !user.is_empty() && !host.is_empty() && !host.contains(['@', ' ']))
    };
    Some(match *name {
        GeneralName::DNSName("") => ("", "leaf certificate should not contain empty DNSName"),
        GeneralName::DNSName(name) if name.contains("..") => {
            (name, "leaf certificate's DNSName should not contain '..'")
        }
        GeneralName::DNSName(name) if name.starts_with('.') || name.ends_with('.') => {
            (name, "leaf certificate's DNSName should not start or end with '.'")
        }
        GeneralName::RFC822Name(address) if !is_mailbox(address) => {
            (address, "leaf certificate should not contain invalid EmailAddress")
        }
        _ => return None,
    })
}

/// The first rule that the certificate's validity period or the status's times break.
fn time_fault(
    status: &FieldCursor<'_>,
    leaf: &X509Certificate<'_>,
    max_lifetime: i64,
    now: Timestamp,
) -> Option<FieldError> {
    let seconds = |name: &str| status.get(name).str().parse().map_or(0, Timestamp::as_second);
    let start = leaf.validity().not_before.timestamp();
    let end = leaf.validity().not_after.timestamp();
    let lifetime = end - start;
    let refresh = seconds("beginRefreshAt");
    let too_long = format!("leaf certificate lifetime must be <= spec.maxExpirationSeconds ({max_lifetime})");
    let rules = [
        (
            seconds("notBefore") == start,
            "notBefore",
            "must be set to the NotBefore time encoded in the leaf certificate",
        ),
        (
            (start - now.as_second()).abs() < MAX_CLOCK_SKEW_SECONDS,
            "notBefore",
            "must be set to within 5 minutes of kube-apiserver's current time",
        ),
        (
            seconds("notAfter") == end,
            "notAfter",
            "must be set to the NotAfter time encoded in the leaf certificate",
        ),
        (
            lifetime >= MIN_LIFETIME_SECONDS,
            "certificateChain",
            "leaf certificate lifetime must be >= 1 hour",
        ),
        (lifetime <= max_lifetime, "certificateChain", &too_long),
        (
            refresh >= start + REFRESH_MARGIN_SECONDS,
            "beginRefreshAt",
            "must be at least 10 minutes after status.notBefore",
        ),
        (
            refresh <= end - REFRESH_MARGIN_SECONDS,
            "beginRefreshAt",
            "must be at least 10 minutes before status.notAfter",
        ),
    ];
    let (_, name, detail) = rules.into_iter().find(|(holds, ..)| !holds)?;
    let shown = match name {
        // Upstream prints a duration in nanoseconds.
        "certificateChain" => json!(lifetime.saturating_mul(1_000_000_000)),
        _ => status.value[name].clone(),
    };
    Some(FieldError::invalid(status.get(name).to_string(), shown, detail))
}
