//! Finds the backup that a VolumeBackup stands for, if its namespace may restore it.

use api::core::v1::Namespace;
use api::{Object as _, ObjectKey};
use client::{Cache, Client, ListParams, TypedObject};
use keelson_api::backup_import::BackupImportSpec;
use keelson_api::volume_backup::{StoredBackup, VolumeBackupSpec};
use volume_backup::RepositoryPath;

/// The inner error is for the tenant.
pub(crate) async fn read(
    client: &Client,
    namespaces: &Cache<Namespace>,
    key: &ObjectKey,
) -> client::Result<Result<StoredBackup, String>> {
    let missing = format!(
        "the VolumeBackup {} does not exist, has not succeeded, or has expired",
        key.name
    );
    if !RepositoryPath::is_segment(&key.name) {
        return Ok(Err(missing));
    }
    let backup = match client.custom::<VolumeBackupSpec>().get(&key.namespace, &key.name).await {
        Err(error) if error.is_not_found() => None,
        object => object?.status.backup,
    };
    let Some((backup, namespace)) = backup.zip(namespaces.get(&ObjectKey::new("", &*key.namespace))) else {
        return Ok(Err(missing));
    };
    if may_restore(&namespace, &backup, &[]) {
        return Ok(Ok(backup));
    }
    let imports = client.custom::<BackupImportSpec>().list(&ListParams::default()).await?;
    if may_restore(&namespace, &backup, &imports) {
        return Ok(Ok(backup));
    }
    Ok(Err(format!(
        "the VolumeBackup {} is of another namespace or location; ask a cluster administrator for a BackupImport",
        key.name
    )))
}

/// keelson-agent tells a namespace from an earlier one with its name, and gives it no objects for that one's backups.
fn may_restore(namespace: &Namespace, backup: &StoredBackup, imports: &[TypedObject<BackupImportSpec>]) -> bool {
    let Ok(repository) = backup.repository.parse::<RepositoryPath>() else {
        return false;
    };
    let allows = |import: &TypedObject<BackupImportSpec>| {
        import.spec.source_namespace == repository.namespace
            && import.spec.location_name == backup.location_name
            && import.spec.target_namespace == namespace.name()
            && import.status.target_namespace_uid == namespace.uid()
    };
    (repository.namespace == namespace.name() && backup.location_name.is_none()) || imports.iter().any(allows)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn foreign_backup_needs_an_import_for_this_very_namespace() {
        let namespace = Namespace::from_value(json!({"metadata": {"name": "shop", "uid": "1"}})).unwrap();
        for (repository, location, (source, imported_location, target, uid), expected) in [
            ("shop/a/9", None, ("x", None, "x", ""), true),
            ("shop/a/9", Some("old"), ("shop", None, "shop", "1"), false),
            ("shop/a/9", Some("old"), ("shop", Some("old"), "shop", "1"), true),
            ("prod/a/9", None, ("prod", None, "shop", "1"), true),
            ("prod/a/9", None, ("prod", None, "shop", "earlier"), false),
            ("prod/a/9", None, ("prod", None, "shop", ""), false),
            ("prod/a/9", None, ("prod", None, "other", "1"), false),
            ("bank/a/9", None, ("prod", None, "shop", "1"), false),
            ("shop", None, ("shop", None, "shop", "1"), false),
        ] {
            let import = json!({
                "metadata": {"name": "a"},
                "spec": {"sourceNamespace": source, "locationName": imported_location, "targetNamespace": target},
                "status": {"targetNamespaceUID": uid},
            });
            let imports = [TypedObject::<BackupImportSpec>::read(import.to_string().as_bytes()).unwrap()];
            let backup = StoredBackup {
                repository: repository.into(),
                location_name: location.map(String::from),
                ..StoredBackup::default()
            };
            assert_eq!(
                may_restore(&namespace, &backup, &imports),
                expected,
                "{repository} {import}"
            );
        }
    }
}
