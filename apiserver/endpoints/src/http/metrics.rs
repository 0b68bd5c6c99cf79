//! Request metrics under upstream's names.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use api::Error;
use api::resources::ResourceInfo;
use bytes::Bytes;
use daemon::metrics::RegistryExt;
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::BodyExt;
use parking_lot::RwLock;
use prometheus::{Histogram, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Registry};

use super::ServerState;
use super::body::{Body, BodyError, Request, Response};
use super::layer::Next;
use super::negotiate::{APPLY, media_type};
use super::request_info::RequestInfo;
use super::router::info;
use crate::series::{self, Labels};

const BUCKETS: &[f64] = &[
    0.005, 0.025, 0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1.0, 1.25, 1.5, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0, 10.0, 15.0, 20.0, 30.0,
    45.0, 60.0,
];
const LABELS: &[&str] = &[
    "verb",
    "dry_run",
    "group",
    "version",
    "resource",
    "subresource",
    "scope",
    "component",
    "code",
];

/// The labels of metrics without `dry_run` and `code`.
const REQUEST_LABELS: &[&str] = &[
    "verb",
    "group",
    "version",
    "resource",
    "subresource",
    "scope",
    "component",
];
const WATCHED: &[&str] = &["group", "version", "resource"];
const EVENT_SIZES: &[f64] = &[1024.0, 2048.0, 4096.0, 8192.0, 16384.0, 32768.0, 65536.0, 131072.0];
const SIZES: &[f64] = &[1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9];
const IDENTITY_BUCKETS: &[f64] = &[
    0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024, 2.048, 4.096, 8.192, 16.384,
];

pub struct ServerMetrics {
    /// For `/metrics`.
    pub registry: Registry,
    requests: IntCounterVec,
    durations: HistogramVec,
    own_durations: HistogramVec,
    sizes: HistogramVec,
    long_running: IntGaugeVec,
    terminations: IntCounterVec,
    inflight: IntGaugeVec,
    /// `apiserver_requested_deprecated_apis`.
    pub(super) deprecated: IntGaugeVec,
    attempts: IntCounterVec,
    attempt_durations: HistogramVec,
    users: IntCounterVec,
    decisions: IntCounterVec,
    decision_durations: HistogramVec,
    series: RwLock<HashMap<u64, Arc<RequestSeries>>>,
    hasher: RandomState,
    watch_events: IntCounterVec,
    watch_sizes: HistogramVec,
    /// `apiserver_storage_objects`.
    pub objects: IntGaugeVec,
    /// `apiserver_storage_revision`, of the store behind this server.
    pub revision: IntGauge,
}

/// Cached metric handles for one label set.
struct RequestSeries {
    labels: [Box<str>; LABELS.len()],
    requests: IntCounter,
    /// Only for requests that are not long-running.
    timed: OnceLock<RequestHistograms>,
}

struct RequestHistograms {
    durations: Histogram,
    own_durations: Histogram,
    sizes: Histogram,
}

/// The metric handles for the events of one watch.
pub(crate) struct WatchMeter {
    events: IntCounter,
    sizes: Histogram,
}

impl WatchMeter {
    /// Records a batch of events with this total size; each event is counted with the mean size.
    pub(crate) fn sent(&self, events: usize, bytes: usize) {
        self.events.inc_by(events as u64);
        (0..events).for_each(|_| self.sizes.observe(bytes as f64 / events as f64));
    }
}

