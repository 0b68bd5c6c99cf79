//! Where a pod may run: node and pod affinity, spreading, tolerations.

use std::collections::{BTreeMap, BTreeSet};

use api::enums::values;
use api::names;
use serde_json::Value;
use types::field::{ErrorList, FieldCursor, list, text};

use crate::common::label_selector;

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";
const IN_BOTH: &str = "exists in both matchLabelKeys and labelSelector";
const NO_SELECTOR: &str = "must not be specified when labelSelector is not set";
const NOT_POSITIVE: &str = "must be greater than zero";

/// Validates all three kinds of affinity.
pub(crate) fn affinity(affinity: &FieldCursor<'_>, errors: &mut ErrorList) {
    let node = affinity.get("nodeAffinity");
    let required = node.get(REQUIRED);
    if required.exists() {
        node_selector(&required, errors);
    }
    let preferred = node.get(PREFERRED);
    for term in preferred.items() {
        weight(&term.get("weight"), errors);
        node_selector_term(&term.get("preference"), false, errors);
    }
    for name in ["podAffinity", "podAntiAffinity"] {
        let pods = affinity.get(name);
        let required = pods.get(REQUIRED);
        let preferred = pods.get(PREFERRED);
        required.items().for_each(|term| pod_affinity_term(&term, errors));
        for term in preferred.items() {
            weight(&term.get("weight"), errors);
            pod_affinity_term(&term.get("podAffinityTerm"), errors);
        }
    }
}

fn weight(field: &FieldCursor<'_>, errors: &mut ErrorList) {
    if !(1..=100).contains(&field.number()) {
        field.invalid_as(errors, field.number(), "must be in the range 1-100");
    }
}

/// Validates a node selector, which needs at least one term.
pub(crate) fn node_selector(selector: &FieldCursor<'_>, errors: &mut ErrorList) {
    let terms = selector.get("nodeSelectorTerms");
    if terms.is_empty() {
        return terms.required(errors, "must have at least one node selector term");
    }
    terms.items().for_each(|term| node_selector_term(&term, true, errors));
}

/// Validates one node selector term. Preferred terms may have invalid label values, which simply match nothing.
pub(crate) fn node_selector_term(term: &FieldCursor<'_>, check_values: bool, errors: &mut ErrorList) {
    let expressions = term.get("matchExpressions");
    let fields = term.get("matchFields");
    for requirement in expressions.items() {
        node_requirement(&requirement, check_values, errors);
    }
    for requirement in fields.items() {
        node_field_requirement(&requirement, errors);
    }
}

fn node_requirement(requirement: &FieldCursor<'_>, check_values: bool, errors: &mut ErrorList) {
    let key = requirement.get("key");
    let operator = requirement.get("operator");
    let values = requirement.get("values");
    match operator.str() {
        "In" | "NotIn" if values.is_empty() => {
            values.required(errors, "must be specified when `operator` is 'In' or 'NotIn'")
        }
        "Exists" | "DoesNotExist" if !values.is_empty() => values.forbidden(
            errors,
            "may not be specified when `operator` is 'Exists' or 'DoesNotExist'",
        ),
        "Gt" | "Lt" if values.len() != 1 => {
            values.required(errors, "must be specified single value when `operator` is 'Lt' or 'Gt'")
        }
        "In" | "NotIn" | "Exists" | "DoesNotExist" | "Gt" | "Lt" => {}
        other => operator.invalid_as(errors, other, "not a valid selector operator"),
    }
    key.check(errors, names::qualified_name);
    if check_values {
        values.items().for_each(|value| value.check(errors, names::label_value));
    }
}

fn node_field_requirement(requirement: &FieldCursor<'_>, errors: &mut ErrorList) {
    let key = requirement.get("key");
    let operator = requirement.get("operator");
    let values = requirement.get("values");
    match operator.str() {
        "In" | "NotIn" if values.len() != 1 => values.required(
            errors,
            "must be only one value when `operator` is 'In' or 'NotIn' for node field selector",
        ),
        "In" | "NotIn" => {}
        other => operator.invalid_as(errors, other, "not a valid selector operator"),
    }
    if key.str() == "metadata.name" {
        values
            .items()
            .for_each(|value| value.check(errors, names::dns1123_subdomain));
    } else {
        key.invalid_as(errors, key.str(), "not a valid field selector key");
    }
}

fn pod_affinity_term(term: &FieldCursor<'_>, errors: &mut ErrorList) {
    let selector = term.get("labelSelector");
    label_selector(&selector, errors);
    label_selector(&term.get("namespaceSelector"), errors);
    let namespaces = term.get("namespaces");
    let namespace = term.get("namespace");
    for name in namespaces.items() {
        namespace.with_value(name.value).check(errors, names::dns1123_label);
    }
    label_keys(term, &selector, errors);
    let key = term.get("topologyKey");
    if key.is_empty() {
        key.required(errors, "can not be empty");
    }
    key.check(errors, names::qualified_name);
}

