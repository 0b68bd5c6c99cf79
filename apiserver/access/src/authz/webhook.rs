//! The webhook authorizer: sends a SubjectAccessReview to a remote server and caches the result. CEL match conditions
//! select the requests.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use egress::CallLimits;
use egress::failure_latch::FailureLatch;
use egress::kubeconfig::KubeconfigClient;
use http::HeaderMap;
use parking_lot::Mutex;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use types::access::{AuthorizationDecision, RequestAttributes, UserInfo};

use super::selectors;
use crate::authn::expressions::ConfigExpression;

const MAX_CACHE_ENTRIES: usize = 8192;
const MAX_CACHED_SPEC_SIZE: usize = 10_000;
/// Attempts on temporary errors, and the base delay between them.
const ATTEMPTS: u32 = 3;
const RETRY_DELAY: Duration = Duration::from_millis(200);

#[derive(Clone, Debug)]
pub(crate) struct AuthzWebhookConfig {
    /// Used in log messages.
    pub name: String,
    /// Version of the reviews sent, `v1` or `v1beta1`.
    pub version: String,
    /// Cache TTL of allow decisions.
    pub authorized: Duration,
    /// Cache TTL of other decisions.
    pub unauthorized: Duration,
    pub timeout: Duration,
    /// Whether a failed call denies, instead of having no opinion.
    pub deny_on_failure: bool,
    /// All must be true for the webhook to be called.
    pub conditions: Vec<ConfigExpression>,
}

pub(crate) struct WebhookAuthorizer {
    remote: KubeconfigClient,
    config: AuthzWebhookConfig,
    answers: Mutex<HashMap<[u8; 32], (Instant, AuthorizationDecision)>>,
    /// Rate-limits logging of call failures.
    call_failures: FailureLatch,
    /// Rate-limits logging of match condition errors.
    condition_failures: FailureLatch,
}

impl WebhookAuthorizer {
    pub(crate) fn new(remote: KubeconfigClient, config: AuthzWebhookConfig) -> WebhookAuthorizer {
        WebhookAuthorizer {
            remote,
            config,
            answers: Mutex::default(),
            call_failures: FailureLatch::default(),
            condition_failures: FailureLatch::default(),
        }
    }

    pub(crate) async fn decide(&self, user: &UserInfo, attributes: &RequestAttributes) -> AuthorizationDecision {
        let spec = spec(user, attributes);
        match self.applies(&spec) {
            Ok(true) => {}
            Ok(false) => return AuthorizationDecision::NoOpinion(String::new()),
            Err(why) => {
                // Only some requests fail, so log once per configuration.
                if self.condition_failures.record_failure() {
                    tracing::warn!(
                        authorizer = self.config.name,
                        why,
                        "a match condition cannot be evaluated for every request: guard it with has()"
                    );
                }
                return self.failed(why);
            }
        }
        let text = spec.to_string();
        let key: [u8; 32] = Sha256::digest(&text).into();
        let now = Instant::now();
        if let Some((until, decision)) = self.answers.lock().get(&key)
            && now < *until
        {
            return decision.clone();
        }
        let decision = match self.call_webhook(&spec).await {
            Ok(decision) => decision,
            Err(why) => {
                if self.call_failures.record_failure() {
                    tracing::warn!(
                        authorizer = self.config.name,
                        why,
                        "cannot call the authorization webhook: check its server and kubeconfig; failurePolicy applies until it responds"
                    );
                }
                return self.failed(why);
            }
        };
        if self.call_failures.record_success() {
            tracing::info!(
                authorizer = self.config.name,
                "the authorization webhook is responding again"
            );
        }
        let ttl = if decision.is_allowed() {
            self.config.authorized
        } else {
            self.config.unauthorized
        };
        if text.len() <= MAX_CACHED_SPEC_SIZE && !ttl.is_zero() {
            let mut answers = self.answers.lock();
            if answers.len() >= MAX_CACHE_ENTRIES {
                answers.retain(|_, (until, _)| now < *until);
            }
            if answers.len() < MAX_CACHE_ENTRIES {
                answers.insert(key, (now + ttl, decision.clone()));
            }
        }
        decision
    }

    fn applies(&self, spec: &Value) -> Result<bool, String> {
        let mut fault = None;
        for condition in &self.config.conditions {
            match condition.eval_bool(spec) {
                Ok(true) => {}
                // A false condition wins over errors in others.
                Ok(false) => return Ok(false),
                Err(why) => fault = Some(why),
            }
        }
        fault.map_or(Ok(true), Err)
    }

