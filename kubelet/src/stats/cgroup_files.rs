//! Reads the files of a cgroup. One scrape of a full node reads thousands, so each path lookup and system call counts.

use nix::fcntl::{OFlag, open, openat};
use nix::sys::stat::Mode;
use std::fs::File;
use std::io::Read as _;
use std::os::fd::OwnedFd;
use std::path::Path;

/// Fits all but the longest files, such as the processes of a large container.
const BUFFER_BYTES: usize = 4096;

/// A cgroup's directory in one hierarchy. The default has no files.
#[derive(Default)]
pub(super) struct CgroupDirectory(Option<OwnedFd>);

impl CgroupDirectory {
    pub(super) fn open(path: &Path) -> Option<Self> {
        let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        let directory = open(path, flags, Mode::empty()).ok()?;
        Some(Self(Some(directory)))
    }

    fn file(&self, name: &str) -> Option<File> {
        let file = openat(
            self.0.as_ref()?,
            name,
            OFlag::O_RDONLY | OFlag::O_CLOEXEC,
            Mode::empty(),
        );
        file.ok().map(File::from)
    }

    pub(super) fn text(&self, name: &str) -> Option<String> {
        let mut text = String::with_capacity(BUFFER_BYTES);
        // Without `take`, it first asks for the file's size and position, which mean nothing here.
        self.file(name)?.take(u64::MAX).read_to_string(&mut text).ok()?;
        Some(text)
    }

    /// The kernel returns a single value in the first read.
    pub(super) fn number(&self, name: &str) -> Option<u64> {
        let mut buffer = [0; 32];
        let length = self.file(name)?.read(&mut buffer).ok()?;
        number(str::from_utf8(&buffer[..length]).ok()?)
    }

    pub(super) fn table(&self, name: &str) -> Option<StatTable> {
        self.text(name).map(StatTable)
    }
}

/// Lines of `name value` or `name: value`. Few of them are needed, so they are parsed on demand.
#[derive(Debug, Default)]
pub(super) struct StatTable(String);

impl StatTable {
    pub(super) fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    /// Zero if there is no such line.
    pub(super) fn get(&self, name: &str) -> u64 {
        let mut lines = self.0.lines();
        let value = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix([' ', ':']));
        value.and_then(number).unwrap_or(0)
    }
}

pub(super) fn number(text: &str) -> Option<u64> {
    text.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_matches_whole_names() {
        let table = StatTable::new("file_mapped 1\ninactive_file 2\nfile 3\nActive(anon): 4 kB\nActive:    5 kB\n");
        for (name, expected) in [("file", 3), ("Active", 5), ("Active(anon)", 4), ("inactive", 0)] {
            assert_eq!(table.get(name), expected, "{name}");
        }
    }

    #[test]
    fn long_files_and_numbers_are_read_whole() -> std::io::Result<()> {
        let path = tempfile::tempdir()?;
        let processes = "123456\n".repeat(BUFFER_BYTES);
        std::fs::write(path.path().join("cgroup.procs"), &processes)?;
        std::fs::write(path.path().join("memory.max"), format!("{}\n", u64::MAX))?;
        let directory = CgroupDirectory::open(path.path()).unwrap_or_default();
        assert_eq!(directory.text("cgroup.procs"), Some(processes));
        assert_eq!(directory.number("memory.max"), Some(u64::MAX));
        assert_eq!(directory.number("memory.peak"), None);
        Ok(())
    }
}
