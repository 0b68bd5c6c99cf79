//! The rules of one object, shared by all its hosts and listeners.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::sync::Arc;

use crate::match_budget::MatchBudget;
use crate::rules::{MatchInput, PathMatcher, RoutingRule};

/// Lower for rules that are tried first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rank {
    /// The type of path match.
    pub class: u8,
    pub length: Reverse<usize>,
    /// Whether it loses against another rule of the same class and length.
    pub yields: bool,
    /// The numbers of headers and query parameters.
    pub conditions: Reverse<(usize, usize)>,
    /// The position of its route by age.
    pub position: usize,
}

/// Rules in order of rank. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct RuleGroup(Arc<[(Rank, RoutingRule)]>);

/// The groups of one host, oldest first.
pub(crate) type HostRules = Vec<RuleGroup>;

impl RuleGroup {
    pub(crate) fn new(mut rules: Vec<(Rank, RoutingRule)>) -> Self {
        rules.sort_by_key(|(rank, _)| *rank);
        Self(rules.into())
    }

    /// A default backend is alone in its group.
    pub(crate) fn is_default_backend(&self) -> bool {
        self.iter().all(|rule| matches!(rule.terms.paths, PathMatcher::Rest))
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &RoutingRule> {
        self.0.iter().map(|(_, rule)| rule)
    }
}

/// The matching rule with the lowest rank. The earlier group wins a tie.
///
/// `is_allowed` gets the namespace of a group before its rules are tried, so that it cannot spend the budget of a host
/// that it may not serve.
pub(crate) fn best_match<'a>(
    groups: impl IntoIterator<Item = &'a RuleGroup>,
    input: MatchInput<'_>,
    budget: &MatchBudget,
    is_allowed: impl Fn(&str) -> bool,
) -> Option<&'a RoutingRule> {
    let mut best: Option<&(Rank, RoutingRule)> = None;
    for group in groups {
        if group
            .iter()
            .next()
            .is_none_or(|rule| !is_allowed(&rule.action.owner.key.namespace))
        {
            continue;
        }
        let mut better = group
            .0
            .iter()
            .take_while(|(rank, _)| best.is_none_or(|(best, _)| rank < best));
        best = better.find(|(_, rule)| rule.terms.matches(input, budget)).or(best);
        if budget.is_exceeded() {
            return None;
        }
    }
    best.map(|(_, rule)| rule)
}

/// Each rule once, however many hosts share it.
pub(crate) fn distinct_rules<'a>(groups: impl Iterator<Item = &'a RuleGroup>) -> impl Iterator<Item = &'a RoutingRule> {
    let mut seen = HashSet::new();
    groups
        .filter(move |group| seen.insert(group.0.as_ptr()))
        .flat_map(RuleGroup::iter)
}