    fn failed(&self, why: String) -> AuthorizationDecision {
        match self.config.deny_on_failure {
            true => AuthorizationDecision::Deny(why),
            false => AuthorizationDecision::NoOpinion(String::new()),
        }
    }

    async fn call_webhook(&self, spec: &Value) -> Result<AuthorizationDecision, String> {
        let mut spec = spec.clone();
        if self.config.version == "v1beta1"
            && let Some(map) = spec.as_object_mut()
            && let Some(groups) = map.remove("groups")
        {
            map.insert("group".into(), groups);
        }
        let api_version = format!("authorization.k8s.io/{}", self.config.version);
        let review = json!({"apiVersion": api_version, "kind": "SubjectAccessReview", "metadata": {}, "spec": spec, "status": {"allowed": false}});
        let body = bytes::Bytes::from(review.to_string());
        let mut attempt = 0;
        let response = loop {
            attempt += 1;
            let limits = CallLimits::within(self.config.timeout);
            match self.remote.post(HeaderMap::new(), body.clone(), limits).await {
                Ok(response) => break response,
                Err(error) if error.is_temporary() && attempt < ATTEMPTS => {
                    tokio::time::sleep(RETRY_DELAY * attempt).await
                }
                Err(error) => return Err(error.to_string()),
            }
        };
        let response: Value = serde_json::from_slice(&response).map_err(|error| error.to_string())?;
        read(&response["status"])
    }
}

fn read(status: &Value) -> Result<AuthorizationDecision, String> {
    let reason = status["reason"].as_str().unwrap_or_default().to_owned();
    match (status["allowed"] == true, status["denied"] == true) {
        (true, true) => Err("webhook subject access review returned both allow and deny response".into()),
        (true, false) => Ok(AuthorizationDecision::Allow(reason)),
        (false, true) => Ok(AuthorizationDecision::Deny(reason)),
        (false, false) => Ok(AuthorizationDecision::NoOpinion(reason)),
    }
}

/// The request as a `SubjectAccessReviewSpec`.
pub(crate) fn spec(user: &UserInfo, a: &RequestAttributes) -> Value {
    let mut spec = json!({"user": user.name, "groups": user.groups});
    if !user.uid.is_empty() {
        spec["uid"] = json!(user.uid);
    }
    if !user.extra.is_empty() {
        spec["extra"] = json!(user.extra);
    }
    if !a.is_resource {
        spec["nonResourceAttributes"] = json!({"path": a.path, "verb": a.verb});
        return spec;
    }
    let mut resource = serde_json::Map::new();
    for (field, value) in [
        ("namespace", &a.namespace),
        ("verb", &a.verb),
        ("group", &a.group),
        ("version", &a.version),
        ("resource", &a.resource),
        ("subresource", &a.subresource),
        ("name", &a.name),
    ] {
        if !value.is_empty() {
            resource.insert(field.into(), json!(value));
        }
    }
    for (field, requirements) in [
        ("fieldSelector", selectors::field_requirements(&a.field_selector)),
        ("labelSelector", selectors::label_requirements(&a.label_selector)),
    ] {
        if !requirements.is_empty() {
            resource.insert(field.into(), json!({"requirements": requirements}));
        }
    }
    spec["resourceAttributes"] = Value::Object(resource);
    spec
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reviews_are_built_and_parsed() {
        let user = UserInfo {
            name: "amy".into(),
            groups: vec!["g".into()],
            ..UserInfo::default()
        };
        let a = RequestAttributes {
            verb: "list".into(),
            is_resource: true,
            version: "v1".into(),
            resource: "pods".into(),
            field_selector: "spec.nodeName=n,metadata.name!=x".into(),
            label_selector: "a in (b,c),!d".into(),
            ..RequestAttributes::default()
        };
        assert_eq!(
            spec(&user, &a),
            json!({"user": "amy", "groups": ["g"], "resourceAttributes": {"verb": "list", "version": "v1", "resource": "pods",
                "fieldSelector": {"requirements": [{"key": "spec.nodeName", "operator": "In", "values": ["n"]}, {"key": "metadata.name", "operator": "NotIn", "values": ["x"]}]},
                "labelSelector": {"requirements": [{"key": "a", "operator": "In", "values": ["b", "c"]}, {"key": "d", "operator": "DoesNotExist"}]}}})
        );
        assert_eq!(
            read(&json!({"allowed": true, "reason": "r"})),
            Ok(AuthorizationDecision::Allow("r".into()))
        );
        assert_eq!(
            read(&json!({"denied": true})),
            Ok(AuthorizationDecision::Deny(String::new()))
        );
        assert!(read(&json!({"allowed": true, "denied": true})).is_err());
    }
}
