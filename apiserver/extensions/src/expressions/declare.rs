//! Derives the types of rule values from the CRD's schema. Sizes that the schema does not limit are bounded by the
//! maximum request size; upstream's cost estimates use the same numbers.

use std::sync::Arc;

use api::At;
use cel::{ListKind, ObjectType, Type};
use serde_json::Value;

use super::tree::{flag, list_kind, number, text};

/// Maximum request size, in bytes.
pub(crate) const MAX_REQUEST: u64 = 3 << 20;
/// Maximum bytes per character.
const BYTES: u64 = 4;
/// A string bounded only by the request size, less two bytes for its quotes.
const ANY_TEXT: Type = Type::String(MAX_REQUEST - 2);
/// Maximum length of an object's name.
const MAX_NAME: u64 = 253;
/// Upstream's cost estimate counts map keys as empty, and widely used CRDs rely on it.
const KEY: Type = Type::String(0);

/// A CEL type with the minimum JSON size of its values.
#[derive(Debug, Clone)]
pub struct DeclaredType {
    pub ty: Type,
    pub least: u64,
}

fn declared(ty: Type, least: u64) -> Option<DeclaredType> {
    Some(DeclaredType { ty, least })
}

/// The type of a schema's values; `None` if expressions cannot access them. A resource exposes its metadata names in
/// addition to its declared fields.
pub fn declare(schema: &Value, resource: bool) -> Option<DeclaredType> {
    if flag(schema, "x-kubernetes-int-or-string") {
        return declared(Type::Dyn, 1);
    }
    match text(schema, "type") {
        "object" => object(schema, resource || flag(schema, "x-kubernetes-embedded-resource")),
        "array" => {
            let item = declare(schema.get("items")?, false)?;
            let max_size = number(schema, "maxItems").unwrap_or((MAX_REQUEST - 2) / (item.least + 1));
            declared(Type::List(Arc::new(item.ty), max_size, list_kind(schema)), 2)
        }
        "string" => string(schema),
        "boolean" => declared(Type::Bool, 4),
        "number" => declared(Type::Double, 1),
        "integer" => declared(Type::Int, 1),
        _ => None,
    }
}

fn string(schema: &Value) -> Option<DeclaredType> {
    let max_size = number(schema, "maxLength");
    match text(schema, "format") {
        "byte" => declared(Type::Bytes(max_size.unwrap_or(MAX_REQUEST - 2)), 2),
        "duration" => declared(Type::Duration, 2),
        "date" | "date-time" => declared(Type::Timestamp, 12),
        _ => {
            let values = schema.get("enum").and_then(Value::as_array);
            let longest = values.and_then(|values| values.iter().filter_map(Value::as_str).map(str::len).max());
            let max_size = match (max_size, longest) {
                (Some(max_size), _) => max_size.saturating_mul(BYTES),
                (None, Some(longest)) => longest as u64,
                (None, None) => return declared(ANY_TEXT, 2),
            };
            declared(Type::String(max_size), 2)
        }
    }
}

fn object(schema: &Value, resource: bool) -> Option<DeclaredType> {
    if let Some(values) = schema.get("additionalProperties").filter(|values| values.is_object()) {
        let value = declare(values, false)?;
        let max_size = number(schema, "maxProperties").unwrap_or((MAX_REQUEST - 2) / (value.least + 6));
        return declared(Type::Map(Arc::new(KEY), Arc::new(value.ty), max_size), 2);
    }
    let required: Vec<&str> = schema
        .get("required")
        .and_then(Value::as_array)
        .map(|names| names.iter().filter_map(Value::as_str).collect())
        .unwrap_or_default();
    let mut least = 2;
    let mut fields = Vec::new();
    for (name, property) in schema
        .get("properties")
        .and_then(Value::as_object)
        .into_iter()
        .flatten()
    {
        let Some(field) = declare(property, false) else {
            continue;
        };
        if required.contains(&name.as_str()) && property.get("default").is_none() {
            least += name.len() as u64 + field.least + 4;
        }
        fields.push((name.clone(), field.ty));
    }
    if resource && !declares_meta_fields(schema) {
        let names = [("name", MAX_NAME), ("generateName", MAX_NAME - 1)].map(|(name, max_size)| {
            let max_length = number(&schema["properties"]["metadata"]["properties"][name], "maxLength");
            (
                name.to_owned(),
                Type::String(max_length.unwrap_or(max_size).min(max_size) * BYTES),
            )
        });
        let metadata = Type::object(ObjectType::new("object", names));
        for (name, ty) in [("apiVersion", ANY_TEXT), ("kind", ANY_TEXT), ("metadata", metadata)] {
            fields.retain(|(existing, _)| existing != name);
            fields.push((name.to_owned(), ty));
        }
    }
    declared(Type::object(ObjectType::new("object", fields)), least)
}

/// Whether a resource's schema declares all type and metadata fields that rules may read, so that its length limits
/// apply.
fn declares_meta_fields(schema: &Value) -> bool {
    let text_at = |path: &str| {
        schema
            .at(path)
            .is_some_and(|property| text(property, "type") == "string")
    };
    text_at("/properties/apiVersion")
        && text_at("/properties/kind")
        && text_at("/properties/metadata/properties/name")
        && text_at("/properties/metadata/properties/generateName")
}

/// The keys of a map-type list, which determine how it is compared.
pub(crate) fn keys(kind: &ListKind) -> Option<&[String]> {
    match kind {
        ListKind::Map(keys) => Some(keys),
        _ => None,
    }
}
