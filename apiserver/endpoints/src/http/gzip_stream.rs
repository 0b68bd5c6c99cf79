//! gzip for a response that stays open, such as a watch with initial events.
//!
//! A compressor takes hundreds of kilobytes, too much to keep for each of thousands of idle watches. Every frame is
//! therefore encoded on its own, as deflate blocks that refer to nothing before them. Together they are one stream.

use bytes::Bytes;
use flate2::{Compress, Compression, Crc, FlushCompress};
use futures_util::{Stream, StreamExt, stream};

const HEADER: &[u8] = &[0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];
/// Go's decoder holds data back until it reads this, which is also what a compressor's flush writes.
const EMPTY_BLOCK: [u8; 5] = [0, 0, 0, 0xff, 0xff];
const EMPTY_FINAL_BLOCK: [u8; 5] = [1, 0, 0, 0xff, 0xff];
/// Smaller frames are not worth setting up a compressor.
const MIN_COMPRESSED_SIZE: u16 = 16 << 10;

/// A client can decode each frame as soon as it arrives.
pub(crate) fn compress(frames: impl Stream<Item = Bytes> + Send) -> impl Stream<Item = std::io::Result<Bytes>> + Send {
    let mut checksum = Crc::new();
    let blocks = frames.map(Some).chain(stream::iter([None])).map(move |frame| {
        let Some(frame) = frame else {
            let (sum, size) = (checksum.sum().to_le_bytes(), checksum.amount().to_le_bytes());
            return Ok([&EMPTY_FINAL_BLOCK[..], &sum, &size].concat().into());
        };
        checksum.update(&frame);
        deflate(&frame).map(Bytes::from)
    });
    stream::iter([Ok(Bytes::from_static(HEADER))]).chain(blocks)
}

fn deflate(frame: &[u8]) -> std::io::Result<Vec<u8>> {
    if let Some(size) = u16::try_from(frame.len())
        .ok()
        .filter(|size| *size < MIN_COMPRESSED_SIZE)
    {
        return Ok([
            &[0][..],
            &size.to_le_bytes(),
            &(!size).to_le_bytes(),
            frame,
            &EMPTY_BLOCK,
        ]
        .concat());
    }
    // Not `DeflateEncoder`, whose `flush` leaves the last block unfinished when its buffer fills up.
    let mut compressor = Compress::new(Compression::fast(), false);
    let (mut blocks, mut rest) = (Vec::new(), frame);
    // The flush is complete once it leaves spare capacity.
    while !rest.is_empty() || blocks.len() == blocks.capacity() {
        blocks.reserve(frame.len() / 4);
        compressor.compress_vec(rest, &mut blocks, FlushCompress::Sync)?;
        rest = &frame[compressor.total_in() as usize..];
    }
    Ok(blocks)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use flate2::write::GzDecoder;

    use super::*;

    #[tokio::test]
    async fn every_frame_decodes_without_the_next() {
        let repetitive = [10, 100_000, 16_383, 16_384, 1].map(|size| (0..size).map(|i| (i % 7) as u8).collect());
        // These stay larger than a compressor's buffers.
        let varied = (1..12_u64).map(|n| (0..n * 3000).flat_map(|i| i.pow(3).to_le_bytes()).collect());
        let frames: Vec<Bytes> = repetitive.into_iter().chain(varied).collect();
        let chunks: Vec<_> = compress(stream::iter(frames.clone()))
            .map(Result::unwrap)
            .collect()
            .await;
        assert!(chunks[2].len() < 10_000);
        assert!(
            chunks[1..=frames.len()]
                .iter()
                .all(|chunk| chunk.ends_with(&EMPTY_BLOCK[1..]))
        );
        let mut decoder = GzDecoder::new(Vec::new());
        for (index, chunk) in chunks.iter().enumerate() {
            decoder.write_all(chunk).unwrap();
            decoder.flush().unwrap();
            assert_eq!(*decoder.get_ref(), frames[..index.min(frames.len())].concat());
        }
        decoder.finish().expect("checksum and size are right");
    }
}
