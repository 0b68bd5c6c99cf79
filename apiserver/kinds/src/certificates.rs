//! CertificateSigningRequests. The requester comes from authentication, not from the request body.

use std::cmp::Ordering;

use api::{At, names};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Value, json};
use types::field::{ErrorList, FieldCursor, ensure, list, set, text};
use types::strategy::{Strategy, WriteContext, remove, restore};
use types::table::{self, TableColumn};
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::prelude::FromDer;

use super::common::{condition, or_none};

const COLUMNS: &[TableColumn] = &[
    TableColumn::NAME,
    TableColumn::AGE,
    TableColumn::text("SignerName"),
    TableColumn::text("Requestor"),
    TableColumn::text("RequestedDuration"),
    TableColumn::text("Condition"),
];
/// The conditions that the `approval` subresource owns.
const DECISIONS: [&str; 2] = ["Approved", "Denied"];

/// Minimum `expirationSeconds`.
const MIN_EXPIRATION_SECONDS: i64 = 600;
const USAGES: [&str; 23] = [
    "any",
    "cert sign",
    "client auth",
    "code signing",
    "content commitment",
    "crl sign",
    "data encipherment",
    "decipher only",
    "digital signature",
    "email protection",
    "encipher only",
    "ipsec end system",
    "ipsec tunnel",
    "ipsec user",
    "key agreement",
    "key encipherment",
    "microsoft sgc",
    "netscape sgc",
    "ocsp signing",
    "s/mime",
    "server auth",
    "signing",
    "timestamping",
];

/// Conditions that cannot be removed and must be `True`.
const PERMANENT_CONDITIONS: [&str; 3] = ["Approved", "Denied", "Failed"];

pub(crate) struct SigningRequest;

impl Strategy for SigningRequest {
    fn prepare_create(&self, cx: &WriteContext<'_>, object: &mut Value) {
        remove(object, "status");
        let Some(spec) = ensure(object, "spec") else { return };
        for field in ["uid", "extra"] {
            remove(spec, field);
        }
        set(spec, "username", cx.user.name.clone());
        set(spec, "groups", json!(cx.user.groups));
        if !cx.user.uid.is_empty() {
            set(spec, "uid", cx.user.uid.clone());
        }
        if !cx.user.extra.is_empty() {
            set(spec, "extra", json!(cx.user.extra));
        }
    }

    fn prepare_update(&self, cx: &WriteContext<'_>, new: &mut Value, old: &Value) {
        restore(new, old, "spec");
        let mut conditions = list(new, "/status/conditions").to_vec();
        let mut status = match cx.subresource {
            // This subresource writes only conditions, but of any type.
            "approval" => old.get("status").cloned().unwrap_or_default(),
            "status" => {
                keep_decisions(&mut conditions, old);
                new.get("status").cloned().unwrap_or_default()
            }
            _ => return restore(new, old, "status"),
        };
        if status.is_null() {
            status = json!({});
        }
        fill_condition_times(&mut conditions, old, jiff::Timestamp::now());
        if conditions.is_empty() {
            remove(&mut status, "conditions")
        } else {
            set(&mut status, "conditions", conditions)
        }
        set(new, "status", status);
    }

    fn validate(&self, _cx: &WriteContext<'_>, object: &Value) -> ErrorList {
        let mut errors = ErrorList::new();
        validate_csr(&FieldCursor::root("", object), &Value::Null, &mut errors);
        errors
    }

    fn validate_update(&self, cx: &WriteContext<'_>, new: &Value, old: &Value) -> ErrorList {
        let mut errors = ErrorList::new();
        let root = FieldCursor::root("", new);
        validate_csr(&root, old, &mut errors);
        let status = root.get("status");
        let conditions = status.get("conditions");
        for kind in PERMANENT_CONDITIONS {
            if of_type(new, kind).len() < of_type(old, kind).len() {
                let detail = format!("updates may not remove a condition of type {kind:?}");
                conditions.forbidden(&mut errors, &detail);
            }
        }
        for kind in DECISIONS.iter().filter(|_| cx.subresource != "approval") {
            let before = of_type(old, kind);
            let now = of_type(new, kind);
            let verb = match now.len().cmp(&before.len()) {
                Ordering::Greater => "add",
                Ordering::Equal if now != before => "modify",
                _ => continue,
            };
            let detail = format!("updates may not {verb} a condition of type {kind:?}");
            conditions.forbidden(&mut errors, &detail);
        }
        let certificate = status.get("certificate");
        let before = text(old, "/status/certificate");
        if certificate.str() != before {
            if cx.subresource != "status" {
                certificate.forbidden(&mut errors, "updates may not set certificate content");
            } else if !before.is_empty() {
                certificate.forbidden(&mut errors, "updates may not modify existing certificate content");
            }
        }
        errors
    }

