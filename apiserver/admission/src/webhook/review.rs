//! Builds `AdmissionReview` requests and validates responses, v1 and v1beta1.

use std::collections::BTreeMap;

use api::Error;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use registry::admission::AdmissionRequest;
use serde_json::{Value, json};
use types::field::{list, text};

use super::form::RequestForm;
use super::hooks::WebhookPhase;
use crate::scope::namespace;

const SUPPORTED_VERSIONS: &[&str] = &["v1", "v1beta1"];
/// Maximum length of a denial message in bytes.
const MAX_MESSAGE_LEN: usize = 64 << 10;

#[derive(Debug, Default, PartialEq)]
pub(super) struct WebhookResponse {
    pub(super) allowed: bool,
    /// A `Status`, for denials.
    pub(super) result: Option<Value>,
    /// RFC 6902.
    pub(super) patch: Vec<u8>,
    pub(super) warnings: Vec<String>,
    pub(super) audit: BTreeMap<String, String>,
}

/// The first supported version in the webhook's list.
pub(super) fn version(offered: &[String]) -> Result<&'static str, String> {
    let found = offered
        .iter()
        .find_map(|offer| SUPPORTED_VERSIONS.iter().find(|spoken| *spoken == offer));
    found
        .copied()
        .ok_or_else(|| "webhook does not accept known AdmissionReview versions (v1, v1beta1)".to_owned())
}

/// The AdmissionRequest without the objects.
pub(crate) fn request_metadata(request: &AdmissionRequest<'_>, requested: &RequestForm, form: &RequestForm) -> Value {
    let resource = |form: &RequestForm| {
        let [group, version, resource] = form.resource();
        json!({"group": group, "version": version, "resource": resource})
    };
    let kind = |form: &RequestForm| {
        let [group, version, kind] = form.kind();
        json!({"group": group, "version": version, "kind": kind})
    };
    let user = request.user;
    let mut user_info = json!({"username": user.name});
    if !user.uid.is_empty() {
        user_info["uid"] = json!(user.uid);
    }
    if !user.groups.is_empty() {
        user_info["groups"] = json!(user.groups);
    }
    if !user.extra.is_empty() {
        user_info["extra"] = json!(user.extra);
    }
    let mut about = json!({
        "kind": kind(form), "resource": resource(form), "requestKind": kind(requested), "requestResource": resource(requested),
        "operation": request.operation.name(), "userInfo": user_info, "dryRun": request.dry_run(), "options": request.options_value(),
    });
    for (field, value) in [
        ("subResource", form.subresource()),
        ("requestSubResource", requested.subresource()),
        ("name", &request.attributes.name),
        ("namespace", namespace(request)),
    ] {
        if !value.is_empty() {
            about[field] = value.into();
        }
    }
    about
}

pub(super) fn build_review(
    request: &AdmissionRequest<'_>,
    (version, uid): (&str, &str),
    (asked, form): (&RequestForm, &RequestForm),
    (object, old): (&Value, &Value),
) -> Value {
    let mut question = request_metadata(request, asked, form);
    question["uid"] = uid.into();
    question["object"] = object.clone();
    question["oldObject"] = old.clone();
    json!({"kind": "AdmissionReview", "apiVersion": format!("admission.k8s.io/{version}"), "request": question})
}

/// Parses the response to the review with this version and UID.
///
/// # Errors
///
/// Upstream's message for an invalid response.
pub(super) fn parse_response(
    body: &[u8],
    (version, uid): (&str, &str),
    phase: WebhookPhase,
) -> Result<WebhookResponse, String> {
    let review: Value = serde_json::from_slice(body).map_err(|error| {
        let start: String = String::from_utf8_lossy(body).chars().take(64).collect();
        format!("couldn't get version/kind; json parse error: {error} ({start:?})")
    })?;
    let Some(response) = review.get("response").filter(|response| response.is_object()) else {
        return Err("webhook response was absent".into());
    };
    if version == "v1" {
        let got = text(response, "/uid");
        if got != uid {
            return Err(format!("expected response.uid={uid:?}, got {got:?}"));
        }
        let (api_version, kind) = (text(&review, "/apiVersion"), text(&review, "/kind"));
        if (api_version, kind) != ("admission.k8s.io/v1", "AdmissionReview") {
            let got = match api_version.contains('/') {
                true => api_version.to_owned(),
                false => format!("/{api_version}"),
            };
            return Err(format!(
                "expected webhook response of admission.k8s.io/v1, Kind=AdmissionReview, got {got}, Kind={kind}"
            ));
        }
    }
    let patch = patch(response, version, phase)?;
    let audit = response.get("auditAnnotations").and_then(Value::as_object);
    let warnings = list(response, "/warnings").iter().filter_map(Value::as_str);
    Ok(WebhookResponse {
        allowed: response.get("allowed").and_then(Value::as_bool).unwrap_or(false),
        result: response.get("status").filter(|status| status.is_object()).cloned(),
        patch,
        warnings: warnings.map(str::to_owned).collect(),
        audit: audit
            .into_iter()
            .flatten()
            .filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned())))
            .collect(),
    })
}

