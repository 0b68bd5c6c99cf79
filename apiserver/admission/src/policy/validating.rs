//! ValidatingAdmissionPolicy: denies, warns and audits according to its expressions.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use api::Error;
use api::meta::StatusCause;
use async_trait::async_trait;
use cel::{AccessCheck, DecisionCache, Value as Cel};
use parking_lot::Mutex;
use registry::admission::AdmissionRequest;
use serde::Serialize;
use serde_json::Value;

use super::compiled::{CompiledValidation, PolicyBinding, ValidatingPolicy};
use super::error::PolicyError;
use super::expressions::{BUDGET, EvaluationFailure, EvaluationInput, PolicyEvaluation, evaluate_with_authorizer};
use super::sets::{PolicySets, each_policy};
use super::{applies, params};
use crate::scope::namespace;
use crate::webhook::form::RequestForm;
use crate::webhook::review;
use crate::{AdmissionPlugin, PluginContext, forbidden};

/// Maximum size of a `messageExpression` result, in bytes.
const MAX_MESSAGE: usize = 5 * 1024;
/// Maximum size of an audit annotation value, in bytes.
const MAX_ANNOTATION: usize = 10 * 1024;
/// Maximum number of denials recorded in the audit log per request.
const MAX_FAILURES: usize = 50;

pub(crate) struct ValidatingAdmissionPolicies {
    sets: PolicySets<ValidatingPolicy>,
}

impl ValidatingAdmissionPolicies {
    pub(crate) fn new(config: &Value, cx: &PluginContext) -> Result<Self, String> {
        let resources = &["validatingadmissionpolicies", "validatingadmissionpolicybindings"];
        let sets = PolicySets::new(
            "ValidatingAdmissionPolicy",
            config,
            cx,
            resources,
            ValidatingPolicy::new,
        )?;
        Ok(Self { sets })
    }
}

struct ValidationDenial {
    message: String,
    /// Empty means Invalid.
    reason: String,
    /// The `error_type` metric label.
    error_type: &'static str,
}

impl From<PolicyError> for ValidationDenial {
    fn from(fault: PolicyError) -> Self {
        Self {
            error_type: fault.kind.label(),
            message: fault.message,
            reason: String::new(),
        }
    }
}

/// The result of one policy evaluation.
#[derive(Default)]
struct ValidationOutcome {
    /// With the index of the validation.
    denials: Vec<(usize, ValidationDenial)>,
    annotations: Vec<(String, String)>,
    /// Failed audit annotations, which deny regardless of the binding's actions.
    faults: Vec<PolicyError>,
    /// Error types that the failure policy ignored, for metrics.
    ignored: Vec<&'static str>,
}

#[async_trait]
impl AdmissionPlugin for ValidatingAdmissionPolicies {
    fn applies(&self, request: &AdmissionRequest<'_>) -> bool {
        applies(request)
    }

    async fn validate(&self, cx: &PluginContext, request: &AdmissionRequest<'_>, object: &Value) -> Result<(), Error> {
        let sets = self.sets.load(cx, request).await?;
        if sets.is_empty() {
            return Ok(());
        }
        let Some(requested) = RequestForm::requested(request) else {
            return Ok(());
        };
        let mut first = None;
        let failures = Mutex::default();
        for (policy, bindings) in each_policy(&sets) {
            let bound: Vec<&PolicyBinding> = bindings
                .iter()
                .map(|binding| &**binding)
                .filter(|binding| binding.policy == policy.common.name)
                .collect();
            if bound.is_empty() {
                continue;
            }
            let round = ValidationPass {
                cx,
                request,
                requested: &requested,
                object,
                policy,
                failures: &failures,
            };
            let denied = round.policy(&bound).await?;
            first = first.or(denied);
        }
        let failures = failures.into_inner();
        if !failures.is_empty()
            && let Ok(text) = serde_json::to_string(&failures)
        {
            request.annotate("validation.policy.admission.k8s.io/validation_failure", text);
        }
        match first {
            Some((text, reason)) => Err(denial(request, text, &reason)),
            None => Ok(()),
        }
    }
}

/// Builds the error for the first denial.
fn denial(request: &AdmissionRequest<'_>, text: String, reason: &str) -> Error {
    let reason = if reason.is_empty() { "Invalid" } else { reason };
    let mut error = forbidden(request, &text);
    error.code = match reason {
        "Unauthorized" => 401,
        "Forbidden" => 403,
        "RequestEntityTooLarge" => 413,
        _ => 422,
    };
    reason.clone_into(&mut error.reason);
    if let Some(details) = &mut error.details {
        details.causes.get_or_insert_default().push(StatusCause {
            message: Some(text),
            ..StatusCause::default()
        });
    }
    error
}

/// A denial for the audit log.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct AuditedFailure {
    message: String,
    policy: String,
    binding: String,
    expression_index: usize,
    validation_actions: Vec<String>,
}

