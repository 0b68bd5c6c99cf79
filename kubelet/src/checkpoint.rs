//! A checkpoint of this node's pods and the objects that they need, so that a kubelet that starts while the API server
//! is unreachable can still restart containers.
//!
//! It includes Secrets, so it is kept on a tmpfs and lost on reboot. It exists as long as the node has pods.

use api::{Object, ObjectKey};
use daemon::failure_log::FailureLog;
use nix::mount::{MntFlags, umount2};
use parking_lot::Mutex;
use std::fs::{create_dir_all, read, read_dir, remove_file, rename, write};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Relative to the kubelet's root directory.
const CHECKPOINT_DIR: &str = "remembered";
/// The directory for cluster-scoped objects; not a valid namespace name.
const NO_NAMESPACE: &str = "_";
const TEMP_FILE: &str = "new";

/// One file per object, by kind, namespace and name.
pub(crate) struct ObjectCheckpoint {
    directory: PathBuf,
    /// Whether the tmpfs is mounted. Also serializes writing and clearing.
    is_mounted: Mutex<bool>,
    failure_log: FailureLog,
}

impl ObjectCheckpoint {
    /// `root` is the kubelet's root directory.
    pub(crate) fn new(root: &Path) -> Self {
        Self {
            directory: root.join(CHECKPOINT_DIR),
            is_mounted: Mutex::new(false),
            failure_log: FailureLog::new(
                "checkpoint the objects that pods need",
                "check that the kubelet is allowed to mount; otherwise it cannot restart containers if it starts while the API server is unreachable",
            ),
        }
    }

    /// Stores an object; `None` records that it does not exist.
    pub(crate) fn store<K: Object>(&self, key: &ObjectKey, object: Option<&K>) {
        match self.try_store::<K>(key, object) {
            Ok(()) => self.failure_log.succeeded(),
            Err(error) => self.failure_log.failed(&error),
        }
    }

    fn try_store<K: Object>(&self, key: &ObjectKey, object: Option<&K>) -> Result<(), kubelet_volumes::VolumeError> {
        let mut is_mounted = self.is_mounted.lock();
        if !*is_mounted {
            kubelet_volumes::mount_private_tmpfs(&self.directory)?;
            *is_mounted = true;
        }
        let path = self.object_path::<K>(key);
        let text = object.map(Object::encode).unwrap_or_default();
        if read(&path).is_ok_and(|stored| stored == text) {
            return Ok(());
        }
        let new = self.directory.join(TEMP_FILE);
        let written = create_dir_all(path.parent().unwrap_or(&path))
            .and_then(|()| write(&new, text))
            .and_then(|()| rename(&new, &path));
        written.map_err(|source| kubelet_volumes::VolumeError::Io {
            operation: "write",
            path,
            source,
        })
    }

    /// The outer `None` means no entry; the inner one that the object does not exist.
    pub(crate) fn find<K: Object>(&self, key: &ObjectKey) -> Option<Option<Arc<K>>> {
        let text = read(self.object_path::<K>(key)).ok()?;
        match text.is_empty() {
            true => Some(None),
            false => K::decode(&text).ok().map(|object| Some(Arc::new(object))),
        }
    }

    pub(crate) fn all<K: Object>(&self) -> Vec<Arc<K>> {
        let keys = self.keys::<K>().into_iter();
        keys.filter_map(|key| self.find(&key).flatten()).collect()
    }

