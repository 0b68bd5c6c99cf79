//! PersistentVolumeClaims, and their templates in pods and StatefulSets.

use api::At;
use api::enums::values;
use api::names;
use serde_json::{Value, json};
use types::field::{ErrorList, FieldCursor, IMMUTABLE, default, ensure, semantically_equal, set, text};
use types::rules::{InitialStatus, SimpleStrategy};
use types::strategy::{remove, restore};
use types::table::{self, TableColumn};

use super::common::{label_selector, labels, parse_quantity};
use super::pod::annotations;
use super::resource_names;
use super::volume::{access_modes, amount, default_phase, phase, short_modes, storage_class, unset};

/// The deprecated storage class annotation.
pub(crate) const CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";
pub(crate) const CLASS_ANNOTATION_WARNING: &str = "deprecated since v1.8; use \"storageClassName\" attribute instead";
const UPDATE: &str =
    "spec is immutable after creation except resources.requests and volumeAttributesClassName for bound claims";
const RESIZE_STATES: &[&str] = &[
    "ControllerResizeInProgress",
    "ControllerResizeInfeasible",
    "NodeResizeInProgress",
    "NodeResizeInfeasible",
    "NodeResizePending",
];

pub(crate) static CLAIM: SimpleStrategy = SimpleStrategy {
    default: |object| {
        default_phase(object);
        if let Some(spec) = ensure(object, "spec") {
            fill_spec(spec);
        }
    },
    validate: |root, errors| spec(&root.get("spec"), errors),
    validate_update: update,
    validate_status: status,
    warnings: |root, _| {
        let mut warnings = Vec::new();
        let metadata = root.get("metadata");
        let spec = root.get("spec");
        let annotations = metadata.get("annotations");
        let class = annotations.key(CLASS_ANNOTATION);
        if class.exists() {
            warnings.push(format!("{class}: {CLASS_ANNOTATION_WARNING}"));
        }
        warn_spec(&spec, &mut warnings);
        warnings
    },
    columns: &[
        TableColumn::NAME,
        TableColumn::text("Status"),
        TableColumn::text("Volume"),
        TableColumn::text("Capacity"),
        TableColumn::text("Access Modes"),
        TableColumn::text("StorageClass"),
        TableColumn::text("VolumeAttributesClass"),
        TableColumn::AGE,
        TableColumn::text("VolumeMode").wide(),
    ],
    row: |object, now| {
        let bound = !text(object, "/spec/volumeName").is_empty();
        let (capacity, modes) = if bound {
            (
                amount(object, "/status/capacity/storage"),
                short_modes(object.at("/status/accessModes")),
            )
        } else {
            ("", String::new())
        };
        vec![
            table::name(object),
            json!(phase(object)),
            json!(text(object, "/spec/volumeName")),
            json!(capacity),
            json!(modes),
            json!(storage_class(object)),
            json!(unset(text(object, "/spec/volumeAttributesClassName"))),
            table::age(object, now),
            json!(unset(text(object, "/spec/volumeMode"))),
        ]
    },
    new_status: InitialStatus::Phase("Pending"),
    ..SimpleStrategy::NONE
};

/// Defaults a PVC spec. `dataSource` and `dataSourceRef` mirror each other. Cross-namespace sources are disabled in
/// 1.35, and a `dataSource` alone is dropped unless it names a PVC or snapshot.
pub(crate) fn fill_spec(spec: &mut Value) {
    if !spec.is_object() {
        return;
    }
    default(spec, "volumeMode", "Filesystem");
    let resources = ensure(spec, "resources").and_then(|r| r.get_mut("requests"));
    if let Some(requests) = resources {
        super::pod::defaults::round_up(requests);
    }
    if !text(spec, "/dataSourceRef/namespace").is_empty() {
        remove(spec, "dataSourceRef");
    }
    let kind = (text(spec, "/dataSource/apiGroup"), text(spec, "/dataSource/kind"));
    let is_supported = [
        ("", "PersistentVolumeClaim"),
        ("snapshot.storage.k8s.io", "VolumeSnapshot"),
    ]
    .contains(&kind);
    if !is_supported && spec.get("dataSourceRef").is_none() {
        remove(spec, "dataSource");
    }
    match (spec.get("dataSource").cloned(), spec.get("dataSourceRef").cloned()) {
        (Some(source), None) => set(spec, "dataSourceRef", source),
        (None, Some(source)) => set(spec, "dataSource", source),
        _ => {}
    }
}

