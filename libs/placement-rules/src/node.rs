//! Matches nodes against pods and volumes, by labels, name and taints.

use std::collections::BTreeMap;

use api::Object;
use api::core::v1::{Node, NodeSelectorRequirement, NodeSelectorTerm, PodSpec, Taint, Toleration};

/// The parts of a node that selectors match on.
#[derive(Clone, Copy, Debug)]
pub struct NodeLabelsRef<'a> {
    pub name: &'a str,
    pub labels: &'a BTreeMap<String, String>,
}

impl<'a> From<&'a Node> for NodeLabelsRef<'a> {
    fn from(node: &'a Node) -> Self {
        let (name, labels) = (node.name(), node.labels());
        Self { name, labels }
    }
}

/// A pod's node selector and required node affinity.
#[derive(Clone, Copy, Debug)]
pub struct RequiredNodeAffinity<'a> {
    selector: Option<&'a BTreeMap<String, String>>,
    terms: Option<&'a [NodeSelectorTerm]>,
}

impl<'a> RequiredNodeAffinity<'a> {
    /// `None` if the pod accepts every node.
    pub fn from_pod_spec(spec: &'a PodSpec) -> Option<Self> {
        let selector = spec.node_selector.as_ref().filter(|selector| !selector.is_empty());
        let affinity = spec
            .affinity
            .as_ref()
            .and_then(|affinity| affinity.node_affinity.as_ref());
        let required = affinity.and_then(|a| a.required_during_scheduling_ignored_during_execution.as_ref());
        let terms = required.map(|required| required.node_selector_terms.as_slice());
        (selector.is_some() || terms.is_some()).then_some(Self { selector, terms })
    }

    /// Whether this node satisfies the pod's requirements.
    pub fn accepts(&self, node: NodeLabelsRef<'_>) -> bool {
        let by_labels = self
            .selector
            .is_none_or(|selector| selector.iter().all(|(key, value)| node.labels.get(key) == Some(value)));
        by_labels && self.terms.is_none_or(|terms| any_matches(terms, node))
    }
}

/// Whether the node's labels and name meet the pod's requirements.
pub fn selects(spec: &PodSpec, node: NodeLabelsRef<'_>) -> bool {
    let by_name = spec
        .node_name
        .as_deref()
        .is_none_or(|name| name.is_empty() || name == node.name);
    by_name && RequiredNodeAffinity::from_pod_spec(spec).is_none_or(|wanted| wanted.accepts(node))
}

/// Whether any term matches. An empty list matches nothing.
pub fn any_matches(terms: &[NodeSelectorTerm], node: NodeLabelsRef<'_>) -> bool {
    terms.iter().any(|term| matches(term, node))
}

/// A term without requirements matches nothing.
pub fn matches(term: &NodeSelectorTerm, node: NodeLabelsRef<'_>) -> bool {
    let expressions = term.match_expressions.as_deref().unwrap_or_default();
    let fields = term.match_fields.as_deref().unwrap_or_default();
    if expressions.is_empty() && fields.is_empty() {
        return false;
    }
    let label = |key: &str| node.labels.get(key).map(String::as_str);
    expressions
        .iter()
        .all(|wanted| meets_requirement(wanted, label(&wanted.key)))
        && fields
            .iter()
            .all(|wanted| wanted.key == "metadata.name" && meets_requirement(wanted, Some(node.name)))
}

fn meets_requirement(wanted: &NodeSelectorRequirement, value: Option<&str>) -> bool {
    let values = wanted.values.iter().flatten().map(String::as_str);
    satisfies(&wanted.operator, values, value)
}

/// Whether a label with this value, or its absence, satisfies an entry of `matchExpressions`.
pub fn satisfies<'a>(operator: &str, values: impl Iterator<Item = &'a str> + Clone, value: Option<&str>) -> bool {
    let listed = |value: &str| values.clone().any(|candidate| candidate == value);
    let ordered = |test: fn(i64, i64) -> bool| {
        let numbers = value
            .and_then(|value| value.parse().ok())
            .zip(values.clone().next().and_then(|limit| limit.parse().ok()));
        numbers.is_some_and(|(value, limit)| test(value, limit))
    };
    match operator {
        "In" => value.is_some_and(listed),
        "NotIn" => !value.is_some_and(listed),
        "Exists" => value.is_some(),
        "DoesNotExist" => value.is_none(),
        "Gt" => ordered(|value, limit| value > limit),
        "Lt" => ordered(|value, limit| value < limit),
        _ => false,
    }
}

