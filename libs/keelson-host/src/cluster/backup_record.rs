//! The cluster's record of its daily backups: the node, the directory and the last backup time. `keelson status` on
//! every control plane node and an alert read it, even if the backup node is gone.

use anyhow::Result;
pub use diagnosis::BackupRecord;
use serde_json::json;

use super::api::ApiClient;

const CONFIG_MAPS_PATH: &str = "/api/v1/namespaces/kube-system/configmaps";
const CONFIG_MAP_NAME: &str = "keelson-backups";

/// Reads the record; `None` if daily backups are not enabled.
pub async fn read(api: &ApiClient) -> Result<Option<BackupRecord>> {
    let map = api.get_object(&format!("{CONFIG_MAPS_PATH}/{CONFIG_MAP_NAME}")).await?;
    Ok(map.as_ref().map(BackupRecord::from_config_map))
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
        delete(api).await?;
    }
    Ok(())
}

/// After the key `backup` has changed. The next run, which `machine` may take, deletes nothing.
pub async fn restart(api: &ApiClient, machine: String) -> Result<()> {
    let record = BackupRecord {
        machine,
        directory: String::new(),
        problem: None,
        ..read(api).await?.unwrap_or_default()
    };
    write(api, &record).await
}

/// After the key `backup` was removed, so that the missing backups raise no alert.
pub async fn delete(api: &ApiClient) -> Result<()> {
    api.delete(&format!("{CONFIG_MAPS_PATH}/{CONFIG_MAP_NAME}"))
        .await
        .map(drop)
}
