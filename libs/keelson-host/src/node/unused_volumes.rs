//! Finds the data on this host that no volume uses any more, such as what a restore on another node has left.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};
use std::{fs, io};

use api::core::v1::PersistentVolume;
use jiff::Timestamp;
use local_volumes::set_aside::DataName;

use super::node_volumes;
use crate::system::output;

/// `keelson status` should fit on a screen, and a volume can have millions of files.
const MAX_LISTED: usize = 10;
const SCAN_TIME_PER_VOLUME: Duration = Duration::from_secs(1);

/// A warning for `keelson status`. `None` also if the cluster does not answer, which another section reports.
pub fn warning(node: &str, directory: &Path) -> Option<String> {
    // In this order, a volume that is created meanwhile does not look unused.
    let paths = volume_paths(directory);
    if paths.is_empty() {
        return None;
    }
    describe(paths, &node_volumes::list_own(node).ok()?)
}

fn volume_paths(directory: &Path) -> Vec<PathBuf> {
    let entries = directory.read_dir().into_iter().flatten().flatten();
    let entries = entries.filter(|entry| entry.file_name().as_encoded_bytes().starts_with(b"pvc-"));
    let mut paths = Vec::from_iter(entries.map(|entry| entry.path()));
    // The kubelet deletes these by itself.
    paths.retain(|path| DataName::of_path(&path.to_string_lossy()).is_none_or(|name| name.expires.is_none()));
    paths.sort();
    paths
}

fn describe(mut paths: Vec<PathBuf>, volumes: &[PersistentVolume]) -> Option<String> {
    // By name, because a volume's path may lead to the directory through a symbolic link.
    let used = volumes.iter().filter_map(node_volumes::local_path);
    let used = Vec::from_iter(used.map(|path| Path::new(path).file_name()));
    paths.retain(|path| !used.contains(&path.file_name()) && path.exists());
    if paths.is_empty() {
        return None;
    }
    let mut lines = vec![
        "no provisioned volume uses this data, though a PersistentVolume that you wrote may; if its volume was restored from an earlier backup, it is the only copy of the later changes:".to_owned(),
    ];
    for path in paths.iter().take(MAX_LISTED) {
        let change = last_change(path, SCAN_TIME_PER_VOLUME);
        let change = change.unwrap_or_else(|error| format!("unknown: {error}"));
        let path = output::single_line(&path.display().to_string());
        lines.push(format!("  {path}, last change {change}"));
    }
    if paths.len() > MAX_LISTED {
        lines.push(format!(
            "  and {} more; see `keelson volume set-aside`",
            paths.len() - MAX_LISTED
        ));
    }
    Some(lines.join("\n"))
}

/// The newest modification time in a tree, in words. Follows no symbolic link.
fn last_change(root: &Path, limit: Duration) -> io::Result<String> {
    let started = Instant::now();
    let format = |time: SystemTime| {
        let time = Timestamp::try_from(time).map_err(io::Error::other)?;
        io::Result::Ok(format!("{time:.0}"))
    };
    let metadata = fs::symlink_metadata(root)?;
    let mut newest = metadata.modified()?;
    let mut directories = Vec::from_iter(metadata.is_dir().then(|| root.to_owned()));
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory)? {
            if started.elapsed() >= limit {
                return Ok(format!("{} or later (too many files to check)", format(newest)?));
            }
            let entry = entry?;
            let metadata = entry.metadata()?;
            newest = newest.max(metadata.modified()?);
            if metadata.is_dir() {
                directories.push(entry.path());
            }
        }
    }
    format(newest)
}

#[cfg(test)]
mod tests {
    use api::Object;
    use serde_json::json;

    use super::*;

    #[test]
    fn data_without_a_volume_is_listed_with_its_last_change() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        let script = "mkdir -p pvc-1 pvc-1.replaced-a/db pvc-1.replaced-b.until-9 lost+found .pvc-1.move-b
            touch .pvc-1.index pvc-1.replaced-a/db/log pvc-2; ln -s / pvc-1.replaced-a/escape
            find . -exec touch -h -d 2020-01-01T00:00:00Z {} +
            touch -d 2020-02-03T04:05:06Z pvc-1.replaced-a/db/log";
        let mut shell = std::process::Command::new("sh");
        assert!(
            shell
                .args(["-ec", script])
                .current_dir(root)
                .status()
                .unwrap()
                .success()
        );
        let volumes = [PersistentVolume::from_value(json!({"spec": {"local": {"path": "/linked/pvc-1"}}})).unwrap()];

        let text = describe(volume_paths(root), &volumes).unwrap();
        let text = text.replace(root.to_str().unwrap(), "");
        assert_eq!(
            Vec::from_iter(text.lines().skip(1)),
            [
                "  /pvc-1.replaced-a, last change 2020-02-03T04:05:06Z",
                "  /pvc-2, last change 2020-01-01T00:00:00Z"
            ]
        );
        assert_eq!(describe(vec![root.join("pvc-1")], &volumes), None);
        let partial = last_change(&root.join("pvc-1.replaced-a"), Duration::ZERO).unwrap();
        assert!(partial.starts_with("2020-01-01T00:00:00Z or later"), "{partial}");
    }
}
