//! Replaces the `:authority` of HTTP/2 requests before the server parses it.
//!
//! grpc-go sends the path of a Unix socket as the authority, percent-encoded or raw. That is no valid URI authority, so h2 resets the stream, and it has no
//! option to accept it. The kubelet never uses the value.
//!
//! The rewrite needs no HPACK decoder. Each literal value of `:authority` becomes one byte, which is never longer than the original. Both sides still add the
//! same number of entries to the dynamic table, indexes count from the newest entry, and the server's smaller entries are evicted no earlier than the client's.
//! So every index that the client can use names the same field on the server.

use bytes::{Buf as _, Bytes, BytesMut};
use std::collections::VecDeque;
use std::io;
use tokio::io::AsyncRead;
use tokio_util::codec::{Decoder, FramedRead};
use tokio_util::io::StreamReader;

/// The largest frame payload that the server accepts.
pub(super) const MAX_FRAME: u32 = 16_384;
/// The largest header block that is buffered; the server accepts less.
const MAX_BLOCK: usize = 64 << 10;
/// Lengths of the connection preface and of a frame's header.
const PREFACE: usize = 24;
const FRAME_HEADER: usize = 9;

// Frame types and flags (RFC 9113, section 6).
const HEADERS: u8 = 0x1;
const CONTINUATION: u8 = 0x9;
const END_STREAM: u8 = 0x1;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;

/// The indexes of `:authority` and of the newest dynamic entry (RFC 7541, section 2.3.3).
const AUTHORITY: usize = 1;
const FIRST_DYNAMIC: usize = 62;
/// The server's dynamic table has 4096 bytes, and an entry takes at least 32.
const MAX_ENTRIES: usize = 128;
/// The name in Huffman code.
const AUTHORITY_HUFFMAN: &[u8] = b"\xb8\x3b\x53\x39\xec\x32\x7d\x7f";
/// A string literal of one byte.
const REPLACEMENT: &[u8] = b"\x01x";

/// Wraps a client's byte stream, replacing its authorities.
pub(super) fn rewritten(client: impl AsyncRead + Unpin) -> impl AsyncRead + Unpin {
    StreamReader::new(FramedRead::new(client, AuthorityRewriter::default()))
}

/// The state of one connection.
#[derive(Default)]
struct AuthorityRewriter {
    has_preface: bool,
    unfinished: Option<HeaderBlock>,
    /// For each entry of the dynamic table, newest first: whether its name is `:authority`.
    dynamic: VecDeque<bool>,
}

/// A header block, which may span several frames.
struct HeaderBlock {
    stream: [u8; 4],
    end_stream: u8,
    fields: Vec<u8>,
}

impl Decoder for AuthorityRewriter {
    type Item = Bytes;
    type Error = io::Error;

    fn decode(&mut self, input: &mut BytesMut) -> io::Result<Option<Bytes>> {
        if !self.has_preface {
            self.has_preface = input.len() >= PREFACE;
            return Ok(self.has_preface.then(|| input.split_to(PREFACE).freeze()));
        }
        while let Some(&[l0, l1, l2, kind, flags, s0, s1, s2, s3]) = input.first_chunk::<FRAME_HEADER>() {
            let length = u32::from_be_bytes([0, l0, l1, l2]);
            if length > MAX_FRAME {
                return Err(invalid("frame too large"));
            }
            if input.len() < FRAME_HEADER + length as usize {
                break;
            }
            let mut frame = input.split_to(FRAME_HEADER + length as usize).freeze();
            let stream = [s0, s1, s2, s3];
            let block = match (kind, self.unfinished.take()) {
                (HEADERS, None) => HeaderBlock {
                    stream,
                    end_stream: flags & END_STREAM,
                    fields: fragment(flags, &frame[FRAME_HEADER..])
                        .ok_or_else(|| invalid("malformed HEADERS frame"))?
                        .to_vec(),
                },
                (CONTINUATION, Some(mut block)) if block.stream == stream && block.fields.len() < MAX_BLOCK => {
                    frame.advance(FRAME_HEADER);
                    block.fields.extend_from_slice(&frame);
                    block
                }
                (_, Some(_)) => return Err(invalid("header block interrupted or too large")),
                (_, None) => return Ok(Some(frame)),
            };
            if flags & END_HEADERS == 0 {
                self.unfinished = Some(block);
                continue;
            }
            let fields = self
                .rewrite(&block.fields)
                .ok_or_else(|| invalid("malformed header block"))?;
            return Ok(Some(HeaderBlock { fields, ..block }.frames()));
        }
        Ok(None)
    }
}

