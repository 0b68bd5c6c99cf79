//! The version in which a webhook sees a request. With `matchPolicy: Equivalent` it may differ from the request's own.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::apply::{self, KindSchema};
use api::codec::packed;
use api::{At, Error, schema};
use extensions::custom::CustomStrategy;
use registry::admission::AdmissionRequest;
use registry::apply::schema_violations;
use registry::decode::{self, ExpectedType};
use registry::{ServedResource, convert, crd_kinds, scale};
use serde_json::Value;
use types::field::text;
use types::meta;

use super::rules::RuleAttributes;
use crate::PluginContext;

/// A resource version and subresource.
#[derive(Clone)]
pub(crate) struct RequestForm {
    kind: Arc<ServedResource>,
    subresource: String,
}

enum ObjectShape {
    /// The resource's own object.
    Whole,
    /// The `scale` subresource's view.
    Scale,
    /// An object of another kind: a Binding, an Eviction, the options of a connection.
    Other,
}

impl RequestForm {
    /// The form in which the request was received.
    pub(crate) fn requested(request: &AdmissionRequest<'_>) -> Option<Self> {
        Some(Self {
            kind: request.kind.clone()?,
            subresource: request.attributes.subresource.clone(),
        })
    }

    /// The other versions (and groups) under which the same objects are served.
    pub(crate) fn equivalents(&self) -> impl Iterator<Item = Self> {
        let same = |kind: &&Arc<ServedResource>| kind.prefix == self.kind.prefix && !Arc::ptr_eq(kind, &self.kind);
        let has = |kind: &Arc<ServedResource>| {
            self.subresource.is_empty() || kind.info.subresource(&self.subresource).is_some()
        };
        let built_in = registry::kinds().iter().filter(same).cloned();
        let kinds = built_in.chain(self.other_versions()).filter(has);
        kinds.map(|kind| Self {
            kind,
            subresource: self.subresource.clone(),
        })
    }

    fn other_versions(&self) -> Vec<Arc<ServedResource>> {
        let Some(custom) = self.kind.custom() else {
            return Vec::new();
        };
        let definition = &custom.definition;
        let versions = definition.versions.iter().enumerate();
        let others = versions.filter(|(_, version)| version.served && version.name != custom.version().name);
        others
            .filter_map(|(index, _)| crd_kinds::kind_for_version(definition, index))
            .collect()
    }

