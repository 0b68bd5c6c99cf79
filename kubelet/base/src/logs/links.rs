//! Symlinks to container logs for log collectors, and removal of a container's logs.
//!
//! Fluent Bit, Fluentd and Filebeat read `/var/log/containers/*.log` and take the pod, namespace and container from the
//! file names.

use crate::runtime::labels;
use crate::runtime::sandbox::pod_log_directory;
use proto::cri;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

/// A sibling of the pod logs directory.
const LINKS_DIR: &str = "containers";
const MAX_FILE_NAME_LEN: usize = 255;
const LOG_SUFFIX: &str = ".log";

#[derive(Clone, Copy, Debug)]
pub struct LogOwner<'a> {
    pub namespace: &'a str,
    pub pod: &'a str,
    pub container: &'a str,
    pub id: &'a str,
}

fn link_name(owner: &LogOwner<'_>) -> String {
    let LogOwner {
        namespace,
        pod,
        container,
        id,
    } = owner;
    let mut name = format!("{pod}_{namespace}_{container}-{id}");
    name.truncate(MAX_FILE_NAME_LEN - LOG_SUFFIX.len());
    name + LOG_SUFFIX
}

fn links_dir(log_root: &Path) -> PathBuf {
    log_root.with_file_name(LINKS_DIR)
}

/// Creates the symlink to a container's log.
///
/// # Errors
///
/// On I/O errors.
pub fn create(log_root: &Path, owner: &LogOwner<'_>, log: &Path) -> io::Result<()> {
    let directory = links_dir(log_root);
    std::fs::create_dir_all(&directory)?;
    match symlink(log, directory.join(link_name(owner))) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => Ok(()),
    }
}

/// Removes dangling symlinks into `log_root`, leaving all others alone.
pub fn remove_dangling(log_root: &Path) {
    let links = std::fs::read_dir(links_dir(log_root)).into_iter().flatten().flatten();
    for link in links.map(|link| link.path()) {
        let is_dead = std::fs::read_link(&link).is_ok_and(|log| log.starts_with(log_root) && !log.exists());
        if is_dead && let Err(error) = std::fs::remove_file(&link) {
            tracing::debug!(%error, link = %link.display(), "cannot remove a dangling log symlink");
        }
    }
}

/// Removes a container's log, including rotated files.
///
/// # Errors
///
/// On I/O errors.
pub fn remove_logs(log_root: &Path, container: &cri::Container) -> io::Result<()> {
    let label = |key: &str| container.labels.get(key).map(String::as_str).unwrap_or_default();
    let (uid, name) = (label(labels::POD_UID), label(labels::CONTAINER_NAME));
    let Some(meta) = container
        .metadata
        .as_ref()
        .filter(|_| !uid.is_empty() && !name.is_empty())
    else {
        return Ok(());
    };
    let directory = pod_log_directory(log_root, label(labels::POD_NAMESPACE), label(labels::POD_NAME), uid).join(name);
    let log = format!("{}{LOG_SUFFIX}", meta.attempt);
    for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_of_it = name
            .strip_prefix(&log)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('.'));
        if is_of_it {
            std::fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_is_linked_for_collectors_and_removed_with_its_container() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let root = directory.path().join("pods");
        let logs = root.join("shop_web-0_u1/app");
        std::fs::create_dir_all(&logs)?;
        for name in ["1.log", "1.log.20260102-030405.gz", "11.log"] {
            std::fs::write(logs.join(name), "x")?;
        }
        let (first, last) = (logs.join("1.log"), logs.join("11.log"));
        for (id, log) in [("a1", &first), ("a11", &last), ("a11", &last)] {
            let owner = LogOwner {
                namespace: "shop",
                pod: "web-0",
                container: "app",
                id,
            };
            create(&root, &owner, log)?;
        }
        symlink("/nothing", directory.path().join("containers/other.log"))?;
        let labels = [
            (labels::POD_NAME, "web-0"),
            (labels::POD_NAMESPACE, "shop"),
            (labels::POD_UID, "u1"),
            (labels::CONTAINER_NAME, "app"),
        ];
        let container = cri::Container {
            metadata: Some(cri::ContainerMetadata {
                name: "app".into(),
                attempt: 1,
            }),
            labels: labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
            ..Default::default()
        };
        remove_logs(&root, &container)?;
        remove_dangling(&root);
        let names = |directory: &Path| -> io::Result<Vec<String>> {
            let entries = std::fs::read_dir(directory)?.flatten();
            let mut names: Vec<String> = entries
                .map(|entry| entry.file_name().to_string_lossy().into_owned())
                .collect();
            names.sort();
            Ok(names)
        };
        assert_eq!(names(&logs)?, ["11.log"]);
        assert_eq!(
            names(&directory.path().join("containers"))?,
            ["other.log", "web-0_shop_app-a11.log"]
        );
        let long = "x".repeat(253);
        let owner = LogOwner {
            namespace: "n",
            pod: &long,
            container: "c",
            id: "i",
        };
        assert!(link_name(&owner).len() == MAX_FILE_NAME_LEN && link_name(&owner).ends_with(LOG_SUFFIX));
        Ok(())
    }
}
