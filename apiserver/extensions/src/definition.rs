//! A parsed CustomResourceDefinition with the schemas of all its versions. It is parsed once and replaced as a whole
//! when it changes.

use std::sync::OnceLock;

use api::At;
use api::apply::CustomSchema;
use api::resources::{ALL_VERBS, GET_PATCH_UPDATE, ResourceInfo, ResourceStr, Subresource};
use serde_json::Value;
use tokio_util::sync::CancellationToken;
use types::versions::priority;

use super::expressions;
use super::jsonpath::JsonPath;
use super::schema::StructuralSchema;
use super::value::fingerprint;

#[derive(Clone, Debug, PartialEq)]
pub enum ConversionStrategy {
    /// Only `apiVersion` changes.
    None,
    /// A conversion webhook.
    Webhook {
        /// The raw `clientConfig`.
        client: Value,
        /// `ConversionReview` versions, in order of preference.
        review_versions: Vec<String>,
    },
}

pub struct PrinterColumn {
    /// The table's column definition.
    pub definition: Value,
    /// `string`, `integer`, `number`, `boolean` or `date`.
    pub ty: String,
    /// Path of the cell's value; `None` if the path cannot be parsed.
    pub path: Option<JsonPath>,
}

/// JSON pointers of the `scale` subresource.
#[derive(Clone, Debug, PartialEq)]
pub struct ScalePaths {
    /// Desired replica count.
    pub spec_replicas: String,
    /// Observed replica count.
    pub status_replicas: String,
    /// A selector as text.
    pub selector: Option<String>,
}

pub struct CrdVersion {
    /// As `v1`.
    pub name: String,
    pub served: bool,
    document: SchemaDocument,
    /// Built on first use, because it takes many times the text's memory and most kinds have no objects.
    compiled: OnceLock<Box<CompiledSchema>>,
    /// Hash of the schema.
    pub fingerprint: u64,
    /// The deprecation warning.
    pub warning: Option<String>,
    /// Whether the status subresource is enabled.
    pub status: bool,
    /// Set if the scale subresource is enabled.
    pub scale: Option<ScalePaths>,
    /// In addition to the name column.
    pub columns: Vec<PrinterColumn>,
    /// For example `spec.color`.
    pub selectable: Vec<String>,
}

/// `openAPIV3Schema`.
enum SchemaDocument {
    Text(Box<str>),
    /// For a schema that does not survive a round trip, such as one that came as protobuf and is too deep for JSON.
    Tree(Value),
}

impl SchemaDocument {
    fn new(schema: SerializedSchema) -> Self {
        match serde_json::from_str::<Value>(&schema.json) {
            Ok(parsed) if parsed == schema.document => Self::Text(schema.json.as_str().into()),
            _ => Self::Tree(schema.document),
        }
    }
}

/// The `openAPIV3Schema` that [`split_schemas`] took from a version.
pub struct SerializedSchema {
    document: Value,
    json: String,
    fingerprint: u64,
}

struct CompiledSchema {
    schema: StructuralSchema,
    shape: CustomSchema,
    rules: expressions::SchemaRules,
}

pub struct CompiledCrd {
    /// `<plural>.<group>`.
    pub name: String,
    /// Without a leading dot, for example `example.com`.
    pub group: String,
    /// The accepted kind name.
    pub kind: String,
    pub versions: Vec<CrdVersion>,
    /// Index of the storage version.
    pub storage: usize,
    pub conversion: ConversionStrategy,
    /// Its objects are being deleted, and none may be created.
    pub terminating: bool,
    /// Cancelled when the CRD is replaced, which ends its watches so that clients reconnect.
    pub retired: CancellationToken,
    pub names: CrdNames,
    namespaced: bool,
}

pub struct CrdNames {
    pub plural: String,
    singular: String,
    list_kind: String,
    short: Vec<String>,
    categories: Vec<String>,
}

impl CompiledCrd {
    /// Parses a CRD, using its accepted names. `None` if it has no storage version.
    pub fn read(crd: &Value) -> Option<Self> {
        let (summary, schemas) = split_schemas(crd.clone());
        Self::from_parts(&summary, schemas)
    }