    /// The request in this form as rules see it.
    pub(crate) fn rule_attributes<'a>(&'a self, operation: &'a str, namespace: &'a str) -> RuleAttributes<'a> {
        RuleAttributes {
            operation,
            group: &self.kind.info.group,
            version: &self.kind.info.version,
            resource: &self.kind.info.resource,
            subresource: &self.subresource,
            namespace,
        }
    }

    /// Group, version and plural.
    pub(crate) fn resource(&self) -> [&str; 3] {
        let info = &self.kind.info;
        [&info.group, &info.version, &info.resource]
    }

    /// Group, version and kind of the object.
    pub(crate) fn kind(&self) -> [&str; 3] {
        let info = &self.kind.info;
        match info.subresource(&self.subresource) {
            Some(sub) => [&sub.group, &sub.version, &sub.kind],
            None => [&info.group, &info.version, &info.kind],
        }
    }

    /// Empty, `status`, ...
    pub(crate) fn subresource(&self) -> &str {
        &self.subresource
    }

    fn shape(&self) -> ObjectShape {
        match self.kind()[2] {
            "Scale" if self.subresource == "scale" => ObjectShape::Scale,
            kind if kind == self.kind.info.kind => ObjectShape::Whole,
            _ => ObjectShape::Other,
        }
    }

    /// Converts an object from the pipeline's version to this form; null stays null.
    ///
    /// # Errors
    ///
    /// A CRD's conversion webhook fails.
    pub(crate) async fn convert_object(&self, cx: &PluginContext, object: &Value) -> Result<Value, Error> {
        if object.is_null() {
            return Ok(Value::Null);
        }
        let mut shown = match (self.shape(), self.kind.custom()) {
            (ObjectShape::Whole, Some(custom)) => converted(cx, custom, object).await?,
            (ObjectShape::Whole, None) => convert::from_storage(&self.kind, object.clone()),
            (ObjectShape::Scale, _) => scale::from_object(&self.kind, object),
            (ObjectShape::Other, _) => object.clone(),
        };
        packed::unpack(&mut shown);
        Ok(shown)
    }

    /// The labels of an object in the admission pipeline, which are the same in every version; `None` if it has no
    /// metadata.
    pub(crate) fn labels(&self, object: &Value) -> Option<BTreeMap<String, String>> {
        object.get("metadata")?;
        Some(match self.shape() {
            ObjectShape::Scale => BTreeMap::new(),
            _ => meta::labels(object),
        })
    }

    /// Merges an apply configuration into an object of this form.
    ///
    /// # Errors
    ///
    /// The configuration does not fit the kind.
    pub(crate) fn merge(&self, object: &Value, config: &Value) -> Result<Value, String> {
        let [group, version, kind] = self.kind();
        let schema = match (self.kind.custom(), schema::for_kind(group, version, kind)) {
            (Some(custom), _) if matches!(self.shape(), ObjectShape::Whole) => {
                KindSchema::Shape(custom.version().shape())
            }
            (_, Some(message)) => KindSchema::Message(message),
            _ => KindSchema::Shape(&apply::CustomSchema::Deduced),
        };
        if let Some(faults) = schema_violations(schema, config) {
            return Err(format!("failed to convert patch object to typed object: {faults}"));
        }
        apply::merge(schema, object, config).map_err(|error| format!("invalid ApplyConfiguration: {error}"))
    }

    /// The fields of an object in this form that its kind does not have: `unknown field "spec.x"`. Schemas of custom kinds drop them.
    pub(crate) fn unknown_fields(&self, object: &Value) -> Vec<String> {
        match (self.shape(), self.kind.custom()) {
            (ObjectShape::Whole, None) => {
                api::codec::unknown_fields(self.kind.expected_type(&self.kind.api_version()).message, object)
            }
            _ => Vec::new(),
        }
    }

    /// Converts a mutated object back to the pipeline's version, with type checks and defaults. `requested` is
    /// the request's form.
    ///
    /// # Errors
    ///
    /// The object does not fit the kind; the error names the field.
    pub(crate) async fn convert_back(
        &self,
        cx: &PluginContext,
        requested: &Self,
        changed: &Value,
        object: &Value,
    ) -> Result<Value, Error> {
        match self.shape() {
            ObjectShape::Whole => {
                let normal = decode::normalize(self.kind.expected_type(&self.kind.api_version()), changed.clone())?;
                let mut new = match requested.kind.custom() {
                    Some(custom) => converted(cx, custom, &normal).await?,
                    None => convert::to_storage(&self.kind, normal),
                };
                keep_system_fields(&mut new, object);
                packed::pack(&mut new);
                requested.kind.strategy.default(&mut new);
                Ok(new)
            }
            ObjectShape::Scale => {
                let view = self.normalized(changed)?;
                let replicas = view.at("/spec/replicas").cloned().unwrap_or_else(|| 0.into());
                let mut new = object.clone();
                scale::set_at_pointer(&mut new, self.kind.strategy.scale().spec_replicas, replicas);
                Ok(new)
            }
            ObjectShape::Other => self.normalized(changed),
        }
    }

    /// An object of a subresource's own kind, with its types checked.
    fn normalized(&self, changed: &Value) -> Result<Value, Error> {
        let [group, version, kind] = self.kind();
        let api_version = api::join_api_version(group, version);
        let message = schema::for_kind(group, version, kind);
        let message = message.ok_or_else(|| Error::internal(format!("no schema for {api_version} {kind}")))?;
        let expected = ExpectedType {
            api_version: &api_version,
            kind,
            message,
            custom: None,
        };
        decode::normalize(expected, changed.clone())
    }
}

/// Converts a custom object to the version of the given kind.
async fn converted(cx: &PluginContext, custom: &CustomStrategy, object: &Value) -> Result<Value, Error> {
    if text(object, "/apiVersion") == custom.api_version() {
        return Ok(object.clone());
    }
    if let Some(renamed) = custom.convert_trivially(object, custom.api_version()) {
        return Ok(renamed);
    }
    let webhooks = cx.catalog.webhooks();
    let converted = webhooks
        .convert(custom, &custom.version().name, vec![object.clone()])
        .await?;
    let converted = converted.into_iter().next();
    let mut converted = converted.ok_or_else(|| Error::internal("conversion lost an object"))?;
    custom.normalize(&mut converted).map_err(Error::internal)?;
    Ok(converted)
}

/// Restores the metadata that only the server may set.
fn keep_system_fields(new: &mut Value, old: &Value) {
    for field in [
        "uid",
        "creationTimestamp",
        "generation",
        "deletionTimestamp",
        "deletionGracePeriodSeconds",
    ] {
        match old.at(&format!("/metadata/{field}")) {
            Some(value) => meta::metadata_mut(new).insert(field.to_owned(), value.clone()),
            None => meta::metadata_mut(new).remove(field),
        };
    }
}