/// Defaults a StatefulSet's claim template, including the initial phase.
pub(crate) fn fill_template(claim: &mut Value) {
    default_phase(claim);
    if let Some(spec) = ensure(claim, "spec") {
        default(spec, "volumeMode", "Filesystem");
        ensure(spec, "resources");
    }
}

/// Defaults the claim template of an ephemeral volume.
pub(crate) fn fill_ephemeral(volume: &mut Value) {
    if let Some(spec) = volume.at_mut("/ephemeral/volumeClaimTemplate/spec") {
        default(spec, "volumeMode", "Filesystem");
        ensure(spec, "resources");
    }
}

/// Validates the claim template of an ephemeral volume.
pub(crate) fn template(template: &FieldCursor<'_>, errors: &mut ErrorList) {
    template_metadata(&template.get("metadata"), errors);
    spec(&template.get("spec"), errors);
}

/// Template metadata may have only labels and annotations.
pub(crate) fn template_metadata(metadata: &FieldCursor<'_>, errors: &mut ErrorList) {
    annotations::keys(&metadata.get("annotations"), errors);
    labels(&metadata.get("labels"), errors);
    for (name, entry) in metadata.entries() {
        if !matches!(name, "annotations" | "labels") && !entry.is_empty() {
            // Upstream derives the path from the Go field name.
            let name = if name == "uid" { "uID" } else { name };
            metadata.get(name).forbidden(errors, "cannot be set");
        }
    }
}

/// Validates a PVC spec.
pub(crate) fn spec(spec: &FieldCursor<'_>, errors: &mut ErrorList) {
    if spec.get("accessModes").is_empty() {
        spec.get("accessModes")
            .required(errors, "at least 1 access mode is required");
    }
    label_selector(&spec.get("selector"), errors);
    access_modes(spec, errors);
    storage(spec, errors);
    spec.get("storageClassName")
        .check_if_set(errors, names::dns1123_subdomain);
    spec.get("volumeMode")
        .one_of_if_set(errors, values("PersistentVolumeClaimSpec", "volumeMode"));
    data_sources(spec, errors);
    spec.get("volumeAttributesClassName")
        .check_if_set(errors, names::dns1123_subdomain);
}

/// Upstream's error path omits `requests`.
fn storage(spec: &FieldCursor<'_>, errors: &mut ErrorList) {
    let resources = spec.get("resources");
    let requests = resources.get("requests");
    let entry = resources.key("storage").with_value(requests.key("storage").value);
    match parse_quantity(entry.value) {
        None => entry.required(errors, ""),
        Some(amount) if amount.is_negative() || amount.is_zero() => {
            entry.invalid_as(errors, amount.to_string(), "must be greater than zero")
        }
        Some(_) => {}
    }
}

fn data_sources(spec: &FieldCursor<'_>, errors: &mut ErrorList) {
    let source = spec.get("dataSource");
    let reference = spec.get("dataSourceRef");
    for field in [source, reference].into_iter().filter(FieldCursor::exists) {
        field.require(errors, &["name", "kind"]);
        let group = field.get("apiGroup");
        let kind = field.get("kind");
        if group.is_empty() && kind.str() != "PersistentVolumeClaim" {
            field.invalid_as(
                errors,
                kind.str(),
                "must be 'PersistentVolumeClaim' when referencing the default apiGroup",
            );
        }
        group.check_if_set(errors, names::dns1123_subdomain);
        field.get("namespace").check_if_set(errors, names::dns1123_label);
    }
    if !source.exists() || !reference.exists() {
        return;
    }
    let shown = json!({});
    if !reference.get("namespace").is_empty() {
        spec.invalid_as(
            errors,
            shown,
            "may not be specified when dataSourceRef.namespace is specified",
        );
    } else if ["apiGroup", "kind", "name"]
        .iter()
        .any(|name| source.get(name).value != reference.get(name).value)
    {
        spec.invalid_as(errors, shown, "must match dataSourceRef");
    }
}

