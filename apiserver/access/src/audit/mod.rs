//! Audit logging: the policy, the record of each in-flight request, and the backends. It never rejects a request, nor
//! delays one longer than a log write.
//!
//! The current record is task-local, so [`annotate`] works anywhere below the HTTP stack, for REST and gRPC. Bodies
//! with credentials (Secrets, tokens) are never recorded, whatever the policy says.

pub mod config;
pub(crate) mod event;
pub(crate) mod log;
pub mod policy;
pub(crate) mod truncate;
pub(crate) mod webhook;

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;

use api::Error;
use daemon::metrics::RegistryExt;
use jiff::Timestamp;
use parking_lot::Mutex;
use prometheus::{IntCounter, IntCounterVec};
use serde_json::{Value, json};
use types::access::{RequestAttributes, UserInfo};

use crate::authn::review::user_value;
use event::{AuditEvent, ObjectReference};
use log::AuditLog;
use policy::{AuditLevel, AuditPolicy, AuditStage, RequestAuditConfig};

/// Objects larger than this many bytes are omitted, and the event is annotated with [`TRUNCATED`].
pub const MAX_OBJECT: usize = 10 << 20;
const TRUNCATED: &str = "audit.k8s.io/truncated";

tokio::task_local! {
    static CURRENT: Arc<AuditRecord>;
}

/// Annotates the current request's record, if any. The first value of a key wins.
///
/// Keys have the form `<component domain>/<name>`, like `authorization.k8s.io/decision`.
pub fn annotate(key: &str, value: impl Into<String>) {
    with_current(|record| record.annotate(key, value.into()));
}

/// Records the authenticated user and emits `RequestReceived`.
pub fn received(user: &UserInfo) {
    with_current(|record| record.received(user));
}

/// Records the impersonated user, and the verb that allowed a constrained impersonation.
pub fn impersonated(user: &UserInfo, constraint: Option<&str>) {
    with_current(|record| {
        let mut event = record.event.lock();
        event.impersonated_user = Some(user_value(user));
        event.authentication_metadata = constraint.map(|verb| json!({"impersonationConstraint": verb}));
    });
}

/// Records the attributes of a gRPC call. For REST they are known from the start.
pub fn describe(attributes: &RequestAttributes) {
    with_current(|record| record.describe(attributes));
}

/// Records the error of a gRPC call, which its HTTP status does not show.
pub fn failed(error: &Error) {
    with_current(|record| record.outcome.lock().error = Some(status_of(error)));
}

/// The audit level of the current request. Check it before costly object conversions.
pub fn level() -> AuditLevel {
    CURRENT.try_with(|record| record.level()).unwrap_or_default()
}

/// Records an authentication failure with the attempted methods.
pub fn unauthenticated(methods: &str) {
    with_current(|record| record.unauthenticated(methods));
}

/// Records the request object, or the patch.
pub fn request_object(object: Value) {
    with_current(|record| record.request_object(object));
}

/// Audits one item of a batch call as a separate record.
///
/// # Errors
///
/// Those of `part`.
pub async fn part<T>(part: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    let Ok(whole) = CURRENT.try_with(Arc::clone) else {
        return part.await;
    };
    let record = Arc::new(whole.fork());
    let outcome = CURRENT.scope(record.clone(), part).await;
    if let Err(error) = &outcome {
        record.outcome.lock().error = Some(status_of(error));
    }
    record.complete(200);
    outcome
}

fn with_current(f: impl FnOnce(&AuditRecord)) {
    // There is no record outside of requests.
    let _ = CURRENT.try_with(|record| f(record));
}

/// An audit backend.
pub(crate) trait AuditBackend: Send + Sync {
    /// The plugin's name in metrics.
    fn name(&self) -> &'static str;
    /// Delivers an event.
    ///
    /// # Errors
    ///
    /// Why the event was dropped.
    fn send(&self, event: &AuditEvent) -> Result<(), String>;
}

impl AuditBackend for AuditLog {
    fn name(&self) -> &'static str {
        "log"
    }

    fn send(&self, event: &AuditEvent) -> Result<(), String> {
        let mut line = serde_json::to_vec(event).map_err(|e| e.to_string())?;
        line.push(b'\n');
        self.write(&line).map_err(|e| e.to_string())
    }
}

pub struct Auditor {
    policy: AuditPolicy,
    sinks: Vec<Box<dyn AuditBackend>>,
    events: IntCounter,
    levels: IntCounterVec,
    lost: IntCounterVec,
}

