//! Admission policies and their bindings.

use api::At;
use serde_json::{Value, json};
use types::field::{default, each, ensure, list, text};
use types::rules::SimpleStrategy;
use types::table::{self, TableColumn};

use super::validate;

pub(crate) static VALIDATING_POLICY: SimpleStrategy = SimpleStrategy {
    kept_by_status: &["spec", "metadata"],
    generation: true,
    default: |object| policy_defaults(object),
    validate: validate::validating_policy,
    validate_create: super::reserved::validate_name,
    warnings: |root, _| super::reserved::warnings(root),
    columns: &[
        TableColumn::NAME,
        TableColumn::integer("Validations"),
        TableColumn::text("ParamKind"),
        TableColumn::AGE,
    ],
    row: |object, now| policy_row(object, now, "/spec/validations"),
    unconditional_update: false,
    ..SimpleStrategy::NONE
};

pub(crate) static MUTATING_POLICY: SimpleStrategy = SimpleStrategy {
    generation: true,
    default: |object| {
        policy_defaults(object);
        if let Some(spec) = ensure(object, "spec") {
            default(spec, "reinvocationPolicy", "Never");
        }
    },
    validate: validate::mutating_policy,
    validate_create: super::reserved::validate_name,
    warnings: |root, _| super::reserved::warnings(root),
    columns: &[
        TableColumn::NAME,
        TableColumn::integer("Mutations"),
        TableColumn::text("ParamKind"),
        TableColumn::AGE,
    ],
    row: |object, now| policy_row(object, now, "/spec/mutations"),
    unconditional_update: false,
    ..SimpleStrategy::NONE
};

pub(crate) static MUTATING_BINDING: SimpleStrategy = SimpleStrategy {
    validate: validate::mutating_binding,
    ..POLICY_BINDING
};

pub(crate) static POLICY_BINDING: SimpleStrategy = SimpleStrategy {
    generation: true,
    default: binding_defaults,
    validate: validate::validating_binding,
    validate_create: super::reserved::validate_name,
    warnings: |root, _| super::reserved::warnings(root),
    columns: &[
        TableColumn::NAME,
        TableColumn::text("PolicyName"),
        TableColumn::text("ParamRef"),
        TableColumn::AGE,
    ],
    row: |object, now| {
        let parameter = object.at("/spec/paramRef").filter(|p| p.is_object()).map_or_else(
            || "<unset>".to_owned(),
            |p| match (text(p, "/namespace"), text(p, "/name")) {
                (_, "") => p.get("selector").map_or_else(|| "<unset>".to_owned(), selector_text),
                ("", name) => format!("*/{name}"),
                (namespace, name) => format!("{namespace}/{name}"),
            },
        );
        vec![
            table::name(object),
            json!(text(object, "/spec/policyName")),
            json!(parameter),
            table::age(object, now),
        ]
    },
    unconditional_update: false,
    ..SimpleStrategy::NONE
};

fn policy_defaults(object: &mut Value) {
    let Some(spec) = ensure(object, "spec") else { return };
    default(spec, "failurePolicy", "Fail");
    match_defaults(spec, "matchConstraints");
}

fn binding_defaults(object: &mut Value) {
    let Some(spec) = ensure(object, "spec") else { return };
    match_defaults(spec, "matchResources");
    if let Some(param) = spec.get_mut("paramRef").filter(|param| param.is_object()) {
        default(param, "parameterNotFoundAction", "Deny");
    }
}

fn match_defaults(spec: &mut Value, field: &str) {
    let Some(resources) = spec.get_mut(field).filter(|resources| resources.is_object()) else {
        return;
    };
    default(resources, "matchPolicy", "Equivalent");
    default(resources, "namespaceSelector", json!({}));
    default(resources, "objectSelector", json!({}));
    for rules in ["resourceRules", "excludeResourceRules"] {
        for rule in each(resources, rules) {
            default(rule, "scope", "*");
        }
    }
}

/// Formats a label selector as upstream's generated code does.
fn selector_text(selector: &Value) -> String {
    let labels = selector.get("matchLabels").and_then(Value::as_object);
    let labels = labels.into_iter().flatten();
    let labels: String = labels
        .map(|(key, value)| format!("{key}: {},", value.as_str().unwrap_or("")))
        .collect();
    let expressions = list(selector, "/matchExpressions").iter().map(|e| {
        let values: Vec<&str> = list(e, "/values").iter().filter_map(Value::as_str).collect();
        let key = text(e, "/key");
        let operator = text(e, "/operator");
        format!(
            "LabelSelectorRequirement{{Key:{key},Operator:{operator},Values:[{}],}},",
            values.join(" ")
        )
    });
    let expressions: String = expressions.collect();
    format!(
        "&LabelSelector{{MatchLabels:map[string]string{{{labels}}},MatchExpressions:[]LabelSelectorRequirement{{{expressions}}},}}"
    )
}

fn policy_row(object: &Value, now: jiff::Timestamp, counted: &str) -> Vec<Value> {
    let parameter = object.at("/spec/paramKind").filter(|p| p.is_object());
    let shown = parameter.map_or_else(
        || "<unset>".to_owned(),
        |p| format!("{}/{}", text(p, "/apiVersion"), text(p, "/kind")),
    );
    vec![
        table::name(object),
        json!(list(object, counted).len()),
        json!(shown),
        table::age(object, now),
    ]
}
