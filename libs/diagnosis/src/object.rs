//! Decodes objects, and lets those of different kinds be kept and handled together.

use std::any::Any;

use api::meta::ObjectMeta;
use api::{Object, codec, resources};
use serde::de::{DeserializeOwned, Error as _};
use serde_json::Value;

use crate::ObjectRef;
use crate::fields::{entry, text};

/// A typed object or a [`View`].
pub(crate) trait AnyObject: Any + Send + Sync + 'static {
    fn meta(&self) -> &ObjectMeta;

    fn reference(&self) -> ObjectRef;

    fn annotation(&self, key: &str) -> Option<&str> {
        entry(&self.meta().annotations, key).map(String::as_str)
    }

    fn label(&self, key: &str) -> Option<&str> {
        entry(&self.meta().labels, key).map(String::as_str)
    }
}

pub(crate) fn downcast<T: AnyObject>(object: &dyn AnyObject) -> Option<&T> {
    let object: &dyn Any = object;
    object.downcast_ref()
}

impl<K: Object> AnyObject for K {
    fn meta(&self) -> &ObjectMeta {
        self.metadata()
    }

    fn reference(&self) -> ObjectRef {
        ObjectRef::new(K::API_VERSION, K::KIND, self.namespace(), self.name())
    }
}

/// An object of a kind that `api` has no decoder for. `T` has the fields that the rules read.
pub(crate) struct View<T> {
    pub api_version: String,
    kind: String,
    metadata: ObjectMeta,
    pub body: T,
}

impl<T> View<T> {
    pub fn name(&self) -> &str {
        text(&self.metadata.name)
    }

    pub fn namespace(&self) -> &str {
        text(&self.metadata.namespace)
    }
}

impl<T: Send + Sync + 'static> AnyObject for View<T> {
    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn reference(&self) -> ObjectRef {
        ObjectRef::new(&self.api_version, &self.kind, self.namespace(), self.name())
    }
}

/// Stands for an object that exists, but was too large or could not be decoded. It has only a name and a namespace.
pub(crate) type Unreadable = View<()>;

impl Unreadable {
    pub fn of(object: &Value) -> Self {
        let field = |name: &str| object["metadata"][name].as_str().map(str::to_owned);
        let metadata = ObjectMeta {
            name: field("name"),
            namespace: field("namespace"),
            ..ObjectMeta::default()
        };
        view(object, metadata, ())
    }
}

fn view<T>(object: &Value, metadata: ObjectMeta, body: T) -> View<T> {
    let field = |name: &str| object[name].as_str().unwrap_or_default().to_owned();
    View {
        api_version: field("apiVersion"),
        kind: field("kind"),
        metadata,
        body,
    }
}

pub(crate) type Decoder = fn(Value) -> serde_json::Result<Box<dyn AnyObject>>;

pub(crate) fn decode_typed<K: Object>(object: Value) -> serde_json::Result<Box<dyn AnyObject>> {
    Ok(Box::new(K::from_value(object).map_err(serde_json::Error::custom)?))
}

pub(crate) fn decode_view<T>(object: Value) -> serde_json::Result<Box<dyn AnyObject>>
where
    T: DeserializeOwned + Send + Sync + 'static,
{
    Ok(Box::new(view(&object, metadata_of(&object)?, T::deserialize(&object)?)))
}

/// Goes through protobuf, for which `api` has compiled the decoder.
pub(crate) fn metadata_of(object: &Value) -> serde_json::Result<ObjectMeta> {
    let schema = resources::custom_message().ok_or_else(|| serde_json::Error::custom("metadata has no schema"))?;
    let message = codec::value_to_proto(schema, object).map_err(serde_json::Error::custom)?;
    codec::object_meta(&message).map_err(serde_json::Error::custom)
}
