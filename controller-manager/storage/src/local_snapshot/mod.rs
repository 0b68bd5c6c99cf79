//! VolumeSnapshots of the built-in provisioner's volumes, once their CRDs are installed.
//!
//! Upstream's snapshot controller creates contents only for CSI volumes, so this controller does its work as well as a
//! driver's. The two can run together: they agree on names and statuses, and other drivers' objects are left alone.

mod objects;
mod plan;

use std::sync::Arc;
use std::time::Duration;

use api::core::v1::{ObjectReference, PersistentVolume, PersistentVolumeClaim};
use api::{GroupVersionResource, Object, ObjectKey};
use client::{Client, CustomObject, DeleteParams, DynamicApi, EventRecorder, EventType, Informer, ListParams, Patch};
use controller::{Action, Error, Queue};
use jiff::Timestamp;
use keelson_api::names::LOCAL_PROVISIONER;
use serde_json::{Value, json};
use tokio::sync::Notify;

use self::objects::{API_VERSION, CLASSES, CONTENTS, GROUP, SNAPSHOTS, get};
use self::objects::{
    ClassList, Content, ContentSpec, ContentStatus, Metadata, Resource, Snapshot, SnapshotSpec, SnapshotStatus,
};
use self::plan::{ContentState, SnapshotAction, SnapshotState};
use super::persistent_volume::bound_volume;
use super::persistent_volume::copy::{self, DataSource};
use kube_controller_manager_shared::custom_resources;
use kube_controller_manager_shared::indexes::node_of;
use kube_controller_manager_shared::setup::{Caches, ControllerSetup, NAMESPACE, SharedInformer};

const COMPONENT: &str = "local-snapshot-controller";
const RETRY_INTERVAL: Duration = Duration::from_secs(15);
/// The index of snapshots by their PVC, and of contents by their volume.
const SOURCE: &str = "source";

pub fn start(setup: &mut ControllerSetup) {
    // A key with a namespace is a snapshot, and one without is a content.
    let queue = setup.queue::<ObjectKey>("local_snapshots");
    watch(setup, &queue);
    let (client, events, waking) = (setup.client.clone(), setup.events(COMPONENT), queue.clone());
    // One worker, so that two snapshots cannot pass the same quota check.
    setup.run("local_snapshots", queue, 1, move |caches| {
        let controller = Arc::new(SnapshotController {
            client,
            events,
            caches,
            queue: waking,
        });
        move |key: ObjectKey| {
            let controller = controller.clone();
            async move {
                match key.namespace.is_empty() {
                    true => controller.reconcile_content(&key.name).await,
                    false => controller.reconcile_snapshot(&key).await,
                }
            }
        }
    });
}

fn watch(setup: &mut ControllerSetup, queue: &Queue<ObjectKey>) {
    let all = ListParams::default();
    let snapshots =
        Informer::<CustomObject<SnapshotSpec, SnapshotStatus>>::custom(&setup.client, &versioned(SNAPSHOTS), &all);
    let mut snapshots = SharedInformer::from(snapshots.index(SOURCE, |it| {
        vec![ObjectKey::new(it.key().namespace, &*it.spec.source.persistent_volume_claim_name).to_string()]
    }));
    let contents =
        Informer::<CustomObject<ContentSpec, ContentStatus>>::custom(&setup.client, &versioned(CONTENTS), &all);
    let mut contents = SharedInformer::from(contents.index(SOURCE, |it| {
        vec![it.spec.source.snapshot_handle.clone().unwrap_or_default()]
    }));
    let waking = queue.clone();
    snapshots.on_event(move |event| {
        waking.add(event.object().key());
        if let Some(content) = event.object().status.bound_volume_snapshot_content_name.as_deref() {
            waking.add(ObjectKey::new("", content));
        }
    });
    let waking = queue.clone();
    contents.on_event(move |event| {
        if event.object().spec.driver == LOCAL_PROVISIONER {
            waking.add(event.object().key());
            waking.add(event.object().spec.volume_snapshot_ref.key());
        }
    });
    let (waking, cache) = (queue.clone(), snapshots.lazy_cache());
    let wake_snapshots_of = move |claim: ObjectKey| {
        let all = cache.by_index(SOURCE, &claim.to_string());
        all.iter()
            .filter(|it| it.status.ready_to_use != Some(true))
            .for_each(|it| waking.add(it.key()));
    };
    let (waking, wake) = (queue.clone(), wake_snapshots_of.clone());
    setup.informers.persistent_volume_claims.on_event(move |event| {
        wake(event.object().key());
        if let Some(DataSource::Snapshot(name)) = DataSource::of(event.object()) {
            waking.add(ObjectKey::new(event.object().namespace(), name));
        }
    });
    let (waking, cache) = (queue.clone(), contents.lazy_cache());
    setup.informers.persistent_volumes.on_event(move |event| {
        if let Some(content) = copy::content_of(event.object()) {
            waking.add(ObjectKey::new("", content));
            cache
                .by_index(SOURCE, event.object().name())
                .iter()
                .for_each(|it| waking.add(it.key()));
        } else if let Some(claim) = copy::claim_ref(event.object()).cloned() {
            wake_snapshots_of(ObjectKey::new(
                claim.namespace.unwrap_or_default(),
                claim.name.unwrap_or_default(),
            ));
        }
    });
    let (changed, shutdown) = (Arc::new(Notify::new()), setup.shutdown.clone());
    let notify = changed.clone();
    setup.informers.definitions.on_event(move |_| notify.notify_one());
    // Without the CRDs, the informers would poll forever.
    setup.task(move |caches| async move {
        let is_served = |resource| {
            let definition = caches
                .definitions
                .get(&ObjectKey::new("", format!("{resource}.{GROUP}")));
            definition.is_some_and(|it| custom_resources::resource(&it).is_some())
        };
        while ![SNAPSHOTS, CONTENTS, CLASSES].into_iter().all(is_served) {
            if shutdown.run_until(changed.notified()).await.is_none() {
                return;
            }
        }
        snapshots.start(&shutdown);
        contents.start(&shutdown);
    });
}

