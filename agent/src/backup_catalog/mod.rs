//! Gives each volume backup a VolumeBackup in the namespaces that may restore it, on one control-plane node at a time.
//!
//! [`locations`] resolves where backups are. For one namespace at a time, [`index`] reads what is there, [`view`] selects
//! what the namespace may see, [`plan`] and [`keep`] compare that with its objects, and [`worker`] acts.
//! The same agent backs up and restores whole [`namespaces`].

mod index;
mod keep;
mod locations;
mod namespaces;
mod plan;
mod view;
mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Result;
use api::Object as _;
use api::core::v1::{Namespace, PersistentVolume, PersistentVolumeClaim, Secret};
use client::leader::{self, LeaderConfig};
use client::{Cache, Client, EventRecorder, Informer, ListParams, TypedObject};
use daemon::Shutdown;
use daemon::failure_log::FailureLog;
use keelson_api::backup_import::BackupImportSpec;
use keelson_api::backup_location::BackupLocationSpec;
use keelson_api::names::VOLUME_NODE_LABEL;
use keelson_api::volume_backup::VolumeBackupSpec;
use keelson_host::backups::catalog_report;
use keelson_host::cluster::api::ApiClient;
use keelson_host::system::block_on;
use keelson_host::system::output::single_line;
use local_volumes::JsonAnnotation as _;
use local_volumes::backup::{BackupStatus, CompletedBackup, Verification};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use volume_backup::secrets;

use self::locations::{Locations, Resolver};
use self::namespaces::{Requests, Runner, Saver};
use self::worker::Worker;
use crate::context::poll_forever;

/// A poll makes no request unless something has changed or is due.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const MAX_BACKOFF: Duration = Duration::from_secs(60);
const BY_NAMESPACE: &str = "namespace";
const MAX_MESSAGE_CHARS: usize = 1000;

type VolumeBackup = TypedObject<VolumeBackupSpec>;
type BackupImport = TypedObject<BackupImportSpec>;
/// Called for each use, because certificates are renewed.
pub(crate) type Connect = Box<dyn Fn() -> Result<ApiClient> + Send + Sync>;

/// What the informers and the threads share.
struct Shared {
    client: Client,
    connect: Connect,
    connect_as_administrator: Connect,
    runtime: Handle,
    is_leader: AtomicBool,
    have_locations_changed: AtomicBool,
    /// `None` until they are resolved.
    locations: Mutex<Option<Arc<Locations>>>,
    /// The namespaces to reconcile, each with the claims whose repositories have changed.
    changes: Mutex<BTreeMap<String, BTreeSet<String>>>,
    /// By the volume's name, its last backup as it was first reported. While the data stays the same, the node reports
    /// later times for the same snapshot.
    new_backups: Mutex<BTreeMap<String, CompletedBackup>>,
}

impl Shared {
    fn wake(&self, namespace: &str, claim: Option<&str>) {
        let mut changes = self.changes.lock();
        let claims = changes.entry(namespace.to_owned()).or_default();
        claims.extend(claim.map(String::from));
    }

    fn locations_of_leader(&self) -> Option<Arc<Locations>> {
        let locations = self.locations.lock().clone();
        locations.filter(|_| self.is_leader.load(Ordering::Relaxed))
    }

    /// Writes `problems` for `keelson status`, unless they are those of `reported`.
    fn report(&self, part: &str, problems: Vec<String>, reported: &mut Option<Vec<String>>) -> Result<()> {
        if reported.as_ref() != Some(&problems) {
            block_on(catalog_report::write(&(self.connect)()?, part, &problems))??;
            *reported = Some(problems);
        }
        Ok(())
    }
}

#[derive(Clone)]
struct Caches {
    namespaces: Cache<Namespace>,
    claims: Cache<PersistentVolumeClaim>,
    volumes: Cache<PersistentVolume>,
    backups: Cache<VolumeBackup>,
    imports: Cache<BackupImport>,
}

pub(crate) fn start(
    client: &Client,
    connect: Connect,
    connect_as_administrator: Connect,
    node: &str,
    shutdown: &Shutdown,
) {
    let shared = Arc::new(Shared {
        client: client.clone(),
        connect,
        connect_as_administrator,
        runtime: Handle::current(),
        is_leader: AtomicBool::new(false),
        have_locations_changed: AtomicBool::new(true),
        locations: Mutex::default(),
        changes: Mutex::default(),
        new_backups: Mutex::default(),
    });
    let node = node.to_owned();
    let shutdown = shutdown.clone();
    daemon::tasks::spawn_critical("backup catalog", async move {
        shutdown.run_until(run(shared, &node, &shutdown)).await;
    });
}

