//! JSON output in upstream's layout: fields in Go struct order, optionally indented.

use api::schema::{FieldType, Message};
use serde_json::{Map, Value};

/// Serializes a value with `kind`, `apiVersion` and `metadata` first, then fields in schema order, then unknown fields.
pub fn to_ordered_json(value: &Value, message: Option<&'static Message>) -> Vec<u8> {
    let mut out = Vec::new();
    write_value(&mut out, value, message.map(FieldType::Message));
    out
}

fn write_value(out: &mut Vec<u8>, value: &Value, ty: Option<FieldType>) {
    match value {
        Value::Object(map) => write_object(out, map, ty),
        Value::Array(items) => {
            out.push(b'[');
            for (index, item) in items.iter().enumerate() {
                if index > 0 {
                    out.push(b',');
                }
                write_value(out, item, ty);
            }
            out.push(b']');
        }
        plain => out.extend_from_slice(plain.to_string().as_bytes()),
    }
}

fn write_object(out: &mut Vec<u8>, map: &Map<String, Value>, ty: Option<FieldType>) {
    let mut fields: Vec<(usize, &String, &Value, Option<FieldType>)> = match ty {
        Some(FieldType::Map(inner)) => map.iter().map(|(key, value)| (0, key, value, Some(*inner))).collect(),
        _ => {
            let message = ty.and_then(FieldType::message);
            map.iter()
                .map(|(key, value)| with_position(message, key, value))
                .collect()
        }
    };
    // Keys arrive sorted by name, and the stable sort keeps that order for ties.
    fields.sort_by_key(|(position, ..)| *position);
    out.push(b'{');
    for (index, (_, key, value, ty)) in fields.into_iter().enumerate() {
        if index > 0 {
            out.push(b',');
        }
        out.extend_from_slice(Value::from(key.as_str()).to_string().as_bytes());
        out.push(b':');
        write_value(out, value, ty);
    }
    out.push(b'}');
}

/// A field with its sort position and type.
fn with_position<'a>(
    message: Option<&'static Message>,
    key: &'a String,
    value: &'a Value,
) -> (usize, &'a String, &'a Value, Option<FieldType>) {
    let schema_field = message.and_then(|m| m.json_fields().enumerate().find(|(_, field)| field.json == key));
    let position = match (key.as_str(), &schema_field) {
        ("kind", None) => 0,
        ("apiVersion", None) => 1,
        (_, Some((at, _))) => 3 + at,
        ("metadata", None) => 2,
        _ => usize::MAX,
    };
    (position, key, value, schema_field.map(|(_, field)| field.ty))
}

/// Pretty-prints JSON with two spaces per level.
pub fn indent(json: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(json.len() * 2);
    let (mut depth, mut quoted, mut escaped) = (0usize, false, false);
    // An object or list was just opened and is still empty.
    let mut fresh = false;
    let line = |out: &mut Vec<u8>, depth: usize| {
        out.push(b'\n');
        out.resize(out.len() + 2 * depth, b' ');
    };
    for byte in json.iter().copied() {
        if quoted {
            out.push(byte);
            (quoted, escaped) = (escaped || byte != b'"', !escaped && byte == b'\\');
            continue;
        }
        if byte.is_ascii_whitespace() {
            continue;
        }
        let closes = matches!(byte, b'}' | b']');
        if closes {
            depth = depth.saturating_sub(1);
        }
        if fresh != closes {
            line(&mut out, depth);
        }
        fresh = false;
        out.push(byte);
        match byte {
            b'{' | b'[' => (depth, fresh) = (depth + 1, true),
            b',' => line(&mut out, depth),
            b':' => out.push(b' '),
            b'"' => quoted = true,
            _ => {}
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn fields_are_written_in_schema_order() {
        let status = json!({"apiVersion": "v1", "code": 404, "details": {"name": "a", "kind": "pods"}, "kind": "Status",
            "message": "m", "metadata": {}, "reason": "NotFound", "status": "Failure", "more": [1, {"b": 1, "a": 2}]});
        let text = to_ordered_json(&status, api::schema::for_kind("", "v1", "Status"));
        assert_eq!(
            String::from_utf8(text).unwrap(),
            r#"{"kind":"Status","apiVersion":"v1","metadata":{},"status":"Failure","message":"m","reason":"NotFound","details":{"name":"a","kind":"pods"},"code":404,"more":[1,{"a":2,"b":1}]}"#
        );
    }

    #[test]
    fn indentation_matches_go() {
        let text = indent(br#"{"a":{},"b":[ ],"c":[1,{"d":"x,\"{y\\"}],"e":null}"#);
        assert_eq!(
            String::from_utf8(text).unwrap(),
            "{\n  \"a\": {},\n  \"b\": [],\n  \"c\": [\n    1,\n    {\n      \"d\": \"x,\\\"{y\\\\\"\n    }\n  ],\n  \"e\": null\n}"
        );
    }
}
