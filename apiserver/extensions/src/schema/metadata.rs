//! Coerces the metadata of custom and embedded objects to `ObjectMeta`, and validates it.

use api::{FieldError, codec, names};
use serde_json::{Value, json};
use types::meta;
use types::strategy::Strategy;

use super::StructuralSchema;
use super::lists::is_container;

/// Normalizes `metadata` to `ObjectMeta`: enforces types and drops unknown fields and nulls. Returns the unknown fields
/// as `metadata.x`.
///
/// # Errors
///
/// A field has the wrong type; the error names it.
pub(crate) fn normalize(metadata: &mut Value) -> Result<Vec<String>, codec::Error> {
    let Some(message) = api::resources::custom_message() else {
        return Ok(Vec::new());
    };
    let whole = Value::from_iter([("metadata", metadata.take())]);
    let unknown = codec::unknown_field_paths(message, &whole);
    let mut whole = codec::normalize(message, whole)?;
    *metadata = whole.get_mut("metadata").map_or_else(|| json!({}), Value::take);
    Ok(unknown)
}

/// Normalizes the metadata of every embedded object, and returns the paths of its unknown fields.
///
/// # Errors
///
/// The path and the error.
pub(crate) fn normalize_embedded(value: &mut Value, schema: &StructuralSchema) -> Result<Vec<String>, codec::Error> {
    let mut unknown = Vec::new();
    walk(value, schema, "", &mut |object, path| {
        let Some(metadata) = object.get_mut("metadata") else {
            return Ok(());
        };
        let original = metadata.clone();
        let found = normalize(metadata).map_err(|error| {
            let fault = FieldError::invalid(format!("{path}.metadata"), original, error.to_string());
            codec::Error::Value(fault.to_string())
        })?;
        unknown.extend(found.iter().map(|field| format!("{path}.{field}")));
        Ok(())
    })?;
    Ok(unknown)
}

/// Embedded objects may be of any kind, so their names follow the rules common to all kinds.
struct AnyKind;

impl Strategy for AnyKind {
    fn validate_name(&self, name: &str, prefix: bool) -> Vec<String> {
        match name {
            "." | ".." if prefix => Vec::new(),
            name => names::path_segment(name),
        }
    }
}

/// Validates the `apiVersion` and `kind` of an embedded object.
fn validate_type(object: &Value, path: &str) -> Vec<FieldError> {
    let check = |field: &str, check: &dyn Fn(&str) -> Option<String>| {
        let at = format!("{path}.{field}");
        let why = match object.get(field) {
            None => return Some(FieldError::required(at, "")),
            Some(Value::String(text)) if text.is_empty() => Some("must not be empty".to_owned()),
            Some(Value::String(text)) => check(text),
            Some(_) => Some("must be a string".to_owned()),
        };
        why.map(|why| FieldError::invalid(at, object[field].clone(), why))
    };
    let version = |text: &str| {
        let is_malformed = text.matches('/').count() > 1;
        is_malformed.then(|| format!("unexpected GroupVersion string: {text}"))
    };
    let kind = |text: &str| {
        let wrong = names::dns1035_label(&text.to_lowercase());
        let rule = "may have mixed case, but should otherwise match: ";
        (!wrong.is_empty()).then(|| format!("{rule}{}", wrong.join(",")))
    };
    let faults = [check("apiVersion", &version), check("kind", &kind)];
    faults.into_iter().flatten().collect()
}

/// Validates the type and metadata of embedded objects.
pub(crate) fn validate_embedded(value: &Value, schema: &StructuralSchema) -> Vec<FieldError> {
    if !schema.any(&|schema| schema.embedded) {
        return Vec::new();
    }
    let mut faults = types::field::ErrorList::new();
    let mut copy = value.clone();
    let outcome = walk(&mut copy, schema, "", &mut |object, path| {
        faults.extend(validate_type(object, path));
        if object.get("metadata").is_none() {
            return Ok(());
        }
        if meta::text(object, "name").is_empty() {
            meta::metadata_mut(object).insert("name".into(), "fakename".into());
        }
        let namespaced = !meta::text(object, "namespace").is_empty();
        faults.extend(
            meta::validate(object, namespaced, &AnyKind)
                .into_iter()
                .map(|mut fault| {
                    fault.field = format!("{path}.{}", fault.field);
                    fault
                }),
        );
        Ok(())
    });
    debug_assert!(outcome.is_ok());
    faults.into()
}

/// Visits every embedded object with its path.
fn walk(
    value: &mut Value,
    schema: &StructuralSchema,
    path: &str,
    visit: &mut dyn FnMut(&mut Value, &str) -> Result<(), codec::Error>,
) -> Result<(), codec::Error> {
    if schema.embedded && value.is_object() {
        visit(value, path)?;
    }
    match value {
        Value::Object(members) => {
            for (key, member) in members.iter_mut().filter(|(_, member)| is_container(member)) {
                let dot = if path.is_empty() { "" } else { "." };
                if let Some(property) = schema.properties.get(key) {
                    walk(member, property, &format!("{path}{dot}{key}"), visit)?;
                } else if let Some(other) = schema.additional.schema() {
                    walk(member, other, &format!("{path}[{key}]"), visit)?;
                }
            }
        }
        Value::Array(items) => {
            let Some(item) = &schema.items else { return Ok(()) };
            for (index, value) in items.iter_mut().enumerate().filter(|(_, value)| is_container(value)) {
                walk(value, item, &format!("{path}[{index}]"), visit)?;
            }
        }
        _ => {}
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn embedded_objects_may_have_any_kind() {
        let free = json!({"type": "object", "x-kubernetes-embedded-resource": true, "x-kubernetes-preserve-unknown-fields": true});
        let schema = StructuralSchema::parse(&json!({"type": "object", "properties": {"e": free}}));
        let faults = |embedded: Value| -> Vec<String> {
            let found = validate_embedded(&json!({"e": embedded}), &schema);
            found.iter().map(ToString::to_string).collect()
        };
        let role = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole", "metadata": {"name": "system:Node"}});
        assert!(faults(role).is_empty());
        assert!(faults(json!({"apiVersion": "v1", "kind": "Pod"})).is_empty());
        assert_eq!(
            faults(json!({})),
            ["e.apiVersion: Required value", "e.kind: Required value"]
        );
        let wrong = faults(json!({"apiVersion": "a/b/c", "kind": "%", "metadata": {"name": ".."}}));
        let starts = [
            "e.apiVersion: Invalid value: \"a/b/c\": unexpected GroupVersion string: a/b/c",
            "e.kind: Invalid value: \"%\": may have mixed case, but should otherwise match: a DNS-1035 label must",
            "e.metadata.name: Invalid value: \"..\": may not be '..'",
        ];
        assert_eq!(wrong.len(), starts.len(), "{wrong:?}");
        assert!(
            wrong.iter().zip(starts).all(|(is, start)| is.starts_with(start)),
            "{wrong:?}"
        );

        let mut misspelled = json!({"e": {"metadata": {"name": "a", "lables": {}}}});
        assert_eq!(
            normalize_embedded(&mut misspelled, &schema).unwrap(),
            ["e.metadata.lables"]
        );

        let mut typed = json!({"e": {"metadata": {"namespace": 42}}});
        let error = normalize_embedded(&mut typed, &schema).unwrap_err().to_string();
        let start = "e.metadata: Invalid value: {\"namespace\":42}: json: cannot unmarshal number";
        assert!(error.starts_with(start), "{error}");
    }
}
