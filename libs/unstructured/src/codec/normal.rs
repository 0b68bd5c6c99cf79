//! Normalizes a value as a protobuf round trip would. Most values are nearly normal and are fixed in place, which
//! avoids rebuilding them.

use super::{Error, proto_read, proto_to_value, time, value_to_proto};
use crate::quantity::Quantity;
use crate::schema::{AbsentEncoding, Field, FieldType, Message};
use serde_json::{Map, Value};

/// Only JSON schemas nest deeper.
const MAX_DEPTH: usize = 32;

/// Equivalent to [`value_to_proto`] followed by [`proto_to_value`]: checks types and drops nulls, unknown fields and
/// zero values that Go omits. [Packed](super::packed) field sets may come out in either form.
pub fn normalize(message: &'static Message, mut value: Value) -> Result<Value, Error> {
    match object(message, &mut value, MAX_DEPTH) {
        Some(()) => Ok(value),
        // Rare or invalid input takes the full round trip; the fixes made so far do not change its result.
        None => proto_to_value(message, &value_to_proto(message, &value)?),
    }
}

fn object(message: &'static Message, value: &mut Value, depth: usize) -> Option<()> {
    let (members, depth) = (value.as_object_mut()?, depth.checked_sub(1)?);
    let mut has_others = false;
    for (key, value) in members.iter_mut() {
        match message.field(key) {
            Some(field) if !is_unset(field, value) => member(field, value, depth)?,
            _ => has_others = true,
        }
    }
    if has_others {
        members.retain(|key, value| message.field(key).is_some_and(|field| !is_unset(field, value)));
    }
    complete(message, members)
}

/// Whether this value leaves the field unset in the message.
fn is_unset(field: &Field, value: &Value) -> bool {
    let hides_zero = !field.repeated && !field.keeps_zero && field.absent != AbsentEncoding::Zero;
    match (field.ty, value) {
        (_, Value::Null) => true,
        (_, Value::Array(items)) if field.repeated => items.is_empty(),
        (FieldType::Map(_), Value::Object(entries)) => entries.is_empty(),
        (FieldType::Bool, Value::Bool(value)) => hides_zero && !value,
        (FieldType::Int32 | FieldType::Int64, value) => hides_zero && value.as_i64() == Some(0),
        (FieldType::String, Value::String(text)) => hides_zero && text.is_empty(),
        _ => false,
    }
}

/// Adds the JSON values of absent fields.
fn complete(message: &'static Message, members: &mut Map<String, Value>) -> Option<()> {
    for field in message.fields {
        match field.ty {
            FieldType::Message(inner) if field.inlined => complete(inner, members)?,
            _ if field.absent == AbsentEncoding::Skip || members.contains_key(field.json) => {}
            _ => {
                members.insert(field.json.to_owned(), proto_read::absent_value(field).ok()?);
            }
        }
    }
    Some(())
}

fn member(field: &Field, value: &mut Value, depth: usize) -> Option<()> {
    match field.ty {
        _ if field.repeated && field.type_meta().is_some() => None,
        FieldType::Map(ty) => (value.as_object_mut()?.values_mut()).try_for_each(|value| single(*ty, value, depth)),
        ty if field.repeated => (value.as_array_mut()?.iter_mut()).try_for_each(|item| single(ty, item, depth)),
        ty => single(ty, value, depth),
    }
}

fn single(ty: FieldType, value: &mut Value, depth: usize) -> Option<()> {
    match (ty, value) {
        (FieldType::Message(message), value) => object(message, value, depth),
        (FieldType::Bool, Value::Bool(_))
        | (FieldType::String | FieldType::IntOrString, Value::String(_))
        | (FieldType::RawJson, Value::Object(_) | Value::String(_)) => Some(()),
        (FieldType::Int64, value) => value.as_i64().map(drop),
        (FieldType::Int32 | FieldType::IntOrString, value) => i32::try_from(value.as_i64()?).ok().map(drop),
        (FieldType::Quantity, Value::String(text)) => {
            *text = Quantity::parse(text.trim()).ok()?.to_string();
            Some(())
        }
        (FieldType::Time | FieldType::MicroTime, Value::String(text)) => {
            let mut shown = Vec::with_capacity(text.len());
            let is_shown = time::write(time::parse(text)?, matches!(ty, FieldType::MicroTime), &mut shown);
            (is_shown && shown == text.as_bytes()).then_some(())
        }
        _ => None,
    }
}
