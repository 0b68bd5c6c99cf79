//! An upper estimate of a write's memory usage, from an allocation-free scan of the encoded object.
//!
//! The encoded size is a poor guide: `{},` is three bytes, but nearly two thousand as a container with its defaults.
//! The weights cover all copies that a write makes: the old and the new object, defaults, managed fields and the input
//! to admission.

use api::codec::wire::{Payload, WireReader};
use api::schema::{FieldType, Message};
use serde::de::IgnoredAny;
use serde_json::Value;

use crate::large_objects::MAX_DEPTH;

/// Weight of an object that has members or may be defaulted as a list item.
const OBJECT_WEIGHT: usize = 3 << 10;
const VALUE_WEIGHT: usize = 512;
/// The key of a list item, such as an owner's UID, is also copied into the managed fields.
const TEXT_BYTE_WEIGHT: usize = 12;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryEstimate {
    /// Bytes for the values that were counted.
    pub counted: usize,
    /// Bytes that they could expand to. May be far too high, so never a reason to reject a request.
    pub at_most: usize,
}

impl MemoryEstimate {
    fn exact(bytes: usize) -> Self {
        Self {
            counted: bytes,
            at_most: bytes,
        }
    }

    /// Estimate for a JSON object or merge patch.
    pub fn of_json(text: &[u8]) -> Self {
        Self::exact(text.len() * TEXT_BYTE_WEIGHT + weigh_json(text))
    }

    /// Estimate for a JSON patch, where each `copy` operation can double the object.
    pub fn of_json_patch(text: &[u8]) -> Self {
        // The last two patterns catch a letter of `copy` written as an escape.
        let is_copy = |part: &[u8]| matches!(part, b"\"copy" | b"\\u006" | b"\\u007");
        let mut estimate = Self::of_json(text);
        if text.windows(5).any(is_copy) {
            estimate.at_most = usize::MAX;
        }
        estimate
    }

    /// Estimate for YAML, whose nodes are not counted before parsing; the parser limits their number.
    pub fn of_yaml(text: &[u8]) -> Self {
        let mut estimate = Self::exact(text.len() * TEXT_BYTE_WEIGHT);
        // Such input is tried with the JSON parser first.
        if text.starts_with(b"{") {
            estimate = Self::of_json(text);
            if serde_json::from_slice::<IgnoredAny>(text).is_ok() {
                return estimate;
            }
        }
        // Every node starts with one of these indicators.
        let indicators = text.iter().filter(|byte| b"{[:?,-".contains(byte)).count();
        estimate.at_most += indicators * (OBJECT_WEIGHT + VALUE_WEIGHT);
        if text.contains(&b'&') && text.contains(&b'*') {
            // Aliases may repeat ten parser events for each byte, and each event may be a long scalar.
            let repeated = text.len().saturating_mul(4 * OBJECT_WEIGHT + 10 * text.len());
            estimate.at_most = estimate.at_most.saturating_add(repeated);
        }
        estimate
    }

    /// Estimate for a protobuf message without its envelope, as used by gRPC and the store.
    pub fn of_message(schema: &'static Message, bytes: &[u8]) -> Self {
        Self::exact(bytes.len() * TEXT_BYTE_WEIGHT + weigh_protobuf(FieldType::Message(schema), bytes, 0))
    }
}

/// Estimate for a parsed object.
pub(super) fn of_value(value: &Value) -> usize {
    let item = |item: &Value| match item {
        Value::Object(members) if members.is_empty() => OBJECT_WEIGHT + VALUE_WEIGHT,
        item => of_value(item),
    };
    VALUE_WEIGHT
        + match value {
            Value::String(text) => text.len() * TEXT_BYTE_WEIGHT,
            Value::Array(items) => items.iter().map(item).sum(),
            Value::Object(members) if !members.is_empty() => {
                let members = members
                    .iter()
                    .map(|(key, value)| key.len() * TEXT_BYTE_WEIGHT + of_value(value));
                OBJECT_WEIGHT + members.sum::<usize>()
            }
            _ => 0,
        }
}