impl AuthorityRewriter {
    /// The header block with its authorities replaced (RFC 7541, section 6), or `None` if it is truncated.
    fn rewrite(&mut self, mut input: &[u8]) -> Option<Vec<u8>> {
        let mut output = Vec::with_capacity(input.len());
        while let Some(&first) = input.first() {
            let start = input;
            let (prefix, is_literal, is_added) = match first {
                0x80.. => (7, false, false),
                0x40.. => (6, true, true),
                0x20.. => (5, false, false),
                _ => (4, true, false),
            };
            let index = integer(&mut input, prefix)?;
            if is_literal {
                let is_authority = match index {
                    0 => matches!(string(&mut input)?, (false, b":authority") | (true, AUTHORITY_HUFFMAN)),
                    FIRST_DYNAMIC.. => self.dynamic.get(index - FIRST_DYNAMIC) == Some(&true),
                    _ => index == AUTHORITY,
                };
                if is_added {
                    self.dynamic.push_front(is_authority);
                    self.dynamic.truncate(MAX_ENTRIES);
                }
                let name = &start[..start.len() - input.len()];
                let (_, value) = string(&mut input)?;
                if is_authority && !value.is_empty() {
                    output.extend_from_slice(name);
                    output.extend_from_slice(REPLACEMENT);
                    continue;
                }
            }
            output.extend_from_slice(&start[..start.len() - input.len()]);
        }
        Some(output)
    }
}

impl HeaderBlock {
    /// One HEADERS frame and as many CONTINUATION frames as needed.
    fn frames(&self) -> Bytes {
        let (mut output, mut rest) = (Vec::new(), self.fields.as_slice());
        let (mut kind, mut flags) = (HEADERS, self.end_stream);
        loop {
            let (part, next) = rest.split_at(rest.len().min(MAX_FRAME as usize));
            output.extend_from_slice(&(part.len() as u32).to_be_bytes()[1..]);
            output.extend([kind, if next.is_empty() { flags | END_HEADERS } else { flags }]);
            output.extend(self.stream);
            output.extend_from_slice(part);
            if next.is_empty() {
                return output.into();
            }
            (kind, flags, rest) = (CONTINUATION, 0, next);
        }
    }
}

/// The payload of a HEADERS frame without padding and priority, which the server ignores.
fn fragment(flags: u8, mut payload: &[u8]) -> Option<&[u8]> {
    if flags & PADDED != 0 {
        let (padding, rest) = payload.split_first()?;
        payload = rest.get(..rest.len().checked_sub(usize::from(*padding))?)?;
    }
    payload.get(if flags & PRIORITY != 0 { 5 } else { 0 }..)
}

