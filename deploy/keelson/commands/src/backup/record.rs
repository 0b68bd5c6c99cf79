//! The cluster's record of its daily backups: the node, the directory and the last backup time. `keelson status` on
//! every control plane node and an alert read it, even if the backup node is gone.

use anyhow::Result;
pub use diagnosis::BackupRecord;
use keelson_host::cluster::api::{self, ApiClient};
use serde_json::json;

const CONFIG_MAPS_PATH: &str = "/api/v1/namespaces/kube-system/configmaps";
const CONFIG_MAP_NAME: &str = "keelson-backups";

/// On the backup node, adds what the service could not record, such as being killed.
pub fn with_unit_state(mut record: BackupRecord) -> BackupRecord {
    if record.problem.is_none() && keelson_host::node::this_node().is_some_and(|node| node.name == record.machine) {
        record.problem = super::schedule::unit_problem().map(str::to_owned);
    }
    record
}

/// Reads the record; `None` if daily backups are not enabled.
pub async fn read(api: &ApiClient) -> Result<Option<BackupRecord>> {
    match api.get(&format!("{CONFIG_MAPS_PATH}/{CONFIG_MAP_NAME}")).await {
        Err(error) if api::is_not_found(&error) => Ok(None),
        map => Ok(Some(BackupRecord::from_config_map(&map?))),
    }
}

pub async fn write(api: &ApiClient, record: &BackupRecord) -> Result<()> {
    let taken = record
        .taken
        .map(|taken| taken.strftime("%FT%TZ").to_string())
        .unwrap_or_default();
    let data = json!({
        "machine": record.machine,
        "folder": record.directory,
        "taken": taken,
        "problem": record.problem.as_deref().unwrap_or_default(),
        "problemAfter": taken,
    });
    api.upsert(CONFIG_MAPS_PATH, CONFIG_MAP_NAME, json!({"data": data}))
        .await
}

/// Deletes the record, unless it belongs to another node.
pub async fn clear(api: &ApiClient, machine: &str) -> Result<()> {
    if read(api).await?.is_some_and(|record| record.machine == machine) {
        api.delete(&format!("{CONFIG_MAPS_PATH}/{CONFIG_MAP_NAME}")).await?;
    }
    Ok(())
}
