//! Decodes text files in UTF-8, or in UTF-16 with a byte order mark, as PowerShell's `>` and older Windows editors
//! write them.

use std::borrow::Cow;
use std::path::Path;

/// Text that is neither UTF-8 nor marked as UTF-16.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: not UTF-8; save the text as UTF-8")]
pub struct UnknownEncoding {
    /// The 1-based line of the first invalid byte.
    pub line: usize,
}

/// The text without its byte order mark. Borrowed if it is UTF-8, which is the usual case.
///
/// # Errors
///
/// [`UnknownEncoding`] for bytes that are neither UTF-8 nor marked as UTF-16.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, UnknownEncoding> {
    match bytes {
        [0xef, 0xbb, 0xbf, rest @ ..] => utf8(rest),
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        _ => utf8(bytes),
    }
}

/// Reads a file and decodes it with [`decode`].
///
/// # Errors
///
/// The I/O error, or `InvalidData` with the line and a remedy.
pub fn read(path: &Path) -> std::io::Result<String> {
    let bytes = std::fs::read(path)?;
    decode(&bytes)
        .map(Cow::into_owned)
        .map_err(|error| std::io::Error::new(std::io::ErrorKind::InvalidData, error))
}

fn utf8(bytes: &[u8]) -> Result<Cow<'_, str>, UnknownEncoding> {
    std::str::from_utf8(bytes).map(Cow::Borrowed).map_err(|error| {
        let before = bytes.get(..error.valid_up_to()).unwrap_or_default();
        let line = 1 + before.iter().filter(|byte| **byte == b'\n').count();
        UnknownEncoding { line }
    })
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<Cow<'static, str>, UnknownEncoding> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let mut text = String::with_capacity(pairs.len());
    for c in char::decode_utf16(pairs.iter().map(|pair| unit(*pair))) {
        text.push(c.map_err(|_| UnknownEncoding {
            line: 1 + text.matches('\n').count(),
        })?);
    }
    if rest.is_empty() {
        Ok(Cow::Owned(text))
    } else {
        Err(UnknownEncoding {
            line: 1 + text.matches('\n').count(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "a: Jürgen\nb: 🦀\n";

    fn utf16_of(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        std::iter::once(0xfeff)
            .chain(text.encode_utf16())
            .flat_map(bytes)
            .collect()
    }

    #[test]
    fn all_marked_encodings_decode_to_the_same_text() {
        let marked = format!("\u{feff}{TEXT}").into_bytes();
        for bytes in [
            TEXT.as_bytes().to_vec(),
            marked,
            utf16_of(TEXT, u16::to_le_bytes),
            utf16_of(TEXT, u16::to_be_bytes),
        ] {
            assert_eq!(decode(&bytes).as_deref(), Ok(TEXT), "{bytes:?}");
        }
        assert!(matches!(decode(TEXT.as_bytes()), Ok(Cow::Borrowed(_))));
    }

    #[test]
    fn other_encodings_are_rejected_with_the_line_number() {
        let mut odd = utf16_of("a\nb", u16::to_le_bytes);
        odd.pop();
        let half_a_pair = [0xff, 0xfe, b'\n', 0, 0x3e, 0xd8];
        for (bytes, line) in [(&b"a\nb: J\xfcrgen"[..], 2), (&odd, 2), (&half_a_pair, 2), (b"\xff", 1)] {
            assert_eq!(decode(bytes), Err(UnknownEncoding { line }), "{bytes:?}");
        }
    }
}