/// Whether a toleration tolerates a taint. An empty key matches every key, and an empty effect every effect.
pub fn tolerates(toleration: &Toleration, taint: &Taint) -> bool {
    let (effect, key) = (text(&toleration.effect), text(&toleration.key));
    if (!effect.is_empty() && effect != taint.effect) || (!key.is_empty() && key != taint.key) {
        return false;
    }
    match text(&toleration.operator) {
        "Exists" => true,
        "" | "Equal" => !key.is_empty() && text(&toleration.value) == text(&taint.value),
        _ => false,
    }
}

fn text(field: &Option<String>) -> &str {
    field.as_deref().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use api::core::v1::{Affinity, NodeAffinity, NodeSelector};

    use super::*;

    fn labels() -> BTreeMap<String, String> {
        [("disk", "ssd"), ("cores", "8")]
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .into()
    }

    fn requirement(key: &str, operator: &str, values: &[&str]) -> NodeSelectorRequirement {
        let values = values.iter().map(ToString::to_string).collect();
        NodeSelectorRequirement {
            key: key.into(),
            operator: operator.into(),
            values: Some(values),
        }
    }

    fn requiring(term: NodeSelectorTerm) -> PodSpec {
        let selector = NodeSelector {
            node_selector_terms: vec![term],
        };
        let affinity = NodeAffinity {
            required_during_scheduling_ignored_during_execution: Some(selector),
            ..Default::default()
        };
        PodSpec {
            affinity: Some(Affinity {
                node_affinity: Some(affinity),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[test]
    fn label_requirements_are_evaluated() {
        for (operator, values, label, expected) in [
            ("In", &["a", "b"][..], Some("a"), true),
            ("In", &["a"], None, false),
            ("NotIn", &["a"], Some("b"), true),
            ("NotIn", &["a"], None, true),
            ("NotIn", &["a"], Some("a"), false),
            ("Exists", &[], Some(""), true),
            ("Exists", &[], None, false),
            ("DoesNotExist", &[], None, true),
            ("Gt", &["3"], Some("4"), true),
            ("Gt", &["3"], Some("3"), false),
            ("Lt", &["3"], Some("2"), true),
            ("Lt", &["3"], Some("two"), false),
            ("Lt", &["3"], None, false),
            ("Unknown", &["3"], Some("3"), false),
        ] {
            assert_eq!(
                meets_requirement(&requirement("k", operator, values), label),
                expected,
                "{operator} {values:?} {label:?}"
            );
        }
    }

    #[test]
    fn node_name_selector_and_empty_terms_are_evaluated() {
        let labels = labels();
        let node = NodeLabelsRef {
            name: "n1",
            labels: &labels,
        };
        let named = |name| NodeSelectorTerm {
            match_fields: Some(vec![requirement("metadata.name", "In", &[name])]),
            ..Default::default()
        };
        assert!(selects(&requiring(named("n1")), node));
        assert!(!selects(&requiring(named("n2")), node));
        assert!(!selects(&requiring(NodeSelectorTerm::default()), node));
        let by_label = |value: &str| PodSpec {
            node_selector: Some([("disk".to_owned(), value.to_owned())].into()),
            ..Default::default()
        };
        assert!(selects(&by_label("ssd"), node) && !selects(&by_label("hdd"), node));
        assert!(RequiredNodeAffinity::from_pod_spec(&PodSpec::default()).is_none());
    }

    #[test]
    fn tolerations_match_taints() {
        let text = |text: &str| Some(text.to_owned()).filter(|text| !text.is_empty());
        let taint = Taint {
            key: "team".into(),
            value: Some("blue".into()),
            effect: "NoExecute".into(),
            ..Default::default()
        };
        for (key, operator, value, effect, expected) in [
            ("team", "Equal", "blue", "NoExecute", true),
            ("team", "", "blue", "", true),
            ("team", "Equal", "red", "", false),
            ("team", "Exists", "", "NoSchedule", false),
            ("other", "Exists", "", "", false),
            ("", "Exists", "", "", true),
            ("", "Equal", "blue", "", false),
            ("team", "Unknown", "blue", "", false),
        ] {
            let toleration = Toleration {
                key: text(key),
                operator: text(operator),
                value: text(value),
                effect: text(effect),
                ..Default::default()
            };
            assert_eq!(tolerates(&toleration, &taint), expected, "{toleration:?}");
        }
    }
}
