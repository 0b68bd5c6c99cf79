//! StatefulSets and the ControllerRevisions they and DaemonSets keep.

use api::At;
use serde_json::{Value, json};
use types::field::{
    ErrorList, FieldCursor, default, default_zero, each, ensure, int_or_percent, list, number, semantically_equal, set,
    text,
};
use types::rules::SimpleStrategy;
use types::strategy::remove;
use types::table::{self, TableColumn};

use super::claim::{self, fill_template};
use super::common::containers_and_images;
use super::pod::{self, defaults};
use super::workload::{self, MORE_THAN_REPLICAS};

const ALL_REVISIONS: &str =
    "spec.revisionHistoryLimit: a negative value retains all historical revisions; a value >= 0 is recommended";

pub(crate) static STATEFUL_SET: SimpleStrategy = SimpleStrategy {
    generation: true,
    default: fill,
    validate: |root, errors| {
        validate(root, errors);
        errors.extend(validate_pod_inputs(root));
    },
    validate_update: |root, old, errors| {
        // Tolerate a template stored before it was validated, so that it can be fixed.
        if !validate_pod_inputs(&FieldCursor::root("", old)).is_empty() {
            let faults = validate_pod_inputs(root);
            errors.retain(|error| !faults.contains(error));
        }
        // These are immutable, so a change is reported as that and nothing else.
        errors.retain(|error| {
            error.field != "spec.serviceName" && !error.field.starts_with("spec.volumeClaimTemplates[")
        });
        validate_update(root, old, errors);
    },
    validate_status: status,
    warnings: |root, old| {
        let mut warnings = workload::template_warnings(root, old);
        let spec = root.get("spec");
        for claim in spec.get("volumeClaimTemplates").items() {
            claim::warn_spec(&claim.get("spec"), &mut warnings);
        }
        if number(spec.value, "/revisionHistoryLimit") < 0 {
            warnings.push(ALL_REVISIONS.into());
        }
        warnings
    },
    name: api::names::dns1123_label,
    columns: &[
        TableColumn::NAME,
        TableColumn::text("Ready"),
        TableColumn::AGE,
        TableColumn::text("Containers").wide(),
        TableColumn::text("Images").wide(),
    ],
    row: |object, now| {
        let [names, images] = containers_and_images(object.at("/spec/template/spec"));
        let ready = format!(
            "{}/{}",
            number(object, "/status/readyReplicas"),
            number(object, "/spec/replicas")
        );
        vec![
            table::name(object),
            json!(ready),
            table::age(object, now),
            names,
            images,
        ]
    },
    ..SimpleStrategy::NONE
};

pub(crate) static CONTROLLER_REVISION: SimpleStrategy = SimpleStrategy {
    validate: |root, errors| root.get("revision").non_negative(errors),
    validate_create: |root, errors| {
        let data = root.get("data");
        if !data.exists() {
            data.required(errors, "data is mandatory");
        } else if !data.value.is_object() {
            data.required(errors, "data must be a valid JSON object");
        }
    },
    validate_update: |root, old, errors| {
        // The data is opaque, so an empty object is not the same as none.
        let data = root.get("data");
        if !semantically_equal(data.value, &old["data"]) || data.exists() == old["data"].is_null() {
            data.invalid_as(errors, data.value.clone(), types::field::IMMUTABLE);
        }
    },
    columns: &[
        TableColumn::NAME,
        TableColumn::text("Controller"),
        TableColumn::text("Revision"),
        TableColumn::AGE,
    ],
    row: |object, now| {
        let owners = types::field::list(object, "/metadata/ownerReferences");
        let owner = owners
            .iter()
            .find(|o| o.get("controller").and_then(Value::as_bool) == Some(true));
        let shown = owner.map_or_else(|| "<none>".to_owned(), controller_name);
        vec![
            table::name(object),
            json!(shown),
            json!(number(object, "/revision")),
            table::age(object, now),
        ]
    },
    ..SimpleStrategy::NONE
};

/// `statefulset.apps/web`
fn controller_name(owner: &Value) -> String {
    let kind = text(owner, "/kind").to_lowercase();
    match text(owner, "/apiVersion").split_once('/') {
        Some((group, _)) => format!("{kind}.{group}/{}", text(owner, "/name")),
        None => format!("{kind}/{}", text(owner, "/name")),
    }
}

fn fill(object: &mut Value) {
    let Some(spec) = ensure(object, "spec") else { return };
    default(spec, "replicas", 1);
    default(spec, "revisionHistoryLimit", 10);
    default_zero(spec, "podManagementPolicy", "OrderedReady");
    if let Some(strategy) = ensure(spec, "updateStrategy") {
        // `rollingUpdate` is defaulted only if the type was unset.
        if text(strategy, "/type").is_empty() {
            default_zero(strategy, "type", "RollingUpdate");
            ensure(strategy, "rollingUpdate");
        }
        if text(strategy, "/type") == "RollingUpdate"
            && let Some(rolling) = strategy.get_mut("rollingUpdate").filter(|rolling| rolling.is_object())
        {
            default(rolling, "partition", 0);
            default(rolling, "maxUnavailable", 1);
        }
    }
    if let Some(policy) = ensure(spec, "persistentVolumeClaimRetentionPolicy") {
        default_zero(policy, "whenDeleted", "Retain");
        default_zero(policy, "whenScaled", "Retain");
    }
    if let Some(pod) = spec.at_mut("/template/spec") {
        defaults::pod_spec(pod);
    }
    for claim in each(spec, "volumeClaimTemplates") {
        default_zero(claim, "apiVersion", "v1");
        default_zero(claim, "kind", "PersistentVolumeClaim");
        fill_template(claim);
    }
}