    /// Like [`Self::read`], for the result of [`split_schemas`].
    pub fn from_parts(crd: &Value, schemas: Vec<SerializedSchema>) -> Option<Self> {
        let spec = crd.get("spec")?;
        let names = crd
            .at("/status/acceptedNames")
            .filter(|names| !text(names, "/plural").is_empty());
        let names = names.or_else(|| spec.get("names"))?;
        let group = text(spec, "/group");
        let kind = text(names, "/kind");
        let list = list(spec, "/versions");
        let storage = list.iter().position(|version| flag(version, "/storage"))?;
        let versions = list
            .iter()
            .zip(schemas)
            .map(|(version, schema)| CrdVersion::read(version, schema, deprecation(version, list, &group, &kind)))
            .collect();
        Some(Self {
            name: text(crd, "/metadata/name"),
            versions,
            storage,
            conversion: conversion(spec),
            terminating: condition(crd, "Terminating") == Some("True"),
            retired: CancellationToken::new(),
            names: CrdNames {
                plural: text(names, "/plural"),
                singular: text(names, "/singular"),
                list_kind: text(names, "/listKind"),
                short: texts(names, "/shortNames"),
                categories: texts(names, "/categories"),
            },
            namespaced: text(spec, "/scope") == "Namespaced",
            group,
            kind,
        })
    }

    pub fn storage(&self) -> &CrdVersion {
        &self.versions[self.storage]
    }

    pub(crate) fn version(&self, name: &str) -> Option<&CrdVersion> {
        self.versions.iter().find(|version| version.name == name)
    }

    /// `<group>/<version>`.
    pub(crate) fn api_version(&self, version: &str) -> String {
        api::join_api_version(&self.group, version)
    }

    /// One version as a resource.
    pub fn info(&self, version: &CrdVersion) -> Option<ResourceInfo> {
        let owned = |text: &str| ResourceStr::Owned(text.to_owned());
        let all = |texts: &[String]| texts.iter().map(|text| owned(text)).collect();
        let subresource = |name, group: &str, version: &str, kind: &str| Subresource {
            name,
            group: owned(group),
            version: owned(version),
            kind: owned(kind),
            verbs: GET_PATCH_UPDATE,
        };
        // In discovery order.
        let mut subresources = Vec::new();
        if version.status {
            subresources.push(subresource("status", &self.group, &version.name, &self.kind));
        }
        if version.scale.is_some() {
            subresources.push(subresource("scale", "autoscaling", "v1", "Scale"));
        }
        Some(ResourceInfo {
            group: owned(&self.group),
            version: owned(&version.name),
            resource: owned(&self.names.plural),
            singular: owned(&self.names.singular),
            kind: owned(&self.kind),
            list_kind: owned(&self.names.list_kind),
            namespaced: self.namespaced,
            short_names: all(&self.names.short),
            categories: all(&self.names.categories),
            verbs: ALL_VERBS,
            subresources,
            storage_group: owned(&self.group),
            storage_version: owned(&self.storage().name),
            gate: None,
            message: api::resources::custom_message()?,
        })
    }
}

impl CompiledSchema {
    fn new(document: &Value) -> Box<Self> {
        let schema = StructuralSchema::parse(document);
        Box::new(Self {
            shape: super::shape::of_object(&schema),
            rules: expressions::SchemaRules::new(document),
            schema,
        })
    }
}

impl CrdVersion {
    /// The raw `openAPIV3Schema`.
    pub fn document(&self) -> Value {
        match &self.document {
            SchemaDocument::Text(text) => serde_json::from_str(text).unwrap_or_default(),
            SchemaDocument::Tree(tree) => tree.clone(),
        }
    }

    fn compiled(&self) -> &CompiledSchema {
        self.compiled.get_or_init(|| CompiledSchema::new(&self.document()))
    }

    pub fn schema(&self) -> &StructuralSchema {
        &self.compiled().schema
    }

    /// The schema for server-side apply.
    pub fn shape(&self) -> &CustomSchema {
        &self.compiled().shape
    }

    pub fn rules(&self) -> &expressions::SchemaRules {
        &self.compiled().rules
    }

    fn read(version: &Value, schema: SerializedSchema, warning: Option<String>) -> Self {
        let text = |pointer: &str| version.at(pointer).and_then(Value::as_str).unwrap_or("");
        let name = text("/name").to_owned();
        let scale = version.at("/subresources/scale").map(|_| ScalePaths {
            spec_replicas: pointer(text("/subresources/scale/specReplicasPath")),
            status_replicas: pointer(text("/subresources/scale/statusReplicasPath")),
            selector: Some(text("/subresources/scale/labelSelectorPath"))
                .filter(|path| !path.is_empty())
                .map(pointer),
        });
        let selectable = list(version, "/selectableFields").iter();
        Self {
            served: flag(version, "/served"),
            fingerprint: schema.fingerprint,
            document: SchemaDocument::new(schema),
            compiled: OnceLock::new(),
            warning,
            status: version.at("/subresources/status").is_some(),
            scale,
            columns: columns(version),
            selectable: selectable
                .filter_map(|field| field.get("jsonPath")?.as_str())
                .map(|path| path.trim_start_matches('.').to_owned())
                .collect(),
            name,
        }
    }
}

