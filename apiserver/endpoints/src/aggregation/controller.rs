//! Maintains the table of extension API servers, their conditions, the local APIServices, and the authentication
//! ConfigMap for extension servers.

use std::collections::HashSet;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use api::{At, Error};
use daemon::Shutdown;
use egress::failure_latch::FailureLatch;
use jiff::Timestamp;
use kinds::api_service_condition::{AvailableCondition, with_condition};
use registry::{AuthorizedRequest, Registry, ServedResource};
use serde_json::{Value, json};
use store::{ListQuery, ReadAt};
use types::access::RequestAttributes;
use types::errors::store_error;
use types::field::text;
use types::meta;
use types::options::{DeleteOptions, WriteOptions};

use super::available::check;
use super::local::{ApiServiceAction, plan, wanted};
use super::{Aggregator, ApiServiceTable, RemoteApiService, RemoteHealth};

/// Check intervals for available and unavailable servers.
const AVAILABLE_INTERVAL: Duration = Duration::from_secs(5);
const UNAVAILABLE_INTERVAL: Duration = Duration::from_secs(1);
/// How often the ConfigMap is compared with the files.
const PUBLISH_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

type GroupAndResource = (&'static str, &'static str);
const SERVICES: GroupAndResource = ("apiregistration.k8s.io", "apiservices");
const MAPS: GroupAndResource = ("", "configmaps");
const MAP: (&str, &str) = ("kube-system", "extension-apiserver-authentication");

fn log_transition(latch: &FailureLatch, outcome: &Result<(), Error>, what: &str) {
    match outcome {
        Err(error) if latch.record_failure() => {
            tracing::warn!(%error, "cannot update {what}; retrying every {RETRY_INTERVAL:?}");
        }
        Ok(()) if latch.record_success() => tracing::info!("{what} can be updated again"),
        _ => {}
    }
}

