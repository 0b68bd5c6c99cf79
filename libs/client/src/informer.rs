//! Informers: caches that track a resource by list and watch, and notify handlers of changes.
//!
//! A broken watch resumes from the last revision seen; the informer relists when that revision is compacted, or when
//! watches from it keep failing.
//!
//! An object that cannot be decoded is reported and skipped. Its last decoded state stays in the cache, because a
//! missing object would look deleted. Objects that restrict access need [`Informer::fallback`] instead.

use std::collections::HashMap;
use std::sync::Arc;

use api::codec;
use api::meta::ObjectMeta;
use api::{Object, ObjectKey};
use daemon::Shutdown;
use daemon::backoff::Backoff;
use daemon::failure_log::FailureLog;
use daemon::health::InformerActivity;
use parking_lot::RwLock;
use proto::cluster as pb;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::dynamic::{DynamicApi, PartialObject};
use crate::identity::ObjectIdentity;
use crate::salvage;
use crate::store::{Cache, CacheState, Event, IndexFn, run_callback};
use crate::typed::{ListParams, resource_of};
use crate::watch::{ListWatch, MAX_BACKOFF, RawList, WatchStream, backoff, list_once};
use crate::{Client, Error, Result};

/// After this many watches were accepted and then failed without progress, the informer relists. An API server of
/// version 0.2 or older, for example, cannot send more than 16 MiB of pending events.
const MAX_FAILED_WATCHES: u32 = 3;

type Handler<T> = Box<dyn Fn(&Event<T>) + Send + Sync>;
type Fallback<T> = Box<dyn Fn(&[u8], &ObjectIdentity) -> Option<T> + Send + Sync>;

pub(crate) struct ObjectDecoder<T> {
    pub(crate) decode: fn(&[u8]) -> std::result::Result<T, codec::Error>,
    pub(crate) meta: fn(&T) -> &ObjectMeta,
    pub(crate) identify: fn(&[u8]) -> std::result::Result<ObjectIdentity, codec::Error>,
    pub(crate) keep: Option<fn(T) -> T>,
}

impl<T> ObjectDecoder<T> {
    fn read(&self, bytes: &[u8]) -> std::result::Result<T, String> {
        let decode = || match run_callback("decoder", || (self.decode)(bytes)) {
            Some(decoded) => decoded.map_err(|error| error.to_string()),
            None => Err("the decoder panicked".to_owned()),
        };
        let object = decode()?;
        let Some(keep) = self.keep else { return Ok(object) };
        // A transform only saves memory, so the object is still usable without it.
        run_callback("transform", || keep(object)).map_or_else(decode, Ok)
    }
}

/// Builds a cache of `T`: a kind, or [`PartialObject`].
pub struct Informer<T> {
    source: ListWatch,
    reading: ObjectDecoder<T>,
    fallback: Option<Fallback<T>>,
    indexes: Vec<(&'static str, IndexFn<T>)>,
    handlers: Vec<Handler<T>>,
    affects_health: bool,
}

impl<K: Object> Informer<K> {
    /// Watches the objects that `params` selects, without their `managedFields`: as maps these take most of an object's
    /// memory, and an update that omits them keeps the stored ones.
    pub fn new(client: &Client, params: &ListParams) -> Self {
        let reading = ObjectDecoder {
            decode: |bytes| {
                let mut object = K::decode(bytes)?;
                object.metadata_mut().managed_fields = None;
                Ok(object)
            },
            meta: |object| object.metadata(),
            identify: ObjectIdentity::from_message,
            keep: None,
        };
        Self::from_source(ListWatch::new(client, resource_of::<K>(), params), reading)
    }

    /// Caches a substitute for an object that cannot be decoded, so that the daemon can fail closed. `substitute` gets
    /// the object's identity, and its metadata and spec if they can be decoded separately. `None` skips the object.
    pub fn fallback(mut self, substitute: fn(K) -> Option<K>) -> Self {
        self.fallback = Some(Box::new(move |message, identity| {
            substitute(salvage::object(message, identity)?)
        }));
        self
    }
}

impl<T: AsRef<ObjectMeta> + Send + Sync + 'static> Informer<T> {
    /// Watches a kind and caches a conversion of each object, to save memory. Name, namespace, UID and resource version
    /// must be kept.
    pub fn converted<K: Object + Into<T>>(client: &Client, params: &ListParams) -> Self {
        let reading = ObjectDecoder {
            decode: |bytes| K::decode(bytes).map(Into::into),
            meta: T::as_ref,
            identify: ObjectIdentity::from_message,
            keep: None,
        };
        Self::from_source(ListWatch::new(client, resource_of::<K>(), params), reading)
    }
}

