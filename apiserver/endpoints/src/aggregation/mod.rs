//! API aggregation: the table of extension API servers, their availability, request proxying, and the APIService
//! objects of local groups.

pub(crate) mod available;
pub mod config;
mod controller;
pub(crate) mod discovery;
pub(crate) mod local;
mod peer_discovery;
pub mod peers;

use std::sync::Arc;

use api::Error;
use api::messages::SERVICE_UNREACHABLE;
use arc_swap::ArcSwap;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use daemon::metrics::RegistryExt;
use egress::tls::{ClientIdentity, TrustRoots};
use egress::{Destination, Egress, EgressClient, EgressTarget, ServiceReference, TargetError};
use http::{HeaderMap, HeaderName, StatusCode};
use kinds::api_service_condition::AvailableCondition;
use parking_lot::Mutex;
use prometheus::{IntCounterVec, IntGaugeVec};
use serde_json::Value;
use types::access::UserInfo;
use types::field::text;
use types::header_values;

use crate::http::ServerState;
use crate::http::body::{Request, Response, TEXT, build_response, full};
use crate::http::router::{info, user};
use crate::proxy::{ProxyTarget, forward};
use crate::series::{self, Labels};
use crate::usage;
use available::RemoteDiscovery;
use config::AggregationConfig;

/// A version of a group that another server serves.
pub(crate) struct RemoteApiService {
    /// Name of the APIService.
    pub name: String,
    /// API group.
    pub group: String,
    pub version: String,
    /// Higher values sort first.
    pub version_priority: i64,
    /// The Service in front of the server.
    pub service: ServiceReference,
    /// The client, or why it cannot be built.
    pub caller: Result<EgressClient, String>,
    spec: Value,
    health: Mutex<RemoteHealth>,
}

#[derive(Clone, Default)]
struct RemoteHealth {
    available: bool,
    found: Option<Arc<RemoteDiscovery>>,
}

impl RemoteApiService {
    fn new(name: &str, object: &Value, outgoing: &Egress, identity: Option<Arc<ClientIdentity>>) -> Option<Self> {
        let spec = object.get("spec")?.clone();
        let reference = spec.get("service").filter(|service| service.is_object())?;
        let port = reference.get("port").and_then(Value::as_u64);
        let service = ServiceReference {
            namespace: text(reference, "/namespace").to_owned(),
            name: text(reference, "/name").to_owned(),
            port: port.and_then(|port| port.try_into().ok()).unwrap_or(443),
        };
        let caller = roots(&spec).and_then(|roots| {
            outgoing.client(&EgressTarget {
                destination: Destination::Service(service.clone(), String::new()),
                roots,
                identity,
            })
        });
        Some(Self {
            name: name.to_owned(),
            group: text(&spec, "/group").to_owned(),
            version: text(&spec, "/version").to_owned(),
            version_priority: spec.get("versionPriority").and_then(Value::as_i64).unwrap_or(0),
            service,
            caller: caller.map_err(|error| error.to_string()),
            spec,
            health: Mutex::default(),
        })
    }

    /// Whether requests are forwarded.
    pub(crate) fn is_available(&self) -> bool {
        self.health.lock().available
    }

    /// Its discovery data, while it is available.
    pub(crate) fn discovery(&self) -> Option<Arc<RemoteDiscovery>> {
        self.health.lock().found.clone()
    }
}

fn roots(spec: &Value) -> Result<TrustRoots, TargetError> {
    if spec.get("insecureSkipTLSVerify").and_then(Value::as_bool) == Some(true) {
        return Ok(TrustRoots::Unchecked);
    }
    match text(spec, "/caBundle") {
        "" => Ok(TrustRoots::System),
        bundle => STANDARD
            .decode(bundle)
            .map(TrustRoots::Bundle)
            .map_err(|_| TargetError::Bundle),
    }
}

/// A version of a group that is not among this server's own kinds.
pub(crate) struct OfferedVersion<'a> {
    /// API group.
    pub group: &'a str,
    pub version: &'a str,
    /// Higher values sort first.
    pub priority: i64,
    /// Its discovery data, while it is available.
    pub found: Option<Arc<RemoteDiscovery>>,
}

