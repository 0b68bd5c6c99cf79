//! Evaluates admission expressions under a cost budget. Evaluation is synchronous; [`evaluate_with_authorizer`] awaits
//! authorizer decisions and re-evaluates.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::{Rc, Weak};

use cel::{AccessCheck, AccessDecision, DecisionCache, Error, Fuel, Lazy, PER_CALL_LIMIT, Value as Cel};
use kinds::admission::expressions::{CompiledExpression, OptionalVariables};
use registry::admission::AdmissionRequest;
use serde_json::Value;
use types::access::{AuthorizationDecision, Authorizer, RequestAttributes, UserInfo};

use super::error::PolicyError;
use crate::PluginContext;
use crate::scope::namespace;

/// Cost budget for all expressions of a policy, per binding and parameter.
pub(crate) const BUDGET: u64 = 10_000_000;
/// Cost budget for all match conditions of a webhook or policy.
pub(crate) const CONDITIONS_BUDGET: u64 = 2_500_000;
/// Maximum combined expression tree height of nested variable evaluations; bounds stack usage.
const MAX_HEIGHT: usize = 128;

/// The request data available to expressions.
pub(crate) struct EvaluationInput<'a> {
    /// The object, or null.
    pub object: &'a Value,
    /// The old object, or null.
    pub old: &'a Value,
    /// The request without the objects.
    pub about: &'a Value,
    /// The namespace, or null.
    pub namespace: &'a Value,
    /// The parameter, or null.
    pub params: &'a Value,
    check: AccessCheck,
}

impl<'a> EvaluationInput<'a> {
    /// Creates an input without a namespace or parameter.
    pub(crate) fn new(request: &AdmissionRequest<'_>, (object, old): (&'a Value, &'a Value), about: &'a Value) -> Self {
        let a = request.attributes;
        Self {
            object,
            old,
            about,
            namespace: &Value::Null,
            params: &Value::Null,
            check: AccessCheck {
                group: a.group.clone(),
                resource: a.resource.clone(),
                subresource: a.subresource.clone(),
                namespace: namespace(request).to_owned(),
                name: a.name.clone(),
                ..AccessCheck::default()
            },
        }
    }
}

#[derive(Debug)]
pub(crate) enum EvaluationFailure {
    /// Affects only this expression.
    Expression(PolicyError),
    /// The budget is exhausted for all remaining expressions.
    Budget,
    /// An authorizer decision is needed, after which evaluation restarts.
    Undecided(Box<AccessCheck>),
}

/// Evaluates several expressions over one request, sharing the budget, authorizer decisions and variable values.
pub(crate) struct PolicyEvaluation<'a> {
    input: &'a EvaluationInput<'a>,
    shared: Rc<EvaluationState<'a>>,
}

struct EvaluationState<'a> {
    remaining: Cell<u64>,
    decisions: &'a DecisionCache,
    input: &'a EvaluationInput<'a>,
    names: &'a [(String, CompiledExpression)],
    cache: RefCell<HashMap<usize, Result<Cel<'a>, Error>>>,
    height: Cell<usize>,
    this: Weak<EvaluationState<'a>>,
}

impl<'a> PolicyEvaluation<'a> {
    pub(crate) fn new(
        input: &'a EvaluationInput<'a>,
        names: &'a [(String, CompiledExpression)],
        decisions: &'a DecisionCache,
        budget: u64,
    ) -> Self {
        let shared = Rc::new_cyclic(|this| EvaluationState {
            remaining: Cell::new(budget),
            decisions,
            input,
            names,
            cache: RefCell::default(),
            height: Cell::new(0),
            this: this.clone(),
        });
        Self { input, shared }
    }

    /// Evaluates one expression.
    ///
    /// # Errors
    ///
    /// See [`EvaluationFailure`].
    pub(crate) fn run(&self, expression: &'a CompiledExpression) -> Result<Cel<'a>, EvaluationFailure> {
        let program = match &expression.program {
            Ok(program) => program,
            Err(why) => return Err(EvaluationFailure::Expression(PolicyError::compilation(why))),
        };
        let variables = expression
            .uses
            .variables
            .as_ref()
            .map(|_| Cel::Lazy(self.shared.clone() as Rc<dyn Lazy<'a> + 'a>));
        let values = values(&expression.uses, self.input, variables);
        let mut fuel = Fuel::with_decisions(PER_CALL_LIMIT, self.shared.decisions);
        let outcome = program.run(&values, &mut fuel);
        if let Err(Error::Undecided(check)) = outcome {
            return Err(EvaluationFailure::Undecided(check));
        }
        if !self.shared.spend(fuel.cost()) {
            return Err(EvaluationFailure::Budget);
        }
        outcome.map_err(|error| {
            let why = format!("expression '{}' resulted in error: {error}", expression.source);
            EvaluationFailure::Expression(why.into())
        })
    }
}

impl EvaluationState<'_> {
    /// Deducts the cost from the budget; false if the budget is exceeded.
    fn spend(&self, cost: u64) -> bool {
        let left = self.remaining.get().checked_sub(cost);
        self.remaining.set(left.unwrap_or(0));
        left.is_some()
    }
}

