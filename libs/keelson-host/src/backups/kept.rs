//! The marks of the backups that do not expire: a file `kept/NAMESPACE/CLAIM/UID/ID` for each.
//!
//! They are beside `volumes`, where the nodes' key cannot write, and outlast the cluster.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use volume_backup::{Destination, RepositoryPath, Snapshot};

use super::repositories::{list_directory, mounted, s3_client};
use crate::config::volume_backup::parent_prefix;
use crate::system::block_on;

const SUBDIRECTORY: &str = "kept";

/// A repository, and the full ID of one of its snapshots.
pub type Mark = (RepositoryPath, String);

/// The marks of the repositories below `namespace`.
pub fn list(destination: &Destination, namespace: &str) -> Result<BTreeSet<Mark>> {
    let paths = match destination {
        Destination::Directory(volumes) => {
            let root = root(volumes)?;
            let mut paths = vec![namespace.to_owned()];
            for is_directory in [true, true, false] {
                let mut children = Vec::new();
                for path in paths {
                    let names = list_directory(&root.join(&path), is_directory)?;
                    children.extend(names.iter().map(|name| format!("{path}/{name}")));
                }
                paths = children;
            }
            paths
        }
        Destination::S3(s3) => {
            let root = format!("{}{SUBDIRECTORY}/", parent_prefix(s3));
            let keys = block_on(s3_client(s3)?.keys_below(&format!("{root}{namespace}/")))?;
            let keys = keys.with_context(|| format!("cannot list s3://{}/{root}", s3.bucket))?;
            let relative = keys.iter().filter_map(|key| key.strip_prefix(&root));
            relative.map(String::from).collect()
        }
    };
    let parse = |path: &String| -> Option<Mark> {
        let (repository, id) = path.rsplit_once('/').filter(|(_, id)| Snapshot::is_id(id))?;
        Some((repository.parse().ok()?, id.to_owned()))
    };
    Ok(paths.iter().filter_map(parse).collect())
}

pub fn set(destination: &Destination, (repository, id): &Mark, is_kept: bool) -> Result<()> {
    let written = match destination {
        Destination::Directory(volumes) => set_file(&root(volumes)?.join(repository.to_string()), id, is_kept),
        Destination::S3(s3) => {
            let key = format!("{}{SUBDIRECTORY}/{repository}/{id}", parent_prefix(s3));
            let client = s3_client(s3)?;
            if is_kept {
                block_on(client.put_small(&key, "kept\n".into()))?
            } else {
                block_on(client.delete(&key))?.map(drop)
            }
        }
    };
    written.with_context(|| format!("cannot change {SUBDIRECTORY}/{repository}/{id} in the backup location"))
}

fn set_file(directory: &Path, name: &str, exists: bool) -> Result<()> {
    if exists {
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        // Not `create`, which follows a symbolic link that a node could have put there.
        return match File::create_new(directory.join(name)) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
            file => Ok(file?.sync_all()?),
        };
    }
    match fs::remove_file(directory.join(name)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => Ok(removed?),
    }
}

fn root(volumes: &str) -> Result<PathBuf> {
    Ok(mounted(volumes)?.with_file_name(SUBDIRECTORY))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_are_outside_the_repositories_and_listed_by_namespace() -> Result<()> {
        let folder = tempfile::tempdir()?;
        let volumes = folder.path().join("volumes");
        let destination = Destination::Directory(volumes.display().to_string());
        assert!(list(&destination, "shop").is_err());
        fs::create_dir(&volumes)?;
        let mark: Mark = ("shop/data/1".parse().unwrap(), "abcdef01".into());
        for is_kept in [false, true, true, false] {
            set(&destination, &mark, is_kept)?;
            assert_eq!(list(&destination, "shop")?.contains(&mark), is_kept);
            assert_eq!(folder.path().join("kept/shop/data/1/abcdef01").exists(), is_kept);
            assert!(list(&destination, "other")?.is_empty());
        }
        Ok(())
    }
}