/// Evaluation of one policy against one request.
struct ValidationPass<'r> {
    cx: &'r PluginContext,
    request: &'r AdmissionRequest<'r>,
    requested: &'r RequestForm,
    object: &'r Value,
    policy: &'r ValidatingPolicy,
    failures: &'r Mutex<Vec<AuditedFailure>>,
}

/// Message and reason of a denial.
type MaybeDenial = Option<(String, String)>;

impl ValidationPass<'_> {
    fn deny(&self, binding: Option<&PolicyBinding>, denial: ValidationDenial) -> MaybeDenial {
        let (name, why) = (&self.policy.common.name, denial.message);
        let text = match binding {
            Some(binding) => {
                let binding = &binding.name;
                format!("ValidatingAdmissionPolicy '{name}' with binding '{binding}' denied request: {why}")
            }
            None => format!("ValidatingAdmissionPolicy '{name}' denied request: {why}"),
        };
        Some((text, denial.reason))
    }

    /// Handles a misconfigured policy or binding according to the failure policy.
    fn misconfigured(&self, binding: Option<&PolicyBinding>, why: &str) -> MaybeDenial {
        if self.policy.common.ignores_failure {
            return None;
        }
        let what = if binding.is_some() { "binding" } else { "policy" };
        let fault = PolicyError::from(format!("failed to configure {what}: {why}"));
        self.deny(binding, fault.into())
    }

    async fn policy(&self, bindings: &[&PolicyBinding]) -> Result<MaybeDenial, Error> {
        let common = &self.policy.common;
        let form = match common
            .scope
            .matching_form(self.cx, self.request, self.requested, self.object)
            .await
        {
            Ok(Some(form)) => form,
            Ok(None) => return Ok(None),
            Err(error) => return Ok(self.misconfigured(None, &error.message)),
        };
        let object = form.convert_object(self.cx, self.object).await?;
        let old = form
            .convert_object(self.cx, self.request.old.unwrap_or(&Value::Null))
            .await?;
        let about = review::request_metadata(self.request, self.requested, &form);
        let mut first: MaybeDenial = None;
        let mut annotations: BTreeMap<String, Vec<String>> = BTreeMap::new();
        let mut namespace = None;
        for binding in bindings {
            match binding
                .scope
                .matching_form(self.cx, self.request, self.requested, self.object)
                .await
            {
                Ok(Some(_)) => {}
                Ok(None) => continue,
                Err(error) => {
                    first = first.or_else(|| self.misconfigured(Some(binding), &error.message));
                    continue;
                }
            }
            let params = match params::collect(self.cx, self.request, common, binding).await {
                Ok(params) => params,
                Err(why) => {
                    first = first.or_else(|| self.misconfigured(Some(binding), &why));
                    continue;
                }
            };
            if namespace.is_none() {
                namespace = Some(namespace_object(self.cx, self.request).await?);
            }
            for param in &params {
                let mut input = EvaluationInput::new(self.request, (&object, &old), &about);
                input.namespace = namespace.as_ref().unwrap_or(&Value::Null);
                input.params = param;
                let started = Instant::now();
                let outcome = self.outcome(&input).await;
                let denied = self.publish(binding, outcome, started.elapsed(), &mut annotations);
                first = first.or(denied);
            }
        }
        for (key, values) in annotations {
            let key = format!("{}/{key}", common.name);
            self.request.annotate(key, values.join(", "));
        }
        Ok(first)
    }

    /// Applies the binding's actions to an outcome and returns the first denial.
    fn publish(
        &self,
        binding: &PolicyBinding,
        outcome: ValidationOutcome,
        time: Duration,
        annotations: &mut BTreeMap<String, Vec<String>>,
    ) -> MaybeDenial {
        let policy = &self.policy.common.name;
        let count = |error_type: &str, action: &str| {
            let checks = &self.cx.checks.validating;
            checks.observe(&[policy, &binding.name, error_type, action], time);
        };
        for error_type in outcome.ignored {
            count(error_type, "allow");
        }
        let mut first = None;
        for (index, denial) in outcome.denials {
            for action in &binding.actions {
                match action.as_str() {
                    "Warn" => self.request.warn(format!(
                        "Validation failed for ValidatingAdmissionPolicy '{policy}' with binding '{}': {}",
                        binding.name, denial.message
                    )),
                    "Audit" => self.audit(binding, index, &denial),
                    _ => {}
                }
                count(denial.error_type, &action.to_lowercase());
            }
            if binding.actions.iter().any(|action| action == "Deny") {
                first = first.or_else(|| self.deny(Some(binding), denial));
            }
        }
        for (key, value) in outcome.annotations {
            let values = annotations.entry(key).or_default();
            if !values.contains(&value) {
                values.push(value);
            }
        }
        for fault in outcome.faults {
            first = first.or_else(|| self.deny(Some(binding), fault.into()));
        }
        first
    }

    /// Records a denial for the audit log.
    fn audit(&self, binding: &PolicyBinding, index: usize, denial: &ValidationDenial) {
        let mut failures = self.failures.lock();
        if failures.len() < MAX_FAILURES {
            failures.push(AuditedFailure {
                message: denial.message.clone(),
                policy: binding.policy.clone(),
                binding: binding.name.clone(),
                expression_index: index,
                validation_actions: binding.actions.clone(),
            });
        }
    }

    async fn outcome(&self, input: &EvaluationInput<'_>) -> ValidationOutcome {
        let common = &self.policy.common;
        match common.conditions.matches(self.cx, self.request, input).await {
            Ok(true) => {
                evaluate_with_authorizer(self.cx, self.request, |decisions| self.evaluate(input, decisions)).await
            }
            Ok(false) => ValidationOutcome::default(),
            Err(_) if common.ignores_failure => ValidationOutcome::default(),
            Err(why) => self.failed(why),
        }
    }

    /// The outcome when the whole evaluation fails.
    fn failed(&self, fault: PolicyError) -> ValidationOutcome {
        let mut outcome = ValidationOutcome::default();
        self.record_validation_error(0, fault, &mut outcome);
        outcome
    }

    /// Records a validation error according to the failure policy.
    fn record_validation_error(&self, index: usize, fault: PolicyError, outcome: &mut ValidationOutcome) {
        match self.policy.common.ignores_failure {
            true => outcome.ignored.push(fault.kind.label()),
            false => outcome.denials.push((index, fault.into())),
        }
    }

    fn evaluate(
        &self,
        input: &EvaluationInput<'_>,
        decisions: &DecisionCache,
    ) -> Result<ValidationOutcome, Box<AccessCheck>> {
        let evaluation = PolicyEvaluation::new(input, &self.policy.common.variables, decisions, BUDGET);
        let fails = !self.policy.common.ignores_failure;
        let mut outcome = ValidationOutcome::default();
        for (index, validation) in self.policy.validations.iter().enumerate() {
            match evaluation.run(&validation.expression) {
                Ok(Cel::Bool(true)) => {}
                Ok(_) => {
                    let denial = ValidationDenial {
                        message: message(validation, &evaluation)?,
                        reason: validation.reason.clone(),
                        error_type: "no_error",
                    };
                    outcome.denials.push((index, denial));
                }
                Err(EvaluationFailure::Undecided(check)) => return Err(check),
                Err(EvaluationFailure::Budget) => return Ok(self.failed(PolicyError::budget())),
                Err(EvaluationFailure::Expression(fault)) => self.record_validation_error(index, fault, &mut outcome),
            }
        }
        let annotations = PolicyEvaluation::new(input, &self.policy.common.variables, decisions, BUDGET);
        for (key, expression) in &self.policy.annotations {
            let fault = match annotations.run(expression) {
                Ok(Cel::String(text)) => {
                    let text = truncated(text.trim());
                    if !text.is_empty() {
                        outcome.annotations.push((key.clone(), text.to_owned()));
                    }
                    continue;
                }
                Ok(Cel::Null) => continue,
                Ok(other) => PolicyError::from(format!(
                    "valueExpression '{}' resulted in unsupported return type: {}. Return type must be either string or null.",
                    expression.source,
                    &*other.type_name()
                )),
                Err(EvaluationFailure::Undecided(check)) => return Err(check),
                Err(EvaluationFailure::Budget) => PolicyError::budget(),
                Err(EvaluationFailure::Expression(fault)) => fault,
            };
            if fails {
                outcome.faults.push(fault);
            }
        }
        Ok(outcome)
    }
}

