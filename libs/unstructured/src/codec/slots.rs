//! Indexes the fields of a protobuf message in one pass, so that readers can visit them in schema order however they
//! were ordered or interleaved.

use super::Error;
use super::wire::{self, Payload, WireReader};
use crate::schema::{Field, FieldType, Message};

/// Maximum number of fields in a message; the schema generator rejects more.
pub(super) const MAX_FIELDS: usize = 64;
/// Maximum nesting to decode. Upstream's JSON decoder stops at 10000, its protobuf decoder at 100.
pub const MAX_DEPTH: usize = 100;

/// The first offset and the occurrence count of a field.
#[derive(Clone, Copy, Default)]
struct FieldSlot {
    start: u32,
    count: u32,
}

pub struct FieldSlots<'a> {
    message: &'static Message,
    bytes: &'a [u8],
    slots: [FieldSlot; MAX_FIELDS],
}

impl<'a> FieldSlots<'a> {
    /// Skips unknown fields, like proto2 decoders.
    // Inlined so that the slots are not copied.
    #[inline(always)]
    pub fn read(message: &'static Message, bytes: &'a [u8]) -> Result<Self, Error> {
        let mut found = FieldSlots {
            message,
            bytes,
            slots: [FieldSlot::default(); MAX_FIELDS],
        };
        let fail = |reason| Error::Proto {
            message: message.name,
            reason,
        };
        if u32::try_from(bytes.len()).is_err() {
            return Err(fail("too large"));
        }
        let mut reader = WireReader::new(bytes);
        loop {
            let start = reader.position() as u32;
            let Some((tag, _)) = reader.field().map_err(fail)? else {
                return Ok(found);
            };
            let Some((index, _)) = message.field_by_tag(tag) else {
                continue;
            };
            let slot = &mut found.slots[index];
            if slot.count == 0 {
                slot.start = start;
            }
            slot.count += 1;
        }
    }

    pub fn has(&self, index: usize) -> bool {
        self.slots[index].count > 0
    }

    /// All occurrences of the field at this index.
    pub fn all(&self, index: usize) -> Occurrences<'a> {
        let FieldSlot { start, count } = self.slots[index];
        let reader = WireReader::at(self.bytes, start as usize);
        Occurrences {
            message: self.message,
            reader,
            tag: self.message.fields[index].tag,
            left: count,
        }
    }

    /// The last occurrence of the field at this index, which wins for a singular field.
    pub(crate) fn last(&self, index: usize) -> Option<Payload<'a>> {
        self.all(index).last()
    }

    /// The content of a singular message field; empty if absent. Fails with [`Error::Split`] if it occurs in several
    /// parts.
    pub fn single(&self, index: usize) -> Result<&'a [u8], Error> {
        if self.slots[index].count > 1 {
            return Err(Error::Split);
        }
        match self.last(index) {
            None => Ok(&[]),
            Some(Payload::Bytes(bytes)) => Ok(bytes),
            Some(_) => Err(wrong_type(self.message)),
        }
    }
}

/// The occurrences of one field, already validated by [`FieldSlots::read`].
#[derive(Clone)]
pub struct Occurrences<'a> {
    message: &'static Message,
    reader: WireReader<'a>,
    tag: u32,
    left: u32,
}

impl<'a> Occurrences<'a> {
    /// The message that contains this field.
    pub fn message(&self) -> &'static Message {
        self.message
    }
}

impl<'a> Iterator for Occurrences<'a> {
    type Item = Payload<'a>;

    fn next(&mut self) -> Option<Payload<'a>> {
        while self.left > 0 {
            let (tag, payload) = self.reader.field().ok()??;
            if tag == self.tag {
                self.left -= 1;
                return Some(payload);
            }
        }
        None
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.left as usize, Some(self.left as usize))
    }
}

pub fn wrong_type(message: &'static Message) -> Error {
    Error::Proto {
        message: message.name,
        reason: "wrong wire type",
    }
}

/// Runs a reader; if a singular message is split into several parts, which is legal but unseen in practice, merges the
/// parts and runs it again.
pub fn with_merged_parts<T>(
    message: &'static Message,
    bytes: &[u8],
    mut read: impl FnMut(&[u8]) -> Result<T, Error>,
) -> Result<T, Error> {
    match read(bytes) {
        Err(Error::Split) => {
            let mut joined = Vec::with_capacity(bytes.len());
            join(message, bytes, &mut joined, MAX_DEPTH)?;
            read(&joined)
        }
        result => result,
    }
}

fn join(message: &'static Message, bytes: &[u8], out: &mut Vec<u8>, depth: usize) -> Result<(), Error> {
    let depth = depth.checked_sub(1).ok_or(Error::Proto {
        message: message.name,
        reason: "nested too deep",
    })?;
    let slots = FieldSlots::read(message, bytes)?;
    for (index, field) in message.fields.iter().enumerate() {
        match single_message(field) {
            Some(inner) if slots.has(index) => {
                let parts: Vec<&[u8]> = slots.all(index).filter_map(bytes_of).collect();
                let start = wire::begin_nested(out, field.tag);
                join(inner, &parts.concat(), out, depth)?;
                wire::end_nested(out, start);
            }
            _ => slots
                .all(index)
                .try_for_each(|payload| copy(field, payload, out, depth))?,
        }
    }
    Ok(())
}

fn single_message(field: &Field) -> Option<&'static Message> {
    if field.repeated { None } else { field.ty.message() }
}

fn bytes_of(payload: Payload<'_>) -> Option<&[u8]> {
    match payload {
        Payload::Bytes(bytes) => Some(bytes),
        _ => None,
    }
}

fn copy(field: &Field, payload: Payload<'_>, out: &mut Vec<u8>, depth: usize) -> Result<(), Error> {
    match (payload, field.ty) {
        (Payload::Bytes(bytes), FieldType::Message(inner)) => {
            let start = wire::begin_nested(out, field.tag);
            join(inner, bytes, out, depth)?;
            wire::end_nested(out, start);
        }
        (Payload::Bytes(bytes), _) => wire::put_bytes(out, field.tag, bytes),
        (Payload::Varint(value), _) => wire::put_integer(out, field.tag, value),
        (Payload::Fixed64(value), _) => wire::put_double(out, field.tag, f64::from_bits(value)),
        (Payload::Fixed32(_), _) => {}
    }
    Ok(())
}
