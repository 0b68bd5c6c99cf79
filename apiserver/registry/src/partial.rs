//! Partial decoding of stored objects, for changes that leave most fields alone. Skipped fields are neither decoded nor
//! re-encoded.

use api::codec::wire::{put_varint, varint};

/// Which fields of a message to skip, by field number.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SkipRule {
    Fields(&'static [u32]),
    AllBut(&'static [u32]),
}

impl SkipRule {
    fn skips(self, tag: u32) -> bool {
        match self {
            Self::Fields(tags) => tags.contains(&tag),
            Self::AllBut(tags) => !tags.contains(&tag),
        }
    }
}

/// A field number and the field's encoded bytes.
type RawField<'a> = (u32, &'a [u8]);

/// The skipped fields, grouped by their top-level field.
#[derive(Debug)]
pub(crate) struct SkippedFields<'a>(Vec<(u32, Vec<RawField<'a>>)>);

/// Splits an object into the message without the fields that `rules` skip, and those fields. `None` for malformed
/// input.
pub(crate) fn split<'a>(object: &'a [u8], rules: &[(u32, SkipRule)]) -> Option<(Vec<u8>, SkippedFields<'a>)> {
    let (mut part, mut rest) = (Vec::new(), Vec::new());
    for field in fields(object) {
        let (tag, raw) = field?;
        let Some((_, aside)) = rules.iter().find(|(ruled, _)| *ruled == tag) else {
            part.extend_from_slice(raw);
            continue;
        };
        let inner: Option<Vec<RawField<'_>>> = fields(payload(raw)?).collect();
        let (gone, left): (Vec<_>, Vec<_>) = inner?.into_iter().partition(|(tag, _)| aside.skips(*tag));
        put_message(&mut part, tag, &left);
        rest.push((tag, gone));
    }
    Some((part, SkippedFields(rest)))
}

/// Reassembles an object from its modified part and the skipped fields. `None` for malformed input.
pub(crate) fn join(part: &[u8], mut rest: SkippedFields<'_>) -> Option<Vec<u8>> {
    let size = part.len()
        + rest
            .0
            .iter()
            .flat_map(|(_, raws)| raws)
            .map(|(_, raw)| raw.len())
            .sum::<usize>();
    let mut object = Vec::with_capacity(size + 16);
    for field in fields(part) {
        let (tag, raw) = field?;
        let Some(at) = rest.0.iter().position(|(other, _)| *other == tag) else {
            object.extend_from_slice(raw);
            continue;
        };
        let (_, mut inner) = rest.0.swap_remove(at);
        let changed: Option<Vec<RawField<'_>>> = fields(payload(raw)?).collect();
        inner.extend(changed?);
        // A stable sort keeps list items in order.
        inner.sort_by_key(|(tag, _)| *tag);
        put_message(&mut object, tag, &inner);
    }
    // Top-level fields that now consist only of skipped fields.
    for (tag, inner) in rest.0.iter().filter(|(_, inner)| !inner.is_empty()) {
        put_message(&mut object, *tag, inner);
    }
    Some(object)
}

/// A field to keep, with the subfields to keep; an empty list keeps the whole field.
pub(crate) struct FieldProjection(pub u32, pub &'static [FieldProjection]);

/// Reduces a message to the `kept` fields. `None` for malformed input.
pub(crate) fn project(message: &[u8], kept: &[FieldProjection]) -> Option<Vec<u8>> {
    let mut part = Vec::new();
    for field in fields(message) {
        let (tag, raw) = field?;
        match kept.iter().find(|FieldProjection(of, _)| *of == tag) {
            None => {}
            Some(FieldProjection(_, [])) => part.extend_from_slice(raw),
            Some(FieldProjection(_, within)) => {
                let inner = project(payload(raw)?, within)?;
                put_varint(&mut part, u64::from(tag) << 3 | 2);
                put_varint(&mut part, inner.len() as u64);
                part.extend_from_slice(&inner);
            }
        }
    }
    Some(part)
}

fn put_message(out: &mut Vec<u8>, tag: u32, fields: &[RawField<'_>]) {
    put_varint(out, u64::from(tag) << 3 | 2);
    put_varint(out, fields.iter().map(|(_, raw)| raw.len() as u64).sum());
    fields.iter().for_each(|(_, raw)| out.extend_from_slice(raw));
}

/// Iterates over a message's fields. A `None` item marks malformed input and ends the iteration.
fn fields(message: &[u8]) -> impl Iterator<Item = Option<RawField<'_>>> {
    let mut rest = message;
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        let field = read_field(&mut rest);
        if field.is_none() {
            rest = &[];
        }
        Some(field)
    })
}

fn read_field<'a>(rest: &mut &'a [u8]) -> Option<RawField<'a>> {
    let all = *rest;
    let key = varint(rest)?;
    let length = match key & 7 {
        0 => {
            varint(rest)?;
            0
        }
        1 => 8,
        2 => usize::try_from(varint(rest)?).ok()?,
        5 => 4,
        _ => return None,
    };
    *rest = rest.get(length..)?;
    Some((u32::try_from(key >> 3).ok()?, &all[..all.len() - rest.len()]))
}

/// The payload of a length-delimited field.
fn payload(mut raw: &[u8]) -> Option<&[u8]> {
    let is_message = varint(&mut raw)? & 7 == 2;
    varint(&mut raw)?;
    is_message.then_some(raw)
}

#[cfg(test)]
mod tests {
    use super::*;

    const RULES: &[(u32, SkipRule)] = &[(1, SkipRule::Fields(&[3])), (2, SkipRule::AllBut(&[2]))];

    fn message(fields: &[(u32, &[u8])]) -> Vec<u8> {
        let mut message = Vec::new();
        for (tag, bytes) in fields {
            types::wire::put_bytes(&mut message, *tag, bytes);
        }
        message
    }

    #[test]
    fn skipped_fields_are_restored_in_place() {
        let first = message(&[(1, b"a"), (3, b"aside"), (3, b"too"), (4, b"b")]);
        let second = message(&[(1, b"aside"), (2, b"seen"), (5, b"aside")]);
        let object = message(&[(1, &first), (2, &second), (3, b"whole")]);
        let (part, rest) = split(&object, RULES).unwrap();
        let seen = [message(&[(1, b"a"), (4, b"b")]), message(&[(2, b"seen")])];
        assert_eq!(part, message(&[(1, &seen[0]), (2, &seen[1]), (3, b"whole")]));
        assert_eq!(join(&part, rest), Some(object.clone()));

        let (_, rest) = split(&object, RULES).unwrap();
        let changed = message(&[(2, &message(&[(2, b"other")]))]);
        let expected = message(&[
            (2, &message(&[(1, b"aside"), (2, b"other"), (5, b"aside")])),
            (1, &message(&[(3, b"aside"), (3, b"too")])),
        ]);
        assert_eq!(join(&changed, rest), Some(expected));
    }

    #[test]
    fn malformed_message_is_not_split() {
        for bytes in [&[0x0a][..], &[0x0a, 5, 1], &[0x0b], &[0x0a, 1, 0x0a], &[0xff; 20]] {
            assert!(split(bytes, RULES).is_none(), "{bytes:?}");
        }
    }
}