/// The denial message: from the message expression, the message, or the expression itself.
fn message<'a>(
    validation: &'a CompiledValidation,
    evaluation: &PolicyEvaluation<'a>,
) -> Result<String, Box<AccessCheck>> {
    let message = match &validation.message_expression {
        Some(expression) => match evaluation.run(expression) {
            Ok(Cel::String(text)) => text.trim().to_owned(),
            Err(EvaluationFailure::Undecided(check)) => return Err(check),
            _ => String::new(),
        },
        None => String::new(),
    };
    if !message.is_empty() && message.len() <= MAX_MESSAGE && !message.contains('\n') {
        return Ok(message);
    }
    if !validation.message.is_empty() {
        return Ok(validation.message.clone());
    }
    Ok(format!("failed expression: {}", validation.expression.source.trim()))
}

fn truncated(text: &str) -> &str {
    let mut end = text.len().min(MAX_ANNOTATION);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    &text[..end]
}

/// The namespace as expressions see it; null at cluster scope and for namespaces themselves.
pub(super) async fn namespace_object(cx: &PluginContext, request: &AdmissionRequest<'_>) -> Result<Value, Error> {
    let a = request.attributes;
    let name = namespace(request);
    if name.is_empty() || (a.group.as_str(), a.resource.as_str()) == ("", "namespaces") {
        return Ok(Value::Null);
    }
    let missing = || Error::not_found(&api::GroupResource::new("", "namespaces"), name);
    let found = cx.get("", "namespaces", "", name).await?.ok_or_else(missing)?;
    let mut found = Value::clone(&found);
    if let Some(metadata) = found.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.remove("managedFields");
        metadata.remove("ownerReferences");
    }
    Ok(found)
}
