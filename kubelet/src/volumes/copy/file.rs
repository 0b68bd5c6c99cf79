//! Copies the contents and the metadata of one file.

use nix::errno::Errno;
use nix::fcntl::AT_FDCWD;
use nix::sys::stat::{UtimensatFlags, utimensat};
use nix::sys::time::TimeSpec;
use nix::unistd::{Whence, lseek};
use std::ffi::{CStr, CString};
use std::fs::{File, Metadata};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, lchown};
use std::path::Path;

/// How much is copied between two checks.
pub(super) const CHUNK_SIZE: u64 = 16 << 20;
/// The kernel's limit for an extended attribute, and for the list of their names.
const MAX_XATTR_SIZE: usize = 64 << 10;

/// Starts writeback, after which the next write through a memory mapping updates the file's change time.
pub(super) fn flush(file: &File) -> io::Result<()> {
    let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    // SAFETY: the call takes no pointers.
    Errno::result(unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, flags) })?;
    Ok(())
}

/// Returns whether the file system could share the contents. It waits for direct writes in flight.
pub(super) fn reflink(from: &File, to: &File) -> bool {
    // SAFETY: the call takes no pointers.
    unsafe { libc::ioctl(to.as_raw_fd(), libc::FICLONE, from.as_raw_fd()) == 0 }
}

/// Leaves two empty files in `directory`.
pub(super) fn supports_reflinks(directory: &Path) -> io::Result<bool> {
    let from = File::create_new(directory.join("reflink-source"))?;
    let to = File::create_new(directory.join("reflink-target"))?;
    Ok(reflink(&from, &to))
}

/// The start and the length of the next chunk between `offset` and `size` that is not a hole.
fn next_chunk(file: &File, offset: u64, size: u64) -> io::Result<Option<(u64, u64)>> {
    if offset >= size {
        return Ok(None);
    }
    let data = lseek(file, offset.cast_signed(), Whence::SeekData);
    match data.and_then(|start| Ok((start, lseek(file, start, Whence::SeekHole)?))) {
        Ok((start, hole)) => Ok(Some((start.cast_unsigned(), hole.abs_diff(start).clamp(1, CHUNK_SIZE)))),
        Err(Errno::ENXIO) => Ok(None),
        Err(errno) => Err(errno.into()),
    }
}

/// Copies `size` bytes and keeps holes, until `check` fails.
pub(super) fn copy_contents(
    mut from: &File,
    mut to: &File,
    size: u64,
    check: &dyn Fn() -> io::Result<()>,
) -> io::Result<()> {
    let mut offset = 0;
    while let Some((start, length)) = next_chunk(from, offset, size)? {
        check()?;
        from.seek(SeekFrom::Start(start))?;
        to.seek(SeekFrom::Start(start))?;
        io::copy(&mut from.take(length), &mut to)?;
        offset = start + length;
    }
    to.set_len(size)
}

/// Whether `copy` has all the data of `original`.
pub(super) fn has_contents(original: &File, copy: &File, check: &dyn Fn() -> io::Result<()>) -> io::Result<bool> {
    let size = copy.metadata()?.size();
    let mut expected = Vec::new();
    let mut found = Vec::new();
    let mut offset = 0;
    while let Some((start, length)) = next_chunk(original, offset, size)? {
        check()?;
        for (file, buffer) in [(original, &mut expected), (copy, &mut found)] {
            buffer.resize(length as usize, 0);
            match file.read_exact_at(buffer, start) {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(false),
                result => result?,
            }
        }
        if expected != found {
            return Ok(false);
        }
        offset = start + length;
    }
    Ok(true)
}

/// `from` and `to` have the same file type. A change of owner clears setuid bits and capabilities, so it comes first.
pub(super) fn copy_metadata(from: &Path, to: &Path, metadata: &Metadata) -> io::Result<()> {
    lchown(to, Some(metadata.uid()), Some(metadata.gid()))?;
    if !metadata.is_symlink() {
        let text = |path: &Path| CString::new(path.as_os_str().as_encoded_bytes());
        copy_xattrs(&text(from)?, &text(to)?)?;
        std::fs::set_permissions(to, metadata.permissions())?;
    }
    let accessed = TimeSpec::new(metadata.atime(), metadata.atime_nsec());
    let modified = TimeSpec::new(metadata.mtime(), metadata.mtime_nsec());
    Ok(utimensat(
        AT_FDCWD,
        to,
        &accessed,
        &modified,
        UtimensatFlags::NoFollowSymlink,
    )?)
}

fn copy_xattrs(from: &CStr, to: &CStr) -> nix::Result<()> {
    let mut buffer = vec![0; MAX_XATTR_SIZE];
    // A new file inherits its directory's default ACL, which the original may not have.
    for name in xattr_names(to, &mut buffer)? {
        // SAFETY: both are valid C strings.
        Errno::result(unsafe { libc::removexattr(to.as_ptr(), name.as_ptr()) })?;
    }
    for name in xattr_names(from, &mut buffer)? {
        // SAFETY: the strings are valid, and the call writes at most the buffer's length.
        let size = unsafe { libc::getxattr(from.as_ptr(), name.as_ptr(), buffer.as_mut_ptr().cast(), buffer.len()) };
        let size = match Errno::result(size) {
            Err(Errno::ENODATA) => continue,
            size => size?.cast_unsigned(),
        };
        // SAFETY: the strings are valid, and the buffer holds `size` bytes.
        Errno::result(unsafe { libc::setxattr(to.as_ptr(), name.as_ptr(), buffer.as_ptr().cast(), size, 0) })?;
    }
    Ok(())
}

/// Omits the labels of security modules, which the runtime sets for each pod, and XFS's aliases of the ACLs.
fn xattr_names(path: &CStr, buffer: &mut [u8]) -> nix::Result<Vec<CString>> {
    // SAFETY: the string is valid, and the call writes at most the buffer's length.
    let size = match Errno::result(unsafe { libc::listxattr(path.as_ptr(), buffer.as_mut_ptr().cast(), buffer.len()) })
    {
        Err(Errno::EOPNOTSUPP) => 0,
        size => size?.cast_unsigned(),
    };
    let is_omitted =
        |name: &[u8]| name.is_empty() || name.starts_with(b"security.") || name.starts_with(b"trusted.SGI_");
    let names = buffer[..size].split(|byte| *byte == 0);
    let names = names.filter(|name| *name == b"security.capability" || !is_omitted(name));
    Ok(names.filter_map(|name| CString::new(name).ok()).collect())
}
