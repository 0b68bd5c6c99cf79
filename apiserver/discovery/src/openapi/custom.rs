//! Definitions of custom kinds, from their `openAPIV3Schema`.

use api::At;
use api::resources::ResourceInfo;
use registry::ServedResource;
use serde_json::{Map, Value, json};

use super::schemas::{LIST_META, OBJECT_META, OpenApiDialect};
use super::text::{Descriptions, MODEL};

/// Maximum schema depth; CRD validation bounds it too.
const MAX_DEPTH: usize = 100;
/// JSON Schema keywords that Swagger 2.0 clients do not support.
const NOT_IN_V2: &[&str] = &["allOf", "anyOf", "oneOf", "not", "nullable"];
/// A kind with the generic `metadata` description.
const WITH_METADATA: &str = "io.k8s.api.core.v1.Pod";
const CONVENTIONS: &str = "https://git.k8s.io/community/contributors/devel/sig-architecture/api-conventions.md";

/// `com.example.stable.v1.CronTab` for `CronTab` of `stable.example.com/v1`.
pub(crate) fn name(served: &ResourceInfo, kind: &str) -> String {
    let reversed: Vec<&str> = served.group.rsplit('.').collect();
    format!("{}.{}.{kind}", reversed.join("."), served.version)
}

/// The definitions of the kind and of its list; nothing for built-in kinds.
pub(crate) fn definitions(
    dialect: OpenApiDialect,
    kind: &ServedResource,
    texts: &Descriptions,
) -> Vec<(String, Value)> {
    let served = &*kind.info;
    if !served.is_custom() {
        return Vec::new();
    }
    let schema = kind.strategy.openapi_schema().unwrap_or_default();
    let extensions = |kind_name: &str| {
        let mut own = json!({"x-kubernetes-group-version-kind": [{"group": served.group, "version": served.version, "kind": kind_name}]});
        let fields = kind.custom().map(|custom| custom.version().selectable.as_slice());
        if let Some(fields @ [_, ..]) = fields {
            let fields: Vec<Value> = fields.iter().map(|field| json!({"fieldPath": field})).collect();
            own["x-kubernetes-selectable-fields"] = fields.into();
        }
        own
    };
    let (own, list) = (name(served, &served.kind), name(served, &served.list_kind));
    let mut object = if keeps_unknown(dialect, &schema) {
        // With unknown fields, listing only `metadata` would make clients reject all others.
        json!({"type": "object"})
    } else {
        let mut object = Value::Object(convert(dialect, &schema, MAX_DEPTH, texts));
        object["type"] = "object".into();
        add_meta(dialect, &mut object["properties"], texts);
        object
    };
    merge(&mut object, extensions(&served.kind));
    let text = format!("List of {}. More info: {CONVENTIONS}", served.resource);
    let items = json!({"type": "array", "description": text, "items": dialect.reference(&own)});
    let mut properties = json!({"items": items});
    add_types(&mut properties, texts);
    let text = format!("Standard list metadata. More info: {CONVENTIONS}#types-kinds");
    properties["metadata"] = described(dialect, LIST_META, &text);
    let mut of_list = json!({"description": format!("{} is a list of {}", served.list_kind, served.kind), "type": "object",
        "required": ["items"], "properties": properties});
    merge(&mut of_list, extensions(&served.list_kind));
    vec![(own, object), (list, of_list)]
}

fn merge(into: &mut Value, more: Value) {
    if let (Value::Object(into), Value::Object(more)) = (into, more) {
        into.extend(more);
    }
}

/// Adds `apiVersion` and `kind`.
fn add_types(properties: &mut Value, texts: &Descriptions) {
    for name in ["apiVersion", "kind"] {
        properties[name] = json!({"type": "string", "description": texts.of_property(MODEL, name).unwrap_or_default()});
    }
}

/// Adds `apiVersion`, `kind` and `metadata`.
fn add_meta(dialect: OpenApiDialect, properties: &mut Value, texts: &Descriptions) {
    add_types(properties, texts);
    let text = texts.of_property(WITH_METADATA, "metadata").unwrap_or_default();
    properties["metadata"] = described(dialect, OBJECT_META, text);
}

