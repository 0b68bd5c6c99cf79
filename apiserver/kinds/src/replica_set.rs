//! ReplicaSets and ReplicationControllers, which differ in their selector and in their defaults.

use api::At;
use serde_json::{Value, json};
use types::field::{ErrorList, FieldCursor, default, ensure, number};
use types::rules::SimpleStrategy;
use types::table::{self, TableColumn};

use super::common::{containers_and_images, format_labels, format_selector};
use super::pod::defaults;
use super::workload::{self, MORE_THAN_READY, MORE_THAN_REPLICAS};

const COLUMNS: &[TableColumn] = &[
    TableColumn::NAME,
    TableColumn::integer("Desired"),
    TableColumn::integer("Current"),
    TableColumn::integer("Ready"),
    TableColumn::AGE,
    TableColumn::text("Containers").wide(),
    TableColumn::text("Images").wide(),
    TableColumn::text("Selector").wide(),
];

pub(crate) static REPLICA_SET: SimpleStrategy = SimpleStrategy {
    generation: true,
    default: |object| fill(object, false),
    validate: |root, errors| {
        let spec = root.get("spec");
        spec.get("replicas").non_negative(errors);
        spec.get("minReadySeconds").non_negative(errors);
        workload::selector(&spec, "deployment", errors);
        workload::template(&spec.get("template"), &spec.get("selector"), "ReplicaSet", errors);
    },
    validate_update: |root, old, errors| {
        root.get("spec")
            .get("selector")
            .immutable(errors, &old["spec"]["selector"])
    },
    validate_status: status,
    warnings: workload::named_warnings,
    columns: COLUMNS,
    row: |object, now| row(object, now, format_selector(object.at("/spec/selector"))),
    fields: &["status.replicas"],
    ..SimpleStrategy::NONE
};

pub(crate) static REPLICATION_CONTROLLER: SimpleStrategy = SimpleStrategy {
    generation: true,
    default: |object| fill(object, true),
    validate: validate_controller,
    validate_status: status,
    warnings: workload::named_warnings,
    columns: COLUMNS,
    row: |object, now| row(object, now, format_labels(object.at("/spec/selector"))),
    fields: &["status.replicas"],
    orphans: true,
    ..SimpleStrategy::NONE
};

fn row(object: &Value, now: jiff::Timestamp, selector: String) -> Vec<Value> {
    let [names, images] = containers_and_images(object.at("/spec/template/spec"));
    vec![
        table::name(object),
        json!(number(object, "/spec/replicas")),
        json!(number(object, "/status/replicas")),
        json!(number(object, "/status/readyReplicas")),
        table::age(object, now),
        names,
        images,
        json!(selector),
    ]
}

fn fill(object: &mut Value, controller: bool) {
    let labels = object
        .at("/spec/template/metadata/labels")
        .filter(|l| l.as_object().is_some_and(|m| !m.is_empty()))
        .cloned();
    if let Some(labels) = labels.filter(|_| controller) {
        if let Some(spec) = ensure(object, "spec") {
            default(spec, "selector", labels.clone());
        }
        if let Some(metadata) = ensure(object, "metadata") {
            default(metadata, "labels", labels);
        }
    }
    let Some(spec) = ensure(object, "spec") else { return };
    default(spec, "replicas", 1);
    if let Some(pod) = spec.at_mut("/template/spec") {
        defaults::pod_spec(pod);
    }
}

fn validate_controller(root: &FieldCursor<'_>, errors: &mut ErrorList) {
    let spec = root.get("spec");
    spec.get("minReadySeconds").non_negative(errors);
    let selector = spec.get("selector");
    let template = spec.get("template");
    if selector.is_empty() {
        selector.required(errors, "");
    }
    spec.get("replicas").non_negative(errors);
    if !template.exists() {
        return template.required(errors, "");
    }
    // This selector is a plain map: it has to match, but its keys and values are not validated.
    workload::selected(&template, &json!({"matchLabels": selector.value}), errors);
    crate::pod::validate::template(&template, errors);
    workload::runs_forever(&template, "ReplicationController", errors);
}

fn status(root: &FieldCursor<'_>, _old: &Value, errors: &mut ErrorList) {
    workload::counts(
        &root.get("status"),
        &[
            "replicas",
            "fullyLabeledReplicas",
            "readyReplicas",
            "availableReplicas",
            "observedGeneration",
            "terminatingReplicas",
        ],
        &[
            ("fullyLabeledReplicas", "replicas", MORE_THAN_REPLICAS),
            ("readyReplicas", "replicas", MORE_THAN_REPLICAS),
            ("availableReplicas", "replicas", MORE_THAN_REPLICAS),
            ("availableReplicas", "readyReplicas", MORE_THAN_READY),
        ],
        errors,
    );
}