/// Weighs the values in JSON text. Malformed text is left for the parser to reject, and is counted at least as far as
/// the parser gets.
fn weigh_json(text: &[u8]) -> usize {
    let (mut total, mut previous, mut bytes) = (VALUE_WEIGHT, b' ', text.iter());
    // Whether the most recently opened object has been counted already.
    let mut is_weighed = false;
    while let Some(&byte) = bytes.next() {
        let is_item = matches!(previous, b'[' | b',');
        if previous == b'[' && byte != b']' && !byte.is_ascii_whitespace() {
            total += VALUE_WEIGHT;
        }
        match byte {
            b' ' | b'\t' | b'\n' | b'\r' => continue,
            b',' => total += VALUE_WEIGHT,
            b'{' => {
                is_weighed = is_item;
                total += if is_item { OBJECT_WEIGHT } else { 0 };
            }
            // `null` in a list of objects becomes an empty object.
            b'n' if is_item => total += OBJECT_WEIGHT,
            b'"' => {
                if previous == b'{' {
                    total += if is_weighed {
                        VALUE_WEIGHT
                    } else {
                        VALUE_WEIGHT + OBJECT_WEIGHT
                    };
                }
                while let Some(&inner) = bytes.next().filter(|inner| **inner != b'"') {
                    if inner == b'\\' {
                        bytes.next();
                    }
                }
            }
            _ => {}
        }
        previous = byte;
    }
    total
}

