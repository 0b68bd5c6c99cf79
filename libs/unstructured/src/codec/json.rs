//! Parses JSON into a [`Value`] with upstream's limits and error messages, and writes JSON incrementally.

use super::Error;
use super::packed;
use super::proto_read::Sink;
use super::unknown::{content, is_known};
use crate::schema::{Field, FieldType, Message};
use serde::de::{DeserializeSeed, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::map::Entry;
use serde_json::{Map, Number, Value};
use std::cell::RefCell;
use std::fmt;

const MAX_STRICT_ERRORS: usize = 100;

/// Parses one JSON value. The last of duplicate keys wins, as in Go. Nesting is limited to 128.
pub fn parse_json(bytes: &[u8]) -> Result<Value, Error> {
    serde_json::from_slice(bytes).map_err(|error| syntax(bytes, &error))
}

/// Parses one JSON value and reports duplicate fields: `duplicate field "spec.replicas"`.
pub fn parse_json_strict(bytes: &[u8]) -> Result<(Value, Vec<String>), Error> {
    strict(bytes, None)
}

/// Parses one JSON value and reports duplicate and unknown fields in document order.
pub fn parse_json_checked(message: &'static Message, bytes: &[u8]) -> Result<(Value, Vec<String>), Error> {
    strict(bytes, Some(FieldType::Message(message)))
}

fn strict(bytes: &[u8], ty: Option<FieldType>) -> Result<(Value, Vec<String>), Error> {
    let found = RefCell::default();
    let mut deserializer = serde_json::Deserializer::from_slice(bytes);
    let value = StrictDeserializer {
        found: &found,
        path: JsonPath::Root,
        ty,
    }
    .deserialize(&mut deserializer)
    .map_err(|error| syntax(bytes, &error))?;
    deserializer.end().map_err(|error| syntax(bytes, &error))?;
    Ok((value, found.into_inner()))
}

/// Converts a syntax error to the message of Go's decoder.
fn syntax(bytes: &[u8], error: &serde_json::Error) -> Error {
    let at = offset(bytes, error.line(), error.column());
    Error::Json(match bytes.get(at).copied() {
        _ if error.is_eof() => "unexpected end of JSON input".to_string(),
        _ if error.to_string().starts_with("recursion limit") => "exceeded max depth".to_string(),
        Some(byte) => {
            let shown = match byte {
                b'\'' => "\\'".to_string(),
                b'"' => "\"".to_string(),
                byte => char::from(byte).escape_debug().to_string(),
            };
            let context = match error.to_string() {
                text if text.starts_with("trailing characters") => "after top-level value",
                text if text.starts_with("expected `:`") => "after object key",
                text if text.starts_with("expected `,` or `}`") => "after object key:value pair",
                text if text.starts_with("expected `,` or `]`") => "after array element",
                text if text.starts_with("key must be a string") => "looking for beginning of object key string",
                text if text.starts_with("trailing comma") => "looking for beginning of value",
                text if text.starts_with("control character") => "in string literal",
                text if text.starts_with("invalid escape") => "in string escape code",
                text if text.starts_with("invalid number") => "in numeric literal",
                _ => "looking for beginning of value",
            };
            format!("invalid character '{shown}' {context}")
        }
        None => format!("invalid JSON: {error}"),
    })
}

/// The byte that serde_json's line and column (both from 1) point at.
fn offset(bytes: &[u8], line: usize, column: usize) -> usize {
    let starts = std::iter::once(0).chain(
        bytes
            .iter()
            .enumerate()
            .filter(|(_, b)| **b == b'\n')
            .map(|(at, _)| at + 1),
    );
    let start = starts.into_iter().nth(line.saturating_sub(1)).unwrap_or(bytes.len());
    start + column.saturating_sub(1)
}

/// The path of the current value; formatted only on error.
#[derive(Clone, Copy)]
pub(super) enum JsonPath<'a> {
    Root,
    Field(&'a JsonPath<'a>, &'a str),
    Item(&'a JsonPath<'a>, usize),
}

/// `spec.containers[0].image`.
impl fmt::Display for JsonPath<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Root => Ok(()),
            Self::Field(Self::Root, key) => f.write_str(key),
            Self::Field(above, key) => write!(f, "{above}.{key}"),
            Self::Item(above, index) => write!(f, "{above}[{index}]"),
        }
    }
}

