//! Validation of pod updates, including the `ephemeralcontainers` subresource.

use std::collections::HashSet;

use api::FieldError;
use serde_json::{Value, json};
use types::field::{ErrorList, FieldCursor, by_name, each, list, semantically_equal, set};
use types::strategy::restore;

use super::annotations::{self, MIRROR};
use super::containers::no_padding;
use super::{placement, validate};

const UPDATE: &str = "pod updates may not change fields other than `spec.containers[*].image`,`spec.initContainers[*].image`,\
`spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to existing tolerations),`spec.terminationGracePeriodSeconds` \
(allow it to be set to 1 if it was previously negative)";
/// The path of a whole object, as upstream prints it.
pub(super) const WHOLE: &str = "[]";
const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";

/// Validates an update of the pod itself.
pub(crate) fn pod(root: &FieldCursor<'_>, old: &Value, errors: &mut ErrorList) {
    // Most updates change labels or finalizers, which no rule here reads.
    if root.value["spec"] == old["spec"] && root.value["metadata"]["annotations"] == old["metadata"]["annotations"] {
        return;
    }
    validate::pod(root, errors);
    validate_annotations(root, old, errors);
    spec(&root.get("spec"), &old["spec"], errors);
}

fn validate_annotations(root: &FieldCursor<'_>, old: &Value, errors: &mut ErrorList) {
    let metadata = root.get("metadata");
    annotations::update(&metadata.get("annotations"), &old["metadata"]["annotations"], errors);
    // Upstream validates them again, and so reports each error twice.
    annotations::pod(&metadata.get("annotations"), &root.get("spec"), errors);
}

fn spec(new: &FieldCursor<'_>, old: &Value, errors: &mut ErrorList) {
    for name in ["containers", "initContainers"] {
        if new.get(name).len() != list(old, &format!("/{name}")).len() {
            return new
                .get(name)
                .forbidden(errors, "pod updates may not add or remove containers");
        }
        for container in new.get(name).items() {
            container.require(errors, &["image"]);
            no_padding(&container.get("image"), errors);
        }
    }
    if !deadline(&new.get("activeDeadlineSeconds"), &old["activeDeadlineSeconds"], errors) {
        return;
    }
    tolerations(&new.get("tolerations"), list(old, "/tolerations"), errors);
    gates(&new.get("schedulingGates"), list(old, "/schedulingGates"), errors);
    if semantically_equal(new.value, old) {
        return;
    }
    let mut munged = munged(new.value, old);
    if !list(old, "/schedulingGates").is_empty() {
        node_choice(new, &mut munged, old, errors);
    }
    if !semantically_equal(&munged, old) {
        new.forbidden(errors, UPDATE);
    }
}

/// The deadline may be set or lowered. Returns false if validation should stop.
fn deadline(new: &FieldCursor<'_>, old: &Value, errors: &mut ErrorList) -> bool {
    let highest = i64::from(i32::MAX);
    match (new.int(), old.as_i64()) {
        (Some(n), _) if !(0..=highest).contains(&n) => new.in_range(errors, 0, highest),
        (Some(n), Some(o)) if n > o => new.invalid(errors, "must be less than or equal to previous value"),
        (None, Some(_)) => {
            new.invalid_as(errors, "null", "must not update from a positive integer to nil value");
            return true;
        }
        _ => return true,
    }
    false
}

fn tolerations(new: &FieldCursor<'_>, old: &[Value], errors: &mut ErrorList) {
    let bare = |toleration: &Value| {
        let mut bare = toleration.clone();
        if let Some(map) = bare.as_object_mut() {
            map.remove("tolerationSeconds");
        }
        bare
    };
    let now: HashSet<Value> = list(new.value, "").iter().map(bare).collect();
    if !old.iter().all(|t| now.contains(&bare(t))) {
        return new.forbidden(
            errors,
            "existing toleration can not be modified except its tolerationSeconds",
        );
    }
    for toleration in new.items() {
        placement::toleration(&toleration, errors);
    }
}

