//! The messages between the two kubelets of a move: protobuf, each after its length.
//!
//! The target sends a [`PassRequest`]. The source responds with `Begin`, the volume's entries in depth-first order, and
//! `End`. A directory's entry is followed by its children and `EndDirectory`, and a changed file's by its contents and
//! `EndFile`. Neither side trusts the other.
//!
//! It is a stream on an upgraded connection instead of gRPC, because both sides are blocking code that takes turns.

use std::ffi::{CString, OsStr};
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt as _;

use nix::sys::time::TimeSpec;
use prost::Message;

use crate::copy::file::{FileAttributes, is_copied_xattr};

/// The unit in which contents are compared and sent.
pub(super) const BLOCK_SIZE: usize = 64 << 10;
/// The most that one round trip compares.
pub(super) const WINDOW_SIZE: usize = 4 << 20;
pub(super) const DIGEST_SIZE: usize = 32;
/// Only extended attributes make a message large.
const MAX_MESSAGE_SIZE: usize = 256 << 10;
const MAX_NAME_LENGTH: usize = 255;
const NANOSECONDS_PER_SECOND: u32 = 1_000_000_000;

#[derive(Clone, PartialEq, Message)]
pub(super) struct PassRequest {
    /// The target has data from an earlier connection.
    #[prost(bool, tag = "1")]
    pub is_resumed: bool,
    /// The source may wait for the pods to stop before it begins.
    #[prost(bool, tag = "2")]
    pub is_caught_up: bool,
}

