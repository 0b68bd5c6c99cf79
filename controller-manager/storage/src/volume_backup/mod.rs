//! Decides which local volumes are backed up, and gives each node the passwords of its own volumes' repositories.
//! Reports their problems on the claims, and writes the status of BackupSchedules.

pub(crate) mod plan;
mod schedule;
pub(crate) mod source;
mod warnings;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::core::v1::{PersistentVolume, Secret};
use api::meta::ObjectMeta;
use api::{ByteString, Object, ObjectKey};
use client::{Cache, Client, DeleteParams, Event, EventRecorder, EventType, ListParams};
use controller::{Action, Error, Queue};
use jiff::Timestamp;
use keelson_api::backup_schedule::{BackupScheduleSpec, READY};
use keelson_api::names::{RESTORE_ORIGIN_ANNOTATION, VOLUME_NODE_LABEL};
use keelson_api::volume_backup::VolumeBackupSpec;
use keelson_api::volume_restore::VolumeRestoreSpec;
use local_volumes::JsonAnnotation as _;
use local_volumes::backup::BackupPolicy;
use local_volumes::restore::RestoreRequest;
use local_volumes::state::{VolumeState, first_use};
use parking_lot::Mutex;
use volume_backup::secrets::{self, NodeCredentials};

use crate::operations;
use crate::persistent_volume::bound_volume;
use kube_controller_manager_shared::indexes::node_of;
use kube_controller_manager_shared::setup::{Caches, ControllerSetup, LazyCache, NAMESPACE, NODE, SharedInformer};
use plan::{ClusterSettings, Location, ObservedVolume};
use schedule::{BackupSchedule, Timetable};
use warnings::RecordedWarnings;

const COMPONENT: &str = "volume-backup-controller";
/// How often the claims of a BackupSchedule are counted.
const SCHEDULE_STATUS_INTERVAL: Duration = Duration::from_secs(30);

pub fn start(setup: &mut ControllerSetup) {
    operations::start::<VolumeBackupSpec>(setup, "volume_backup_objects", COMPONENT);
    operations::start::<VolumeRestoreSpec>(setup, "volume_restore_objects", COMPONENT);
    crate::set_aside::start(setup);
    let queue = setup.queue("volume_backup");
    let enqueue_all = all_nodes(&queue, setup.informers.persistent_volumes.lazy_cache());

    let volume_queue = queue.clone();
    setup.informers.persistent_volumes.on_event(move |event| {
        for volume in event.previous().into_iter().chain([event.object()]) {
            if let Some(node) = node_of(volume) {
                volume_queue.add(ObjectKey::new("", node));
            }
        }
    });
    let node_queue = queue.clone();
    setup.informers.nodes.on_event(move |event| {
        if !matches!(event, Event::Updated { .. }) {
            node_queue.add(event.object().key());
        }
    });
    let secret_queue = queue.clone();
    let on_settings = enqueue_all.clone();
    setup.informers.volume_backup_secrets.on_event(move |event| {
        match event.object().name().strip_prefix(secrets::NODE_SECRET_PREFIX) {
            Some(node) => secret_queue.add(ObjectKey::new("", node)),
            None => on_settings(),
        }
    });
    let schedule_queue = setup.queue::<ObjectKey>("backup_schedules");
    let informer = setup
        .client
        .custom::<BackupScheduleSpec>()
        .informer(&ListParams::default());
    let mut schedules = SharedInformer::from(informer.index(NAMESPACE, |schedule| vec![schedule.key().namespace]));
    let waking = schedule_queue.clone();
    let on_schedule = enqueue_all.clone();
    schedules.on_event(move |event| {
        let object = event.object();
        if !matches!(event, Event::Updated { old, .. } if old.spec == object.spec && old.metadata.uid == object.metadata.uid) {
            waking.add_urgent(object.key());
            on_schedule();
        }
    });
    let on_namespace = enqueue_all.clone();
    setup.informers.namespaces.on_event(move |event| {
        if changes_opt_out(event) {
            on_namespace();
        }
    });
    setup.informers.persistent_volume_claims.on_event(move |event| {
        if changes_opt_out(event) {
            enqueue_all();
        }
    });

    let client = setup.client.clone();
    let events = setup.events(COMPONENT);
    let shutdown = setup.shutdown.clone();
    setup.task(move |caches| async move {
        let schedules = schedules.start(&shutdown);
        // Without them, the policies would change back and forth.
        if shutdown.run_until(schedules.synced()).await.is_none() {
            return;
        }
        let controller = Arc::new(VolumeBackupController {
            client,
            caches,
            events,
            recorded: Mutex::default(),
            schedules,
            timetable: Timetable::default(),
        });
        let reporter = controller.clone();
        let report = move |key: ObjectKey| {
            let reporter = reporter.clone();
            async move { reporter.report_schedule(&key).await }
        };
        let reconcile = move |key: ObjectKey| {
            let controller = controller.clone();
            async move { controller.reconcile(&key.name).await }
        };
        tokio::join!(
            controller::run("volume_backup", queue, 1, reconcile, shutdown.token()),
            controller::run("backup_schedules", schedule_queue, 1, report, shutdown.token()),
        );
    });
}