impl Informer<PartialObject> {
    /// Watches only the metadata of any resource. That may be a user's, so the informer is [`Informer::best_effort`].
    pub fn partial(dynamic: &DynamicApi, params: &ListParams) -> Self {
        let reading = ObjectDecoder {
            decode: |bytes| codec::meta_without_managed_fields(bytes).map(|metadata| PartialObject { metadata }),
            meta: |object: &PartialObject| &object.metadata,
            identify: ObjectIdentity::from_message,
            keep: None,
        };
        Self::from_source(dynamic.source(params), reading).best_effort()
    }
}

impl<T: Send + Sync + 'static> Informer<T> {
    pub(crate) fn from_source(source: ListWatch, reading: ObjectDecoder<T>) -> Self {
        Self {
            source,
            reading,
            fallback: None,
            indexes: Vec::new(),
            handlers: Vec::new(),
            affects_health: true,
        }
    }

    /// Transforms each object before it is cached, to save memory. The identifying metadata must be kept; annotations,
    /// labels and the like may go.
    pub fn transform(mut self, keep: fn(T) -> T) -> Self {
        self.reading.keep = Some(keep);
        self
    }

    /// For a resource that the API server may not serve, as during an upgrade. Until it does, the cache is empty and
    /// counts as synced.
    pub fn optional(mut self) -> Self {
        self.source.is_optional = true;
        self
    }

    /// Leaves the informer out of the daemon's health, because a user's object can make it fail.
    pub fn best_effort(mut self) -> Self {
        self.affects_health = false;
        self
    }

    /// Adds an index for [`Cache::by_index`].
    pub fn index(mut self, name: &'static str, values: impl Fn(&T) -> Vec<String> + Send + Sync + 'static) -> Self {
        self.indexes.push((name, Box::new(values)));
        self
    }

    /// Registers a handler that is called for each change, in order. It must not block, because it runs between events.
    pub fn on_event(mut self, handler: impl Fn(&Event<T>) + Send + Sync + 'static) -> Self {
        self.handlers.push(Box::new(handler));
        self
    }

    /// Runs the informer until shutdown.
    pub fn start(self, shutdown: &Shutdown) -> Cache<T> {
        let state = Arc::new(RwLock::new(CacheState::new(self.indexes)));
        let (synced, receiver) = watch::channel(false);
        let mirror = InformerStore {
            resource: self.source.name(),
            reading: self.reading,
            fallback: self.fallback,
            handlers: self.handlers,
            state: state.clone(),
            synced,
            revision: String::new(),
            is_doubtful: false,
            undecodable: HashMap::new(),
        };
        let track = || self.source.client.activity.track_informer(self.source.name());
        let follower = Reflector {
            activity: self.affects_health.then(track),
            source: self.source,
            mirror: Box::new(mirror),
            failed_watches: 0,
        };
        follower.start(shutdown.clone());
        Cache::new(state, receiver)
    }
}

/// A type-erased [`InformerStore`], so that the list-and-watch loop is compiled once, not per kind.
trait ReflectorStore: Send {
    /// The cached revision; empty when a list is due.
    fn revision(&self) -> &str;
    /// Schedules a relist. With `doubt`, revisions may have been reused.
    fn request_relist(&mut self, doubt: bool);
    fn replace(&mut self, listed: &RawList) -> Result<()>;
    fn apply(&mut self, event: &pb::WatchEvent) -> Result<()>;
}

/// Runs list and watch, and feeds the store.
struct Reflector {
    source: ListWatch,
    mirror: Box<dyn ReflectorStore>,
    activity: Option<Arc<InformerActivity>>,
    /// Accepted watches that failed since the last event. Failures to connect do not count, or all daemons would relist
    /// after each restart of an API server.
    failed_watches: u32,
}

impl Reflector {
    fn start(self, shutdown: Shutdown) {
        // Vital: without it the cache would go stale but look synced.
        daemon::tasks::spawn_critical("informer", async move {
            shutdown.run_until(self.list_and_watch()).await;
        });
    }

