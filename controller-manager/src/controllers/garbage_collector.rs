//! Garbage collection by owner references, across all API resources.
//!
//! There is no separate graph: each resource's metadata is cached with an index by owner UID, so owners are looked up
//! by name and dependents by UID.
//!
//! An object is deleted only when all its owners are proven gone and it has not changed since. The proof is one of:
//!
//! * A lookup in the object's own namespace within the last [`ABSENT_OWNER_TTL`] found no owner with that UID. A kind
//!   that is currently not served does not count.
//! * No lookup is possible because the owner's CRD was deleted along with its objects, or the owner's own deletion was
//!   observed earlier.
//!
//! Otherwise the object stays: absence from a cache proves nothing.

use std::collections::HashMap;
use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use api::apiextensions::v1::CustomResourceDefinition;
use api::core::v1::ObjectReference;
use api::meta::{ObjectMeta, OwnerReference};
use api::resources::{ResourceInfo, ResourceStr};
use api::{GroupVersionResource, ObjectKey};
use client::{
    Cache, Client, DeleteParams, DynamicApi, Event, EventRecorder, EventType, Informer, ListParams, PartialObject,
    Patch, Propagation,
};
use controller::{Action, Error, Queue, QueueKey};
use daemon::Shutdown;
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use parking_lot::{Mutex, RwLock};
use serde_json::json;

use super::garbage_collector_absent::AbsentOwnerCache;
use super::garbage_collector_plan::{
    DeletionPolicy, Dependent, FOREGROUND, ORPHAN, OwnerChange, OwnerState, has_finalizer, is_deleting_dependents, plan,
};
use crate::aggregated::{AggregatedDiscovery, AggregatedResource};
use kube_controller_manager_shared::custom_resources::resource;
use kube_controller_manager_shared::setup::{ControllerSetup, OWNER};

/// How long a not-found result is reused, so that thousands of dependents do not each query for the owner.
const ABSENT_OWNER_TTL: Duration = Duration::from_secs(10);
/// Scan interval for the objects of aggregated API servers.
const AGGREGATED_SCAN_INTERVAL: Duration = Duration::from_secs(60);
/// Retry interval for orphaning while some possible dependents are not listed yet.
const ORPHAN_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Identifies an object by resource and name.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct ObjectId {
    group: ResourceStr,
    resource: ResourceStr,
    key: ObjectKey,
}

impl QueueKey for ObjectId {
    fn namespace(&self) -> &str {
        &self.key.namespace
    }
}

impl fmt::Display for ObjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let dot = if self.group.is_empty() { "" } else { "." };
        write!(f, "{}{dot}{} {}", self.resource, self.group, self.key)
    }
}

struct MonitoredResource {
    info: ResourceInfo,
    dynamic: DynamicApi,
    cache: Cache<PartialObject>,
    /// Stops the watch.
    stop: Shutdown,
}

/// The watched resources: built-in ones from startup, custom ones while their CRDs exist.
#[derive(Default)]
struct MonitoredResources {
    by_resource: RwLock<HashMap<(ResourceStr, ResourceStr), Arc<MonitoredResource>>>,
    /// Set once all built-in caches have synced.
    complete: AtomicBool,
    absent: Mutex<AbsentOwnerCache<ObjectId>>,
}

impl MonitoredResources {
    fn get(&self, group: &str, resource: &str) -> Option<Arc<MonitoredResource>> {
        let key = (
            ResourceStr::Owned(group.to_owned()),
            ResourceStr::Owned(resource.to_owned()),
        );
        self.by_resource.read().get(&key).cloned()
    }

    fn all(&self) -> Vec<Arc<MonitoredResource>> {
        self.by_resource.read().values().cloned().collect()
    }

    /// A custom kind that has not synced yet and so may have unknown dependents. Built-in kinds are awaited at startup.
    fn find_unsynced(&self) -> Option<Arc<MonitoredResource>> {
        self.by_resource
            .read()
            .values()
            .find(|kind| !kind.cache.has_synced())
            .cloned()
    }

    /// Finds a custom kind regardless of version, since an owner reference may use any.
    fn find_custom(&self, group: &str, kind: &str) -> Option<Arc<MonitoredResource>> {
        let kinds = self.by_resource.read();
        kinds
            .values()
            .find(|k| k.info.is_custom() && k.info.group == group && k.info.kind == kind)
            .cloned()
    }
}

