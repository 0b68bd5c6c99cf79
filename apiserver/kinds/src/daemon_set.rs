//! DaemonSets.

use api::At;
use serde_json::{Value, json};
use types::field::{ErrorList, FieldCursor, default, default_zero, ensure, int_or_percent, number, set, text};
use types::rules::SimpleStrategy;
use types::table::{self, TableColumn};

use super::common::{containers_and_images, format_labels, format_selector, label_selector};
use super::pod::{self, defaults};
use super::workload;

pub(crate) static DAEMON_SET: SimpleStrategy = SimpleStrategy {
    generation: true,
    default: set_defaults,
    prepare_create: |object| set_template_generation(object, template_generation(object).max(1)),
    prepare_update: |new, old| {
        let before = template_generation(old).max(1);
        let changed = new["spec"]["template"] != old["spec"]["template"];
        set_template_generation(new, before + i64::from(changed));
    },
    validate,
    validate_update: |root, old, errors| {
        root.get("spec")
            .get("selector")
            .immutable(errors, &old["spec"]["selector"])
    },
    validate_status: status,
    warnings: workload::template_warnings,
    columns: &[
        TableColumn::NAME,
        TableColumn::integer("Desired"),
        TableColumn::integer("Current"),
        TableColumn::integer("Ready"),
        TableColumn::integer("Up-to-date"),
        TableColumn::integer("Available"),
        TableColumn::text("Node Selector"),
        TableColumn::AGE,
        TableColumn::text("Containers").wide(),
        TableColumn::text("Images").wide(),
        TableColumn::text("Selector").wide(),
    ],
    row: |object, now| {
        let [names, images] = containers_and_images(object.at("/spec/template/spec"));
        let status = |field: &str| json!(number(object, &format!("/status/{field}")));
        vec![
            table::name(object),
            status("desiredNumberScheduled"),
            status("currentNumberScheduled"),
            status("numberReady"),
            status("updatedNumberScheduled"),
            status("numberAvailable"),
            json!(format_labels(object.at("/spec/template/spec/nodeSelector"))),
            table::age(object, now),
            names,
            images,
            json!(format_selector(object.at("/spec/selector"))),
        ]
    },
    ..SimpleStrategy::NONE
};

fn set_defaults(object: &mut Value) {
    // As upstream: defaulting to 0 makes the client the field's manager.
    if let Some(notes) = ensure(object, "metadata").and_then(|metadata| ensure(metadata, "annotations")) {
        default(notes, TEMPLATE_GENERATION, "0");
    }
    let Some(spec) = ensure(object, "spec") else { return };
    default(spec, "revisionHistoryLimit", 10);
    if let Some(strategy) = ensure(spec, "updateStrategy") {
        default_zero(strategy, "type", "RollingUpdate");
        if text(strategy, "/type") == "RollingUpdate"
            && let Some(rolling) = ensure(strategy, "rollingUpdate")
        {
            default(rolling, "maxUnavailable", 1);
            default(rolling, "maxSurge", 0);
        } else if let Some(rolling) = strategy.get_mut("rollingUpdate") {
            default(rolling, "maxUnavailable", 0);
            default(rolling, "maxSurge", 0);
        }
    }
    if let Some(pod) = spec.at_mut("/template/spec") {
        defaults::pod_spec(pod);
    }
}

/// Counts the templates that a DaemonSet has had. Formerly a field; in `apps/v1` it is an annotation that only the
/// server sets.
const TEMPLATE_GENERATION: &str = "deprecated.daemonset.template.generation";

fn template_generation(object: &Value) -> i64 {
    let count = object["metadata"]["annotations"][TEMPLATE_GENERATION].as_str();
    count.and_then(|count| count.parse().ok()).unwrap_or(0)
}

fn set_template_generation(object: &mut Value, count: i64) {
    if let Some(notes) = ensure(object, "metadata").and_then(|metadata| ensure(metadata, "annotations")) {
        set(notes, TEMPLATE_GENERATION, count.to_string());
    }
}

fn validate(root: &FieldCursor<'_>, errors: &mut ErrorList) {
    let spec = root.get("spec");
    let selector = spec.get("selector");
    let template = spec.get("template");
    label_selector(&selector, errors);
    if workload::is_valid_selector(&selector) {
        workload::selected(&template, selector.value, errors);
    }
    workload::not_empty(&selector, "daemonset", errors);
    pod::validate::template(&template, errors);
    workload::runs_forever(&template, "DaemonSet", errors);
    spec.get("minReadySeconds").non_negative(errors);
    strategy(&spec.get("updateStrategy"), errors);
    spec.get("revisionHistoryLimit").non_negative(errors);
}

fn strategy(strategy: &FieldCursor<'_>, errors: &mut ErrorList) {
    let rolling = strategy.get("rollingUpdate");
    match strategy.get("type").str() {
        "OnDelete" => {}
        "RollingUpdate" if !rolling.exists() => rolling.required(errors, ""),
        "RollingUpdate" => {
            let unavailable = rolling.get("maxUnavailable");
            let surge = rolling.get("maxSurge");
            int_or_percent(&unavailable, errors);
            int_or_percent(&surge, errors);
            workload::at_most_all(&unavailable, errors);
            workload::at_most_all(&surge, errors);
            match (workload::is_nonzero(&unavailable), workload::is_nonzero(&surge)) {
                (true, true) => surge.invalid(errors, "may not be set when maxUnavailable is non-zero"),
                (false, false) => unavailable.required(errors, "cannot be 0 when maxSurge is 0"),
                _ => {}
            }
        }
        other => {
            let shown = json!({"Type": other, "RollingUpdate": null});
            strategy
                .with_value(&shown)
                .not_supported(errors, &["RollingUpdate", "OnDelete"]);
        }
    }
}

fn status(root: &FieldCursor<'_>, old: &Value, errors: &mut ErrorList) {
    let status = root.get("status");
    let counts = [
        "currentNumberScheduled",
        "numberMisscheduled",
        "desiredNumberScheduled",
        "numberReady",
        "observedGeneration",
        "updatedNumberScheduled",
        "numberAvailable",
        "numberUnavailable",
        "collisionCount",
    ];
    workload::counts(&status, &counts, &[], errors);
    workload::collisions(&status, old, errors);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn surge_and_unavailability_are_mutually_exclusive() {
        for (rolling, want) in [
            (json!({"maxUnavailable": 1, "maxSurge": 0}), None),
            (
                json!({"maxUnavailable": 1, "maxSurge": "10%"}),
                Some(
                    "s.rollingUpdate.maxSurge: Invalid value: \"10%\": may not be set when maxUnavailable is non-zero",
                ),
            ),
            (
                json!({"maxUnavailable": 0, "maxSurge": 0}),
                Some("s.rollingUpdate.maxUnavailable: Required value: cannot be 0 when maxSurge is 0"),
            ),
            (
                json!({"maxUnavailable": "101%"}),
                Some("s.rollingUpdate.maxUnavailable: Invalid value: \"101%\": must not be greater than 100%"),
            ),
        ] {
            let value = json!({"type": "RollingUpdate", "rollingUpdate": rolling});
            let mut errors = ErrorList::new();
            strategy(&FieldCursor::root("s", &value), &mut errors);
            assert_eq!(errors.first().map(ToString::to_string).as_deref(), want);
        }
    }
}