/// Weighs the values in a length-delimited protobuf field.
fn weigh_protobuf(ty: FieldType, bytes: &[u8], depth: usize) -> usize {
    // A schema is in one of the first two fields of its wrapper; a map value is in the second field of its entry.
    let type_of = |tag: u32| match ty {
        FieldType::Message(schema) => schema.field_by_tag(tag).map(|(_, field)| field.ty),
        FieldType::SchemaOrBool(schema) | FieldType::SchemaOrArray(schema) => Some(FieldType::Message(schema)),
        FieldType::SchemaOrStrings(schema) if tag == 1 => Some(FieldType::Message(schema)),
        FieldType::Map(value) if tag == 2 => Some(*value),
        FieldType::RawJson => None,
        _ => Some(FieldType::String),
    };
    let own = match ty {
        FieldType::Message(_) => OBJECT_WEIGHT + VALUE_WEIGHT,
        FieldType::SchemaOrBool(_) | FieldType::SchemaOrArray(_) | FieldType::SchemaOrStrings(_) => 0,
        FieldType::StringList | FieldType::Map(_) | FieldType::RawJson => 0,
        // Packed numbers take a byte each.
        FieldType::Bool | FieldType::Int32 | FieldType::Int64 | FieldType::Double => return bytes.len() * VALUE_WEIGHT,
        _ => return VALUE_WEIGHT,
    };
    let (mut reader, mut total) = (WireReader::new(bytes), own);
    while depth < MAX_DEPTH
        && let Ok(Some((tag, field))) = reader.field()
    {
        total += match field {
            // A map's key is part of its value's weight.
            Payload::Bytes(_) if tag == 1 && matches!(ty, FieldType::Map(_)) => 0,
            // A field without a type holds JSON: that of a `RawExtension`, or the body of a custom object.
            Payload::Bytes(inner) => {
                type_of(tag).map_or_else(|| weigh_json(inner), |ty| weigh_protobuf(ty, inner, depth + 1))
            }
            _ => VALUE_WEIGHT,
        };
    }
    total.max(VALUE_WEIGHT)
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};
    use serde_json::json;

    use super::*;

    fn random(rng: &mut StdRng, depth: usize) -> Value {
        let text = |rng: &mut StdRng| -> String {
            (0..rng.random_range(0..5))
                .map(|_| ['{', '"', '\\', ',', '[', 'n', 'ü'][rng.random_range(0..7)])
                .collect()
        };
        match rng.random_range(0..if depth == 0 { 3 } else { 6 }) {
            0 => json!(1),
            1 => json!(true),
            2 => json!(text(rng)),
            3 => (0..rng.random_range(0..4)).map(|_| random(rng, depth - 1)).collect(),
            _ => (0..rng.random_range(0..4))
                .map(|_| (text(rng), random(rng, depth - 1)))
                .collect(),
        }
    }

    fn text_bytes(value: &Value) -> usize {
        match value {
            Value::String(text) => text.len(),
            Value::Array(items) => items.iter().map(text_bytes).sum(),
            Value::Object(members) => members.iter().map(|(key, value)| key.len() + text_bytes(value)).sum(),
            _ => 0,
        }
    }

    #[test]
    fn json_scan_matches_parsed_estimate() {
        let mut rng = StdRng::seed_from_u64(1);
        for _ in 0..2_000 {
            let value = random(&mut rng, 4);
            for text in [value.to_string(), format!("{value:#}")] {
                assert_eq!(
                    weigh_json(text.as_bytes()) + text_bytes(&value) * TEXT_BYTE_WEIGHT,
                    of_value(&value),
                    "{text}"
                );
            }
        }
    }

    #[test]
    fn scanning_random_bytes_never_panics() {
        let mut rng = StdRng::seed_from_u64(2);
        let pod = api::schema::for_kind("", "v1", "Pod").unwrap();
        for _ in 0..5_000 {
            let bytes: Vec<u8> = (0..rng.random_range(0..40))
                .map(|_| b"\x0a\x12\x01\x02\x00{\"\\[,n"[rng.random_range(0..11)])
                .collect();
            for estimate in [
                MemoryEstimate::of_message(pod, &bytes),
                MemoryEstimate::of_yaml(&bytes),
                MemoryEstimate::of_json_patch(&bytes),
            ] {
                assert!(estimate.at_most >= estimate.counted && estimate.counted >= bytes.len());
            }
        }
    }

    #[test]
    fn objects_are_counted_in_every_encoding() {
        const MANY: usize = 1_000;
        let many = |item: Value| Value::from(vec![item; MANY]);
        let message = |group: &str, kind: &str, object: Value| {
            let schema = api::schema::for_kind(group, "v1", kind).unwrap();
            MemoryEstimate::of_message(schema, &api::codec::value_to_proto(schema, &object).unwrap())
        };
        let properties: Value = (0..MANY).map(|n| (n.to_string(), json!({"type": "string"}))).collect();
        let schema = json!({"openAPIV3Schema": {"items": {"additionalProperties": {"properties": properties}}}});
        for (name, estimate) in [
            (
                "null items",
                MemoryEstimate::of_json(many(Value::Null).to_string().as_bytes()),
            ),
            (
                "JSON as YAML",
                MemoryEstimate::of_yaml(json!({"a": many(json!({}))}).to_string().as_bytes()),
            ),
            (
                "containers",
                message("", "Pod", json!({"spec": {"containers": many(json!({}))}})),
            ),
            (
                "raw JSON",
                message(
                    "apps",
                    "ControllerRevision",
                    json!({"data": {"a": many(json!({"b": 1}))}}),
                ),
            ),
            (
                "schemas",
                message(
                    "apiextensions.k8s.io",
                    "CustomResourceDefinition",
                    json!({"spec": {"versions": [{"schema": schema}]}}),
                ),
            ),
        ] {
            assert!(
                (MANY * OBJECT_WEIGHT..4 * MANY * OBJECT_WEIGHT).contains(&estimate.counted),
                "{name}: {estimate:?}"
            );
        }
        assert!(MemoryEstimate::of_yaml("- a:\n".repeat(MANY).as_bytes()).at_most > MANY * OBJECT_WEIGHT);
        for (operation, expands) in [
            ("add", false),
            ("copy", true),
            ("\\u0063opy", true),
            ("cop\\u0079", true),
        ] {
            let patch = format!(r#"[{{"op": "{operation}"}}]"#);
            assert_eq!(
                MemoryEstimate::of_json_patch(patch.as_bytes()).at_most == usize::MAX,
                expands,
                "{operation}"
            );
        }
    }
}
