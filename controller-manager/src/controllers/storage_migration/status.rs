//! The state of a migration, as its conditions and those of the migrated CustomResourceDefinition record it.

use std::sync::Arc;

use api::Object;
use api::apiextensions::v1::{CustomResourceDefinition, CustomResourceDefinitionCondition};
use api::meta::{Condition, Time};
use api::storagemigration::v1::StorageVersionMigration;
use jiff::Timestamp;

use kube_controller_manager_shared::conditions;

const RUNNING: &str = "Running";
const SUCCEEDED: &str = "Succeeded";
const FAILED: &str = "Failed";
const STORAGE_MIGRATING: &str = "StorageMigrating";

fn holds(migration: &StorageVersionMigration, type_: &str) -> bool {
    let all = migration
        .status
        .as_ref()
        .and_then(|status| status.conditions.as_deref());
    conditions::find(all.unwrap_or_default(), type_).is_some_and(|condition| condition.status == "True")
}

/// Of the migrations of one resource, the one to work on: the running one, or else the oldest that has not finished.
pub(super) fn current(migrations: Vec<Arc<StorageVersionMigration>>) -> Option<Arc<StorageVersionMigration>> {
    let unfinished = migrations
        .into_iter()
        .filter(|it| !holds(it, SUCCEEDED) && !holds(it, FAILED));
    unfinished.min_by_key(|it| (!holds(it, RUNNING), it.metadata.creation_timestamp.clone(), it.key()))
}

/// The revision at which a running migration started. Objects written after it need no migration.
pub(super) fn started_at(migration: &StorageVersionMigration) -> Option<u64> {
    let revision = migration.status.as_ref()?.resource_version.as_ref()?;
    revision.parse().ok().filter(|_| holds(migration, RUNNING))
}

fn set(
    migration: &mut StorageVersionMigration,
    (type_, holds): (&str, bool),
    reason: &str,
    message: &str,
    now: Timestamp,
) {
    let condition = Condition {
        type_: type_.to_owned(),
        status: conditions::status(holds),
        reason: reason.to_owned(),
        message: message.to_owned(),
        observed_generation: migration.metadata.generation,
        last_transition_time: Time(now),
    };
    conditions::set(
        migration
            .status
            .get_or_insert_default()
            .conditions
            .get_or_insert_default(),
        condition,
    );
}

pub(super) fn started(
    migration: &StorageVersionMigration,
    revision: String,
    now: Timestamp,
) -> StorageVersionMigration {
    let mut migration = migration.clone();
    // The API server does not let it change.
    migration
        .status
        .get_or_insert_default()
        .resource_version
        .get_or_insert(revision);
    set(
        &mut migration,
        (RUNNING, true),
        "MigrationRunning",
        "The migration is running",
        now,
    );
    migration
}

pub(super) fn finished(
    migration: &StorageVersionMigration,
    outcome: &Result<(), String>,
    now: Timestamp,
) -> StorageVersionMigration {
    let mut migration = migration.clone();
    set(
        &mut migration,
        (RUNNING, false),
        "MigrationCompleted",
        "Migration completed",
        now,
    );
    match outcome {
        Ok(()) => set(
            &mut migration,
            (SUCCEEDED, true),
            "StorageVersionMigrationSucceeded",
            "Migration completed",
            now,
        ),
        Err(why) => set(
            &mut migration,
            (FAILED, true),
            "StorageVersionMigrationFailed",
            why,
            now,
        ),
    }
    migration
}

/// The CRD's condition while a migration runs.
pub(super) fn migrating(definition: &CustomResourceDefinition) -> Option<&CustomResourceDefinitionCondition> {
    let mut all = definition.status.as_ref()?.conditions.iter().flatten();
    all.find(|condition| condition.type_ == STORAGE_MIGRATING && condition.status == "True")
}

fn set_migrating(
    definition: &mut CustomResourceDefinition,
    holds: bool,
    reason: &str,
    message: String,
    now: Timestamp,
) {
    let all = definition
        .status
        .get_or_insert_default()
        .conditions
        .get_or_insert_default();
    all.retain(|condition| condition.type_ != STORAGE_MIGRATING);
    all.push(CustomResourceDefinitionCondition {
        type_: STORAGE_MIGRATING.to_owned(),
        status: conditions::status(holds),
        reason: Some(reason.to_owned()),
        message: Some(message),
        observed_generation: definition.metadata.generation,
        last_transition_time: Some(Time(now)),
    });
}

/// Records the generation whose storage version the objects are migrated to.
pub(super) fn start_definition(definition: &mut CustomResourceDefinition, migration: &str, now: Timestamp) {
    let message = format!("Migration {migration} is running");
    set_migrating(definition, true, "MigrationRunning", message, now);
}

/// Drops the old stored versions only if every object was rewritten and the storage version cannot have changed
/// meanwhile.
pub(super) fn finish_definition(definition: &mut CustomResourceDefinition, succeeded: bool, now: Timestamp) {
    if !succeeded {
        return set_migrating(
            definition,
            false,
            "MigrationFailed",
            "The migration has failed".into(),
            now,
        );
    }
    let is_unchanged = migrating(definition).is_some_and(|it| it.observed_generation == definition.metadata.generation);
    let result = if is_unchanged {
        let storage = definition.spec.versions.iter().filter(|version| version.storage);
        let storage = storage.map(|version| version.name.clone()).collect();
        definition.status.get_or_insert_default().stored_versions = Some(storage);
        "and the stored versions have been updated"
    } else {
        "but the stored versions have not been updated due to a generation mismatch"
    };
    let message = format!("The migration has succeeded {result}");
    set_migrating(definition, false, "MigrationSucceeded", message, now);
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use kube_controller_manager_shared::testing::{ago, now};

    #[test]
    fn migrations_of_a_resource_run_one_at_a_time_oldest_first() {
        let new = |name: &str, age: i64| {
            let mut migration = StorageVersionMigration::default();
            migration.metadata.name = Some(name.into());
            migration.metadata.creation_timestamp = Some(ago(age));
            migration
        };
        let running = started(&new("running", 1), "7".into(), now());
        let done = finished(&started(&new("done", 9), "5".into(), now()), &Ok(()), now());
        let failed = finished(&new("failed", 9), &Err("no".into()), now());
        assert_eq!([&running, &done, &failed].map(started_at), [Some(7), None, None]);
        for (migrations, expected) in [
            (vec![new("a", 1), new("b", 2), done.clone()], Some("b")),
            (vec![new("a", 5), running], Some("running")),
            (vec![done, failed], None),
        ] {
            let found = current(migrations.into_iter().map(Arc::new).collect());
            assert_eq!(found.as_deref().map(Object::name), expected);
        }
    }

    #[test]
    fn stored_versions_are_dropped_only_after_success_on_an_unchanged_crd() {
        for (succeeded, generation, expected) in [(true, 2, "v2"), (false, 2, "v1 v2"), (true, 3, "v1 v2")] {
            let versions = json!([{"name": "v1", "served": true, "storage": false}, {"name": "v2", "served": true, "storage": true}]);
            let definition = json!({"metadata": {"generation": 2}, "spec": {"versions": versions}, "status": {"storedVersions": ["v1", "v2"]}});
            let mut definition = CustomResourceDefinition::from_value(definition).unwrap();
            start_definition(&mut definition, "m", now());
            definition.metadata.generation = Some(generation);
            finish_definition(&mut definition, succeeded, now());
            assert_eq!(migrating(&definition), None);
            assert_eq!(definition.status.unwrap().stored_versions.unwrap().join(" "), expected);
        }
    }
}
