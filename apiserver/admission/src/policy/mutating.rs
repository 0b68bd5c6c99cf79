//! MutatingAdmissionPolicy: mutates objects with the apply configurations and JSON patches that its expressions
//! produce.

use std::time::Instant;

use api::Error;
use api::meta::StatusCause;
use async_trait::async_trait;
use cel::{AccessCheck, DecisionCache, Fuel, Key, List, Map, PER_CALL_LIMIT, Value as Cel, to_json};
use registry::admission::{AdmissionOperation, AdmissionRequest};
use registry::decode::strict_error;
use serde_json::Value;
use types::meta;

use super::compiled::{CompiledMutation, MutatingPolicy, PolicyBinding};
use super::error::{PolicyError, PolicyErrorKind};
use super::expressions::{BUDGET, EvaluationFailure, EvaluationInput, PolicyEvaluation, evaluate_with_authorizer};
use super::sets::{PolicySets, each_policy};
use super::validating::namespace_object;
use super::{applies, params};
use crate::reinvocation::ReinvocationState;
use crate::webhook::form::RequestForm;
use crate::webhook::review;
use crate::{AdmissionPlugin, PluginContext, forbidden};

/// Key of the plugin's state between the two passes.
const REINVOCATION_KEY: &str = "MutatingAdmissionPolicy";

pub(crate) struct MutatingAdmissionPolicies {
    sets: PolicySets<MutatingPolicy>,
}

impl MutatingAdmissionPolicies {
    pub(crate) fn new(config: &Value, cx: &PluginContext) -> Result<Self, String> {
        let resources = &["mutatingadmissionpolicies", "mutatingadmissionpolicybindings"];
        let sets = PolicySets::new("MutatingAdmissionPolicy", config, cx, resources, MutatingPolicy::new)?;
        Ok(Self { sets })
    }
}

#[async_trait]
impl AdmissionPlugin for MutatingAdmissionPolicies {
    fn applies(&self, request: &AdmissionRequest<'_>) -> bool {
        matches!(
            request.operation,
            AdmissionOperation::Create | AdmissionOperation::Update
        ) && applies(request)
    }

    async fn mutate(
        &self,
        cx: &PluginContext,
        request: &AdmissionRequest<'_>,
        object: &mut Value,
    ) -> Result<(), Error> {
        let sets = self.sets.load(cx, request).await?;
        let Some(requested) = RequestForm::requested(request).filter(|_| !sets.is_empty() && object.is_object()) else {
            return Ok(());
        };
        let mut round = MutationPass {
            cx,
            request,
            requested: &requested,
            faults: Vec::new(),
        };
        // Match policies before any of them mutates the object.
        let mut invocations = Vec::new();
        for (policy, bindings) in each_policy(&sets) {
            let bound = bindings.iter().filter(|binding| binding.policy == policy.common.name);
            let bound: Vec<&PolicyBinding> = bound.map(|binding| &**binding).collect();
            round.collect(policy, &bound, object, &mut invocations).await;
        }
        if !invocations.is_empty() {
            round.run(&invocations, object).await?;
        }
        match round.faults.is_empty() {
            true => Ok(()),
            false => Err(denial_error(request, round.faults)),
        }
    }
}

/// A policy error that rejects the request.
struct MutationDenial {
    message: String,
    /// Empty for the default reason.
    reason: &'static str,
}

fn denial_error(request: &AdmissionRequest<'_>, faults: Vec<MutationDenial>) -> Error {
    let mut error = forbidden(request, "admission request denied by policy");
    if let Some(first) = faults.first() {
        error.message.clone_from(&first.message);
        if !first.reason.is_empty() {
            first.reason.clone_into(&mut error.reason);
        }
    }
    if let Some(details) = &mut error.details {
        let causes = faults.into_iter().map(|fault| StatusCause {
            message: Some(fault.message),
            ..StatusCause::default()
        });
        details.causes = Some(causes.collect());
    }
    error
}

/// A matched policy with one binding and one parameter.
struct Invocation<'p> {
    policy: &'p MutatingPolicy,
    binding: &'p PolicyBinding,
    form: RequestForm,
    param: Value,
}

/// The names of an invocation's policy, binding and parameter.
type InvocationKey = [String; 4];

impl Invocation<'_> {
    fn name(&self) -> InvocationKey {
        let param = |field| meta::text(&self.param, field).to_owned();
        [
            self.policy.common.name.clone(),
            self.binding.name.clone(),
            param("namespace"),
            param("name"),
        ]
    }
}

enum RequestedChange {
    Apply(Value),
    Patch(Value),
}

enum MutationFailure {
    /// Handled according to the failure policy.
    Policy(PolicyError),
    /// Fails the request regardless of the failure policy.
    Server(Error),
}

