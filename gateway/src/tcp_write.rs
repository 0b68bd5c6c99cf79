//! Vectored TCP writes without `writev` for small messages.

use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

const MAX_COPIED_BYTES: usize = 4096;

/// Unlike `send`, `writev` passes through the kernel's file layer, which costs more than joining small parts.
pub(crate) fn vectored(stream: &mut TcpStream, cx: &mut Context<'_>, parts: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
    let stream = Pin::new(stream);
    match parts {
        [only] => stream.poll_write(cx, only),
        _ if parts.iter().map(|part| part.len()).sum::<usize>() > MAX_COPIED_BYTES => {
            stream.poll_write_vectored(cx, parts)
        }
        _ => {
            let mut space = [MaybeUninit::uninit(); MAX_COPIED_BYTES];
            let mut joined = ReadBuf::uninit(&mut space);
            parts.iter().for_each(|part| joined.put_slice(part));
            stream.poll_write(cx, joined.filled())
        }
    }
}
