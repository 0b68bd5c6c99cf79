//! Sends a volume that containers can modify concurrently, one pass at a time.
//!
//! As in [`crate::copy::mirror`], the volume is reached only through descriptors, and a file is read again
//! only if it changed, or if a write may have been in flight when it was read.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File, Metadata};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::PathBuf;

use nix::errno::Errno;
use nix::fcntl::{open, readlinkat};
use nix::sys::stat::Mode;

use super::wire::{
    self, BLOCK_SIZE, Block, BlockDigests, ByteRange, DIGEST_SIZE, Entry, Frame, HardLink, PassRequest, PassSummary,
    VolumeUsage, WINDOW_SIZE,
};
use crate::copy::cannot;
use crate::copy::file::{self, FileAttributes};
use crate::copy::mirror::{
    FileVersion, MAX_DEPTH, MAX_FILES, MAX_WRITE_TIME, PATH_FLAGS, SETTLE_TIME, changed_within, descriptor_path,
    open_contents, open_entry, too_large,
};
use kubelet_base::dir_usage;

#[derive(Clone, Copy)]
struct SentFile {
    version: Option<FileVersion>,
    /// No write can have been in flight when it was read.
    is_confirmed: bool,
}

pub(super) struct VolumeSender<S> {
    stream: S,
    volume: PathBuf,
    usage: Option<VolumeUsage>,
    /// What the previous pass and the current one sent, by the hash of the path.
    previous: HashMap<u64, SentFile>,
    current: HashMap<u64, SentFile>,
    hasher: RandomState,
    /// The inodes with several names that the current pass has sent.
    linked: HashSet<u64>,
    is_resumed: bool,
    summary: PassSummary,
    /// The path in the volume that is being sent.
    position: PathBuf,
    window: Vec<u8>,
}

impl<S: Read + Write> VolumeSender<S> {
    pub(super) fn new(stream: S, volume: PathBuf) -> Self {
        Self {
            stream,
            volume,
            usage: None,
            previous: HashMap::new(),
            current: HashMap::new(),
            hasher: RandomState::new(),
            linked: HashSet::new(),
            is_resumed: false,
            summary: PassSummary::default(),
            position: "/".into(),
            window: vec![0; WINDOW_SIZE],
        }
    }

    /// Serves passes until the connection ends or one fails. `begin` can delay a pass, and returns whether it is final.
    pub(super) fn serve(mut self, mut begin: impl FnMut(&PassRequest) -> io::Result<bool>) -> io::Error {
        loop {
            let passed = wire::read_message(&mut self.stream).and_then(|request| {
                let is_final = begin(&request)?;
                self.pass(&request, is_final)
            });
            if let Err(error) = passed {
                // The connection itself may be what failed.
                let _ = self
                    .send(Frame::Failure(error.to_string()))
                    .and_then(|()| self.stream.flush());
                return error;
            }
        }
    }

    fn send(&mut self, frame: Frame) -> io::Result<()> {
        wire::write_frame(&mut self.stream, frame)
    }

    fn pass(&mut self, request: &PassRequest, is_final: bool) -> io::Result<()> {
        std::thread::sleep(SETTLE_TIME);
        // An administrator may have replaced the volume itself with a symlink.
        let root = match open(&self.volume, PATH_FLAGS, Mode::empty()) {
            Err(Errno::ENOENT) => {
                let message = "the volume has no data: no pod has used it yet, or its disk is not mounted";
                return Err(io::Error::other(message));
            }
            root => File::from(root?),
        };
        let usage = match self.usage {
            Some(usage) => usage,
            None => self.measure()?,
        };
        self.send(Frame::Begin(usage))?;
        self.previous = std::mem::take(&mut self.current);
        self.linked.clear();
        self.is_resumed = request.is_resumed;
        self.summary = PassSummary { is_final, changes: 0 };
        let sent = self.send_entry(&root, Vec::new(), 0);
        sent.map_err(cannot("read", &self.position))?;
        self.send(Frame::End(self.summary))?;
        self.stream.flush()
    }

    fn measure(&mut self) -> io::Result<VolumeUsage> {
        let usage = dir_usage::measure(&self.volume.canonicalize()?);
        Ok(*self.usage.insert(VolumeUsage {
            bytes: usage.bytes,
            inodes: usage.inodes,
        }))
    }

