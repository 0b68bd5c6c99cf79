//! What keelson-agent cannot do for the list of volume backups, as `keelson status` shows it.

use anyhow::Result;
use api::core::v1::ConfigMap;
use keelson_api::Conditions;
use keelson_api::backup_import::BackupImportSpec;
use keelson_api::backup_location::{BackupLocationSpec, READY};
use serde_json::json;

use crate::cluster::api::ApiClient;
use crate::system::output::single_line;

const CONFIG_MAPS: &str = "/api/v1/namespaces/kube-system/configmaps";
/// Each part of the agent has a key, with a line for each problem.
const NAME: &str = "keelson-backup-catalog";
/// Reason of a BackupImport that is not ready yet, but has no problem.
pub const IMPORTING: &str = "Importing";

pub async fn write(api: &ApiClient, part: &str, problems: &[String]) -> Result<()> {
    let lines = Vec::from_iter(problems.iter().map(|problem| single_line(problem)));
    let patch = json!({"data": {part: lines.join("\n")}});
    api.upsert(CONFIG_MAPS, NAME, patch).await
}

/// Includes the BackupLocations and BackupImports that have failed.
pub async fn read(api: &ApiClient) -> Result<Vec<String>> {
    let report: Option<ConfigMap> = api.get_object(&format!("{CONFIG_MAPS}/{NAME}")).await?;
    let parts = report.and_then(|report| report.data).unwrap_or_default();
    let mut problems = Vec::from_iter(parts.values().flat_map(|text| text.lines()).map(String::from));
    for location in api.list_custom::<BackupLocationSpec>("").await? {
        problems.extend(failure("BackupLocation", location.name(), &location.status.conditions));
    }
    for import in api.list_custom::<BackupImportSpec>("").await? {
        problems.extend(failure("BackupImport", import.name(), &import.status.conditions));
    }
    Ok(problems)
}

fn failure(kind: &str, name: &str, conditions: &Conditions) -> Option<String> {
    let ready = conditions.get(READY)?;
    (!conditions.is_true(READY) && ready.reason != IMPORTING).then(|| format!("{kind} {name}: {}", ready.message))
}
