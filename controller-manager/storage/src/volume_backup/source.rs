//! Finds the backup that a VolumeBackup stands for, if its namespace may restore it.

use api::core::v1::Namespace;
use api::{Object as _, ObjectKey};
use client::{Cache, Client, ListParams, TypedObject};
use keelson_api::backup_import::BackupImportSpec;
use keelson_api::backup_location::BackupLocationSpec;
use keelson_api::volume_backup::{IMPORTED, StoredBackup, VolumeBackupSpec};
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
    let status = match client.custom::<VolumeBackupSpec>().get(&key.namespace, &key.name).await {
        Err(error) if error.is_not_found() => return Ok(Err(missing)),
        object => object?.status,
    };
    let is_imported = status.summary.conditions.is_true(IMPORTED);
    let Some((backup, namespace)) = status.backup.zip(namespaces.get(&ObjectKey::new("", &*key.namespace))) else {
        return Ok(Err(missing));
    };
    let all = ListParams::default();
    let mut locations = Vec::new();
    if backup.location_name.is_some() {
        locations = client.custom::<BackupLocationSpec>().list(&all).await?;
    }
    if owns(&namespace, &backup, is_imported, &locations) {
        return Ok(Ok(backup));
    }
    let imports = client.custom::<BackupImportSpec>().list(&all).await?;
    if has_import(&namespace, &backup, &imports) {
        return Ok(Ok(backup));
    }
    Ok(Err(format!(
        "the VolumeBackup {} is of another namespace or location; ask a cluster administrator for a BackupImport",
        key.name
    )))
}

/// keelson-agent tells a namespace from an earlier one with its name, and gives it only imported objects for that one's
/// backups.
fn owns(
    namespace: &Namespace,
    backup: &StoredBackup,
    is_imported: bool,
    locations: &[TypedObject<BackupLocationSpec>],
) -> bool {
    let is_previous = |name: &str| {
        let mut locations = locations.iter();
        locations.any(|it| it.name() == name && it.fault.is_none() && it.spec.list_for_owners)
    };
    let repository = backup.repository.parse::<RepositoryPath>();
    !is_imported
        && repository.is_ok_and(|repository| repository.namespace == namespace.name())
        && backup.location_name.as_deref().is_none_or(is_previous)
}

fn has_import(namespace: &Namespace, backup: &StoredBackup, imports: &[TypedObject<BackupImportSpec>]) -> bool {
    let Ok(repository) = backup.repository.parse::<RepositoryPath>() else {
        return false;
    };
    let allows = |import: &TypedObject<BackupImportSpec>| {
        import.spec.source_namespace == repository.namespace
            && import.spec.location_name == backup.location_name
            && import.spec.target_namespace == namespace.name()
            && import.status.target_namespace_uid == namespace.uid()
    };
    imports.iter().any(allows)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn namespace_owns_its_backups_also_in_a_previous_location() {
        let namespace = Namespace::from_value(json!({"metadata": {"name": "shop", "uid": "1"}})).unwrap();
        let locations = [("previous", true), ("production", false)].map(|(name, is_previous)| {
            let spec = json!({"url": "/old", "secretName": "a", "listForOwners": is_previous});
            let object = json!({"metadata": {"name": name}, "spec": spec});
            TypedObject::<BackupLocationSpec>::read(object.to_string().as_bytes()).unwrap()
        });
        for (repository, location, is_imported, expected) in [
            ("shop/a/9", None, false, true),
            ("shop/a/9", None, true, false),
            ("shop/a/9", Some("previous"), false, true),
            ("shop/a/9", Some("previous"), true, false),
            ("bank/a/9", Some("previous"), false, false),
            ("shop/a/9", Some("production"), false, false),
            ("shop/a/9", Some("deleted"), false, false),
            ("shop", None, false, false),
        ] {
            let backup = StoredBackup {
                repository: repository.into(),
                location_name: location.map(String::from),
                ..StoredBackup::default()
            };
            let found = owns(&namespace, &backup, is_imported, &locations);
            assert_eq!(found, expected, "{repository} {location:?} {is_imported}");
        }
    }

    #[test]
    fn foreign_backup_needs_an_import_for_this_very_namespace() {
        let namespace = Namespace::from_value(json!({"metadata": {"name": "shop", "uid": "1"}})).unwrap();
        for (repository, location, (source, imported_location, target, uid), expected) in [
            ("shop/a/9", None, ("x", None, "x", ""), false),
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
                has_import(&namespace, &backup, &imports),
                expected,
                "{repository} {import}"
            );
        }
    }
}