impl Aggregator {
    /// Runs until shutdown.
    pub async fn run(self: Arc<Self>, registry: Arc<Registry>, client_ca: std::path::PathBuf, shutdown: Shutdown) {
        let services = async {
            let latch = FailureLatch::default();
            loop {
                if let Err(error) = self.watch_api_services(&registry, &shutdown, &latch).await {
                    log_transition(&latch, &Err(error), "APIServices");
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        };
        let map = async {
            let latch = FailureLatch::default();
            loop {
                let outcome = self.publish(&registry, &client_ca).await;
                log_transition(
                    &latch,
                    &outcome,
                    "ConfigMap kube-system/extension-apiserver-authentication",
                );
                tokio::time::sleep(if outcome.is_ok() {
                    PUBLISH_INTERVAL
                } else {
                    RETRY_INTERVAL
                })
                .await;
            }
        };
        shutdown.run_until(async { tokio::join!(services, map) }).await;
    }

    /// Syncs whenever an APIService or the served groups change, until the watch ends.
    async fn watch_api_services(
        self: &Arc<Self>,
        registry: &Arc<Registry>,
        shutdown: &Shutdown,
        latch: &FailureLatch,
    ) -> Result<(), Error> {
        let (kind, store) = (services(registry)?, registry.store());
        let mut kinds = registry.catalog().subscribe();
        let mut changes = store.watch(&kind.prefix, store.revision()).map_err(store_error)?;
        loop {
            kinds.mark_unchanged();
            self.sync(registry, shutdown).await?;
            log_transition(latch, &Ok(()), "APIServices");
            tokio::select! {
                change = changes.next() => if !matches!(change, Some(Ok(_))) {
                    // The watch lagged or ended; the caller resyncs.
                    return Ok(());
                },
                Ok(()) = kinds.changed() => {}
            }
        }
    }

    async fn sync(self: &Arc<Self>, registry: &Arc<Registry>, shutdown: &Shutdown) -> Result<(), Error> {
        let objects = list(registry).await?;
        for remote in self.replace(&objects) {
            let (this, registry) = (Arc::downgrade(self), registry.clone());
            let examined = poll_availability(this, registry, Arc::downgrade(&remote));
            let shutdown = shutdown.clone();
            daemon::spawn(async move { shutdown.run_until(examined).await });
        }
        let names: HashSet<&str> = objects.iter().map(|object| text(object, "/metadata/name")).collect();
        self.retain_metrics(|name| names.contains(name));
        for step in plan(&wanted(registry.kinds().iter().map(|kind| &**kind)), &objects) {
            apply(registry, step).await?;
        }
        let local = |object: &&Value| !object.at("/spec/service").is_some_and(Value::is_object);
        for object in objects.iter().filter(local) {
            self.record_availability(text(object, "/metadata/name"), &AvailableCondition::local(), true);
            write_condition(
                registry,
                text(object, "/metadata/name"),
                Some(object),
                &AvailableCondition::local(),
            )
            .await?;
        }
        Ok(())
    }

    /// Rebuilds the table and returns the new servers. Those with an unchanged spec keep their state.
    fn replace(&self, objects: &[Value]) -> Vec<Arc<RemoteApiService>> {
        let before = self.table.load();
        let of_object = |object: &Value| {
            let name = text(object, "/metadata/name");
            let old = before.remotes.iter().find(|remote| remote.name == name);
            if let Some(same) = old.filter(|old| object.get("spec") == Some(&old.spec)) {
                return Some(same.clone());
            }
            let new = RemoteApiService::new(name, object, &self.outgoing, self.identity.clone())?;
            // A new priority or CA bundle must not interrupt the API until the next check.
            if let Some(old) = old.filter(|old| old.service == new.service) {
                *new.health.lock() = old.health.lock().clone();
            }
            Some(Arc::new(new))
        };
        let remotes: Vec<Arc<RemoteApiService>> = objects.iter().filter_map(of_object).collect();
        let is_new = |remote: &&Arc<RemoteApiService>| !before.remotes.iter().any(|old| Arc::ptr_eq(old, remote));
        let new: Vec<Arc<RemoteApiService>> = remotes.iter().filter(is_new).cloned().collect();
        if !new.is_empty() || remotes.len() != before.remotes.len() {
            self.table.store(Arc::new(ApiServiceTable { remotes }));
        }
        new
    }

    /// Updates the ConfigMap if it differs from the files.
    async fn publish(&self, registry: &Registry, client_ca: &Path) -> Result<(), Error> {
        let data = self.config.published(client_ca).map_err(Error::internal)?;
        let wanted = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"namespace": MAP.0, "name": MAP.1}, "data": data});
        let read = access(registry, "get", MAPS, MAP.0, MAP.1, "").await?;
        match registry.get(&read, "").await {
            Ok(entry) => {
                let mut object = read.kind.value(&entry)?;
                if object.get("data") == wanted.get("data") {
                    return Ok(());
                }
                object["data"] = wanted["data"].clone();
                let write = access(registry, "update", MAPS, MAP.0, MAP.1, "").await?;
                registry.update(&write, object, &options()).await.map(drop)
            }
            Err(error) if error.is_not_found() => {
                let write = access(registry, "create", MAPS, MAP.0, "", "").await?;
                unless_raced(registry.create(&write, wanted, &options()).await.map(drop))
            }
            Err(error) => Err(error),
        }
    }
}

/// Polls a server's availability while it is in the table.
async fn poll_availability(aggregator: Weak<Aggregator>, registry: Arc<Registry>, remote: Weak<RemoteApiService>) {
    let latch = FailureLatch::default();
    while let (Some(aggregator), Some(remote)) = (aggregator.upgrade(), remote.upgrade()) {
        let (verdict, found) = check(&remote, aggregator.outgoing.resolver()).await;
        // The APIService may have been deleted or changed during the check.
        if !aggregator
            .table()
            .remotes
            .iter()
            .any(|current| Arc::ptr_eq(current, &remote))
        {
            return;
        }
        let available = verdict.available;
        let now = RemoteHealth {
            available,
            found: found.map(Arc::new),
        };
        let before = std::mem::replace(&mut *remote.health.lock(), now);
        aggregator.record_availability(&remote.name, &verdict, before.available);
        let written = write_condition(&registry, &remote.name, None, &verdict).await;
        log_transition(
            &latch,
            &written,
            &format!("the condition of APIService {}", remote.name),
        );
        drop((aggregator, remote));
        tokio::time::sleep(if available {
            AVAILABLE_INTERVAL
        } else {
            UNAVAILABLE_INTERVAL
        })
        .await;
    }
}

