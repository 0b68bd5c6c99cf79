//! Partial decoding of stored objects, for changes that leave most fields alone. Skipped fields are neither decoded nor
//! re-encoded.

use api::codec::wire::put_varint;
use types::raw_fields::{RawField, fields, payload};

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

fn put_message(out: &mut Vec<u8>, tag: u32, fields: &[RawField<'_>]) {
    put_varint(out, u64::from(tag) << 3 | 2);
    put_varint(out, fields.iter().map(|(_, raw)| raw.len() as u64).sum());
    fields.iter().for_each(|(_, raw)| out.extend_from_slice(raw));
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