/// Deserializes a value while detecting duplicate keys and, where the type is known, unknown keys.
#[derive(Clone, Copy)]
struct StrictDeserializer<'a> {
    found: &'a RefCell<Vec<String>>,
    path: JsonPath<'a>,
    ty: Option<FieldType>,
}

impl StrictDeserializer<'_> {
    /// Records an error for the field under a key.
    fn record_error(&self, what: &str, key: &str) {
        let mut found = self.found.borrow_mut();
        if found.len() < MAX_STRICT_ERRORS {
            let text = format!("{what} field {:?}", JsonPath::Field(&self.path, key).to_string());
            if !found.contains(&text) {
                found.push(text);
            }
        }
    }

    /// The deserializer for the value under `key`.
    fn below<'k>(&'k self, key: &'k str) -> StrictDeserializer<'k> {
        let ty = match self.ty {
            Some(FieldType::Map(inner)) => Some(*inner),
            Some(ty) => content(ty).and_then(|message| match message.field(key) {
                Some(field) => Some(field.ty),
                None => {
                    if !is_known(message, key) {
                        self.record_error("unknown", key);
                    }
                    None
                }
            }),
            None => None,
        };
        let path = JsonPath::Field(&self.path, key);
        StrictDeserializer { ty, path, ..*self }
    }
}

impl<'de> DeserializeSeed<'de> for StrictDeserializer<'_> {
    type Value = Value;

    fn deserialize<D: serde::Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for StrictDeserializer<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any JSON value")
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(Value::Bool(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(Number::from_f64(value).map_or(Value::Null, Value::Number))
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_string<E>(self, value: String) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        loop {
            let path = JsonPath::Item(&self.path, items.len());
            match seq.next_element_seed(StrictDeserializer { path, ..self })? {
                Some(item) => items.push(item),
                None => return Ok(Value::Array(items)),
            }
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        let mut members = Map::new();
        while let Some(key) = map.next_key::<String>()? {
            match members.entry(key) {
                Entry::Vacant(entry) => {
                    let value = map.next_value_seed(self.below(entry.key()))?;
                    entry.insert(value);
                }
                Entry::Occupied(mut entry) => {
                    self.record_error("duplicate", entry.key());
                    let value = map.next_value_seed(self.below(entry.key()))?;
                    entry.insert(value);
                }
            }
        }
        Ok(Value::Object(members))
    }
}

/// Writes JSON text.
pub(super) struct JsonSink<'a> {
    out: &'a mut Vec<u8>,
    start: usize,
}

impl<'a> JsonSink<'a> {
    /// Creates a sink that appends one value to `out`.
    pub(super) fn new(out: &'a mut Vec<u8>) -> Self {
        let start = out.len();
        JsonSink { out, start }
    }

    /// Writes a comma, unless the next token is the first in its object or array, or the value of a key.
    fn separate(&mut self) {
        if self.out.len() > self.start && !matches!(self.out.last(), Some(b'{' | b'[' | b':')) {
            self.out.push(b',');
        }
    }

    fn quoted(&mut self, text: &str) {
        self.out.push(b'"');
        let bytes = text.as_bytes();
        let is_escaped = |byte: &u8| matches!(byte, b'"' | b'\\' | 0..=0x1f);
        // A scan without early exit can be vectorized.
        let has_escapes = bytes.iter().fold(false, |found, byte| found | is_escaped(byte));
        let searched = if has_escapes { bytes } else { &[] };
        let mut clean = 0;
        for (at, byte) in searched.iter().enumerate().filter(|(_, byte)| is_escaped(byte)) {
            self.out.extend_from_slice(&bytes[clean..at]);
            clean = at + 1;
            match byte {
                b'"' => self.out.extend_from_slice(b"\\\""),
                b'\\' => self.out.extend_from_slice(b"\\\\"),
                b'\n' => self.out.extend_from_slice(b"\\n"),
                b'\r' => self.out.extend_from_slice(b"\\r"),
                b'\t' => self.out.extend_from_slice(b"\\t"),
                _ => {
                    let hex = |digit: u8| b"0123456789abcdef"[usize::from(digit)];
                    self.out
                        .extend_from_slice(&[b'\\', b'u', b'0', b'0', hex(byte >> 4), hex(byte & 15)]);
                }
            }
        }
        self.out.extend_from_slice(&bytes[clean..]);
        self.out.push(b'"');
    }

