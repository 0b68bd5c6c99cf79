//! Applies the passes of a source, which may be hostile, to the copy in a staging directory.
//!
//! Only root can enter that directory, so nothing else changes it. Each path that is used is a directory's descriptor
//! and one checked name, and an entry is opened or given attributes only after its type is known. So a symlink from an
//! earlier frame is never followed.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use local_volumes::Progress;
use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::stat::{Mode, SFlag, mknod};
use nix::unistd::{Whence, lseek};
use parking_lot::Mutex;

use super::site::MoveSite;
use super::wire::{
    self, BLOCK_SIZE, Block, BlockDigests, ByteRange, Entry, Frame, HardLink, PassRequest, WINDOW_SIZE, invalid,
};
use crate::copy::cannot;
use crate::copy::file::FileAttributes;
use crate::copy::mirror::{MAX_DEPTH, MAX_FILES, descriptor_path, too_large};
use crate::copy::reserve::{DiskReserve, DiskThresholds};
use crate::provisioned::ProvisionedVolume;
use kubelet_base::dir_usage::{self, DiskUsage};
use kubelet_base::walk;

/// The size of a block volume's file is rounded up to pages.
const MAX_ROUNDING: u64 = 4096;

#[derive(Clone, Copy, Debug)]
pub(super) struct PassOutcome {
    /// No pod could use the source, and nothing had changed since the previous pass.
    pub is_verified: bool,
    pub is_final: bool,
    pub received_bytes: u64,
}

pub(super) struct VolumeReceiver<S> {
    stream: S,
    site: MoveSite,
    thresholds: DiskThresholds,
    progress: Arc<Mutex<Progress>>,
    is_first_pass: bool,
}

impl<S: Read + Write> VolumeReceiver<S> {
    pub(super) fn new(stream: S, site: MoveSite, thresholds: DiskThresholds, progress: Arc<Mutex<Progress>>) -> Self {
        Self {
            stream,
            site,
            thresholds,
            progress,
            is_first_pass: true,
        }
    }

    /// Updates the copy and makes it durable. After an error, the receiver cannot be used again.
    pub(super) fn pass(&mut self, volume: &ProvisionedVolume, is_caught_up: bool) -> io::Result<PassOutcome> {
        let staging = self.site.staging();
        let has_quota = self.site.prepare_staging(volume).map_err(cannot("create", &staging))?;
        // Opened before the writes, so that syncfs reports their errors.
        let file_system = File::open(&staging)?;
        let data = self.site.staged_data();
        let request = PassRequest {
            is_resumed: self.is_first_pass && find(&data)?.is_some(),
            is_caught_up,
        };
        wire::write_message(&mut self.stream, &request)?;
        self.stream.flush()?;
        let Frame::Begin(usage) = wire::read_frame(&mut self.stream)? else {
            return Err(out_of_order());
        };
        // Inside a project, the free space is that of its quota.
        let reserve = DiskReserve::new(staging.parent().unwrap_or(&staging), &self.thresholds)?;
        if std::mem::take(&mut self.is_first_pass) {
            let present = dir_usage::measure(&data);
            reserve.check(DiskUsage {
                bytes: usage.bytes.saturating_sub(present.bytes),
                inodes: usage.inodes.saturating_sub(present.inodes),
            })?;
        }
        if has_quota && usage.bytes > volume.size {
            return Err(io::Error::other(format!(
                "the target enforces the volume's size, and its data has {} MiB: expand the PersistentVolumeClaim",
                usage.bytes >> 20
            )));
        }
        *self.progress.lock() = Progress {
            done_bytes: 0,
            total_bytes: usage.bytes,
        };
        let mut writer = TreeWriter {
            stream: &mut self.stream,
            links: self.site.staged_links(),
            reserve,
            progress: &self.progress,
            hasher: RandomState::new(),
            entries: 0,
            received_bytes: 0,
            position: "/".into(),
            block: vec![0; BLOCK_SIZE],
        };
        let written = writer.receive_root(&data, volume);
        written.map_err(cannot("write", &writer.position))?;
        let received_bytes = writer.received_bytes;
        let Frame::End(summary) = wire::read_frame(&mut self.stream)? else {
            return Err(out_of_order());
        };
        let is_verified = summary.is_final && summary.changes == 0;
        // The pods wait during the final passes, so only the last one syncs.
        if is_verified || !summary.is_final {
            nix::unistd::syncfs(&file_system)?;
        }
        Ok(PassOutcome {
            is_verified,
            is_final: summary.is_final,
            received_bytes,
        })
    }
}

