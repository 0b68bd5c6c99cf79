//! Removes the directories of the released volumes that are assigned to this node, and then their PersistentVolumes.
//!
//! The object is deleted last, so an interrupted removal is repeated, on this node or another.

use std::collections::HashMap;
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use api::core::v1::PersistentVolume;
use api::{Object as _, ObjectKey};
use client::{Cache, Client, DeleteParams, EventRecorder, EventType, ListParams};
use daemon::Shutdown;
use daemon::backoff::Backoff;
use daemon::failure_log::FailureLog;
use keelson_api::names::VOLUME_NODE_LABEL;
use tokio::task::JoinHandle;

use super::{NfsDirectory, parent};
use crate::NodeVolumes;
use crate::provisioned::should_reclaim;
use kubelet_base::isolation::{KeyedSemaphore, on_own_thread};
use kubelet_base::walk;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// Also the number of threads that a server which hangs can hold.
const REMOVALS_PER_SERVER: usize = 4;
const REMEDY_IF_DENIED: &str =
    "the export probably has root_squash: use no_root_squash or all_squash, or remove the directory on the server";

/// Runs until shutdown. `volumes` are those with this node's label.
pub(crate) fn start(
    client: &Client,
    node: &str,
    node_volumes: &NodeVolumes,
    volumes: &Cache<PersistentVolume>,
    shutdown: &Shutdown,
) {
    let remover = Remover {
        client: client.clone(),
        events: EventRecorder::new(client, "kubelet", node),
        node: node.to_owned(),
        root: node_volumes.root.clone(),
        volumes: volumes.clone(),
        servers: KeyedSemaphore::new(REMOVALS_PER_SERVER),
        shutdown: shutdown.clone(),
    };
    daemon::tasks::spawn_critical("the removal of NFS volumes", Arc::new(remover).run());
}

struct Remover {
    client: Client,
    events: EventRecorder,
    node: String,
    root: PathBuf,
    volumes: Cache<PersistentVolume>,
    servers: KeyedSemaphore<String>,
    shutdown: Shutdown,
}

impl Remover {
    /// Keeps one task for each volume, and waits for none of them.
    async fn run(self: Arc<Self>) {
        let mut tasks: HashMap<ObjectKey, JoinHandle<()>> = HashMap::new();
        let mut ticks = tokio::time::interval(POLL_INTERVAL);
        while self.shutdown.run_until(ticks.tick()).await.is_some() {
            tasks.retain(|_, task| !task.is_finished());
            for volume in self.volumes.list() {
                if should_reclaim(&volume) && NfsDirectory::from_volume(&volume).is_some() {
                    tasks
                        .entry(volume.key())
                        .or_insert_with(|| daemon::spawn(self.clone().remove_with_retries(volume)));
                }
            }
        }
    }

    /// False once the volume is gone, is retained after all, or is another node's turn.
    fn is_wanted(&self, volume: &ObjectKey) -> bool {
        !self.shutdown.is_requested() && self.volumes.get(volume).is_some_and(|volume| should_reclaim(&volume))
    }

    async fn remove_with_retries(self: Arc<Self>, volume: Arc<PersistentVolume>) {
        let key = volume.key();
        let failures = FailureLog::new("remove an NFS volume", "see the events of the PersistentVolume");
        let mut backoff = Backoff::new(POLL_INTERVAL, MAX_BACKOFF);
        while self.is_wanted(&key) {
            if let Err(error) = self.clone().remove(&volume).await
                && self.is_wanted(&key)
            {
                let message = format!("node {}: {error:#}", self.node);
                let message = message.trim_end().replace('\n', "; ");
                failures.failed(&message);
                self.events
                    .event(&*volume, EventType::Warning, "VolumeFailedDelete", message);
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    async fn remove(self: Arc<Self>, cached: &PersistentVolume) -> anyhow::Result<()> {
        let Some(directory) = NfsDirectory::from_volume(cached) else {
            return Ok(());
        };
        let _permit = self.servers.acquire(directory.parent.server.clone()).await;
        // The cache may lag behind a change to `Retain`. A node may list its volumes, but not get them.
        let only_this = ListParams::default()
            .labels(&format!("{VOLUME_NODE_LABEL}={}", self.node))
            .fields(&format!("metadata.name={}", cached.name()));
        let api = self.client.api::<PersistentVolume>();
        let current = api.list(&only_this).await.context("read the PersistentVolume")?;
        let is_confirmed = |volume: &PersistentVolume| volume.uid() == cached.uid() && should_reclaim(volume);
        if !current.items.iter().any(is_confirmed) {
            return Ok(());
        }

        let remover = self.clone();
        let key = cached.key();
        let runtime = tokio::runtime::Handle::current();
        on_own_thread(move || {
            let parent = parent::open(&directory, &remover.root, &runtime)?;
            let removed = remove_in(&parent, &directory.name, &|| remover.is_wanted(&key));
            removed.map_err(|error| directory.error("remove", &error, REMEDY_IF_DENIED))
        })
        .await??;

        api.delete_collection(&only_this, &DeleteParams::default())
            .await
            .context("delete the PersistentVolume")?;
        tracing::info!(volume = cached.name(), "removed a released NFS volume and its data");
        Ok(())
    }
}

fn remove_in(parent: &OwnedFd, name: &str, is_wanted: &dyn Fn() -> bool) -> io::Result<()> {
    // The mount has no other path.
    let parent = format!("/proc/self/fd/{}", parent.as_raw_fd());
    walk::remove_while(&Path::new(&parent).join(name), is_wanted)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn removal_can_be_interrupted_and_follows_no_symlink() -> io::Result<()> {
        let export = tempfile::tempdir()?;
        let path = |name: &str| export.path().join(name);
        fs::create_dir_all(path("pvc-1/inner"))?;
        fs::create_dir(path("pvc-2"))?;
        fs::write(path("pvc-1/inner/data"), "x")?;
        fs::write(path("pvc-2/data"), "x")?;
        symlink("../pvc-2", path("pvc-1/neighbor"))?;
        symlink("pvc-2", path("pvc-3"))?;
        let parent = walk::open_root(export.path())?;

        let calls = Cell::new(0);
        let interrupted = remove_in(&parent, "pvc-1", &|| calls.replace(calls.get() + 1) < 2);
        assert_eq!(interrupted.unwrap_err().kind(), io::ErrorKind::Interrupted);
        assert!(path("pvc-1").exists());

        for name in ["pvc-1", "pvc-3", "never-created"] {
            remove_in(&parent, name, &|| true)?;
        }
        assert_eq!(walk::list_names(&parent)?, ["pvc-2"]);
        assert!(path("pvc-2/data").exists());
        Ok(())
    }
}