    fn scalar(&mut self, value: impl serde::Serialize) {
        self.separate();
        // Writing into a Vec cannot fail.
        let _ = serde_json::to_writer(&mut *self.out, &value);
    }
}

impl Sink for JsonSink<'_> {
    fn begin_object(&mut self) {
        self.separate();
        self.out.push(b'{');
    }

    fn key(&mut self, key: &str) {
        self.separate();
        self.quoted(key);
        self.out.push(b':');
    }

    fn field(&mut self, field: &Field) {
        self.separate();
        self.out.push(b'"');
        self.out.extend_from_slice(field.json.as_bytes());
        self.out.extend_from_slice(b"\":");
    }

    fn end_object(&mut self) {
        self.out.push(b'}');
    }

    fn begin_array(&mut self) {
        self.separate();
        self.out.push(b'[');
    }

    fn end_array(&mut self) {
        self.out.push(b']');
    }

    fn null(&mut self) {
        self.scalar(());
    }

    fn boolean(&mut self, value: bool) {
        self.scalar(value);
    }

    fn integer(&mut self, value: i64) {
        self.scalar(value);
    }

    fn double(&mut self, value: f64) {
        match number(value) {
            Some(number) => self.scalar(number),
            None => self.null(),
        }
    }

    fn string(&mut self, value: &str) {
        self.separate();
        self.quoted(value);
    }

    fn raw(&mut self, json: &[u8]) -> Result<(), Error> {
        // Deserializing into `IgnoredAny` does not validate UTF-8.
        let text = std::str::from_utf8(json).map_err(|_| Error::Json("invalid UTF-8 in JSON".into()))?;
        if !packed::is_packed(text) {
            serde_json::from_str::<IgnoredAny>(text).map_err(|error| syntax(json, &error))?;
        }
        self.separate();
        self.out.extend_from_slice(json.trim_ascii());
        Ok(())
    }
}

/// Builds a [`Value`].
#[derive(Default)]
pub(super) struct ValueSink {
    open: Vec<(Option<String>, Value)>,
    key: Option<String>,
    root: Value,
    packs: bool,
}

impl ValueSink {
    pub(super) fn packing() -> Self {
        Self {
            packs: true,
            ..Self::default()
        }
    }

    /// Whether the next value is a field set of the object itself, and not of a template in it.
    fn is_at_field_set(&self) -> bool {
        self.key.as_deref() == Some(packed::FIELD) && matches!(&self.open[..], [_object, _metadata, _entries, _entry])
    }

    pub(super) fn finish(self) -> Value {
        self.root
    }

    fn put(&mut self, value: Value) {
        match self.open.last_mut() {
            None => self.root = value,
            Some((_, Value::Object(members))) => {
                members.insert(self.key.take().unwrap_or_default(), value);
            }
            Some((_, Value::Array(items))) => items.push(value),
            Some(_) => {}
        }
    }

    fn open(&mut self, value: Value) {
        let key = self.key.take();
        self.open.push((key, value));
    }

    fn close(&mut self) {
        if let Some((key, value)) = self.open.pop() {
            self.key = key;
            self.put(value);
        }
    }
}

impl Sink for ValueSink {
    fn begin_object(&mut self) {
        self.open(Value::Object(Map::new()));
    }

    fn key(&mut self, key: &str) {
        self.key = Some(key.to_string());
    }

    fn end_object(&mut self) {
        self.close();
    }

    fn begin_array(&mut self) {
        self.open(Value::Array(Vec::new()));
    }

    fn end_array(&mut self) {
        self.close();
    }

    fn null(&mut self) {
        self.put(Value::Null);
    }

