//! The namespaces from which a Gateway accepts routes or ListenerSets.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};

use api::meta::{LabelSelector, LabelSelectorRequirement};
use api::{Object as _, labels};

use super::ClusterLookups;
use super::objects::{Namespaces, Requirement, Selector};

pub(crate) enum NamespaceFilter {
    All,
    Same,
    None,
    /// With its result for each namespace, because a selector can be large and routes can be many.
    Selector(labels::Selector, RefCell<HashMap<String, bool>>),
}

impl NamespaceFilter {
    pub(crate) fn new(spec: Option<&Namespaces>, default: Self) -> Self {
        let Some(spec) = spec else { return default };
        match spec.from.as_deref() {
            None => default,
            Some("All") => Self::All,
            Some("Same") => Self::Same,
            Some("Selector") => {
                let selector = spec.selector.as_ref().map(to_label_selector).unwrap_or_default();
                labels::Selector::from_label_selector(&selector)
                    .map_or(Self::None, |selector| Self::Selector(selector, RefCell::default()))
            }
            Some(_) => Self::None,
        }
    }

    /// Whether the namespace `other` is allowed, seen from `own`.
    pub(crate) fn allows(&self, own: &str, other: &str, lookups: &ClusterLookups<'_>) -> bool {
        match self {
            Self::All => true,
            Self::Same => own == other,
            Self::None => false,
            Self::Selector(selector, results) => {
                let evaluate = || match (lookups.namespace)(other) {
                    Some(namespace) => selector.matches(namespace.labels()),
                    None => selector.matches(&BTreeMap::new()),
                };
                *results.borrow_mut().entry(other.to_owned()).or_insert_with(evaluate)
            }
        }
    }
}

fn to_label_selector(selector: &Selector) -> LabelSelector {
    let requirement = |one: &Requirement| LabelSelectorRequirement {
        key: one.key.clone(),
        operator: one.operator.clone(),
        values: Some(one.values.clone()),
    };
    LabelSelector {
        match_labels: Some(selector.match_labels.clone()),
        match_expressions: Some(selector.match_expressions.iter().map(requirement).collect()),
    }
}
