//! The first node's files that go into a backup: the CA keys and the node list, this node's credentials, the store
//! encryption key, and the daemon configuration.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context, Result};

/// Holds the node list and the CA keys.
pub const CLUSTER_DIR: &str = "var/lib/keelson/cluster";
/// Holds this node's configuration and credentials.
pub const CONFIG_DIR: &str = "etc/kubernetes";

/// A backed-up file, with its path relative to the root.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupFile {
    /// For example `etc/kubernetes/kubelet.yaml`.
    pub path: PathBuf,
    pub mode: u32,
    pub content: Vec<u8>,
}

impl BackupFile {
    /// Whether a restore may write to this path.
    pub fn is_allowed_path(path: &Path) -> bool {
        let is_plain = path.components().all(|part| matches!(part, Component::Normal(_)));
        is_plain
            && [CLUSTER_DIR, CONFIG_DIR]
                .iter()
                .any(|directory| path.starts_with(directory))
    }
}

/// Passes every file to back up under `root` to `each`. Symlinks are followed, because their targets would be missing
/// on another host.
pub fn collect(root: &Path, mut each: impl FnMut(BackupFile) -> Result<()>) -> Result<()> {
    let ours = [CLUSTER_DIR, CONFIG_DIR].map(|directory| root.join(directory));
    let mut directories = ours.to_vec();
    let mut seen = BTreeSet::new();
    while let Some(directory) = directories.pop() {
        let describe = || format!("cannot read {}", directory.display());
        let Some(real) = ignore_not_found(fs::canonicalize(&directory)).with_context(describe)? else {
            continue;
        };
        // A symlinked directory inside the backed-up tree is collected under its real name only.
        let is_alias = real != directory && ours.iter().any(|ours| real.starts_with(ours));
        if is_alias || !seen.insert(real) {
            continue;
        }
        for entry in fs::read_dir(&directory).with_context(describe)? {
            let path = entry.with_context(describe)?.path();
            let describe = || format!("cannot read {}", path.display());
            match ignore_not_found(fs::metadata(&path)).with_context(describe)? {
                Some(metadata) if metadata.is_dir() => directories.push(path),
                Some(metadata) if metadata.is_file() => each(BackupFile {
                    mode: metadata.permissions().mode() & 0o777,
                    content: fs::read(&path).with_context(describe)?,
                    path: path.strip_prefix(root)?.to_owned(),
                })?,
                _ => {}
            }
        }
    }
    Ok(())
}

/// Maps "not found" to `None`.
fn ignore_not_found<T>(outcome: std::io::Result<T>) -> std::io::Result<Option<T>> {
    match outcome {
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
        outcome => outcome.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn collects_only_files_in_the_backed_up_directories() {
        let root = tempfile::tempdir().expect("folder");
        for path in [
            "etc/kubernetes/kubelet.yaml",
            "etc/kubernetes/pki/ca.key",
            "var/lib/keelson/cluster/machines.json",
            "var/lib/keelson/other",
            "etc/passwd",
        ] {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().expect("a folder")).expect("made");
            fs::write(&path, "x").expect("written");
        }
        let pki = root.path().join("etc/kubernetes/pki");
        std::os::unix::fs::symlink(&pki, root.path().join("etc/kubernetes/again")).expect("a link");
        std::os::unix::fs::symlink("nowhere", pki.join("gone")).expect("a link");
        let mut found = Vec::new();
        collect(root.path(), |file| {
            assert!(BackupFile::is_allowed_path(&file.path), "{}", file.path.display());
            found.push(file.path.display().to_string());
            Ok(())
        })
        .expect("collected");
        found.sort();
        assert_eq!(
            found,
            [
                "etc/kubernetes/kubelet.yaml",
                "etc/kubernetes/pki/ca.key",
                "var/lib/keelson/cluster/machines.json"
            ]
        );
        for foreign in [
            "etc/passwd",
            "/etc/kubernetes/x",
            "etc/kubernetes/../passwd",
            "",
            "etc/kubernetes2/x",
        ] {
            assert!(!BackupFile::is_allowed_path(Path::new(foreign)), "{foreign}");
        }
    }
}
