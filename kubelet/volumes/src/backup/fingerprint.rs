//! Recognizes a volume that has not changed since its last backup, in one walk and without a copy.

use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::io;
use std::path::Path;

use jiff::Timestamp;
use nix::sys::stat::{FileStat, fstat};

use crate::copy::mirror::MAX_WRITE_TIME;
use kubelet_base::walk::{self, MountHandling};

/// A smaller volume is cheap to copy, so it gets a new snapshot every time.
pub(super) const MIN_FILES: usize = 10_000;

/// Differs after any change to a file or a directory. It is only kept in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Fingerprint(u64);

impl Fingerprint {
    /// Taken before the volume is copied, so that a change during the copy shows in the next one. `settings` is
    /// whatever else a snapshot records. Also returns the number of files.
    /// `None` if a write may be in flight at `now`, or the walk fails.
    pub(super) fn of(volume: &Path, settings: &impl Hash, now: Timestamp) -> Option<(Self, usize)> {
        let settled = now.as_second() - MAX_WRITE_TIME.as_secs().cast_signed();
        let mut sum = hash(settings);
        let mut files = 0;
        let mut add = |stat: &FileStat| -> io::Result<()> {
            if stat.st_ctime >= settled {
                return Err(io::ErrorKind::ResourceBusy.into());
            }
            // The order of a directory's entries must not matter.
            sum = sum.wrapping_add(hash(&(stat.st_ino, stat.st_size, stat.st_ctime, stat.st_ctime_nsec)));
            files += 1;
            Ok(())
        };
        let root = walk::open_root(&volume.canonicalize().ok()?).ok()?;
        add(&fstat(&root).ok()?).ok()?;
        walk::visit_all(root, MountHandling::Skip, &mut |entry| add(entry.stat)).ok()?;
        Some((Self(sum), files))
    }
}

fn hash(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::copy::mirror::SETTLE_TIME;

    #[test]
    fn every_change_gives_another_fingerprint() -> io::Result<()> {
        let volume = tempfile::tempdir()?;
        let read = |settings: u8| Fingerprint::of(volume.path(), &settings, Timestamp::MAX).unwrap();
        for change in [
            "mkdir d; echo a > d/f",
            "echo b > d/f",
            "chmod 600 d/f",
            "mv d/f d/g",
            "mv d e",
            "rm e/g",
        ] {
            let before = read(0);
            std::thread::sleep(SETTLE_TIME);
            let mut shell = std::process::Command::new("sh");
            assert!(shell.args(["-ec", change]).current_dir(&volume).status()?.success());
            let after = read(0);
            assert_ne!(after, before, "{change}");
            assert_eq!(read(0), after, "{change}");
        }
        assert_ne!(read(1), read(0));
        assert_eq!(Fingerprint::of(volume.path(), &0, Timestamp::now()), None);
        Ok(())
    }
}