impl ServerMetrics {
    /// Registers all metrics.
    ///
    /// # Errors
    ///
    /// A metric is already registered.
    pub fn new(registry: Registry) -> Result<Self, prometheus::Error> {
        Ok(Self {
            requests: registry.int_counter_vec(
                "apiserver_request_total",
                "Requests by verb, resource and response code.",
                LABELS,
            )?,
            durations: registry.histogram_vec(
                "apiserver_request_duration_seconds",
                "Request latency in seconds.",
                BUCKETS,
                &LABELS[..LABELS.len() - 1],
            )?,
            own_durations: registry.histogram_vec(
                "apiserver_request_sli_duration_seconds",
                "Request latency in seconds, excluding priority and fairness queue wait.",
                BUCKETS,
                REQUEST_LABELS,
            )?,
            sizes: registry.histogram_vec(
                "apiserver_response_sizes",
                "Response sizes in bytes.",
                SIZES,
                REQUEST_LABELS,
            )?,
            long_running: registry.int_gauge_vec(
                "apiserver_longrunning_requests",
                "Active long-running requests.",
                REQUEST_LABELS,
            )?,
            terminations: registry.int_counter_vec(
                "apiserver_request_terminations_total",
                "Requests that the server terminated in self-defense, due to overload or timeout.",
                &[REQUEST_LABELS, &["code"]].concat(),
            )?,
            inflight: registry.int_gauge_vec(
                "apiserver_current_inflight_requests",
                "Requests currently in flight.",
                &["request_kind"],
            )?,
            deprecated: registry.int_gauge_vec(
                "apiserver_requested_deprecated_apis",
                "1 for each deprecated API that has been requested.",
                &["group", "version", "resource", "subresource", "removed_release"],
            )?,
            attempts: registry.int_counter_vec("authentication_attempts", "Authentication attempts.", &["result"])?,
            attempt_durations: registry.histogram_vec(
                "authentication_duration_seconds",
                "Authentication latency in seconds.",
                IDENTITY_BUCKETS,
                &["result"],
            )?,
            users: registry.int_counter_vec(
                "authenticated_user_requests",
                "Authenticated requests by username.",
                &["username"],
            )?,
            decisions: registry.int_counter_vec(
                "authorization_attempts_total",
                "Authorization attempts.",
                &["result"],
            )?,
            decision_durations: registry.histogram_vec(
                "authorization_duration_seconds",
                "Authorization latency in seconds.",
                IDENTITY_BUCKETS,
                &["result"],
            )?,
            series: RwLock::default(),
            hasher: RandomState::new(),
            watch_events: registry.int_counter_vec(
                "apiserver_watch_events_total",
                "Events that were sent to watchers.",
                WATCHED,
            )?,
            watch_sizes: registry.histogram_vec(
                "apiserver_watch_events_sizes",
                "Bytes of events that were sent to watchers.",
                EVENT_SIZES,
                WATCHED,
            )?,
            objects: registry.int_gauge_vec(
                "apiserver_storage_objects",
                "Objects in the store, when last counted.",
                &["resource"],
            )?,
            revision: registry.int_gauge("apiserver_storage_revision", "Store revision of this server's replica.")?,
            registry,
        })
    }

    /// Records an authentication attempt. `outcome` has the username, or `None` for an anonymous request.
    pub(crate) fn authenticated(&self, outcome: Result<Option<&str>, ()>, start: Instant) {
        let result = if outcome.is_ok() { "success" } else { "failure" };
        self.attempts.with_label_values(&[result]).inc();
        self.attempt_durations
            .with_label_values(&[result])
            .observe(start.elapsed().as_secs_f64());
        if let Ok(Some(name)) = outcome {
            self.users.with_label_values(&[known_user(name)]).inc();
        }
    }

    /// Records an authorization attempt.
    pub(crate) fn authorized(&self, allowed: bool, start: Instant) {
        let result = if allowed { "allowed" } else { "denied" };
        self.decisions.with_label_values(&[result]).inc();
        self.decision_durations
            .with_label_values(&[result])
            .observe(start.elapsed().as_secs_f64());
    }

    /// The most recent object count of a served resource.
    pub(crate) fn count(&self, resource: &api::GroupResource) -> u64 {
        let gauge = self.objects.with_label_values(&[&resource.to_string()]);
        u64::try_from(gauge.get()).unwrap_or(0)
    }

