//! [`CustomStrategy`] is the [`Strategy`] of one CRD version. It also converts between the stored form and the
//! requested version.

use std::collections::HashSet;
use std::sync::Arc;

use api::{At, Error, FieldError, FieldErrorKind, codec};
use bytes::Bytes;
use jiff::Timestamp;
use serde_json::{Value, json};
use types::field::ErrorList;
use types::strategy::{ScaleFieldPaths, Strategy, WriteContext, remove, restore};
use types::{meta, table};

use super::definition::{CompiledCrd, ConversionStrategy, CrdVersion, PrinterColumn, ScalePaths};
use super::schema::{default, lists, metadata, prune, validate};
use super::value::{self, StoredCustomObject};

/// The strategy for one version of a CRD.
pub struct CustomStrategy {
    pub definition: Arc<CompiledCrd>,
    index: usize,
    api_version: String,
}

impl CustomStrategy {
    /// `index` must be a valid version index.
    pub fn new(definition: Arc<CompiledCrd>, index: usize) -> Self {
        let api_version = definition.api_version(&definition.versions[index].name);
        Self {
            definition,
            index,
            api_version,
        }
    }

    pub fn version(&self) -> &CrdVersion {
        &self.definition.versions[self.index]
    }

    /// The version of `<group>/<version>`, if the CRD has it.
    pub fn version_of(&self, api_version: &str) -> Option<&CrdVersion> {
        let (group, version) = api_version.split_once('/')?;
        self.definition
            .version(version)
            .filter(|_| group == self.definition.group)
    }

    /// Converts an object to another version if the conversion strategy is `None`.
    pub fn convert_trivially(&self, object: &Value, api_version: &str) -> Option<Value> {
        let version = self.version_of(api_version)?;
        if self.definition.conversion != ConversionStrategy::None {
            return None;
        }
        let mut renamed = object.clone();
        prune::prune(&mut renamed, version.schema());
        renamed["apiVersion"] = api_version.into();
        Some(renamed)
    }

    /// `<group>/<version>`.
    pub fn api_version(&self) -> &str {
        &self.api_version
    }

    /// Whether a stored object needs webhook conversion to this version.
    pub fn needs_webhook(&self, message: &[u8]) -> bool {
        self.definition.conversion != ConversionStrategy::None
            && StoredCustomObject::read(message).version != self.version().name
    }

    /// Whether a stored object is in another version than the one that the CRD now stores.
    pub fn needs_migration(&self, message: &[u8]) -> bool {
        StoredCustomObject::read(message).version != self.definition.storage().name
    }

    /// A stored object as JSON text; most are served as they are stored.
    ///
    /// # Errors
    /// When it cannot be read.
    pub fn text(&self, message: &[u8]) -> Result<Bytes, Error> {
        let stored = StoredCustomObject::read(message);
        if stored.fingerprint == self.version().fingerprint {
            return stored.text(&self.api_version, &self.definition.kind);
        }
        let value = self.value(message)?;
        serde_json::to_vec(&value).map(Bytes::from).map_err(Error::internal)
    }

    /// Decodes a stored object under the current schemas.
    ///
    /// # Errors
    ///
    /// It cannot be decoded.
    pub fn value(&self, message: &[u8]) -> Result<Value, Error> {
        self.decode(message, codec::proto_to_value)
    }

    /// Like [`Self::value`], with [packed](codec::packed) field sets.
    ///
    /// # Errors
    ///
    /// It cannot be decoded.
    pub fn packed_value(&self, message: &[u8]) -> Result<Value, Error> {
        self.decode(message, codec::proto_to_packed_value)
    }

    fn decode(&self, message: &[u8], metadata: value::MetadataDecoder) -> Result<Value, Error> {
        let stored = StoredCustomObject::read(message);
        let mut object = stored.value(&self.api_version, &self.definition.kind, metadata)?;
        if stored.fingerprint == self.version().fingerprint {
            return Ok(object);
        }
        // It was written under an earlier schema or in another version.
        let written_in = self.definition.version(stored.version);
        if let Some(version) = written_in.filter(|version| version.fingerprint != stored.fingerprint) {
            prune::prune(&mut object, version.schema());
            default::apply(&mut object, version.schema());
        }
        prune::prune(&mut object, self.version().schema());
        Ok(object)
    }

