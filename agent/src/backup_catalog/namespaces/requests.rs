//! Advances each NamespaceBackup and NamespaceRestore by one step at a time, and records the result.
//!
//! A step depends only on the object's status, and can be repeated.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use client::{EventType, TypedObject};
use jiff::{SignedDuration, Timestamp};
use keelson_api::namespace_backup::{NamespaceBackupSpec, NamespaceOperation};
use keelson_api::namespace_restore::NamespaceRestoreSpec;
use keelson_api::volume_operation::State;
use keelson_host::cluster::api::ApiClient;
use keelson_host::system::block_on;

use super::Context;
use crate::backup_catalog::locations::Locations;
use crate::backup_catalog::message;

const STEP_INTERVAL: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);
/// An older request, as in a restored cluster, is not what anyone still wants.
const MAX_AGE: SignedDuration = SignedDuration::from_hours(24);

pub(super) struct Step<'a, K: NamespaceOperation> {
    pub context: &'a Context,
    /// With the administrator's credentials.
    pub api: &'a ApiClient,
    pub locations: &'a Locations,
    pub object: &'a TypedObject<K>,
}

impl<K: NamespaceOperation> Step<'_, K> {
    pub fn uid(&self) -> &str {
        self.object.metadata.uid.as_deref().unwrap_or_default()
    }

    pub fn creation_time(&self) -> Timestamp {
        let created = self.object.metadata.creation_timestamp.as_ref();
        created.map_or(Timestamp::UNIX_EPOCH, |time| time.0)
    }

    pub fn expiry(&self) -> Option<State> {
        let is_old = Timestamp::now().duration_since(self.creation_time()) > MAX_AGE;
        is_old.then(|| {
            State::Failed(
                "Expired",
                "it was created more than 24 hours ago; create a new one".into(),
            )
        })
    }
}

pub(super) trait Operation: NamespaceOperation {
    /// Changes of `status` are stored also after an error.
    fn advance(step: &Step<'_, Self>, status: &mut Self::Status) -> Result<State>;

    /// The number of errors in a row that make it fail.
    fn max_errors(status: &Self::Status) -> u32;
}

struct Timer {
    due: Instant,
    errors: u32,
}

pub(in crate::backup_catalog) struct Runner {
    context: Context,
    /// By the UID of the request.
    timers: BTreeMap<Option<String>, Timer>,
}

impl Runner {
    pub fn new(context: Context) -> Self {
        Self {
            context,
            timers: BTreeMap::new(),
        }
    }

    pub fn poll(&mut self) -> Result<()> {
        self.timers
            .retain(|_, timer| timer.due.elapsed() < MAX_AGE.unsigned_abs());
        let restored = self.poll_all::<NamespaceRestoreSpec>(self.context.requests.restores.list());
        let backed_up = self.poll_all::<NamespaceBackupSpec>(self.context.requests.backups.list());
        restored.and(backed_up)
    }

    fn poll_all<K: Operation>(&mut self, objects: Vec<Arc<TypedObject<K>>>) -> Result<()> {
        let mut outcome = Ok(());
        for object in objects {
            let Some(locations) = self.context.shared.locations_of_leader() else {
                break;
            };
            let now = Timestamp::now();
            let summary = K::summary(&object.status);
            let has_work = !summary.has_ended() || summary.is_expired(object.spec.ttl_seconds_after_finished(), now);
            let timer = self.timers.get(&object.metadata.uid);
            // One with an unknown field is left to a newer agent.
            if !has_work || object.fault.is_some() || timer.is_some_and(|timer| Instant::now() < timer.due) {
                continue;
            }
            let mut errors = timer.map_or(0, |timer| timer.errors);
            outcome = outcome.and(self.take_step::<K>(&object, &locations, &mut errors));
            let due = Instant::now() + MAX_RETRY_DELAY.min(STEP_INTERVAL * 2_u32.pow(errors.min(8)));
            self.timers.insert(object.metadata.uid.clone(), Timer { due, errors });
        }
        outcome
    }

    fn take_step<K: Operation>(&self, cached: &TypedObject<K>, locations: &Locations, errors: &mut u32) -> Result<()> {
        let shared = &self.context.shared;
        let api = &(shared.connect_as_administrator)()?;
        // The cache may not have the last step yet.
        let object = block_on(api.get_custom::<K>("", cached.name()))??;
        let Some(object) = object.filter(|object| object.metadata.uid == cached.metadata.uid) else {
            return Ok(());
        };
        let old = K::summary(&object.status);
        if old.is_expired(object.spec.ttl_seconds_after_finished(), Timestamp::now()) {
            block_on(api.delete_custom::<K>("", object.name()))??;
        }
        if old.has_ended() {
            return Ok(());
        }
        let step = Step::<K> {
            context: &self.context,
            api,
            locations,
            object: &object,
        };
        let mut status = object.status.clone();
        let started = Timestamp::now();
        let outcome = K::advance(&step, &mut status);
        *errors = if outcome.is_ok() { 0 } else { errors.saturating_add(1) };
        let state = match outcome {
            Ok(state) => state,
            Err(error) if *errors >= K::max_errors(&status) => State::Failed("Error", message(&error)),
            Err(error) => State::Blocked("Retrying", message(&error)),
        };
        let summary = K::summary_mut(&mut status);
        summary.observed_generation = object.metadata.generation;
        // With a start time, a failure is final at once.
        summary.start_time.get_or_insert(started.into());
        state.write_to(summary, step.creation_time(), Timestamp::now());
        if status == object.status {
            return Ok(());
        }
        let objects = shared.client.custom::<K>();
        shared.runtime.block_on(objects.update_status(&object, &status))?;
        let new = K::summary(&status);
        if new.reason() != old.reason() {
            let kind = if new.is_warning() {
                EventType::Warning
            } else {
                EventType::Normal
            };
            let events = &self.context.events;
            events.event_about(object.reference(), kind, new.reason(), new.message.as_str());
        }
        Ok(())
    }
}
