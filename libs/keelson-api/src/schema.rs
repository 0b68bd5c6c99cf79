//! Turns a type's JSON Schema into the structural schema that a CustomResourceDefinition needs.

use schemars::JsonSchema;
use schemars::generate::SchemaSettings;
use serde_json::{Map, Value, json};

pub(crate) fn of<T: JsonSchema>() -> Value {
    let settings = SchemaSettings::draft07().with(|settings| {
        settings.inline_subschemas = true;
        settings.meta_schema = None;
    });
    let mut schema = settings.into_generator().into_root_schema_for::<T>().to_value();
    make_structural(&mut schema);
    schema
}

fn make_structural(schema: &mut Value) {
    let Some(keywords) = schema.as_object_mut() else {
        return;
    };
    keywords.remove("title");
    // The API server prunes unknown fields by itself.
    keywords.retain(|keyword, value| keyword != "additionalProperties" || *value != false);
    remove_null(keywords);
    if let Some(Value::String(text)) = keywords.get_mut("description") {
        *text = text.replace('\n', " ");
    }
    flatten_enum(keywords);
    // The API server would write these into every object.
    let is_zero =
        |value: &Value| [json!(null), json!(false), json!(0), json!(""), json!([]), json!({})].contains(value);
    if keywords.get("default").is_some_and(is_zero) {
        keywords.remove("default");
    }
    if keywords.get("type").is_some_and(|kind| kind == "integer") {
        let is_small = keywords.get("format").is_some_and(|format| format == "int32");
        keywords.insert("format".into(), if is_small { "int32" } else { "int64" }.into());
    }
    for (keyword, value) in keywords {
        match (keyword.as_str(), value) {
            ("properties", Value::Object(properties)) => properties.values_mut().for_each(make_structural),
            ("items" | "additionalProperties", child) => make_structural(child),
            _ => {}
        }
    }
}

/// An `Option` is a field that may be absent, not one that may be null.
fn remove_null(keywords: &mut Map<String, Value>) {
    if let Some(Value::Array(choices)) = keywords.remove("anyOf")
        && let Some(Value::Object(inner)) = choices.into_iter().find(|choice| choice["type"] != "null")
    {
        for (keyword, value) in inner {
            keywords.entry(keyword).or_insert(value);
        }
    }
    if let Some(Value::Array(kinds)) = keywords.get("type")
        && let Some(kind) = kinds.iter().find(|kind| *kind != "null").cloned()
    {
        keywords.insert("type".into(), kind);
    }
    if let Some(Value::Array(values)) = keywords.get_mut("enum") {
        values.retain(|value| !value.is_null());
    }
}

/// The comments of an enum's variants move to its description.
fn flatten_enum(keywords: &mut Map<String, Value>) {
    let Some(Value::Array(variants)) = keywords.remove("oneOf") else {
        return;
    };
    let mut description = keywords
        .get("description")
        .and_then(Value::as_str)
        .unwrap_or_default()
        .to_owned();
    let mut values = Vec::new();
    for variant in variants {
        values.extend(variant["enum"].as_array().into_iter().flatten().cloned());
        if let Some(name) = variant["const"].as_str() {
            values.push(name.into());
            if let Some(text) = variant["description"].as_str() {
                description += &format!("\n- `{name}`: {}", text.replace('\n', " "));
            }
        }
    }
    keywords.insert("type".into(), "string".into());
    keywords.insert("enum".into(), values.into());
    keywords.insert("description".into(), description.trim_start().into());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(dead_code)]
    fn options_enums_and_integers_get_their_kubernetes_form() {
        #[derive(JsonSchema)]
        enum Color {
            Red,
            /// Like
            /// grass.
            Green,
        }
        #[derive(JsonSchema)]
        struct Spec {
            /// The color.
            color: Option<Color>,
            sizes: Option<Vec<u8>>,
            #[serde(default)]
            flag: bool,
        }
        let expected = json!({
            "color": {"type": "string", "enum": ["Red", "Green"], "description": "The color.\n- `Green`: Like grass."},
            "sizes": {"type": "array", "items": {"type": "integer", "format": "int64", "minimum": 0, "maximum": 255}},
            "flag": {"type": "boolean"},
        });
        assert_eq!(of::<Spec>()["properties"], expected);
    }

    #[test]
    fn every_field_has_a_description() {
        fn check(path: &str, schema: &Value) {
            for (name, field) in schema["properties"].as_object().into_iter().flatten() {
                let path = format!("{path}.{name}");
                assert!(field["description"].is_string(), "{path}");
                for child in [field, &field["items"], &field["additionalProperties"]] {
                    check(&path, child);
                }
            }
        }
        for definition in crate::definitions() {
            let spec = &definition["spec"];
            check(
                &spec["names"]["kind"].to_string(),
                &spec["versions"][0]["schema"]["openAPIV3Schema"],
            );
        }
    }
}