/// A reference with a description of its own.
fn described(dialect: OpenApiDialect, name: &str, text: &str) -> Value {
    let reference = dialect.reference(name);
    match dialect {
        OpenApiDialect::V2 => {
            let mut schema = reference;
            schema["description"] = text.into();
            schema
        }
        OpenApiDialect::V3 => json!({"allOf": [reference], "description": text}),
    }
}

fn is_set(schema: &Value, word: &str) -> bool {
    schema.get(word) == Some(&Value::Bool(true))
}

fn keeps_unknown(dialect: OpenApiDialect, schema: &Value) -> bool {
    dialect == OpenApiDialect::V2 && is_set(schema, "x-kubernetes-preserve-unknown-fields")
}

/// Converts a schema to the dialect: spells out extensions for OpenAPI 3.0, and drops what Swagger 2.0 cannot express.
fn convert(dialect: OpenApiDialect, schema: &Value, depth: usize, texts: &Descriptions) -> Map<String, Value> {
    let (Some(source), Some(depth)) = (schema.as_object(), depth.checked_sub(1)) else {
        return Map::new();
    };
    let mut out = Map::new();
    for (word, value) in source {
        let converted = match word.as_str() {
            "properties" => {
                let children = value.as_object().into_iter().flatten();
                let children =
                    children.map(|(name, child)| (name.clone(), convert(dialect, child, depth, texts).into()));
                Value::Object(children.collect())
            }
            "items" | "additionalProperties" if value.is_object() => convert(dialect, value, depth, texts).into(),
            _ => value.clone(),
        };
        out.insert(word.clone(), converted);
    }
    match dialect {
        OpenApiDialect::V2 => simplify(&mut out, schema),
        OpenApiDialect::V3 => unfold(&mut out),
    }
    if is_set(schema, "x-kubernetes-embedded-resource") && !keeps_unknown(dialect, schema) {
        embed(dialect, &mut out, texts);
    }
    out
}

/// Removes constraints that would make kubectl's client-side validation reject valid objects.
fn simplify(out: &mut Map<String, Value>, schema: &Value) {
    out.retain(|word, _| !NOT_IN_V2.contains(&word.as_str()));
    let (nullable, unknown) = (
        is_set(schema, "nullable"),
        is_set(schema, "x-kubernetes-preserve-unknown-fields"),
    );
    if nullable || unknown {
        out.remove("items");
        out.remove("properties");
    }
    // kubectl cannot handle an array without items, and would reject null in an object with unknown fields.
    let open = match out.get("type").and_then(Value::as_str) {
        Some("array") => !out.contains_key("items"),
        Some("object") => unknown,
        _ => false,
    };
    if nullable || open {
        out.remove("type");
    }
    // A nullable property is optional.
    let properties = schema.get("properties");
    let may_be_null = |name: &Value| {
        let property = name.as_str().and_then(|name| properties?.get(name));
        property.is_some_and(|property| is_set(property, "nullable"))
    };
    let all = schema
        .get("additionalProperties")
        .is_some_and(|values| is_set(values, "nullable"));
    if let Some(Value::Array(required)) = out.get_mut("required") {
        required.retain(|name| !all && !may_be_null(name));
        if required.is_empty() {
            out.remove("required");
        }
    }
}

/// Spells out `x-kubernetes-int-or-string` as `anyOf`.
fn unfold(out: &mut Map<String, Value>) {
    if out.get("x-kubernetes-int-or-string") != Some(&Value::Bool(true)) {
        return;
    }
    let both = json!([{"type": "integer"}, {"type": "string"}]);
    let is_int_or_string =
        out.get("anyOf") == Some(&both) || out.get("allOf").and_then(|all| all.at("/0/anyOf")) == Some(&both);
    if is_int_or_string {
        return;
    }
    if !out.contains_key("anyOf") {
        out.insert("anyOf".into(), both);
        return;
    }
    let all = out.entry("allOf").or_insert_with(|| json!([]));
    if let Some(all) = all.as_array_mut() {
        all.insert(0, json!({"anyOf": both}));
    }
}