fn validate(root: &FieldCursor<'_>, errors: &mut ErrorList) {
    let spec = root.get("spec");
    let policy = spec.get("podManagementPolicy");
    let strategy = spec.get("updateStrategy");
    match policy.str() {
        "" => policy.required(errors, ""),
        "OrderedReady" | "Parallel" => {}
        _ => policy.invalid(errors, "must be 'OrderedReady' or 'Parallel'"),
    }
    update_strategy(&strategy, errors);
    let retention = spec.get("persistentVolumeClaimRetentionPolicy");
    for name in ["whenDeleted", "whenScaled"] {
        retention.get(name).one_of_if_set(errors, &["Retain", "Delete"]);
    }
    let ordinals = spec.get("ordinals");
    spec.get("replicas").non_negative(errors);
    spec.get("minReadySeconds").non_negative(errors);
    ordinals.get("start").non_negative(errors);
    workload::selector(&spec, "statefulset", errors);
    let template = spec.get("template");
    let selector = spec.get("selector");
    if workload::is_valid_selector(&selector) {
        workload::selected(&template, selector.value, errors)
    } else {
        selector.invalid(errors, "")
    }
    workload::runs_forever(&template, "StatefulSet", errors);
}

/// Validates what the pods are built from: the service name, the claims, and the template with the claims added as
/// volumes.
fn validate_pod_inputs(root: &FieldCursor<'_>) -> ErrorList {
    let mut errors = ErrorList::new();
    let spec = root.get("spec");
    spec.get("serviceName")
        .check_if_set(&mut errors, api::names::dns1123_label);
    let mut volumes: Vec<Value> = Vec::new();
    let mut claims = std::collections::HashSet::new();
    for template in spec.get("volumeClaimTemplates").items() {
        claim::spec(&template.get("spec"), &mut errors);
        let name = &template.value["metadata"]["name"];
        let name = if name.is_null() { json!("") } else { name.clone() };
        if claims.insert(name.clone()) {
            volumes.push(json!({ "name": name, "persistentVolumeClaim": { "claimName": name } }));
        }
    }
    // The template is validated against the selector, so not without one.
    if !workload::is_valid_selector(&spec.get("selector")) {
        return errors;
    }
    let of_template = list(spec.value, "/template/spec/volumes").iter();
    volumes.extend(of_template.filter(|volume| !claims.contains(&volume["name"])).cloned());
    let mut template = spec.get("template").value.clone();
    if let Some(pod) = ensure(&mut template, "spec").filter(|_| !volumes.is_empty()) {
        set(pod, "volumes", volumes);
    }
    // The controller sets both on each pod.
    if let Some(pod) = template.get_mut("spec") {
        remove(pod, "hostname");
        remove(pod, "subdomain");
    }
    pod::validate::template(&FieldCursor::root("spec.template", &template), &mut errors);
    errors
}

fn update_strategy(strategy: &FieldCursor<'_>, errors: &mut ErrorList) {
    let rolling = strategy.get("rollingUpdate");
    match strategy.get("type").str() {
        "" => strategy.required(errors, ""),
        "OnDelete" if rolling.exists() => rolling.invalid(errors, "only allowed for updateStrategy 'RollingUpdate'"),
        "OnDelete" => {}
        "RollingUpdate" => {
            rolling.get("partition").non_negative(errors);
            let unavailable = rolling.get("maxUnavailable");
            if unavailable.exists() {
                int_or_percent(&unavailable, errors);
                if !workload::is_nonzero(&unavailable) {
                    unavailable.invalid(errors, "cannot be 0");
                }
                workload::at_most_all(&unavailable, errors);
            }
        }
        other => strategy.invalid_as(
            errors,
            json!({"Type": other, "RollingUpdate": null}),
            "must be 'RollingUpdate' or 'OnDelete'",
        ),
    }
}

fn status(root: &FieldCursor<'_>, old: &Value, errors: &mut ErrorList) {
    let status = root.get("status");
    workload::counts(
        &status,
        &[
            "replicas",
            "readyReplicas",
            "currentReplicas",
            "updatedReplicas",
            "availableReplicas",
            "observedGeneration",
            "collisionCount",
        ],
        &[
            ("readyReplicas", "replicas", MORE_THAN_REPLICAS),
            ("currentReplicas", "replicas", MORE_THAN_REPLICAS),
            ("updatedReplicas", "replicas", MORE_THAN_REPLICAS),
            ("availableReplicas", "replicas", MORE_THAN_REPLICAS),
            (
                "availableReplicas",
                "readyReplicas",
                "cannot be greater than status.readyReplicas",
            ),
        ],
        errors,
    );
    workload::collisions(&status, old, errors);
}

fn validate_update(root: &FieldCursor<'_>, old: &Value, errors: &mut ErrorList) {
    let spec = root.get("spec");
    for field in ["selector", "volumeClaimTemplates", "serviceName", "podManagementPolicy"] {
        spec.get(field).immutable(errors, &old["spec"][field]);
    }
}