/// The state of one pass.
struct TreeWriter<'a, S> {
    stream: &'a mut S,
    /// Has each file with several names, under the number of the source's inode.
    links: PathBuf,
    reserve: DiskReserve<'a>,
    progress: &'a Mutex<Progress>,
    hasher: RandomState,
    entries: usize,
    received_bytes: u64,
    /// The path in the volume that is being written, for errors.
    position: PathBuf,
    block: Vec<u8>,
}

impl<S: Read + Write> TreeWriter<'_, S> {
    fn receive_root(&mut self, path: &Path, volume: &ProvisionedVolume) -> io::Result<()> {
        let Frame::Entry(entry) = wire::read_frame(self.stream)? else {
            return Err(out_of_order());
        };
        // The kubelet follows a symlink at a volume's own path.
        let expected_type = if volume.is_device { libc::S_IFREG } else { libc::S_IFDIR };
        let is_too_large = volume.is_device && entry.size > volume.size.saturating_add(MAX_ROUNDING);
        if entry.mode & libc::S_IFMT != expected_type || is_too_large || entry.inode.is_some() {
            return Err(invalid("a type or size of the volume"));
        }
        self.receive_entry(&entry, path, 0)
    }

    fn receive_entry(&mut self, entry: &Entry, path: &Path, depth: usize) -> io::Result<()> {
        let attributes = entry.attributes()?;
        if entry.is_unchanged {
            let copy = verify(path, &attributes, entry.size)?;
            self.advance(copy.blocks() * 512);
            return Ok(());
        }
        let link = entry.inode.map(|inode| self.links.join(inode.to_string()));
        match attributes.file_type() {
            libc::S_IFDIR => self.receive_directory(path, depth)?,
            libc::S_IFREG => self.receive_file(path, entry.size, link.as_deref())?,
            libc::S_IFLNK => {
                walk::remove(path)?;
                symlink(OsStr::from_bytes(&entry.target), path)?;
            }
            kind @ (libc::S_IFIFO | libc::S_IFSOCK | libc::S_IFCHR | libc::S_IFBLK) => {
                walk::remove(path)?;
                mknod(path, SFlag::from_bits_truncate(kind), Mode::empty(), entry.device)?;
            }
            _ => return Err(invalid("a file type")),
        }
        attributes.apply(path)?;
        verify(path, &attributes, entry.size)?;
        link.map_or(Ok(()), |link| ensure_hard_link(path, &link))
    }

    fn receive_directory(&mut self, path: &Path, depth: usize) -> io::Result<()> {
        if !find(path)?.is_some_and(|found| found.is_dir()) {
            walk::remove(path)?;
            fs::create_dir(path)?;
        }
        let descriptor = walk::open_root(path)?;
        let directory = descriptor_path(&descriptor);
        // Hashes, because the names of a large directory would take too much memory.
        let mut received = HashSet::new();
        loop {
            match wire::read_frame(self.stream)? {
                Frame::Entry(entry) => {
                    let name = self.enter(&entry.name, depth, &mut received)?;
                    self.receive_entry(&entry, &directory.join(name), depth + 1)?;
                }
                Frame::HardLink(HardLink { name, inode }) => {
                    let name = self.enter(&name, depth, &mut received)?;
                    ensure_hard_link(&self.links.join(inode.to_string()), &directory.join(name))?;
                }
                Frame::EndDirectory(()) => break,
                _ => return Err(out_of_order()),
            }
            self.position.pop();
        }
        for entry in fs::read_dir(&directory)? {
            let entry = entry?;
            if !received.contains(&self.hasher.hash_one(entry.file_name().as_os_str())) {
                walk::remove(&entry.path())?;
            }
        }
        Ok(())
    }

    /// Checks the name and the limits for a child of the directory at `depth`.
    fn enter<'n>(&mut self, name: &'n [u8], depth: usize, received: &mut HashSet<u64>) -> io::Result<&'n OsStr> {
        let name = wire::file_name(name)?;
        self.entries += 1;
        if depth >= MAX_DEPTH || self.entries > MAX_FILES {
            return Err(too_large());
        }
        self.reserve.check(DiskUsage::default())?;
        received.insert(self.hasher.hash_one(name));
        self.position.push(name);
        Ok(name)
    }

    fn receive_file(&mut self, path: &Path, size: u64, link: Option<&Path>) -> io::Result<()> {
        let file = open_for_update(path, link)?;
        file.set_len(size)?;
        let mut done_until = 0;
        loop {
            let range = match wire::read_frame(self.stream)? {
                Frame::Compare(range) => {
                    range.check(size, WINDOW_SIZE as u64)?;
                    self.send_digests(&file, range)?;
                    range
                }
                Frame::Block(block) => {
                    block.range.check(size, BLOCK_SIZE as u64)?;
                    self.write_block(&file, &block)?;
                    block.range
                }
                Frame::Hole(range) => {
                    range.check(size, size)?;
                    punch_hole(&file, range)?;
                    continue;
                }
                Frame::EndFile(()) => return Ok(()),
                _ => return Err(out_of_order()),
            };
            // Blocks follow the comparison of their window, and must not count twice.
            if range.offset >= done_until {
                self.advance(range.length);
                done_until = range.offset + range.length;
            }
        }
    }

    fn send_digests(&mut self, file: &File, range: ByteRange) -> io::Result<()> {
        let mut response = BlockDigests::default();
        let end = range.offset + range.length;
        if has_data(file, range)? {
            for offset in (range.offset..end).step_by(BLOCK_SIZE) {
                let block = &mut self.block[..BLOCK_SIZE.min((end - offset) as usize)];
                file.read_exact_at(block, offset)?;
                response.digests.extend_from_slice(wire::digest(block).as_ref());
            }
        }
        wire::write_message(self.stream, &response)?;
        self.stream.flush()
    }

    /// Reads the block back, so that its digest covers the whole way into the file.
    fn write_block(&mut self, file: &File, block: &Block) -> io::Result<()> {
        self.reserve.check(DiskUsage::default())?;
        let bytes = &mut self.block[..block.range.length as usize];
        self.stream.read_exact(bytes)?;
        file.write_all_at(bytes, block.range.offset)?;
        file.read_exact_at(bytes, block.range.offset)?;
        if wire::digest(bytes).as_ref() != block.digest {
            return Err(differs());
        }
        let windows_before = self.received_bytes / WINDOW_SIZE as u64;
        self.received_bytes += block.range.length;
        if self.received_bytes / WINDOW_SIZE as u64 > windows_before {
            start_writeback(file)?;
        }
        Ok(())
    }

    fn advance(&self, bytes: u64) {
        let mut progress = self.progress.lock();
        progress.done_bytes = progress.total_bytes.min(progress.done_bytes.saturating_add(bytes));
    }
}