/// A snapshot of the extension API servers.
#[derive(Default)]
pub(crate) struct ApiServiceTable {
    remotes: Vec<Arc<RemoteApiService>>,
}

impl ApiServiceTable {
    /// The remote group versions by name, plus the built-in metrics API unless an APIService overrides it.
    pub(crate) fn offers(&self) -> impl Iterator<Item = OfferedVersion<'_>> {
        let offered = self.remotes.iter().map(|remote| OfferedVersion {
            group: &remote.group,
            version: &remote.version,
            priority: remote.version_priority,
            found: remote.discovery(),
        });
        let is_taken = |version: &str| {
            self.remotes
                .iter()
                .any(|remote| remote.group == usage::GROUP && remote.version == version)
        };
        // Beside another server's version, a built-in one would be preferred by clients and bypass that server.
        let is_replaced = usage::versions().iter().any(|version| is_taken(version));
        let own = usage::versions()
            .iter()
            .filter(move |_| !is_replaced)
            .map(|version| OfferedVersion {
                group: usage::GROUP,
                version,
                priority: 0,
                found: usage::documents::discovery(version),
            });
        offered.chain(own)
    }
}

pub struct Aggregator {
    table: ArcSwap<ApiServiceTable>,
    outgoing: Egress,
    identity: Option<Arc<ClientIdentity>>,
    config: AggregationConfig,
    metrics: Option<AggregatorMetrics>,
}

struct AggregatorMetrics {
    /// 1 for an unavailable APIService.
    unavailable: IntGaugeVec,
    /// Transitions to unavailable, by reason.
    gone: IntCounterVec,
}

impl Aggregator {
    /// # Errors
    ///
    /// The client certificate is unusable.
    pub fn new(config: AggregationConfig, outgoing: Egress) -> Result<Self, TargetError> {
        let files = config.proxy_client.as_ref();
        let identity = files
            .map(|(certificate, key)| ClientIdentity::from_files(certificate, key))
            .transpose()?;
        Ok(Self {
            table: ArcSwap::default(),
            outgoing,
            identity,
            config,
            metrics: None,
        })
    }

    /// Registers metrics.
    ///
    /// # Errors
    ///
    /// A metric is already registered.
    pub fn with_metrics(mut self, registry: &prometheus::Registry) -> Result<Self, prometheus::Error> {
        let metrics = AggregatorMetrics {
            unavailable: registry.int_gauge_vec(
                "aggregator_unavailable_apiservice",
                "API services that are not available.",
                &["name"],
            )?,
            gone: registry.int_counter_vec(
                "aggregator_unavailable_apiservice_total",
                "How often API services became unavailable.",
                &["name", "reason"],
            )?,
        };
        self.metrics = Some(metrics);
        Ok(self)
    }

    fn record_availability(&self, name: &str, verdict: &AvailableCondition, was_available: bool) {
        let Some(metrics) = &self.metrics else { return };
        let unavailable = metrics.unavailable.with_label_values(&[name]);
        unavailable.set((!verdict.available).into());
        if was_available && !verdict.available {
            metrics.gone.with_label_values(&[name, verdict.reason]).inc();
        }
    }

    /// Keeps only the series of APIServices whose name satisfies `keep`.
    fn retain_metrics(&self, keep: impl Fn(&str) -> bool) {
        let Some(metrics) = &self.metrics else { return };
        let keep = |labels: &Labels<'_>| keep(labels["name"]);
        series::retain(&metrics.unavailable, &keep);
        series::retain(&metrics.gone, &keep);
    }

    pub(crate) fn table(&self) -> Arc<ApiServiceTable> {
        self.table.load_full()
    }

    /// The remote server for a group version, unless it is served locally.
    pub(crate) fn remote(&self, group: &str, version: &str) -> Option<Arc<RemoteApiService>> {
        let table = self.table.load();
        let mut found = table
            .remotes
            .iter()
            .filter(|remote| remote.group == group && remote.version == version);
        found.next().cloned()
    }