/// One pass of the mutating policies over a request.
struct MutationPass<'r> {
    cx: &'r PluginContext,
    request: &'r AdmissionRequest<'r>,
    requested: &'r RequestForm,
    faults: Vec<MutationDenial>,
}

impl MutationPass<'_> {
    /// Records an error unless the failure policy is Ignore.
    fn record_failure(
        &mut self,
        policy: &MutatingPolicy,
        binding: Option<&PolicyBinding>,
        why: &str,
        reason: &'static str,
    ) {
        if policy.common.ignores_failure {
            return;
        }
        let name = &policy.common.name;
        let message = match binding {
            Some(binding) => format!("policy '{name}' with binding '{}' denied request: {why}", binding.name),
            None => format!("policy {name:?} denied request: {why}"),
        };
        self.faults.push(MutationDenial { message, reason });
    }

    /// Collects the bindings and parameters with which a policy matches the request.
    async fn collect<'p>(
        &mut self,
        policy: &'p MutatingPolicy,
        bindings: &[&'p PolicyBinding],
        object: &Value,
        invocations: &mut Vec<Invocation<'p>>,
    ) {
        let (cx, request, requested) = (self.cx, self.request, self.requested);
        if bindings.is_empty() {
            return;
        }
        let form = match policy.common.scope.matching_form(cx, request, requested, object).await {
            Ok(Some(form)) => form,
            Ok(None) => return,
            Err(error) => {
                let why = format!("failed to configure policy: {}", error.message);
                return self.record_failure(policy, None, &why, "");
            }
        };
        for binding in bindings {
            let params = match binding.scope.matching_form(cx, request, requested, object).await {
                Ok(Some(_)) => params::collect(cx, request, &policy.common, binding).await,
                Ok(None) => continue,
                Err(error) => Err(error.message),
            };
            match params {
                Ok(params) => invocations.extend(params.into_iter().map(|param| Invocation {
                    policy,
                    binding,
                    form: form.clone(),
                    param,
                })),
                Err(why) => {
                    let why = format!("failed to configure binding: {why}");
                    self.record_failure(policy, Some(binding), &why, "");
                }
            }
        }
    }

    async fn run(&mut self, invocations: &[Invocation<'_>], object: &mut Value) -> Result<(), Error> {
        let namespace = namespace_object(self.cx, self.request).await?;
        let mut again = ReinvocationState::<InvocationKey>::begin(self.request, REINVOCATION_KEY, object);
        let mut applied = false;
        for invocation in invocations {
            applied |= self.invoke(invocation, &namespace, &mut again, object).await?;
        }
        if applied {
            again.changed();
            self.request.request_reinvocation();
        }
        again.end(self.request, REINVOCATION_KEY, object);
        Ok(())
    }

    /// Applies a policy's mutations in order. Returns whether any could be applied.
    async fn invoke(
        &mut self,
        invocation: &Invocation<'_>,
        namespace: &Value,
        again: &mut ReinvocationState<InvocationKey>,
        object: &mut Value,
    ) -> Result<bool, Error> {
        let Invocation { policy, binding, .. } = invocation;
        let (cx, request, form) = (self.cx, self.request, &invocation.form);
        let about = review::request_metadata(request, self.requested, form);
        let old = form.convert_object(cx, request.old.unwrap_or(&Value::Null)).await?;
        let mut shown = form.convert_object(cx, object).await?;
        let more = (namespace, &invocation.param);
        let before = input(request, (&shown, &old), &about, more);
        match policy.common.conditions.matches(cx, request, &before).await {
            Ok(true) => {}
            Ok(false) => return Ok(false),
            Err(why) => {
                self.record_failure(policy, Some(binding), &why.message, "Invalid");
                return Ok(false);
            }
        }
        if request.is_reinvocation() && !again.is_due(&invocation.name()) {
            return Ok(false);
        }
        let mut applied = false;
        for mutation in &policy.mutations {
            let started = Instant::now();
            let now = input(request, (&shown, &old), &about, more);
            let evaluate = |decisions: &DecisionCache| evaluate(policy, mutation, &now, decisions);
            let outcome = match evaluate_with_authorizer(cx, request, evaluate).await {
                Ok(change) => self.changed(form, &shown, change, object).await,
                Err(fault) => Err(MutationFailure::Policy(fault)),
            };
            let error = match &outcome {
                Ok(_) => "no_error",
                Err(MutationFailure::Policy(fault)) => fault.kind.label(),
                Err(MutationFailure::Server(_)) => PolicyErrorKind::Evaluation.label(),
            };
            let labels = [&*policy.common.name, &*binding.name, error];
            cx.checks.mutating.observe(&labels, started.elapsed());
            match outcome {
                Ok(None) => applied = true,
                Ok(Some(new)) => {
                    applied = true;
                    *object = new;
                    shown = form.convert_object(cx, object).await?;
                }
                Err(MutationFailure::Policy(fault)) => {
                    self.record_failure(policy, Some(binding), &fault.message, "Invalid")
                }
                Err(MutationFailure::Server(error)) => return Err(error),
            }
        }
        if policy.if_needed {
            again.mark_eligible(invocation.name());
        }
        Ok(applied)
    }

    /// The mutated object; `None` if it is unchanged.
    async fn changed(
        &self,
        form: &RequestForm,
        shown: &Value,
        change: RequestedChange,
        object: &Value,
    ) -> Result<Option<Value>, MutationFailure> {
        let server = |why: String| MutationFailure::Server(Error::internal(why));
        let is_patch = matches!(change, RequestedChange::Patch(_));
        let changed = patched(form, shown, change).map_err(|why| MutationFailure::Policy(why.into()))?;
        if changed == *shown {
            return Ok(None);
        }
        let unknown = if is_patch {
            form.unknown_fields(&changed)
        } else {
            Vec::new()
        };
        if !unknown.is_empty() {
            return Err(server(strict_error(&[], &unknown)));
        }
        let taken = form.convert_back(self.cx, self.requested, &changed, object).await;
        let mut new = taken.map_err(|error| match is_patch {
            true => server(error.message),
            false => MutationFailure::Policy(error.message.into()),
        })?;
        for warning in meta::repair_after_admission(&mut new, object) {
            self.request.warn(warning);
        }
        Ok(Some(new))
    }
}

