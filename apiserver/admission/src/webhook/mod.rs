//! `MutatingAdmissionWebhook` and `ValidatingAdmissionWebhook`: selects the webhooks for a request, calls them in order
//! and in the right version, and handles failures. [`outgoing`] provides the connections.

pub(super) mod form;
mod hooks;
mod metrics;
pub(super) mod review;
pub(crate) mod rules;

use std::sync::Arc;
use std::time::Instant;

use access::audit;
use access::audit::policy::AuditLevel;
use api::Error;
use api::features::Feature;
use async_trait::async_trait;
use bytes::Bytes;
use egress::{CallError, CallLimits, Egress};
use futures_util::future::join_all;
use http::{HeaderMap, HeaderValue, header};
use kinds::admission::reserved::is_review;
use registry::admission::AdmissionRequest;
use serde::Serialize;
use serde_json::Value;
use types::access::{RequestAttributes, UserInfo};
use types::{deadline, meta};

use super::policy::error::PolicyError;
use super::policy::expressions::EvaluationInput;
use super::reinvocation::ReinvocationState;
use super::static_manifests::StaticManifests;
use super::{AdmissionPlugin, PluginContext, forbidden};
use form::RequestForm;
use hooks::{ConfiguredWebhook, WebhookCache, WebhookPhase, Webhooks};
use metrics::{CallOutcome, WebhookMetrics};
use review::WebhookResponse;

const GROUP: &str = "admissionregistration.k8s.io";
/// Exempt from the webhooks in the API, or a broken webhook could never be removed.
const EXEMPT: &[&str] = &[
    "validatingwebhookconfigurations",
    "mutatingwebhookconfigurations",
    "validatingadmissionpolicies",
    "validatingadmissionpolicybindings",
    "mutatingadmissionpolicies",
    "mutatingadmissionpolicybindings",
];
const USER_AGENT: HeaderValue = HeaderValue::from_static("kube-apiserver-admission");
/// Key of the plugin's state between the two mutating passes.
const REINVOCATION_KEY: &str = "MutatingAdmissionWebhook";
/// The domain of annotations in the audit log.
const AUDIT: &str = "webhook.admission.k8s.io";

pub struct AdmissionWebhooks {
    outgoing: Egress,
    metrics: WebhookMetrics,
    mutating: WebhookCache,
    validating: WebhookCache,
}

impl AdmissionWebhooks {
    /// Registers the metrics.
    ///
    /// # Errors
    /// When a name is registered twice.
    pub fn new(outgoing: Egress, registry: &prometheus::Registry) -> Result<Self, prometheus::Error> {
        Ok(Self {
            outgoing,
            metrics: WebhookMetrics::new(registry)?,
            mutating: WebhookCache::new(WebhookPhase::Mutating),
            validating: WebhookCache::new(WebhookPhase::Validating),
        })
    }

    /// The egress that other plugins use for outgoing calls.
    pub(super) fn outgoing(&self) -> &Egress {
        &self.outgoing
    }
}

/// A pending webhook call, with the request in the webhook's version.
struct WebhookInvocation {
    hook: Arc<ConfiguredWebhook>,
    form: RequestForm,
    object: Value,
    /// The old object in that form.
    old: Value,
}

/// Audit annotation: whether a webhook mutated the object.
#[derive(Serialize)]
struct MutationAnnotation<'a> {
    configuration: &'a str,
    webhook: &'a str,
    mutated: bool,
}

/// Audit annotation: the patch itself.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct PatchAnnotation<'a> {
    configuration: &'a str,
    webhook: &'a str,
    patch: Value,
    patch_type: &'a str,
}

enum WebhookFailure {
    /// The webhook denied the request.
    Denied(Error),
    /// The call failed or the response was invalid; the failure policy applies.
    Call { why: String, code: u16 },
    /// Fails the request regardless of the failure policy.
    Server(Error),
}

/// Configuration name and webhook name.
type WebhookKey = (String, String);

/// Whether a Keelson daemon is renewing its own Lease. A hanging webhook would otherwise stop them all, including those
/// needed to restart the webhook's pod.
///
/// Unlike [`crate::own_objects`], this also skips the webhooks from static manifests, and skips no policy.
fn is_own_lease_renewal(attributes: &RequestAttributes, user: &UserInfo) -> bool {
    let leads = |name: &str| user.name.strip_prefix("system:") == Some(name) && attributes.name == name;
    (attributes.group.as_str(), attributes.resource.as_str()) == ("coordination.k8s.io", "leases")
        && match attributes.namespace.as_str() {
            "kube-node-lease" => user.name.strip_prefix("system:node:") == Some(attributes.name.as_str()),
            "kube-system" => leads("kube-scheduler") || leads("kube-controller-manager"),
            _ => false,
        }
}

