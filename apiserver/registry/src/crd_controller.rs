//! Keeps the catalog of custom kinds in sync with the stored CRDs, reconciles their status and deletes the objects of
//! terminating CRDs. Runs on every server: each write is conditional on the revisions it was based on, so the first one
//! wins.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use api::{At, Error};
use async_trait::async_trait;
use daemon::Shutdown;
use egress::failure_latch::FailureLatch;
use extensions::definition::{CompiledCrd, SerializedSchema, condition, split_schemas};
use extensions::status;
use jiff::Timestamp;
use serde_json::Value;
use store::reflector::{StoreConsumer, StoreReflector};
use store::{
    EntryChange, KeyExpectation, ListResult, ReadAt, StoreEntry, StoreEvent, Txn, TxnCondition, TxnOp, TxnOutcome,
};
use tokio_util::sync::CancellationToken;
use types::errors::store_error;
use types::meta;

use super::catalog::CustomKindTable;
use crate::{Registry, ServedResource, crd_kinds};

/// Poll interval while finalizers hold objects of a terminating CRD.
const CLEANUP_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A stored CRD and the kinds built from it.
struct CachedCrd {
    entry: Arc<StoreEntry>,
    /// Its summary, from [`split_schemas`].
    value: Value,
    parsed: Option<ParsedCrd>,
}

/// A parsed CRD and its served kinds.
struct ParsedCrd {
    definition: Arc<CompiledCrd>,
    kinds: Vec<Arc<ServedResource>>,
}

pub(crate) struct CrdController {
    registry: Arc<Registry>,
    kind: Arc<ServedResource>,
    crds: BTreeMap<String, CachedCrd>,
    /// Running cleanup tasks, by CRD key.
    cleaning: HashMap<String, tokio::task::JoinHandle<()>>,
}

/// Fills the catalog, then keeps it up to date in the background until shutdown.
///
/// # Errors
/// If the initial list fails.
pub async fn start(registry: Arc<Registry>, shutdown: Shutdown) -> Result<(), Error> {
    let Some(kind) = crate::find("apiextensions.k8s.io", "v1", "customresourcedefinitions") else {
        return Ok(());
    };
    let store = registry.store().clone();
    let feed = CrdController {
        registry,
        kind: kind.clone(),
        crds: BTreeMap::new(),
        cleaning: HashMap::new(),
    };
    let following = StoreReflector::new(store, &[&kind.prefix], feed)
        .with_initial_list()
        .await
        .map_err(store_error)?;
    daemon::spawn(async move { shutdown.run_until(following.run()).await });
    Ok(())
}

#[async_trait]
impl StoreConsumer for CrdController {
    fn subject(&self) -> &'static str {
        "custom resource definitions"
    }

    async fn replace(&mut self, lists: Vec<ListResult>) {
        let mut gone = std::mem::take(&mut self.crds);
        for entry in lists.into_iter().flat_map(|list| list.entries) {
            let before = gone.remove(&*entry.key);
            self.upsert(entry, before);
        }
        self.update_catalog(gone.into_values().collect());
        self.reconcile_status().await;
    }

    async fn apply(&mut self, events: Vec<Arc<StoreEvent>>) {
        let mut gone = Vec::new();
        for event in events {
            let key = event.change.key().to_string();
            let before = self.crds.remove(&key);
            match &event.change {
                // The result of this server's own write is at least as new as the event.
                EntryChange::Put { entry, .. }
                    if before.as_ref().is_some_and(|crd| crd.entry.revision >= entry.revision) =>
                {
                    self.crds.extend(before.map(|before| (key, before)));
                }
                EntryChange::Put { entry, .. } => self.upsert(entry.clone(), before),
                EntryChange::Delete { .. } => gone.extend(before),
            }
        }
        self.update_catalog(gone);
        self.reconcile_status().await;
    }
}

