//! The generic registry: one pipeline (authorize, admit, validate, store) for every resource, behind both REST and
//! gRPC.
//!
//! Kind-specific behaviour lives in its [`strategy::Strategy`]. This crate is independent of HTTP and gRPC.

use std::collections::HashMap;
use std::ops::Deref;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use access::audit;
use api::Error;
use api::resources::{self, ResourceInfo};
use api::schema::Message;
use bytes::Bytes;
use extensions::custom::CustomStrategy;
use jiff::Timestamp;
use runtime_config::RuntimeConfig;
use serde_json::Value;
use store::{Store, StoreEntry};
use types::access::{AuthorizationDecision, Authorizer, RequestAttributes, UserInfo};
use types::errors::forbidden;
use types::options::WriteOptions;
use types::strategy::{GenericStrategy, Strategy};
use types::{meta, text};

pub mod admission;
pub mod apply;
mod autoscaling_v1_metrics;
mod batch;
pub mod catalog;
mod conversion_cache;
pub mod convert;
pub mod crd_controller;
pub mod crd_kinds;
mod create;
mod custom;
pub mod decode;
mod delete;
mod evict;
mod gated_fields;
pub mod large_objects;
pub mod memory;
mod partial;
pub mod patch;
pub mod pods;
mod read;
mod redaction;
pub mod runtime_config;
pub mod scale;
mod select;
pub mod served;
mod shared_conversion;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod unsafe_delete;
mod update;
pub mod watch;

pub use create::WriteResult;
pub use delete::DeleteResult;
pub use read::ListPage;

use crate::admission::{Admission, AdmissionOperation, AdmissionOptions, AdmissionRequest, Reviewer};
use crate::catalog::CustomKindCatalog;

pub struct Registry {
    store: Arc<dyn Store>,
    authorizer: Arc<dyn Authorizer>,
    admission: Arc<dyn Admission>,
    reviewer: Arc<dyn Reviewer>,
    catalog: Arc<CustomKindCatalog>,
    /// Seconds that an event is kept after its last write.
    event_ttl: i64,
    runtime_config: RuntimeConfig,
    budget: memory::MemoryBudget,
}

/// Proof that a request on a served resource was authorized. Only [`Registry::authorize`] creates it, and every
/// operation requires it.
#[derive(Clone)]
pub struct AuthorizedRequest {
    pub user: Arc<UserInfo>,
    pub attributes: RequestAttributes,
    pub kind: Arc<ServedResource>,
    /// Bytes of the memory budget held by the request.
    reserved: Arc<AtomicUsize>,
    _sealed: Sealed,
}

/// Prevents construction outside the registry.
#[derive(Clone)]
struct Sealed;

impl AuthorizedRequest {
    /// The namespace as used in store keys: empty for cluster-scoped kinds.
    pub fn namespace(&self) -> &str {
        if self.kind.info.namespaced {
            &self.attributes.namespace
        } else {
            ""
        }
    }

    /// The store key of the requested object.
    pub(crate) fn key(&self) -> String {
        self.kind.key(self.namespace(), &self.attributes.name)
    }

    /// The store key prefix of the requested collection.
    pub(crate) fn prefix(&self) -> String {
        match self.namespace() {
            "" => self.kind.prefix.clone(),
            namespace => format!("{}{namespace}/", self.kind.prefix),
        }
    }

    pub(crate) fn admission_request<'a>(
        &'a self,
        operation: AdmissionOperation,
        old: Option<&'a Value>,
        options: AdmissionOptions<'a>,
    ) -> AdmissionRequest<'a> {
        let mut request = AdmissionRequest::new(
            &self.user,
            &self.attributes,
            &self.kind.storage,
            operation,
            old,
            options,
        );
        request.kind = Some(self.kind.clone());
        request
    }

    /// 404 for the requested object.
    pub(crate) fn not_found(&self) -> Error {
        Error::not_found(&self.kind.group_resource(), &self.attributes.name)
    }
}

