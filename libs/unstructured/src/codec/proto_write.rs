//! Schema-driven conversion of JSON values to protobuf. Values are validated as by Go's decoder and normalized to the
//! form that Go would re-encode.

use super::Error;
use super::packed;
use super::scalar::{self, IntOrStr};
use super::slots::MAX_FIELDS;
use super::time;
use super::wire;
use crate::quantity::Quantity;
use crate::schema::{Field, FieldType, Message};
use base64::Engine as _;
use base64::engine::{GeneralPurpose, GeneralPurposeConfig};
use serde_json::{Map, Value};

/// Maximum nesting to encode; deeper messages could not be decoded.
const MAX_DEPTH: usize = super::slots::MAX_DEPTH;

/// The protobuf form of an object; `apiVersion`, `kind` and unknown fields are left out.
pub fn value_to_proto(message: &'static Message, value: &Value) -> Result<Vec<u8>, Error> {
    let mut writer = ProtoWriter {
        path: Vec::new(),
        owner: message,
    };
    let members = match value {
        Value::Object(members) => members,
        Value::Null => return Ok(Vec::new()),
        other => return Err(writer.root_mismatch(message, other)),
    };
    let mut out = Vec::with_capacity(1024);
    writer.members(message, members, &mut out)?;
    Ok(out)
}

/// Tracks the current path, for errors.
struct ProtoWriter {
    path: Vec<&'static str>,
    /// The message whose JSON object is being read.
    owner: &'static Message,
}

/// Go's name for the JSON type of a value.
fn json_type(value: &Value) -> String {
    match value {
        Value::Null => "null".into(),
        Value::Bool(_) => "bool".into(),
        Value::Number(_) => "number".into(),
        Value::String(_) => "string".into(),
        Value::Array(_) => "array".into(),
        Value::Object(_) => "object".into(),
    }
}

impl ProtoWriter {
    fn root_mismatch(&self, message: &'static Message, value: &Value) -> Error {
        let (found, expected) = (json_type(value), message.go_name());
        Error::Json(format!(
            "json: cannot unmarshal {found} into Go value of type {expected}"
        ))
    }

    /// Whether the value is a field set of the object itself. The root may be the object or its metadata.
    fn is_at_field_set(&self) -> bool {
        matches!(self.path[..], [_, _, packed::FIELD] | [_, packed::FIELD])
    }

    fn mismatch(&self, found: String, expected: String) -> Error {
        let field = format!("{}.{}", self.owner.short_name(), self.path.join("."));
        Error::Type { found, field, expected }
    }

    fn members(
        &mut self,
        message: &'static Message,
        members: &Map<String, Value>,
        out: &mut Vec<u8>,
    ) -> Result<(), Error> {
        // Most objects set few of their fields, so iterate over the keys that are present.
        let mut values = [None; MAX_FIELDS];
        for (key, value) in members.iter().filter(|(_, value)| !value.is_null()) {
            if let Some(index) = message.fields.iter().position(|field| field.json == key) {
                values[index] = Some(value);
            }
        }
        for (field, values) in message.fields.iter().zip(&values) {
            match field.ty {
                FieldType::Message(inner) if field.inlined => {
                    let before = out.len();
                    let start = wire::begin_nested(out, field.tag);
                    self.members(inner, members, out)?;
                    if out.len() > start {
                        wire::end_nested(out, start);
                    } else {
                        out.truncate(before);
                    }
                }
                _ => {
                    if let Some(value) = values {
                        self.path.push(field.json);
                        self.field(field, value, out)?;
                        self.path.pop();
                    }
                }
            }
        }
        Ok(())
    }

    fn field(&mut self, field: &'static Field, value: &Value, out: &mut Vec<u8>) -> Result<(), Error> {
        match (value, field.ty) {
            (Value::Object(entries), FieldType::Map(ty)) => {
                for (key, value) in entries {
                    let start = wire::begin_nested(out, field.tag);
                    wire::put_bytes(out, 1, key.as_bytes());
                    self.item(*ty, 2, value, out)?;
                    wire::end_nested(out, start);
                }
                Ok(())
            }
            (Value::Array(items), _) if field.repeated => items
                .iter()
                .try_for_each(|item| self.item(field.ty, field.tag, item, out)),
            (_, FieldType::Map(_)) => Err(self.mismatch(json_type(value), field.go_type())),
            _ if field.repeated => Err(self.mismatch(json_type(value), field.go_type())),
            _ => self.value(field.ty, field.tag, value, out),
        }
    }

    /// Encodes a list or map item, where `null` means the zero value.
    fn item(&mut self, ty: FieldType, tag: u32, value: &Value, out: &mut Vec<u8>) -> Result<(), Error> {
        match (value, ty) {
            (Value::Null, FieldType::Bool | FieldType::Int32 | FieldType::Int64) => wire::put_integer(out, tag, 0),
            (Value::Null, FieldType::Double) => wire::put_double(out, tag, 0.0),
            (Value::Null, _) => wire::put_bytes(out, tag, b""),
            _ => self.value(ty, tag, value, out)?,
        }
        Ok(())
    }

