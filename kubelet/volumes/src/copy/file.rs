//! Copies the contents and the metadata of one file.

use nix::errno::Errno;
use nix::fcntl::AT_FDCWD;
use nix::sys::stat::{UtimensatFlags, utimensat};
use nix::sys::time::TimeSpec;
use nix::unistd::{Whence, lseek};
use std::ffi::{CStr, CString};
use std::fs::{File, Metadata, Permissions};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, lchown};
use std::path::Path;

/// How much is copied between two checks.
pub(super) const CHUNK_SIZE: u64 = 16 << 20;
/// The kernel's limit for an extended attribute, and for the list of their names.
const MAX_XATTR_SIZE: usize = 64 << 10;
/// Bounds the memory that the extended attributes of a tenant's file can take.
const MAX_TOTAL_XATTR_SIZE: usize = 16 << 20;

/// Starts writeback, after which the next write through a memory mapping updates the file's change time.
pub(crate) fn flush(file: &File) -> io::Result<()> {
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
pub(crate) fn next_chunk(file: &File, offset: u64, size: u64) -> io::Result<Option<(u64, u64)>> {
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

/// What a copy keeps of a file besides its contents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FileAttributes {
    pub uid: u32,
    pub gid: u32,
    /// With the file type.
    pub mode: u32,
    pub accessed: TimeSpec,
    pub modified: TimeSpec,
    pub xattrs: Vec<(CString, Vec<u8>)>,
}

impl FileAttributes {
    pub(crate) fn read(path: &Path, metadata: &Metadata) -> io::Result<Self> {
        let mut attributes = Self::without_xattrs(metadata);
        if !metadata.is_symlink() {
            attributes.xattrs = read_xattrs(&c_path(path)?)?;
        }
        Ok(attributes)
    }

    pub(crate) fn without_xattrs(metadata: &Metadata) -> Self {
        Self {
            uid: metadata.uid(),
            gid: metadata.gid(),
            mode: metadata.mode(),
            accessed: TimeSpec::new(metadata.atime(), metadata.atime_nsec()),
            modified: TimeSpec::new(metadata.mtime(), metadata.mtime_nsec()),
            xattrs: Vec::new(),
        }
    }

    pub(crate) fn file_type(&self) -> u32 {
        self.mode & libc::S_IFMT
    }

    /// `path` has the same file type. A change of owner clears setuid bits and capabilities, so it comes first.
    pub(crate) fn apply(&self, path: &Path) -> io::Result<()> {
        lchown(path, Some(self.uid), Some(self.gid))?;
        if self.file_type() != libc::S_IFLNK {
            replace_xattrs(&c_path(path)?, &self.xattrs)?;
            std::fs::set_permissions(path, Permissions::from_mode(self.mode))?;
        }
        let flags = UtimensatFlags::NoFollowSymlink;
        Ok(utimensat(AT_FDCWD, path, &self.accessed, &self.modified, flags)?)
    }
}

/// `from` and `to` have the same file type.
pub(super) fn copy_metadata(from: &Path, to: &Path, metadata: &Metadata) -> io::Result<()> {
    FileAttributes::read(from, metadata)?.apply(to)
}

fn c_path(path: &Path) -> io::Result<CString> {
    Ok(CString::new(path.as_os_str().as_encoded_bytes())?)
}

fn read_xattrs(path: &CStr) -> nix::Result<Vec<(CString, Vec<u8>)>> {
    let mut buffer = vec![0; MAX_XATTR_SIZE];
    let mut xattrs = Vec::new();
    let mut total_size = 0;
    for name in xattr_names(path, &mut buffer)? {
        // SAFETY: the strings are valid, and the call writes at most the buffer's length.
        let size = unsafe { libc::getxattr(path.as_ptr(), name.as_ptr(), buffer.as_mut_ptr().cast(), buffer.len()) };
        let size = match Errno::result(size) {
            Err(Errno::ENODATA) => continue,
            size => size?.cast_unsigned(),
        };
        total_size += size;
        if total_size > MAX_TOTAL_XATTR_SIZE {
            return Err(Errno::E2BIG);
        }
        xattrs.push((name, buffer[..size].to_vec()));
    }
    Ok(xattrs)
}

fn replace_xattrs(path: &CStr, xattrs: &[(CString, Vec<u8>)]) -> nix::Result<()> {
    // A new file inherits its directory's default ACL, which the original may not have.
    for name in xattr_names(path, &mut vec![0; MAX_XATTR_SIZE])? {
        // SAFETY: both are valid C strings.
        Errno::result(unsafe { libc::removexattr(path.as_ptr(), name.as_ptr()) })?;
    }
    for (name, value) in xattrs {
        // SAFETY: the strings are valid, and the call reads only the value's length.
        Errno::result(unsafe { libc::setxattr(path.as_ptr(), name.as_ptr(), value.as_ptr().cast(), value.len(), 0) })?;
    }
    Ok(())
}

/// False for the labels of security modules, which the runtime sets for each pod, and XFS's aliases of the ACLs.
pub(crate) fn is_copied_xattr(name: &[u8]) -> bool {
    let is_omitted = name.is_empty() || name.starts_with(b"security.") || name.starts_with(b"trusted.SGI_");
    name == b"security.capability" || !is_omitted
}

fn xattr_names(path: &CStr, buffer: &mut [u8]) -> nix::Result<Vec<CString>> {
    // SAFETY: the string is valid, and the call writes at most the buffer's length.
    let size = match Errno::result(unsafe { libc::listxattr(path.as_ptr(), buffer.as_mut_ptr().cast(), buffer.len()) })
    {
        Err(Errno::EOPNOTSUPP) => 0,
        size => size?.cast_unsigned(),
    };
    let names = buffer[..size].split(|byte| *byte == 0);
    let names = names.filter(|name| is_copied_xattr(name));
    Ok(names.filter_map(|name| CString::new(name).ok()).collect())
}