    fn boolean(&mut self, value: bool) {
        self.put(value.into());
    }

    fn integer(&mut self, value: i64) {
        self.put(value.into());
    }

    fn double(&mut self, value: f64) {
        self.put(number(value).map_or(Value::Null, Value::Number));
    }

    fn string(&mut self, value: &str) {
        self.put(value.into());
    }

    fn raw(&mut self, json: &[u8]) -> Result<(), Error> {
        let value = match std::str::from_utf8(json) {
            Ok(text) if self.packs && self.is_at_field_set() && packed::is_packed(text) => text.into(),
            _ => parse_json(json)?,
        };
        self.put(value);
        Ok(())
    }
}

/// Converts a double as Go writes it: whole numbers have no decimal point.
fn number(value: f64) -> Option<Number> {
    const EXACT: f64 = 9_007_199_254_740_992.0;
    match value.fract() == 0.0 && value.abs() < EXACT {
        true => Some((value as i64).into()),
        false => Number::from_f64(value),
    }
}

/// JSON with Go's escapes. Upstream's controllers compare the bytes of a `ControllerRevision`, and would otherwise add
/// a revision or roll out its workload.
pub fn to_go_json(value: &Value) -> String {
    let mut text = String::new();
    for character in value.to_string().chars() {
        match character {
            '&' | '<' | '>' | '\u{2028}' | '\u{2029}' => text += &format!("\\u{:04x}", u32::from(character)),
            _ => text.push(character),
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syntax_errors_match_go() {
        let table = [
            ("", "unexpected end of JSON input"),
            ("{", "unexpected end of JSON input"),
            ("{\"a\" 1}", "invalid character '1' after object key"),
            ("{\"a\":1 \"b\"}", "invalid character '\"' after object key:value pair"),
            ("[1 2]", "invalid character '2' after array element"),
            (
                "{a:1}",
                "invalid character 'a' looking for beginning of object key string",
            ),
            ("{} x", "invalid character 'x' after top-level value"),
            ("<html>", "invalid character '<' looking for beginning of value"),
        ];
        for (text, message) in table {
            assert_eq!(parse_json(text.as_bytes()), Err(Error::Json(message.into())), "{text}");
        }
        assert_eq!(
            parse_json("[".repeat(200).as_bytes()),
            Err(Error::Json("exceeded max depth".into()))
        );
    }

    #[test]
    fn duplicate_fields_are_reported_by_path() {
        let text = br#"{"spec":{"replicas":1,"replicas":2,"list":[{"a":1},{"a":1,"a":2}]},"spec":null}"#;
        let (value, duplicates) = parse_json_strict(text).unwrap();
        assert_eq!(value, serde_json::json!({"spec": null}));
        let expected = ["spec.replicas", "spec.list[1].a", "spec"].map(|path| format!("duplicate field {path:?}"));
        assert_eq!(duplicates, expected);
    }

    #[test]
    fn strict_errors_are_in_source_order() {
        let deployment = crate::schema::for_kind("apps", "v1", "Deployment").unwrap();
        let text = br#"{"apiVersion":"apps/v1","kind":"Deployment","zz":{"deep":1},"metadata":{"labels":{"any":"x"}},"spec":{"unknown1":"v","paused":true,"paused":true,
            "selector":{"matchLabels":{"a":"b"}},"template":{"spec":{"containers":[{"name":"c","nested":1,"image":"i","image":"i"}]}}}}"#;
        let expected = [
            "unknown field \"zz\"",
            "unknown field \"spec.unknown1\"",
            "duplicate field \"spec.paused\"",
            "unknown field \"spec.template.spec.containers[0].nested\"",
            "duplicate field \"spec.template.spec.containers[0].image\"",
        ];
        assert_eq!(parse_json_checked(deployment, text).unwrap().1, expected);
    }

    #[test]
    fn strings_are_escaped() {
        let mut out = b"kept,".to_vec();
        JsonSink::new(&mut out).string("a\"\\\n\u{1}é\u{7f}");
        assert_eq!(String::from_utf8(out).unwrap(), "kept,\"a\\\"\\\\\\n\\u0001é\u{7f}\"");
    }
}
