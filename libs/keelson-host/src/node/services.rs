//! The services that carry out the keys `backup` and `manifests` on a control plane node. They read their settings from
//! the cluster on each run, so a node that was down never acts on old ones.

use std::path::Path;

use anyhow::{Result, anyhow};

use super::files;
use crate::cluster::api::ApiClient;
use crate::cluster::config_sealed::SealedKeys;
use crate::cluster::config_store::{NotApproved, Revision, StoredConfig};
use crate::system::timer::SystemdTimer;

pub const BACKUP_TIMER: SystemdTimer = SystemdTimer {
    name: "keelson-backup",
    service: include_str!("../../../../deploy/systemd/keelson-backup.service"),
    timer: include_str!("../../../../deploy/systemd/keelson-backup.timer"),
};
/// Exists if the configuration, not `keelson backup enable`, turned on the timer.
pub const BACKUP_TIMER_MARK: &str = "/var/lib/keelson/cluster/backup-timer";
pub const MANIFESTS_PATH_UNIT: &str = "keelson-manifests.path";

/// As of this node's last revision.
pub fn known_keys() -> SealedKeys {
    files::applied().ok().flatten().unwrap_or_default().sealed
}

/// An unreadable configuration is an error only if `is_needed`, so that it does not stop a node's own backups or folder.
pub async fn current_revision(api: &ApiClient, is_needed: bool) -> Result<Revision> {
    match StoredConfig::read(api)
        .await
        .and_then(|stored| stored.ok_or(anyhow!(NotApproved)))
    {
        Ok(stored) => Ok(stored.current),
        Err(error) if is_needed => Err(error),
        Err(_) => Ok(Revision::default()),
    }
}

pub fn reconcile(keys: &SealedKeys) -> Result<()> {
    if keys.backup.is_set() && !BACKUP_TIMER.is_enabled() {
        files::write_file(BACKUP_TIMER_MARK, Some(""), true)?;
        BACKUP_TIMER.enable()?;
    } else if !keys.backup.is_set() && Path::new(BACKUP_TIMER_MARK).exists() {
        if BACKUP_TIMER.is_enabled() {
            BACKUP_TIMER.disable()?;
        }
        files::write_file(BACKUP_TIMER_MARK, None, true)?;
    }
    Ok(())
}