    fn validate_name(&self, name: &str, _prefix: bool) -> Vec<String> {
        names::path_segment(name)
    }

    fn columns(&self) -> &'static [TableColumn] {
        COLUMNS
    }

    fn row(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        let seconds = object.at("/spec/expirationSeconds").and_then(Value::as_i64);
        vec![
            table::name(object),
            table::age(object, now),
            json!(or_none(text(object, "/spec/signerName"))),
            json!(text(object, "/spec/username")),
            json!(seconds.map_or_else(|| "<none>".to_owned(), table::human_duration)),
            json!(state(object)),
        ]
    }

    fn selectable_fields(&self) -> &'static [&'static str] {
        &["spec.signerName"]
    }
}

fn is_decision(condition: &Value) -> bool {
    DECISIONS.contains(&text(condition, "/type"))
}

fn of_type<'a>(object: &'a Value, kind: &str) -> Vec<&'a Value> {
    let all = list(object, "/status/conditions");
    all.iter()
        .filter(|condition| text(condition, "/type") == kind)
        .collect()
}

/// Validates the whole request. Errors already present in the old object are tolerated.
fn validate_csr(root: &FieldCursor<'_>, old: &Value, errors: &mut ErrorList) {
    let spec = root.get("spec");
    let request = spec.get("request");
    let usages = spec.get("usages");
    let signer = spec.get("signerName");
    if let Some(fault) = request_error(request.str()) {
        request.invalid_as(errors, request.value.clone(), fault);
    }
    if usages.is_empty() {
        usages.required(errors, "");
    }
    if old.is_null() {
        usages.items().for_each(|usage| usage.one_of(errors, &USAGES));
        usages.no_duplicates(errors, "");
    }
    if old.is_null() && signer.str() == "kubernetes.io/legacy-unknown" {
        signer.invalid(errors, "the legacy signerName is not allowed via this API version");
    } else {
        signer_name(&signer, errors);
    }
    let seconds = spec.get("expirationSeconds");
    if seconds.int().is_some_and(|n| n < MIN_EXPIRATION_SECONDS) {
        seconds.invalid(errors, "may not specify a duration less than 600 seconds (10 minutes)");
    }
    let status = root.get("status");
    validate_conditions(&status.get("conditions"), old, errors);
    let certificate = status.get("certificate");
    if !certificate.is_empty() && certificate.str() != text(old, "/status/certificate") {
        certificates(&certificate, errors);
    }
}

/// Why the text is not a valid signed PEM request, if it is not.
fn request_error(text: &str) -> Option<String> {
    let bytes = BASE64.decode(text).unwrap_or_default();
    let block = x509_parser::pem::parse_x509_pem(&bytes).ok();
    let Some((_, block)) = block.filter(|(_, block)| block.label == "CERTIFICATE REQUEST") else {
        return Some("PEM block type must be CERTIFICATE REQUEST".to_owned());
    };
    let Ok((_, request)) = X509CertificationRequest::from_der(&block.contents) else {
        return Some("asn1: structure error: malformed certificate request".to_owned());
    };
    csr_signature::verify(&request)
        .err()
        .map(|_| "x509: signature verification failed".to_owned())
}

