//! PodDisruptionBudgets, PriorityClasses, RuntimeClasses, Leases, PodTemplates.

use api::At;
use api::enums::values;
use serde_json::{Value, json};
use types::field::{FieldCursor, default, int_or_percent, number, percent, text};
use types::rules::SimpleStrategy;
use types::table::{self, TableColumn};

use super::common::{conditions, int_or_string, label_selector, labels};

pub(crate) static DISRUPTION_BUDGET: SimpleStrategy = SimpleStrategy {
    generation: true,
    name: api::names::path_segment,
    validate: |root, errors| {
        let spec = root.get("spec");
        let least = spec.get("minAvailable");
        let most = spec.get("maxUnavailable");
        if least.exists() && most.exists() {
            spec.invalid(errors, "minAvailable and maxUnavailable cannot be both set");
        }
        for bound in [least, most] {
            int_or_percent(&bound, errors);
            if percent(bound.value).is_some_and(|n| n > 100) {
                bound.invalid(errors, "must not be greater than 100%");
            }
        }
        label_selector(&spec.get("selector"), errors);
        spec.get("unhealthyPodEvictionPolicy")
            .one_of_if_set(errors, values("PodDisruptionBudgetSpec", "unhealthyPodEvictionPolicy"));
    },
    validate_status: |root, _, errors| {
        let status = root.get("status");
        conditions(&status.get("conditions"), errors);
        for count in ["disruptionsAllowed", "currentHealthy", "desiredHealthy", "expectedPods"] {
            status.get(count).non_negative(errors);
        }
    },
    columns: &[
        TableColumn::NAME,
        TableColumn::text("Min Available"),
        TableColumn::text("Max Unavailable"),
        TableColumn::integer("Allowed Disruptions"),
        TableColumn::AGE,
    ],
    row: |object, now| {
        let bound = |pointer: &str| {
            json!(
                object
                    .at(pointer)
                    .filter(|v| !v.is_null())
                    .map_or_else(|| "N/A".to_owned(), int_or_string)
            )
        };
        vec![
            table::name(object),
            bound("/spec/minAvailable"),
            bound("/spec/maxUnavailable"),
            json!(number(object, "/status/disruptionsAllowed")),
            table::age(object, now),
        ]
    },
    unconditional_update: false,
    ..SimpleStrategy::NONE
};

/// Higher values are reserved for system priority classes.
const HIGHEST_USER_PRIORITY: i64 = 1_000_000_000;
const SYSTEM_CLASSES: [(&str, i64); 2] = [
    ("system-cluster-critical", 2_000_000_000),
    ("system-node-critical", 2_000_001_000),
];

pub(crate) static PRIORITY_CLASS: SimpleStrategy = SimpleStrategy {
    generation: true,
    default: |object| default(object, "preemptionPolicy", "PreemptLowerPriority"),
    validate: |root, errors| {
        let metadata = root.get("metadata");
        let name = metadata.get("name");
        let value = root.get("value");
        if name.str().starts_with("system-") {
            if let Some(fault) = system_class_error(root) {
                name.forbidden(
                    errors,
                    &format!(
                        "priority class names with 'system-' prefix are reserved for system use only. error: {fault}"
                    ),
                );
            }
        } else if value.number() > HIGHEST_USER_PRIORITY {
            value.forbidden(
                errors,
                &format!("maximum allowed value of a user defined priority is {HIGHEST_USER_PRIORITY}"),
            );
        }
        root.get("preemptionPolicy")
            .one_of(errors, &["PreemptLowerPriority", "Never"]);
    },
    validate_update: |root, old, errors| {
        // An update is only compared with the old object; nothing else is validated.
        errors.clear();
        if root.get("value").number() != number(old, "/value") {
            root.get("value").forbidden(errors, "may not be changed in an update.");
        }
        root.get("preemptionPolicy").immutable(errors, &old["preemptionPolicy"]);
    },
    columns: &[
        TableColumn::NAME,
        TableColumn::integer("Value"),
        TableColumn {
            kind: "boolean",
            ..TableColumn::text("Global-Default")
        },
        TableColumn::AGE,
        TableColumn::text("PreemptionPolicy"),
    ],
    row: |object, now| {
        vec![
            table::name(object),
            json!(number(object, "/value")),
            json!(object.get("globalDefault").and_then(Value::as_bool).unwrap_or(false)),
            table::age(object, now),
            json!(text(object, "/preemptionPolicy")),
        ]
    },
    ..SimpleStrategy::NONE
};

pub(crate) static RUNTIME_CLASS: SimpleStrategy = SimpleStrategy {
    create_on_update: true,
    validate: |root, errors| {
        root.get("handler").required_check(errors, api::names::dns1123_label);
        let overhead = FieldCursor::root("overhead", &root.value["overhead"]["podFixed"]);
        super::pod::resources::overhead(&overhead, errors);
        let scheduling = root.get("scheduling");
        labels(&scheduling.get("nodeSelector"), errors);
        let tolerations = scheduling.get("tolerations");
        for toleration in tolerations.items() {
            super::pod::placement::toleration(&toleration, errors);
        }
        tolerations.no_duplicates(errors, "");
    },
    validate_update: |root, old, errors| root.get("handler").immutable(errors, &old["handler"]),
    columns: &[TableColumn::NAME, TableColumn::text("Handler"), TableColumn::AGE],
    row: |object, now| {
        vec![
            table::name(object),
            json!(text(object, "/handler")),
            table::age(object, now),
        ]
    },
    unconditional_update: false,
    ..SimpleStrategy::NONE
};

