//! Object metadata: server-set fields, immutable fields and validation.

use std::collections::{BTreeMap, HashSet};

use api::resources::ResourceInfo;
use api::{At, FieldError, names};
use jiff::Timestamp;
use rand::RngCore;
use serde_json::{Map, Value};

use super::field::ErrorList;
use super::strategy::Strategy;

/// Upstream's limit on an object's total annotation size.
const MAX_ANNOTATIONS_BYTES: usize = 256 << 10;

/// Five random characters are appended to the prefix.
const MAX_GENERATED_PREFIX_LEN: usize = 58;

/// The object's metadata, created if missing.
pub fn metadata_mut(object: &mut Value) -> &mut Map<String, Value> {
    child(map(object), "metadata")
}

/// A field of the object as a map, created if missing.
pub fn child<'a>(object: &'a mut Map<String, Value>, field: &str) -> &'a mut Map<String, Value> {
    map(object.entry(field).or_insert(Value::Null))
}

/// The value as a map; anything else becomes an empty one.
pub fn map(value: &mut Value) -> &mut Map<String, Value> {
    if !value.is_object() {
        *value = Value::Object(Map::new());
    }
    match value {
        Value::Object(map) => map,
        _ => unreachable!("made an object above"),
    }
}

/// A string field of the metadata, or empty.
pub fn text<'a>(object: &'a Value, field: &str) -> &'a str {
    object
        .get("metadata")
        .and_then(|m| m.get(field))
        .and_then(Value::as_str)
        .unwrap_or("")
}

pub fn finalizers(object: &Value) -> Vec<&str> {
    let list = object.at("/metadata/finalizers").and_then(Value::as_array);
    list.into_iter().flatten().filter_map(Value::as_str).collect()
}

pub fn labels(object: &Value) -> BTreeMap<String, String> {
    let labels = object.at("/metadata/labels").and_then(Value::as_object);
    labels
        .into_iter()
        .flatten()
        .filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned())))
        .collect()
}

/// True once deletion has been requested.
pub fn is_deleting(object: &Value) -> bool {
    !text(object, "deletionTimestamp").is_empty()
}

/// `metadata.generation`, or 0 if unset.
pub fn generation(object: &Value) -> i64 {
    object.at("/metadata/generation").and_then(Value::as_i64).unwrap_or(0)
}

/// Formats a time as `metav1.Time` does.
pub fn time(at: Timestamp) -> String {
    format!("{at:.0}")
}

pub fn generate_name(prefix: &str) -> String {
    let mut random = [0u8; 5];
    rand::rng().fill_bytes(&mut random);
    let mut end = prefix.len().min(MAX_GENERATED_PREFIX_LEN);
    while !prefix.is_char_boundary(end) {
        end -= 1;
    }
    format!("{}{}", &prefix[..end], names::generate_suffix(&random))
}

/// Removes server-owned fields from a new object. Mutating admission recognizes a new object by their absence.
pub fn wipe_system_fields(object: &mut Value) {
    let metadata = metadata_mut(object);
    for field in [
        "creationTimestamp",
        "deletionTimestamp",
        "deletionGracePeriodSeconds",
        "selfLink",
        "resourceVersion",
        "generation",
        "uid",
    ] {
        metadata.remove(field);
    }
}

/// Sets the server-owned fields of a new object.
pub fn fill_system_fields(object: &mut Value, generation: bool, now: Timestamp) {
    wipe_system_fields(object);
    let metadata = metadata_mut(object);
    metadata.insert("uid".into(), uuid::Uuid::new_v4().to_string().into());
    metadata.insert("creationTimestamp".into(), time(now).into());
    if generation {
        metadata.insert("generation".into(), 1.into());
    }
}