fn gates(new: &FieldCursor<'_>, old: &[Value], errors: &mut ErrorList) {
    let old: HashSet<&Value> = old.iter().filter_map(|gate| gate.get("name")).collect();
    for gate in new.items() {
        let name = gate.get("name");
        if !old.contains(name.value) {
            let detail = format!(
                "only deletion is allowed, but found new scheduling gate '{}'",
                name.str()
            );
            name.forbidden(errors, &detail);
        }
    }
}

/// The new spec with all mutable fields reset to their old values.
fn munged(new: &Value, old: &Value) -> Value {
    let mut out = new.clone();
    for name in ["containers", "initContainers"] {
        let before = list(old, &format!("/{name}"));
        for (container, was) in each(&mut out, name).zip(before) {
            restore(container, was, "image");
        }
    }
    for field in ["activeDeadlineSeconds", "tolerations", "schedulingGates"] {
        restore(&mut out, old, field);
    }
    let grace = "terminationGracePeriodSeconds";
    if old[grace].as_i64().is_some_and(|n| n < 0) && new[grace] == 1 {
        restore(&mut out, old, grace);
    }
    out
}

/// While a pod is gated, its node selection may be narrowed.
fn node_choice(new: &FieldCursor<'_>, munged: &mut Value, old: &Value, errors: &mut ErrorList) {
    let selector = new.get("nodeSelector");
    let before = old["nodeSelector"].as_object();
    if before.is_some_and(|b| b.iter().any(|(key, value)| selector.value.get(key) != Some(value))) {
        selector.invalid(
            errors,
            "only additions to spec.nodeSelector are allowed (no mutations or deletions)",
        );
    }
    restore(munged, old, "nodeSelector");
    let affinity = new.get("affinity");
    let node = affinity.get("nodeAffinity");
    let was = &old["affinity"]["nodeAffinity"];
    if semantically_equal(node.value, was) {
        return;
    }
    node_terms(&node, was, errors);
    if let Some(kept) = munged.get_mut("affinity") {
        restore(kept, &old["affinity"], "nodeAffinity");
    } else {
        set(munged, "affinity", json!({"nodeAffinity": was}));
    }
}

fn node_terms(node: &FieldCursor<'_>, was: &Value, errors: &mut ErrorList) {
    let required = node.get(REQUIRED);
    let terms = required.get("nodeSelectorTerms");
    let before = list(was, &format!("/{REQUIRED}/nodeSelectorTerms"));
    if !before.is_empty() && before.len() != terms.len() {
        return terms.invalid(
            errors,
            "no additions/deletions to non-empty NodeSelectorTerms list are allowed",
        );
    }
    for (term, was) in terms.items().zip(before) {
        let both = ["matchExpressions", "matchFields"];
        let size = |v: &Value| both.iter().map(|f| list(v, &format!("/{f}")).len()).sum::<usize>();
        let kept = |field: &&str| {
            let pointer = format!("/{field}");
            list(term.value, &pointer).starts_with(list(was, &pointer))
        };
        let from_nothing = size(was) == 0 && size(term.value) > 0;
        if from_nothing || !both.iter().all(kept) {
            term.invalid(errors, "only additions are allowed (no mutations or deletions)");
        }
    }
}

/// Validates an `ephemeralcontainers` update: existing ephemeral containers are immutable.
pub(crate) fn ephemeral(root: &FieldCursor<'_>, old: &Value, errors: &mut ErrorList) {
    if is_mirror(old) {
        return errors.push(FieldError::forbidden(
            WHOLE,
            "static pods do not support ephemeral containers",
        ));
    }
    validate::pod(root, errors);
    validate_annotations(root, old, errors);
    let spec = root.get("spec");
    let new = spec.get("ephemeralContainers");
    let now = by_name(list(new.value, ""));
    for was in list(old, "/spec/ephemeralContainers") {
        let name = was["name"].as_str().unwrap_or_default();
        let fault = match now.get(name) {
            None => "removed",
            Some(c) if !semantically_equal(c, was) => "changed",
            Some(_) => continue,
        };
        new.forbidden(
            errors,
            &format!("existing ephemeral containers {name:?} may not be {fault}\n"),
        );
    }
}

pub(super) fn is_mirror(pod: &Value) -> bool {
    pod["metadata"]["annotations"].get(MIRROR).is_some()
}