impl Auditor {
    /// # Errors
    ///
    /// The metrics are already registered.
    pub(crate) fn new(
        policy: AuditPolicy,
        sinks: Vec<Box<dyn AuditBackend>>,
        metrics: &prometheus::Registry,
    ) -> prometheus::Result<Arc<Auditor>> {
        let auditor = Auditor {
            policy,
            sinks,
            events: metrics.int_counter(
                "apiserver_audit_event_total",
                "Audit events generated and sent to the backends.",
            )?,
            levels: metrics.int_counter_vec("apiserver_audit_level_total", "Policy levels of requests.", &["level"])?,
            lost: metrics.int_counter_vec(
                "apiserver_audit_error_total",
                "Audit events that were lost.",
                &["plugin"],
            )?,
        };
        Ok(Arc::new(auditor))
    }

    fn send(&self, event: &AuditEvent) {
        self.events.inc();
        for sink in &self.sinks {
            if let Err(why) = sink.send(event) {
                self.lost.with_label_values(&[sink.name()]).inc();
                tracing::error!(backend = sink.name(), why, id = event.audit_id, "lost an audit event");
            }
        }
    }
}

/// Request data available before authentication.
#[derive(Clone, Debug, Default)]
pub struct RequestStart {
    /// Value of the `Audit-Id` response header.
    pub id: String,
    /// Path and query.
    pub uri: String,
    /// The client's address and those forwarded by proxies.
    pub source_ips: Vec<String>,
    pub user_agent: String,
}

#[derive(Clone, Debug, Default)]
struct RequestOutcome {
    error: Option<Value>,
    done: bool,
}

pub struct AuditRecord {
    auditor: Arc<Auditor>,
    attributes: Mutex<Option<RequestAttributes>>,
    user: Mutex<Option<UserInfo>>,
    verdict: Mutex<RequestAuditConfig>,
    event: Mutex<AuditEvent>,
    outcome: Mutex<RequestOutcome>,
}

impl AuditRecord {
    /// The policy is not evaluated yet: the user and, for gRPC, the attributes are still missing.
    pub fn new(auditor: &Arc<Auditor>, start: RequestStart, attributes: Option<RequestAttributes>) -> Arc<AuditRecord> {
        let now = now();
        let event = AuditEvent {
            kind: "Event",
            api_version: "audit.k8s.io/v1",
            level: AuditLevel::None,
            audit_id: start.id,
            stage: AuditStage::RequestReceived,
            request_uri: start.uri,
            verb: String::new(),
            user: json!({}),
            impersonated_user: None,
            authentication_metadata: None,
            source_ips: start.source_ips,
            user_agent: start.user_agent,
            object_ref: None,
            response_status: None,
            request_object: None,
            response_object: None,
            request_received_timestamp: now.clone(),
            stage_timestamp: now,
            annotations: BTreeMap::new(),
        };
        Arc::new(AuditRecord {
            auditor: auditor.clone(),
            attributes: Mutex::new(attributes),
            user: Mutex::default(),
            verdict: Mutex::default(),
            event: Mutex::new(event),
            outcome: Mutex::default(),
        })
    }

    /// Runs `work` with this as the current record.
    pub async fn scope<T>(self: &Arc<Self>, work: impl Future<Output = T>) -> T {
        CURRENT.scope(self.clone(), work).await
    }

    /// A copy for one item of a batch call.
    fn fork(&self) -> AuditRecord {
        AuditRecord {
            auditor: self.auditor.clone(),
            attributes: Mutex::default(),
            user: Mutex::new(self.user.lock().clone()),
            verdict: Mutex::default(),
            event: Mutex::new(self.event.lock().clone()),
            outcome: Mutex::default(),
        }
    }

    pub fn level(&self) -> AuditLevel {
        self.verdict.lock().level
    }

    /// True for watches, logs and streams.
    pub fn is_long_running(&self) -> bool {
        self.attributes
            .lock()
            .as_ref()
            .is_some_and(RequestAttributes::is_long_running)
    }

    fn received(&self, user: &UserInfo) {
        self.event.lock().user = user_value(user);
        *self.user.lock() = Some(user.clone());
        self.evaluate_policy();
    }

    fn describe(&self, attributes: &RequestAttributes) {
        *self.attributes.lock() = Some(attributes.clone());
        self.evaluate_policy();
    }

    /// Evaluates the policy once both user and attributes are known.
    fn evaluate_policy(&self) {
        let (user, attributes) = (self.user.lock(), self.attributes.lock());
        let (Some(user), Some(attributes)) = (user.as_ref(), attributes.as_ref()) else {
            return;
        };
        let verdict = self.auditor.policy.evaluate(user, attributes);
        self.auditor
            .levels
            .with_label_values(&[&format!("{:?}", verdict.level)])
            .inc();
        {
            let mut event = self.event.lock();
            event.level = verdict.level;
            event.verb.clone_from(&attributes.verb);
            event.object_ref = ObjectReference::from_attributes(attributes);
        }
        *self.verdict.lock() = verdict;
        self.stage(AuditStage::RequestReceived);
    }

