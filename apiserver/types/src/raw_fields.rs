//! Copies fields of a stored protobuf message in their encoded form.

use api::codec::wire::{put_bytes, varint};

use crate::wire::read_field;

/// A field number and the field's encoded bytes.
pub type RawField<'a> = (u32, &'a [u8]);

/// A field to keep, with the subfields to keep; an empty list keeps the whole field.
pub struct FieldProjection(pub u32, pub &'static [FieldProjection]);

/// Reduces a message to the `kept` fields. `None` for malformed input.
pub fn project(message: &[u8], kept: &[FieldProjection]) -> Option<Vec<u8>> {
    let mut part = Vec::new();
    for field in fields(message) {
        let (tag, raw) = field?;
        match kept.iter().find(|FieldProjection(of, _)| *of == tag) {
            None => {}
            Some(FieldProjection(_, [])) => part.extend_from_slice(raw),
            Some(FieldProjection(_, within)) => put_bytes(&mut part, tag, &project(payload(raw)?, within)?),
        }
    }
    Some(part)
}

/// Iterates over a message's fields. A `None` item marks malformed input and ends the iteration.
pub fn fields(message: &[u8]) -> impl Iterator<Item = Option<RawField<'_>>> {
    let mut rest = message;
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        let start = rest;
        let field = read_field(&mut rest).map(|(tag, _)| (tag, &start[..start.len() - rest.len()]));
        if field.is_none() {
            rest = &[];
        }
        Some(field)
    })
}

/// The payload of a length-delimited field.
pub fn payload(mut raw: &[u8]) -> Option<&[u8]> {
    let is_message = varint(&mut raw)? & 7 == 2;
    varint(&mut raw)?;
    is_message.then_some(raw)
}
