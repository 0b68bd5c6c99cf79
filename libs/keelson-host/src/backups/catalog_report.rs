//! What keelson-agent cannot do for the list of volume backups, as `keelson status` shows it.

use anyhow::Result;
use api::coordination::v1::Lease;
use api::core::v1::{ConfigMap, Secret};
use jiff::{SignedDuration, Timestamp};
use keelson_api::Conditions;
use keelson_api::backup_import::BackupImportSpec;
use keelson_api::backup_location::{BackupLocationSpec, READY};
use keelson_api::namespace_backup::{NamespaceBackupSpec, NamespaceOperation};
use keelson_api::namespace_restore::NamespaceRestoreSpec;
use serde_json::json;
use volume_backup::secrets::{CLUSTER_SECRET, SETTINGS_KEY};

use crate::cluster::api::ApiClient;
use crate::node::rehearsal;
use crate::system::output::single_line;

const CONFIG_MAPS: &str = "/api/v1/namespaces/kube-system/configmaps";
/// Each part of the agent has a key, with a line for each problem.
const NAME: &str = "keelson-backup-catalog";
/// In `kube-system`. Its holder does the work.
pub const LEASE: &str = "keelson-backup-catalog";
/// Allows for a change of the holder, and for clocks that differ.
const MAX_SILENCE: SignedDuration = SignedDuration::from_mins(2);
/// Reason of a BackupImport that is not ready yet, but has no problem.
pub const IMPORTING: &str = "Importing";

pub async fn write(api: &ApiClient, part: &str, problems: &[String]) -> Result<()> {
    let lines = Vec::from_iter(problems.iter().map(|problem| single_line(problem)));
    let patch = json!({"data": {part: lines.join("\n")}});
    api.upsert(CONFIG_MAPS, NAME, patch).await
}

/// Includes the BackupLocations and BackupImports that have failed, and the requests that are blocked.
pub async fn read(api: &ApiClient) -> Result<Vec<String>> {
    let report: Option<ConfigMap> = api.get_object(&format!("{CONFIG_MAPS}/{NAME}")).await?;
    let parts = report.and_then(|report| report.data).unwrap_or_default();
    let mut problems = Vec::from_iter(parts.values().flat_map(|text| text.lines()).map(String::from));
    let secret = format!("/api/v1/namespaces/kube-system/secrets/{CLUSTER_SECRET}");
    let secret = api.get_object::<Secret>(&secret).await?;
    let secret = secret.filter(|secret| secret.data.as_ref().is_some_and(|data| data.contains_key(SETTINGS_KEY)));
    let mut needed_since = Vec::from_iter(secret.and_then(|secret| secret.metadata.creation_timestamp));
    for location in api.list_custom::<BackupLocationSpec>("").await? {
        needed_since.extend(location.metadata.creation_timestamp.clone());
        problems.extend(failure("BackupLocation", location.name(), &location.status.conditions));
    }
    for import in api.list_custom::<BackupImportSpec>("").await? {
        problems.extend(failure("BackupImport", import.name(), &import.status.conditions));
    }
    problems.extend(blocked::<NamespaceBackupSpec>(api).await?);
    problems.extend(blocked::<NamespaceRestoreSpec>(api).await?);
    let lease = format!("/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/{LEASE}");
    let lease = api.get_object::<Lease>(&lease).await?;
    let renewed = lease.and_then(|lease| Some(lease.spec?.renew_time?.0));
    let needed_since = needed_since.iter().map(|time| time.0).min();
    // A rehearsal runs no catalog.
    if is_unattended(needed_since, renewed, Timestamp::now()) && rehearsal::ensure_inactive().is_ok() {
        problems.push(
            "no keelson-agent lists the volume backups or backs up objects; see `journalctl -u keelson-config` on the control plane nodes"
                .to_owned(),
        );
    }
    Ok(problems)
}

fn is_unattended(needed_since: Option<Timestamp>, renewed: Option<Timestamp>, now: Timestamp) -> bool {
    let is_old = |time: Timestamp| now.duration_since(time) > MAX_SILENCE;
    needed_since.is_some_and(is_old) && renewed.is_none_or(is_old)
}

async fn blocked<K: NamespaceOperation>(api: &ApiClient) -> Result<Vec<String>> {
    let mut problems = Vec::new();
    for object in api.list_custom::<K>("").await? {
        let summary = K::summary(&object.status);
        if summary.is_blocked() {
            problems.push(format!("{} {}: {}", K::KIND, object.name(), summary.message));
        }
    }
    Ok(problems)
}

fn failure(kind: &str, name: &str, conditions: &Conditions) -> Option<String> {
    let ready = conditions.get(READY)?;
    (!conditions.is_true(READY) && ready.reason != IMPORTING).then(|| format!("{kind} {name}: {}", ready.message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn catalog_that_is_needed_must_renew_its_lease() {
        let time = |second: i64| Timestamp::from_second(second).unwrap();
        for (needed_since, renewed, expected) in [
            (None, None, false),
            (Some(990), None, false),
            (Some(0), None, true),
            (Some(0), Some(500), true),
            (Some(0), Some(990), false),
        ] {
            assert_eq!(
                is_unattended(needed_since.map(time), renewed.map(time), time(1000)),
                expected
            );
        }
    }
}