    fn annotate(&self, key: &str, value: String) {
        if self.level() >= AuditLevel::Metadata {
            self.event.lock().annotations.entry(key.to_owned()).or_insert(value);
        }
    }

    fn request_object(&self, object: Value) {
        let level = self.level();
        if level == AuditLevel::None {
            return;
        }
        let mut event = self.event.lock();
        if let Some(reference) = &mut event.object_ref {
            reference.complete(&object);
        }
        if level >= AuditLevel::Request {
            event.request_object = Some(self.filtered(object));
        }
    }

    pub fn response_object(&self, object: Value) {
        if self.level() >= AuditLevel::RequestResponse {
            let shown = self.filtered(object);
            self.event.lock().response_object = Some(shown);
        }
    }

    /// Marks the event as truncated.
    pub fn truncated(&self) {
        self.annotate(TRUNCATED, "true".to_owned());
    }

    fn filtered(&self, mut object: Value) -> Value {
        if self.verdict.lock().omit_managed_fields {
            without_managed_fields(&mut object);
        }
        object
    }

    /// Records that the headers of a long-running response were sent.
    pub fn started(&self, code: u16) {
        self.event.lock().response_status = Some(json!({"metadata": {}, "code": code}));
        self.stage(AuditStage::ResponseStarted);
    }

    pub fn complete(&self, code: u16) {
        let mut outcome = self.outcome.lock();
        if std::mem::replace(&mut outcome.done, true) {
            return;
        }
        let status = outcome
            .error
            .take()
            .unwrap_or_else(|| json!({"metadata": {}, "code": code}));
        drop(outcome);
        self.event.lock().response_status = Some(status);
        self.stage(AuditStage::ResponseComplete);
    }

    /// Records an error from a middleware or the handler.
    pub fn rejected(&self, error: &Error) {
        let status = status_of(error);
        if self.level() >= AuditLevel::RequestResponse {
            self.event.lock().response_object = Some(error.to_value());
        }
        self.outcome.lock().error = Some(status);
        self.complete(error.code);
    }

    /// Records an authentication failure. The policy is evaluated for an empty user.
    fn unauthenticated(&self, methods: &str) {
        self.received(&UserInfo::default());
        let why = format!("Authentication failed, attempted: {methods}");
        self.outcome.lock().done = true;
        self.event.lock().response_status =
            Some(json!({"metadata": {}, "status": "Failure", "message": why, "reason": "Unauthorized", "code": 401}));
        self.stage(AuditStage::ResponseStarted);
    }

    /// Records that the handler panicked.
    pub fn panicked(&self) {
        self.outcome.lock().done = true;
        self.event.lock().response_status = Some(json!({"metadata": {}, "status": "Failure",
            "message": "APIServer panic'd", "reason": "InternalError", "code": 500}));
        self.stage(AuditStage::Panic);
    }

    fn stage(&self, stage: AuditStage) {
        let verdict = self.verdict.lock().clone();
        if verdict.level == AuditLevel::None || verdict.omitted.contains(&stage) {
            return;
        }
        let mut event = self.event.lock();
        event.stage = stage;
        event.stage_timestamp = now();
        self.auditor.send(&event);
    }
}

/// The current time with microsecond precision, like upstream's MicroTime.
fn now() -> String {
    Timestamp::now().strftime("%Y-%m-%dT%H:%M:%S%.6fZ").to_string()
}

/// The part of a Status that is recorded at every level.
fn status_of(error: &Error) -> Value {
    let mut status = error.to_value();
    if let Some(status) = status.as_object_mut() {
        status.remove("apiVersion");
        status.remove("kind");
        status.insert("metadata".into(), json!({}));
    }
    status
}

