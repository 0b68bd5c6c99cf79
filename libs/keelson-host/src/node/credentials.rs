//! Replaces a node's credentials as a set. A daemon does not start with a new certificate and the old key, so the set
//! goes to a journal first, and a replacement that a crash interrupted is completed from there.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context, Result};

use crate::pki;

const JOURNAL: &str = ".journal";

/// Contents by file name.
type Files = BTreeMap<String, Vec<u8>>;

/// Returns the names of the files that changed.
pub fn replace(directory: &Path, files: &Files) -> Result<Vec<String>> {
    let _lock = lock(directory);
    let mut changed = replay(directory)?;
    let mut new = files.clone();
    new.retain(|name, content| !fs::read(directory.join(name)).is_ok_and(|present| present == *content));
    if !new.is_empty() {
        pki::write_private(&directory.join(JOURNAL), &serde_json::to_vec(&new)?)?;
        changed.extend(replay(directory)?);
    }
    Ok(changed)
}

/// Completes an interrupted replacement, if there is one.
pub fn recover(directory: &Path) -> Result<()> {
    replace(directory, &Files::new()).map(drop)
}

/// `None` before the first installation, when nothing else writes here.
pub fn lock(directory: &Path) -> Option<File> {
    File::open(directory).ok().filter(|file| file.lock().is_ok())
}

fn replay(directory: &Path) -> Result<Vec<String>> {
    let journal = directory.join(JOURNAL);
    let unreadable = || {
        format!(
            "cannot read {}; move it out of that directory, and run `keelson pki renew`",
            journal.display()
        )
    };
    let files: Files = match fs::read(&journal) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        read => serde_json::from_slice(&read.with_context(unreadable)?).with_context(unreadable)?,
    };
    for (name, content) in &files {
        pki::write_private(&directory.join(name), content)?;
    }
    fs::remove_file(&journal).with_context(|| format!("cannot remove {}", journal.display()))?;
    Ok(files.into_keys().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replacement_interrupted_between_certificate_and_key_is_completed() {
        let directory = tempfile::tempdir().unwrap();
        let (directory, key) = (directory.path(), directory.path().join("a.key"));
        let files = Files::from(["a.crt", "a.key"].map(|name| (name.to_owned(), b"new".to_vec())));
        fs::create_dir(&key).unwrap();
        replace(directory, &files).unwrap_err();
        assert_eq!(fs::read(directory.join("a.crt")).unwrap(), b"new");

        fs::remove_dir(&key).unwrap();
        fs::write(&key, "old").unwrap();
        recover(directory).unwrap();
        assert_eq!(fs::read(&key).unwrap(), b"new");
        assert_eq!(replace(directory, &files).unwrap(), [""; 0]);
        assert_eq!(fs::read_dir(directory).unwrap().count(), 2);
    }
}