impl<'a> Lazy<'a> for EvaluationState<'a> {
    fn field(&self, name: &str, _fuel: &mut Fuel<'_>) -> Result<Option<Cel<'a>>, Error> {
        let Some(index) = self.names.iter().position(|(cached, _)| cached == name) else {
            return Ok(None);
        };
        if let Some(cached) = self.cache.borrow().get(&index) {
            return cached.clone().map(Some);
        }
        let expression = &self.names[index].1;
        let program = match &expression.program {
            Ok(program) => program,
            Err(why) => return Err(Error::value(why.clone())),
        };
        let height = self.height.get() + program.height();
        if height > MAX_HEIGHT {
            return Err(Error::Resources);
        }
        let Some(this) = self.this.upgrade() else {
            return Ok(None);
        };
        let values = values(&expression.uses, self.input, Some(Cel::Lazy(this)));
        let before = self.height.replace(height);
        let mut fuel = Fuel::with_decisions(PER_CALL_LIMIT, self.decisions);
        let outcome = program.run(&values, &mut fuel);
        self.height.set(before);
        let outcome = match outcome {
            Err(error @ Error::Undecided(_)) => return Err(error),
            _ if !self.spend(fuel.cost()) => Err(Error::Cost),
            Err(error @ (Error::Value(_) | Error::NoSuchOverload(_))) => Err(Error::value(format!(
                "composited variable {name:?} fails to evaluate: {error}"
            ))),
            other => other,
        };
        self.cache.borrow_mut().insert(index, outcome.clone());
        outcome.map(Some)
    }
}

/// Re-evaluates until no authorizer decision is missing.
pub(crate) async fn evaluate_with_authorizer<T>(
    cx: &PluginContext,
    request: &AdmissionRequest<'_>,
    evaluate: impl Fn(&DecisionCache) -> Result<T, Box<AccessCheck>>,
) -> T {
    let mut decisions = DecisionCache::default();
    loop {
        match evaluate(&decisions) {
            Ok(outcome) => return outcome,
            Err(check) => {
                let decision = authorize(cx, request.user, &check).await;
                decisions.insert(*check, decision);
            }
        }
    }
}

async fn authorize(cx: &PluginContext, user: &UserInfo, check: &AccessCheck) -> AccessDecision {
    let account = check.service_account.as_ref().map(|(namespace, name)| UserInfo {
        name: format!("system:serviceaccount:{namespace}:{name}"),
        groups: vec![
            "system:serviceaccounts".into(),
            format!("system:serviceaccounts:{namespace}"),
            "system:authenticated".into(),
        ],
        ..UserInfo::default()
    });
    let attributes = RequestAttributes {
        verb: check.verb.clone(),
        is_resource: check.path.is_none(),
        path: check.path.clone().unwrap_or_default(),
        group: check.group.clone(),
        version: if check.path.is_none() {
            "*".into()
        } else {
            String::new()
        },
        resource: check.resource.clone(),
        subresource: check.subresource.clone(),
        namespace: check.namespace.clone(),
        name: check.name.clone(),
        field_selector: check.field_selector.clone(),
        label_selector: check.label_selector.clone(),
    };
    let decision = cx
        .authorizers
        .authorize(account.as_ref().unwrap_or(user), &attributes)
        .await;
    let allowed = decision.is_allowed();
    let (AuthorizationDecision::Allow(reason)
    | AuthorizationDecision::Deny(reason)
    | AuthorizationDecision::NoOpinion(reason)) = decision;
    AccessDecision {
        allowed,
        reason,
        error: String::new(),
    }
}

/// The values of the variables in the order of the environment.
fn values<'a>(uses: &OptionalVariables, input: &EvaluationInput<'a>, variables: Option<Cel<'a>>) -> Vec<Cel<'a>> {
    let mut out: Vec<Cel<'a>> = [input.object, input.old, input.about, input.namespace]
        .into_iter()
        .map(Cel::from_json)
        .collect();
    if uses.params {
        out.push(Cel::from_json(input.params));
    }
    if uses.authorizer {
        out.push(Cel::authorizer());
        out.push(Cel::resource_check(input.check.clone()));
    }
    out.extend(variables);
    out
}
