//! Reads fields of a stored protobuf message without decoding it. Used for selectors, which run on every listed object
//! and every watch event.

use api::codec::wire::varint;
pub use api::codec::wire::{put_bytes, put_varint};
use api::schema::{FieldType, Message};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WireValue<'a> {
    /// A varint.
    Number(u64),
    /// A length-delimited field.
    Bytes(&'a [u8]),
}

/// Iterator over a message's fields. Stops at the first malformed byte.
pub struct WireFields<'a>(&'a [u8]);

pub fn fields(message: &[u8]) -> WireFields<'_> {
    WireFields(message)
}

impl<'a> Iterator for WireFields<'a> {
    type Item = (u32, WireValue<'a>);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let (tag, Some(value)) = read_field(&mut self.0)? {
                return Some((tag, value));
            }
        }
    }
}

/// Consumes one field. Fixed-width fields yield no value. `None` at the end or for malformed input.
#[inline]
pub(crate) fn read_field<'a>(rest: &mut &'a [u8]) -> Option<(u32, Option<WireValue<'a>>)> {
    let key = varint(rest)?;
    let tag = u32::try_from(key >> 3).ok()?;
    let (length, value) = match key & 7 {
        0 => (0, Some(WireValue::Number(varint(rest)?))),
        1 => (8, None),
        2 => {
            let length = usize::try_from(varint(rest)?).ok()?;
            (length, Some(WireValue::Bytes(rest.get(..length)?)))
        }
        5 => (4, None),
        _ => return None,
    };
    *rest = rest.get(length..)?;
    Some((tag, value))
}

/// The bytes of a field. If it repeats, the last one wins, as in protobuf.
pub fn bytes(message: &[u8], tag: u32) -> Option<&[u8]> {
    let mut found = None;
    for (t, raw) in fields(message) {
        if let (true, WireValue::Bytes(b)) = (t == tag, raw) {
            found = Some(b);
        }
    }
    found
}

/// A string field, or empty.
pub fn text(message: &[u8], tag: u32) -> &str {
    bytes(message, tag)
        .and_then(|b| std::str::from_utf8(b).ok())
        .unwrap_or("")
}

/// `metadata` of any root kind.
pub const METADATA: u32 = 1;
/// `metadata.name`.
pub const NAME: u32 = 1;
/// `metadata.namespace`.
pub const NAMESPACE: u32 = 3;
/// `metadata.labels`.
pub const LABELS: u32 = 11;
/// `metadata.annotations`.
pub const ANNOTATIONS: u32 = 12;

/// A copy of the message with only these length-delimited fields.
pub fn select_fields(message: &[u8], tags: &[u32]) -> Vec<u8> {
    let mut part = Vec::new();
    for (tag, raw) in fields(message) {
        if let (true, WireValue::Bytes(bytes)) = (tags.contains(&tag), raw) {
            put_bytes(&mut part, tag, bytes);
        }
    }
    part
}

/// `spec` of pods, and of most kinds.
pub const SPEC: u32 = 2;
/// `spec.nodeName` of pods.
const NODE_NAME: u32 = 10;

/// A pod's node name, or empty if it is unscheduled.
pub fn node_of(pod: &[u8]) -> &str {
    text(bytes(pod, SPEC).unwrap_or_default(), NODE_NAME)
}

/// The labels in an object's message.
pub fn labels(object: &[u8]) -> std::collections::BTreeMap<&str, &str> {
    let metadata = bytes(object, METADATA).unwrap_or_default();
    fields(metadata)
        .filter_map(|(tag, raw)| match raw {
            WireValue::Bytes(entry) if tag == LABELS => Some((text(entry, 1), text(entry, 2))),
            _ => None,
        })
        .collect()
}

/// A dotted JSON path (`spec.nodeName`) resolved to tags once, to be read from many messages.
#[derive(Debug, Clone)]
pub struct WirePath {
    tags: Vec<u32>,
    /// The field's value when absent.
    zero: &'static str,
}

impl WirePath {
    /// `None` unless the schema has such a string, integer or boolean field.
    pub fn resolve(message: &'static Message, path: &str) -> Option<Self> {
        let mut tags = Vec::new();
        let mut current = Some(message);
        let mut zero = "";
        for part in path.split('.') {
            let field = current?.field(part)?;
            if field.repeated || field.inlined {
                return None;
            }
            tags.push(field.tag);
            current = match field.ty {
                FieldType::Message(inner) => Some(inner),
                FieldType::String => None,
                FieldType::Int32 | FieldType::Int64 => {
                    zero = "0";
                    None
                }
                FieldType::Bool => {
                    zero = "false";
                    None
                }
                _ => return None,
            };
        }
        current.is_none().then_some(Self { tags, zero })
    }

    /// The value as a field selector compares it; absent fields are the zero value.
    pub fn read(&self, object: &[u8]) -> String {
        let zero = || self.zero.to_owned();
        let (mut current, last) = match self.tags.split_last() {
            Some((last, parents)) => (parents.iter().try_fold(object, |m, tag| bytes(m, *tag)), *last),
            None => return zero(),
        };
        let Some(message) = current.take() else { return zero() };
        match fields(message).filter(|(tag, _)| *tag == last).last() {
            Some((_, WireValue::Bytes(text))) => String::from_utf8_lossy(text).into_owned(),
            Some((_, WireValue::Number(n))) if self.zero == "false" => (n != 0).to_string(),
            Some((_, WireValue::Number(n))) => (n as i64).to_string(),
            None => zero(),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn written_fields_are_read_back() {
        let mut metadata = Vec::new();
        put_bytes(&mut metadata, NAME, b"web");
        let mut label = Vec::new();
        put_bytes(&mut label, 1, b"app");
        put_bytes(&mut label, 2, b"web");
        put_bytes(&mut metadata, LABELS, &label);
        let mut object = Vec::new();
        put_bytes(&mut object, METADATA, &metadata);
        assert_eq!(text(bytes(&object, METADATA).unwrap(), NAME), "web");
        assert_eq!(labels(&object).get("app"), Some(&"web"));
    }

    #[test]
    fn absent_field_reads_as_zero_value() {
        let message = api::schema::for_kind("", "v1", "ReplicationController").unwrap();
        let read = |path: &str, object: serde_json::Value| {
            let object = api::codec::value_to_proto(message, &object).unwrap();
            WirePath::resolve(message, path).unwrap().read(&object)
        };
        let json = |text: &str| serde_json::from_str(text).unwrap();
        for (path, object, value) in [
            ("status.replicas", r#"{}"#, "0"),
            ("status.replicas", r#"{"status": {}}"#, "0"),
            ("status.replicas", r#"{"status": {"replicas": 0}}"#, "0"),
            ("status.replicas", r#"{"status": {"replicas": 3}}"#, "3"),
            ("metadata.name", r#"{}"#, ""),
        ] {
            assert_eq!(read(path, json(object)), value, "{path} of {object}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_terminate(input in proptest::collection::vec(any::<u8>(), 0..256)) {
            let _ = labels(&input);
            prop_assert!(fields(&input).count() <= input.len());
        }
    }
}