/// Restores the fields that a write cannot change. Changes that are errors are left for [`validate_update`].
pub fn preserve_system_fields(new: &mut Value, old: &Value) {
    let old_metadata = old.get("metadata").and_then(Value::as_object);
    let metadata = metadata_mut(new);
    for field in ["creationTimestamp", "generation", "selfLink"] {
        match old_metadata.and_then(|m| m.get(field)) {
            Some(value) => metadata.insert(field.into(), value.clone()),
            None => metadata.remove(field),
        };
    }
    let kept = |field: &str| old_metadata.and_then(|m| m.get(field)).filter(|value| !value.is_null());
    if let Some(value) = kept("deletionTimestamp") {
        metadata.insert("deletionTimestamp".into(), value.clone());
    }
    for field in ["uid", "namespace", "deletionGracePeriodSeconds"] {
        let missing = |value: Option<&Value>| value.is_none_or(|v| v.is_null() || v.as_str() == Some(""));
        if missing(metadata.get(field))
            && let Some(value) = kept(field)
        {
            metadata.insert(field.into(), value.clone());
        }
    }
    // Cluster-scoped objects have no namespace, whatever the client sends.
    if kept("namespace").is_none() {
        metadata.remove("namespace");
    }
}

/// Drops duplicate owner references and returns a warning with their UIDs.
pub fn deduplicate_owners(object: &mut Value) -> Option<String> {
    deduplicate(object, "")
}

/// Repairs invalid metadata left by a mutating webhook or policy. Returns warnings.
pub fn repair_after_admission(object: &mut Value, before: &Value) -> Vec<String> {
    let mut warnings: Vec<String> = deduplicate(object, " after mutating admission happens")
        .into_iter()
        .collect();
    if let Some(why) = managed_fields_error(object).or_else(|| field_set_error(object, before)) {
        match before.at("/metadata/managedFields") {
            Some(fields) => metadata_mut(object).insert("managedFields".into(), fields.clone()),
            None => metadata_mut(object).remove("managedFields"),
        };
        warnings.push(format!(
            ".metadata.managedFields was in an invalid state after admission; this could be caused by an outdated mutating admission controller; please fix your requests: {why}"
        ));
    }
    warnings
}

fn managed_fields_error(object: &Value) -> Option<String> {
    let entries = object.at("/metadata/managedFields")?.as_array()?;
    let text = |entry: &Value, key: &str| entry.get(key).and_then(Value::as_str).unwrap_or("").to_owned();
    entries.iter().enumerate().find_map(|(index, entry)| {
        if !matches!(text(entry, "operation").as_str(), "Apply" | "Update") {
            return Some("operation must be `Apply` or `Update`".into());
        }
        if text(entry, "apiVersion").is_empty() {
            return Some("apiVersion must not be empty".into());
        }
        match text(entry, "fieldsType").as_str() {
            "FieldsV1" => None,
            "" => Some(format!("missing fieldsType in managed fields entry {index}")),
            other => Some(format!("invalid fieldsType {other:?} in managed fields entry {index}")),
        }
    })
}

/// Finds a changed `fieldsV1` that does not consist of nested objects.
fn field_set_error(object: &Value, before: &Value) -> Option<String> {
    fn is_field_set(value: &Value) -> bool {
        value
            .as_object()
            .is_some_and(|fields| fields.values().all(is_field_set))
    }
    const ENTRIES: &str = "/metadata/managedFields";
    let entries = object
        .at(ENTRIES)
        .filter(|entries| Some(*entries) != before.at(ENTRIES))?;
    let mut unpacked = serde_json::json!({"metadata": {"managedFields": entries}});
    api::codec::packed::unpack(&mut unpacked);
    let mut sets = unpacked.at(ENTRIES)?.as_array()?.iter().map(|entry| &entry["fieldsV1"]);
    let index = sets.position(|set| !set.is_null() && !is_field_set(set))?;
    Some(format!("invalid fieldsV1 in managed fields entry {index}"))
}

fn deduplicate(object: &mut Value, when: &str) -> Option<String> {
    let references = object.at_mut("/metadata/ownerReferences")?.as_array_mut()?;
    if references.len() < 2 {
        return None;
    }
    let (mut seen, mut dropped) = (std::collections::HashSet::new(), Vec::new());
    references.retain(|reference| {
        let is_new = seen.insert(reference.clone());
        dropped.extend((!is_new).then(|| reference["uid"].as_str().unwrap_or("").to_owned()));
        is_new
    });
    (!dropped.is_empty()).then(|| {
        format!(
            ".metadata.ownerReferences contains duplicate entries{when}; API server dedups owner references in 1.20+, and may reject such requests as early as 1.24; please fix your requests; duplicate UID(s) observed: {}",
            dropped.join(", ")
        )
    })
}

