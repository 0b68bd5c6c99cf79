//! Storage version migration (KEP-4192): writes every object of a resource back unchanged, so that the API server stores
//! it in the current storage version.
//!
//! The queue's keys are resources, with the API group in place of a namespace.

mod status;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use api::apiextensions::v1::CustomResourceDefinition;
use api::features::Feature;
use api::resources::ResourceInfo;
use api::storagemigration::v1::StorageVersionMigration;
use api::{GroupVersionResource, Object, ObjectKey};
use client::{Cache, Client, DynamicApi, ListParams, Patch};
use controller::{Action, Error};
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::json;

use kube_controller_manager_shared::custom_resources;
use kube_controller_manager_shared::pods::elapsed;
use kube_controller_manager_shared::setup::ControllerSetup;

/// Objects per reconcile, so that a large resource delays neither other migrations nor shutdown.
const BATCH_SIZE: usize = 100;
/// How long a migration waits for its resource, whose CRD may have been applied together with it.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(60);
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(2);

fn resource_key(migration: &StorageVersionMigration) -> ObjectKey {
    let resource = migration.spec.clone().unwrap_or_default().resource;
    ObjectKey::new(resource.group, resource.resource)
}

pub(crate) fn start(setup: &mut ControllerSetup) {
    if !Feature::StorageVersionMigrator.enabled() {
        return;
    }
    let queue = setup.queue("storage_version_migrator");
    let handler_queue = queue.clone();
    setup.informers.migrations.on_event(move |event| {
        let versions = event.previous().into_iter().chain([event.object()]);
        versions.for_each(|migration| handler_queue.add(resource_key(migration)));
    });
    let client = setup.client.clone();
    setup.run("storage_version_migrator", queue, 2, move |caches| {
        let migrator = Arc::new(StorageVersionMigrator {
            client,
            migrations: caches.migrations,
            progress: Mutex::default(),
        });
        move |key| {
            let migrator = migrator.clone();
            async move { migrator.reconcile(key).await }
        }
    });
}

/// The objects that a migration has not rewritten yet. After a restart they are listed again.
struct Progress {
    migration_uid: String,
    /// Each with its resource version.
    remaining: Vec<(ObjectKey, String)>,
}

struct StorageVersionMigrator {
    client: Client,
    migrations: Cache<StorageVersionMigration>,
    progress: Mutex<HashMap<ObjectKey, Progress>>,
}

impl StorageVersionMigrator {
    async fn reconcile(&self, key: ObjectKey) -> Result<Action, Error> {
        let mut migrations = self.migrations.list();
        migrations.retain(|migration| resource_key(migration) == key);
        let definition = self.definition(&key).await?;
        let Some(migration) = status::current(migrations) else {
            self.progress.lock().remove(&key);
            // Its migration was deleted while it ran.
            return self.finish_definition(definition, false).await;
        };
        let resource = match &definition {
            Some(definition) => custom_resources::resource(definition),
            None => built_in(&key).cloned(),
        };
        let Some(resource) = resource else {
            let now = Timestamp::now();
            let created = migration
                .metadata
                .creation_timestamp
                .as_ref()
                .map_or(now, |time| time.0);
            if elapsed(created, now) < DISCOVERY_TIMEOUT {
                return Ok(Action::RequeueAfter(DISCOVERY_INTERVAL));
            }
            return self.finish(&key, &migration, Err("resource not found".into())).await;
        };
        let resource = GroupVersionResource::new(&*resource.group, &*resource.version, &*resource.resource);
        let objects = self.client.dynamic(&resource);
        match status::started_at(&migration) {
            None => self.begin(&key, &migration, definition, &objects).await,
            Some(revision) => self.rewrite_batch(&key, &migration, revision, &objects).await,
        }
    }

    /// Read from the API server, because its generation decides whether stored versions may be dropped.
    async fn definition(&self, key: &ObjectKey) -> Result<Option<CustomResourceDefinition>, Error> {
        if built_in(key).is_some() {
            return Ok(None);
        }
        let name = format!("{}.{}", key.name, key.namespace);
        match self.client.api::<CustomResourceDefinition>().get("", &name).await {
            Err(error) if error.is_not_found() => Ok(None),
            found => found
                .map(Some)
                .map_err(Error::client(format!("read CustomResourceDefinition {name}"))),
        }
    }

