//! Records which original each file of a copy was made from.
//!
//! Every file of a copy has a new inode and change time, so restic can compare only its size and modification time with
//! the previous backup. The indexes of two copies show whether that comparison would miss a change.

use std::fs::Metadata;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use sha2::{Digest as _, Sha256};

use super::mirror::FileVersion;

type ShortDigest = [u8; 8];
/// The digests of what restic compares, and of the original's inode and change time.
type Entry = [ShortDigest; 2];

#[derive(Debug, Default)]
pub(crate) struct FileIndex(Vec<Entry>);

impl FileIndex {
    /// `path` is relative to the volume. `original` is `None` if it was changing when it was copied.
    pub(super) fn add(&mut self, path: &Path, copy: &Metadata, original: Option<FileVersion>) {
        let visible = [copy.size().cast_signed(), copy.mtime(), copy.mtime_nsec()];
        let hidden = original.map_or([0; 3], |it| [it.inode.cast_signed(), it.changed.0, it.changed.1]);
        self.0.push([digest(visible, path), digest(hidden, path)]);
    }

    /// Whether a file was replaced or changed, and has the same path, size and modification time as in `previous`.
    pub(crate) fn has_hidden_change(&self, previous: Self) -> bool {
        let mut previous = previous.0;
        previous.sort_unstable();
        self.0.iter().any(|[visible, hidden]| {
            let found = previous.binary_search_by_key(visible, |entry| entry[0]);
            found.is_ok_and(|position| previous[position][1] != *hidden)
        })
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        self.0.as_flattened().as_flattened()
    }

    pub(crate) fn from_bytes(bytes: &[u8]) -> Self {
        let (digests, _) = bytes.as_chunks();
        let (entries, _) = digests.as_chunks();
        Self(entries.to_vec())
    }
}

/// Indexes are stored, so the result must be the same in every release.
fn digest(numbers: [i64; 3], path: &Path) -> ShortDigest {
    let digest = Sha256::new()
        .chain_update(numbers.map(i64::to_le_bytes).as_flattened())
        .chain_update(path.as_os_str().as_bytes())
        .finalize();
    std::array::from_fn(|position| digest[position])
}
