//! Conversion webhooks for custom resources: sends a `ConversionReview` and validates the converted objects.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use api::{At, Error};
use bytes::Bytes;
use egress::{CallLimits, Egress, EgressClient, EgressTarget};
use http::{HeaderMap, HeaderValue, header};
use parking_lot::Mutex;
use serde_json::{Value, json};
use types::meta;

use super::custom::CustomStrategy;
use super::definition::{CompiledCrd, ConversionStrategy};
use super::schema::metadata;

/// Timeout for a whole call, as upstream.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum response size in bytes.
const MAX_RESPONSE_SIZE: usize = 64 << 20;
const MAX_CACHED_CLIENTS: usize = 256;

/// The webhooks of all CRDs, each with its connections.
pub struct ConversionWebhooks {
    outgoing: Egress,
    callers: Mutex<HashMap<String, (Value, EgressClient)>>,
}

impl ConversionWebhooks {
    pub fn new(outgoing: Egress) -> Self {
        Self {
            outgoing,
            callers: Mutex::default(),
        }
    }

    /// The client of a CRD's webhook, rebuilt when its configuration changes.
    fn caller(&self, definition: &CompiledCrd, client: &Value) -> Result<EgressClient, String> {
        if let Some((made_for, caller)) = self.callers.lock().get(&definition.name)
            && made_for == client
        {
            return Ok(caller.clone());
        }
        let target = EgressTarget::from_client_config(client).map_err(|error| error.to_string())?;
        let caller = self.outgoing.client(&target).map_err(|error| error.to_string())?;
        let mut callers = self.callers.lock();
        if callers.len() >= MAX_CACHED_CLIENTS {
            callers.clear();
        }
        callers.insert(definition.name.clone(), (client.clone(), caller.clone()));
        Ok(caller)
    }

    /// Converts objects of one kind to version `to`, in order.
    ///
    /// # Errors
    ///
    /// 500 with upstream's message if the webhook fails.
    pub async fn convert(
        &self,
        custom: &CustomStrategy,
        to: &str,
        mut objects: Vec<Value>,
    ) -> Result<Vec<Value>, Error> {
        objects.iter_mut().for_each(api::codec::packed::unpack);
        let definition = &custom.definition;
        let from = objects
            .first()
            .and_then(|object| object.get("apiVersion")?.as_str())
            .unwrap_or("")
            .to_owned();
        let fail = |why: String| {
            Error::internal(format!(
                "conversion webhook for {from}, Kind={} failed: {why}",
                definition.kind
            ))
        };
        let ConversionStrategy::Webhook {
            client,
            review_versions,
        } = &definition.conversion
        else {
            return Ok(objects);
        };
        let supported = review_versions
            .iter()
            .find(|version| matches!(version.as_str(), "v1" | "v1beta1"));
        let review_version = supported.ok_or_else(|| fail("no supported conversion review versions".into()))?;
        let uid = uuid::Uuid::new_v4().to_string();
        let desired = definition.api_version(to);
        let review = json!({
            "kind": "ConversionReview", "apiVersion": format!("apiextensions.k8s.io/{review_version}"),
            "request": {"uid": uid, "desiredAPIVersion": desired, "objects": objects},
        });
        let caller = self.caller(definition, client).map_err(fail)?;
        let mut headers = HeaderMap::new();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        headers.insert(header::ACCEPT, HeaderValue::from_static("application/json"));
        let limits = CallLimits {
            time: CALL_TIMEOUT,
            answer: MAX_RESPONSE_SIZE,
        };
        let response = caller
            .post("timeout=30s", headers, Bytes::from(review.to_string()), limits)
            .await;
        let response = response.map_err(|error| fail(error.to_string()))?;
        let response = api::codec::parse_json(&response).map_err(|error| fail(error.to_string()))?;
        let strict = review_version == "v1";
        let converted = converted(&response, strict.then_some(&*uid)).map_err(fail)?;
        check(&objects, converted, &desired, definition)
    }
}