    async fn begin(
        &self,
        key: &ObjectKey,
        migration: &StorageVersionMigration,
        definition: Option<CustomResourceDefinition>,
        objects: &DynamicApi,
    ) -> Result<Action, Error> {
        // A stale cache must not restart a migration: the CRD would get a newer generation than the revision covers.
        let live = self
            .client
            .api::<StorageVersionMigration>()
            .get("", migration.name())
            .await;
        let live = live.map_err(Error::client(format!(
            "read StorageVersionMigration {}",
            migration.name()
        )))?;
        if live.resource_version() != migration.resource_version() {
            return Ok(Action::Done);
        }
        if let Some(mut definition) = definition {
            status::start_definition(&mut definition, migration.name(), Timestamp::now());
            self.write_status(&definition).await?;
        }
        // Only the list's revision is needed.
        let listed = objects.list(&ListParams::default().fields("metadata.name=")).await;
        let listed = listed.map_err(Error::client(format!("list {key}")))?;
        self.write_status(&status::started(migration, listed.resource_version, Timestamp::now()))
            .await
    }

    async fn rewrite_batch(
        &self,
        key: &ObjectKey,
        migration: &StorageVersionMigration,
        revision: u64,
        objects: &DynamicApi,
    ) -> Result<Action, Error> {
        let previous = self.progress.lock().remove(key);
        let mut progress = match previous.filter(|previous| previous.migration_uid == migration.uid()) {
            Some(previous) => previous,
            None => {
                let listed = objects.list(&ListParams::default()).await;
                let listed = listed.map_err(Error::client(format!("list {key}")))?.items.into_iter();
                let versions =
                    listed.map(|object| (object.key(), object.metadata.resource_version.unwrap_or_default()));
                let is_old = |(_, version): &(ObjectKey, String)| version.parse().unwrap_or(0) <= revision;
                Progress {
                    migration_uid: migration.uid().to_owned(),
                    remaining: versions.filter(is_old).collect(),
                }
            }
        };
        let mut retry = Ok(Action::RequeueAfter(Duration::ZERO));
        for _ in 0..BATCH_SIZE {
            let Some((object, version)) = progress.remaining.last() else {
                return self.finish(key, migration, Ok(())).await;
            };
            let patch = Patch::Merge(json!({"metadata": {"resourceVersion": version}}));
            match objects.patch(&object.namespace, &object.name, &patch).await {
                Err(error) if is_permanent(&error) => {
                    return self
                        .finish(key, migration, Err(format!("cannot rewrite {object}: {error}")))
                        .await;
                }
                // After a conflict, another write has migrated the object.
                Err(error) if !error.is_conflict() && !error.is_object_not_found() => {
                    retry = Err(Error::client(format!("rewrite {object} of {key}"))(error));
                    break;
                }
                _ => drop(progress.remaining.pop()),
            }
        }
        self.progress.lock().insert(key.clone(), progress);
        retry
    }

    /// Updates the CRD first, so that its stored versions are final once the migration has succeeded.
    async fn finish(
        &self,
        key: &ObjectKey,
        migration: &StorageVersionMigration,
        outcome: Result<(), String>,
    ) -> Result<Action, Error> {
        self.finish_definition(self.definition(key).await?, outcome.is_ok())
            .await?;
        self.write_status(&status::finished(migration, &outcome, Timestamp::now()))
            .await
    }

    async fn finish_definition(
        &self,
        definition: Option<CustomResourceDefinition>,
        succeeded: bool,
    ) -> Result<Action, Error> {
        let Some(mut definition) = definition.filter(|definition| status::migrating(definition).is_some()) else {
            return Ok(Action::Done);
        };
        status::finish_definition(&mut definition, succeeded, Timestamp::now());
        self.write_status(&definition).await
    }

    async fn write_status<K: Object>(&self, object: &K) -> Result<Action, Error> {
        let written = self.client.api::<K>().update_status(object).await;
        written.map_err(Error::client(format!(
            "write the status of {} {}",
            K::KIND,
            object.name()
        )))?;
        Ok(Action::Done)
    }
}

/// A built-in resource that has stored objects, in its preferred version.
fn built_in(key: &ObjectKey) -> Option<&'static ResourceInfo> {
    let mut all = api::resources::all().iter();
    all.find(|info| {
        info.group == *key.namespace && info.resource == *key.name && info.allows("list") && info.allows("patch")
    })
}

/// Whether validation or admission rejected the object. An unreachable webhook is retried instead.
fn is_permanent(error: &client::Error) -> bool {
    controller::budget::is_refusal(error) && !matches!(error, client::Error::Api(error) if error.code == 500)
}
