//! Shared helpers for plugin tests: an in-memory store, and requests for an object named `x` in the namespace `dev`.

use std::sync::Arc;

use access::authz::Authorizers;
use api::Error;
use async_trait::async_trait;
use registry::admission::{AdmissionOperation, AdmissionOptions, AdmissionRequest};
use registry::catalog::CustomKindCatalog;
use serde_json::Value;
use store::{
    ListQuery, ListResult, MemoryStore, ReadAt, Revision, Store, StoreEntry, StoreError, StoreWatcher, Txn, TxnOutcome,
};
use types::access::{RequestAttributes, UserInfo};
use types::options::WriteOptions;

use super::{AdmissionPlugin, PluginContext, key};

pub(crate) struct PluginFixture {
    pub cx: PluginContext,
    pub user: UserInfo,
    pub metrics: prometheus::Registry,
    pub subresource: &'static str,
    pub warnings: parking_lot::Mutex<Vec<String>>,
}

impl Default for PluginFixture {
    fn default() -> Self {
        let store: Arc<dyn Store> = Arc::new(MemoryStore::new(api::codec::set_resource_version));
        let outgoing = egress::Egress::new(store.clone());
        let registry = prometheus::Registry::new();
        Self {
            cx: PluginContext {
                catalog: Arc::new(CustomKindCatalog::new(outgoing.clone())),
                webhooks: super::webhook::AdmissionWebhooks::new(outgoing, &registry).unwrap(),
                decoded: super::decoded::DecodedObjectCache::default(),
                checks: super::policy::metrics::PolicyMetrics::new(&registry).unwrap(),
                manifests: super::manifest_metrics::ManifestMetrics::new(&registry, "").unwrap(),
                store,
                authorizers: Authorizers::default(),
            },
            user: UserInfo::apiserver(),
            subresource: "",
            metrics: registry,
            warnings: Default::default(),
        }
    }
}

/// A store without a leader.
pub(crate) struct LeaderlessStore;

fn no_leader<T>() -> Result<T, StoreError> {
    Err(StoreError::Unavailable("no leader".into()))
}

#[async_trait]
impl Store for LeaderlessStore {
    async fn get(&self, _: &str, _: ReadAt) -> Result<Option<Arc<StoreEntry>>, StoreError> {
        no_leader()
    }

    async fn list(&self, _: ListQuery<'_>) -> Result<ListResult, StoreError> {
        no_leader()
    }

    fn watch(&self, _: &str, _: Revision) -> Result<StoreWatcher, StoreError> {
        no_leader()
    }

    async fn transact(&self, _: Txn) -> Result<TxnOutcome, StoreError> {
        no_leader()
    }

    fn revision(&self) -> Revision {
        0
    }

    fn compact(&self, _: Revision) {}
}

impl PluginFixture {
    pub(crate) async fn put(&self, group: &str, resource: &str, object: Value) {
        let info = api::resources::find(group, "v1", resource).unwrap();
        let text = |field: &str| object["metadata"][field].as_str().unwrap_or_default();
        let key = key(group, resource, text("namespace"), text("name"));
        let value = api::codec::value_to_proto(info.message, &object).unwrap();
        self.cx.store.transact(Txn::create(key, value.into())).await.unwrap();
    }

    async fn ask<T>(
        &self,
        operation: AdmissionOperation,
        (group, resource): (&str, &str),
        old: Option<&Value>,
        ask: impl AsyncFnOnce(&AdmissionRequest<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let info = api::resources::find(group, "v1", resource).unwrap();
        let attributes = RequestAttributes {
            is_resource: true,
            group: group.into(),
            version: "v1".into(),
            resource: resource.into(),
            subresource: self.subresource.into(),
            namespace: if info.namespaced { "dev".into() } else { String::new() },
            name: "x".into(),
            ..RequestAttributes::default()
        };
        let options = WriteOptions::default();
        let mut request = AdmissionRequest::new(
            &self.user,
            &attributes,
            info,
            operation,
            old,
            AdmissionOptions::Write(&options),
        );
        request.kind = registry::find(group, "v1", resource).cloned();
        let outcome = ask(&request).await;
        self.warnings.lock().extend(request.take_warnings());
        outcome
    }

    /// Returns the object as mutated by the plugin, or unchanged if the plugin does not handle the request.
    pub(crate) async fn mutate(
        &self,
        plugin: &dyn AdmissionPlugin,
        operation: AdmissionOperation,
        group: &str,
        resource: &str,
        mut object: Value,
        old: Option<&Value>,
    ) -> Result<Value, Error> {
        self.ask(operation, (group, resource), old, async |request| {
            if plugin.applies(request) {
                plugin.mutate(&self.cx, request, &mut object).await?;
            }
            Ok(object)
        })
        .await
    }

    /// Whether the plugin admits the object.
    pub(crate) async fn validate(
        &self,
        plugin: &dyn AdmissionPlugin,
        operation: AdmissionOperation,
        group: &str,
        resource: &str,
        object: &Value,
        old: Option<&Value>,
    ) -> Result<(), Error> {
        self.ask(operation, (group, resource), old, async |request| {
            match plugin.applies(request) {
                true => plugin.validate(&self.cx, request, object).await,
                false => Ok(()),
            }
        })
        .await
    }
}
