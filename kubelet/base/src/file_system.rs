//! The capacity and identity of file systems.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FsSpace {
    /// Bytes.
    pub total: u64,
    pub free: u64,
    /// Bytes available to non-root users.
    pub available: u64,
    pub inodes: u64,
    pub inodes_free: u64,
}

impl FsSpace {
    /// The file system that holds `path`.
    pub fn read(path: &Path) -> std::io::Result<Self> {
        let text = std::ffi::CString::new(path.as_os_str().as_encoded_bytes())?;
        let mut stat = std::mem::MaybeUninit::<libc::statvfs>::uninit();
        // SAFETY: the path is a valid C string and the buffer is as large as the call writes.
        let outcome = unsafe { libc::statvfs(text.as_ptr(), stat.as_mut_ptr()) };
        if outcome != 0 {
            return Err(std::io::Error::last_os_error());
        }
        // SAFETY: the call succeeded, so it filled the buffer.
        let stat = unsafe { stat.assume_init() };
        Ok(Self {
            total: stat.f_blocks * stat.f_frsize,
            free: stat.f_bfree * stat.f_frsize,
            available: stat.f_bavail * stat.f_frsize,
            inodes: stat.f_files,
            inodes_free: stat.f_ffree,
        })
    }
}

pub fn on_different_file_systems(one: &Path, other: &Path) -> bool {
    let device = |path: &Path| std::fs::metadata(path).ok().map(|meta| meta.dev());
    device(one) != device(other)
}
