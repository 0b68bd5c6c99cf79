//! The file that a clean shutdown leaves, by which the next start verifies the state in sled.

use bytes::Bytes;
use store::Revision;

use super::codec::{self, MalformedRecord};

/// Record count and order-independent sum of fingerprints.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct RecordDigest {
    pub(super) count: u64,
    pub(super) sum: u64,
}

impl RecordDigest {
    pub(super) fn add(&mut self, fingerprint: u64) {
        self.count += 1;
        self.sum = self.sum.wrapping_add(fingerprint);
    }

    pub(super) fn remove(&mut self, fingerprint: u64) {
        self.count -= 1;
        self.sum = self.sum.wrapping_sub(fingerprint);
    }
}

/// The contents of the file `clean`.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct CleanMarker {
    pub(super) objects: RecordDigest,
    pub(super) history: RecordDigest,
    pub(super) compacted: Revision,
    /// Earlier versions write none, and ignore them.
    pub(super) split_keys: Vec<Bytes>,
}

impl CleanMarker {
    pub(super) fn encode(&self) -> Vec<u8> {
        let Self { objects, history, .. } = self;
        let mut out = Vec::new();
        for number in [objects.count, objects.sum, history.count, history.sum, self.compacted] {
            codec::put_number(&mut out, number);
        }
        for key in &self.split_keys {
            codec::put_bytes(&mut out, key);
        }
        let crc = crc32c::crc32c(&out);
        out.extend_from_slice(&crc.to_le_bytes());
        out
    }

    pub(super) fn decode(file: &[u8]) -> Result<Self, MalformedRecord> {
        let (content, crc) = file.split_last_chunk::<4>().ok_or(MalformedRecord)?;
        if crc32c::crc32c(content).to_le_bytes() != *crc {
            return Err(MalformedRecord);
        }
        let mut input = Bytes::copy_from_slice(content);
        let mut digest = || {
            Ok(RecordDigest {
                count: codec::number(&mut input)?,
                sum: codec::number(&mut input)?,
            })
        };
        let mut marker = Self {
            objects: digest()?,
            history: digest()?,
            compacted: codec::number(&mut input)?,
            split_keys: Vec::new(),
        };
        while !input.is_empty() {
            marker.split_keys.push(codec::bytes(&mut input)?);
        }
        Ok(marker)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn split_keys_follow_the_marker_of_earlier_versions() {
        let content = [1, 2, 3, 4, 5];
        let released = [&content[..], &crc32c::crc32c(&content).to_le_bytes()].concat();
        let mut marker = CleanMarker {
            objects: RecordDigest { count: 1, sum: 2 },
            history: RecordDigest { count: 3, sum: 4 },
            compacted: 5,
            split_keys: Vec::new(),
        };
        assert_eq!(CleanMarker::decode(&released).as_ref(), Ok(&marker));
        marker.split_keys = vec!["a".into(), "b".into()];
        assert!(marker.encode().starts_with(&content));
        assert_eq!(CleanMarker::decode(&marker.encode()), Ok(marker));
    }
}
