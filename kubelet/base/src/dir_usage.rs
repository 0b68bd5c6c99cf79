//! Measures a directory's usage on its own file system.

use crate::walk::{self, MountHandling};
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// Bytes on disk.
    pub bytes: u64,
    pub inodes: u64,
}

impl std::ops::Add for DiskUsage {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            bytes: self.bytes.saturating_add(other.bytes),
            inodes: self.inodes.saturating_add(other.inodes),
        }
    }
}

impl std::iter::Sum for DiskUsage {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |sum, one| sum + one)
    }
}

/// Measures a directory recursively, or a single file. A missing path counts as zero.
pub fn measure(path: &Path) -> DiskUsage {
    let Ok(top) = std::fs::symlink_metadata(path) else {
        return DiskUsage::default();
    };
    if !top.is_dir() {
        return file_usage(top.blocks());
    }
    let mut total = DiskUsage { bytes: 0, inodes: 1 };
    // Count hard links once.
    let mut linked = BTreeSet::new();
    let counted = walk::open_root(path).and_then(|directory| {
        walk::visit_all(directory, MountHandling::Skip, &mut |found| {
            let stat = found.stat;
            let is_known = !found.is_dir() && stat.st_nlink > 1 && !linked.insert(stat.st_ino);
            if stat.st_dev == top.dev() && !is_known {
                total = total + file_usage(u64::try_from(stat.st_blocks).unwrap_or(0));
            }
            Ok(())
        })
    });
    if let Err(error) = counted {
        tracing::debug!(%error, directory = %path.display(), "cannot measure the whole directory");
    }
    total
}

/// The usage of one file with this many 512-byte blocks.
fn file_usage(blocks: u64) -> DiskUsage {
    DiskUsage {
        bytes: blocks.saturating_mul(512),
        inodes: 1,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_usage_is_the_sum_of_its_contents() -> std::io::Result<()> {
        let directory = tempfile::tempdir()?;
        assert_eq!(measure(&directory.path().join("none")), DiskUsage::default());
        std::os::unix::fs::symlink("/usr", directory.path().join("link"))?;
        assert!(
            measure(&directory.path().join("link")).bytes < 100_000,
            "nobody follows links"
        );
        std::fs::remove_file(directory.path().join("link"))?;
        std::fs::create_dir(directory.path().join("in"))?;
        std::fs::write(directory.path().join("in/file"), vec![1; 100_000])?;
        std::fs::hard_link(directory.path().join("in/file"), directory.path().join("again"))?;
        assert!(measure(&directory.path().join("again")).bytes >= 100_000);
        let taken = measure(directory.path());
        assert!((100_000..200_000).contains(&taken.bytes), "{taken:?}");
        assert_eq!(
            taken.inodes, 3,
            "the folder, the one in it, and the file under whichever name"
        );
        Ok(())
    }
}
