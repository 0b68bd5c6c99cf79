//! A resource as it is served: its strategy, its keys in the store and the encodings of its objects. Also the table of
//! built-in resources.

use std::collections::HashMap;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use api::Error;
use api::resources::{self, ResourceInfo};
use api::schema::Message;
use bytes::Bytes;
use extensions::custom::CustomStrategy;
use serde_json::Value;
use store::StoreEntry;
use types::strategy::{GenericStrategy, Strategy};
use types::text;

use crate::{convert, gated_fields, shared_conversion};

/// One served resource in one version.
pub struct ServedResource {
    /// The resource in the requested group and version.
    pub info: Arc<ResourceInfo>,
    /// The resource in its storage group and version. Same as `info` for a custom kind, whose objects carry their own
    /// version.
    pub storage: Arc<ResourceInfo>,
    pub strategy: KindStrategy,
    /// Store key prefix of all its objects, such as `core/pods/`.
    pub prefix: String,
    pub(crate) gated_fields: gated_fields::GatedFields,
    pub(crate) conversions: shared_conversion::SharedConversions,
}

/// 406 for custom objects in protobuf.
pub fn no_protobuf() -> Error {
    let mut error = Error::not_acceptable(&[]);
    error.message = "object *unstructured.Unstructured does not implement the protobuf marshalling interface and cannot be encoded to a protobuf message".into();
    error
}

pub enum KindStrategy {
    /// From the table in `kinds`.
    BuiltIn(&'static dyn Strategy),
    /// From a CRD. A trait object, because otherwise the compiler would walk the whole CRD type to check `Send` for
    /// every future that holds a kind.
    Custom(Arc<dyn Deref<Target = CustomStrategy> + Send + Sync>),
}

impl Deref for KindStrategy {
    type Target = dyn Strategy;

    fn deref(&self) -> &Self::Target {
        match self {
            Self::BuiltIn(strategy) => *strategy,
            Self::Custom(strategy) => &***strategy,
        }
    }
}

impl ServedResource {
    /// The store key of an object; `namespace` is empty for cluster-scoped kinds.
    pub fn key(&self, namespace: &str, name: &str) -> String {
        format!("{}{namespace}/{name}", self.prefix)
    }

    /// The CRD-based strategy, if this is a custom kind.
    pub fn custom(&self) -> Option<&CustomStrategy> {
        match &self.strategy {
            KindStrategy::BuiltIn(_) => None,
            KindStrategy::Custom(custom) => Some(custom),
        }
    }

    /// The requested API version, such as `v1` or `apps/v1`.
    pub fn api_version(&self) -> String {
        api::join_api_version(&self.info.group, &self.info.version)
    }

    /// The storage API version.
    pub(crate) fn storage_api_version(&self) -> String {
        api::join_api_version(&self.storage.group, &self.storage.version)
    }

    /// True if stored objects are served without conversion.
    pub fn is_storage_version(&self) -> bool {
        Arc::ptr_eq(&self.info, &self.storage)
    }

    /// The schema of the stored form.
    pub(crate) fn message(&self) -> &'static Message {
        self.storage.message
    }

    /// True for review kinds, which are created but never stored.
    pub fn is_review(&self) -> bool {
        matches!(&*self.info.group, "authentication.k8s.io" | "authorization.k8s.io")
    }

    /// True for the `bindings` resource, which assigns a pod to a node.
    pub fn is_bindings(&self) -> bool {
        self.info.group.is_empty() && self.info.resource == "bindings"
    }

    /// A stored object as JSON in the requested version, cached for all readers.
    ///
    /// # Errors
    /// If the stored bytes cannot be decoded.
    pub fn json(&self, entry: &StoreEntry) -> Result<Bytes, Error> {
        if self.custom().is_some() || !self.is_storage_version() {
            return self.json_uncached(entry);
        }
        if let Some(json) = entry.cached_json() {
            return Ok(json);
        }
        // The copy drops spare capacity. Shrinking in place would let mimalloc keep up to half of that.
        let json = Bytes::copy_from_slice(&self.message_to_json(&entry.value)?);
        entry.cache_json(json.clone());
        Ok(json)
    }

    /// Like `json`, but not cached. Used for write responses, which may have no other reader.
    ///
    /// # Errors
    /// If the stored bytes cannot be decoded.
    pub fn json_uncached(&self, entry: &StoreEntry) -> Result<Bytes, Error> {
        if let Some(custom) = self.custom() {
            return custom.text(&entry.value);
        }
        if !self.is_storage_version() {
            let value = convert::from_storage(self, self.stored_value(entry)?);
            return Ok(text::to_ordered_json(&value, Some(self.info.message)).into());
        }
        match entry.cached_json() {
            Some(json) => Ok(json),
            None => self.message_to_json(&entry.value),
        }
    }

    /// Converts a storage-version message to JSON.
    fn message_to_json(&self, message: &[u8]) -> Result<Bytes, Error> {
        let mut out = Vec::with_capacity(message.len() * 2 + 64);
        api::codec::proto_to_json(
            self.message(),
            &self.storage_api_version(),
            &self.storage.kind,
            message,
            &mut out,
        )
        .map_err(Error::internal)?;
        Ok(out.into())
    }