/// Reads an integer that starts in the low `prefix` bits of a byte.
fn integer(input: &mut &[u8], prefix: u32) -> Option<usize> {
    let mask = (1 << prefix) - 1;
    let mut value = usize::from(input.try_get_u8().ok()?) & mask;
    if value < mask {
        return Some(value);
    }
    for shift in [0, 7, 14, 21] {
        let byte = input.try_get_u8().ok()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

/// Reads a string literal: whether it is Huffman-coded, and its bytes.
fn string<'a>(input: &mut &'a [u8]) -> Option<(bool, &'a [u8])> {
    let is_huffman = input.first()? & 0x80 != 0;
    let length = integer(input, 7)?;
    let (bytes, rest) = input.split_at_checked(length)?;
    *input = rest;
    Some((is_huffman, bytes))
}

fn invalid(what: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let length = (payload.len() as u32).to_be_bytes();
        [&length[1..], &[kind, flags, 0, 0, 0, 1], payload].concat()
    }

    /// Feeds a connection in pieces of `step` bytes, and returns what follows the preface.
    fn filtered(frames: &[u8], step: usize) -> io::Result<Vec<u8>> {
        let (mut rewriter, mut buffer, mut output) = (AuthorityRewriter::default(), BytesMut::new(), Vec::new());
        for piece in [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", frames].concat().chunks(step) {
            buffer.extend_from_slice(piece);
            while let Some(bytes) = rewriter.decode(&mut buffer)? {
                output.extend_from_slice(&bytes);
            }
        }
        Ok(output.split_off(PREFACE))
    }

    #[test]
    fn authority_is_replaced_in_every_representation() {
        let huffman = |value: &[u8]| [b"\x40\x88", AUTHORITY_HUFFMAN, value].concat();
        let table: [(&[u8], &[u8]); 8] = [
            (b"\x83\x41\x02/a\x86", b"\x83\x41\x01x\x86"),
            (b"\x01\x02/a\x11\x82\xff\xff", b"\x01\x01x\x11\x01x"),
            (b"\x00\x0a:authority\x02/a", b"\x00\x0a:authority\x01x"),
            (&huffman(b"\x02/a"), &huffman(b"\x01x")),
            // The name of dynamic entry 63 is :authority, that of entry 62 is :path.
            (
                b"\x41\x02/a\x44\x02/p\x0f\x30\x02/b\x0f\x2f\x02/q",
                b"\x41\x01x\x44\x02/p\x0f\x30\x01x\x0f\x2f\x02/q",
            ),
            (b"\x3f\xe1\x1f\xbe", b"\x3f\xe1\x1f\xbe"),
            (b"\x40\x01k\x04\x41\x02/a", b"\x40\x01k\x04\x41\x02/a"),
            // A longer value would make the server evict entries before the client does.
            (b"\x41\x00", b"\x41\x00"),
        ];
        for (block, expected) in table {
            assert_eq!(
                AuthorityRewriter::default().rewrite(block).as_deref(),
                Some(expected),
                "{block:x?}"
            );
        }
    }

    #[test]
    fn padding_priority_and_continuation_are_handled() -> io::Result<()> {
        let data = frame(0, 0, b"\x41\x02/a");
        let sent = [
            frame(HEADERS, END_STREAM | PADDED | PRIORITY, b"\x02prior\x41\x04/a\0\0"),
            frame(CONTINUATION, END_HEADERS, b"/b\x83"),
            data.clone(),
        ];
        let expected = [frame(HEADERS, END_STREAM | END_HEADERS, b"\x41\x01x\x83"), data].concat();
        for step in [1, 7, 1000] {
            assert_eq!(filtered(&sent.concat(), step)?, expected);
        }
        let full = [0x83; MAX_FRAME as usize];
        let large = [frame(HEADERS, 0, &full), frame(CONTINUATION, END_HEADERS, b"\x86")].concat();
        assert_eq!(filtered(&large, 1000)?, large);
        Ok(())
    }

    #[test]
    fn malformed_and_oversized_input_closes_the_connection() {
        let endless = frame(CONTINUATION, 0, &[0x83; 16_000]).repeat(6);
        for frames in [
            frame(HEADERS, END_HEADERS, b"\x41\x05/a"),
            frame(HEADERS, END_HEADERS, b"\xff\xff\xff\xff\xff\xff"),
            frame(HEADERS, END_HEADERS | PADDED, b"\x09\x83"),
            frame(0, 0, &[0; MAX_FRAME as usize + 1]),
            [frame(HEADERS, 0, b""), frame(0, 0, b"")].concat(),
            [frame(HEADERS, 0, b""), endless].concat(),
        ] {
            assert!(filtered(&frames, 1000).is_err());
        }
    }

    proptest::proptest! {
        #[test]
        fn any_block_is_rejected_or_rewritten_to_a_stable_one(block in proptest::collection::vec(0_u8.., 0..24)) {
            if let Some(once) = AuthorityRewriter::default().rewrite(&block) {
                proptest::prop_assert!(once.len() <= block.len());
                proptest::prop_assert_eq!(AuthorityRewriter::default().rewrite(&once), Some(once));
            }
        }
    }
}