async fn run(shared: Arc<Shared>, node: &str, shutdown: &Shutdown) {
    // A cluster without volume backups pays for neither the Lease nor the caches.
    let is_needed = watch_settings(&shared, shutdown);
    let requests = Requests::watch(&shared, &is_needed, shutdown);
    is_needed.notified().await;
    let config = LeaderConfig {
        lease_duration: Duration::from_secs(30),
        renew_deadline: Duration::from_secs(20),
        retry_period: Duration::from_secs(5),
        ..LeaderConfig::new(secrets::NAMESPACE, catalog_report::LEASE, node)
    };
    let mut leadership = leader::run(&shared.client, config, shutdown.clone());
    if !leadership.acquired().await {
        return;
    }
    let caches = watch_objects(&shared, shutdown).await;
    let mut resolver = Resolver::new(shared.clone());
    let mut worker = Worker::new(shared.clone(), caches.clone());
    let context = namespaces::Context {
        shared: shared.clone(),
        caches,
        requests,
        events: EventRecorder::new(&shared.client, crate::NAME, node),
    };
    let mut saver = Saver::new(context.clone());
    let mut runner = Runner::new(context);
    let failures = |what| FailureLog::new(what, "check `keelson status`");
    let follow_lease = async {
        while leadership.acquired().await {
            shared.have_locations_changed.store(true, Ordering::Relaxed);
            shared.is_leader.store(true, Ordering::Relaxed);
            leadership.lost().await;
            shared.is_leader.store(false, Ordering::Relaxed);
            *shared.locations.lock() = None;
        }
    };
    let resolving = failures("resolve the backup locations");
    let listing = failures("update the VolumeBackups");
    let saving = failures("back up the objects of namespaces");
    let running = failures("carry out the NamespaceBackups and NamespaceRestores");
    tokio::select! {
        () = follow_lease => (),
        () = poll_forever(POLL_INTERVAL, MAX_BACKOFF, resolving, move || resolver.poll()) => (),
        () = poll_forever(POLL_INTERVAL, MAX_BACKOFF, listing, move || worker.poll()) => (),
        () = poll_forever(POLL_INTERVAL, MAX_BACKOFF, saving, move || saver.poll()) => (),
        () = poll_forever(POLL_INTERVAL, MAX_BACKOFF, running, move || runner.poll()) => (),
    }
}

/// The result is notified once the cluster has volume backups or a BackupLocation.
fn watch_settings(shared: &Arc<Shared>, shutdown: &Shutdown) -> Arc<Notify> {
    let is_needed = Arc::new(Notify::new());
    let on_change = {
        let shared = shared.clone();
        let is_needed = is_needed.clone();
        move || {
            shared.have_locations_changed.store(true, Ordering::Relaxed);
            is_needed.notify_one();
        }
    };
    let of_cluster = format!("metadata.name={}", secrets::CLUSTER_SECRET);
    let of_cluster = ListParams::namespace(secrets::NAMESPACE).fields(&of_cluster);
    let secret = Informer::<Secret>::new(&shared.client, &of_cluster).best_effort();
    let on_secret = on_change.clone();
    secret.on_event(move |_| on_secret()).start(shutdown);
    let locations = shared.client.custom::<BackupLocationSpec>();
    let locations = locations.informer(&ListParams::default()).best_effort();
    let locations = locations.on_event(move |event| {
        let is_status = matches!(event, client::Event::Updated { old, .. }
            if old.spec == event.object().spec && old.metadata.uid == event.object().metadata.uid);
        if !is_status {
            on_change();
        }
    });
    locations.start(shutdown);
    is_needed
}

