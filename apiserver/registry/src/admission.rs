//! The admission and review interfaces that the registry calls. They are implemented in higher-level crates.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::Arc;

use api::resources::ResourceInfo;
use async_trait::async_trait;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::OwnedMutexGuard;
use types::access::{RequestAttributes, UserInfo};
use types::options::{DeleteOptions, WriteOptions};
use types::strategy::TxnExtras;

use super::ServedResource;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AdmissionOperation {
    /// A new object, or a subresource that is created (binding, eviction, token).
    Create,
    Update,
    /// A deletion; `object` is the current object.
    Delete,
    /// A stream or proxy to a pod, node or service.
    Connect,
}

impl AdmissionOperation {
    pub fn name(self) -> &'static str {
        match self {
            Self::Create => "CREATE",
            Self::Update => "UPDATE",
            Self::Delete => "DELETE",
            Self::Connect => "CONNECT",
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub enum AdmissionOptions<'a> {
    Write(&'a WriteOptions),
    Delete(&'a DeleteOptions),
    /// For `Connect`.
    None,
}

/// A request as seen by admission. Objects are in their kind's storage version, and their field sets may be
/// [packed](api::codec::packed).
pub struct AdmissionRequest<'a> {
    pub user: &'a UserInfo,
    /// `name` is filled in once it is known.
    pub attributes: &'a RequestAttributes,
    /// The resource's entry in the resource table.
    pub resource: &'a ResourceInfo,
    /// `Create` for an update that creates the object.
    pub operation: AdmissionOperation,
    /// The old object of an update or delete.
    pub old: Option<&'a Value>,
    pub options: AdmissionOptions<'a>,
    /// The resource in the requested version.
    pub kind: Option<Arc<ServedResource>>,
    /// `metadata.generateName`; the name is generated after the mutating plugins have run.
    pub generate_name: &'a str,
    warnings: Mutex<Vec<String>>,
    reinvocation: Mutex<ReinvocationState>,
}

/// State of the second pass, in which mutating plugins see the changes of later plugins.
#[derive(Default)]
struct ReinvocationState {
    wanted: bool,
    running: bool,
    notes: BTreeMap<&'static str, Box<dyn Any + Send>>,
}

impl<'a> AdmissionRequest<'a> {
    pub fn new(
        user: &'a UserInfo,
        attributes: &'a RequestAttributes,
        resource: &'a ResourceInfo,
        operation: AdmissionOperation,
        old: Option<&'a Value>,
        options: AdmissionOptions<'a>,
    ) -> Self {
        Self {
            user,
            attributes,
            resource,
            operation,
            old,
            options,
            kind: None,
            generate_name: "",
            warnings: Mutex::default(),
            reinvocation: Mutex::default(),
        }
    }

    /// Whether nothing may be persisted.
    pub fn dry_run(&self) -> bool {
        match self.options {
            AdmissionOptions::Write(options) => options.dry_run,
            AdmissionOptions::Delete(options) => options.dry_run,
            AdmissionOptions::None => false,
        }
    }

    /// The options as a `meta.k8s.io/v1` object; null for `Connect`.
    pub fn options_value(&self) -> Value {
        match (self.options, self.operation) {
            (AdmissionOptions::Write(options), AdmissionOperation::Create) => options.to_value("CreateOptions"),
            (AdmissionOptions::Write(options), _) => options.to_value("UpdateOptions"),
            (AdmissionOptions::Delete(options), _) => options.to_value(),
            (AdmissionOptions::None, _) => Value::Null,
        }
    }

    /// Adds an audit annotation. The first value for a key wins.
    pub fn annotate(&self, key: impl AsRef<str>, value: impl Into<String>) {
        access::audit::annotate(key.as_ref(), value);
    }

    /// The object's name for messages, or its `generateName` while it has none.
    pub fn display_name(&self) -> &str {
        match (self.attributes.name.as_str(), self.generate_name) {
            ("", "") => "Unknown",
            ("", prefix) => prefix,
            (name, _) => name,
        }
    }

    /// Adds a `Warning` header to the response, whether or not the request succeeds.
    pub fn warn(&self, text: impl Into<String>) {
        self.warnings.lock().extend(add_warnings([text.into()]));
    }

    /// Takes the warnings added so far. Only non-REST requests collect them here.
    pub fn take_warnings(&self) -> Vec<String> {
        std::mem::take(&mut self.warnings.lock())
    }

    /// Requests a second pass of all mutating plugins, because this plugin's changes may affect earlier ones.
    pub fn request_reinvocation(&self) {
        self.reinvocation.lock().wanted = true;
    }

    /// True during the second pass.
    pub fn is_reinvocation(&self) -> bool {
        self.reinvocation.lock().running
    }

    /// Starts the second pass if a plugin requested it. There is no third.
    pub fn reinvoke(&self) -> bool {
        let mut state = self.reinvocation.lock();
        let begins = state.wanted && !state.running;
        state.running |= begins;
        begins
    }

    /// Saves plugin state from the first pass for the second.
    pub fn save_plugin_state(&self, plugin: &'static str, note: impl Any + Send) {
        self.reinvocation.lock().notes.insert(plugin, Box::new(note));
    }

    pub fn take_plugin_state<T: Any>(&self, plugin: &'static str) -> Option<T> {
        let note = self.reinvocation.lock().notes.remove(plugin)?;
        note.downcast().ok().map(|note| *note)
    }
}

tokio::task_local! {
    /// Warnings for the response to the current REST request.
    static RESPONSE_WARNINGS: Mutex<Vec<String>>;
}

/// Adds `Warning` headers, in order, to the current request's response, even if it fails. Outside a REST request the
/// warnings are returned instead, to become part of the result.
pub fn add_warnings(texts: impl IntoIterator<Item = String>) -> Vec<String> {
    let mut texts = Vec::from_iter(texts);
    let _ = RESPONSE_WARNINGS.try_with(|left| left.lock().append(&mut texts));
    texts
}

/// Runs a request handler and returns its result with the collected warnings.
pub async fn collecting_warnings<T>(call: impl Future<Output = T>) -> (T, Vec<String>) {
    RESPONSE_WARNINGS
        .scope(Mutex::default(), async {
            let outcome = call.await;
            (
                outcome,
                RESPONSE_WARNINGS.with(|left| std::mem::take(&mut *left.lock())),
            )
        })
        .await
}

/// Conditions, changes and locks that admission adds to a write's transaction.
#[derive(Default)]
pub struct AdmissionReservation {
    /// Extra conditions and changes. If a condition fails, the reservation is retried.
    pub extra: TxnExtras,
    /// Locks held until the transaction ends, because concurrent writes on this server would conflict on the same
    /// condition.
    pub locks: Vec<OwnedMutexGuard<()>>,
}

/// Admission hooks of a write: before validation (mutate), after it (validate) and in its transaction (reserve).
#[async_trait]
pub trait Admission: Send + Sync + 'static {
    /// May change the object. Runs after defaulting and before validation. The object is null for `Delete` and the
    /// connect options for `Connect`; changes to either are ignored.
    async fn mutate(&self, request: &AdmissionRequest<'_>, object: &mut Value) -> Result<(), api::Error>;
    /// May only reject.
    async fn validate(&self, request: &AdmissionRequest<'_>, object: &Value) -> Result<(), api::Error>;
    /// The conditions and changes to commit together with this object. `again` is set after a failed condition, when
    /// this replica's cached state cannot be trusted.
    async fn reserve(
        &self,
        request: &AdmissionRequest<'_>,
        object: &Value,
        again: bool,
    ) -> Result<AdmissionReservation, api::Error>;
}

/// Handles review resources, which are created but never stored.
#[async_trait]
pub trait Reviewer: Send + Sync + 'static {
    /// Token and access reviews: returns the posted object with its status filled in.
    async fn review(
        &self,
        user: &UserInfo,
        resource: &ResourceInfo,
        namespace: &str,
        object: Value,
    ) -> Result<Value, api::Error>;
    /// Handles a service account `TokenRequest`: returns the posted object, defaulted and with its status, plus
    /// warnings.
    async fn token(&self, namespace: &str, account: &str, request: Value) -> Result<(Value, Vec<String>), api::Error>;
}