    /// A stored object as a protobuf message in the requested version.
    ///
    /// # Errors
    /// If the stored bytes cannot be decoded.
    pub fn proto(&self, entry: &StoreEntry) -> Result<Bytes, Error> {
        if self.is_storage_version() {
            return Ok(entry.value.clone());
        }
        let value = self.value(entry)?;
        api::codec::value_to_proto(self.info.message, &value)
            .map(Bytes::from)
            .map_err(Error::internal)
    }

    /// A stored object in the requested version.
    ///
    /// # Errors
    /// If the stored bytes cannot be decoded.
    pub fn value(&self, entry: &StoreEntry) -> Result<Value, Error> {
        Ok(convert::from_storage(self, self.stored_value(entry)?))
    }

    /// A stored object in the storage version.
    ///
    /// # Errors
    /// If the stored bytes cannot be decoded.
    pub fn stored_value(&self, entry: &StoreEntry) -> Result<Value, Error> {
        self.decode_stored(&entry.value)
    }

    pub(crate) fn decode_stored(&self, message: &[u8]) -> Result<Value, Error> {
        match self.custom() {
            Some(custom) => custom.value(message),
            None => self.with_type(api::codec::proto_to_value(self.message(), message)),
        }
    }

    /// A stored object with [packed](api::codec::packed) field sets.
    pub(crate) fn decode_packed(&self, message: &[u8]) -> Result<Value, Error> {
        match self.custom() {
            Some(custom) => custom.packed_value(message),
            None => self.with_type(api::codec::proto_to_packed_value(self.message(), message)),
        }
    }

    fn with_type(&self, decoded: Result<Value, api::codec::Error>) -> Result<Value, Error> {
        let mut value = decoded.map_err(Error::internal)?;
        if let Some(map) = value.as_object_mut() {
            map.insert("apiVersion".into(), self.storage_api_version().into());
            map.insert("kind".into(), (*self.storage.kind).into());
        }
        Ok(value)
    }

    /// The object in the Kubernetes protobuf envelope.
    ///
    /// # Errors
    /// 406 for custom objects, which have no protobuf encoding; an error if the stored bytes cannot be decoded.
    pub fn envelope(&self, entry: &StoreEntry) -> Result<Vec<u8>, Error> {
        if self.custom().is_some() {
            return Err(no_protobuf());
        }
        Ok(api::codec::wrap(
            &self.api_version(),
            &self.info.kind,
            &self.proto(entry)?,
        ))
    }

    /// The resource as error messages name it.
    pub fn group_resource(&self) -> api::GroupResource {
        api::GroupResource {
            group: self.info.group.clone().into_owned(),
            resource: self.info.resource.clone().into_owned(),
        }
    }

    /// The kind as validation errors name it. Uses the storage group, since events have two groups.
    pub(crate) fn group_kind(&self) -> api::GroupKind {
        api::GroupKind {
            group: self.storage.group.clone().into_owned(),
            kind: self.storage.kind.clone().into_owned(),
        }
    }
}

/// Every built-in resource, in the order of `api::resources::all`.
pub fn kinds() -> &'static [Arc<ServedResource>] {
    static KINDS: OnceLock<Vec<Arc<ServedResource>>> = OnceLock::new();
    KINDS.get_or_init(|| {
        let infos: Vec<Arc<ResourceInfo>> = resources::all().iter().cloned().map(Arc::new).collect();
        infos.iter().map(|info| Arc::new(register(info, &infos))).collect()
    })
}

/// A built-in resource by group, version and plural.
pub fn find(group: &str, version: &str, resource: &str) -> Option<&'static Arc<ServedResource>> {
    static INDEX: OnceLock<HashMap<(&str, &str), Vec<&'static Arc<ServedResource>>>> = OnceLock::new();
    let index = INDEX.get_or_init(|| {
        let mut index: HashMap<_, Vec<_>> = HashMap::new();
        for kind in kinds() {
            index
                .entry((&*kind.info.group, &*kind.info.resource))
                .or_default()
                .push(kind);
        }
        index
    });
    index
        .get(&(group, resource))?
        .iter()
        .copied()
        .find(|k| k.info.version == version)
}

fn register(info: &Arc<ResourceInfo>, all: &[Arc<ResourceInfo>]) -> ServedResource {
    static DEFAULT_STRATEGY: GenericStrategy = GenericStrategy { generation: false };
    // Events are the same objects in two API groups.
    let (group, version) = match (&*info.group, &*info.resource) {
        ("events.k8s.io", "events") => ("", "v1"),
        (group, _) => (group, &*info.storage_version),
    };
    let storage = all
        .iter()
        .find(|i| i.group == group && i.version == version && i.resource == info.resource)
        .unwrap_or(info)
        .clone();
    let strategy = kinds::STRATEGIES
        .iter()
        .find(|(g, r, _)| *g == storage.group && *r == storage.resource)
        .map_or(&DEFAULT_STRATEGY as &dyn Strategy, |(_, _, strategy)| *strategy);
    let group = if storage.group.is_empty() {
        "core"
    } else {
        &storage.group
    };
    ServedResource {
        prefix: format!("{group}/{}/", storage.resource),
        gated_fields: gated_fields::GatedFields::of(storage.message),
        conversions: Default::default(),
        info: info.clone(),
        storage,
        strategy: KindStrategy::BuiltIn(strategy),
    }
}