/// The target's response to `Compare`: the concatenated digests of the range's blocks, or none if it has no data there.
#[derive(Clone, PartialEq, Message)]
pub(super) struct BlockDigests {
    #[prost(bytes = "vec", tag = "1")]
    pub digests: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
struct Envelope {
    #[prost(oneof = "Frame", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10")]
    frame: Option<Frame>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub(super) enum Frame {
    #[prost(message, tag = "1")]
    Begin(VolumeUsage),
    #[prost(message, tag = "2")]
    Entry(Entry),
    /// Another name of a file that this pass has sent.
    #[prost(message, tag = "3")]
    HardLink(HardLink),
    #[prost(message, tag = "4")]
    Compare(ByteRange),
    /// Followed by the block's bytes.
    #[prost(message, tag = "5")]
    Block(Block),
    #[prost(message, tag = "6")]
    Hole(ByteRange),
    #[prost(message, tag = "7")]
    EndFile(()),
    #[prost(message, tag = "8")]
    EndDirectory(()),
    #[prost(message, tag = "9")]
    End(PassSummary),
    /// Can replace any other frame.
    #[prost(string, tag = "10")]
    Failure(String),
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct VolumeUsage {
    #[prost(uint64, tag = "1")]
    pub bytes: u64,
    #[prost(uint64, tag = "2")]
    pub inodes: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Entry {
    /// Ignored for the volume itself.
    #[prost(bytes = "vec", tag = "1")]
    pub name: Vec<u8>,
    #[prost(uint32, tag = "2")]
    pub mode: u32,
    #[prost(uint32, tag = "3")]
    pub uid: u32,
    #[prost(uint32, tag = "4")]
    pub gid: u32,
    #[prost(message, required, tag = "5")]
    pub accessed: FileTime,
    #[prost(message, required, tag = "6")]
    pub modified: FileTime,
    #[prost(message, repeated, tag = "7")]
    pub xattrs: Vec<Xattr>,
    #[prost(uint64, tag = "8")]
    pub size: u64,
    /// A symlink's target.
    #[prost(bytes = "vec", tag = "9")]
    pub target: Vec<u8>,
    /// A device's number.
    #[prost(uint64, tag = "10")]
    pub device: u64,
    /// Identifies a file that has several names.
    #[prost(uint64, optional, tag = "11")]
    pub inode: Option<u64>,
    /// The previous pass sent this file, so it comes without contents and extended attributes.
    #[prost(bool, tag = "12")]
    pub is_unchanged: bool,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct FileTime {
    #[prost(int64, tag = "1")]
    pub seconds: i64,
    #[prost(uint32, tag = "2")]
    pub nanoseconds: u32,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Xattr {
    #[prost(bytes = "vec", tag = "1")]
    pub name: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub value: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct HardLink {
    #[prost(bytes = "vec", tag = "1")]
    pub name: Vec<u8>,
    #[prost(uint64, tag = "2")]
    pub inode: u64,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct ByteRange {
    #[prost(uint64, tag = "1")]
    pub offset: u64,
    #[prost(uint64, tag = "2")]
    pub length: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Block {
    #[prost(message, required, tag = "1")]
    pub range: ByteRange,
    #[prost(bytes = "vec", tag = "2")]
    pub digest: Vec<u8>,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct PassSummary {
    /// No pod could use the volume when the pass began.
    #[prost(bool, tag = "1")]
    pub is_final: bool,
    /// The number of entries that had changed since the previous pass.
    #[prost(uint64, tag = "2")]
    pub changes: u64,
}

impl Entry {
    pub(super) fn with_attributes(attributes: FileAttributes) -> Self {
        let time = |time: TimeSpec| FileTime {
            seconds: time.tv_sec(),
            nanoseconds: time.tv_nsec().try_into().unwrap_or(0),
        };
        let xattrs = attributes.xattrs.into_iter().map(|(name, value)| Xattr {
            name: name.into_bytes(),
            value,
        });
        Self {
            mode: attributes.mode,
            uid: attributes.uid,
            gid: attributes.gid,
            accessed: time(attributes.accessed),
            modified: time(attributes.modified),
            xattrs: xattrs.collect(),
            ..Self::default()
        }
    }

    pub(super) fn attributes(&self) -> io::Result<FileAttributes> {
        let time = |time: FileTime| {
            // Larger values have special meanings for the kernel.
            if time.nanoseconds >= NANOSECONDS_PER_SECOND {
                return Err(invalid("a file time"));
            }
            Ok(TimeSpec::new(time.seconds, time.nanoseconds.into()))
        };
        let mut xattrs = Vec::new();
        for xattr in &self.xattrs {
            let name = CString::new(xattr.name.clone()).ok();
            let name = name.filter(|name| is_copied_xattr(name.as_bytes()));
            xattrs.push((name.ok_or_else(|| invalid("an attribute name"))?, xattr.value.clone()));
        }
        Ok(FileAttributes {
            uid: self.uid,
            gid: self.gid,
            mode: self.mode,
            accessed: time(self.accessed)?,
            modified: time(self.modified)?,
            xattrs,
        })
    }
}

impl ByteRange {
    /// Fails unless the range is inside a file of `size` bytes, and at most `max_length` long.
    pub(super) fn check(&self, size: u64, max_length: u64) -> io::Result<()> {
        let is_inside = self.offset.checked_add(self.length).is_some_and(|end| end <= size);
        if is_inside && (1..=max_length).contains(&self.length) {
            return Ok(());
        }
        Err(invalid("a byte range"))
    }
}

/// Accepts only a single component of a path.
pub(super) fn file_name(name: &[u8]) -> io::Result<&OsStr> {
    let is_special = matches!(name, b"" | b"." | b"..");
    if is_special || name.len() > MAX_NAME_LENGTH || name.contains(&b'/') || name.contains(&0) {
        return Err(invalid("a file name"));
    }
    Ok(OsStr::from_bytes(name))
}

pub(super) fn digest(block: &[u8]) -> ring::digest::Digest {
    ring::digest::digest(&ring::digest::SHA256, block)
}

pub(super) fn invalid(what: &str) -> io::Error {
    let message = format!("the other node sent {what} that is not valid");
    io::Error::new(io::ErrorKind::InvalidData, message)
}

pub(super) fn write_message(stream: &mut impl Write, message: &impl Message) -> io::Result<()> {
    let bytes = message.encode_to_vec();
    if bytes.len() > MAX_MESSAGE_SIZE {
        return Err(io::Error::from_raw_os_error(libc::E2BIG));
    }
    stream.write_all(&(bytes.len() as u32).to_be_bytes())?;
    stream.write_all(&bytes)
}

pub(super) fn read_message<M: Message + Default>(stream: &mut impl Read) -> io::Result<M> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let length = u32::from_be_bytes(length) as usize;
    if length > MAX_MESSAGE_SIZE {
        return Err(invalid("a message length"));
    }
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes)?;
    M::decode(bytes.as_slice()).map_err(|_| invalid("a message"))
}

pub(super) fn write_frame(stream: &mut impl Write, frame: Frame) -> io::Result<()> {
    write_message(stream, &Envelope { frame: Some(frame) })
}

/// Returns the source's `Failure` as an error.
pub(super) fn read_frame(stream: &mut impl Read) -> io::Result<Frame> {
    match read_message::<Envelope>(stream)?.frame {
        Some(Frame::Failure(message)) => Err(io::Error::other(format!("on the source: {message}"))),
        Some(frame) => Ok(frame),
        None => Err(invalid("a message")),
    }
}
