//! ImagePolicyWebhook: an external server decides which images may run. Source: `plugin/pkg/admission/imagepolicy`.

use std::collections::HashMap;
use std::path::Path;
use std::time::{Duration, Instant};

use api::{At, Error};
use async_trait::async_trait;
use egress::kubeconfig::KubeconfigClient;
use egress::{CallError, CallLimits};
use http::HeaderMap;
use parking_lot::Mutex;
use registry::admission::AdmissionRequest;
use serde_json::{Map, Value, json};
use types::field::{list, number, text};

use super::{AdmissionPlugin, PluginContext, forbidden, is_resource, writes};

/// Prefix of the webhook's audit annotations.
const AUDIT: &str = "imagepolicywebhook.image-policy.k8s.io/";
/// Pod annotations whose key contains this are sent to the webhook.
const FORWARDED_ANNOTATION_INFIX: &str = ".image-policy.k8s.io/";
const MAX_CACHE_ENTRIES: usize = 1024;
const TIMEOUT: Duration = Duration::from_secs(30);
const ATTEMPTS: u32 = 5;

pub(super) struct ImagePolicyWebhook {
    remote: KubeconfigClient,
    allow: Duration,
    deny: Duration,
    pause: Duration,
    /// Whether to allow pods when the webhook is unreachable.
    open: bool,
    answers: Mutex<HashMap<String, (Instant, Value)>>,
}

impl ImagePolicyWebhook {
    /// Reads `imagePolicy` from the plugin configuration.
    pub(super) fn new(config: &Value, cx: &PluginContext) -> Result<Self, String> {
        let config = config.get("imagePolicy").unwrap_or(config);
        let path = text(config, "/kubeConfigFile");
        if path.is_empty() {
            return Err("imagePolicy.kubeConfigFile: expected a path".to_owned());
        }
        let (second, minute) = (Duration::from_secs(1), Duration::from_secs(60));
        let time = |field, unit, least, max, default| duration(config, field, unit, (least, max), default);
        Ok(Self {
            remote: KubeconfigClient::load(Path::new(path), cx.webhooks.outgoing())
                .map_err(|error| error.to_string())?,
            allow: time("allowTTL", second, second, 30 * minute, 5 * minute)?,
            deny: time("denyTTL", second, second, 30 * minute, 30 * second)?,
            pause: time("retryBackoff", second / 1000, second / 1000, 5 * minute, second / 2)?,
            open: config["defaultAllow"] == true,
            answers: Mutex::default(),
        })
    }

    async fn send_review(&self, spec: &Value) -> Result<Value, CallError> {
        let review = json!({"apiVersion": "imagepolicy.k8s.io/v1alpha1", "kind": "ImageReview", "metadata": {}, "spec": spec,
            "status": {"allowed": false}});
        let body = bytes::Bytes::from(review.to_string());
        let mut pause = self.pause;
        for attempt in 1.. {
            let limits = CallLimits::within(TIMEOUT);
            match self.remote.post(HeaderMap::new(), body.clone(), limits).await {
                Err(error) if error.is_temporary() && attempt < ATTEMPTS => tokio::time::sleep(pause).await,
                outcome => return outcome.map(|response| serde_json::from_slice(&response).unwrap_or_default()),
            }
            pause = pause.mul_f32(1.5);
        }
        Ok(Value::Null)
    }
}

/// A whole number of units; 0 means the default, -1 means zero.
fn duration(
    config: &Value,
    field: &str,
    unit: Duration,
    (least, most): (Duration, Duration),
    default: Duration,
) -> Result<Duration, String> {
    let seconds = number(config, &format!("/{field}"));
    match u32::try_from(seconds) {
        Ok(0) => Ok(default),
        Ok(count) if (least..=most).contains(&(unit * count)) => Ok(unit * count),
        _ if seconds == -1 => Ok(Duration::ZERO),
        _ => Err(format!(
            "imagePolicy.{field}: valid value is between {least:?} and {most:?}, found {seconds}"
        )),
    }
}

/// The ImageReview spec for the pod.
fn review(request: &AdmissionRequest<'_>, pod: &Value) -> Value {
    let kinds: &[&str] = match request.attributes.subresource.as_str() {
        "" => &["containers", "initContainers"],
        _ => &["ephemeralContainers"],
    };
    let containers = kinds.iter().flat_map(|kind| list(pod, &format!("/spec/{kind}")));
    let containers: Vec<Value> = containers.map(|c| json!({"image": text(c, "/image")})).collect();
    let annotations = pod.at("/metadata/annotations").and_then(Value::as_object);
    let seen: Map<String, Value> = annotations
        .into_iter()
        .flatten()
        .filter(|(key, _)| key.contains(FORWARDED_ANNOTATION_INFIX))
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect();
    let mut spec = json!({"containers": containers, "namespace": request.attributes.namespace});
    if !seen.is_empty() {
        spec["annotations"] = Value::Object(seen);
    }
    spec
}

#[async_trait]
impl AdmissionPlugin for ImagePolicyWebhook {
    fn applies(&self, request: &AdmissionRequest<'_>) -> bool {
        let adds = request.attributes.subresource == "ephemeralcontainers" && request.attributes.resource == "pods";
        writes(request) && (is_resource(request, "", "pods") || adds)
    }

    async fn validate(&self, _cx: &PluginContext, request: &AdmissionRequest<'_>, pod: &Value) -> Result<(), Error> {
        let spec = review(request, pod);
        let (key, now) = (spec.to_string(), Instant::now());
        let remembered = self.answers.lock().get(&key).cloned();
        let status = match remembered.filter(|(until, _)| now < *until) {
            Some((_, status)) => status,
            None => match self.send_review(&spec).await {
                Ok(response) => {
                    let status = response["status"].clone();
                    let ttl = if status["allowed"] == true {
                        self.allow
                    } else {
                        self.deny
                    };
                    let mut answers = self.answers.lock();
                    if answers.len() >= MAX_CACHE_ENTRIES {
                        answers.retain(|_, (until, _)| now < *until);
                    }
                    if answers.len() < MAX_CACHE_ENTRIES {
                        answers.insert(key, (now + ttl, status.clone()));
                    }
                    status
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot call the image policy webhook");
                    if self.open {
                        request.annotate(format!("{AUDIT}failed-open"), "true");
                        return Ok(());
                    }
                    return Err(forbidden(request, error));
                }
            },
        };
        let audited = status["auditAnnotations"].as_object();
        for (key, value) in audited.into_iter().flatten() {
            request.annotate(format!("{AUDIT}{key}"), value.as_str().unwrap_or_default());
        }
        match (status["allowed"] == true, text(&status, "/reason")) {
            (true, _) => Ok(()),
            (false, "") => Err(forbidden(request, "one or more images rejected by webhook backend")),
            (false, reason) => Err(forbidden(
                request,
                format!("image policy webhook backend denied one or more images: {reason}"),
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times() {
        let second = Duration::from_secs(1);
        let read = |seconds: i64| duration(&json!({"t": seconds}), "t", second, (second, 10 * second), 3 * second);
        assert_eq!(read(0), Ok(3 * second));
        assert_eq!(read(-1), Ok(Duration::ZERO));
        assert_eq!(read(10), Ok(10 * second));
        assert!(read(11).is_err() && read(-2).is_err());
    }
}