    /// The extension server for a path, if any.
    pub(crate) fn remote_for_path(&self, path: &str) -> Option<Arc<RemoteApiService>> {
        let path = path.strip_prefix("/openapi/v3").unwrap_or(path);
        let mut segments = path.strip_prefix("/apis/")?.split('/');
        self.remote(segments.next()?, segments.next()?)
    }
}

/// Proxies a request to an extension server. Errors are plain text, as in upstream's aggregator.
pub(crate) async fn serve(state: &Arc<ServerState>, remote: &RemoteApiService, request: Request) -> Response {
    let unavailable = |why: &str| build_response(StatusCode::SERVICE_UNAVAILABLE, TEXT, full(format!("{why}\n")));
    match &remote.caller {
        Ok(caller) if remote.is_available() => {
            let passed = forward_as_user(state, caller.clone(), request, HeaderMap::new()).await;
            passed.unwrap_or_else(|error| unavailable(&error.message))
        }
        _ => unavailable("service unavailable"),
    }
}

/// Forwards a request as a front proxy, with additional headers.
async fn forward_as_user(
    state: &Arc<ServerState>,
    caller: EgressClient,
    mut request: Request,
    mut headers: HeaderMap,
) -> Result<Response, Error> {
    let failed = |error: http::Error| Error::service_unavailable(format!("{SERVICE_UNREACHABLE}: {error}"));
    let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
    let uri = caller.at(path).map_err(failed)?;
    headers.extend(identity_headers(&user(&request)).map_err(failed)?);
    if let Some(trusted) = &state.aggregator.config.request_header {
        trusted.strip(request.headers_mut());
    }
    let hop = ProxyTarget {
        caller,
        uri,
        headers,
        rewrite: None,
    };
    forward(state, &info(&request), request, hop).await
}

/// The user as front proxy headers.
///
/// # Errors
///
/// An attribute is not a valid header. Dropping it would change the identity.
fn identity_headers(user: &UserInfo) -> Result<HeaderMap, http::Error> {
    let mut headers = HeaderMap::new();
    let mut add = |name: &str, value: &str| -> Result<(), http::Error> {
        headers.append(HeaderName::try_from(name)?, header_values::value(value)?);
        Ok(())
    };
    add("x-remote-user", &user.name)?;
    if !user.uid.is_empty() {
        add("x-remote-uid", &user.uid)?;
    }
    for group in &user.groups {
        add("x-remote-group", group)?;
    }
    for (key, values) in &user.extra {
        let name = format!("x-remote-extra-{}", escape(key));
        for value in values {
            add(&name, value)?;
        }
    }
    Ok(headers)
}

/// Percent-encodes the characters of a key that are not allowed in a header name.
fn escape(key: &str) -> String {
    let mut out = String::new();
    for byte in key.to_ascii_lowercase().bytes() {
        if byte.is_ascii_alphanumeric() || b"!#$&'*+-.^_`|~".contains(&byte) {
            out.push(byte as char);
        } else {
            out.push_str(&format!("%{byte:02X}"));
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_is_forwarded_in_headers() {
        let user = UserInfo {
            name: "jürgen".into(),
            uid: "1".into(),
            groups: vec!["a".into(), "Büro".into()],
            extra: [("example.com/Key".to_owned(), vec!["v".to_owned()])].into(),
        };
        let headers = identity_headers(&user).unwrap();
        assert_eq!(headers["x-remote-user"], "jürgen".as_bytes());
        assert_eq!(headers["x-remote-uid"], "1");
        let groups: Vec<&[u8]> = headers.get_all("x-remote-group").iter().map(|v| v.as_bytes()).collect();
        assert_eq!(groups, ["a".as_bytes(), "Büro".as_bytes()]);
        assert_eq!(headers["x-remote-extra-example.com%2fkey"], "v");
        let odd = UserInfo {
            groups: vec!["a\nb".into()],
            ..user
        };
        assert!(identity_headers(&odd).is_err());
    }
}
