//! Builds a kind's CustomResourceDefinition.

use api::CustomKind;
use schemars::JsonSchema;
use serde_json::{Value, json};

use crate::schema;

/// A column of `kubectl get`: its name, OpenAPI type and JSONPath.
pub(crate) type Column = (&'static str, &'static str, &'static str);

/// What a kind's types do not say.
#[derive(Default)]
pub(crate) struct Definition {
    pub description: &'static str,
    pub is_namespaced: bool,
    /// Before the age.
    pub columns: &'static [Column],
    /// Those of `-o wide`.
    pub wide_columns: &'static [Column],
    /// The JSONPaths that field selectors may use.
    pub selectable_fields: &'static [&'static str],
}

impl Definition {
    pub fn build<K: CustomKind<Status: JsonSchema> + JsonSchema>(&self) -> Value {
        self.with_schemas(K::KIND, K::RESOURCE, schema::of::<K>(), schema::of::<K::Status>())
    }

    fn with_schemas(&self, kind: &str, resource: &str, spec: Value, status: Value) -> Value {
        let column = |(name, kind, path): &Column| json!({"name": name, "type": kind, "jsonPath": path});
        let mut columns = Vec::from_iter(self.columns.iter().map(column));
        columns.push(column(&("Age", "date", ".metadata.creationTimestamp")));
        for mut wide in self.wide_columns.iter().map(column) {
            wide["priority"] = 1.into();
            columns.push(wide);
        }
        let mut version = json!({
            "name": crate::VERSION,
            "served": true,
            "storage": true,
            "subresources": {"status": {}},
            "additionalPrinterColumns": columns,
            "schema": {"openAPIV3Schema": {
                "description": self.description,
                "type": "object",
                "required": ["spec"],
                "properties": {"spec": spec, "status": status},
            }},
        });
        if !self.selectable_fields.is_empty() {
            let fields = self.selectable_fields.iter().map(|path| json!({"jsonPath": path}));
            version["selectableFields"] = fields.collect();
        }
        json!({
            "apiVersion": "apiextensions.k8s.io/v1",
            "kind": "CustomResourceDefinition",
            "metadata": {"name": format!("{resource}.{}", crate::GROUP)},
            "spec": {
                "group": crate::GROUP,
                "scope": if self.is_namespaced { "Namespaced" } else { "Cluster" },
                "names": {
                    "kind": kind,
                    "listKind": format!("{kind}List"),
                    "plural": resource,
                    "singular": kind.to_lowercase(),
                    "categories": ["keelson"],
                },
                "conversion": {"strategy": "None"},
                "versions": [version],
            },
        })
    }
}
