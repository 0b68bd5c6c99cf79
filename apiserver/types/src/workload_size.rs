//! Limits the decoded size of pods and the other workload kinds.
//!
//! Ten stored bytes can describe a volume that takes 4 KiB as a struct, and the daemons hold several copies of a
//! workload at once. The limit on stored bytes therefore does not protect them.

use api::FieldError;
use api::resources::ResourceInfo;
use serde_json::Value;

pub const MAX_BYTES: usize = 12 << 20;
const OBJECT_BYTES: usize = 1 << 10;
const VALUE_BYTES: usize = 128;
/// In addition, for each entry of a large map. Labels are copied into selectors, indexes and dependent objects.
const MAP_ENTRY_BYTES: usize = 384;
const SMALL_MAP_ENTRIES: usize = 16;
/// In addition, for a container or a volume, whose struct has room for every probe or volume type.
const WIDE_STRUCT_BYTES: usize = 3 << 10;

/// The error for a workload whose spec is too large. One that is already stored may keep its size.
pub fn validate(resource: &ResourceInfo, new: &Value, old: Option<&Value>) -> Option<FieldError> {
    let bytes = of(resource, new);
    if bytes <= MAX_BYTES || old.is_some_and(|old| bytes <= of(resource, old)) {
        return None;
    }
    let message = format!(
        "would take about {} MiB of memory, and the limit is {} MiB; use fewer containers, volumes or other list items",
        bytes.div_ceil(1 << 20),
        MAX_BYTES >> 20
    );
    Some(FieldError::forbidden("spec", message))
}

/// The estimated memory for a workload's spec, or 0 for other kinds.
pub fn of(resource: &ResourceInfo, object: &Value) -> usize {
    match (&*resource.group, &*resource.resource) {
        ("", "pods" | "replicationcontrollers") | ("apps" | "batch" | "autoscaling", _) => estimate(&object["spec"]),
        _ => 0,
    }
}

/// Text is not counted, because the limit on stored bytes covers it.
fn estimate(value: &Value) -> usize {
    match value {
        Value::Array(items) => VALUE_BYTES + items.iter().map(estimate).sum::<usize>(),
        Value::Object(fields) => {
            let contents: usize = fields.iter().map(|(name, field)| estimate_field(name, field)).sum();
            OBJECT_BYTES + fields.len().saturating_sub(SMALL_MAP_ENTRIES) * MAP_ENTRY_BYTES + contents
        }
        _ => VALUE_BYTES,
    }
}

fn estimate_field(name: &str, field: &Value) -> usize {
    let wide_structs = match (field, name) {
        (Value::Array(items), "containers" | "initContainers" | "ephemeralContainers" | "volumes") => items.len(),
        _ => 0,
    };
    wide_structs * WIDE_STRUCT_BYTES + estimate(field)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_workloads_that_grow_beyond_the_limit_are_rejected() {
        let object = |volumes: usize| json!({"spec": {"volumes": vec![json!({}); volumes]}});
        for (resource, new, old, is_rejected) in [
            ("pods", 3_000, None, false),
            ("pods", 4_000, None, true),
            ("pods", 4_000, Some(4_000), false),
            ("pods", 4_001, Some(4_000), true),
            ("services", 4_000, None, false),
        ] {
            let info = api::resources::find("", "v1", resource).unwrap();
            let error = validate(info, &object(new), old.map(object).as_ref());
            assert_eq!(error.is_some(), is_rejected, "{resource} from {old:?} to {new}");
        }
    }
}
