//! Carries out the objects of `keelson.dev` that act on a local volume.
//!
//! Each becomes a request on the PersistentVolume, where the kubelet sees it, and its status follows the kubelet's
//! reports. A request has an ID that derives from the object, so a restarted controller recognizes its own. The objects
//! have no finalizer, because a release without this controller would never remove it.
//!
//! The request is an annotation because kubelets of every release read those. Permission to overwrite a volume expires,
//! because Git and restored clusters repeat old objects.

mod backup;
mod moves;
mod restore;
#[cfg(test)]
pub(crate) mod testing;

use std::sync::Arc;
use std::time::Duration;

use api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use api::{Object as _, ObjectKey};
use client::{Cache, Client, DeleteParams, EventRecorder, EventType, ListParams, TypedObject};
use controller::{Action, Error};
use jiff::Timestamp;
use keelson_api::volume_operation::{Progress, State, Summary, VolumeOperation, WRITE_REFUSED};
use keelson_api::within_int64;

use crate::persistent_volume::copy;
use kube_controller_manager_shared::cached_pod::CachedPod;
use kube_controller_manager_shared::setup::{Caches, ControllerSetup, SharedInformer};

/// These objects are rare, so their nodes and pods are polled instead of watched.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The index of requests by their claim.
const CLAIM: &str = "claim";
const GROUP: &str = "group";
const REQUEST_ID_LENGTH: usize = 16;

pub(crate) trait Operation: VolumeOperation {
    /// Gathers what the kind's pure plan needs, and calls it. `related` are the kind's objects for the same claim
    /// or group.
    fn plan(
        object: &TypedObject<Self>,
        related: &[Arc<TypedObject<Self>>],
        caches: &Caches,
        client: &Client,
    ) -> impl Future<Output = client::Result<Plan<Self::Status>>> + Send;

    /// The PersistentVolumes that have the request, or will.
    fn volume_names(status: &Self::Status) -> Vec<&str>;
}

#[derive(Debug)]
pub(crate) struct Plan<S> {
    /// Applied in order, before the status is written.
    changes: Vec<Change>,
    state: State,
    /// Its summary is set from `state`.
    status: S,
}

#[derive(Debug, PartialEq)]
enum Change {
    /// Fails if the volume has changed since it was read.
    UpdateVolume(Box<PersistentVolume>),
    CreateVolume(Box<PersistentVolume>),
    CreateClaim(Box<PersistentVolumeClaim>),
    DeletePod {
        pod: Arc<CachedPod>,
        is_forced: bool,
    },
}

pub(crate) fn start<K: Operation>(setup: &mut ControllerSetup, name: &'static str, component: &str) {
    let queue = setup.queue::<ObjectKey>(name);
    let informer = setup.client.custom::<K>().informer(&ListParams::default());
    let informer = informer
        .index(CLAIM, |object| {
            Vec::from_iter(object.spec.is_request().then(|| claim_key(object).to_string()))
        })
        .index(GROUP, |object| Vec::from_iter(group_key(object)));
    let mut objects = SharedInformer::from(informer);
    let waking = queue.clone();
    objects.on_event(move |event| waking.add_urgent(event.object().key()));
    let waking = queue.clone();
    let cache = objects.lazy_cache();
    setup.informers.persistent_volumes.on_event(move |event| {
        let Some(claim) = copy::claim_ref(event.object()).cloned() else {
            return;
        };
        let claim = ObjectKey::new(claim.namespace.unwrap_or_default(), claim.name.unwrap_or_default());
        for object in cache.by_index(CLAIM, &claim.to_string()) {
            if !K::summary(&object.status).has_ended() {
                waking.add_urgent(object.key());
            }
        }
    });
    let client = setup.client.clone();
    let events = setup.events(component);
    let shutdown = setup.shutdown.clone();
    setup.task(move |caches| async move {
        let objects = objects.start(&shutdown);
        if shutdown.run_until(objects.synced()).await.is_none() {
            return;
        }
        let controller = Arc::new(OperationController::<K> {
            client,
            events,
            caches,
            objects,
        });
        let reconcile = move |key: ObjectKey| {
            let controller = controller.clone();
            async move { controller.reconcile(&key).await }
        };
        // One worker, so that two objects cannot both find a volume free.
        controller::run(name, queue, 1, reconcile, shutdown.token()).await;
    });
}

fn claim_key<K: VolumeOperation>(object: &TypedObject<K>) -> ObjectKey {
    ObjectKey::new(object.key().namespace, object.spec.claim_name())
}

fn group_key<K: VolumeOperation>(object: &TypedObject<K>) -> Option<String> {
    Some(format!("{}/{}", object.key().namespace, object.spec.group_name()?))
}

fn request_id<K: VolumeOperation>(object: &TypedObject<K>) -> String {
    let uid = object.metadata.uid.as_deref().unwrap_or_default();
    let digits = uid.chars().filter(char::is_ascii_hexdigit);
    digits.take(REQUEST_ID_LENGTH).collect()
}

fn creation_time<K: VolumeOperation>(object: &TypedObject<K>) -> Timestamp {
    let created = object.metadata.creation_timestamp.as_ref();
    created.map_or(Timestamp::UNIX_EPOCH, |time| time.0)
}

fn reported_progress(progress: Option<local_volumes::Progress>) -> Option<Progress> {
    progress.map(|progress| Progress {
        bytes_done: within_int64(progress.done_bytes),
        total_bytes: within_int64(progress.total_bytes),
    })
}

struct OperationController<K: Operation> {
    client: Client,
    events: EventRecorder,
    caches: Caches,
    objects: Cache<TypedObject<K>>,
}