    /// A stored object in the version it was written in, for conversion.
    ///
    /// # Errors
    /// When it cannot be read.
    pub fn as_written(&self, message: &[u8]) -> Result<Value, Error> {
        let stored = StoredCustomObject::read(message);
        let api_version = self.definition.api_version(stored.version);
        let mut object = stored.value(&api_version, &self.definition.kind, codec::proto_to_value)?;
        let written_in = self.definition.version(stored.version);
        if let Some(version) = written_in.filter(|version| version.fingerprint != stored.fingerprint) {
            prune::prune(&mut object, version.schema());
            default::apply(&mut object, version.schema());
        }
        Ok(object)
    }

    /// Whether converting objects from this version to the given one requires a webhook.
    pub fn converts_to(&self, version: &str) -> bool {
        self.definition.conversion != ConversionStrategy::None && self.version().name != version
    }

    /// Encodes an object of this version in the stored form.
    ///
    /// # Errors
    ///
    /// 400 for invalid metadata.
    pub fn encode(&self, object: &Value) -> Result<Bytes, Error> {
        value::encode(object, &self.version().name, self.version().fingerprint)
    }

    /// Encodes an object that is already in the storage version's shape.
    ///
    /// # Errors
    ///
    /// 400 for invalid metadata.
    pub fn encode_for_storage(&self, object: &mut Value) -> Result<Bytes, Error> {
        let storage = self.definition.storage();
        let mut fingerprint = storage.fingerprint;
        if fingerprint != self.version().fingerprint {
            prune::prune(object, storage.schema());
            // Only the request version's defaults are persisted; the storage version's are applied on every read.
            let mut full = object.clone();
            default::apply(&mut full, storage.schema());
            if full != *object {
                fingerprint = 0;
            }
        }
        value::encode(object, &storage.name, fingerprint)
    }

    /// Coerces metadata to `ObjectMeta` and prunes unknown fields, returning their paths.
    ///
    /// # Errors
    ///
    /// The metadata is invalid.
    pub fn normalize(&self, object: &mut Value) -> Result<Vec<String>, codec::Error> {
        let schema = self.version().schema();
        if !object.is_object() {
            let found = validate::type_name(object);
            let expected = "map[string]interface {}";
            return Err(codec::Error::Value(format!(
                "json: cannot unmarshal {found} into Go value of type {expected}"
            )));
        }
        let mut unknown = prune::prune(object, schema);
        if let Some(own) = object.get_mut("metadata") {
            unknown.extend(metadata::normalize(own)?);
        }
        unknown.extend(metadata::normalize_embedded(object, schema)?);
        Ok(unknown)
    }

    /// The table columns, starting with the name.
    pub fn columns(&self) -> Value {
        let name = json!({"name": "Name", "type": "string", "format": "name", "priority": 0,
            "description": "Name must be unique within a namespace. Is required when creating resources, although some resources may allow a client to request the generation of an appropriate name automatically. Name is primarily intended for creation idempotence and configuration definition. Cannot be updated. More info: https://kubernetes.io/docs/concepts/overview/working-with-objects/names#names"});
        let own = self.version().columns.iter().map(|column| column.definition.clone());
        std::iter::once(name).chain(own).collect()
    }

    fn validate_object(&self, cx: &WriteContext<'_>, object: &Value, old: Option<&Value>) -> Vec<FieldError> {
        let schema = self.version().schema();
        let mut faults = validate::validate("", object, old, schema);
        if let Some(scale) = &self.version().scale {
            faults.extend(validate_replicas(object, &scale.spec_replicas));
            faults.extend(validate_scale_status(object, scale));
        }
        faults.extend(metadata::validate_embedded(object, schema));
        self.validate_lists_and_rules(cx, object, old, &mut faults);
        faults
    }