impl Registry {
    pub fn new(
        store: Arc<dyn Store>,
        authorizer: Arc<dyn Authorizer>,
        admission: Arc<dyn Admission>,
        reviewer: Arc<dyn Reviewer>,
        catalog: Arc<CustomKindCatalog>,
    ) -> Self {
        Self {
            store,
            authorizer,
            admission,
            reviewer,
            catalog,
            event_ttl: 3600,
            runtime_config: RuntimeConfig::default(),
            budget: memory::MemoryBudget::new(u64::MAX),
        }
    }

    /// Overrides the default event TTL of one hour.
    pub fn with_event_ttl(mut self, ttl: Duration) -> Self {
        self.event_ttl = i64::try_from(ttl.as_secs()).unwrap_or(i64::MAX);
        self
    }

    pub fn with_runtime_config(self, runtime_config: RuntimeConfig) -> Self {
        Self { runtime_config, ..self }
    }

    /// When an object written now expires, if its kind has a TTL.
    fn expiry(&self, kind: &ServedResource, now: Timestamp) -> Option<i64> {
        let disappears = kind.strategy.has_ttl();
        disappears.then(|| now.as_second().saturating_add(self.event_ttl))
    }

    pub fn catalog(&self) -> &CustomKindCatalog {
        &self.catalog
    }

    /// A served resource, built in or custom, by group, version and plural.
    pub fn find(&self, group: &str, version: &str, resource: &str) -> Option<Arc<ServedResource>> {
        match find(group, version, resource) {
            Some(kind) => self.runtime_config.serves(&kind.info).then(|| kind.clone()),
            None => self.catalog.find(group, version, resource),
        }
    }

    /// Every served resource: the built-in ones in the order of `api::resources::all`, then the custom ones.
    pub fn kinds(&self) -> Vec<Arc<ServedResource>> {
        let custom = self.catalog.load();
        kinds()
            .iter()
            .filter(|kind| self.runtime_config.serves(&kind.info))
            .chain(custom.kinds())
            .cloned()
            .collect()
    }

    pub fn store(&self) -> &Arc<dyn Store> {
        &self.store
    }

    /// Authorizes a resource request.
    ///
    /// # Errors
    /// 403 with the authorizer's reason; if authorized, 404 or 405 for what is not served, see [`served`].
    pub async fn authorize(
        &self,
        user: Arc<UserInfo>,
        attributes: RequestAttributes,
    ) -> Result<AuthorizedRequest, Error> {
        self.check_permission(&user, &attributes).await?;
        let found = self.find(&attributes.group, &attributes.version, &attributes.resource);
        let kind = match found {
            Some(kind) => kind,
            None => self
                .find_newly_established(&attributes)
                .await
                .ok_or_else(Error::no_such_path)?,
        };
        served::check(&kind, &attributes)?;
        Ok(AuthorizedRequest {
            user,
            attributes,
            kind,
            reserved: Arc::default(),
            _sealed: Sealed,
        })
    }

    /// Authorizes a request that the API server makes itself.
    ///
    /// # Errors
    /// As [`Registry::authorize`].
    pub async fn authorize_loopback(&self, attributes: RequestAttributes) -> Result<AuthorizedRequest, Error> {
        self.authorize(Arc::new(UserInfo::apiserver()), attributes).await
    }

    pub fn authorizer(&self) -> &dyn Authorizer {
        &*self.authorizer
    }

    /// Evaluates a review and returns the object with its status.
    ///
    /// # Errors
    /// If the review is invalid.
    pub async fn review(&self, access: &AuthorizedRequest, mut object: Value) -> Result<Value, Error> {
        let options = WriteOptions::default();
        create::ensure_namespace(access, &mut object)?;
        let mut named = access.clone();
        named.attributes.name = meta::text(&object, "name").to_owned();
        self.admit(
            &named,
            AdmissionOperation::Create,
            AdmissionOptions::Write(&options),
            &mut object,
        )
        .await?;
        self.reviewer
            .review(&access.user, &access.kind.info, access.namespace(), object)
            .await
    }

