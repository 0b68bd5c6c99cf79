//! Reads and writes fields in the protobuf wire format.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Payload<'a> {
    Varint(u64),
    Fixed64(u64),
    Bytes(&'a [u8]),
    Fixed32(u32),
}

/// Reads the fields of one message in their order on the wire.
#[derive(Clone, Copy)]
pub struct WireReader<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> WireReader<'a> {
    /// Starts at `at`, which must be where a field starts.
    pub(crate) fn at(bytes: &'a [u8], at: usize) -> Self {
        WireReader { bytes, at }
    }

    pub fn new(bytes: &'a [u8]) -> Self {
        WireReader::at(bytes, 0)
    }

    pub(crate) fn position(&self) -> usize {
        self.at
    }

    /// The next field's number and payload; `None` at the end.
    #[inline]
    pub fn field(&mut self) -> Result<Option<(u32, Payload<'a>)>, &'static str> {
        if self.at >= self.bytes.len() {
            return Ok(None);
        }
        let key = self.varint()?;
        let tag = u32::try_from(key >> 3)
            .ok()
            .filter(|tag| *tag != 0 && *tag < 1 << 29)
            .ok_or("illegal tag")?;
        let payload = match key & 7 {
            0 => Payload::Varint(self.varint()?),
            1 => Payload::Fixed64(u64::from_le_bytes(self.array()?)),
            2 => {
                let length = self.varint()?;
                let length = usize::try_from(length).map_err(|_| "invalid length")?;
                Payload::Bytes(self.take(length)?)
            }
            5 => Payload::Fixed32(u32::from_le_bytes(self.array()?)),
            _ => return Err("illegal wire type"),
        };
        Ok(Some((tag, payload)))
    }

    #[inline]
    fn take(&mut self, length: usize) -> Result<&'a [u8], &'static str> {
        let rest = &self.bytes[self.at..];
        let taken = rest.get(..length).ok_or("unexpected end")?;
        self.at += length;
        Ok(taken)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], &'static str> {
        self.take(N)?.try_into().map_err(|_| "unexpected end")
    }

    #[inline]
    fn varint(&mut self) -> Result<u64, &'static str> {
        match self.bytes.get(self.at) {
            Some(&byte) if byte < 0x80 => {
                self.at += 1;
                Ok(byte.into())
            }
            _ => self.long_varint(),
        }
    }

    fn long_varint(&mut self) -> Result<u64, &'static str> {
        let mut value = 0u64;
        for (index, byte) in self.bytes[self.at..].iter().take(10).enumerate() {
            value |= u64::from(byte & 0x7f) << (7 * index);
            if byte & 0x80 == 0 {
                self.at += index + 1;
                return Ok(value);
            }
        }
        Err(if self.bytes.len() - self.at < 10 {
            "unexpected end"
        } else {
            "integer overflow"
        })
    }
}

/// Removes all occurrences of a field from a message.
pub fn without(message: &[u8], number: u32) -> Result<Vec<u8>, &'static str> {
    let (mut reader, mut rest, mut from) = (WireReader::new(message), Vec::with_capacity(message.len()), 0);
    while let Some((tag, _)) = reader.field()? {
        if tag != number {
            rest.extend_from_slice(&message[from..reader.at]);
        }
        from = reader.at;
    }
    Ok(rest)
}

/// Takes a varint off the front; `None` if there is none.
#[inline]
pub fn varint(input: &mut &[u8]) -> Option<u64> {
    let mut value = 0u64;
    for shift in (0..64).step_by(7) {
        let (&byte, rest) = input.split_first()?;
        *input = rest;
        value |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

#[inline]
pub fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// A field of wire type 0; negative numbers are sign-extended by the caller.
pub fn put_integer(out: &mut Vec<u8>, tag: u32, value: u64) {
    put_varint(out, u64::from(tag) << 3);
    put_varint(out, value);
}

pub fn put_double(out: &mut Vec<u8>, tag: u32, value: f64) {
    put_varint(out, u64::from(tag) << 3 | 1);
    out.extend_from_slice(&value.to_le_bytes());
}

pub fn put_bytes(out: &mut Vec<u8>, tag: u32, value: &[u8]) {
    put_varint(out, u64::from(tag) << 3 | 2);
    put_varint(out, value.len() as u64);
    out.extend_from_slice(value);
}

/// Begins a length-delimited field whose length is not known yet; [`end_nested`] takes what this returns.
pub fn begin_nested(out: &mut Vec<u8>, tag: u32) -> usize {
    put_varint(out, u64::from(tag) << 3 | 2);
    out.push(0);
    out.len()
}

/// Puts in the length of what was written since [`begin_nested`].
pub fn end_nested(out: &mut Vec<u8>, start: usize) {
    let length = out.len() - start;
    if length < 0x80 {
        out[start - 1] = length as u8;
        return;
    }
    let mut prefix = Vec::with_capacity(5);
    put_varint(&mut prefix, length as u64);
    // One byte was reserved for the length; shift the content by the extra bytes.
    out.extend_from_slice(&prefix[1..]);
    out.copy_within(start..start + length, start + prefix.len() - 1);
    out[start - 1..start - 1 + prefix.len()].copy_from_slice(&prefix);
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]

        #[test]
        fn nested_content_of_any_length_round_trips(content in prop::collection::vec(any::<u8>(), 0..20_000), tag in 1u32..2000) {
            let mut out = vec![];
            put_integer(&mut out, 1, u64::MAX);
            let start = begin_nested(&mut out, tag);
            out.extend_from_slice(&content);
            end_nested(&mut out, start);
            let mut reader = WireReader::new(&out);
            prop_assert_eq!(reader.field(), Ok(Some((1, Payload::Varint(u64::MAX)))));
            prop_assert_eq!(reader.field(), Ok(Some((tag, Payload::Bytes(&content)))));
            prop_assert_eq!(reader.field(), Ok(None));
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..100)) {
            let mut reader = WireReader::new(&bytes);
            while let Ok(Some(_)) = reader.field() {}
        }
    }
}