fn all_nodes(queue: &Queue<ObjectKey>, volumes: LazyCache<PersistentVolume>) -> impl Fn() + Clone + use<> {
    let queue = queue.clone();
    move || {
        for node in volumes.list().iter().filter_map(|volume| node_of(volume)) {
            queue.add(ObjectKey::new("", node));
        }
    }
}

fn changes_opt_out<K: Object>(event: &Event<K>) -> bool {
    let before = event.previous().and_then(|old| plan::wants_backups(old.annotations()));
    before != plan::wants_backups(event.object().annotations())
}

struct VolumeBackupController {
    client: Client,
    caches: Caches,
    events: EventRecorder,
    recorded: Mutex<RecordedWarnings>,
    schedules: Cache<BackupSchedule>,
    timetable: Timetable,
}

impl VolumeBackupController {
    async fn reconcile(&self, node: &str) -> Result<Action, Error> {
        let volumes = self.caches.persistent_volumes.by_index(NODE, node);
        let mut observed = Vec::from_iter(volumes.into_iter().map(|volume| self.observe(volume)));
        self.warn_owners(&observed);
        // A warning must be repeated, and a backup becomes overdue without any change.
        let action = if observed.is_empty() {
            Action::Done
        } else {
            Action::RequeueAfter(warnings::REPEAT_INTERVAL)
        };
        let has_node = self.caches.nodes.get(&ObjectKey::new("", node)).is_some();
        let cluster = self.settings()?;
        for volume in &mut observed {
            if let Some((cluster, claim)) = cluster.as_ref().zip(volume.claim.as_deref()) {
                let schedules = self.schedules.by_index(NAMESPACE, claim.namespace());
                volume.times = self.timetable.of_claim(claim.name(), &schedules, &cluster.settings);
            }
        }
        let plan = plan::plan(
            cluster.as_ref(),
            &self.locations(),
            has_node,
            observed,
            Timestamp::now(),
        );
        // First, so that a kubelet that sees a policy finds its password.
        self.write_credentials(node, plan.credentials).await?;
        for (volume, policy) in plan.policy_changes {
            let mut volume = PersistentVolume::clone(&volume);
            let annotations = volume.metadata.annotations.get_or_insert_default();
            match policy {
                Some(policy) => annotations.insert(BackupPolicy::KEY.to_owned(), policy.to_text()),
                None => annotations.remove(BackupPolicy::KEY),
            };
            let updated = self.client.api::<PersistentVolume>().update(&volume).await;
            updated.map_err(Error::client(format!("set the backup policy of {}", volume.name())))?;
        }
        for volume in plan.completed_restores {
            let mut volume = PersistentVolume::clone(&volume);
            let annotations = volume.metadata.annotations.get_or_insert_default();
            annotations.remove(RestoreRequest::KEY);
            let origin = annotations.remove(RESTORE_ORIGIN_ANNOTATION);
            let origin = origin
                .and_then(|text| text.parse::<serde_json::Value>().ok())
                .unwrap_or_default();
            if let Some(node) = origin["metadata"]["labels"][VOLUME_NODE_LABEL].as_str() {
                local_volumes::set_aside::add_previous_node(annotations, node);
            }
            let updated = self.client.api::<PersistentVolume>().update(&volume).await;
            updated.map_err(Error::client(format!("end the restore of {}", volume.name())))?;
        }
        Ok(action)
    }

    async fn report_schedule(&self, key: &ObjectKey) -> Result<Action, Error> {
        let Some(schedule) = self.schedules.get(key) else {
            return Ok(Action::Done);
        };
        if let Some(fault) = &schedule.fault {
            return Err(Error::Object(format!("cannot read the BackupSchedule {key}: {fault}")));
        }
        let claims = &self.caches.persistent_volume_claims;
        let mut covered = claims.by_index(NAMESPACE, &key.namespace);
        covered.retain(|claim| {
            let volume = bound_volume(claims, &self.caches.persistent_volumes, &claim.key());
            schedule.spec.covers(claim.name())
                && volume.is_some_and(|it| it.annotations().contains_key(BackupPolicy::KEY))
        });
        let mut unknown = Vec::from_iter(schedule.spec.claim_names.iter().map(String::as_str));
        unknown.retain(|name| claims.get(&ObjectKey::new(&*key.namespace, *name)).is_none());
        let settings = self.settings()?.map(|cluster| cluster.settings);
        let status = self
            .timetable
            .status(&schedule, settings.as_ref(), covered.len(), &unknown, Timestamp::now());
        if status != schedule.status {
            let updated = self
                .client
                .custom::<BackupScheduleSpec>()
                .update_status(&schedule, &status)
                .await;
            updated.map_err(Error::client(format!("write the status of the BackupSchedule {key}")))?;
        }
        if let Some(ready) = status
            .conditions
            .get(READY)
            .filter(|_| status.conditions != schedule.status.conditions)
        {
            let kind = if status.conditions.is_true(READY) {
                EventType::Normal
            } else {
                EventType::Warning
            };
            self.events
                .event_about(schedule.reference(), kind, &ready.reason, &*ready.message);
        }
        Ok(Action::RequeueAfter(SCHEDULE_STATUS_INTERVAL))
    }