fn versioned(resource: &str) -> GroupVersionResource {
    GroupVersionResource::new(GROUP, "v1", resource)
}

/// The name of the PersistentVolume with a snapshot's data, if it is a local snapshot.
pub(crate) async fn volume_of(client: &Client, namespace: &str, name: &str) -> Result<Option<String>, Error> {
    let Some(snapshot) = get::<Snapshot>(client, SNAPSHOTS, namespace, name).await? else {
        return Ok(None);
    };
    let content = get::<Content>(client, CONTENTS, "", &objects::content_name(&snapshot)).await?;
    let content = content.filter(|it| objects::is_local(it) && objects::is_reserved_for(it, &snapshot));
    Ok(content.as_ref().map(objects::volume_name))
}

struct SnapshotController {
    client: Client,
    events: EventRecorder,
    caches: Caches,
    queue: Queue<ObjectKey>,
}

impl SnapshotController {
    async fn reconcile_snapshot(&self, key: &ObjectKey) -> Result<Action, Error> {
        let Some(snapshot) = get::<Snapshot>(&self.client, SNAPSHOTS, &key.namespace, &key.name).await? else {
            return Ok(Action::Done);
        };
        let content = get::<Content>(&self.client, CONTENTS, "", &objects::content_name(&snapshot)).await?;
        let classes: ClassList = match content {
            Some(_) => ClassList::default(),
            None => self
                .client
                .read(&objects::path(CLASSES, "", ""), &[])
                .await
                .map_err(Error::client("list VolumeSnapshotClasses"))?,
        };
        let claims = &self.caches.persistent_volume_claims;
        let claim = ObjectKey::new(&*key.namespace, &*snapshot.spec.source.persistent_volume_claim_name);
        let source = bound_volume(claims, &self.caches.persistent_volumes, &claim);
        let is_restoring = |claim: &Arc<PersistentVolumeClaim>| {
            let phase = claim.status.as_ref().and_then(|status| status.phase.as_deref());
            phase == Some("Pending") && DataSource::of(claim) == Some(DataSource::Snapshot(&key.name))
        };
        let state = SnapshotState {
            snapshot: &snapshot,
            content: content.as_ref(),
            source: source.as_deref(),
            classes: &classes.items,
            is_restoring: claims.by_index(NAMESPACE, &key.namespace).iter().any(is_restoring),
        };
        let action = plan::snapshot(state, Timestamp::now());
        let content = content.map(|content| content.metadata).unwrap_or_default();
        let applied = self.apply(action, SNAPSHOTS, &snapshot, &content).await;
        applied.map_err(Error::client(format!("update VolumeSnapshot {key}")))
    }