fn options() -> WriteOptions {
    WriteOptions {
        field_manager: "kube-apiserver".into(),
        ..WriteOptions::default()
    }
}

/// Ignores races with other API servers.
fn unless_raced(outcome: Result<(), Error>) -> Result<(), Error> {
    match outcome {
        Err(error) if error.is_conflict() || error.is_already_exists() || error.is_not_found() => Ok(()),
        outcome => outcome,
    }
}

async fn access(
    registry: &Registry,
    verb: &str,
    (group, resource): GroupAndResource,
    namespace: &str,
    name: &str,
    subresource: &str,
) -> Result<AuthorizedRequest, Error> {
    let attributes = RequestAttributes::for_resource(verb, (group, "v1", resource)).named(namespace, name);
    registry
        .authorize_loopback(attributes.with_subresource(subresource))
        .await
}

fn services(registry: &Registry) -> Result<Arc<ServedResource>, Error> {
    let kind = registry.find(SERVICES.0, "v1", SERVICES.1);
    kind.ok_or_else(Error::no_such_path)
}

/// Lists the APIServices in the local store.
async fn list(registry: &Registry) -> Result<Vec<Value>, Error> {
    let kind = services(registry)?;
    let query = ListQuery {
        prefix: &kind.prefix,
        start_after: None,
        limit: 0,
        at: ReadAt::Any,
    };
    let listed = registry.store().list(query).await.map_err(store_error)?;
    listed.entries.iter().map(|entry| kind.stored_value(entry)).collect()
}

async fn apply(registry: &Registry, step: ApiServiceAction) -> Result<(), Error> {
    let outcome = match step {
        ApiServiceAction::Create(object) => {
            let write = access(registry, "create", SERVICES, "", "", "").await?;
            registry.create(&write, object, &options()).await.map(drop)
        }
        ApiServiceAction::Update(object) => {
            let write = access(registry, "update", SERVICES, "", meta::text(&object, "name"), "").await?;
            registry.update(&write, object, &options()).await.map(drop)
        }
        ApiServiceAction::Delete(name) => {
            let write = access(registry, "delete", SERVICES, "", &name, "").await?;
            registry.delete(&write, &DeleteOptions::default()).await.map(drop)
        }
    };
    unless_raced(outcome)
}

