//! The Secret through which the key `backup.volumes` reaches kube-controller-manager and the nodes.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use anyhow::{Context, Result};
use api::core::v1::Secret;
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::json;
use volume_backup::Destination;
use volume_backup::secrets::{self, MASTER_KEY, SETTINGS_KEY, Settings};

use super::api::{ApiClient, percent_encode};
use super::config_store::{SECRETS, random_hex};
use super::typed::secret_value;
use crate::config::ClusterConfig;
use crate::config::volume_backup::{backup_destination, node_backup_settings};
use crate::pki;

/// A copy of the master key. Backups contain it as a plain file, so that volumes can be restored without Keelson.
pub const KEY_FILE: &str = "/var/lib/keelson/cluster/volume-backups.key";

#[derive(Clone, PartialEq, Eq)]
pub struct VolumeBackupAccess {
    pub destination: Destination,
    pub master_key: String,
}

async fn read_secret(api: &ApiClient) -> Result<Option<Secret>> {
    api.get_object(&format!("{SECRETS}/{}", secrets::CLUSTER_SECRET)).await
}

fn text_of(secret: &Secret, key: &str) -> Option<String> {
    let bytes = secret_value(secret, key)?.to_vec();
    String::from_utf8(bytes).ok().filter(|text| !text.is_empty())
}

/// With the nodes' S3 key.
pub async fn read(api: &ApiClient) -> Result<VolumeBackupAccess> {
    let access = read_optional(api).await?;
    access.context("volume backups are off; add backup.volumes to the cluster configuration")
}

/// `None` while volume backups are off.
pub async fn read_optional(api: &ApiClient) -> Result<Option<VolumeBackupAccess>> {
    let secret = read_secret(api).await?.unwrap_or_default();
    let Some((settings, master_key)) = text_of(&secret, SETTINGS_KEY).zip(text_of(&secret, MASTER_KEY)) else {
        return Ok(None);
    };
    // The parser's error could quote a secret.
    let settings: Option<Settings> = serde_json::from_str(&settings).ok();
    let settings = settings.context("the settings of volume backups are from a newer release; upgrade this host")?;
    Ok(Some(VolumeBackupAccess {
        destination: settings.destination,
        master_key,
    }))
}

/// What keelson-agent has resolved a BackupLocation to.
pub async fn read_location(api: &ApiClient, name: &str) -> Result<VolumeBackupAccess> {
    let path = format!("{SECRETS}/{}{}", secrets::LOCATION_SECRET_PREFIX, percent_encode(name));
    let secret: Secret = api.get_object(&path).await?.unwrap_or_default();
    let destination = text_of(&secret, secrets::DESTINATION_KEY).and_then(|text| serde_json::from_str(&text).ok());
    let (destination, master_key) = destination
        .zip(text_of(&secret, MASTER_KEY))
        .with_context(|| format!("the BackupLocation {name} does not exist or is not ready"))?;
    Ok(VolumeBackupAccess {
        destination,
        master_key,
    })
}

/// Makes the Secret and `key_file` follow `config`, which has its sealed keys. The master key is never replaced or
/// removed, because the existing repositories depend on it.
pub async fn publish(api: &ApiClient, config: &ClusterConfig, key_file: &Path) -> Result<()> {
    let secret = read_secret(api).await?;
    let settings = node_backup_settings(config);
    if settings.is_none() && secret.is_none() {
        return Ok(());
    }
    let secret = secret.unwrap_or_default();
    let saved_key = std::fs::read_to_string(key_file).ok();
    let master_key = match text_of(&secret, MASTER_KEY).or_else(|| saved_key.clone()) {
        Some(key) => key,
        None => random_hex::<32>()?,
    };
    let settings = settings.map(|settings| BASE64_STANDARD.encode(json!(settings).to_string()));
    let patch = json!({
        "metadata": {"resourceVersion": secret.metadata.resource_version},
        "type": secrets::TYPE,
        "data": {MASTER_KEY: BASE64_STANDARD.encode(&master_key), SETTINGS_KEY: settings},
    });
    api.upsert(SECRETS, secrets::CLUSTER_SECRET, patch).await?;
    if saved_key.as_ref() != Some(&master_key) {
        pki::write_private(key_file, master_key.as_bytes())?;
    }
    Ok(())
}

/// Nodes take the directory's absence for an unmounted share, so it is created only when an operator applies settings.
pub fn create_directory(config: &ClusterConfig) -> Result<()> {
    let Some(Destination::Directory(directory)) = backup_destination(config) else {
        return Ok(());
    };
    let created = DirBuilder::new().recursive(true).mode(0o700).create(&directory);
    created.with_context(|| format!("cannot create {directory}"))
}