    async fn reconcile_content(&self, name: &str) -> Result<Action, Error> {
        let Some(content) = get::<Content>(&self.client, CONTENTS, "", name)
            .await?
            .filter(objects::is_local)
        else {
            return Ok(Action::Done);
        };
        let failed = || Error::client(format!("update VolumeSnapshotContent {name}"));
        let owner = content.spec.volume_snapshot_ref.key();
        let snapshot = get::<Snapshot>(&self.client, SNAPSHOTS, &owner.namespace, &owner.name).await?;
        let api = self.client.api::<PersistentVolume>();
        let volume = match api.get("", &objects::volume_name(&content)).await {
            Err(error) if error.is_not_found() => None,
            found => Some(found.map_err(failed())?),
        };
        let quotas = self.caches.resource_quotas.by_index(NAMESPACE, &owner.namespace);
        let of_namespace = ListParams::default().labels(&format!("{}={}", copy::NAMESPACE_LABEL, owner.namespace));
        let copies = match volume.is_none() && !quotas.is_empty() {
            true => api.list(&of_namespace).await.map_err(failed())?.items,
            false => Vec::new(),
        };
        let source = self
            .caches
            .persistent_volumes
            .get(&ObjectKey::new("", &*content.spec.source.volume_handle));
        let node = source
            .as_ref()
            .and_then(|it| self.caches.nodes.get(&ObjectKey::new("", node_of(it)?)));
        let state = ContentState {
            content: &content,
            snapshot: snapshot.as_ref(),
            volume: volume.as_ref(),
            source: source.as_deref(),
            node: node.as_deref(),
            quotas: &quotas,
            copies: &copies,
        };
        let action = plan::content(state, Timestamp::now());
        self.apply(action, CONTENTS, &content, &content.metadata)
            .await
            .map_err(failed())
    }

    fn api(&self, resource: &str) -> DynamicApi {
        self.client.dynamic(&versioned(resource))
    }

    /// The event of each write leads to the next step.
    async fn apply<S, T>(
        &self,
        action: SnapshotAction,
        resource: &str,
        object: &Resource<S, T>,
        content: &Metadata,
    ) -> client::Result<Action> {
        let metadata = &object.metadata;
        let key = ObjectKey::new(&*metadata.namespace, &*metadata.name);
        let unchanged = |metadata: &Metadata, mut patch: Value| {
            patch["metadata"]["resourceVersion"] = metadata.resource_version.as_str().into();
            patch
        };
        match action {
            SnapshotAction::Nothing => {}
            SnapshotAction::Patch(patch) => {
                self.api(resource)
                    .patch(&key.namespace, &key.name, &Patch::Merge(unchanged(metadata, patch)))
                    .await?;
            }
            SnapshotAction::Status(status) => {
                let mut path = objects::path(resource, &key.namespace, &key.name);
                path.subresource = "status";
                self.client
                    .merge(&path, &unchanged(metadata, json!({"status": status})))
                    .await?;
            }
            SnapshotAction::Wait(message) => {
                let about = ObjectReference {
                    api_version: Some(API_VERSION.into()),
                    kind: Some(object.kind.clone()),
                    namespace: Some(metadata.namespace.clone()),
                    name: Some(metadata.name.clone()),
                    uid: Some(metadata.uid.clone()),
                    ..Default::default()
                };
                self.events
                    .event_about(about, EventType::Warning, "SnapshotPending", message);
                return Ok(Action::RequeueAfter(RETRY_INTERVAL));
            }
            SnapshotAction::Create(resource, name, value) => {
                let patch = Patch::Apply {
                    value,
                    manager: COMPONENT.into(),
                    force: false,
                };
                self.api(resource).patch("", &name, &patch).await?;
                // Classes are not watched.
                self.queue.add(key);
            }
            SnapshotAction::BindContent => {
                let patch = json!({"spec": {"volumeSnapshotRef": {"uid": metadata.uid}}});
                self.api(CONTENTS)
                    .patch("", &content.name, &Patch::Merge(unchanged(content, patch)))
                    .await?;
            }
            SnapshotAction::DeleteContent => {
                let params = DeleteParams {
                    resource_version: content.resource_version.as_str().into(),
                    ..Default::default()
                };
                self.api(CONTENTS).delete("", &content.name, &params).await?;
            }
            SnapshotAction::WriteVolume(volume) => {
                let api = self.client.api::<PersistentVolume>();
                match volume.uid() {
                    "" => api.create(&volume).await?,
                    _ => api.update(&volume).await?,
                };
            }
        }
        Ok(Action::Done)
    }
}
