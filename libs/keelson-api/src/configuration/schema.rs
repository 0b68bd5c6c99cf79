//! The JSON schema of the configuration file, derived from [`ClusterConfig`]. `keelson-host` checks its string formats.

use std::borrow::Cow;
use std::sync::LazyLock;

use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde_json::{Value, json};

use super::{API_VERSION, ClusterConfig, KIND};

/// The keys of `extraArgs`.
pub const DAEMONS_WITH_FLAGS: [&str; 6] = [
    "kube-apiserver",
    "kube-controller-manager",
    "kube-scheduler",
    "kubelet",
    "kube-proxy",
    "keelson-gateway",
];

pub static SCHEMA: LazyLock<Value> = LazyLock::new(|| {
    let settings = SchemaSettings::draft07()
        .with(|settings| settings.inline_subschemas = true)
        .with_transform(RecursiveTransform(simplify));
    let mut schema = settings
        .into_generator()
        .into_root_schema_for::<ClusterConfig>()
        .to_value();
    schema["title"] = "Keelson cluster configuration".into();
    schema["required"] = json!(["apiVersion", "kind"]);
    for (key, description, value) in [
        ("apiVersion", "Version of the file format", API_VERSION),
        ("kind", "Type of the file", KIND),
    ] {
        schema["properties"][key] = json!({"description": description, "type": "string", "enum": [value]});
    }
    schema
});

/// Removes what only reflects Rust's types: a key is unset rather than null, and a section's keys have the defaults.
fn simplify(schema: &mut Schema) {
    let Some(keywords) = schema.as_object_mut() else { return };
    keywords.retain(|keyword, value| {
        match (keyword.as_str(), &*value) {
            ("default", _) => return !(value.is_null() || value.is_object() || *value == json!([])),
            ("format", Value::String(format)) => return !format.starts_with("uint"),
            ("type", Value::Array(_)) if value[1] == "null" => *value = value[0].take(),
            ("description", Value::String(text)) => *value = text.trim_end_matches('.').replace('\n', " ").into(),
            _ => (),
        }
        true
    });
}

fn formatted(format: &str) -> Value {
    json!({"type": "string", "format": format})
}

/// Gives the items of a list a format.
pub(super) fn items(format: &'static str) -> impl FnMut(&mut Schema) {
    move |schema| drop(schema.insert("items".into(), formatted(format)))
}

/// Gives the keys of a map a format.
pub(super) fn keys(format: &'static str) -> impl FnMut(&mut Schema) {
    move |schema| drop(schema.insert("propertyNames".into(), formatted(format)))
}

/// Lets the path of a file stand for a section.
pub(super) fn yaml_file(schema: &mut Schema) {
    schema.insert("type".into(), json!(["object", "string"]));
    schema.insert("format".into(), "yaml-file".into());
}

pub(super) fn extra_args(schema: &mut Schema) {
    let flags = json!({
        "type": "object",
        "propertyNames": {"type": "string", "format": "flag-name"},
        "additionalProperties": {"type": "string", "format": "flag-value"},
    });
    let daemons = DAEMONS_WITH_FLAGS.iter().map(|daemon| (*daemon, flags.clone()));
    schema.insert("properties".into(), daemons.collect());
    schema.insert("additionalProperties".into(), false.into());
}

pub(super) struct Labels;

impl JsonSchema for Labels {
    fn schema_name() -> Cow<'static, str> {
        "Labels".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({"type": "object", "propertyNames": formatted("label-key"), "additionalProperties": formatted("label-value")})
    }
}

pub fn strings(list: &Value) -> impl Iterator<Item = &str> {
    list.as_array().into_iter().flatten().filter_map(Value::as_str)
}