/// A patch and its type must be set together, and only by mutating webhooks.
fn patch(response: &Value, version: &str, phase: WebhookPhase) -> Result<Vec<u8>, String> {
    let encoded = text(response, "/patch");
    let kind = response.get("patchType").and_then(Value::as_str);
    let fault = match (phase, encoded.is_empty(), kind) {
        _ if version != "v1" => None,
        (WebhookPhase::Validating, false, _) => Some("validating webhook may not return response.patch".into()),
        (WebhookPhase::Validating, _, Some(_)) => Some("validating webhook may not return response.patchType".into()),
        (WebhookPhase::Mutating, false, None) => {
            Some("webhook returned response.patch but not response.patchType".into())
        }
        (WebhookPhase::Mutating, true, Some(_)) => {
            Some("webhook returned response.patchType but not response.patch".into())
        }
        (WebhookPhase::Mutating, false, Some("")) => Some("webhook returned invalid response.patchType of \"\"".into()),
        (WebhookPhase::Mutating, false, Some(kind)) if kind != "JSONPatch" => {
            Some(format!("unsupported patch type {kind:?}"))
        }
        _ => None,
    };
    match fault {
        Some(fault) => Err(fault),
        None => STANDARD
            .decode(encoded)
            .map_err(|error| format!("response.patch: {error}")),
    }
}

/// A denial as the client sees it.
pub(super) fn denial(hook: &str, result: Option<&Value>) -> Error {
    let denied = format!("admission webhook {hook:?} denied the request");
    let status = result.and_then(|status| Error::from_value(status).ok());
    let mut error = status.unwrap_or_else(|| Error {
        code: 0,
        reason: String::new(),
        message: String::new(),
        details: None,
    });
    error.code = error.code.max(400);
    error
        .message
        .truncate(error.message.floor_char_boundary(MAX_MESSAGE_LEN));
    error.message = match (error.message.is_empty(), error.reason.is_empty()) {
        (false, _) => format!("{denied}: {}", error.message),
        (true, false) => format!("{denied}: {}", error.reason),
        (true, true) => format!("{denied} without explanation"),
    };
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    fn review(response: Value) -> Vec<u8> {
        json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response})
            .to_string()
            .into_bytes()
    }

    #[test]
    fn responses_are_validated() {
        let patch = STANDARD.encode("[]");
        for (response, phase, expected) in [
            (json!({"uid": "u", "allowed": true}), WebhookPhase::Validating, Ok(true)),
            (json!({"uid": "u"}), WebhookPhase::Validating, Ok(false)),
            (
                json!({"uid": "x", "allowed": true}),
                WebhookPhase::Validating,
                Err("expected response.uid=\"u\", got \"x\""),
            ),
            (
                Value::Null,
                WebhookPhase::Validating,
                Err("webhook response was absent"),
            ),
            (
                json!({"uid": "u", "allowed": true, "patch": patch}),
                WebhookPhase::Mutating,
                Err("webhook returned response.patch but not response.patchType"),
            ),
            (
                json!({"uid": "u", "allowed": true, "patchType": "JSONPatch"}),
                WebhookPhase::Mutating,
                Err("webhook returned response.patchType but not response.patch"),
            ),
            (
                json!({"uid": "u", "allowed": true, "patch": patch, "patchType": "JSONPatch"}),
                WebhookPhase::Mutating,
                Ok(true),
            ),
            (
                json!({"uid": "u", "allowed": true, "patch": patch, "patchType": "Merge"}),
                WebhookPhase::Mutating,
                Err("unsupported patch type \"Merge\""),
            ),
            (
                json!({"uid": "u", "allowed": true, "patch": patch, "patchType": "JSONPatch"}),
                WebhookPhase::Validating,
                Err("validating webhook may not return response.patch"),
            ),
        ] {
            let outcome = parse_response(&review(response.clone()), ("v1", "u"), phase).map(|reply| reply.allowed);
            assert_eq!(
                outcome.as_ref().copied().map_err(String::as_str),
                expected,
                "{response}"
            );
        }
        let old = json!({"response": {"allowed": true}}).to_string();
        assert!(
            parse_response(old.as_bytes(), ("v1beta1", "u"), WebhookPhase::Validating)
                .unwrap()
                .allowed
        );
        let bare = json!({"response": {"allowed": true, "uid": "u"}}).to_string();
        assert_eq!(
            parse_response(bare.as_bytes(), ("v1", "u"), WebhookPhase::Validating).unwrap_err(),
            "expected webhook response of admission.k8s.io/v1, Kind=AdmissionReview, got /, Kind="
        );
    }

    #[test]
    fn denial_carries_the_webhook_status() {
        for (result, code, message) in [
            (
                None,
                400,
                "admission webhook \"h\" denied the request without explanation",
            ),
            (
                Some(json!({"message": "no", "code": 418})),
                418,
                "admission webhook \"h\" denied the request: no",
            ),
            (
                Some(json!({"reason": "Why", "code": 200})),
                400,
                "admission webhook \"h\" denied the request: Why",
            ),
        ] {
            let error = denial("h", result.as_ref());
            assert_eq!((error.code, error.message.as_str()), (code, message));
        }
    }

    #[test]
    fn first_supported_version_is_chosen() {
        let of = |all: &[&str]| version(&all.iter().map(|v| (*v).to_owned()).collect::<Vec<_>>());
        assert_eq!(of(&["v2", "v1beta1", "v1"]), Ok("v1beta1"));
        assert!(of(&["v2"]).is_err());
    }
}