    /// Handles a `TokenRequest` for the named service account and returns it with warnings.
    ///
    /// # Errors
    /// 404 if the account does not exist; an error if the request is invalid.
    pub async fn issue_token(
        &self,
        access: &AuthorizedRequest,
        mut request: Value,
    ) -> Result<(Value, Vec<String>), Error> {
        let options = WriteOptions::default();
        create::ensure_namespace(access, &mut request)?;
        self.admit(
            access,
            AdmissionOperation::Create,
            AdmissionOptions::Write(&options),
            &mut request,
        )
        .await?;
        self.reviewer
            .token(access.namespace(), &access.attributes.name, request)
            .await
    }

    /// Runs admission for a write that does not store the request's object (`Create` of a binding, eviction or token,
    /// and `Connect`). `object` is the body or the connect options.
    ///
    /// # Errors
    /// 403 from admission.
    pub async fn admit(
        &self,
        access: &AuthorizedRequest,
        operation: AdmissionOperation,
        options: AdmissionOptions<'_>,
        object: &mut Value,
    ) -> Result<(), Error> {
        let request = access.admission_request(operation, None, options);
        self.admission.mutate(&request, object).await?;
        self.admission.validate(&request, object).await
    }

    /// Authorizes any request.
    ///
    /// # Errors
    /// 403 with the authorizer's reason.
    pub async fn check_permission(&self, user: &UserInfo, attributes: &RequestAttributes) -> Result<(), Error> {
        let reason = match self.authorizer.authorize(user, attributes).await {
            AuthorizationDecision::Allow(reason) => {
                audit::annotate("authorization.k8s.io/decision", "allow");
                audit::annotate("authorization.k8s.io/reason", reason);
                return Ok(());
            }
            AuthorizationDecision::Deny(reason) | AuthorizationDecision::NoOpinion(reason) => reason,
        };
        audit::annotate("authorization.k8s.io/decision", "forbid");
        audit::annotate("authorization.k8s.io/reason", reason.as_str());
        Err(forbidden(user, attributes, &reason))
    }
}

/// One served resource in one version.
pub struct ServedResource {
    /// The resource in the requested group and version.
    pub info: Arc<ResourceInfo>,
    /// The resource in its storage group and version. Same as `info` for a custom kind, whose objects carry their own
    /// version.
    pub storage: Arc<ResourceInfo>,
    pub strategy: KindStrategy,
    /// Store key prefix of all its objects, such as `core/pods/`.
    pub prefix: String,
    gated_fields: gated_fields::GatedFields,
    conversions: shared_conversion::SharedConversions,
}

/// 406 for custom objects in protobuf.
pub fn no_protobuf() -> Error {
    let mut error = Error::not_acceptable(&[]);
    error.message = "object *unstructured.Unstructured does not implement the protobuf marshalling interface and cannot be encoded to a protobuf message".into();
    error
}

pub enum KindStrategy {
    /// From the table in `kinds`.
    BuiltIn(&'static dyn Strategy),
    /// From a CRD. A trait object, because otherwise the compiler would walk the whole CRD type to check `Send` for
    /// every future that holds a kind.
    Custom(Arc<dyn Deref<Target = CustomStrategy> + Send + Sync>),
}

impl Deref for KindStrategy {
    type Target = dyn Strategy;

    fn deref(&self) -> &Self::Target {
        match self {
            Self::BuiltIn(strategy) => *strategy,
            Self::Custom(strategy) => &***strategy,
        }
    }
}

impl ServedResource {
    /// The store key of an object; `namespace` is empty for cluster-scoped kinds.
    pub fn key(&self, namespace: &str, name: &str) -> String {
        format!("{}{namespace}/{name}", self.prefix)
    }

    /// The CRD-based strategy, if this is a custom kind.
    pub fn custom(&self) -> Option<&CustomStrategy> {
        match &self.strategy {
            KindStrategy::BuiltIn(_) => None,
            KindStrategy::Custom(custom) => Some(custom),
        }
    }