    async fn list_and_watch(mut self) {
        let mut backoff = backoff();
        let mut has_warned = false;
        loop {
            let started = Instant::now();
            let outcome = if self.mirror.revision().is_empty() {
                self.list().await
            } else {
                self.watch(&mut backoff).await
            };
            let Err(error) = outcome else {
                // A successful list does not show that watches work again.
                has_warned &= self.failed_watches > 0;
                continue;
            };
            if started.elapsed() > MAX_BACKOFF {
                // The watch was healthy, even if it delivered no events.
                backoff.reset();
            }
            match recovery_action(&error) {
                again @ (RecoveryAction::ListAgain | RecoveryAction::StartOver) => {
                    tracing::debug!(resource = %self.source.name(), %error, "listing again");
                    self.mirror.request_relist(again == RecoveryAction::StartOver);
                    continue;
                }
                RecoveryAction::NotUnderstood => self.mirror.request_relist(false),
                RecoveryAction::TryAgain => {}
            }
            let wait = backoff.next_delay();
            // The first attempts routinely fail while an API server starts or moves.
            let is_worth_telling = error.is_forbidden() || matches!(error, Error::Decode(_)) || backoff.is_at_max();
            if is_worth_telling && !has_warned && !self.source.is_kind_missing(&error) {
                has_warned = true;
                let resource = self.source.name();
                match error.is_forbidden() {
                    true => {
                        tracing::warn!(%resource, %error, "this daemon waits for {resource} and may not read them: its ClusterRole needs list and watch")
                    }
                    false => tracing::warn!(%resource, %error, "cannot list and watch {resource}, retrying"),
                }
            } else {
                tracing::debug!(resource = %self.source.name(), %error, "list and watch interrupted");
            }
            tokio::time::sleep(wait).await;
        }
    }

    async fn list(&mut self) -> Result<()> {
        let listed = list_once(&self.source, "").await;
        if listed.as_ref().is_err_and(|error| self.source.counts_as_empty(error)) {
            let nothing = RawList {
                objects: Vec::new(),
                resource_version: String::new(),
            };
            self.mirror.replace(&nothing)?;
            self.confirm();
        }
        self.mirror.replace(&listed?)?;
        self.confirm();
        Ok(())
    }

    fn confirm(&self) {
        if let Some(activity) = &self.activity {
            activity.confirm();
        }
    }

    /// Applies events until the watch ends.
    async fn watch(&mut self, backoff: &mut Backoff) -> Result<()> {
        let stream = self.source.watch(self.mirror.revision()).await?;
        // Missed events follow at once, but the first bookmark only after a minute.
        self.confirm();
        let outcome = self.apply_events(stream, backoff).await;
        match &outcome {
            Err(error) if recovery_action(error) == RecoveryAction::TryAgain => self.record_failed_watch(error),
            _ => self.failed_watches = 0,
        }
        outcome
    }

    async fn apply_events(&mut self, mut stream: WatchStream, backoff: &mut Backoff) -> Result<()> {
        while let Some(reply) = stream.message().await? {
            for event in reply.events {
                self.mirror.apply(&event)?;
                self.failed_watches = 0;
                backoff.reset();
            }
            self.confirm();
        }
        Ok(())
    }

    fn record_failed_watch(&mut self, error: &Error) {
        self.failed_watches += 1;
        if self.failed_watches == MAX_FAILED_WATCHES {
            let resource = self.source.name();
            let revision = self.mirror.revision();
            tracing::warn!(%resource, revision, %error, "watch keeps failing at the same revision, listing again");
        }
        if self.failed_watches.is_multiple_of(MAX_FAILED_WATCHES) {
            self.mirror.request_relist(false);
        }
    }
}

#[derive(Debug, PartialEq)]
enum RecoveryAction {
    /// The last seen revision is compacted.
    ListAgain,
    /// The API server's history diverged, as after a restore from backup.
    StartOver,
    /// Resume from the last revision after a delay.
    TryAgain,
    /// Relist after a delay.
    NotUnderstood,
}

fn recovery_action(error: &Error) -> RecoveryAction {
    match error {
        Error::Decode(_) => RecoveryAction::NotUnderstood,
        _ if error.is_expired() => RecoveryAction::ListAgain,
        _ if error.is_future_revision() => RecoveryAction::StartOver,
        _ => RecoveryAction::TryAgain,
    }
}

/// The cache and its handlers, independent of any connection.
struct InformerStore<T> {
    /// For logs.
    resource: String,
    reading: ObjectDecoder<T>,
    fallback: Option<Fallback<T>>,
    handlers: Vec<Handler<T>>,
    state: Arc<RwLock<CacheState<T>>>,
    synced: watch::Sender<bool>,
    /// The revision that the cache reflects; empty before the first list and after it has expired.
    revision: String,
    /// Whether revisions may have been reused, so that equal ones prove nothing.
    is_doubtful: bool,
    /// The objects whose current version cannot be decoded. `keelson status` shows each until it is dropped.
    undecodable: HashMap<ObjectKey, FailureLog>,
}