    fn value(&mut self, ty: FieldType, tag: u32, value: &Value, out: &mut Vec<u8>) -> Result<(), Error> {
        match (ty, value) {
            (FieldType::Bool, Value::Bool(value)) => wire::put_integer(out, tag, u64::from(*value)),
            (FieldType::Int32, Value::Number(number)) => {
                let int = number.as_i64().and_then(|int| i32::try_from(int).ok());
                let int = int.ok_or_else(|| self.mismatch(format!("number {number}"), "int32".into()))?;
                wire::put_integer(out, tag, i64::from(int) as u64);
            }
            (FieldType::Int64, Value::Number(number)) => {
                let int = number
                    .as_i64()
                    .ok_or_else(|| self.mismatch(format!("number {number}"), "int64".into()))?;
                wire::put_integer(out, tag, int as u64);
            }
            (FieldType::Double, Value::Number(number)) => {
                wire::put_double(out, tag, number.as_f64().unwrap_or_default());
            }
            (FieldType::String, Value::String(text)) => wire::put_bytes(out, tag, text.as_bytes()),
            (FieldType::Bytes, Value::String(text)) => {
                let bytes = BASE64.decode(without_line_ends(text).as_bytes());
                let fault = |_| {
                    Error::Value(format!(
                        "illegal base64 data at input byte {}",
                        base64_error_offset(text)
                    ))
                };
                wire::put_bytes(out, tag, &bytes.map_err(fault)?);
            }
            // Go's decoder also accepts bytes as an array of numbers.
            (FieldType::Bytes, Value::Array(items)) => {
                let bytes = items.iter().map(|item| match item {
                    Value::Null => Ok(0),
                    Value::Number(number) => {
                        let byte = number.as_u64().and_then(|byte| u8::try_from(byte).ok());
                        byte.ok_or_else(|| self.mismatch(format!("number {number}"), "uint8".into()))
                    }
                    other => Err(self.mismatch(json_type(other), "uint8".into())),
                });
                wire::put_bytes(out, tag, &bytes.collect::<Result<Vec<_>, _>>()?);
            }
            (FieldType::Quantity, Value::String(_) | Value::Number(_)) => {
                scalar::put_text(out, tag, &self.quantity(value)?);
            }
            (FieldType::IntOrString, Value::String(text)) => {
                scalar::put_int_or_string(out, tag, IntOrStr::Str(text));
            }
            (FieldType::IntOrString, Value::Number(number)) => {
                let int = number.as_i64().and_then(|int| i32::try_from(int).ok());
                let int = int.ok_or_else(|| self.mismatch(format!("number {number}"), "int32".into()))?;
                scalar::put_int_or_string(out, tag, IntOrStr::Int(int));
            }
            (FieldType::Time | FieldType::MicroTime, Value::String(text)) => {
                put_time(ty, tag, text, out)?;
            }
            (FieldType::RawJson, Value::String(text)) if self.is_at_field_set() && packed::is_packed(text) => {
                scalar::put_text(out, tag, text);
            }
            (FieldType::RawJson, value) if self.owner.short_name() == "ControllerRevision" => {
                scalar::put_text(out, tag, &super::to_go_json(value));
            }
            (FieldType::RawJson, value) => {
                let starts = [tag, 1].map(|tag| wire::begin_nested(out, tag));
                serde_json::to_writer(&mut *out, value).map_err(|error| Error::Json(error.to_string()))?;
                starts.into_iter().rev().for_each(|start| wire::end_nested(out, start));
            }
            (FieldType::StringList, Value::Array(items)) => {
                let start = wire::begin_nested(out, tag);
                items
                    .iter()
                    .try_for_each(|item| self.item(FieldType::String, 1, item, out))?;
                wire::end_nested(out, start);
            }
            (FieldType::Message(message), Value::Object(members)) => self.nested(message, tag, members, out)?,
            (FieldType::SchemaOrBool(_), Value::Bool(allows)) => {
                scalar::put_wrapped(out, tag, |out| wire::put_integer(out, 1, u64::from(*allows)));
            }
            (FieldType::SchemaOrBool(schema), Value::Object(members)) => {
                let start = wire::begin_nested(out, tag);
                wire::put_integer(out, 1, 1);
                self.nested(schema, 2, members, out)?;
                wire::end_nested(out, start);
            }
            (FieldType::SchemaOrArray(schema) | FieldType::SchemaOrStrings(schema), Value::Object(members)) => {
                let start = wire::begin_nested(out, tag);
                self.nested(schema, 1, members, out)?;
                wire::end_nested(out, start);
            }
            (FieldType::SchemaOrArray(schema), Value::Array(items)) => {
                let start = wire::begin_nested(out, tag);
                items
                    .iter()
                    .try_for_each(|item| self.item(FieldType::Message(schema), 2, item, out))?;
                wire::end_nested(out, start);
            }
            (FieldType::SchemaOrStrings(_), Value::Array(items)) => {
                let start = wire::begin_nested(out, tag);
                items
                    .iter()
                    .try_for_each(|item| self.item(FieldType::String, 2, item, out))?;
                wire::end_nested(out, start);
            }
            _ => return Err(self.mismatch(json_type(value), ty.go_name())),
        }
        Ok(())
    }