pub(crate) fn start(setup: &mut ControllerSetup, workers: usize) {
    let queue: Queue<ObjectId> = setup.queue("garbage_collector");
    let client = setup.client.clone();
    let shutdown = setup.shutdown.clone();
    let events = setup.events("garbage-collector-controller");
    let watched = MonitorManager {
        client,
        queue: queue.clone(),
        kinds: Arc::default(),
        shutdown: shutdown.clone(),
    };
    let follower = watched.clone();
    setup
        .informers
        .definitions
        .on_event(move |event| follower.handle_crd_event(event));
    setup.task(move |_| async move {
        let kinds = watched.kinds.clone();
        watched.watch_built_in();
        // Do not wait for custom kinds: one with a failing conversion would block all collection.
        let mut all = kinds.all();
        all.retain(|kind| !kind.info.is_custom());
        let synced = join_all(all.iter().map(|kind| kind.cache.synced()));
        if shutdown.run_until(synced).await.is_none() {
            return;
        }
        kinds.complete.store(true, Ordering::Release);
        // Enqueue everything that the handlers could not resolve before the caches synced.
        for kind in kinds.all() {
            kind.cache
                .list()
                .iter()
                .filter(|object| needs_processing(&object.metadata))
                .for_each(|object| queue.add(object_id(&kind.info, &object.metadata)));
        }
        let collector = Arc::new(GarbageCollector {
            queue: queue.clone(),
            kinds,
            events,
        });
        daemon::tasks::spawn_critical(
            "garbage collection for aggregated APIs",
            collector
                .clone()
                .collect_aggregated(watched.client.clone(), shutdown.clone()),
        );
        let reconcile = move |object_id| {
            let collector = collector.clone();
            async move { collector.reconcile(object_id).await }
        };
        controller::run("garbage_collector", queue, workers, reconcile, shutdown.token()).await;
    });
}

#[derive(Clone)]
struct MonitorManager {
    client: Client,
    queue: Queue<ObjectId>,
    kinds: Arc<MonitoredResources>,
    shutdown: Shutdown,
}

impl MonitorManager {
    fn watch_built_in(&self) {
        let collectable = |info: &&ResourceInfo| {
            let verbs = ["list", "watch", "delete"].iter().all(|verb| info.verbs.contains(verb));
            // Events have neither owners nor dependents.
            verbs && info.version == info.storage_version && info.resource != "events"
        };
        for info in api::resources::all().iter().filter(collectable) {
            self.watch(info.clone());
        }
    }

    /// Handles a CRD event.
    fn handle_crd_event(&self, event: &Event<CustomResourceDefinition>) {
        let definition = event.object();
        let now = resource(definition).filter(|_| !matches!(event, Event::Deleted(_)));
        let group = &definition.spec.group;
        let plural = &definition.spec.names.plural;
        let before = self.kinds.get(group, plural);
        match (&before, &now) {
            (Some(before), Some(now)) if before.info.version == now.version && before.info.kind == now.kind => return,
            (Some(before), _) => {
                before.stop.request();
                let key = (before.info.group.clone(), before.info.resource.clone());
                self.kinds.by_resource.write().remove(&key);
                // A CRD that temporarily serves no version still has its objects.
                if matches!(event, Event::Deleted(_)) {
                    self.mark_all_deleted(before);
                }
            }
            (None, _) => {}
        }
        if let Some(now) = now {
            self.watch(now);
        }
    }

    /// A CRD's objects are deleted before it, but their events may arrive later, or never once the watch has ended.
    fn mark_all_deleted(&self, kind: &MonitoredResource) {
        for object in kind.cache.list() {
            let uid = object.metadata.uid.as_deref().unwrap_or("");
            self.kinds.absent.lock().record_deleted(uid);
            for dependent in dependents(&self.kinds, uid) {
                self.queue.add(dependent.id);
            }
        }
    }

    fn watch(&self, info: ResourceInfo) {
        let resource = GroupVersionResource::new(&*info.group, &*info.version, &*info.resource);
        let dynamic = self.client.dynamic(&resource);
        let queue = self.queue.clone();
        let kinds = self.kinds.clone();
        let of = info.clone();
        let informer = Informer::partial(&dynamic, &ListParams::default())
            .transform(strip_labels_and_annotations)
            .index(OWNER, |object: &PartialObject| {
                owners(&object.metadata).map(|owner| owner.uid.clone()).collect()
            })
            .on_event(move |event| handle_event(&of, event, &kinds, &queue));
        let stop = self.shutdown.child();
        let cache = informer.start(&stop);
        let kind = MonitoredResource {
            info,
            dynamic,
            cache,
            stop,
        };
        let key = (kind.info.group.clone(), kind.info.resource.clone());
        self.kinds.by_resource.write().insert(key, Arc::new(kind));
    }
}