    pub(crate) fn remove<K: Object>(&self, key: &ObjectKey) {
        let path = self.object_path::<K>(key);
        match remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::debug!(%error, place = %path.display(), "cannot remove a checkpointed object");
            }
            _ => {}
        }
        // The lock keeps this from coming between a store's creation of the directory and its write.
        let _lock = self.is_mounted.lock();
        // Fails unless this was the namespace's last object.
        let _ = path.parent().map(std::fs::remove_dir);
    }

    pub(crate) fn retain<K: Object>(&self, is_needed: impl Fn(&ObjectKey) -> bool) {
        let keys = self.keys::<K>();
        let spare = keys.iter().filter(|key| !is_needed(key));
        spare.for_each(|key| self.remove::<K>(key));
    }

    /// Discards everything, once the node has no pods.
    pub(crate) fn clear(&self) -> io::Result<()> {
        let mut is_mounted = self.is_mounted.lock();
        *is_mounted = false;
        match umount2(&self.directory, MntFlags::MNT_DETACH) {
            // Nothing is mounted there, or the directory does not exist.
            Ok(()) | Err(nix::errno::Errno::EINVAL | nix::errno::Errno::ENOENT) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }

    fn keys<K: Object>(&self) -> Vec<ObjectKey> {
        let names = |directory: &Path| {
            let entries = read_dir(directory).into_iter().flatten().flatten();
            let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
            names.collect::<Vec<_>>()
        };
        let kind = self.directory.join(K::KIND);
        let mut keys = Vec::new();
        for namespace in names(&kind) {
            let all = names(&kind.join(&namespace)).into_iter();
            let namespace = if namespace == NO_NAMESPACE { "" } else { &namespace };
            keys.extend(all.map(|name| ObjectKey::new(namespace, &name)));
        }
        keys
    }

    fn object_path<K: Object>(&self, key: &ObjectKey) -> PathBuf {
        let namespace = if key.namespace.is_empty() {
            NO_NAMESPACE
        } else {
            &key.namespace
        };
        self.directory.join(K::KIND).join(namespace).join(&key.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::core::v1::{ConfigMap, Secret};
    use api::node::v1::RuntimeClass;
    use serde_json::json;

    #[test]
    fn checkpoint_survives_a_restart_as_root() -> anyhow::Result<()> {
        testing::require_root();
        let root = tempfile::tempdir()?;
        let map = |text: &str| ConfigMap::from_value(json!({"metadata": {"name": "a"}, "data": {"key": text}}));
        let class = RuntimeClass::from_value(json!({"metadata": {"name": "a"}, "handler": "h"}))?;
        let (key, other, own) = (
            ObjectKey::new("n", "a"),
            ObjectKey::new("n", "b"),
            ObjectKey::new("", "a"),
        );
        let first = ObjectCheckpoint::new(root.path());
        assert_eq!(first.find::<ConfigMap>(&key), None, "nobody ever said anything");
        for text in ["old", "new"] {
            first.store(&key, Some(&map(text)?));
        }
        first.store::<ConfigMap>(&other, None);
        first.store(&own, Some(&class));
        drop(first);

        let second = ObjectCheckpoint::new(root.path());
        assert_eq!(second.find(&key), Some(Some(Arc::new(map("new")?))));
        assert_eq!(second.find::<ConfigMap>(&other), Some(None), "it is not there");
        assert_eq!(second.find::<Secret>(&key), None);
        assert_eq!(second.all::<RuntimeClass>(), [Arc::new(class)]);
        second.store(&own, Some(&map("own")?));
        second.retain::<ConfigMap>(|key| *key == other);
        assert_eq!(second.find::<ConfigMap>(&key), None);
        assert_eq!(second.find::<ConfigMap>(&other), Some(None));

        let namespaces = read_dir(root.path().join(CHECKPOINT_DIR).join("ConfigMap"))?;
        assert_eq!(namespaces.count(), 1, "an empty namespace directory is removed");
        second.clear()?;
        assert_eq!(second.find::<ConfigMap>(&other), None);
        let directory = root.path().join(CHECKPOINT_DIR);
        assert_eq!(read_dir(directory)?.count(), 0, "nothing of it was ever on the disk");
        second.store(&key, Some(&map("again")?));
        assert!(second.find::<ConfigMap>(&key).is_some());
        Ok(second.clear()?)
    }
}