fn input<'a>(
    request: &AdmissionRequest<'_>,
    objects: (&'a Value, &'a Value),
    about: &'a Value,
    (namespace, param): (&'a Value, &'a Value),
) -> EvaluationInput<'a> {
    let mut input = EvaluationInput::new(request, objects, about);
    input.namespace = namespace;
    input.params = param;
    input
}

fn evaluate(
    policy: &MutatingPolicy,
    mutation: &CompiledMutation,
    input: &EvaluationInput<'_>,
    decisions: &DecisionCache,
) -> Result<Result<RequestedChange, PolicyError>, Box<AccessCheck>> {
    let evaluation = PolicyEvaluation::new(input, &policy.common.variables, decisions, BUDGET);
    let (CompiledMutation::Apply(expression) | CompiledMutation::Patch(expression)) = mutation;
    let value = match evaluation.run(expression) {
        Ok(value) => value,
        Err(EvaluationFailure::Undecided(check)) => return Err(check),
        Err(EvaluationFailure::Budget) => return Ok(Err(PolicyError::budget())),
        Err(EvaluationFailure::Expression(fault)) => return Ok(Err(fault)),
    };
    let checked = match mutation {
        CompiledMutation::Apply(_) => check_type_names(&value, "Object").map_err(|why| format!("type mismatch: {why}")),
        CompiledMutation::Patch(_) => Ok(()),
    };
    let mut fuel = Fuel::new(PER_CALL_LIMIT);
    let json = checked.and_then(|()| to_json(&value, &mut fuel).map_err(|error| error.to_string()));
    Ok(json.map_err(PolicyError::from).map(|json| match mutation {
        CompiledMutation::Apply(_) => RequestedChange::Apply(json),
        CompiledMutation::Patch(_) => RequestedChange::Patch(json),
    }))
}

/// The object after a change.
fn patched(form: &RequestForm, object: &Value, change: RequestedChange) -> Result<Value, String> {
    match change {
        RequestedChange::Patch(patch) => match api::patch::json_patch(object, patch.to_string().as_bytes()) {
            // A patch with a failed `test` is a no-op.
            Err(api::patch::Error::TestFailed(_)) => Ok(object.clone()),
            other => other.map_err(|error| format!("JSON Patch: {error}")),
        },
        RequestedChange::Apply(mut config) => {
            for field in ["apiVersion", "kind"] {
                if let (Some(value), Some(config)) = (object.get(field), config.as_object_mut()) {
                    config.insert(field.to_owned(), value.clone());
                }
            }
            form.merge(object, &config)
                .map_err(|error| format!("error applying patch: {error}"))
        }
    }
}

/// Checks that type names match their field paths: `Object.spec` must be in the field `spec` of `Object`.
fn check_type_names(value: &Cel<'_>, expected_name: &str) -> Result<(), String> {
    match value {
        Cel::Map(Map::Message(name, fields)) => {
            if **name != *expected_name {
                return Err(format!(
                    "unexpected type name \"{name}\", expected \"{expected_name}\", which matches field name path from root Object type"
                ));
            }
            for (key, value) in fields.iter() {
                if let Key::String(field) = key {
                    check_type_names(value, &format!("{expected_name}.{}", &**field))?;
                }
            }
            Ok(())
        }
        Cel::List(List::Owned(items)) => items.iter().try_for_each(|item| check_type_names(item, expected_name)),
        _ => Ok(()),
    }
}