/// Increments the generation if a desired-state field or the given metadata field changed.
pub fn update_generation(new: &mut Value, old: &Value, metadata: Option<&str>, is_desired: &dyn Fn(&str) -> bool) {
    let entries = |object: &Value, name: &str| {
        object["metadata"][name]
            .as_object()
            .filter(|all| !all.is_empty())
            .cloned()
    };
    let differs = metadata.is_some_and(|name| entries(new, name) != entries(old, name));
    if differs || desired_state_differs(new, old, is_desired) || desired_state_differs(old, new, is_desired) {
        let next = generation(old) + 1;
        metadata_mut(new).insert("generation".into(), next.into());
    }
}

/// True if a desired-state field of `one` is different or missing in `other`.
fn desired_state_differs(one: &Value, other: &Value, is_desired: &dyn Fn(&str) -> bool) -> bool {
    let mut fields = one.as_object().into_iter().flatten();
    fields.any(|(field, value)| is_desired(field) && other.get(field) != Some(value))
}

/// Validates a new object's metadata.
pub fn validate(object: &Value, namespaced: bool, strategy: &dyn Strategy) -> ErrorList {
    let mut errors = ErrorList::new();
    let (name, prefix, namespace) = (
        text(object, "name"),
        text(object, "generateName"),
        text(object, "namespace"),
    );
    if !prefix.is_empty() {
        errors.extend(
            strategy
                .validate_name(prefix, true)
                .into_iter()
                .map(|why| FieldError::invalid("metadata.generateName", prefix, why)),
        );
    }
    if name.is_empty() {
        errors.push(FieldError::required(
            "metadata.name",
            "name or generateName is required",
        ));
    } else {
        errors.extend(
            strategy
                .validate_name(name, false)
                .into_iter()
                .map(|why| FieldError::invalid("metadata.name", name, why)),
        );
    }
    match (namespaced, namespace) {
        (true, "") => errors.push(FieldError::required("metadata.namespace", "")),
        (true, namespace) => {
            errors.extend(
                names::dns1123_label(namespace)
                    .into_iter()
                    .map(|why| FieldError::invalid("metadata.namespace", namespace, why)),
            );
        }
        (false, "") => {}
        (false, _) => errors.push(FieldError::forbidden("metadata.namespace", "not allowed on this type")),
    }
    errors.extend(validate_labels_and_annotations(object));
    errors.extend(validate_owner_references(object));
    errors.extend(validate_finalizers(object, &HashSet::new()));
    errors
}

/// Validates a metadata update.
pub fn validate_update(new: &Value, old: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    let before: HashSet<&str> = finalizers(old).into_iter().collect();
    if is_deleting(old) {
        let mut added: Vec<&str> = finalizers(new).into_iter().filter(|f| !before.contains(f)).collect();
        added.sort_unstable();
        added.dedup();
        if !added.is_empty() {
            let list = added.iter().map(|f| format!("{f:?}")).collect::<Vec<_>>().join(", ");
            errors.push(FieldError::forbidden(
                "metadata.finalizers",
                format!("no new finalizers can be added if the object is being deleted, found new finalizers []string{{{list}}}"),
            ));
        }
    }
    for field in ["name", "namespace", "uid", "deletionTimestamp"] {
        let (is, was) = (text(new, field), text(old, field));
        if is != was {
            errors.push(FieldError::invalid(
                format!("metadata.{field}"),
                is,
                "field is immutable",
            ));
        }
    }
    let grace = |object: &Value| {
        object
            .at("/metadata/deletionGracePeriodSeconds")
            .and_then(Value::as_i64)
    };
    if grace(new) != grace(old) {
        let field = "metadata.deletionGracePeriodSeconds";
        errors.push(FieldError::invalid(field, grace(new), "field is immutable"));
    }
    errors.extend(validate_labels_and_annotations(new));
    errors.extend(validate_owner_references(new));
    // An object stored with an invalid finalizer must be able to drop it.
    if finalizers(new) != finalizers(old) {
        errors.extend(validate_finalizers(new, &before));
    }
    errors
}