impl<K: Operation> OperationController<K> {
    async fn reconcile(&self, key: &ObjectKey) -> Result<Action, Error> {
        let Some(object) = self.objects.get(key).filter(|object| object.spec.is_request()) else {
            return Ok(Action::Done);
        };
        if let Some(fault) = &object.fault {
            return Err(Error::Object(format!("cannot read the {} {key}: {fault}", K::KIND)));
        }
        let outcome = if K::summary(&object.status).has_ended() {
            self.expire(&object).await
        } else {
            let advanced = self.advance(&object).await;
            advanced.map(|()| Action::RequeueAfter(POLL_INTERVAL))
        };
        outcome.map_err(Error::client(format!("carry out the {} {key}", K::KIND)))
    }

    async fn advance(&self, object: &TypedObject<K>) -> client::Result<()> {
        let versions = self.cached_versions(object);
        let mut related = self.objects.by_index(CLAIM, &claim_key(object).to_string());
        if let Some(group) = group_key(object) {
            let members = self.objects.by_index(GROUP, &group).into_iter();
            related.extend(members.filter(|member| member.spec.claim_name() != object.spec.claim_name()));
        }
        let plan = K::plan(object, &related, &self.caches, &self.client).await?;
        let is_decisive = !plan.changes.is_empty() || plan.state.is_final();
        if is_decisive && !self.is_current(object, versions).await? {
            return Ok(());
        }
        for change in plan.changes {
            if let Err(error) = self.apply(change).await {
                if error.is_forbidden() || error.is_invalid() {
                    let state = State::Blocked(WRITE_REFUSED, error.to_string());
                    self.report(object, object.status.clone(), &state).await?;
                }
                return Err(error);
            }
        }
        self.report(object, plan.status, &plan.state).await
    }

    /// The resource version of each of the object's volumes, if it exists.
    fn cached_versions(&self, object: &TypedObject<K>) -> Vec<(String, Option<String>)> {
        let version = |name: &str| {
            let volume = self.caches.persistent_volumes.get(&ObjectKey::new("", name));
            (name.to_owned(), volume.map(|it| it.resource_version().to_owned()))
        };
        K::volume_names(&object.status).into_iter().map(version).collect()
    }

    /// A cache that lacks this controller's last write would repeat a request, or end an object whose request runs.
    async fn is_current(
        &self,
        object: &TypedObject<K>,
        versions: Vec<(String, Option<String>)>,
    ) -> client::Result<bool> {
        for (name, cached) in versions {
            let stored = match self.client.api::<PersistentVolume>().get("", &name).await {
                Err(error) if error.is_not_found() => None,
                volume => Some(volume?.resource_version().to_owned()),
            };
            if stored != cached {
                return Ok(false);
            }
        }
        let key = object.key();
        let stored = self.client.custom::<K>().get(&key.namespace, &key.name).await?;
        Ok(stored.metadata.resource_version == object.metadata.resource_version)
    }

    async fn apply(&self, change: Change) -> client::Result<()> {
        let volumes = self.client.api::<PersistentVolume>();
        match change {
            Change::UpdateVolume(volume) => volumes.update(&volume).await.map(drop),
            Change::CreateVolume(volume) => volumes.create(&volume).await.map(drop),
            Change::CreateClaim(claim) => match self.client.api::<PersistentVolumeClaim>().create(&claim).await {
                // The next plan sees whose it is.
                Err(error) if error.is_already_exists() => Ok(()),
                created => created.map(drop),
            },
            Change::DeletePod { pod, is_forced } => {
                let params = DeleteParams {
                    grace_period_seconds: is_forced.then_some(0),
                    ..DeleteParams::default().uid(pod.uid())
                };
                match self
                    .client
                    .api::<Pod>()
                    .delete(pod.namespace(), pod.name(), &params)
                    .await
                {
                    Err(error) if error.is_not_found() || error.is_conflict() => Ok(()),
                    deleted => deleted,
                }
            }
        }
    }

    async fn report(&self, object: &TypedObject<K>, mut status: K::Status, state: &State) -> client::Result<()> {
        let summary = K::summary_mut(&mut status);
        summary.observed_generation = object.metadata.generation;
        // Each plan reports the progress anew.
        summary.progress = None;
        state.write_to(summary, creation_time(object), Timestamp::now());
        if status == object.status {
            return Ok(());
        }
        self.client.custom::<K>().update_status(object, &status).await?;
        self.record_event(object, K::summary(&status));
        Ok(())
    }

    fn record_event(&self, object: &TypedObject<K>, summary: &Summary) {
        let previous = K::summary(&object.status);
        if summary.phase == previous.phase && summary.reason() == previous.reason() {
            return;
        }
        let kind = if summary.is_warning() {
            EventType::Warning
        } else {
            EventType::Normal
        };
        self.events
            .event_about(object.reference(), kind, summary.reason(), &*summary.message);
    }

    async fn expire(&self, object: &TypedObject<K>) -> client::Result<Action> {
        let ttl = object.spec.ttl_seconds_after_finished();
        let Some(remaining) = K::summary(&object.status).time_to_live(ttl, Timestamp::now()) else {
            return Ok(Action::Done);
        };
        if remaining.is_positive() {
            return Ok(Action::RequeueAfter(remaining.unsigned_abs()));
        }
        let unchanged = DeleteParams {
            resource_version: object.metadata.resource_version.clone().unwrap_or_default(),
            ..DeleteParams::default()
        };
        let key = object.key();
        let api = self.client.custom::<K>();
        api.delete(&key.namespace, &key.name, &unchanged).await?;
        Ok(Action::Done)
    }
}
