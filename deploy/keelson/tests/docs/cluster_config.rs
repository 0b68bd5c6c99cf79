//! Generates the reference of the cluster configuration from its JSON schema.

use serde_json::Value;

use crate::{check_generated, escape};

pub const TABLE_HEADER: &str = "| Key | Type | Default | Description |\n|---|---|---|---|\n";

pub fn add_rows(key: &str, schema: &Value, page: &mut String) {
    if let Some(description) = schema["description"].as_str() {
        let kind = match (schema["enum"].as_array(), schema["type"].as_str()) {
            (Some(values), _) => Vec::from_iter(values.iter().map(code)).join(", "),
            (_, Some("array")) => "list".into(),
            (_, Some("object") | None) => "map".into(),
            (_, Some(kind)) => kind.into(),
        };
        let default = schema.get("default").map(code).unwrap_or_default();
        let description = escape(description).replace("\n- ", "<br>");
        *page += &format!("| `{}` | {kind} | {default} | {description} |\n", &key[1..]);
    }
    for (name, inner) in schema["properties"].as_object().into_iter().flatten() {
        add_rows(&format!("{key}.{name}"), inner, page);
    }
    for (keyword, suffix) in [("items", "[]"), ("additionalProperties", ".NAME")] {
        if let Some(inner) = schema.get(keyword) {
            add_rows(&format!("{key}{suffix}"), inner, page);
        }
    }
}

fn code(value: &Value) -> String {
    format!("`{value}`").replace('"', "")
}

#[test]
fn cluster_configuration_reference_is_current() {
    let printed = std::process::Command::new(env!("CARGO_BIN_EXE_keelson"))
        .args(["config", "schema"])
        .output()
        .expect("run keelson");
    let schema = serde_json::from_slice(&printed.stdout).expect("JSON");
    let mut page = "# Cluster configuration keys\n\n\
        This page lists the keys of the [cluster configuration](../install/cluster-configuration.md). \
        The keys under `kubelet` are in the [kubelet's reference](configuration.md#kubelet).\n\n"
        .to_owned()
        + TABLE_HEADER;
    add_rows("", &schema, &mut page);
    check_generated("docs/reference/cluster-configuration.md", &page);
}