/// Drops labels and annotations, which the collector does not need.
fn strip_labels_and_annotations(mut object: PartialObject) -> PartialObject {
    object.metadata.annotations = None;
    object.metadata.labels = None;
    object
}

fn owners(meta: &ObjectMeta) -> impl Iterator<Item = &OwnerReference> {
    meta.owner_references.iter().flatten()
}

fn needs_processing(meta: &ObjectMeta) -> bool {
    match meta.deletion_timestamp {
        Some(_) => has_finalizer(meta, FOREGROUND) || has_finalizer(meta, ORPHAN),
        None => owners(meta).next().is_some(),
    }
}

fn object_id(info: &ResourceInfo, meta: &ObjectMeta) -> ObjectId {
    let key = ObjectKey::new(
        meta.namespace.clone().unwrap_or_default(),
        meta.name.clone().unwrap_or_default(),
    );
    ObjectId {
        group: info.group.clone(),
        resource: info.resource.clone(),
        key,
    }
}

/// Whether the owner's kind is namespaced, and the owner's ID; `None` for an unknown kind.
fn owner_id(kinds: &MonitoredResources, owner: &OwnerReference, namespace: &str) -> Option<(bool, ObjectId)> {
    let (group, version) = owner.api_version.split_once('/').unwrap_or(("", &owner.api_version));
    let (namespaced, group, resource) = match api::resources::find_kind(group, version, &owner.kind) {
        Some(info) => (info.namespaced, info.group.clone(), info.resource.clone()),
        None => {
            let kind = kinds.find_custom(group, &owner.kind)?;
            (
                kind.info.namespaced,
                kind.info.group.clone(),
                kind.info.resource.clone(),
            )
        }
    };
    let namespace = if namespaced { namespace } else { "" };
    let key = ObjectKey::new(namespace, &*owner.name);
    Some((namespaced, ObjectId { group, resource, key }))
}

fn handle_event(
    info: &ResourceInfo,
    event: &Event<PartialObject>,
    kinds: &MonitoredResources,
    queue: &Queue<ObjectId>,
) {
    let meta = &event.object().metadata;
    let uid = meta.uid.as_deref().unwrap_or("");
    let gone = matches!(event, Event::Deleted(_));
    if !gone && needs_processing(meta) {
        queue.add(object_id(info, meta));
    }
    if gone {
        if info.is_custom() {
            // Its CRD may be deleted next, after which it cannot be looked up.
            kinds.absent.lock().record_deleted(uid);
        }
        dependents(kinds, uid)
            .into_iter()
            .for_each(|dependent| queue.add(dependent.id));
    }
    // An owner may no longer be blocked by this object.
    let before = event.previous().map(|object| &object.metadata);
    if gone || before.is_some_and(|before| before.owner_references != meta.owner_references) {
        let namespace = meta.namespace.as_deref().unwrap_or("");
        let waited = before
            .into_iter()
            .flat_map(owners)
            .filter_map(|owner| owner_id(kinds, owner, namespace));
        waited.for_each(|(_, object_id)| queue.add(object_id));
    }
}

/// Empty until all caches have synced.
fn dependents(kinds: &MonitoredResources, uid: &str) -> Vec<Dependent<ObjectId>> {
    let mut found = Vec::new();
    if !kinds.complete.load(Ordering::Acquire) {
        return found;
    }
    for kind in kinds.all() {
        for object in kind.cache.by_index(OWNER, uid) {
            let blocks =
                owners(&object.metadata).any(|owner| owner.uid == uid && owner.block_owner_deletion == Some(true));
            found.push(Dependent {
                id: object_id(&kind.info, &object.metadata),
                blocks,
                waiting: is_deleting_dependents(&object.metadata),
            });
        }
    }
    found
}

struct GarbageCollector {
    queue: Queue<ObjectId>,
    kinds: Arc<MonitoredResources>,
    events: EventRecorder,
}

impl GarbageCollector {
    fn kind(&self, object_id: &ObjectId) -> Option<Arc<MonitoredResource>> {
        self.kinds.get(&object_id.group, &object_id.resource)
    }

