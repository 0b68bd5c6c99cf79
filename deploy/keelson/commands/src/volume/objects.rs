//! The backups of a namespace as its VolumeBackups describe them, for a user who cannot read the repositories.

use anyhow::Result;
use keelson_api::backup_location::BackupLocationSpec;
use keelson_api::volume_backup::{IMPORTED, KEPT, StoredBackup, VolumeBackupSpec};
use keelson_host::backups::claims::ClaimName;
use keelson_host::backups::search_path::SearchPath;
use keelson_host::cluster::api::{ApiClient, status_code};
use keelson_host::cluster::volume_backups;
use keelson_host::system::block_on;
use volume_backup::RepositoryPath;

#[derive(Clone, Debug)]
pub(super) struct ListedBackup {
    /// Of the VolumeBackup.
    pub name: String,
    pub claim: String,
    pub is_kept: bool,
    pub is_imported: bool,
    pub backup: StoredBackup,
}

impl ListedBackup {
    pub(super) fn is_of(&self, claim_uid: &str) -> bool {
        let repository = self.backup.repository.parse::<RepositoryPath>();
        // A cluster that was restored from another's backup has claims with the same UIDs.
        !self.is_imported && repository.is_ok_and(|it| it.uid == claim_uid)
    }
}

/// `None` for a user who is not an administrator, and in a cluster that only reads the backups of others.
pub(super) fn repositories(api: &ApiClient) -> Result<Option<SearchPath>> {
    match SearchPath::of_cluster(api, None) {
        Err(error) if status_code(&error) == Some(403) => Ok(None),
        Err(_) if block_on(has_only_locations(api))?? => Ok(None),
        repositories => repositories.map(Some),
    }
}

async fn has_only_locations(api: &ApiClient) -> Result<bool> {
    let has_own = volume_backups::read_optional(api).await?.is_some();
    Ok(!has_own && !api.list_custom::<BackupLocationSpec>("").await?.is_empty())
}

/// Oldest first.
pub(super) async fn list(api: &ApiClient, namespace: &str) -> Result<Vec<ListedBackup>> {
    let objects = api.list_custom::<VolumeBackupSpec>(namespace).await?;
    let mut listed = Vec::from_iter(objects.into_iter().filter_map(|object| {
        Some(ListedBackup {
            name: object.metadata.name?,
            claim: object.spec.claim_name,
            is_kept: object.status.summary.conditions.is_true(KEPT),
            is_imported: object.status.summary.conditions.is_true(IMPORTED),
            backup: object.status.backup?,
        })
    }));
    listed.sort_by_key(|it| it.backup.time);
    Ok(listed)
}

/// `None` if the claim does not exist.
pub(super) async fn claim_uid(api: &ApiClient, claim: &ClaimName) -> Result<Option<String>> {
    Ok(claim.get(api).await?.and_then(|claim| claim.metadata.uid))
}