impl<T: Send + Sync + 'static> ReflectorStore for InformerStore<T> {
    fn revision(&self) -> &str {
        &self.revision
    }

    fn request_relist(&mut self, doubt: bool) {
        self.revision.clear();
        self.is_doubtful |= doubt;
    }

    /// Replaces the cache with a complete list.
    fn replace(&mut self, listed: &RawList) -> Result<()> {
        let mut objects = Vec::with_capacity(listed.objects.len());
        let mut retained = Vec::new();
        self.undecodable.clear();
        for bytes in &listed.objects {
            match self.reading.read(bytes) {
                Ok(object) => objects.push((self.key(&object), object)),
                Err(error) => {
                    let identity = (self.reading.identify)(bytes)?;
                    self.report_undecodable(&identity.key, &error);
                    if let Some(substitute) = self.substitute(bytes, &identity) {
                        objects.push((identity.key, substitute));
                    } else if self.has_state_of(&identity) {
                        retained.push(identity.key);
                    }
                }
            }
        }
        let meta = self.reading.meta;
        let same = |a: &T, b: &T| {
            let (a, b) = (meta(a), meta(b));
            !self.is_doubtful && a.uid == b.uid && a.resource_version == b.resource_version
        };
        self.revision.clone_from(&listed.resource_version);
        let events = {
            let mut state = self.state.write();
            state.revision = parse_revision(&self.revision);
            state.replace(objects, &retained, same)
        };
        self.is_doubtful = false;
        self.notify(&events);
        self.synced.send_replace(true);
        Ok(())
    }

    fn apply(&mut self, event: &pb::WatchEvent) -> Result<()> {
        let change = match event.r#type() {
            pb::EventType::Added | pb::EventType::Modified => match self.reading.read(&event.object) {
                Ok(object) => Some(self.put(object)),
                Err(error) => {
                    let identity = (self.reading.identify)(&event.object)?;
                    let change = self
                        .substitute(&event.object, &identity)
                        .map(|substitute| self.put(substitute));
                    self.report_undecodable(&identity.key, &error);
                    self.advance_to(identity.resource_version);
                    change
                }
            },
            pb::EventType::Deleted => self.remove((self.reading.identify)(&event.object)?),
            pb::EventType::Bookmark => {
                self.advance_to((self.reading.identify)(&event.object)?.resource_version);
                None
            }
            pb::EventType::Error => return Err(Error::Api(api::Error::decode(&event.object)?)),
            pb::EventType::Unspecified => None,
        };
        if let Some(change) = change {
            self.notify(std::slice::from_ref(&change));
        }
        Ok(())
    }
}

impl<T> InformerStore<T> {
    fn put(&mut self, object: T) -> Event<T> {
        let key = self.key(&object);
        self.undecodable.remove(&key);
        self.revision = self.revision_of(&object);
        let mut state = self.state.write();
        state.revision = parse_revision(&self.revision);
        state.put(key, object)
    }

    fn remove(&mut self, identity: ObjectIdentity) -> Option<Event<T>> {
        self.undecodable.remove(&identity.key);
        self.revision = identity.resource_version;
        let mut state = self.state.write();
        state.revision = parse_revision(&self.revision);
        state.remove(&identity.key)
    }

    fn advance_to(&mut self, revision: String) {
        self.state.write().revision = parse_revision(&revision);
        self.revision = revision;
    }

    fn substitute(&self, message: &[u8], identity: &ObjectIdentity) -> Option<T> {
        self.fallback.as_ref()?(message, identity)
    }

    fn report_undecodable(&mut self, key: &ObjectKey, error: &str) {
        let log = self.undecodable.entry(key.clone()).or_insert_with(|| {
            FailureLog::new(
                "decode a watched object",
                "this daemon ignores or rejects the object until you change or delete it; report this bug",
            )
        });
        log.failed(&format_args!("{} {key}: {error}", self.resource));
    }

    /// Whether the cache has a state of this object, and not of an earlier one with the same name.
    fn has_state_of(&self, identity: &ObjectIdentity) -> bool {
        let state = self.state.read();
        let cached = state.get(&identity.key);
        cached.is_some_and(|cached| (self.reading.meta)(cached).uid.as_deref() == Some(identity.uid.as_str()))
    }

    fn notify(&self, events: &[Event<T>]) {
        for event in events {
            for handler in &self.handlers {
                run_callback("event handler", || handler(event));
            }
        }
    }

    fn key(&self, object: &T) -> ObjectKey {
        let meta = (self.reading.meta)(object);
        ObjectKey::new(
            meta.namespace.clone().unwrap_or_default(),
            meta.name.clone().unwrap_or_default(),
        )
    }

    fn revision_of(&self, object: &T) -> String {
        (self.reading.meta)(object).resource_version.clone().unwrap_or_default()
    }
}

/// Parses a resourceVersion as a revision; 0 if there is none.
fn parse_revision(resource_version: &str) -> u64 {
    resource_version.parse().unwrap_or(0)
}

#[cfg(test)]
mod tests;