    fn nested(
        &mut self,
        message: &'static Message,
        tag: u32,
        members: &Map<String, Value>,
        out: &mut Vec<u8>,
    ) -> Result<(), Error> {
        if self.path.len() >= MAX_DEPTH - 1 {
            return Err(Error::Json("exceeded max depth".into()));
        }
        let owner = std::mem::replace(&mut self.owner, message);
        let start = wire::begin_nested(out, tag);
        self.members(message, members, out)?;
        wire::end_nested(out, start);
        self.owner = owner;
        Ok(())
    }

    /// The canonical text of a quantity.
    fn quantity(&self, value: &Value) -> Result<String, Error> {
        let text = match value {
            Value::String(text) => text.trim().to_string(),
            number => number.to_string(),
        };
        let quantity = Quantity::parse(&text).map_err(|error| Error::Value(error.to_string()))?;
        Ok(quantity.to_string())
    }
}

fn put_time(ty: FieldType, tag: u32, text: &str, out: &mut Vec<u8>) -> Result<(), Error> {
    let layout = match ty {
        FieldType::MicroTime => "2006-01-02T15:04:05.000000Z07:00",
        _ => "2006-01-02T15:04:05Z07:00",
    };
    let fault = || {
        Error::Value(format!(
            "parsing time {text:?} as {layout:?}: cannot parse {text:?} as \"2006\""
        ))
    };
    let mut instant = time::parse(text).ok_or_else(fault)?;
    instant.nanos = match ty {
        FieldType::MicroTime => instant.nanos / 1000 * 1000,
        _ => 0,
    };
    scalar::put_instant(out, tag, instant);
    Ok(())
}

/// Go's base64 decoder skips line breaks.
fn without_line_ends(text: &str) -> std::borrow::Cow<'_, str> {
    if text.contains(['\n', '\r']) {
        text.replace(['\n', '\r'], "").into()
    } else {
        text.into()
    }
}

/// Allows trailing bits, like Go's decoder.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &base64::alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true),
);

/// The offset at which Go's decoder rejects invalid base64.
fn base64_error_offset(text: &str) -> usize {
    let bytes = text.as_bytes();
    let after_line_ends = |at: usize| {
        let rest = bytes.get(at..).unwrap_or_default();
        at + rest.iter().take_while(|b| matches!(b, b'\n' | b'\r')).count()
    };
    // Characters seen in the current group of four.
    let mut filled = 0;
    for (at, byte) in bytes.iter().enumerate() {
        match byte {
            b'\n' | b'\r' => {}
            b'+' | b'/' => filled = (filled + 1) % 4,
            b if b.is_ascii_alphanumeric() => filled = (filled + 1) % 4,
            b'=' if filled == 3 => return after_line_ends(at + 1),
            b'=' if filled == 2 => {
                let second = after_line_ends(at + 1);
                return match bytes.get(second) {
                    None => bytes.len(),
                    Some(b'=') => after_line_ends(second + 1),
                    Some(_) => second - 1,
                };
            }
            _ => return at,
        }
    }
    bytes.len() - filled
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn controller_revision_has_gos_escapes() {
        let message = crate::schema::for_kind("apps", "v1", "ControllerRevision").unwrap();
        let revision = serde_json::json!({"data": {"b": "a && b >c", "a": null}});
        let encoded = value_to_proto(message, &revision).unwrap();
        assert!(String::from_utf8_lossy(&encoded).contains(r#"{"a":null,"b":"a \u0026\u0026 b \u003ec"}"#));
        assert_eq!(
            super::super::proto_to_value(message, &encoded).unwrap()["data"],
            revision["data"]
        );
    }

    #[test]
    fn base64_error_offsets_match_go() {
        for (text, at) in [
            ("1", 0),
            ("abc", 0),
            ("abcde", 4),
            ("abcd\nef", 5),
            ("a b", 1),
            ("not-base64", 3),
            ("=", 0),
            ("ab=", 3),
            ("ab=c", 2),
            ("abc=d", 4),
        ] {
            assert!(BASE64.decode(without_line_ends(text).as_bytes()).is_err(), "{text}");
            assert_eq!(base64_error_offset(text), at, "{text:?}");
        }
        assert!(BASE64.decode("MR==").is_ok());
    }
}