fn exempt(request: &AdmissionRequest<'_>) -> bool {
    if is_own_lease_renewal(request.attributes, request.user) {
        return true;
    }
    let resource = &request.resource;
    let skips_review =
        is_review(&resource.group, &resource.resource) && Feature::ExcludeAdmissionWebhookVirtualResources.enabled();
    // The server's own writes must succeed, or there would be no API through which to fix a broken webhook.
    skips_review || request.user.is_apiserver()
}

impl AdmissionWebhooks {
    /// The invocation, if the webhook matches the request.
    async fn invocation(
        &self,
        cx: &PluginContext,
        request: &AdmissionRequest<'_>,
        requested: &RequestForm,
        object: &Value,
        hook: &Arc<ConfiguredWebhook>,
    ) -> Result<Option<WebhookInvocation>, Error> {
        let Some(form) = hook.scope.matching_form(cx, request, requested, object).await? else {
            return Ok(None);
        };
        let invocation = WebhookInvocation {
            hook: hook.clone(),
            object: form.convert_object(cx, object).await?,
            old: form.convert_object(cx, request.old.unwrap_or(&Value::Null)).await?,
            form,
        };
        match self.conditions_hold(cx, request, requested, &invocation).await {
            Ok(true) => Ok(Some(invocation)),
            Ok(false) => Ok(None),
            Err(why) if hook.ignores_failure => {
                tracing::info!(hook = hook.name, %why, "cannot evaluate match conditions, skipping the webhook");
                Ok(None)
            }
            Err(why) => Err(forbidden(request, why.message)),
        }
    }

    /// Evaluates `matchConditions`.
    async fn conditions_hold(
        &self,
        cx: &PluginContext,
        request: &AdmissionRequest<'_>,
        requested: &RequestForm,
        invocation: &WebhookInvocation,
    ) -> Result<bool, PolicyError> {
        let conditions = &invocation.hook.conditions;
        if conditions.is_empty() {
            return Ok(true);
        }
        let about = review::request_metadata(request, requested, &invocation.form);
        let input = EvaluationInput::new(request, (&invocation.object, &invocation.old), &about);
        conditions.matches(cx, request, &input).await
    }

    async fn call(
        &self,
        request: &AdmissionRequest<'_>,
        requested: &RequestForm,
        invocation: &WebhookInvocation,
        phase: WebhookPhase,
    ) -> Result<WebhookResponse, WebhookFailure> {
        let hook = &invocation.hook;
        if request.dry_run() && !hook.dry_runs {
            let why = format!("admission webhook {:?} does not support dry run", hook.name);
            return Err(WebhookFailure::Server(Error::bad_request(why)));
        }
        let failed = |why: String, code: u16| WebhookFailure::Call { why, code };
        let version = review::version(&hook.versions)
            .map_err(|why| failed(format!("could not create admission objects: {why}"), 400))?;
        let caller = hook
            .caller
            .as_ref()
            .map_err(|why| failed(format!("could not get REST client: {why}"), 400))?;
        let uid = uuid::Uuid::new_v4().to_string();
        let objects = (&invocation.object, &invocation.old);
        let question = review::build_review(request, (version, &uid), (requested, &invocation.form), objects);
        let headers = HeaderMap::from_iter([(header::USER_AGENT, USER_AGENT)]);
        let body = Bytes::from(question.to_string());
        // The request's own deadline may be sooner.
        let time = deadline::remaining().map_or(hook.time, |left| left.min(hook.time));
        let query = format!("timeout={}s", time.as_secs_f64().ceil());
        let called = caller.post(&query, headers, body, CallLimits::within(time)).await;
        let body = called.map_err(|error| {
            let code = match error {
                CallError::Status { code, .. } => code,
                _ => 400,
            };
            failed(format!("failed to call webhook: {error}"), code)
        })?;
        let response = review::parse_response(&body, (version, &uid), phase)
            .map_err(|why| failed(format!("received invalid webhook response: {why}"), 503))?;
        for (key, value) in &response.audit {
            request.annotate(format!("{}/{key}", hook.name), value.clone());
        }
        for warning in &response.warnings {
            request.warn(warning.clone());
        }
        match response.allowed {
            true => Ok(response),
            false => Err(WebhookFailure::Denied(review::denial(
                &hook.name,
                response.result.as_ref(),
            ))),
        }
    }