fn find(path: &Path) -> io::Result<Option<Metadata>> {
    match path.symlink_metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        found => found.map(Some),
    }
}

fn is_same_file(path: &Path, other: &Metadata) -> io::Result<bool> {
    Ok(find(path)?.is_some_and(|found| found.ino() == other.ino()))
}

/// Keeps the file at `path`, unless it shares its contents with a file that the source has since separated from it.
fn open_for_update(path: &Path, link: Option<&Path>) -> io::Result<File> {
    if let Some(found) = find(path)? {
        let has_expected_names = found.nlink() == 1 || link.map_or(Ok(false), |link| is_same_file(link, &found))?;
        if !found.is_file() || !has_expected_names {
            walk::remove(path)?;
        }
    }
    let mut options = File::options();
    options.read(true).write(true).create(true).mode(0o600);
    options.custom_flags(libc::O_NOFOLLOW | libc::O_NOATIME).open(path)
}

/// Does not follow `original` if it is a symlink.
fn ensure_hard_link(original: &Path, link: &Path) -> io::Result<()> {
    if is_same_file(link, &original.symlink_metadata()?)? {
        return Ok(());
    }
    walk::remove(link)?;
    fs::hard_link(original, link)
}

/// Times are not compared, because file systems differ in their range and precision.
fn verify(path: &Path, expected: &FileAttributes, size: u64) -> io::Result<Metadata> {
    let found = path.symlink_metadata()?;
    let has_owner = found.uid() == expected.uid && found.gid() == expected.gid;
    if has_owner && found.mode() == expected.mode && (!found.is_file() || found.size() == size) {
        return Ok(found);
    }
    Err(differs())
}

fn has_data(file: &File, range: ByteRange) -> io::Result<bool> {
    match lseek(file, range.offset.cast_signed(), Whence::SeekData) {
        Err(Errno::ENXIO) => Ok(false),
        start => Ok(start?.cast_unsigned() < range.offset + range.length),
    }
}

fn punch_hole(file: &File, range: ByteRange) -> io::Result<()> {
    if has_data(file, range)? {
        let flags = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
        fallocate(file, flags, range.offset.cast_signed(), range.length.cast_signed())?;
    }
    Ok(())
}

/// Lets the disk work while more is received, so that the sync at the end of the pass is short.
fn start_writeback(file: &File) -> io::Result<()> {
    // SAFETY: the call takes no pointers.
    Errno::result(unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE) })?;
    Ok(())
}

fn out_of_order() -> io::Error {
    invalid("a sequence of messages")
}

fn differs() -> io::Error {
    io::Error::other("the copy differs from the source: check the disks and memory of both nodes")
}