impl CrdController {
    fn upsert(&mut self, entry: Arc<StoreEntry>, before: Option<CachedCrd>) {
        let whole = match self.kind.stored_value(&entry) {
            Ok(whole) => whole,
            Err(error) => {
                tracing::error!(key = %entry.key, %error, "cannot decode CRD");
                return;
            }
        };
        let (value, schemas) = split_schemas(whole);
        let before = before.and_then(|before| Some((before.value, before.parsed?)));
        let (served, retired) = match before {
            Some((old, served)) if serves_same_kinds(&old, &value) => {
                if condition(&old, "Terminating") == condition(&value, "Terminating") {
                    (Some(served), None)
                } else {
                    // Keep watches open until the last object is deleted.
                    (parse_crd(&value, schemas, served.definition.retired.clone()), None)
                }
            }
            before => (
                parse_crd(&value, schemas, CancellationToken::new()),
                before.map(|(_, served)| served.definition.retired.clone()),
            ),
        };
        let key = entry.key.to_string();
        self.crds.insert(
            key,
            CachedCrd {
                entry,
                value,
                parsed: served,
            },
        );
        if let Some(retired) = retired {
            // Retire the old kinds only after the new ones are in the catalog.
            self.update_catalog(Vec::new());
            retired.cancel();
        }
    }

    /// Publishes the kinds to the catalog and ends the watches of deleted CRDs.
    fn update_catalog(&self, gone: Vec<CachedCrd>) {
        let kinds = self.crds.values().filter_map(|crd| crd.parsed.as_ref());
        let kinds = kinds.flat_map(|served| served.kinds.iter().cloned()).collect();
        self.registry.catalog().replace(CustomKindTable::new(kinds));
        for served in gone.into_iter().filter_map(|crd| crd.parsed) {
            served.definition.retired.cancel();
        }
    }

    /// Reconciles every CRD's status and starts the cleanup of terminating ones.
    ///
    /// A write cannot be conditional on a CRD that its server has not seen yet. A later CRD therefore gets no name before
    /// the earlier ones of its group are settled, which makes the write of a lagging server conflict.
    async fn reconcile_status(&mut self) {
        let mut keys: Vec<String> = self.crds.keys().cloned().collect();
        keys.sort_by_key(|key| self.crds[key].entry.revision);
        let mut unsettled_groups = Vec::new();
        for key in keys {
            let Some(crd) = self.crds.get(&key) else { continue };
            if meta::is_deleting(&crd.value) {
                self.start_cleanup(&key);
                continue;
            }
            let group = crd.value.at("/spec/group").cloned();
            if status::is_status_current(&crd.value) || unsettled_groups.contains(&group) {
                continue;
            }
            let others: Vec<&CachedCrd> = self
                .crds
                .iter()
                .filter(|(other, crd)| **other != key && crd.value.at("/spec/group") == group.as_ref())
                .map(|(_, crd)| crd)
                .collect();
            let values: Vec<&Value> = others.iter().map(|crd| &crd.value).collect();
            let now = Timestamp::now();
            let Some(mut desired) = status::desired_status(&crd.value, &values, now) else {
                continue;
            };
            let Ok(whole) = self.kind.stored_value(&crd.entry) else {
                continue;
            };
            let mut settled = whole.clone();
            settled["status"] = desired["status"].take();
            crate::apply::track_own_status(&self.kind, &whole, &mut settled, now);
            // Names must be unique in the group, so no other CRD of the group may change concurrently.
            let conditions = std::iter::once(crd).chain(others).map(|crd| TxnCondition {
                key: crd.entry.key.to_string(),
                expect: KeyExpectation::Revision(crd.entry.revision),
            });
            if !self.write_status(&key, settled, conditions.collect()).await {
                unsettled_groups.push(group);
            }
        }
    }

    /// Serves the kinds before writing the status, so that a client that sees `Established` can use them. Returns
    /// whether the status is stored.
    async fn write_status(&mut self, key: &str, settled: Value, conditions: Vec<TxnCondition>) -> bool {
        let value = match self.kind.encode(&settled) {
            Ok(value) => value,
            Err(error) => {
                tracing::error!(key, %error, "cannot encode CRD status");
                return false;
            }
        };
        let (summary, schemas) = split_schemas(settled);
        if let Some(crd) = self.crds.get_mut(key) {
            let same = serves_same_kinds(&crd.value, &summary);
            let before = match same {
                true => None,
                false => std::mem::replace(&mut crd.parsed, parse_crd(&summary, schemas, CancellationToken::new())),
            };
            self.update_catalog(Vec::new());
            if let Some(before) = before {
                before.definition.retired.cancel();
            }
        }
        let txn = Txn {
            conditions,
            ops: vec![TxnOp::Put {
                key: key.to_owned(),
                value,
                expires_at: None,
            }],
        };
        match self.registry.store().transact(txn).await {
            Ok(TxnOutcome::Committed { entries, .. }) => {
                let (Some(Some(entry)), Some(crd)) = (entries.into_iter().next(), self.crds.get_mut(key)) else {
                    return false;
                };
                crd.value = summary;
                meta::metadata_mut(&mut crd.value).insert("resourceVersion".into(), entry.revision.to_string().into());
                crd.entry = entry;
                true
            }
            // Another server won or the CRD changed; an event will follow.
            Ok(TxnOutcome::Conflict { .. }) => false,
            Err(error) => {
                tracing::warn!(key, %error, "cannot write CRD status");
                false
            }
        }
    }