/// Whether the certificates in a webhook's `clientConfig` can be parsed; true if there are none.
pub(crate) fn is_readable_bundle(client: &Value) -> bool {
    client.get("caBundle").is_none_or(Value::is_null)
        || EgressTarget::from_client_config(client).is_ok_and(|target| target.check_roots().is_ok())
}

/// Whether the certificates of a CRD's webhook can be parsed, if it has a webhook.
pub(crate) fn has_readable_bundle(crd: &Value) -> bool {
    crd.at("/spec/conversion/webhook/clientConfig")
        .is_none_or(is_readable_bundle)
}

/// Extracts the converted objects from a response.
fn converted(response: &Value, uid: Option<&str>) -> Result<Vec<Value>, String> {
    let text = |pointer: &str| response.at(pointer).and_then(Value::as_str).unwrap_or("");
    if uid.is_some() && (text("/apiVersion"), text("/kind")) != ("apiextensions.k8s.io/v1", "ConversionReview") {
        return Err(format!(
            "expected webhook response of apiextensions.k8s.io/v1, Kind=ConversionReview, got {}, Kind={}",
            text("/apiVersion"),
            text("/kind")
        ));
    }
    if !response.get("response").is_some_and(Value::is_object) {
        return Err("no response provided".into());
    }
    let got = text("/response/uid");
    if let Some(uid) = uid.filter(|uid| *uid != got) {
        return Err(format!("expected response.uid={uid:?}, got {got:?}"));
    }
    match (text("/response/result/status"), text("/response/result/message")) {
        ("Success", _) => {}
        (status, "") => return Err(format!("response.result.status was '{status}', not 'Success'")),
        (_, message) => return Err(message.to_owned()),
    }
    Ok(super::definition::list(response, "/response/convertedObjects").to_vec())
}

/// Checks that the webhook changed no metadata except labels and annotations.
fn check(before: &[Value], after: Vec<Value>, desired: &str, definition: &CompiledCrd) -> Result<Vec<Value>, Error> {
    let from = before
        .first()
        .and_then(|object| object.get("apiVersion")?.as_str())
        .unwrap_or("");
    let name = format!("conversion webhook for {from}, Kind={}", definition.kind);
    if after.len() != before.len() {
        let why = format!("{name} returned {} objects, expected {}", after.len(), before.len());
        return Err(Error::internal(why));
    }
    let mut checked = Vec::with_capacity(after.len());
    for (index, (old, mut new)) in before.iter().zip(after).enumerate() {
        let wrong = |what: &str, why: String| {
            Error::internal(format!("{name} returned invalid {what} at index {index}: {why}"))
        };
        check_identity(old, &new, desired, definition).map_err(|why| wrong("converted object", why))?;
        restore(old, &mut new).map_err(|why| wrong("metadata in object", why))?;
        checked.push(new);
    }
    Ok(checked)
}

fn check_identity(old: &Value, new: &Value, desired: &str, definition: &CompiledCrd) -> Result<(), String> {
    let text = |key: &str| new.get(key).and_then(Value::as_str).unwrap_or("");
    let (version, kind) = (text("apiVersion"), text("kind"));
    if version != desired {
        return Err(format!("invalid groupVersion (expected {desired}, received {version})"));
    }
    if kind != definition.kind {
        return Err(format!("invalid kind (expected {}, received {kind})", definition.kind));
    }
    for (field, shown) in [("name", "name"), ("namespace", "namespace"), ("uid", "UID")] {
        let (was, is) = (meta::text(old, field), meta::text(new, field));
        if was != is {
            return Err(format!("must have the same {shown}: {was} != {is}"));
        }
    }
    Ok(())
}