    /// Removes the series of resources that are no longer served.
    pub fn forget_removed_kinds(&self, served: &registry::Registry) {
        let is_served = |group: &str, version: &str, resource: &str| {
            resource.is_empty() || served.find(group, version, resource).is_some()
        };
        let keep = |labels: &Labels<'_>| is_served(labels["group"], labels["version"], labels["resource"]);
        for counter in [&self.requests, &self.terminations, &self.watch_events] {
            series::retain(counter, &keep);
        }
        for histogram in [&self.durations, &self.own_durations, &self.sizes, &self.watch_sizes] {
            series::retain(histogram, &keep);
        }
        for gauge in [&self.long_running, &self.deprecated] {
            series::retain(gauge, &keep);
        }
        // Last and entirely, so that a kind that has just returned keeps no handle to a removed series.
        self.series.write().clear();

        let names: HashSet<String> = served
            .kinds()
            .iter()
            .map(|kind| kind.group_resource().to_string())
            .collect();
        series::retain(&self.objects, &|labels| names.contains(labels["resource"]));
    }

    /// The metric handles for these label values.
    fn series(&self, labels: [&str; LABELS.len()]) -> Arc<RequestSeries> {
        let hash = self.hasher.hash_one(labels);
        let is_same = |series: &&Arc<RequestSeries>| series.labels.iter().map(|label| &**label).eq(labels);
        if let Some(series) = self.series.read().get(&hash).filter(is_same) {
            return series.clone();
        }
        let series = Arc::new(RequestSeries {
            labels: labels.map(Box::from),
            requests: self.requests.with_label_values(&labels),
            timed: OnceLock::new(),
        });
        self.series.write().insert(hash, series.clone());
        series
    }

    fn timed(&self, labels: [&str; LABELS.len()]) -> RequestHistograms {
        let [verb, _, group, version, resource, subresource, scope, component, _] = labels;
        let label_values = [verb, group, version, resource, subresource, scope, component];
        RequestHistograms {
            durations: self.durations.with_label_values(&labels[..LABELS.len() - 1]),
            own_durations: self.own_durations.with_label_values(&label_values),
            sizes: self.sizes.with_label_values(&label_values),
        }
    }

    /// Handles for the events of a watch of that resource.
    pub(crate) fn watched(&self, resource: &ResourceInfo) -> WatchMeter {
        let labels = [&*resource.group, &*resource.version, &*resource.resource];
        WatchMeter {
            events: self.watch_events.with_label_values(&labels),
            sizes: self.watch_sizes.with_label_values(&labels),
        }
    }

    /// Counts a long-running request until the guard is dropped.
    pub(crate) fn long_running(&self, served: &registry::Registry, info: &RequestInfo) -> GaugeGuard {
        let [verb, _, group, version, resource, subresource, scope, component] = labels(served, info);
        GaugeGuard::new(self.long_running.with_label_values(&[
            verb,
            group,
            version,
            resource,
            subresource,
            scope,
            component,
        ]))
    }
}

/// Increments a gauge until dropped.
pub(crate) struct GaugeGuard(IntGauge);