    /// Spawns a task that deletes the CRD's objects.
    fn start_cleanup(&mut self, key: &str) {
        self.cleaning.retain(|_, task| !task.is_finished());
        let Some(crd) = self.crds.get(key) else { return };
        let ours = meta::finalizers(&crd.value).contains(&status::CLEANUP);
        if !ours || self.cleaning.contains_key(key) {
            return;
        }
        let cleaner = CrdFinalizer {
            registry: self.registry.clone(),
            kind: self.kind.clone(),
            key: key.to_owned(),
        };
        self.cleaning.insert(key.to_owned(), daemon::spawn(cleaner.run()));
    }
}

fn serves_same_kinds(old: &Value, new: &Value) -> bool {
    old.get("spec") == new.get("spec")
        && old.at("/status/acceptedNames") == new.at("/status/acceptedNames")
        && condition(old, "Established") == condition(new, "Established")
}

/// Builds the kinds of an established CRD.
fn parse_crd(crd: &Value, schemas: Vec<SerializedSchema>, retired: CancellationToken) -> Option<ParsedCrd> {
    if condition(crd, "Established") != Some("True") {
        return None;
    }
    let mut definition = CompiledCrd::from_parts(crd, schemas)?;
    definition.retired = retired;
    let definition = Arc::new(definition);
    let kinds = crd_kinds::served_kinds(&definition);
    Some(ParsedCrd { definition, kinds })
}

/// Deletes the objects of one CRD, then removes its finalizer.
struct CrdFinalizer {
    registry: Arc<Registry>,
    kind: Arc<ServedResource>,
    key: String,
}

impl CrdFinalizer {
    async fn run(self) {
        let latch = FailureLatch::default();
        loop {
            match self.step().await {
                Ok(true) => return,
                Ok(false) => _ = latch.record_success(),
                Err(error) if latch.record_failure() => {
                    tracing::warn!(key = self.key, %error, "cannot delete the objects of a CRD");
                }
                Err(_) => {}
            }
            tokio::time::sleep(CLEANUP_RETRY_INTERVAL).await;
        }
    }

    /// One round; true when finished.
    async fn step(&self) -> Result<bool, Error> {
        let store = self.registry.store();
        let Some(entry) = store.get(&self.key, ReadAt::Latest).await.map_err(store_error)? else {
            return Ok(true);
        };
        let crd = self.kind.stored_value(&entry)?;
        if !meta::is_deleting(&crd) || !meta::finalizers(&crd).contains(&status::CLEANUP) {
            return Ok(true);
        }
        if let Some(kind) = CompiledCrd::read(&crd)
            .map(Arc::new)
            .and_then(|definition| crd_kinds::storage_kind(&definition))
            && self.registry.delete_all_custom_objects(&kind).await? > 0
        {
            return Ok(false);
        }
        let now = Timestamp::now();
        let done = status::end_deletion(&crd, now);
        let expect = TxnCondition {
            key: self.key.clone(),
            expect: KeyExpectation::Revision(entry.revision),
        };
        let op = if meta::finalizers(&done).is_empty() {
            TxnOp::Delete { key: self.key.clone() }
        } else {
            TxnOp::Put {
                key: self.key.clone(),
                value: self.kind.encode(&done)?,
                expires_at: None,
            }
        };
        let txn = Txn {
            conditions: vec![expect],
            ops: vec![op],
        };
        let outcome = store.transact(txn).await.map_err(store_error)?;
        Ok(matches!(outcome, TxnOutcome::Committed { .. }))
    }
}