async fn watch_objects(shared: &Arc<Shared>, shutdown: &Shutdown) -> Caches {
    let client = &shared.client;
    let all = ListParams::default();
    let waker = shared.clone();
    let namespaces = Informer::<Namespace>::new(client, &all).best_effort();
    let namespaces = namespaces.on_event(move |event| waker.wake(event.object().name(), None));
    let claims = Informer::<PersistentVolumeClaim>::new(client, &all).best_effort();
    let claims = claims.index(BY_NAMESPACE, |claim| Vec::from_iter(claim.metadata.namespace.clone()));
    let claims = claims.transform(|claim| PersistentVolumeClaim {
        metadata: claim.metadata,
        ..PersistentVolumeClaim::default()
    });
    let waker = shared.clone();
    let volumes =
        Informer::<PersistentVolume>::new(client, &ListParams::default().labels(VOLUME_NODE_LABEL)).best_effort();
    let volumes = volumes.index(BY_NAMESPACE, |volume| {
        Vec::from_iter(claim_of(volume).map(|(namespace, _)| namespace.to_owned()))
    });
    let volumes = volumes.on_event(move |event| {
        let name = event.object().name();
        if matches!(event, client::Event::Deleted(_)) {
            waker.new_backups.lock().remove(name);
        } else if let Some(backup) = event.previous().and_then(|old| new_backup(old, event.object())) {
            waker.new_backups.lock().insert(name.to_owned(), backup);
        }
        // The maintenance records its verification after it has deleted the expired backups.
        let state = |volume: &Arc<PersistentVolume>| {
            let snapshot = last_good(volume).map(|backup| backup.snapshot);
            (snapshot, Verification::from_annotations(volume.annotations()))
        };
        if let Some((namespace, claim)) = claim_of(event.object())
            && event.previous().map(state) != Some(state(event.object()))
        {
            waker.wake(namespace, Some(claim));
        }
    });
    let waker = shared.clone();
    let backups = client.custom::<VolumeBackupSpec>().informer(&all).best_effort();
    let backups = backups.index(BY_NAMESPACE, |backup| vec![backup.key().namespace]);
    let backups = backups.on_event(move |event| waker.wake(&event.object().key().namespace, None));
    let waker = shared.clone();
    let imports = client.custom::<BackupImportSpec>().informer(&all).best_effort();
    let imports = imports.index(BY_NAMESPACE, |import| vec![import.spec.target_namespace.clone()]);
    let imports = imports.on_event(move |event| {
        for import in event.previous().into_iter().chain([event.object()]) {
            waker.wake(&import.spec.target_namespace, None);
        }
    });
    let caches = Caches {
        namespaces: namespaces.start(shutdown),
        claims: claims.start(shutdown),
        volumes: volumes.start(shutdown),
        backups: backups.start(shutdown),
        imports: imports.start(shutdown),
    };
    caches.namespaces.synced().await;
    caches.claims.synced().await;
    caches.volumes.synced().await;
    caches.backups.synced().await;
    caches.imports.synced().await;
    caches
}

fn last_good(volume: &PersistentVolume) -> Option<CompletedBackup> {
    BackupStatus::from_annotations(volume.annotations())?.last_good
}

fn new_backup(old: &PersistentVolume, new: &PersistentVolume) -> Option<CompletedBackup> {
    last_good(new).filter(|backup| last_good(old).is_none_or(|old| old.snapshot != backup.snapshot))
}

/// The namespace and the name.
fn claim_of(volume: &PersistentVolume) -> Option<(&str, &str)> {
    let claim = volume.spec.as_ref()?.claim_ref.as_ref()?;
    claim.namespace.as_deref().zip(claim.name.as_deref())
}

/// It can quote what a server or a node wrote.
fn message(error: &anyhow::Error) -> String {
    let text = single_line(&format!("{error:#}"));
    text.chars().take(MAX_MESSAGE_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn later_time_for_the_same_snapshot_is_no_new_backup() {
        let volume = |backup: Option<(&str, u8)>| {
            let backup = backup.map(|(id, day)| {
                let time = format!("2026-01-0{day}T00:00:00Z");
                json!({"snapshot": id, "time": time, "lastFullRead": time, "bytes": 0, "repository": ""})
            });
            let annotations = json!({(BackupStatus::KEY): json!({"lastGood": backup}).to_string()});
            PersistentVolume::from_value(json!({"metadata": {"annotations": annotations}})).unwrap()
        };
        for (old, new, expected) in [
            (None, Some(("a", 1)), true),
            (Some(("a", 1)), Some(("b", 2)), true),
            (Some(("a", 1)), Some(("a", 2)), false),
            (Some(("a", 1)), None, false),
        ] {
            assert_eq!(
                new_backup(&volume(old), &volume(new)).is_some(),
                expected,
                "{old:?} {new:?}"
            );
        }
    }
}