/// Writes the condition if it changed; reads the object first if it is not given.
async fn write_condition(
    registry: &Registry,
    name: &str,
    object: Option<&Value>,
    verdict: &AvailableCondition,
) -> Result<(), Error> {
    let now = meta::time(Timestamp::now());
    let new = match object {
        Some(object) => with_condition(object, verdict, &now),
        None => {
            let read = access(registry, "get", SERVICES, "", name, "").await?;
            match registry.get(&read, "0").await {
                Ok(entry) => with_condition(&read.kind.value(&entry)?, verdict, &now),
                Err(error) => return unless_raced(Err(error)),
            }
        }
    };
    let Some(new) = new else { return Ok(()) };
    let write = access(registry, "update", SERVICES, "", name, "status").await?;
    unless_raced(registry.update(&write, new, &options()).await.map(drop))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use async_trait::async_trait;

    use super::*;
    use crate::aggregation::config::AggregationConfig;
    use egress::Egress;
    use registry::testing::{self as fixtures, AllowAll};
    use store::{ListResult, MemoryStore, Revision, Store, StoreEntry, StoreError, StoreWatcher, Txn, TxnOutcome};
    use testing::Wait;

    /// Counts lists of APIServices and reads of the referenced Service.
    struct CountingStore {
        store: MemoryStore,
        lists: AtomicUsize,
        reads: AtomicUsize,
    }

    #[async_trait]
    impl Store for CountingStore {
        async fn get(&self, key: &str, at: ReadAt) -> Result<Option<Arc<StoreEntry>>, StoreError> {
            if key == "core/services/default/ext" {
                self.reads.fetch_add(1, Ordering::SeqCst);
            }
            self.store.get(key, at).await
        }

        async fn list(&self, query: ListQuery<'_>) -> Result<ListResult, StoreError> {
            if query.prefix.starts_with(SERVICES.0) {
                self.lists.fetch_add(1, Ordering::SeqCst);
            }
            self.store.list(query).await
        }

        fn watch(&self, prefix: &str, after: Revision) -> Result<StoreWatcher, StoreError> {
            self.store.watch(prefix, after)
        }

        async fn transact(&self, txn: Txn) -> Result<TxnOutcome, StoreError> {
            self.store.transact(txn).await
        }

        fn revision(&self) -> Revision {
            self.store.revision()
        }

        fn compact(&self, revision: Revision) {
            self.store.compact(revision);
        }
    }

    async fn until(what: &str, holds: impl Fn() -> bool) {
        let wait = Wait::at_most(Duration::from_secs(30)).every(Duration::from_millis(10));
        while !holds() {
            wait.pause(what).await;
        }
    }

    #[tokio::test]
    async fn api_services_are_listed_only_on_change() {
        let counting = Arc::new(CountingStore {
            store: MemoryStore::new(api::codec::set_resource_version),
            lists: AtomicUsize::new(0),
            reads: AtomicUsize::new(0),
        });
        let store: Arc<dyn Store> = counting.clone();
        let outgoing = Egress::new(store.clone());
        let registry = fixtures::registry(store, Arc::new(AllowAll));
        let aggregator = Arc::new(Aggregator::new(AggregationConfig::default(), outgoing).unwrap());
        let shutdown = Shutdown::new();
        let kept = aggregator
            .clone()
            .run(registry.clone(), "/nowhere/ca.crt".into(), shutdown.clone());
        let kept = tokio::spawn(kept);

        let service = json!({"apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService", "metadata": {"name": "v1.ext.test.io"},
            "spec": {"group": "ext.test.io", "version": "v1", "groupPriorityMinimum": 100, "versionPriority": 10,
                "insecureSkipTLSVerify": true, "service": {"namespace": "default", "name": "ext", "port": 443}}});
        let write = fixtures::access(&registry, "create", SERVICES, "", "").await;
        registry.create(&write, service, &options()).await.unwrap();
        let is_registered = || aggregator.remote("ext.test.io", "v1").is_some();
        until("the new server is not known", is_registered).await;

        // The once-a-second check of a missing server must not list APIServices. All have their conditions by the
        // second check.
        let looks = || counting.reads.load(Ordering::SeqCst);
        let second = looks() + 2;
        until("nobody asks for the server", || looks() >= second).await;
        let lists = counting.lists.load(Ordering::SeqCst);
        until("nobody asks for the server", || looks() >= second + 2).await;
        assert_eq!(counting.lists.load(Ordering::SeqCst), lists);

        let write = fixtures::access(&registry, "delete", SERVICES, "", "v1.ext.test.io").await;
        registry.delete(&write, &DeleteOptions::default()).await.unwrap();
        until("the server is still known", || !is_registered()).await;
        shutdown.request();
        kept.await.unwrap();
    }

    #[tokio::test]
    async fn changed_api_service_stays_available_unless_its_service_changes() {
        let outgoing = Egress::new(Arc::new(MemoryStore::new(api::codec::set_resource_version)));
        let aggregator = Aggregator::new(AggregationConfig::default(), outgoing).unwrap();
        let set = |service: &str, priority: i64| {
            let spec =
                json!({"service": {"name": service}, "versionPriority": priority, "insecureSkipTLSVerify": true});
            aggregator
                .replace(&[json!({"metadata": {"name": "v1.a"}, "spec": spec})])
                .remove(0)
        };
        set("a", 1).health.lock().available = true;
        assert!(set("a", 2).is_available());
        assert!(!set("b", 2).is_available());
    }
}