    /// The requested API version, such as `v1` or `apps/v1`.
    pub fn api_version(&self) -> String {
        api::join_api_version(&self.info.group, &self.info.version)
    }

    /// The storage API version.
    pub(crate) fn storage_api_version(&self) -> String {
        api::join_api_version(&self.storage.group, &self.storage.version)
    }

    /// True if stored objects are served without conversion.
    pub fn is_storage_version(&self) -> bool {
        Arc::ptr_eq(&self.info, &self.storage)
    }

    /// The schema of the stored form.
    pub(crate) fn message(&self) -> &'static Message {
        self.storage.message
    }

    /// True for review kinds, which are created but never stored.
    pub fn is_review(&self) -> bool {
        matches!(&*self.info.group, "authentication.k8s.io" | "authorization.k8s.io")
    }

    /// True for the `bindings` resource, which assigns a pod to a node.
    pub fn is_bindings(&self) -> bool {
        self.info.group.is_empty() && self.info.resource == "bindings"
    }

    /// A stored object as JSON in the requested version, cached for all readers.
    ///
    /// # Errors
    /// If the stored bytes cannot be decoded.
    pub fn json(&self, entry: &StoreEntry) -> Result<Bytes, Error> {
        if self.custom().is_some() || !self.is_storage_version() {
            return self.json_uncached(entry);
        }
        if let Some(json) = entry.cached_json() {
            return Ok(json);
        }
        // The copy drops spare capacity. Shrinking in place would let mimalloc keep up to half of that.
        let json = Bytes::copy_from_slice(&self.message_to_json(&entry.value)?);
        entry.cache_json(json.clone());
        Ok(json)
    }

    /// Like `json`, but not cached. Used for write responses, which may have no other reader.
    ///
    /// # Errors
    /// If the stored bytes cannot be decoded.
    pub fn json_uncached(&self, entry: &StoreEntry) -> Result<Bytes, Error> {
        if let Some(custom) = self.custom() {
            return custom.text(&entry.value);
        }
        if !self.is_storage_version() {
            let value = convert::from_storage(self, self.stored_value(entry)?);
            return Ok(text::to_ordered_json(&value, Some(self.info.message)).into());
        }
        match entry.cached_json() {
            Some(json) => Ok(json),
            None => self.message_to_json(&entry.value),
        }
    }

    /// Converts a storage-version message to JSON.
    fn message_to_json(&self, message: &[u8]) -> Result<Bytes, Error> {
        let mut out = Vec::with_capacity(message.len() * 2 + 64);
        api::codec::proto_to_json(
            self.message(),
            &self.storage_api_version(),
            &self.storage.kind,
            message,
            &mut out,
        )
        .map_err(Error::internal)?;
        Ok(out.into())
    }

    /// A stored object as a protobuf message in the requested version.
    ///
    /// # Errors
    /// If the stored bytes cannot be decoded.
    pub fn proto(&self, entry: &StoreEntry) -> Result<Bytes, Error> {
        if self.is_storage_version() {
            return Ok(entry.value.clone());
        }
        let value = self.value(entry)?;
        api::codec::value_to_proto(self.info.message, &value)
            .map(Bytes::from)
            .map_err(Error::internal)
    }

    /// A stored object in the requested version.
    ///
    /// # Errors
    /// If the stored bytes cannot be decoded.
    pub fn value(&self, entry: &StoreEntry) -> Result<Value, Error> {
        Ok(convert::from_storage(self, self.stored_value(entry)?))
    }

    /// A stored object in the storage version.
    ///
    /// # Errors
    /// If the stored bytes cannot be decoded.
    pub fn stored_value(&self, entry: &StoreEntry) -> Result<Value, Error> {
        self.decode_stored(&entry.value)
    }

    fn decode_stored(&self, message: &[u8]) -> Result<Value, Error> {
        match self.custom() {
            Some(custom) => custom.value(message),
            None => self.with_type(api::codec::proto_to_value(self.message(), message)),
        }
    }