fn update(root: &FieldCursor<'_>, old: &Value, errors: &mut ErrorList) {
    let spec = root.get("spec");
    let before = &old["spec"];
    let mut kept = spec.value.clone();
    let mut was = before.clone();
    if text(before, "/volumeName").is_empty() {
        restore(&mut was, &kept, "volumeName");
    }
    class_name(root, old, &mut kept, errors);
    let bound = text(root.value, "/status/phase") == "Bound";
    if bound {
        if let Some(requests) = kept.at_mut("/resources/requests") {
            restore(requests, &before["resources"]["requests"], "storage");
        }
        restore(&mut kept, before, "volumeAttributesClassName");
    }
    if !semantically_equal(&kept, &was) {
        spec.forbidden(errors, UPDATE);
    }
    let size = |claim: &Value| parse_quantity(&claim["spec"]["resources"]["requests"]["storage"]);
    let shrinks = size(root.value) < size(old);
    if shrinks && size(root.value) <= parse_quantity(&old["status"]["capacity"]["storage"]) {
        errors.push(api::FieldError::forbidden(
            "spec.resources.requests.storage",
            "field can not be less than status.capacity",
        ));
    }
    FieldCursor::root("volumeMode", spec.get("volumeMode").value).immutable(errors, &before["volumeMode"]);
    let class = spec.get("volumeAttributesClassName");
    let was = &before["volumeAttributesClassName"];
    // Until a class has been applied, removing it cancels the modification.
    let is_applied = !old["status"]["currentVolumeAttributesClassName"].is_null();
    if is_applied && !was.is_null() && class.value != was && class.is_empty() {
        let new = if class.exists() { "empty string" } else { "nil" };
        let detail = format!("update to {new} is forbidden when status.currentVolumeAttributesClassName is not nil");
        class.forbidden(errors, &detail);
    }
}

/// `storageClassName` may be set if it was unset, but must match the annotation if there is one.
fn class_name(root: &FieldCursor<'_>, old: &Value, kept: &mut Value, errors: &mut ErrorList) {
    let annotation = |claim: &Value| claim["metadata"]["annotations"].get(CLASS_ANNOTATION).cloned();
    let was = annotation(old);
    let is = annotation(root.value);
    let before = &old["spec"]["storageClassName"];
    let now = &root.value["spec"]["storageClassName"];
    let upgraded = before.is_null() && was.as_ref() == Some(now) && (is.is_none() || is == was);
    if !upgraded && was != is {
        let path = format!("metadata.annotations.{CLASS_ANNOTATION}");
        errors.push(api::FieldError::invalid(path, is.unwrap_or_default(), IMMUTABLE));
    }
    if before.is_null() && !now.is_null() && was.is_none_or(|was| was == *now) {
        restore(kept, &old["spec"], "storageClassName");
    }
}

fn status(root: &FieldCursor<'_>, _old: &Value, errors: &mut ErrorList) {
    let status = root.get("status");
    for (_, amount) in status.get("capacity").entries() {
        if let Some(amount_read) = parse_quantity(amount.value).filter(|q| q.as_i64() < 0) {
            amount.invalid_as(errors, amount_read.as_i64(), "must be a valid resource quantity");
        }
    }
    let states = status.get("allocatedResourceStatuses");
    for (name, state) in states.entries() {
        resource_key(&states, name, errors);
        if !RESIZE_STATES.contains(&state.str()) {
            let name = json!(name);
            states.with_value(&name).not_supported(errors, RESIZE_STATES);
        }
    }
    let allocated = status.get("allocatedResources");
    for (name, amount) in allocated.entries() {
        if resource_key(&allocated, name, errors) {
            resource_names::amount(&amount, "storage", errors);
        }
    }
}

/// Must be `storage` or an extended resource.
fn resource_key(cursor: &FieldCursor<'_>, name: &str, errors: &mut ErrorList) -> bool {
    let shown = json!(name);
    let cursor = cursor.with_value(&shown);
    let before = errors.len();
    cursor.check(errors, names::qualified_name);
    if errors.len() == before && resource_names::is_native(name) && name != "storage" {
        cursor.not_supported(errors, &["storage"]);
    }
    errors.len() == before
}

/// Collects warnings for a PVC spec.
pub(crate) fn warn_spec(spec: &FieldCursor<'_>, warnings: &mut Vec<String>) {
    let resources = spec.get("resources");
    for which in ["requests", "limits"] {
        let amounts = resources.get(which);
        let entry = amounts.key("storage");
        if let Some(amount) = parse_quantity(entry.value).filter(|q| q.as_milli() % 1000 != 0) {
            warnings.push(format!(
                "{entry}: fractional byte value \"{amount}\" is invalid, must be an integer"
            ));
        }
    }
}
