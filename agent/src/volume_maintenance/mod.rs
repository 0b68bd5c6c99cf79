//! Verifies and prunes the backups of volumes, after each daily backup of the cluster and on the node that took it.
//!
//! [`supervisor`] runs in the agent, and starts [`run`] in a unit of its own. In the agent's unit, restic would run for
//! hours with priority over the pods and exempt from the OOM killer, and could not write to a home directory.

mod objects;
mod retention;
mod supervisor;
mod work;

use anyhow::{Context as _, Result};
use jiff::Timestamp;
use keelson_host::backups::maintenance::{self, UNIT};
use keelson_host::cluster::api::ApiClient;
use keelson_host::cluster::backup_record::{self, BackupRecord};
use keelson_host::config::ClusterConfig;
use keelson_host::node::{administrator_client, services};
use keelson_host::system::block_on;

pub(crate) use supervisor::start;

/// Carries out the pending request. It stays pending if the process is killed, or cannot record a failure.
pub fn run() -> Result<()> {
    let api = &administrator_client()?;
    let request = maintenance::pending()?.context("the daily backup has not asked for maintenance")?;
    let outcome = block_on(read_config(api))?.and_then(|config| work::run(api, &config));
    if let Err(error) = &outcome {
        block_on(record_failure(api, request, &format!("{error:#}")))??;
    }
    maintenance::finish(request)?;
    outcome
}

async fn read_config(api: &ApiClient) -> Result<ClusterConfig> {
    let revision = services::current_revision(api, true).await?;
    Ok(ClusterConfig {
        backup: revision.sealed.backup.load(api).await?,
        ..revision.config
    })
}

/// Whether the request follows the cluster's last backup. A change of the settings clears the directory, and nothing may
/// be deleted under new settings until the next daily backup.
fn is_current(record: &BackupRecord, request: Timestamp) -> bool {
    record.taken == Some(request) && !record.directory.is_empty()
}

/// `keelson status` and an alert show it, and another control plane node may take the next backup.
async fn record_failure(api: &ApiClient, request: Timestamp, cause: &str) -> Result<()> {
    let Some(mut record) = backup_record::read(api)
        .await?
        .filter(|record| is_current(record, request))
    else {
        return Ok(());
    };
    record.problem = Some(format!(
        "the cluster is backed up, but the backups of its volumes were not verified and pruned: {cause}; \
        see `journalctl -u {UNIT}`, fix the cause, then run `keelson backup enable` there"
    ));
    backup_record::write(api, &record).await
}
