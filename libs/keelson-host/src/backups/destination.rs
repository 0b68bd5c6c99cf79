//! Tests the key `backup` before it is applied, so that a typo does not replace settings that work.

use std::path::Path;

use anyhow::{Context, Result};

use super::repositories;
use super::s3::S3Client;
use crate::config::ClusterConfig;
use crate::config::backup::S3Url;
use crate::node::rehearsal;
use crate::system::block_on;

pub fn check_destination(config: &ClusterConfig) -> Result<()> {
    let Some(settings) = config.backup.clone() else {
        return Ok(());
    };
    let folder = Path::new(&settings.folder);
    rehearsal::check_backup_folder(folder)?;
    let closest = folder
        .ancestors()
        .find(|directory| directory.exists())
        .unwrap_or(folder);
    tempfile::tempfile_in(closest).with_context(|| format!("backup.folder: cannot write to {}", closest.display()))?;
    if let Some((url, mut s3)) = settings.s3.zip(settings.s3_config) {
        let url: S3Url = url.parse().map_err(anyhow::Error::msg)?;
        s3.proxy = s3.proxy.or_else(|| config.effective_proxy());
        let client = S3Client::new(s3, &url.bucket).context("backup.s3Config")?;
        block_on(client.list(&url.prefix))?.with_context(|| format!("backup.s3: cannot list {url}"))?;
    }
    repositories::check_access(config)
}
