//! Restores the holes of files. restic stores them as zeros, and before version 0.15 it also writes those.

use std::fs::{File, FileTimes};
use std::io::{self, Read};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use nix::fcntl::{FallocateFlags, OFlag, fallocate, openat};
use nix::sys::stat::Mode;

use kubelet_base::walk::{self, MountHandling};

const BLOCK_SIZE: usize = 4096;
const BUFFER_SIZE: usize = 1 << 20;

/// Calls `each` with the offset and the bytes of every run of blocks that are all zeros, or all not. Returns the length.
fn for_each_run(mut input: impl Read, mut each: impl FnMut(u64, &[u8], bool) -> io::Result<()>) -> io::Result<u64> {
    let is_zero = |block: &[u8]| block == &[0; BLOCK_SIZE][..block.len()];
    let mut buffer = Vec::with_capacity(BUFFER_SIZE);
    let mut offset = 0;
    loop {
        buffer.clear();
        if input.by_ref().take(BUFFER_SIZE as u64).read_to_end(&mut buffer)? == 0 {
            return Ok(offset);
        }
        let mut rest = buffer.as_slice();
        while let Some(first) = rest.chunks(BLOCK_SIZE).next() {
            let is_hole = is_zero(first);
            let blocks = rest.chunks(BLOCK_SIZE).take_while(|block| is_zero(block) == is_hole);
            let (run, after) = rest.split_at(blocks.map(<[u8]>::len).sum());
            each(offset, run, is_hole)?;
            offset += run.len() as u64;
            rest = after;
        }
    }
}

/// Writes `input` to an empty file, and skips its zeros.
pub(super) fn write(input: impl Read, file: &File) -> io::Result<()> {
    let length = for_each_run(input, |offset, run, is_hole| {
        if is_hole {
            Ok(())
        } else {
            file.write_all_at(run, offset)
        }
    })?;
    file.set_len(length)
}

/// Frees the zeros of all files below a directory that no one else writes to.
pub(super) fn punch_holes_below(directory: &Path, check: &dyn Fn() -> io::Result<()>) -> io::Result<()> {
    walk::visit_all(walk::open_root(directory)?, MountHandling::Refuse, &mut |entry| {
        let mode = entry.stat.st_mode;
        // A write would clear the capabilities of a program.
        let is_data_file = mode & libc::S_IFMT == libc::S_IFREG && mode & 0o111 == 0;
        if !is_data_file || entry.stat.st_size < BLOCK_SIZE as i64 {
            return Ok(());
        }
        let flags = OFlag::O_RDWR | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        punch_holes(
            &openat(entry.directory, entry.name, flags, Mode::empty())?.into(),
            check,
        )
    })
}

fn punch_holes(file: &File, check: &dyn Fn() -> io::Result<()>) -> io::Result<()> {
    let metadata = file.metadata()?;
    for_each_run(file, |offset, run, is_hole| {
        if is_hole {
            let flags = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
            match fallocate(file, flags, offset.cast_signed(), run.len() as i64) {
                Err(nix::errno::Errno::EOPNOTSUPP) => (),
                punched => punched?,
            }
        }
        if offset.is_multiple_of(BUFFER_SIZE as u64) {
            check()?;
        }
        Ok(())
    })?;
    let times = FileTimes::new().set_accessed(metadata.accessed()?);
    file.set_times(times.set_modified(metadata.modified()?))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn contents_survive(runs in prop::collection::vec((0u8..2, 0usize..700_000), 0..6)) {
            let mut contents = Vec::new();
            for (byte, length) in runs {
                contents.extend(vec![byte; length]);
            }
            let directory = tempfile::tempdir()?;
            let written = directory.path().join("written");
            let punched = directory.path().join("punched");
            write(contents.as_slice(), &File::create(&written)?)?;
            std::fs::write(&punched, &contents)?;
            punch_holes_below(directory.path(), &|| Ok(()))?;
            prop_assert!(std::fs::read(written)? == contents);
            prop_assert!(std::fs::read(punched)? == contents);
        }
    }

    #[test]
    fn zeros_take_no_space_and_times_are_kept() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let contents = [vec![0; 4 << 20], vec![1; 10]].concat();
        let written = File::create(directory.path().join("written"))?;
        write(contents.as_slice(), &written)?;
        assert!(written.metadata()?.blocks() < 100);

        let punched = File::create(directory.path().join("punched"))?;
        punched.write_all_at(&contents, 0)?;
        punched.set_modified(std::time::UNIX_EPOCH)?;
        punch_holes_below(directory.path(), &|| Ok(()))?;
        assert!(punched.metadata()?.blocks() < 100);
        assert_eq!(punched.metadata()?.mtime(), 0);
        Ok(())
    }
}