    /// A stored object with [packed](api::codec::packed) field sets.
    fn decode_packed(&self, message: &[u8]) -> Result<Value, Error> {
        match self.custom() {
            Some(custom) => custom.packed_value(message),
            None => self.with_type(api::codec::proto_to_packed_value(self.message(), message)),
        }
    }

    fn with_type(&self, decoded: Result<Value, api::codec::Error>) -> Result<Value, Error> {
        let mut value = decoded.map_err(Error::internal)?;
        if let Some(map) = value.as_object_mut() {
            map.insert("apiVersion".into(), self.storage_api_version().into());
            map.insert("kind".into(), (*self.storage.kind).into());
        }
        Ok(value)
    }

    /// The object in the Kubernetes protobuf envelope.
    ///
    /// # Errors
    /// 406 for custom objects, which have no protobuf encoding; an error if the stored bytes cannot be decoded.
    pub fn envelope(&self, entry: &StoreEntry) -> Result<Vec<u8>, Error> {
        if self.custom().is_some() {
            return Err(no_protobuf());
        }
        Ok(api::codec::wrap(
            &self.api_version(),
            &self.info.kind,
            &self.proto(entry)?,
        ))
    }

    /// The resource as error messages name it.
    pub fn group_resource(&self) -> api::GroupResource {
        api::GroupResource {
            group: self.info.group.clone().into_owned(),
            resource: self.info.resource.clone().into_owned(),
        }
    }

    /// The kind as validation errors name it. Uses the storage group, since events have two groups.
    pub(crate) fn group_kind(&self) -> api::GroupKind {
        api::GroupKind {
            group: self.storage.group.clone().into_owned(),
            kind: self.storage.kind.clone().into_owned(),
        }
    }
}

/// Every built-in resource, in the order of `api::resources::all`.
pub fn kinds() -> &'static [Arc<ServedResource>] {
    static KINDS: OnceLock<Vec<Arc<ServedResource>>> = OnceLock::new();
    KINDS.get_or_init(|| {
        let infos: Vec<Arc<ResourceInfo>> = resources::all().iter().cloned().map(Arc::new).collect();
        infos.iter().map(|info| Arc::new(register(info, &infos))).collect()
    })
}

/// A built-in resource by group, version and plural.
pub fn find(group: &str, version: &str, resource: &str) -> Option<&'static Arc<ServedResource>> {
    static INDEX: OnceLock<HashMap<(&str, &str), Vec<&'static Arc<ServedResource>>>> = OnceLock::new();
    let index = INDEX.get_or_init(|| {
        let mut index: HashMap<_, Vec<_>> = HashMap::new();
        for kind in kinds() {
            index
                .entry((&*kind.info.group, &*kind.info.resource))
                .or_default()
                .push(kind);
        }
        index
    });
    index
        .get(&(group, resource))?
        .iter()
        .copied()
        .find(|k| k.info.version == version)
}

fn register(info: &Arc<ResourceInfo>, all: &[Arc<ResourceInfo>]) -> ServedResource {
    static DEFAULT_STRATEGY: GenericStrategy = GenericStrategy { generation: false };
    // Events are the same objects in two API groups.
    let (group, version) = match (&*info.group, &*info.resource) {
        ("events.k8s.io", "events") => ("", "v1"),
        (group, _) => (group, &*info.storage_version),
    };
    let storage = all
        .iter()
        .find(|i| i.group == group && i.version == version && i.resource == info.resource)
        .unwrap_or(info)
        .clone();
    let strategy = kinds::STRATEGIES
        .iter()
        .find(|(g, r, _)| *g == storage.group && *r == storage.resource)
        .map_or(&DEFAULT_STRATEGY as &dyn Strategy, |(_, _, strategy)| *strategy);
    let group = if storage.group.is_empty() {
        "core"
    } else {
        &storage.group
    };
    ServedResource {
        prefix: format!("{group}/{}/", storage.resource),
        gated_fields: gated_fields::GatedFields::of(storage.message),
        conversions: Default::default(),
        info: info.clone(),
        storage,
        strategy: KindStrategy::BuiltIn(strategy),
    }
}
