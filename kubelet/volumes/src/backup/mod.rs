//! Backups and restores of the built-in provisioner's volumes, with restic.
//!
//! Each volume has a task ([`task`]) that does one thing at a time, so a backup never reads a volume that is being
//! restored. The tasks of volumes that share a pod take their backups together ([`group`]).

mod confine;
mod fingerprint;
mod group;
mod hook_session;
mod hooks;
mod restore;
mod schedule;
mod slots;
mod sparse;
mod take;
mod task;
mod thaw;
mod work_files;

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use api::Object as _;
use api::core::v1::{PersistentVolume, Secret};
use client::{Cache, Client};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use volume_backup::secrets::{self, NodeCredentials};
use volume_backup::{Destination, RepositoryPath};

use super::NodeVolumes;
use super::copy::jobs::Copier;
use super::provisioned::{ProvisionedVolume, should_reclaim};
use kubelet_base::isolation::KeyedSemaphore;
pub(super) use work_files::remove_all as remove_work_files;

/// Of each kind, so that backups do not delay a restore.
const MAX_CONCURRENT_JOBS: usize = 2;

pub(crate) struct BackupTasks {
    context: Arc<BackupContext>,
    /// By the volume's name, so that the task of a recreated volume waits for the previous one.
    tasks: HashMap<String, JoinHandle<()>>,
    stop: CancellationToken,
}

impl BackupTasks {
    pub(crate) fn new(
        client: Client,
        node: &str,
        volumes: Arc<NodeVolumes>,
        copier: Arc<Copier>,
        stop: CancellationToken,
    ) -> Self {
        let context = BackupContext {
            client,
            node: node.to_owned(),
            volumes,
            copier,
            waiting: group::WaitingBackups::default(),
            backup_slots: slots::BackupSlots::new(),
            backup_namespaces: KeyedSemaphore::default(),
            restore_slots: Arc::new(Semaphore::new(MAX_CONCURRENT_JOBS)),
        };
        Self {
            context: Arc::new(context),
            tasks: HashMap::new(),
            stop,
        }
    }

    /// Starts the missing tasks. Each ends by itself when its volume is reclaimed or leaves the node.
    pub(crate) fn sync(&mut self, listed: &[Arc<PersistentVolume>], cache: &Cache<PersistentVolume>) {
        self.tasks.retain(|_, task| !task.is_finished());
        for volume in listed {
            if should_reclaim(volume) || self.tasks.contains_key(volume.name()) {
                continue;
            }
            if let Some(own) = ProvisionedVolume::from_volume(volume) {
                let task = task::BackupTask::new(self.context.clone(), cache.clone(), volume, &own, self.stop.clone());
                self.tasks.insert(volume.name().to_owned(), daemon::spawn(task.run()));
            }
        }
    }

    /// Whether a task may still read or write the volume at this path.
    pub(crate) fn uses(&self, path: &Path) -> bool {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        self.tasks.contains_key(name.as_ref())
    }
}

/// What the tasks share.
struct BackupContext {
    client: Client,
    node: String,
    volumes: Arc<NodeVolumes>,
    copier: Arc<Copier>,
    waiting: group::WaitingBackups,
    backup_slots: slots::BackupSlots,
    /// A namespace takes one slot at a time, so that it cannot keep the others waiting.
    backup_namespaces: KeyedSemaphore<String>,
    restore_slots: Arc<Semaphore>,
}

/// What restic needs to open a repository.
#[derive(Clone)]
struct RepositoryAccess {
    destination: Destination,
    path: RepositoryPath,
    password: String,
    /// Of the whole node.
    upload_bytes_per_second: Option<u64>,
}

impl RepositoryAccess {
    /// `location` names a BackupLocation. The default is the cluster's own.
    fn find(mut credentials: NodeCredentials, path: &RepositoryPath, location: Option<&str>) -> Option<Self> {
        let (destination, mut passwords) = match location {
            Some(name) => credentials
                .locations
                .remove(name)
                .map(|it| (it.destination, it.passwords))?,
            None => (credentials.destination?, credentials.passwords),
        };
        Some(Self {
            destination,
            path: path.clone(),
            password: passwords.remove(&path.uid)?,
            upload_bytes_per_second: credentials.upload_bytes_per_second,
        })
    }
}

impl BackupContext {
    /// `None` until kube-controller-manager has handed out the password. Read for each job, and never stored.
    async fn access(&self, path: &RepositoryPath, location: Option<&str>) -> anyhow::Result<Option<RepositoryAccess>> {
        let api = self.client.api::<Secret>();
        let name = format!("{}{}", secrets::NODE_SECRET_PREFIX, self.node);
        let secret = match api.get(secrets::NAMESPACE, &name).await {
            Err(error) if error.is_not_found() => return Ok(None),
            secret => secret.context("cannot read the node's backup credentials")?,
        };
        let text = secret.data.as_ref().and_then(|data| data.get(secrets::CREDENTIALS_KEY));
        // The parser's error could quote a secret.
        let credentials = text.and_then(|text| serde_json::from_slice::<NodeCredentials>(&text.0).ok());
        let credentials = credentials.context("the node's backup credentials are from a newer release; upgrade it")?;
        Ok(RepositoryAccess::find(credentials, path, location))
    }
}

async fn acquire(slots: &Arc<Semaphore>) -> OwnedSemaphorePermit {
    slots
        .clone()
        .acquire_owned()
        .await
        .expect("the semaphore is never closed")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn location_has_its_own_destination_and_passwords() {
        let credentials = serde_json::json!({
            "destination": {"directory": "/own"},
            "passwords": {"1": "a", "2": "b"},
            "locations": {"old": {"destination": {"directory": "/old"}, "passwords": {"1": "c"}}}});
        for (path, location, expected) in [
            ("shop/data/1", None, Some("/own/ a")),
            ("shop/data/1", Some("old"), Some("/old/ c")),
            ("shop/data/2", Some("old"), None),
            ("shop/data/1", Some("unknown"), None),
        ] {
            let credentials = serde_json::from_value(credentials.clone()).unwrap();
            let access = RepositoryAccess::find(credentials, &path.parse().unwrap(), location);
            let found = access.map(|access| format!("{} {}", access.destination.base_url(), access.password));
            assert_eq!(found.as_deref(), expected, "{path} {location:?}");
        }
    }

    #[test]
    fn location_needs_no_destination_of_the_cluster() {
        let credentials = serde_json::json!({
            "passwords": {},
            "locations": {"old": {"destination": {"directory": "/old"}, "passwords": {"1": "c"}}}});
        let credentials = serde_json::from_value(credentials).unwrap();
        assert!(RepositoryAccess::find(credentials, &"shop/data/1".parse().unwrap(), Some("old")).is_some());
    }
}