/// Requires a PEM certificate or chain and nothing else.
fn certificates(field: &FieldCursor<'_>, errors: &mut ErrorList) {
    let bytes = BASE64.decode(field.str()).unwrap_or_default();
    let hidden = "<certificate data>";
    let mut count = 0;
    for block in x509_parser::pem::Pem::iter_from_buffer(&bytes) {
        let Ok(block) = block else { break };
        if block.label != "CERTIFICATE" {
            let detail = format!("only CERTIFICATE PEM blocks are allowed, found {:?}", block.label);
            return field.invalid_as(errors, hidden, detail);
        }
        if let Err(error) = block.parse_x509() {
            return field.invalid_as(errors, hidden, error.to_string());
        }
        count += 1;
    }
    if count == 0 {
        field.invalid_as(errors, hidden, "must contain at least one CERTIFICATE PEM block");
    }
}

/// Validates each condition, and their mutual exclusions.
fn validate_conditions(conditions: &FieldCursor<'_>, old: &Value, errors: &mut ErrorList) {
    let both = DECISIONS.iter().all(|kind| condition(old, kind).is_some());
    let mut seen = std::collections::HashSet::new();
    for one in conditions.items() {
        let kind = one.get("type");
        let value = one.get("status");
        if kind.is_empty() {
            kind.required(errors, "");
        }
        if value.is_empty() {
            value.required(errors, "");
        } else if PERMANENT_CONDITIONS.contains(&kind.str()) {
            value.one_of(errors, &["True"]);
        } else {
            value.one_of(errors, &["False", "True", "Unknown"]);
        }
        let contradicts = |other: &&str| **other != *kind.str() && seen.contains(*other);
        if is_decision(one.value) && !both && DECISIONS.iter().any(contradicts) {
            conditions.invalid_as(
                errors,
                kind.str(),
                "Approved and Denied conditions are mutually exclusive",
            );
        }
        if !seen.insert(kind.str().to_owned()) {
            kind.duplicate_of(errors, kind.str(), "");
        }
    }
}

/// Fills in missing timestamps: now, or the previous transition time if the status is unchanged.
fn fill_condition_times(conditions: &mut [Value], old: &Value, now: jiff::Timestamp) {
    let now = json!(now.strftime("%Y-%m-%dT%H:%M:%SZ").to_string());
    let state = |c: &Value| (text(c, "/type").to_owned(), text(c, "/status").to_owned());
    let all = list(old, "/status/conditions").iter().rev();
    let by_state: std::collections::HashMap<_, _> = all.map(|c| (state(c), c)).collect();
    for condition in conditions {
        let before = by_state.get(&state(condition));
        let last = before.map_or(&now, |before| &before["lastTransitionTime"]).clone();
        for (field, time) in [("lastUpdateTime", now.clone()), ("lastTransitionTime", last)] {
            if condition.get(field).is_none_or(Value::is_null) {
                set(condition, field, time);
            }
        }
    }
}

/// Restores the stored approval conditions. If one was added or removed, they are left for validation to reject.
fn keep_decisions(conditions: &mut [Value], old: &Value) {
    for kind in DECISIONS {
        let before = of_type(old, kind);
        let submitted = conditions
            .iter_mut()
            .filter(|condition| text(condition, "/type") == kind);
        let submitted: Vec<&mut Value> = submitted.collect();
        if submitted.len() == before.len() {
            submitted
                .into_iter()
                .zip(before)
                .for_each(|(submitted, before)| submitted.clone_from(before));
        }
    }
}

/// For example `Approved,Issued`.
fn state(object: &Value) -> String {
    let is = |kind: &str| condition(object, kind).is_some();
    let mut shown = match (is("Denied"), is("Approved")) {
        (true, _) => "Denied",
        (false, true) => "Approved",
        (false, false) => "Pending",
    }
    .to_owned();
    if is("Failed") {
        shown.push_str(",Failed");
    }
    if !text(object, "/status/certificate").is_empty() {
        shown.push_str(",Issued");
    }
    shown
}