    fn send_entry(&mut self, source: &File, name: Vec<u8>, depth: usize) -> io::Result<()> {
        if depth > MAX_DEPTH || self.current.len() > MAX_FILES {
            return Err(too_large());
        }
        let metadata = source.metadata()?;
        let inode = Some(metadata.ino()).filter(|_| !metadata.is_dir() && metadata.nlink() > 1 && depth > 0);
        if let Some(inode) = inode
            && !self.linked.insert(inode)
        {
            return self.send(Frame::HardLink(HardLink { name, inode }));
        }
        let key = self.hasher.hash_one(&self.position);
        let earlier = self.previous.get(&key).copied();
        let now = SentFile {
            version: FileVersion::of(&metadata),
            is_confirmed: self.summary.is_final || !metadata.is_file() || !changed_within(&metadata, MAX_WRITE_TIME),
        };
        let kept = earlier.filter(|earlier| is_up_to_date(*earlier, now));
        self.current.insert(key, kept.unwrap_or(now));
        self.summary.changes += u64::from(kept.is_none());
        // The target changes a directory whenever it replaces one of its files.
        let is_unchanged = kept.is_some() && !metadata.is_dir();
        let entry = Entry {
            name,
            inode,
            ..describe(source, &metadata, is_unchanged)?
        };
        self.send(Frame::Entry(entry))?;
        if metadata.is_dir() {
            return self.send_children(source, depth);
        }
        if metadata.is_file() && !is_unchanged {
            self.send_contents(source, metadata.size(), earlier.is_some() || self.is_resumed)?;
        }
        Ok(())
    }

    fn send_children(&mut self, directory: &File, depth: usize) -> io::Result<()> {
        for entry in fs::read_dir(descriptor_path(directory))? {
            let name = entry?.file_name();
            match open_entry(directory, &name) {
                Ok(child) => {
                    self.position.push(&name);
                    self.send_entry(&child, name.into_vec(), depth + 1)?;
                    self.position.pop();
                }
                Err(Errno::ENOENT) => self.summary.changes += 1,
                // What is mounted in a volume is not part of it.
                Err(Errno::EXDEV) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
        self.send(Frame::EndDirectory(()))
    }

    fn send_contents(&mut self, source: &File, size: u64, target_has_copy: bool) -> io::Result<()> {
        let contents = open_contents(source)?;
        if !self.summary.is_final {
            file::flush(&contents)?;
        }
        let mut offset = 0;
        while let Some((start, length)) = file::next_chunk(&contents, offset, size)? {
            // The file may have grown since its size was sent.
            if start >= size {
                break;
            }
            self.send_hole(offset, start)?;
            offset = size.min(start + length);
            for window_start in (start..offset).step_by(WINDOW_SIZE) {
                let range = ByteRange {
                    offset: window_start,
                    length: (offset - window_start).min(WINDOW_SIZE as u64),
                };
                // A single block costs less than a round trip.
                let should_compare = target_has_copy && range.length > BLOCK_SIZE as u64;
                self.send_window(&contents, range, should_compare)?;
            }
        }
        self.send_hole(offset, size)?;
        self.send(Frame::EndFile(()))
    }

    fn send_hole(&mut self, start: u64, end: u64) -> io::Result<()> {
        if start == end {
            return Ok(());
        }
        self.send(Frame::Hole(ByteRange {
            offset: start,
            length: end - start,
        }))
    }

    fn send_window(&mut self, contents: &File, range: ByteRange, should_compare: bool) -> io::Result<()> {
        if should_compare {
            // Sent first, so that both nodes read and hash at the same time.
            self.send(Frame::Compare(range))?;
            self.stream.flush()?;
        }
        let window = &mut self.window[..range.length as usize];
        match contents.read_exact_at(window, range.offset) {
            // The file has shrunk, so the next pass sends it again. The buffer has only this volume's data.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {}
            read => read?,
        }
        let digests = Vec::from_iter(window.chunks(BLOCK_SIZE).map(wire::digest));
        let mut on_target = BlockDigests::default();
        if should_compare {
            on_target = wire::read_message(&mut self.stream)?;
        }
        let mut on_target = on_target.digests.chunks(DIGEST_SIZE);
        for (index, (bytes, digest)) in window.chunks(BLOCK_SIZE).zip(digests).enumerate() {
            if on_target.next() == Some(digest.as_ref()) {
                continue;
            }
            let block = Block {
                range: ByteRange {
                    offset: range.offset + (index * BLOCK_SIZE) as u64,
                    length: bytes.len() as u64,
                },
                digest: digest.as_ref().to_vec(),
            };
            wire::write_frame(&mut self.stream, Frame::Block(block))?;
            self.stream.write_all(bytes)?;
        }
        Ok(())
    }
}

/// An unconfirmed file is compared again only once that would confirm it.
fn is_up_to_date(earlier: SentFile, now: SentFile) -> bool {
    now.version.is_some() && earlier.version == now.version && (earlier.is_confirmed || !now.is_confirmed)
}

fn describe(source: &File, metadata: &Metadata, is_unchanged: bool) -> io::Result<Entry> {
    let attributes = if is_unchanged {
        FileAttributes::without_xattrs(metadata)
    } else {
        FileAttributes::read(&descriptor_path(source), metadata)?
    };
    let mut entry = Entry {
        size: metadata.size(),
        device: metadata.rdev(),
        is_unchanged,
        ..Entry::with_attributes(attributes)
    };
    if metadata.is_symlink() {
        entry.target = readlinkat(source, "")?.into_vec();
    }
    Ok(entry)
}