    /// Validates only the status. Paths in messages are relative to it, as upstream.
    fn validate_status(&self, cx: &WriteContext<'_>, object: &Value, old: &Value) -> Vec<FieldError> {
        let schema = self.version().schema();
        let mut faults = Vec::new();
        if let (Some(status), Some(schema)) = (object.get("status"), schema.properties.get("status")) {
            faults = validate::validate("", status, old.get("status"), schema);
            for fault in &mut faults {
                fault.field = match fault.field.as_str() {
                    validate::NIL_PATH => "status".to_owned(),
                    field => format!("status.{field}"),
                };
            }
        }
        if let Some(scale) = &self.version().scale {
            faults.extend(validate_scale_status(object, scale));
        }
        self.validate_lists_and_rules(cx, object, Some(old), &mut faults);
        faults
    }

    /// Validates set and map lists, then CEL rules unless an error blocks them.
    fn validate_lists_and_rules(
        &self,
        cx: &WriteContext<'_>,
        object: &Value,
        old: Option<&Value>,
        faults: &mut Vec<FieldError>,
    ) {
        let schema = self.version().schema();
        if old.is_none_or(|old| lists::duplicates(old, schema).is_empty()) {
            faults.extend(lists::duplicates(object, schema));
        }
        let rules = self.version().rules();
        if rules.is_empty() {
            return;
        }
        // Rules are not evaluated on an object that does not match their types.
        if is_blocking(faults) {
            let why = "some validation rules were not checked because the object was invalid; correct the existing errors to complete validation";
            return faults.push(FieldError::invalid(validate::NIL_PATH, "null", why));
        }
        let verdict = rules.validate(object, old, schema);
        faults.extend(verdict.faults);
        let tolerated = verdict.tolerated.iter().map(ToString::to_string);
        cx.warned.lock().extend(tolerated);
    }
}

fn validate_replicas(object: &Value, pointer: &str) -> Option<FieldError> {
    let path = pointer.replace('/', ".");
    let value = object.at(pointer).filter(|value| !value.is_null())?;
    match value.as_i64() {
        None => {
            let why = accessor_error(&path, value, "int64");
            Some(FieldError::invalid(path, 0, why))
        }
        Some(number) if number < 0 => Some(FieldError::invalid(path, number, "should be a non-negative integer")),
        Some(number) if number > i64::from(i32::MAX) => {
            let why = format!("should be less than or equal to {}", i32::MAX);
            Some(FieldError::invalid(path, number, why))
        }
        Some(_) => None,
    }
}

fn accessor_error(path: &str, value: &Value, expected: &str) -> String {
    let shown = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let found = api::go::type_name(value);
    format!("{path} accessor error: {shown} is of the type {found}, expected {expected}")
}

fn validate_scale_status(object: &Value, scale: &ScalePaths) -> Vec<FieldError> {
    let selector = scale.selector.as_deref().and_then(|pointer| {
        let value = object.at(pointer)?;
        let path = pointer.replace('/', ".");
        let why = accessor_error(&path, value, "string");
        (!value.is_string() && !value.is_null()).then(|| FieldError::invalid(path, "", why))
    });
    validate_replicas(object, &scale.status_replicas)
        .into_iter()
        .chain(selector)
        .collect()
}

/// Whether the errors mean that the object does not match the rules' types.
fn is_blocking(faults: &[FieldError]) -> bool {
    use FieldErrorKind::{NotSupported, Required, TooLong, TooMany, TypeInvalid};
    let blocks = |fault: &FieldError| matches!(fault.kind, NotSupported | Required | TooLong | TooMany | TypeInvalid);
    faults.iter().any(blocks)
}

impl CustomStrategy {
    /// The initial status comes from the schema's defaults, not from the client.
    fn default_status(&self, object: &mut Value) {
        if object.get("status").is_none() {
            self.default(object);
        }
    }
}

impl Strategy for CustomStrategy {
    fn openapi_schema(&self) -> Option<Arc<Value>> {
        Some(Arc::new(self.version().document()))
    }

    fn default(&self, object: &mut Value) {
        default::apply(object, self.version().schema());
    }

    fn tracks_generation(&self) -> bool {
        true
    }

    fn is_desired_state(&self, field: &str) -> bool {
        field != "metadata" && (field != "status" || !self.version().status)
    }