/// The name of a signer: `example.com/path`. Source: `ValidateSignerName`.
pub(crate) fn signer_name(field: &FieldCursor<'_>, errors: &mut ErrorList) {
    const DOMAIN_LIMIT: usize = 253;
    const PATH_LIMIT: usize = 317;
    let name = field.str();
    if name.is_empty() {
        return field.required(errors, "");
    }
    let segments: Vec<&str> = name.split('/').collect();
    let (domain, path) = match segments.as_slice() {
        [domain, path] => (*domain, *path),
        _ => {
            return field.invalid_as(
                errors,
                name,
                "must be a fully qualified domain and path of the form 'example.com/signer-name'",
            );
        }
    };
    for detail in names::dns1123_subdomain(domain) {
        field.invalid_as(errors, domain, format!("validating label {domain:?}: {detail}"));
    }
    if domain.split('.').count() < 2 {
        field.invalid_as(
            errors,
            name,
            "should be a domain with at least two segments separated by dots",
        );
    }
    for detail in names::dns1123_subdomain(path) {
        field.invalid_as(errors, path, format!("validating label {path:?}: {detail}"));
    }
    if name.len() > DOMAIN_LIMIT + 1 + PATH_LIMIT {
        field.too_long(errors, DOMAIN_LIMIT + 1 + PATH_LIMIT);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validation_errors() {
        let key = rcgen::KeyPair::generate().unwrap();
        let mut parameters = rcgen::CertificateParams::default();
        parameters.distinguished_name = rcgen::DistinguishedName::new();
        let request = parameters.serialize_request(&key).unwrap().pem().unwrap();
        let check = |object: Value, old: &Value| {
            let mut errors = ErrorList::new();
            validate_csr(&FieldCursor::root("", &object), old, &mut errors);
            errors.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        let spec = json!({"request": BASE64.encode(request), "signerName": "a.b/c", "usages": ["client auth"]});
        let object = json!({"spec": spec, "status": {"conditions": [
            {"type": "Approved", "status": "True"}, {"type": "Denied", "status": "False"}]}});
        assert_eq!(
            check(object, &Value::Null),
            [
                "status.conditions[1].status: Unsupported value: \"False\": supported values: \"True\"",
                "status.conditions: Invalid value: \"Denied\": Approved and Denied conditions are mutually exclusive"
            ]
        );
        let object =
            json!({"spec": {"request": "eA==", "signerName": "kubernetes.io/legacy-unknown", "expirationSeconds": 1}});
        assert_eq!(
            check(object, &Value::Null),
            [
                "spec.request: Invalid value: \"eA==\": PEM block type must be CERTIFICATE REQUEST",
                "spec.usages: Required value",
                "spec.signerName: Invalid value: \"kubernetes.io/legacy-unknown\": the legacy signerName is not allowed via this API version",
                "spec.expirationSeconds: Invalid value: 1: may not specify a duration less than 600 seconds (10 minutes)"
            ]
        );
    }

    #[test]
    fn only_approval_subresource_changes_decisions() {
        let old = json!({"status": {"conditions": [{"type": "Approved", "reason": "a"}, {"type": "Other"}]}});
        let mut submitted = [
            json!({"type": "Failed"}),
            json!({"type": "Approved", "reason": "b"}),
            json!({"type": "Denied"}),
        ];
        keep_decisions(&mut submitted, &old);
        let expected = [
            json!({"type": "Failed"}),
            json!({"type": "Approved", "reason": "a"}),
            json!({"type": "Denied"}),
        ];
        assert_eq!(submitted, expected);
        let old = json!({"status": {"conditions": [{"type": "Approved", "status": "True", "lastTransitionTime": "2020-01-01T00:00:00Z"}]}});
        let mut conditions = [
            json!({"type": "Approved", "status": "True"}),
            json!({"type": "Failed", "status": "True"}),
        ];
        fill_condition_times(&mut conditions, &old, jiff::Timestamp::UNIX_EPOCH);
        let times = |field: &str| {
            conditions
                .each_ref()
                .map(|c| c[field].as_str().unwrap_or_default().to_owned())
        };
        assert_eq!(
            times("lastTransitionTime"),
            ["2020-01-01T00:00:00Z", "1970-01-01T00:00:00Z"]
        );
        assert_eq!(times("lastUpdateTime"), ["1970-01-01T00:00:00Z"; 2]);
        assert_eq!(
            state(&json!({"status": {"conditions": [{"type": "Approved"}], "certificate": "x"}})),
            "Approved,Issued"
        );
    }
}