pub fn validate_labels_and_annotations(object: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    let entries = |field: &str| {
        let map = object.get("metadata").and_then(|metadata| metadata.get(field));
        map.and_then(Value::as_object).into_iter().flatten()
    };
    for (key, value) in entries("labels") {
        let value = value.as_str().unwrap_or("");
        let wrong_key = names::qualified_name(key).into_iter().map(|why| (key.as_str(), why));
        let wrong_value = names::label_value(value).into_iter().map(|why| (value, why));
        let faults = wrong_key.chain(wrong_value);
        errors.extend(faults.map(|(shown, why)| FieldError::invalid("metadata.labels", shown, why)));
    }
    let mut size = 0;
    for (key, value) in entries("annotations") {
        let faults = names::qualified_name(&key.to_lowercase()).into_iter();
        errors.extend(faults.map(|why| FieldError::invalid("metadata.annotations", key.as_str(), why)));
        size += key.len() + value.as_str().map_or(0, str::len);
    }
    if size > MAX_ANNOTATIONS_BYTES {
        errors.push(FieldError::too_long("metadata.annotations", MAX_ANNOTATIONS_BYTES));
    }
    errors
}

fn validate_finalizers(object: &Value, existing: &HashSet<&str>) -> ErrorList {
    const FIELD: &str = "metadata.finalizers";
    let mut errors = ErrorList::new();
    let all = finalizers(object);
    for finalizer in all.iter().filter(|finalizer| !existing.contains(*finalizer)) {
        let faults = names::qualified_name(finalizer).into_iter();
        errors.extend(faults.map(|why| FieldError::invalid(FIELD, *finalizer, why)));
    }
    if all.contains(&"orphan") && all.contains(&"foregroundDeletion") {
        let why = "finalizer orphan and foregroundDeletion cannot be both set";
        errors.push(FieldError::invalid(FIELD, all, why));
    }
    errors
}

/// Most built-in kinds accept only qualified finalizer names and the standard ones.
pub fn validate_finalizer_names(object: &Value, resource: &ResourceInfo) -> ErrorList {
    const STANDARD_FINALIZERS: &[&str] = &["kubernetes", "orphan", "foregroundDeletion"];
    const EXEMPT_GROUPS: &[&str] = &[
        "admissionregistration.k8s.io",
        "apiextensions.k8s.io",
        "apiregistration.k8s.io",
        "coordination.k8s.io",
        "node.k8s.io",
        "policy",
    ];
    if resource.is_custom() || EXEMPT_GROUPS.contains(&&*resource.group) || resource.resource == "events" {
        return ErrorList::new();
    }
    let all = finalizers(object).into_iter().enumerate();
    let unexpected = all.filter(|(_, name)| !name.contains('/') && !STANDARD_FINALIZERS.contains(name));
    let fault = |(index, name): (usize, &str)| {
        let why = "name is neither a standard finalizer name nor is it fully qualified";
        FieldError::invalid(format!("metadata.finalizers[{index}]"), name, why)
    };
    unexpected.map(fault).collect()
}

