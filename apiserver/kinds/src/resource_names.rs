//! Validation of resource names and their quantities. Source: `pkg/apis/core/helper/helpers.go`.

use api::names;
use api::quantity::Quantity;
use types::field::{ErrorList, FieldCursor};

use super::common::parse_quantity;

const COMPUTE: [&str; 9] = [
    "cpu",
    "memory",
    "ephemeral-storage",
    "requests.cpu",
    "requests.memory",
    "requests.ephemeral-storage",
    "limits.cpu",
    "limits.memory",
    "limits.ephemeral-storage",
];
const COUNTED: [&str; 9] = [
    "pods",
    "resourcequotas",
    "services",
    "replicationcontrollers",
    "secrets",
    "configmaps",
    "persistentvolumeclaims",
    "services.nodeports",
    "services.loadbalancers",
];
const NOT_STANDARD: &str = "must be a standard resource type or fully qualified";

pub(crate) fn is_huge_page(name: &str) -> bool {
    name.starts_with("hugepages-")
}

/// Whether Kubernetes itself defines the resource.
pub(crate) fn is_native(name: &str) -> bool {
    !name.contains('/') || name.contains("kubernetes.io/")
}

/// An extended resource, such as a device.
pub(crate) fn is_extended(name: &str) -> bool {
    !is_native(name) && !name.starts_with("requests.") && names::qualified_name(&format!("requests.{name}")).is_empty()
}

/// Whether requests may be lower than limits.
pub(crate) fn may_overcommit(name: &str) -> bool {
    is_native(name) && !is_huge_page(name)
}

fn must_be_integer(name: &str) -> bool {
    COUNTED.contains(&name) || is_extended(name)
}

/// Whether an unprefixed name is valid in a quota.
pub(crate) fn is_quota(name: &str) -> bool {
    COMPUTE.contains(&name)
        || COUNTED.contains(&name)
        || name == "requests.storage"
        || is_huge_page(name)
        || name.starts_with("requests.hugepages-")
}

/// Validates a resource name, reporting errors at its entry.
pub(crate) fn name(entry: &FieldCursor<'_>, name: &str, errors: &mut ErrorList) -> bool {
    let faults = names::qualified_name(name);
    let standard = COMPUTE.contains(&name)
        || COUNTED.contains(&name)
        || matches!(name, "storage" | "requests.storage")
        || is_huge_page(name);
    if faults.is_empty() && !name.contains('/') && !standard {
        entry.invalid_as(errors, name, NOT_STANDARD);
        return false;
    }
    let is_valid = faults.is_empty();
    faults
        .into_iter()
        .for_each(|detail| entry.invalid_as(errors, name, detail));
    is_valid
}

/// Validates a container resource name.
pub(crate) fn container(entry: &FieldCursor<'_>, text: &str, errors: &mut ErrorList) {
    name(entry, text, errors);
    if !text.contains('/') {
        if !matches!(text, "cpu" | "memory" | "ephemeral-storage") && !is_huge_page(text) {
            entry.invalid_as(errors, text, "must be a standard resource for containers");
        }
    } else if !is_native(text) && !is_extended(text) {
        entry.invalid_as(errors, text, "doesn't follow extended resource name standard");
    }
}

/// Validates a pod-level resource name.
pub(crate) fn pod(entry: &FieldCursor<'_>, text: &str, errors: &mut ErrorList) {
    if name(entry, text, errors) && !is_pod_level(text) {
        let shown = serde_json::Value::from(text);
        entry
            .with_value(&shown)
            .not_supported(errors, &["cpu", "hugepages-", "memory"]);
    }
}

/// Whether the resource is allowed in pod-level requests and limits.
pub(crate) fn is_pod_level(name: &str) -> bool {
    matches!(name, "cpu" | "memory") || is_huge_page(name)
}

/// Validates a quota resource name.
pub(crate) fn quota(entry: &FieldCursor<'_>, text: &str, errors: &mut ErrorList) {
    name(entry, text, errors);
    if !text.contains('/') && !is_quota(text) {
        entry.invalid_as(errors, text, "must be a standard resource for quota");
    }
}

/// Validates a resource quantity: non-negative, and an integer for countable resources.
pub(crate) fn amount(entry: &FieldCursor<'_>, name: &str, errors: &mut ErrorList) -> Option<Quantity> {
    let amount = parse_quantity(entry.value)?;
    if amount.is_negative() {
        entry.invalid_as(errors, amount.to_string(), "must be greater than or equal to 0");
    }
    if must_be_integer(name) && amount.as_milli() % 1000 != 0 {
        entry.invalid_as(errors, amount.to_string(), "must be an integer");
    }
    Some(amount)
}

/// Validates a map of quantities, checking the names with a function from this module.
pub(crate) fn amounts(
    map: &FieldCursor<'_>,
    check: fn(&FieldCursor<'_>, &str, &mut ErrorList),
    errors: &mut ErrorList,
) {
    for (name, entry) in map.entries() {
        check(&entry, name, errors);
        amount(&entry, name, errors);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resource_names_are_classified() {
        for (name, native, extended, overcommit) in [
            ("cpu", true, false, true),
            ("hugepages-2Mi", true, false, false),
            ("example.com/gpu", false, true, false),
            ("kubernetes.io/batch-cpu", true, false, true),
            ("requests.example.com/gpu", false, false, false),
        ] {
            assert_eq!(
                (is_native(name), is_extended(name), may_overcommit(name)),
                (native, extended, overcommit),
                "{name}"
            );
        }
    }
}
