//! Tells event handlers which objects a changed pod may concern. Handlers run in the informer that all namespaces
//! share, so they read only the start of a selector, and leave the exact match to the reconcile.

use std::collections::BTreeMap;

use api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use api::batch::v1::Job;
use api::core::v1::{ReplicationController, Service};
use api::meta::LabelSelector;
use api::policy::v1::PodDisruptionBudget;

const MAX_COMPARED: usize = 8;

type Labels = BTreeMap<String, String>;

/// A selector, or an object that has one.
pub trait Selecting {
    /// True for all labels that match, and for some others if the selector is long.
    fn may_select(&self, labels: &Labels) -> bool;
}

impl Selecting for Labels {
    fn may_select(&self, labels: &Labels) -> bool {
        self.iter()
            .take(MAX_COMPARED)
            .all(|(key, value)| labels.get(key) == Some(value))
    }
}

impl Selecting for LabelSelector {
    fn may_select(&self, labels: &Labels) -> bool {
        if self
            .match_labels
            .as_ref()
            .is_some_and(|required| !required.may_select(labels))
        {
            return false;
        }
        self.match_expressions
            .iter()
            .flatten()
            .take(MAX_COMPARED)
            .all(|expression| {
                let values = expression.values.as_deref().unwrap_or_default();
                let value = labels.get(&expression.key);
                match expression.operator.as_str() {
                    _ if values.len() > MAX_COMPARED => true,
                    "In" => value.is_some_and(|value| values.contains(value)),
                    "NotIn" => value.is_none_or(|value| !values.contains(value)),
                    "Exists" => value.is_some(),
                    _ => value.is_none(),
                }
            })
    }
}

macro_rules! selecting {
    (required: $($required:ty),*; optional: $($optional:ty),*) => {
        $(impl Selecting for $required {
            fn may_select(&self, labels: &Labels) -> bool {
                self.spec.selector.may_select(labels)
            }
        })*
        $(impl Selecting for $optional {
            fn may_select(&self, labels: &Labels) -> bool {
                self.spec.iter().flat_map(|spec| &spec.selector).any(|selector| selector.may_select(labels))
            }
        })*
    };
}

selecting! {
    required: DaemonSet, Deployment, ReplicaSet, StatefulSet;
    optional: Job, PodDisruptionBudget, ReplicationController, Service
}

#[cfg(test)]
mod tests {
    use api::labels::Selector;
    use api::meta::LabelSelectorRequirement;

    use super::*;

    fn selector(operator: &str, values: usize, expressions: usize) -> LabelSelector {
        let expression = LabelSelectorRequirement {
            key: "a".into(),
            operator: operator.into(),
            values: Some((0..values).map(|value| value.to_string()).collect()),
        };
        LabelSelector {
            match_labels: None,
            match_expressions: Some(vec![expression; expressions]),
        }
    }

    #[test]
    fn short_selector_is_exact() {
        for (operator, values) in [("In", 2), ("NotIn", 2), ("Exists", 0), ("DoesNotExist", 0)] {
            let selector = selector(operator, values, 1);
            for (key, value) in [("a", "1"), ("a", "2"), ("b", "1")] {
                let labels = Labels::from([(key.into(), value.into())]);
                let expected = Selector::from_label_selector(&selector).unwrap().matches(&labels);
                assert_eq!(selector.may_select(&labels), expected, "{operator} {labels:?}");
            }
        }
    }

    #[test]
    fn long_selector_matches_at_a_constant_cost() {
        let selector = selector("In", 200, 200);
        let labels = Labels::from([("a".into(), "199".into())]);
        let (is_match, cost) = growth::measure(|| selector.may_select(&labels));
        assert!(is_match && cost.steps < 100, "{cost:?}");
    }
}
