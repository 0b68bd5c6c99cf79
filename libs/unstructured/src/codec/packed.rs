//! The packed form of `metadata.managedFields[*].fieldsV1`: a string that holds the field set's JSON text.
//!
//! As trees, the field sets are about half of an object, and a write would build, copy, compare and free them several
//! times. The protobuf encoder and [`apply`](crate::apply) accept both forms. Any other reader of field sets, such as a
//! webhook or a JSON patch, needs [`unpack`] first.

use serde_json::Value;

use crate::At;

pub(super) const FIELD: &str = "fieldsV1";
/// Below the JSON parser's limit, so that every packed set can be unpacked.
const MAX_DEPTH: usize = 100;

/// Packs the object's field sets. Those that are packed already, malformed or unusual stay as they are.
pub fn pack(object: &mut Value) {
    for set in field_sets(object).filter(|set| set.is_object()) {
        if let Some(text) = serde_json::to_string(set).ok().filter(|text| is_packed(text)) {
            *set = text.into();
        }
    }
}

pub fn unpack(object: &mut Value) {
    for set in field_sets(object) {
        if let Some(text) = set.as_str().filter(|text| is_packed(text)) {
            *set = serde_json::from_str(text).unwrap_or_default();
        }
    }
}

/// Keeps a client's string, which is malformed, from being read as a packed set. The memory budget counts it as text.
pub fn invalidate_lookalikes(object: &mut Value) {
    for set in field_sets(object) {
        if let Value::String(text) = set
            && is_packed(text)
        {
            text.clear();
        }
    }
}

fn field_sets(object: &mut Value) -> impl Iterator<Item = &mut Value> {
    let entries = object.at_mut("/metadata/managedFields").and_then(Value::as_array_mut);
    entries.into_iter().flatten().filter_map(|entry| entry.get_mut(FIELD))
}

/// Whether the text is compact JSON that consists only of objects, with no escapes other than `\"` and `\\`.
pub(crate) fn is_packed(text: &str) -> bool {
    let (mut rest, mut depth) = (text, 0);
    loop {
        let Some(inside) = rest.strip_prefix('{').filter(|_| depth < MAX_DEPTH) else {
            return false;
        };
        (rest, depth) = (inside, depth + 1);
        while let Some(after) = rest.strip_prefix('}') {
            depth -= 1;
            match after.as_bytes().first() {
                next if depth == 0 => return next.is_none(),
                Some(b'}') => rest = after,
                Some(b',') => {
                    rest = &after[1..];
                    break;
                }
                _ => return false,
            }
        }
        match split_key(rest) {
            Some((_, value)) => rest = value,
            None => return false,
        }
    }
}

/// Splits `"key":rest`. The key keeps its escapes.
#[inline]
pub(crate) fn split_key(text: &str) -> Option<(&str, &str)> {
    let text = text.strip_prefix('"')?;
    let (bytes, mut end) = (text.as_bytes(), 0);
    loop {
        match bytes.get(end)? {
            b'"' => return Some((&text[..end], text[end..].strip_prefix("\":")?)),
            b'\\' if matches!(bytes.get(end + 1), Some(b'"' | b'\\')) => end += 2,
            b'\\' | ..b' ' => return None,
            _ => end += 1,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::{proto_to_packed_value, proto_to_value, value_to_proto};
    use proptest::prelude::*;
    use serde_json::json;

    fn owning(set: Value) -> Value {
        json!({"metadata": {"managedFields": [{"fieldsV1": set}]}})
    }

    #[test]
    fn only_compact_nested_objects_are_packed() {
        let nested = |depth: usize| r#"{"a":"#.repeat(depth - 1) + "{" + &"}".repeat(depth);
        for text in ["{}", r#"{"a":{".":{},"k:\"é\\":{}},"b":{}}"#, &nested(MAX_DEPTH)] {
            assert!(is_packed(text), "{text}");
        }
        for text in [
            "",
            "{",
            "{}}",
            "{ }",
            r#"{"a":1}"#,
            r#"{"a":{},}"#,
            r#"{"\n":{}}"#,
            &nested(MAX_DEPTH + 1),
        ] {
            assert!(!is_packed(text), "{text}");
        }
    }

    #[test]
    fn a_string_from_a_client_stays_a_string() {
        let mut object = owning(r#"{"f:a":{}}"#.into());
        invalidate_lookalikes(&mut object);
        unpack(&mut object);
        assert_eq!(object, owning("".into()));
    }

    fn tree() -> impl Strategy<Value = Value> {
        prop_oneof![9 => Just(json!({})), 1 => Just(json!(1))].prop_recursive(4, 12, 3, |inner| {
            prop::collection::vec((r#"[a"\\é{}:,]{0,3}|a|b|\n"#, inner), 0..3).prop_map(Value::from_iter)
        })
    }

    proptest! {
        #[test]
        fn both_forms_encode_alike(set in tree()) {
            let message = crate::schema::for_kind("", "v1", "ConfigMap").unwrap();
            let bytes = value_to_proto(message, &owning(set)).unwrap();
            let plain = proto_to_value(message, &bytes).unwrap();
            let mut object = plain.clone();
            pack(&mut object);
            prop_assert_eq!(&object, &proto_to_packed_value(message, &bytes).unwrap());
            prop_assert_eq!(value_to_proto(message, &object).unwrap(), bytes);
            unpack(&mut object);
            prop_assert_eq!(object, plain);
        }

        #[test]
        fn packed_text_is_json(set in tree(), edit in r#"[{}",:\\ \n]?"#, removed in 0..2usize) {
            let text: Vec<char> = set.to_string().chars().collect();
            for at in 0..text.len() {
                let mut edited = text.clone();
                edited.splice(at..at + removed, edit.chars());
                let edited = String::from_iter(edited);
                prop_assert!(!is_packed(&edited) || serde_json::from_str::<Value>(&edited).is_ok(), "{}", edited);
            }
        }
    }
}