pub(crate) static LEASE: SimpleStrategy = SimpleStrategy {
    create_on_update: true,
    validate: |root, errors| {
        let spec = root.get("spec");
        let seconds = spec.get("leaseDurationSeconds");
        if seconds.exists() && seconds.number() <= 0 {
            seconds.invalid(errors, "must be greater than 0");
        }
        spec.get("leaseTransitions").non_negative(errors);
    },
    columns: &[TableColumn::NAME, TableColumn::text("Holder"), TableColumn::AGE],
    row: |object, now| {
        vec![
            table::name(object),
            json!(text(object, "/spec/holderIdentity")),
            table::age(object, now),
        ]
    },
    unconditional_update: false,
    ..SimpleStrategy::NONE
};

pub(crate) static POD_TEMPLATE: SimpleStrategy = SimpleStrategy {
    generation: true,
    default: |object| {
        if let Some(spec) = object.at_mut("/template/spec") {
            super::pod::defaults::pod_spec(spec);
        }
    },
    validate: |root, errors| super::pod::validate::template(&root.get("template"), errors),
    warnings: |root, old| super::workload::warn(root, &root.get("template"), old),
    columns: &[
        TableColumn::NAME,
        TableColumn::text("Containers"),
        TableColumn::text("Images"),
        TableColumn::text("Pod Labels"),
    ],
    row: |object, _| {
        let [names, images] = super::common::containers_and_images(object.at("/template/spec"));
        vec![
            table::name(object),
            names,
            images,
            json!(super::common::format_labels(object.at("/template/metadata/labels"))),
        ]
    },
    ..SimpleStrategy::NONE
};

/// Why a `system-` class is not a valid system class.
fn system_class_error(class: &FieldCursor<'_>) -> Option<String> {
    let name = text(class.value, "/metadata/name");
    let Some((_, value)) = SYSTEM_CLASSES.iter().find(|(candidate, _)| *candidate == name) else {
        return Some(format!("{name} is not a known system priority class"));
    };
    if class.get("value").number() != *value {
        return Some(format!("value of {name} PriorityClass must be {value}"));
    }
    class
        .get("globalDefault")
        .bool()
        .then(|| format!("globalDefault of {name} PriorityClass must be false"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use types::field::ErrorList;

    fn check(rules: &SimpleStrategy, mut object: Value) -> Vec<String> {
        (rules.default)(&mut object);
        let mut errors = ErrorList::new();
        (rules.validate)(&FieldCursor::root("", &object), &mut errors);
        errors.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn validation_errors() {
        for (rules, object, expected) in [
            (
                &DISRUPTION_BUDGET,
                json!({"spec": {"minAvailable": "101%", "unhealthyPodEvictionPolicy": "x"}}),
                vec![
                    "spec.minAvailable: Invalid value: \"101%\": must not be greater than 100%",
                    "spec.unhealthyPodEvictionPolicy: Unsupported value: \"x\": supported values: \"AlwaysAllow\", \"IfHealthyBudget\"",
                ],
            ),
            (
                &PRIORITY_CLASS,
                json!({"metadata": {"name": "system-mine"}}),
                vec![
                    "metadata.name: Forbidden: priority class names with 'system-' prefix are reserved for system use only. error: system-mine is not a known system priority class",
                ],
            ),
            (
                &PRIORITY_CLASS,
                json!({"metadata": {"name": "system-node-critical"}, "value": 2_000_001_000}),
                vec![],
            ),
            (
                &RUNTIME_CLASS,
                json!({"handler": "runc", "overhead": {"podFixed": {"cpu": "-1"}}}),
                vec!["overhead.limits[cpu]: Invalid value: \"-1\": must be greater than or equal to 0"],
            ),
            (
                &LEASE,
                json!({"spec": {"leaseDurationSeconds": 0, "preferredHolder": "a"}}),
                vec!["spec.leaseDurationSeconds: Invalid value: 0: must be greater than 0"],
            ),
        ] {
            assert_eq!(check(rules, object), expected);
        }
    }

    #[test]
    fn runtime_class_update_is_fully_validated() {
        let class = |effect: &str, handler: &str| json!({"handler": handler, "scheduling": {"tolerations": [{"key": "k", "operator": "Exists", "effect": effect}]}});
        let changed = |new: Value| {
            let mut errors = ErrorList::new();
            let root = FieldCursor::root("", &new);
            (RUNTIME_CLASS.validate)(&root, &mut errors);
            (RUNTIME_CLASS.validate_update)(&root, &class("NoSchedule", "runc"), &mut errors);
            errors.iter().map(|error| error.field.clone()).collect::<Vec<_>>()
        };
        assert_eq!(changed(class("NoExecute", "runc")), Vec::<String>::new());
        assert_eq!(changed(class("Bogus", "runc")), ["scheduling.tolerations[0].effect"]);
        assert_eq!(changed(class("NoSchedule", "kata")), ["handler"]);
    }
}