/// The deprecation warning: the version's own, or one that recommends the best newer version.
fn deprecation(version: &Value, all: &[Value], group: &str, kind: &str) -> Option<String> {
    if !flag(version, "/deprecated") {
        return None;
    }
    if let Some(own) = version.get("deprecationWarning").and_then(Value::as_str) {
        return Some(own.to_owned());
    }
    let name = |version: &Value| text(version, "/name");
    let own = name(version);
    let better = all
        .iter()
        .filter(|other| flag(other, "/served") && !flag(other, "/deprecated"))
        .map(name)
        .filter(|other| priority(other) > priority(&own))
        .max_by(|a, b| priority(a).cmp(&priority(b)));
    let advice = better.map(|better| format!("; use {group}/{better} {kind}"));
    Some(format!(
        "{group}/{own} {kind} is deprecated{}",
        advice.unwrap_or_default()
    ))
}

/// The printer columns of a version; defaults to the age column.
fn columns(version: &Value) -> Vec<PrinterColumn> {
    let age = [
        serde_json::json!({"name": "Age", "type": "date", "jsonPath": ".metadata.creationTimestamp",
        "description": "CreationTimestamp is the server's time when the object was created."}),
    ];
    let named = match list(version, "/additionalPrinterColumns") {
        [] => &age[..],
        named => named,
    };
    named.iter().map(PrinterColumn::read).collect()
}

impl PrinterColumn {
    fn read(column: &Value) -> Self {
        let text = |key: &str| column.get(key).and_then(Value::as_str).unwrap_or("");
        let path = text("jsonPath");
        let description = match text("description") {
            "" => format!("Custom resource definition column (in JSONPath format): {path}"),
            description => description.to_owned(),
        };
        Self {
            definition: serde_json::json!({
                "name": text("name"), "type": text("type"), "format": text("format"), "description": description,
                "priority": column.get("priority").and_then(Value::as_i64).unwrap_or(0),
            }),
            ty: text("type").to_owned(),
            path: JsonPath::parse(path).ok(),
        }
    }
}

/// Converts `.spec.replicas` to `/spec/replicas`.
fn pointer(path: &str) -> String {
    path.trim_start_matches('.')
        .split('.')
        .map(|step| format!("/{}", step.replace('~', "~0").replace('/', "~1")))
        .collect()
}

fn conversion(spec: &Value) -> ConversionStrategy {
    match spec.at("/conversion/strategy").and_then(Value::as_str) {
        Some("Webhook") => ConversionStrategy::Webhook {
            client: spec.at("/conversion/webhook/clientConfig").cloned().unwrap_or_default(),
            review_versions: texts(spec, "/conversion/webhook/conversionReviewVersions"),
        },
        _ => ConversionStrategy::None,
    }
}

/// The status of a CRD condition.
pub fn condition<'a>(crd: &'a Value, ty: &str) -> Option<&'a str> {
    let conditions = list(crd, "/status/conditions");
    let found = conditions
        .iter()
        .find(|condition| condition.get("type").and_then(Value::as_str) == Some(ty))?;
    found.get("status").and_then(Value::as_str)
}

/// The list at a JSON pointer; empty if there is none.
pub fn list<'a>(value: &'a Value, pointer: &str) -> &'a [Value] {
    value
        .at(pointer)
        .and_then(Value::as_array)
        .map(Vec::as_slice)
        .unwrap_or_default()
}

fn text(value: &Value, pointer: &str) -> String {
    value.at(pointer).and_then(Value::as_str).unwrap_or("").to_owned()
}

/// The strings in the list at a JSON pointer.
pub fn texts(value: &Value, pointer: &str) -> Vec<String> {
    list(value, pointer)
        .iter()
        .filter_map(Value::as_str)
        .map(str::to_owned)
        .collect()
}

fn flag(value: &Value, pointer: &str) -> bool {
    value.at(pointer).and_then(Value::as_bool).unwrap_or(false)
}

/// Returns a summary of the CRD, and a schema for each version. The summary is small: it has fingerprints in place of
/// the schemas, and no managed fields.
pub fn split_schemas(mut crd: Value) -> (Value, Vec<SerializedSchema>) {
    let versions = crd.at_mut("/spec/versions").and_then(Value::as_array_mut);
    let schemas = versions.into_iter().flatten().map(take_schema).collect();
    types::meta::metadata_mut(&mut crd).remove("managedFields");
    (crd, schemas)
}

fn take_schema(version: &mut Value) -> SerializedSchema {
    let mut absent = Value::Null;
    let field = version.at_mut("/schema/openAPIV3Schema").unwrap_or(&mut absent);
    let json = field.to_string();
    let fingerprint = fingerprint(&json);
    SerializedSchema {
        document: std::mem::replace(field, fingerprint.into()),
        json,
        fingerprint,
    }
}