    async fn reconcile(&self, object_id: ObjectId) -> Result<Action, Error> {
        let Some(kind) = self.kind(&object_id) else {
            return Ok(Action::Done);
        };
        let Some(object) = kind
            .cache
            .get(&object_id.key)
            .filter(|object| needs_processing(&object.metadata))
        else {
            return Ok(Action::Done);
        };
        let meta = &object.metadata;
        if meta.deletion_timestamp.is_some()
            && has_finalizer(meta, ORPHAN)
            && let Some(unlisted) = self.kinds.find_unsynced()
        {
            // Unlisted dependents would be collected once the owner is gone.
            let resource = format!("{}.{}", unlisted.info.resource, unlisted.info.group);
            let text = format!("Cannot orphan dependents until {resource} can be listed");
            self.record_warning(&kind.info, meta, "OrphaningWaits", text);
            return Ok(Action::RequeueAfter(ORPHAN_RETRY_INTERVAL));
        }
        let mut states = Vec::new();
        if meta.deletion_timestamp.is_none() {
            for owner in owners(meta) {
                let state = self.owner_state(owner, &object_id.key.namespace).await?;
                if state == OwnerState::Foreign {
                    let text = format!(
                        "ownerRef [{}/{}, name: {}, uid: {}] does not exist in namespace \"\"",
                        owner.api_version, owner.kind, owner.name, owner.uid
                    );
                    self.record_warning(&kind.info, meta, "OwnerRefInvalidNamespace", text);
                }
                states.push((owner.clone(), state));
            }
        }
        let dependents = dependents(&self.kinds, meta.uid.as_deref().unwrap_or(""));
        for change in plan(meta, &states, &dependents) {
            self.apply(&kind, &object_id, meta, change).await?;
        }
        Ok(Action::Done)
    }

    /// Periodically lists the objects of aggregated API servers, which gRPC cannot watch. They are treated only as
    /// dependents, never as owners.
    async fn collect_aggregated(self: Arc<Self>, client: Client, shutdown: Shutdown) {
        let discovery = AggregatedDiscovery::default();
        while shutdown
            .run_until(tokio::time::sleep(AGGREGATED_SCAN_INTERVAL))
            .await
            .is_some()
        {
            let Ok((resources, _)) = discovery.discover(&client).await else {
                continue;
            };
            for resource in resources {
                // A failed list is retried in the next round.
                for object in resource.list(&client, "").await.unwrap_or_default() {
                    match AssertUnwindSafe(self.collect_one(&client, &resource, &object))
                        .catch_unwind()
                        .await
                    {
                        Ok(Ok(())) => {}
                        Ok(Err(error)) => tracing::debug!(%resource, name = object.name, %error, "not collected yet"),
                        Err(_) => tracing::error!(%resource, name = object.name, "garbage collection panicked"),
                    }
                }
            }
        }
    }

    async fn collect_one(
        &self,
        client: &Client,
        resource: &AggregatedResource,
        object: &ObjectMeta,
    ) -> Result<(), Error> {
        if object.deletion_timestamp.is_some() || owners(object).next().is_none() {
            return Ok(());
        }
        let mut states = Vec::new();
        for owner in owners(object) {
            let state = self
                .owner_state(owner, object.namespace.as_deref().unwrap_or_default())
                .await?;
            states.push((owner.clone(), state));
        }
        let is_garbage = plan::<ObjectId>(object, &states, &[])
            .iter()
            .any(|change| matches!(change, OwnerChange::Delete(_)));
        match is_garbage.then(|| resource.delete(client, object)) {
            Some(deletion) => match deletion.await {
                Err(error) if !error.is_not_found() => Err(Error::client(format!("collect {resource}"))(error)),
                _ => Ok(()),
            },
            None => Ok(()),
        }
    }

    fn record_warning(&self, info: &ResourceInfo, meta: &ObjectMeta, reason: &str, text: String) {
        let about = ObjectReference {
            api_version: Some(info.api_version()),
            kind: Some(info.kind.to_string()),
            namespace: meta.namespace.clone(),
            name: meta.name.clone(),
            uid: meta.uid.clone(),
            ..Default::default()
        };
        self.events.event_about(about, EventType::Warning, reason, text);
    }

    async fn owner_state(&self, owner: &OwnerReference, namespace: &str) -> Result<OwnerState, Error> {
        let resolved = owner_id(&self.kinds, owner, namespace);
        let resolved =
            resolved.and_then(|(namespaced, object_id)| Some((namespaced, self.kind(&object_id)?, object_id)));
        let Some((namespaced, kind, object_id)) = resolved else {
            return Ok(match self.kinds.absent.lock().was_deleted(&owner.uid) {
                true => OwnerState::Absent,
                // An unknown kind cannot be looked up.
                false => OwnerState::Solid,
            });
        };
        if namespaced && namespace.is_empty() {
            return Ok(OwnerState::Foreign);
        }
        let is_it = |object: &PartialObject| object.metadata.uid.as_deref() == Some(&*owner.uid);
        let of = |object: &PartialObject| {
            if is_deleting_dependents(&object.metadata) {
                OwnerState::Waiting
            } else {
                OwnerState::Solid
            }
        };
        if let Some(cached) = kind.cache.get(&object_id.key).filter(|object| is_it(object)) {
            return Ok(of(&cached));
        }
        if self
            .kinds
            .absent
            .lock()
            .was_not_found(&owner.uid, &object_id, Instant::now(), ABSENT_OWNER_TTL)
        {
            return Ok(OwnerState::Absent);
        }
        match kind.dynamic.get(&object_id.key.namespace, &object_id.key.name).await {
            Ok(found) if is_it(&found) => return Ok(of(&found)),
            Ok(_) => {}
            Err(error) if error.is_object_not_found() => {}
            Err(error) => return Err(Error::client(format!("look for owner {object_id}"))(error)),
        }
        self.kinds
            .absent
            .lock()
            .record_not_found(&owner.uid, object_id, Instant::now(), ABSENT_OWNER_TTL);
        Ok(OwnerState::Absent)
    }