/// Validates `matchLabelKeys` and `mismatchLabelKeys`. The server has already merged the former into the selector, so
/// each key appears there once.
fn label_keys(term: &FieldCursor<'_>, selector: &FieldCursor<'_>, errors: &mut ErrorList) {
    let matched = term.get("matchLabelKeys");
    let mismatched = term.get("mismatchLabelKeys");
    for keys in [matched, mismatched] {
        if !keys.is_empty() && !selector.exists() {
            keys.forbidden(errors, NO_SELECTOR);
            continue;
        }
        keys.items().for_each(|key| key.check(errors, names::qualified_name));
    }
    let plain = selector.get("matchLabels");
    let mut seen: BTreeSet<&str> = plain.entries().map(|(key, _)| key).collect();
    let expressions = selector.get("matchExpressions");
    let mut indexes = BTreeMap::new();
    for (index, key) in matched.items().enumerate() {
        indexes.entry(key.str()).or_insert(index);
    }
    for expression in expressions.items() {
        let key = expression.value.get("key").and_then(Value::as_str).unwrap_or_default();
        if let Some(index) = indexes.get(key).filter(|_| seen.contains(key)) {
            errors.push(api::FieldError::invalid(format!("{term}[{index}]"), key, IN_BOTH));
        }
        seen.insert(key);
    }
    let others: BTreeSet<&str> = mismatched.items().map(|key| key.str()).collect();
    for key in matched.items() {
        if others.contains(key.str()) {
            key.invalid(errors, "exists in both matchLabelKeys and mismatchLabelKeys");
        }
    }
}

/// Validates topology spread constraints.
pub(crate) fn spread(constraints: &FieldCursor<'_>, is_pod: bool, errors: &mut ErrorList) {
    let all = list(constraints.value, "").iter();
    let pairs = all.map(|one| (text(one, "/topologyKey"), text(one, "/whenUnsatisfiable")));
    let last: BTreeMap<_, usize> = pairs.zip(0..).collect();
    for (index, constraint) in constraints.items().enumerate() {
        let skew = constraint.get("maxSkew");
        let key = constraint.get("topologyKey");
        let when = constraint.get("whenUnsatisfiable");
        if skew.number() <= 0 {
            skew.invalid_as(errors, skew.number(), NOT_POSITIVE);
        }
        if key.is_empty() {
            key.required(errors, "can not be empty");
        }
        when.one_of(errors, values("TopologySpreadConstraint", "whenUnsatisfiable"));
        if last.get(&(key.str(), when.str())).is_some_and(|last| *last > index) {
            let shown = format!("{{{}, {}}}", key.str(), when.str());
            constraint
                .get("{topologyKey, whenUnsatisfiable}")
                .duplicate_of(errors, shown, "");
        }
        min_domains(&constraint.get("minDomains"), when.str(), errors);
        for policy in ["nodeAffinityPolicy", "nodeTaintsPolicy"] {
            constraint
                .get(policy)
                .one_of_if_set(errors, values("TopologySpreadConstraint", "nodeAffinityPolicy"));
        }
        let selector = constraint.get("labelSelector");
        spread_keys(&constraint.get("matchLabelKeys"), &selector, is_pod, errors);
        label_selector(&selector, errors);
    }
}

fn min_domains(domains: &FieldCursor<'_>, when: &str, errors: &mut ErrorList) {
    if !domains.exists() {
        return;
    }
    if domains.number() <= 0 {
        domains.invalid(errors, NOT_POSITIVE);
    }
    if when != "DoNotSchedule" {
        domains.invalid(
            errors,
            format!("can only use minDomains if whenUnsatisfiable=DoNotSchedule, not {when}"),
        );
    }
}

/// For a pod, the server has already merged each key into the selector.
fn spread_keys(keys: &FieldCursor<'_>, selector: &FieldCursor<'_>, is_pod: bool, errors: &mut ErrorList) {
    if keys.is_empty() {
        return;
    }
    if !selector.exists() {
        keys.forbidden(errors, NO_SELECTOR);
    }
    let plain = selector.get("matchLabels");
    let expressions = selector.get("matchExpressions");
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for expression in expressions.items() {
        *counts.entry(text(expression.value, "/key")).or_default() += 1;
    }
    for key in keys.items() {
        key.check(errors, names::qualified_name);
        let times = usize::from(plain.key(key.str()).exists()) + counts.get(key.str()).unwrap_or(&0);
        if times > usize::from(is_pod) {
            key.invalid(errors, IN_BOTH);
        }
    }
}

pub(crate) fn toleration(toleration: &FieldCursor<'_>, errors: &mut ErrorList) {
    let key = toleration.get("key");
    let operator = toleration.get("operator");
    let value = toleration.get("value");
    let effect = toleration.get("effect");
    key.check_if_set(errors, names::qualified_name);
    if key.is_empty() && operator.str() != "Exists" {
        operator.invalid_as(
            errors,
            operator.str(),
            "operator must be Exists when `key` is empty, which means \"match all values and all keys\"",
        );
    }
    if toleration.get("tolerationSeconds").exists() && effect.str() != "NoExecute" {
        effect.invalid_as(
            errors,
            effect.str(),
            "effect must be 'NoExecute' when `tolerationSeconds` is set",
        );
    }
    match operator.str() {
        "Equal" | "" => {
            let faults = names::label_value(value.str());
            if !faults.is_empty() {
                operator.invalid_as(errors, value.str(), faults.join(";"));
            }
        }
        "Exists" if !value.is_empty() => {
            operator.invalid_as(errors, value.str(), "value must be empty when `operator` is 'Exists'")
        }
        "Exists" => {}
        // Known, but disabled in 1.35.
        "Lt" | "Gt" => operator.not_supported(errors, &["Equal", "Exists", "Lt", "Gt"]),
        _ => operator.not_supported(errors, &["Equal", "Exists"]),
    }
    if !effect.is_empty() {
        taint_effect(&effect, errors);
    }
}

pub(crate) fn taint_effect(effect: &FieldCursor<'_>, errors: &mut ErrorList) {
    effect.one_of(errors, &["NoSchedule", "PreferNoSchedule", "NoExecute"]);
}