/// Restores the original metadata, keeping the labels and annotations that the webhook returned.
fn restore(old: &Value, new: &mut Value) -> Result<(), String> {
    let converted = new.get("metadata").ok_or("missing metadata in converted object")?;
    let mut metadata = old.get("metadata").cloned().unwrap_or_default();
    for field in ["labels", "annotations"] {
        let map = meta::map(&mut metadata);
        let before = map.remove(field).unwrap_or_default();
        let Some(converted) = converted.get(field).filter(|converted| !converted.is_null()) else {
            continue;
        };
        if *converted != before {
            check_map(field, converted)?;
        }
        map.insert(field.to_owned(), converted.clone());
    }
    metadata::normalize(&mut metadata).map_err(|error| error.to_string())?;
    new["metadata"] = metadata;
    Ok(())
}

/// Validates labels or annotations that the webhook changed.
fn check_map(field: &str, converted: &Value) -> Result<(), String> {
    let go = api::go::type_name;
    let map = converted.as_object().ok_or_else(|| {
        let found = go(converted);
        format!("invalid metadata.{field} of type {found} in converted object")
    })?;
    if let Some((key, value)) = map.iter().find(|(_, value)| !value.is_string()) {
        let found = go(value);
        return Err(format!(
            "metadata.{field}[{key}] must be a string, but is {found} in converted object"
        ));
    }
    let faults = meta::validate_labels_and_annotations(&json!({"metadata": {field: converted}}));
    match &*faults {
        [] => Ok(()),
        [one] => Err(one.to_string()),
        many => Err(format!(
            "[{}]",
            many.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
        )),
    }
}

pub type SharedConversionWebhooks = Arc<ConversionWebhooks>;

#[cfg(test)]
mod tests {
    use super::*;

    fn definition() -> CompiledCrd {
        let crd = json!({"metadata": {"name": "ks.a.example"}, "spec": {"group": "a.example", "names": {"plural": "ks", "kind": "K"},
            "versions": [{"name": "v1", "served": true, "storage": true}]}});
        CompiledCrd::read(&crd).unwrap()
    }

    #[test]
    fn response_must_match_the_review() {
        let response = |uid: &str, result: Value| {
            json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "ConversionReview",
            "response": {"uid": uid, "result": result, "convertedObjects": [{}]}})
        };
        assert_eq!(
            converted(&response("u", json!({"status": "Success"})), Some("u"))
                .unwrap()
                .len(),
            1
        );
        for (response, why) in [
            (
                response("x", json!({"status": "Success"})),
                "expected response.uid=\"u\", got \"x\"",
            ),
            (
                response("u", json!({"status": "Failed", "message": "no way"})),
                "no way",
            ),
            (
                response("u", json!({"status": "Failed"})),
                "response.result.status was 'Failed', not 'Success'",
            ),
            (
                json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "ConversionReview"}),
                "no response provided",
            ),
        ] {
            assert_eq!(converted(&response, Some("u")).unwrap_err(), why);
        }
    }

    #[test]
    fn webhook_can_only_change_labels_and_annotations_in_metadata() {
        let old = json!({"apiVersion": "a.example/v1", "kind": "K", "metadata": {"name": "x", "uid": "u", "finalizers": ["a/b"], "labels": {"a": "b"}}});
        let mut new = json!({"apiVersion": "a.example/v2", "kind": "K", "metadata": {"name": "x", "uid": "u", "labels": {"c": "d"}}, "spec": {}});
        let good = check(
            std::slice::from_ref(&old),
            vec![new.clone()],
            "a.example/v2",
            &definition(),
        )
        .unwrap();
        assert_eq!(
            good[0]["metadata"],
            json!({"name": "x", "uid": "u", "finalizers": ["a/b"], "labels": {"c": "d"}})
        );
        new["metadata"]["uid"] = "other".into();
        let error = check(std::slice::from_ref(&old), vec![new], "a.example/v2", &definition()).unwrap_err();
        assert!(
            error.message.contains("must have the same UID: u != other"),
            "{}",
            error.message
        );
        assert!(check(&[old], vec![], "a.example/v2", &definition()).is_err());
    }
}
