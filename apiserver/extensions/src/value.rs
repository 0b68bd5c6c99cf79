//! The stored form of a custom object: a protobuf message of the object's metadata (field 1, as in every kind, so that the store and all
//! selectors read it as it is), the rest of the object as JSON text (2), the version it was written in (3) and the fingerprint of the schema
//! it has been pruned by and defaulted from (4).
//!
//! While the fingerprint matches the current schema, the object is served as stored.

use api::Error;
use api::schema::{self, Message};
use bytes::Bytes;
use serde_json::{Map, Value};
use types::wire::{self, WireValue};

use super::schema::META_FIELDS;

const REST: u32 = 2;
const VERSION: u32 = 3;
const FINGERPRINT: u32 = 4;

/// Determines whether field sets are [packed](api::codec::packed).
pub(crate) type MetadataDecoder = fn(&'static Message, &[u8]) -> Result<Value, api::codec::Error>;

/// A stored object, not yet decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StoredCustomObject<'a> {
    message: &'a [u8],
    /// `{"spec": ..}`: everything but type and metadata.
    rest: &'a [u8],
    /// As `v1`.
    pub version: &'a str,
    /// The schema's [`fingerprint`].
    pub fingerprint: u64,
}

impl<'a> StoredCustomObject<'a> {
    /// Reads the message of an object.
    pub(crate) fn read(message: &'a [u8]) -> Self {
        let mut stored = Self {
            message,
            rest: b"{}",
            version: "",
            fingerprint: 0,
        };
        for (tag, raw) in wire::fields(message) {
            match (tag, raw) {
                (REST, WireValue::Bytes(rest)) => stored.rest = rest,
                (VERSION, WireValue::Bytes(version)) => stored.version = std::str::from_utf8(version).unwrap_or(""),
                (FINGERPRINT, WireValue::Number(number)) => stored.fingerprint = number,
                _ => {}
            }
        }
        stored
    }

    /// The stored object as JSON text, with the given type.
    ///
    /// # Errors
    ///
    /// If the metadata cannot be decoded.
    pub(crate) fn text(&self, api_version: &str, kind: &str) -> Result<Bytes, Error> {
        let mut out = Vec::with_capacity(self.message.len() * 2 + 64);
        api::codec::proto_to_json(root()?, api_version, kind, self.message, &mut out).map_err(Error::internal)?;
        // Concatenate the members of both objects.
        if let [b'{', rest @ ..] = self.rest
            && rest != b"}"
        {
            out.pop();
            out.push(b',');
            out.extend_from_slice(rest);
        }
        Ok(out.into())
    }

    /// The stored object as a value, with the given type.
    ///
    /// # Errors
    ///
    /// If it cannot be decoded.
    pub(crate) fn value(&self, api_version: &str, kind: &str, decode: MetadataDecoder) -> Result<Value, Error> {
        let mut whole = decode(root()?, self.message).map_err(Error::internal)?;
        let mut object: Map<String, Value> = serde_json::from_slice(self.rest).map_err(Error::internal)?;
        object.insert("apiVersion".into(), api_version.into());
        object.insert("kind".into(), kind.into());
        let metadata = whole.get_mut("metadata").map(Value::take).unwrap_or_default();
        object.insert("metadata".into(), metadata);
        Ok(Value::Object(object))
    }
}

fn root() -> Result<&'static Message, Error> {
    api::resources::custom_message().ok_or_else(|| Error::internal("no schema for PartialObjectMetadata"))
}

/// Encodes the stored form.
///
/// # Errors
///
/// 400 for invalid metadata.
pub(crate) fn encode(object: &Value, version: &str, fingerprint: u64) -> Result<Bytes, Error> {
    let meta = schema::message("k8s.io.apimachinery.pkg.apis.meta.v1.ObjectMeta")
        .ok_or_else(|| Error::internal("no schema for ObjectMeta"))?;
    let empty = Value::Object(Map::new());
    let metadata = api::codec::value_to_proto(meta, object.get("metadata").unwrap_or(&empty))
        .map_err(|error| Error::bad_request(error.to_string()))?;
    let mut out = Vec::with_capacity(metadata.len() + 256);
    wire::put_bytes(&mut out, wire::METADATA, &metadata);
    wire::put_bytes(&mut out, REST, &rest(object)?);
    wire::put_bytes(&mut out, VERSION, version.as_bytes());
    wire::put_varint(&mut out, u64::from(FINGERPRINT << 3));
    wire::put_varint(&mut out, fingerprint);
    Ok(out.into())
}

fn rest(object: &Value) -> Result<Vec<u8>, Error> {
    let mut out = vec![b'{'];
    let members = object.as_object().into_iter().flatten();
    for (key, value) in members.filter(|(key, _)| !META_FIELDS.contains(&key.as_str())) {
        if out.len() > 1 {
            out.push(b',');
        }
        serde_json::to_writer(&mut out, key).map_err(Error::internal)?;
        out.push(b':');
        serde_json::to_writer(&mut out, value).map_err(Error::internal)?;
    }
    out.push(b'}');
    Ok(out)
}

/// Identifies a schema: the first bytes of the hash of its canonical text. Identical on every server.
pub(crate) fn fingerprint(schema_json: &str) -> u64 {
    use sha2::{Digest, Sha256};
    let hash = Sha256::digest(schema_json);
    hash.iter()
        .take(8)
        .fold(0, |number, byte| number << 8 | u64::from(*byte))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    proptest! {
        #[test]
        fn object_round_trips(name in "[a-z]{1,8}", fields in proptest::collection::btree_map("[a-z\"\\\\]{0,6}", "[ -~]{0,9}", 0..5), fingerprint: u64) {
            let mut object = json!({"apiVersion": "a.example/v1", "kind": "K", "metadata": {"name": name, "labels": {"a": "b"}}});
            for (key, value) in fields {
                object[&key] = json!({"x": [value, null, 1.5]});
            }
            let bytes = encode(&object, "v1", fingerprint).unwrap();
            let stored = StoredCustomObject::read(&bytes);
            prop_assert_eq!((stored.version, stored.fingerprint), ("v1", fingerprint));
            prop_assert_eq!(&stored.value("a.example/v1", "K", api::codec::proto_to_value).unwrap(), &object);
            let text = stored.text("a.example/v1", "K").unwrap();
            prop_assert_eq!(serde_json::from_slice::<Value>(&text).unwrap(), object);
            let stamped = api::codec::set_resource_version(&bytes, 7);
            let value = StoredCustomObject::read(&stamped).value("a.example/v1", "K", api::codec::proto_to_value).unwrap();
            prop_assert_eq!(&value["metadata"]["resourceVersion"], "7");
            prop_assert_eq!(StoredCustomObject::read(&stamped).fingerprint, fingerprint);
        }
    }
}