    /// Records metrics and applies the failure policy. `note` is the audit annotation key for failing open.
    fn finish_call(
        &self,
        request: &AdmissionRequest<'_>,
        hook: &ConfiguredWebhook,
        phase: WebhookPhase,
        started: Instant,
        failure: Option<WebhookFailure>,
        note: String,
    ) -> Result<(), Error> {
        let (ending, outcome) = match failure {
            None => (CallOutcome::Answered(200), Ok(())),
            Some(WebhookFailure::Denied(error)) => (CallOutcome::Answered(error.code), Err(error)),
            Some(WebhookFailure::Server(error)) => (CallOutcome::Unusable, Err(error)),
            Some(WebhookFailure::Call { why, code }) if hook.ignores_failure => {
                tracing::warn!(hook = hook.name, configuration = hook.configuration, %why, "webhook failed, failing open");
                self.metrics.failed_open(hook, phase);
                request.annotate(note, hook.name.clone());
                (CallOutcome::Unreachable(code), Ok(()))
            }
            Some(WebhookFailure::Call { why, code }) => {
                tracing::warn!(hook = hook.name, configuration = hook.configuration, %why, "webhook failed, failing closed");
                let error = Error::internal(format!("failed calling webhook {:?}: {why}", hook.name));
                (CallOutcome::Unreachable(code), Err(error))
            }
        };
        let what = (hook, phase, request.operation);
        self.metrics.observe(what, started.elapsed(), ending, outcome.is_err());
        outcome
    }

    /// The webhooks to match against the request: those from static manifests, then those from the API.
    async fn candidates(
        &self,
        cx: &PluginContext,
        request: &AdmissionRequest<'_>,
        fixed: &Webhooks,
        cache: &WebhookCache,
    ) -> Result<Webhooks, Error> {
        let is_about_webhooks = request.resource.group == GROUP && EXEMPT.contains(&&*request.resource.resource);
        if is_about_webhooks || crate::own_objects::is_exempt(request) {
            return Ok(fixed.clone());
        }
        let stored = cache.load(&*cx.store, &self.outgoing).await?;
        Ok(match fixed.is_empty() {
            true => stored,
            false => fixed.iter().chain(&*stored).cloned().collect(),
        })
    }

    async fn mutate(
        &self,
        cx: &PluginContext,
        fixed: &Webhooks,
        request: &AdmissionRequest<'_>,
        object: &mut Value,
    ) -> Result<(), Error> {
        let hooks = self.candidates(cx, request, fixed, &self.mutating).await?;
        let (false, Some(requested)) = (hooks.is_empty(), RequestForm::requested(request)) else {
            return Ok(());
        };
        let second = request.is_reinvocation();
        let mut round = ReinvocationState::<WebhookKey>::begin(request, REINVOCATION_KEY, object);
        for (index, hook) in hooks.iter().enumerate() {
            let Some(invocation) = self.invocation(cx, request, &requested, object, hook).await? else {
                continue;
            };
            if second && !round.is_due(&hook.key()) {
                continue;
            }
            let (started, key_suffix) = (Instant::now(), format!("round_{}_index_{index}", u8::from(second)));
            let outcome = self
                .mutate_by(cx, request, &requested, &invocation, object, &key_suffix)
                .await;
            let mutation = MutationAnnotation {
                configuration: &hook.configuration,
                webhook: &hook.name,
                mutated: matches!(outcome, Ok(true)),
            };
            annotate(request, format!("mutation.{AUDIT}/{key_suffix}"), &mutation);
            if mutation.mutated {
                round.changed();
                request.request_reinvocation();
            }
            let note = format!("failed-open.mutation.{AUDIT}/{key_suffix}");
            self.finish_call(request, hook, WebhookPhase::Mutating, started, outcome.err(), note)?;
            if hook.if_needed {
                round.mark_eligible(hook.key());
            }
        }
        round.end(request, REINVOCATION_KEY, object);
        Ok(())
    }

    /// Calls one mutating webhook and applies its patch. Returns whether the object changed.
    async fn mutate_by(
        &self,
        cx: &PluginContext,
        request: &AdmissionRequest<'_>,
        requested: &RequestForm,
        invocation: &WebhookInvocation,
        object: &mut Value,
        key_suffix: &str,
    ) -> Result<bool, WebhookFailure> {
        let response = self
            .call(request, requested, invocation, WebhookPhase::Mutating)
            .await?;
        if response.patch.trim_ascii().is_empty() {
            return Ok(false);
        }
        let (hook, shown) = (&invocation.hook, &invocation.object);
        let server = |why: String| WebhookFailure::Server(Error::internal(why));
        if audit::level() >= AuditLevel::Request
            && let Ok(patch) = serde_json::from_slice(&response.patch)
        {
            let patched = PatchAnnotation {
                configuration: &hook.configuration,
                webhook: &hook.name,
                patch,
                patch_type: "JSONPatch",
            };
            annotate(request, format!("patch.{AUDIT}/{key_suffix}"), &patched);
        }
        if matches!(response.patch.trim_ascii(), b"[]" | b"null") {
            return Ok(false);
        }
        if shown.is_null() {
            let why = "attempted to modify the object, which is not supported for this operation";
            return Err(server(format!("admission webhook {:?} {why}", hook.name)));
        }
        let patched = api::patch::json_patch(shown, &response.patch).map_err(|error| server(error.to_string()))?;
        if patched == *shown {
            return Ok(false);
        }
        let taken = invocation.form.convert_back(cx, requested, &patched, object).await;
        let mut new = taken.map_err(|error| server(error.message))?;
        for warning in meta::repair_after_admission(&mut new, object) {
            request.warn(warning);
        }
        let changed = new != *object;
        *object = new;
        Ok(changed)
    }