/// An embedded object also has a type and metadata.
fn embed(dialect: OpenApiDialect, out: &mut Map<String, Value>, texts: &Descriptions) {
    let properties = out.entry("properties").or_insert_with(|| json!({}));
    add_meta(dialect, properties, texts);
    properties["apiVersion"]["description"] = format!(
        "apiVersion defines the versioned schema of this representation of an object. More info: {CONVENTIONS}#resources"
    )
    .into();
    properties["kind"]["description"] = format!(
        "kind is a string value representing the type of this object. In CamelCase. More info: {CONVENTIONS}#types-kinds"
    )
    .into();
    let required = out.entry("required").or_insert_with(|| json!([]));
    for name in ["kind", "apiVersion"] {
        if let Some(required) = required
            .as_array_mut()
            .filter(|required| !required.contains(&json!(name)))
        {
            required.push(name.into());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn converted(dialect: OpenApiDialect, schema: &Value) -> Value {
        convert(dialect, schema, MAX_DEPTH, &Descriptions::default()).into()
    }

    #[test]
    fn swagger_drops_what_it_cannot_express() {
        for (schema, expected) in [
            (
                json!({"type": "object", "properties": {"a": {"type": "string", "default": "x", "not": {"enum": ["y"]}}}}),
                json!({"type": "object", "properties": {"a": {"type": "string", "default": "x"}}}),
            ),
            (
                json!({"type": "string", "nullable": true, "description": "d"}),
                json!({"description": "d"}),
            ),
            (
                json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true, "properties": {"a": {"type": "string"}}}),
                json!({"x-kubernetes-preserve-unknown-fields": true}),
            ),
            (
                json!({"type": "object", "properties": {"a": {"type": "object", "description": "d", "x-kubernetes-preserve-unknown-fields": true}}}),
                json!({"type": "object", "properties": {"a": {"description": "d", "x-kubernetes-preserve-unknown-fields": true}}}),
            ),
            (
                json!({"type": "array", "x-kubernetes-preserve-unknown-fields": true, "items": {"type": "string"}}),
                json!({"x-kubernetes-preserve-unknown-fields": true}),
            ),
            (
                json!({"x-kubernetes-int-or-string": true, "anyOf": [{"type": "integer"}, {"type": "string"}]}),
                json!({"x-kubernetes-int-or-string": true}),
            ),
            (
                json!({"type": "object", "required": ["a", "b"], "properties": {"a": {"type": "string", "nullable": true}, "b": {"type": "string"}}}),
                json!({"type": "object", "required": ["b"], "properties": {"a": {}, "b": {"type": "string"}}}),
            ),
            (
                json!({"type": "array", "items": {"type": "integer", "minimum": 1}}),
                json!({"type": "array", "items": {"type": "integer", "minimum": 1}}),
            ),
        ] {
            assert_eq!(converted(OpenApiDialect::V2, &schema), expected);
        }
    }

    #[test]
    fn openapi_v3_spells_out_extensions() {
        let both = json!([{"type": "integer"}, {"type": "string"}]);
        for (schema, expected) in [
            (
                json!({"x-kubernetes-int-or-string": true}),
                json!({"x-kubernetes-int-or-string": true, "anyOf": both}),
            ),
            (
                json!({"x-kubernetes-int-or-string": true, "anyOf": [{"minimum": 4}]}),
                json!({"x-kubernetes-int-or-string": true, "anyOf": [{"minimum": 4}], "allOf": [{"anyOf": both}]}),
            ),
            (
                json!({"type": "string", "nullable": true, "default": "x"}),
                json!({"type": "string", "nullable": true, "default": "x"}),
            ),
        ] {
            assert_eq!(converted(OpenApiDialect::V3, &schema), expected);
        }
        let embedded = json!({"type": "object", "x-kubernetes-embedded-resource": true, "x-kubernetes-preserve-unknown-fields": true});
        assert_eq!(
            converted(OpenApiDialect::V2, &embedded),
            json!({"x-kubernetes-embedded-resource": true, "x-kubernetes-preserve-unknown-fields": true})
        );
        let shown = converted(OpenApiDialect::V3, &embedded);
        assert_eq!(shown["required"], json!(["kind", "apiVersion"]));
        assert!(shown["properties"]["metadata"]["allOf"][0]["$ref"].is_string());
    }
}
