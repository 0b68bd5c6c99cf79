//! Bridges synchronous expressions and asynchronous authorizers: a check without a cached decision aborts the
//! evaluation; the caller obtains the decision and evaluates again. The cost of a check bounds the number of rounds.

use std::collections::HashMap;

/// An authorization check requested by an expression.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct AccessCheck {
    /// The service account (namespace, name) to check instead of the request's user.
    pub service_account: Option<(String, String)>,
    /// The path of a non-resource request.
    pub path: Option<String>,
    /// API group.
    pub group: String,
    /// Plural resource name; empty for a non-resource request.
    pub resource: String,
    pub subresource: String,
    /// Namespace; empty for all.
    pub namespace: String,
    /// Object name; empty for all.
    pub name: String,
    /// Field selector as given.
    pub field_selector: String,
    /// Label selector as given.
    pub label_selector: String,
    pub verb: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AccessDecision {
    pub allowed: bool,
    pub reason: String,
    /// Set if the authorizer could not decide.
    pub error: String,
}

#[derive(Debug, Default)]
pub struct DecisionCache(HashMap<AccessCheck, AccessDecision>);

impl DecisionCache {
    pub fn insert(&mut self, check: AccessCheck, decision: AccessDecision) {
        self.0.insert(check, decision);
    }

    pub(crate) fn get(&self, check: &AccessCheck) -> Option<&AccessDecision> {
        self.0.get(check)
    }
}
