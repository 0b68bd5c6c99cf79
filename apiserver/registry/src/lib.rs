//! The generic registry: one pipeline (authorize, admit, validate, store) for every resource, behind both REST and
//! gRPC.
//!
//! Kind-specific behaviour lives in its [`strategy::Strategy`]. This crate is independent of HTTP and gRPC.

use std::sync::Arc;
use std::time::Duration;

use access::audit;
use api::Error;
use jiff::Timestamp;
use runtime_config::RuntimeConfig;
use serde_json::Value;
use store::Store;
use types::access::{AuthorizationDecision, Authorizer, RequestAttributes, UserInfo};
use types::errors::forbidden;
use types::meta;
use types::options::WriteOptions;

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
pub mod import;
pub mod large_objects;
pub mod memory;
mod partial;
pub mod patch;
pub mod pods;
mod read;
mod redaction;
mod resource;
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
pub use redaction::gets_redacted_pods;
pub use resource::{KindStrategy, ServedResource, find, kinds, no_protobuf};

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
    memory: Arc<memory::RequestMemory>,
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
            memory: Arc::default(),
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