fn validate_owner_references(object: &Value) -> ErrorList {
    const FIELD: &str = "metadata.ownerReferences";
    let mut errors = ErrorList::new();
    let references = object.at("/metadata/ownerReferences").and_then(Value::as_array);
    let mut controller: Option<String> = None;
    for (index, reference) in references.into_iter().flatten().enumerate() {
        if errors.is_truncated() {
            break;
        }
        let text = |field: &str| reference.get(field).and_then(Value::as_str).unwrap_or("");
        for field in ["apiVersion", "kind", "name", "uid"] {
            if text(field).is_empty() {
                errors.push(FieldError::required(
                    format!("{FIELD}[{index}].{field}"),
                    "must not be empty",
                ));
            }
        }
        let version = text("apiVersion");
        if version.matches('/').count() > 1 {
            let why = "must be <group>/<version> or <version>";
            errors.push(FieldError::invalid(
                format!("{FIELD}[{index}].apiVersion"),
                version,
                why,
            ));
        }
        if (text("apiVersion"), text("kind")) == ("v1", "Event") {
            let why = "/v1, Kind=Event is disallowed from being an owner";
            errors.push(FieldError::invalid(format!("{FIELD}[{index}]"), reference.clone(), why));
        }
        if reference.get("controller").and_then(Value::as_bool) == Some(true) {
            let name = format!("{}/{}", text("kind"), text("name"));
            let Some(first) = &controller else {
                controller = Some(name);
                continue;
            };
            let all = object.at("/metadata/ownerReferences").cloned().unwrap_or_default();
            let why = format!(
                "Only one reference can have Controller set to true. Found \"true\" in references for {first} and {name}"
            );
            errors.push(FieldError::invalid(FIELD, all, why));
        }
    }
    errors
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::strategy::GenericStrategy;

    fn info(resource: &str) -> &'static ResourceInfo {
        api::resources::find("", "v1", resource).unwrap()
    }

    #[test]
    fn finalizer_names_must_be_qualified() {
        let faults = |list: Value| -> Vec<String> {
            let object = json!({"metadata": {"name": "a", "namespace": "b", "finalizers": list}});
            let mut faults = validate(&object, true, &GenericStrategy { generation: false });
            faults.extend(validate_finalizer_names(&object, info("pods")));
            faults.iter().map(ToString::to_string).collect()
        };
        assert!(faults(json!(["example.com/x", "orphan", "kubernetes"])).is_empty());
        assert_eq!(
            faults(json!(["x"])),
            [
                "metadata.finalizers[0]: Invalid value: \"x\": name is neither a standard finalizer name nor is it fully qualified"
            ]
        );
        assert_eq!(
            faults(json!(["orphan", "foregroundDeletion"])),
            [
                "metadata.finalizers: Invalid value: [\"orphan\",\"foregroundDeletion\"]: finalizer orphan and foregroundDeletion cannot be both set"
            ]
        );
    }

    #[test]
    fn update_may_keep_but_not_add_invalid_finalizer() {
        let with = |list: &[&str]| json!({"metadata": {"name": "a", "finalizers": list}});
        for (old, new, is_refused) in [
            (&[][..], &["*"][..], true),
            (&["orphan"], &["orphan", "foregroundDeletion"], true),
            (&["*"], &["*", "example.com/x"], false),
            (&["*"], &[], false),
        ] {
            let faults = validate_update(&with(new), &with(old));
            assert_eq!(!faults.is_empty(), is_refused, "{old:?} to {new:?}: {faults:?}");
        }
    }

    #[test]
    fn metadata_errors_name_the_field_path() {
        let object = json!({"metadata": {"name": "Web", "namespace": "default", "labels": {"a b": "x"},
            "ownerReferences": [{"kind": "Pod", "name": "p", "uid": "u"}]}});
        let fields: Vec<String> = validate(&object, true, &GenericStrategy { generation: false })
            .into_iter()
            .map(|e| e.field)
            .collect();
        assert_eq!(
            fields,
            [
                "metadata.name",
                "metadata.labels",
                "metadata.ownerReferences[0].apiVersion"
            ]
        );
    }

    #[test]
    fn finalizer_cannot_be_added_during_deletion() {
        let old =
            json!({"metadata": {"name": "a", "deletionTimestamp": "2026-01-01T00:00:00Z", "finalizers": ["x/a"]}});
        let new = json!({"metadata": {"name": "a", "finalizers": ["x/a", "x/b"]}});
        assert_eq!(validate_update(&new, &old)[0].field, "metadata.finalizers");
    }

    #[test]
    fn generation_tracks_only_desired_state() {
        let old = json!({"metadata": {"generation": 3}, "spec": {"a": 1}, "status": {}});
        let mut new =
            json!({"metadata": {"generation": 3, "labels": {"x": "y"}}, "spec": {"a": 1}, "status": {"b": 1}});
        let is_desired = |field: &str| field != "metadata" && field != "status";
        update_generation(&mut new, &old, None, &is_desired);
        assert_eq!(generation(&new), 3);
        new["spec"]["a"] = 2.into();
        update_generation(&mut new, &old, None, &is_desired);
        assert_eq!(generation(&new), 4);
    }

    #[test]
    fn generated_names_stay_within_limit() {
        assert_eq!(generate_name(&"a".repeat(100)).len(), 63);
        assert!(generate_name("web-").starts_with("web-"));
    }
}