    fn warn_owners(&self, volumes: &[ObservedVolume]) {
        let now = Instant::now();
        let mut recorded = self.recorded.lock();
        recorded.expire(now);
        for observed in volumes {
            let Some(claim) = observed.own_claim() else { continue };
            let annotations = observed.volume.annotations();
            let state = VolumeState::read(&|key| annotations.get(key).map(String::as_str), first_use(claim));
            for warning in warnings::of_volume(&state, Timestamp::now()) {
                if recorded.insert(claim.uid(), &warning, now) {
                    self.events
                        .event(claim, EventType::Warning, warning.reason, warning.message);
                }
            }
        }
    }

    fn observe(&self, volume: Arc<PersistentVolume>) -> ObservedVolume {
        let repository = plan::repository_of(&volume);
        let claim = repository.as_ref().and_then(|repository| {
            let key = ObjectKey::new(&*repository.namespace, &*repository.claim);
            self.caches.persistent_volume_claims.get(&key)
        });
        let namespace = repository.and_then(|repository| {
            let key = ObjectKey::new("", &*repository.namespace);
            self.caches.namespaces.get(&key)
        });
        ObservedVolume {
            volume,
            claim,
            namespace,
            times: None,
        }
    }

    fn secret(&self, name: &str) -> Option<Arc<Secret>> {
        let key = ObjectKey::new(secrets::NAMESPACE, name);
        self.caches.volume_backup_secrets.get(&key)
    }

    /// Unreadable settings are an error, so that they do not turn backups off without a trace.
    fn settings(&self) -> Result<Option<ClusterSettings>, Error> {
        let Some(secret) = self.secret(secrets::CLUSTER_SECRET) else {
            return Ok(None);
        };
        let value = |key: &str| secret.data.as_ref()?.get(key).map(|value| value.0.as_slice());
        let Some(settings) = value(secrets::SETTINGS_KEY) else {
            return Ok(None);
        };
        let settings = serde_json::from_slice(settings).ok();
        let master_key = value(secrets::MASTER_KEY).and_then(|key| String::from_utf8(key.to_vec()).ok());
        let (settings, master_key) = settings.zip(master_key).ok_or_else(|| {
            Error::Object(format!(
                "the Secret {} is malformed; run `keelson backup enable` to write it again",
                secret.key()
            ))
        })?;
        Ok(Some(ClusterSettings { settings, master_key }))
    }

    /// Leaves out a malformed one. The node then reports that its restore has no credentials.
    fn locations(&self) -> BTreeMap<String, Location> {
        let location = |secret: &Arc<Secret>| {
            let name = secret.name().strip_prefix(secrets::LOCATION_SECRET_PREFIX)?;
            let data = secret.data.as_ref()?;
            let location = Location {
                destination: serde_json::from_slice(&data.get(secrets::DESTINATION_KEY)?.0).ok()?,
                master_key: String::from_utf8(data.get(secrets::MASTER_KEY)?.0.clone()).ok()?,
            };
            Some((name.to_owned(), location))
        };
        let all = self.caches.volume_backup_secrets.list();
        all.iter().filter_map(location).collect()
    }

    async fn write_credentials(&self, node: &str, credentials: Option<NodeCredentials>) -> Result<(), Error> {
        let name = format!("{}{node}", secrets::NODE_SECRET_PREFIX);
        let data = credentials.map(|credentials| {
            // It has only string keys, so serialization cannot fail.
            let text = serde_json::to_vec(&credentials).unwrap_or_default();
            [(secrets::CREDENTIALS_KEY.to_owned(), ByteString(text))].into()
        });
        let api = self.client.api::<Secret>();
        let written = match (self.secret(&name), data) {
            (None, None) => return Ok(()),
            (Some(secret), data) if secret.data == data && data.is_some() => return Ok(()),
            (Some(secret), None) => {
                let params = DeleteParams::unchanged(secret.as_ref());
                api.delete(secrets::NAMESPACE, &name, &params).await
            }
            (Some(secret), data) => {
                let secret = Secret {
                    data,
                    ..Secret::clone(&secret)
                };
                api.update(&secret).await.map(drop)
            }
            (None, data) => {
                let secret = Secret {
                    metadata: ObjectMeta {
                        name: Some(name.clone()),
                        namespace: Some(secrets::NAMESPACE.into()),
                        ..Default::default()
                    },
                    type_: Some(secrets::TYPE.into()),
                    data,
                    ..Default::default()
                };
                match api.create(&secret).await {
                    // The cache lags behind the previous attempt, whose event brings this key back.
                    Err(error) if error.is_already_exists() => Ok(()),
                    created => created.map(drop),
                }
            }
        };
        written.map_err(Error::client(format!("write the Secret {name}")))
    }
}