fn without_managed_fields(object: &mut Value) {
    if let Some(meta) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        meta.remove("managedFields");
    }
    for item in object
        .get_mut("items")
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
    {
        without_managed_fields(item);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, Default)]
    struct MemorySink(Arc<Mutex<Vec<Value>>>);

    impl AuditBackend for MemorySink {
        fn name(&self) -> &'static str {
            "memory"
        }

        fn send(&self, event: &AuditEvent) -> Result<(), String> {
            self.0
                .lock()
                .push(serde_json::to_value(event).map_err(|e| e.to_string())?);
            Ok(())
        }
    }

    fn attributes(resource: &str) -> RequestAttributes {
        RequestAttributes {
            verb: "create".into(),
            is_resource: true,
            version: "v1".into(),
            resource: resource.into(),
            namespace: "dev".into(),
            ..RequestAttributes::default()
        }
    }

    fn auditor(policy: &str) -> (Arc<Auditor>, MemorySink) {
        let sink = MemorySink::default();
        let policy = policy::tests::policy(policy).unwrap_or_else(|e| panic!("{e}"));
        let auditor = Auditor::new(policy, vec![Box::new(sink.clone())], &prometheus::Registry::new());
        (auditor.unwrap_or_else(|e| panic!("{e}")), sink)
    }

    #[tokio::test]
    async fn request_is_recorded_at_each_stage() {
        let (auditor, sink) = auditor("omitManagedFields: true\nrules: [{level: RequestResponse}]");
        let start = RequestStart {
            id: "id".into(),
            uri: "/api/v1/namespaces/dev/configmaps".into(),
            ..RequestStart::default()
        };
        let record = AuditRecord::new(&auditor, start, Some(attributes("configmaps")));
        record
            .scope(async {
                received(&UserInfo::anonymous());
                annotate("a.io/one", "1");
                annotate("a.io/one", "2");
                assert_eq!(level(), AuditLevel::RequestResponse);
                request_object(json!({"metadata": {"name": "m", "managedFields": []}}));
            })
            .await;
        record.response_object(json!({"items": [{"metadata": {"uid": "u", "managedFields": []}}]}));
        record.complete(201);
        record.complete(201);
        let events = sink.0.lock();
        let stages: Vec<&str> = events.iter().filter_map(|e| e["stage"].as_str()).collect();
        assert_eq!(stages, ["RequestReceived", "ResponseComplete"]);
        let last = &events[1];
        assert_eq!(last["annotations"], json!({"a.io/one": "1"}));
        assert_eq!(
            last["objectRef"],
            json!({"resource": "configmaps", "namespace": "dev", "name": "m", "apiVersion": "v1"})
        );
        assert_eq!(last["requestObject"], json!({"metadata": {"name": "m"}}));
        assert_eq!(last["responseObject"], json!({"items": [{"metadata": {"uid": "u"}}]}));
        assert_eq!(last["responseStatus"], json!({"metadata": {}, "code": 201}));
        assert_eq!(last["user"]["username"], "system:anonymous");
    }

    #[tokio::test]
    async fn oversized_events_omit_objects() {
        let (policy, sink) = (
            policy::tests::policy("omitStages: [RequestReceived]\nrules: [{level: Request}]"),
            MemorySink::default(),
        );
        let small = truncate::TruncatingBackend {
            sink: Box::new(sink.clone()),
            largest: 1000,
        };
        let auditor = Auditor::new(policy.unwrap(), vec![Box::new(small)], &prometheus::Registry::new()).unwrap();
        for (uri, data) in [("/a", 10), ("/b", 1000), (&*"/c".repeat(500), 10)] {
            let start = RequestStart {
                uri: uri.to_owned(),
                ..RequestStart::default()
            };
            let record = AuditRecord::new(&auditor, start, Some(attributes("configmaps")));
            record
                .scope(async {
                    received(&UserInfo::anonymous());
                    request_object(json!({"data": "x".repeat(data)}));
                })
                .await;
            record.complete(201);
        }
        let events = sink.0.lock();
        let seen: Vec<_> = events
            .iter()
            .map(|e| (e.get("requestObject").is_some(), &e["annotations"][TRUNCATED]))
            .collect();
        assert_eq!(seen, [(true, &Value::Null), (false, &json!("true"))]);
    }

    #[tokio::test]
    async fn batch_items_get_own_records_and_secrets_have_no_bodies() {
        let (auditor, sink) = auditor("omitStages: [RequestReceived]\nrules: [{level: RequestResponse}]");
        let record = AuditRecord::new(&auditor, RequestStart::default(), None);
        record
            .scope(async {
                received(&UserInfo::anonymous());
                for (resource, outcome) in [("pods", Ok(())), ("secrets", Err(Error::bad_request("no")))] {
                    let _ = part(async {
                        describe(&attributes(resource));
                        request_object(json!({"data": "x"}));
                        outcome
                    })
                    .await;
                }
            })
            .await;
        record.complete(200);
        let events = sink.0.lock();
        assert_eq!(events.len(), 2, "the call as a whole is about nothing: {events:?}");
        assert_eq!(events[0]["requestObject"], json!({"data": "x"}));
        assert_eq!(
            (&events[1]["level"], events[1].get("requestObject")),
            (&json!("Metadata"), None)
        );
        assert_eq!(events[1]["responseStatus"]["code"], 400);
    }
}