    async fn validate(
        &self,
        cx: &PluginContext,
        fixed: &Webhooks,
        request: &AdmissionRequest<'_>,
        object: &Value,
    ) -> Result<(), Error> {
        let hooks = self.candidates(cx, request, fixed, &self.validating).await?;
        let (false, Some(requested)) = (hooks.is_empty(), RequestForm::requested(request)) else {
            return Ok(());
        };
        let mut calls = Vec::new();
        for hook in hooks.iter() {
            if let Some(invocation) = self.invocation(cx, request, &requested, object, hook).await? {
                calls.push(self.validate_by(request, &requested, invocation, calls.len()));
            }
        }
        join_all(calls).await.into_iter().collect()
    }

    async fn validate_by(
        &self,
        request: &AdmissionRequest<'_>,
        requested: &RequestForm,
        invocation: WebhookInvocation,
        index: usize,
    ) -> Result<(), Error> {
        let started = Instant::now();
        let outcome = self
            .call(request, requested, &invocation, WebhookPhase::Validating)
            .await;
        let note = format!("failed-open.validating.{AUDIT}/round_0_index_{index}");
        self.finish_call(
            request,
            &invocation.hook,
            WebhookPhase::Validating,
            started,
            outcome.err(),
            note,
        )
    }
}

/// Adds an audit annotation, preserving field order.
fn annotate(request: &AdmissionRequest<'_>, key: String, value: &impl Serialize) {
    if let Ok(text) = serde_json::to_string(value) {
        request.annotate(key, text);
    }
}

fn applies(request: &AdmissionRequest<'_>) -> bool {
    !exempt(request)
}

pub(super) struct MutatingAdmissionWebhook(StaticManifests<Webhooks>);

impl MutatingAdmissionWebhook {
    pub(super) fn new(config: &Value, cx: &PluginContext) -> Result<Self, String> {
        hooks::from_manifests(config, cx, WebhookPhase::Mutating).map(Self)
    }
}

#[async_trait]
impl AdmissionPlugin for MutatingAdmissionWebhook {
    fn applies(&self, request: &AdmissionRequest<'_>) -> bool {
        applies(request)
    }

    async fn mutate(
        &self,
        cx: &PluginContext,
        request: &AdmissionRequest<'_>,
        object: &mut Value,
    ) -> Result<(), Error> {
        cx.webhooks.mutate(cx, &self.0.current(), request, object).await
    }
}

pub(super) struct ValidatingAdmissionWebhook(StaticManifests<Webhooks>);

impl ValidatingAdmissionWebhook {
    pub(super) fn new(config: &Value, cx: &PluginContext) -> Result<Self, String> {
        hooks::from_manifests(config, cx, WebhookPhase::Validating).map(Self)
    }
}

#[async_trait]
impl AdmissionPlugin for ValidatingAdmissionWebhook {
    fn applies(&self, request: &AdmissionRequest<'_>) -> bool {
        applies(request)
    }

    async fn validate(&self, cx: &PluginContext, request: &AdmissionRequest<'_>, object: &Value) -> Result<(), Error> {
        cx.webhooks.validate(cx, &self.0.current(), request, object).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn daemon_lease_renewals_bypass_webhooks() {
        for (user, namespace, name, expected) in [
            ("system:node:a", "kube-node-lease", "a", true),
            ("system:node:a", "kube-node-lease", "b", false),
            ("system:kube-scheduler", "kube-system", "kube-scheduler", true),
            ("system:kube-scheduler", "kube-system", "kube-controller-manager", false),
            ("system:kube-scheduler", "default", "kube-scheduler", false),
            ("jane", "kube-system", "kube-scheduler", false),
        ] {
            let user = UserInfo {
                name: user.into(),
                ..UserInfo::anonymous()
            };
            let lease = RequestAttributes::for_resource("update", ("coordination.k8s.io", "v1", "leases"))
                .named(namespace, name);
            assert_eq!(
                is_own_lease_renewal(&lease, &user),
                expected,
                "{user:?} {namespace}/{name}"
            );
            let other = RequestAttributes::for_resource("update", ("", "v1", "configmaps")).named(namespace, name);
            assert!(!is_own_lease_renewal(&other, &user));
        }
    }
}