    fn prepare_create(&self, _cx: &WriteContext<'_>, object: &mut Value) {
        if self.version().status {
            remove(object, "status");
            self.default_status(object);
        }
    }

    fn kept_by_status(&self) -> &'static [&'static str] {
        &["spec", "metadata"]
    }

    fn prepare_update(&self, cx: &WriteContext<'_>, new: &mut Value, old: &Value) {
        if cx.subresource == "status" {
            // Of the metadata, only managed fields may change with the status.
            let managers = new.at("/metadata/managedFields").cloned();
            let (status, version) = (
                new.get("status").cloned(),
                meta::text(new, "resourceVersion").to_owned(),
            );
            *new = old.clone();
            match status {
                Some(status) => new["status"] = status,
                None => remove(new, "status"),
            }
            if let Some(managers) = managers {
                meta::metadata_mut(new).insert("managedFields".into(), managers);
            }
            meta::metadata_mut(new).insert("resourceVersion".into(), version.into());
        } else if self.version().status {
            restore(new, old, "status");
            self.default_status(new);
        }
    }

    fn validate(&self, cx: &WriteContext<'_>, object: &Value) -> ErrorList {
        self.validate_object(cx, object, None).into_iter().collect()
    }

    fn validate_update(&self, cx: &WriteContext<'_>, new: &Value, old: &Value) -> ErrorList {
        let faults = match cx.subresource {
            "status" => self.validate_status(cx, new, old),
            _ => self.validate_object(cx, new, Some(old)),
        };
        faults.into_iter().collect()
    }

    fn warnings(&self, new: &Value, old: Option<&Value>) -> Vec<String> {
        let before: HashSet<&str> = old.into_iter().flat_map(meta::finalizers).collect();
        let added = meta::finalizers(new)
            .into_iter()
            .filter(|name| !before.contains(name) && !name.contains('/'));
        added
            .filter(|name| !matches!(*name, "orphan" | "foregroundDeletion" | "kubernetes"))
            .map(|name| format!("metadata.finalizers: {name:?}: prefer a domain-qualified finalizer name including a path (/) to avoid accidental conflicts with other finalizer writers"))
            .collect()
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let cells = self.version().columns.iter().map(|column| cell(column, object, now));
        std::iter::once(table::name(object)).chain(cells).collect()
    }

    fn selects(&self, field: &str) -> bool {
        self.version().selectable.iter().any(|selectable| selectable == field)
    }

    fn selectable_field_value(&self, object: &Value, field: &str) -> Option<String> {
        let found = field.split('.').try_fold(object, |value, step| value.get(step))?;
        match found {
            Value::String(text) => Some(text.clone()),
            Value::Bool(_) | Value::Number(_) => Some(found.to_string()),
            _ => None,
        }
    }

    fn create_on_update(&self) -> bool {
        false
    }

    fn unconditional_update(&self) -> bool {
        false
    }

    fn scale(&self) -> ScaleFieldPaths<'_> {
        self.version()
            .scale
            .as_ref()
            .map_or_else(ScaleFieldPaths::default, |paths| ScaleFieldPaths {
                spec_replicas: &paths.spec_replicas,
                status_replicas: &paths.status_replicas,
                selector: paths.selector.as_deref(),
            })
    }
}

/// The value of a column for an object.
fn cell(column: &PrinterColumn, object: &Value, now: Timestamp) -> Value {
    let found = column.path.as_ref().and_then(|path| path.find(object).first().copied());
    let Some(value) = found.filter(|value| !value.is_null()) else {
        return Value::Null;
    };
    match (column.ty.as_str(), value) {
        ("string", Value::String(text)) => json!(text),
        ("string", other) => json!(other.to_string()),
        ("integer", Value::Number(number)) => number
            .as_i64()
            .or_else(|| number.as_f64().map(|float| float as i64))
            .map_or(Value::Null, Value::from),
        ("number", Value::Number(_)) | ("boolean", Value::Bool(_)) => value.clone(),
        ("date", Value::String(text)) if text.parse::<Timestamp>().is_err() => json!("<invalid>"),
        ("date", Value::String(_)) => table::since(Some(value), now),
        _ => Value::Null,
    }
}
