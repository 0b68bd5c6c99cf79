//! The sealed keys of this node's last revision, for tasks that poll them.

use std::path::Path;

use anyhow::Result;
use keelson_host::cluster::config_sealed::SealedKeys;
use keelson_host::config::manifest_folder as folder;
use keelson_host::node::files;

#[derive(Default)]
pub(crate) struct AppliedKeys(ParsedFile<SealedKeys>);

impl AppliedKeys {
    pub fn get(&mut self) -> &SealedKeys {
        let parse = || Ok(files::applied()?.unwrap_or_default().sealed);
        self.0.refresh(Path::new(files::REVISION_FILE), parse)
    }
}

/// A value from a file that is too large to parse at every poll.
#[derive(Default)]
struct ParsedFile<T> {
    stamp: folder::FileStamp,
    value: T,
}

impl<T> ParsedFile<T> {
    /// After an error, the value stays and the next call tries again.
    fn refresh(&mut self, path: &Path, parse: impl FnOnce() -> Result<T>) -> &T {
        let stamp = folder::stamp(path);
        if stamp != self.stamp
            && let Ok(value) = parse()
        {
            *self = Self { stamp, value };
        }
        &self.value
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn file_is_parsed_again_only_after_a_change_or_an_error() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("revision.json");
        let mut file = ParsedFile::default();
        fs::write(&path, "a").unwrap();
        assert_eq!(*file.refresh(&path, || Ok(1)), 1);
        assert_eq!(*file.refresh(&path, || Ok(2)), 1);
        fs::write(&path, "ab").unwrap();
        assert_eq!(*file.refresh(&path, || anyhow::bail!("unreadable")), 1);
        assert_eq!(*file.refresh(&path, || Ok(3)), 3);
        fs::remove_file(&path).unwrap();
        assert_eq!(*file.refresh(&path, || Ok(0)), 0);
    }
}