impl GaugeGuard {
    fn new(gauge: IntGauge) -> Self {
        gauge.inc();
        Self(gauge)
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// Counts and times a request.
pub(crate) async fn measure(state: Arc<ServerState>, request: Request, next: Next) -> Result<Response, Error> {
    let info = info(&request);
    let start = Instant::now();
    let long = info.is_long_running();
    let applies = info.attributes.verb == "patch" && media_type(request.headers()) == APPLY;
    let kind = if matches!(info.attributes.verb.as_str(), "get" | "list" | "watch") {
        "readOnly"
    } else {
        "mutating"
    };
    let inflight = (!long).then(|| GaugeGuard::new(state.metrics.inflight.with_label_values(&[kind])));
    let outcome = next.run(request).await;
    drop(inflight);
    let code = match &outcome {
        Ok(response) => response.status().as_u16(),
        Err(error) => error.code,
    };
    let [verb, dry_run, group, version, resource, subresource, scope, component] = labels(&state.registry, &info);
    let verb = if applies { "APPLY" } else { verb };
    let mut text = [0u8; 3];
    let labels = [
        verb,
        dry_run,
        group,
        version,
        resource,
        subresource,
        scope,
        component,
        digits(code, &mut text),
    ];
    let series = state.metrics.series(labels);
    series.requests.inc();
    if matches!(&outcome, Err(error) if matches!(error.code, 429 | 504)) {
        let [verb, _, group, version, resource, subresource, scope, component, code] = labels;
        let label_values = [verb, group, version, resource, subresource, scope, component, code];
        state.metrics.terminations.with_label_values(&label_values).inc();
    }
    if long {
        return outcome;
    }
    let timed = series.timed.get_or_init(|| state.metrics.timed(labels));
    let elapsed = start.elapsed();
    timed.durations.observe(elapsed.as_secs_f64());
    let waited = outcome
        .as_ref()
        .ok()
        .and_then(|response| response.extensions().get::<QueueWait>())
        .map_or(Duration::ZERO, |w| w.0);
    timed
        .own_durations
        .observe(elapsed.saturating_sub(waited).as_secs_f64());
    let sizes = timed.sizes.clone();
    outcome.map(|response| response.map(|body| CountedBody::wrap(body, sizes)))
}

/// Response extension: time spent in the priority and fairness queue.
#[derive(Debug, Clone, Copy)]
pub(crate) struct QueueWait(pub Duration);

/// A body that records its size on drop.
struct CountedBody {
    body: Body,
    bytes: u64,
    sizes: Histogram,
}

impl CountedBody {
    /// Records the size now if it is known, otherwise while streaming.
    fn wrap(body: Body, sizes: Histogram) -> Body {
        match body.size_hint().exact() {
            Some(bytes) => {
                sizes.observe(bytes as f64);
                body
            }
            None => Self { body, bytes: 0, sizes }.boxed_unsync(),
        }
    }
}

impl http_body::Body for CountedBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        if let Poll::Ready(Some(Ok(frame))) = &polled {
            self.bytes += frame.data_ref().map_or(0, |data| data.len() as u64);
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for CountedBody {
    fn drop(&mut self) {
        self.sizes.observe(self.bytes as f64);
    }
}

/// Bounds cardinality: upstream names only these users.
fn known_user(name: &str) -> &str {
    const NAMED: &[&str] = &[
        "admin",
        "client",
        "kube_proxy",
        "kubelet",
        "system:serviceaccount:kube-system:default",
    ];
    match name {
        name if name.contains('@') => "email_id",
        name if NAMED.contains(&name) => name,
        _ => "other",
    }
}

fn digits(code: u16, text: &mut [u8; 3]) -> &str {
    let code = code.min(999);
    *text = [
        b'0' + (code / 100) as u8,
        b'0' + (code / 10 % 10) as u8,
        b'0' + (code % 10) as u8,
    ];
    std::str::from_utf8(text).unwrap_or("")
}

/// Only known values become labels, so clients cannot create new series.
fn labels<'a>(served: &registry::Registry, info: &'a RequestInfo) -> [&'a str; 8] {
    let a = &info.attributes;
    let verb = match a.verb.as_str() {
        "get" => "GET",
        "list" => "LIST",
        "watch" => "WATCH",
        "create" | "post" => "POST",
        "update" | "put" => "PUT",
        "patch" => "PATCH",
        "delete" => "DELETE",
        "deletecollection" => "DELETECOLLECTION",
        _ => "OTHER",
    };
    let dry_run = if info.query.get("dryRun") == "All" { "All" } else { "" };
    let Some(kind) = served.find(&a.group, &a.version, &a.resource) else {
        return [verb, dry_run, "", "", "", "", "", "apiserver"];
    };
    let subresource = kind
        .info
        .subresources
        .iter()
        .map(|s| s.name)
        .find(|name| *name == a.subresource)
        .unwrap_or("");
    let scope = match (a.name.is_empty(), a.namespace.is_empty()) {
        (false, _) => "resource",
        (true, false) => "namespace",
        (true, true) => "cluster",
    };
    [
        verb,
        dry_run,
        &a.group,
        &a.version,
        &a.resource,
        subresource,
        scope,
        "apiserver",
    ]
}