    async fn apply(
        &self,
        kind: &MonitoredResource,
        object_id: &ObjectId,
        meta: &ObjectMeta,
        change: OwnerChange<ObjectId>,
    ) -> Result<(), Error> {
        let uid = meta.uid.as_deref().unwrap_or("");
        match change {
            OwnerChange::Delete(policy) => {
                let how = DeleteParams {
                    propagation: Some(match policy {
                        DeletionPolicy::Background => Propagation::Background,
                        DeletionPolicy::Foreground => Propagation::Foreground,
                        DeletionPolicy::Orphan => Propagation::Orphan,
                    }),
                    uid: uid.to_owned(),
                    // A new owner may be added concurrently.
                    resource_version: meta.resource_version.clone().unwrap_or_default(),
                    grace_period_seconds: None,
                };
                tracing::debug!(object = %object_id, ?policy, "collecting");
                ignore_not_found(
                    kind.dynamic
                        .delete(&object_id.key.namespace, &object_id.key.name, &how)
                        .await,
                    "collect",
                    object_id,
                )
            }
            OwnerChange::DropOwners(uids) => {
                let kept = |owner: &&OwnerReference| !uids.contains(&owner.uid);
                let rest = owners(meta).filter(kept).cloned().collect();
                self.set_owners(kind, object_id, meta, rest).await
            }
            OwnerChange::Unblock => {
                let freed = owners(meta).cloned().map(|owner| OwnerReference {
                    block_owner_deletion: Some(false),
                    ..owner
                });
                self.set_owners(kind, object_id, meta, freed.collect()).await
            }
            OwnerChange::Release(dependent) => {
                let Some(its) = self.kind(&dependent) else {
                    return Ok(());
                };
                let Some(object) = its.cache.get(&dependent.key) else {
                    return Ok(());
                };
                let rest = owners(&object.metadata)
                    .filter(|owner| owner.uid != uid)
                    .cloned()
                    .collect();
                self.set_owners(&its, &dependent, &object.metadata, rest).await
            }
            OwnerChange::RemoveFinalizer(name) => {
                let rest: Vec<&String> = meta
                    .finalizers
                    .iter()
                    .flatten()
                    .filter(|finalizer| *finalizer != name)
                    .collect();
                let patch =
                    Patch::Merge(json!({"metadata": {"resourceVersion": meta.resource_version, "finalizers": rest}}));
                let patched = kind
                    .dynamic
                    .patch(&object_id.key.namespace, &object_id.key.name, &patch)
                    .await;
                ignore_not_found(patched.map(drop), "remove a finalizer of", object_id)
            }
            OwnerChange::Enqueue(dependent) => {
                self.queue.add(dependent);
                Ok(())
            }
        }
    }

    /// Sets an object's owners unless it has changed, in which case its event requeues it.
    async fn set_owners(
        &self,
        kind: &MonitoredResource,
        object_id: &ObjectId,
        meta: &ObjectMeta,
        owners: Vec<OwnerReference>,
    ) -> Result<(), Error> {
        let owners = serde_json::to_value(owners).unwrap_or_default();
        let patch =
            json!({"metadata": {"uid": meta.uid, "resourceVersion": meta.resource_version, "ownerReferences": owners}});
        let patched = kind
            .dynamic
            .patch(&object_id.key.namespace, &object_id.key.name, &Patch::Merge(patch))
            .await;
        ignore_not_found(patched.map(drop), "change the owners of", object_id)
    }
}

fn ignore_not_found(outcome: client::Result<()>, verb: &str, object_id: &ObjectId) -> Result<(), Error> {
    match outcome {
        Err(error) if error.is_not_found() => Ok(()),
        outcome => outcome.map_err(Error::client(format!("{verb} {object_id}"))),
    }
}
