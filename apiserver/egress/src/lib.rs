//! All outbound HTTP and HTTPS of the API server: webhooks, aggregated API servers, and proxies to nodes, pods and
//! Services. Handles Service resolution, TLS, connection pools, timeouts and response size limits. Only
//! [`EgressClient::get_following_redirects`] follows redirects.
//!
//! [`Egress`] creates a [`EgressClient`] per target (a webhook's `clientConfig`, an APIService). Keep it while the
//! target is unchanged, since it owns the connections.

mod balance;
mod connect;
mod error;
pub mod failure_latch;
pub mod kubeconfig;
mod redirect;
mod resolve;
mod selector;
#[cfg(test)]
mod tests;
pub mod tls;
mod tunnel;

use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use api::At;
use api::features::Feature;
use balance::EndpointPools;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use connect::EgressRoute;
pub use connect::{EgressConnector, is_proxyable};
pub use error::{CallError, TargetError};
use futures_util::future::BoxFuture;
use http::uri::{Authority, Scheme, Uri};
use http::{HeaderMap, HeaderValue, Method, header};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use http_client::proxy::WebProxy;
pub use http_client::proxy::host_port;
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
pub use resolve::{ResolveError, ServiceResolver};
use rustls::ClientConfig;
pub use selector::EgressSelector;
use selector::TrafficClass;
use serde_json::Value;
use store::Store;
use tls::{ClientIdentity, TrustRoots};
use types::body::{Body, full};

/// Boxed, so that the HTTP client is compiled here and not in every calling crate.
pub type ResponseFuture<'a, T> = BoxFuture<'a, Result<T, CallError>>;

const MAX_REDIRECTS: usize = 10;
const MAX_IDLE_PER_HOST: usize = 64;
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(30);
/// The default port of a webhook's service.
const SERVICE_PORT: u16 = 443;
/// Maximum response size of webhooks and probes, in bytes.
pub(crate) const MAX_RESPONSE_SIZE: usize = 4 << 20;

/// A Service of this cluster as a target.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ServiceReference {
    pub namespace: String,
    pub name: String,
    /// A port of the Service (not of its pods).
    pub port: u16,
}

impl ServiceReference {
    /// The name in URLs and in the server's certificate.
    pub(crate) fn host(&self) -> String {
        format!("{}.{}.svc", self.name, self.namespace)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Destination {
    /// The host of an `https://` URL.
    Url(String),
    /// A ready endpoint of a Service, and a path there.
    Service(ServiceReference, String),
}

/// A destination with its TLS settings.
#[derive(Debug, Clone)]
pub struct EgressTarget {
    pub destination: Destination,
    /// Trusted CAs.
    pub roots: TrustRoots,
    /// The client certificate.
    pub identity: Option<Arc<ClientIdentity>>,
}

impl EgressTarget {
    /// Parses a webhook's `clientConfig`: `url` or `service`, and `caBundle`.
    ///
    /// # Errors
    ///
    /// It has no destination, or the bundle is invalid.
    pub fn from_client_config(config: &Value) -> Result<Self, TargetError> {
        let text = |pointer: &str| config.at(pointer).and_then(Value::as_str).unwrap_or("").to_owned();
        let destination = match text("/url") {
            url if !url.is_empty() => Destination::Url(url),
            _ if config.get("service").is_some_and(Value::is_object) => {
                let port = config.at("/service/port").and_then(Value::as_u64);
                let service = ServiceReference {
                    namespace: text("/service/namespace"),
                    name: text("/service/name"),
                    port: port.and_then(|port| port.try_into().ok()).unwrap_or(SERVICE_PORT),
                };
                Destination::Service(service, text("/service/path"))
            }
            _ => return Err(TargetError::NoDestination),
        };
        let roots = match text("/caBundle") {
            empty if empty.is_empty() => TrustRoots::System,
            bundle => TrustRoots::Bundle(STANDARD.decode(bundle).map_err(|_| TargetError::Bundle)?),
        };
        Ok(Self {
            destination,
            roots,
            identity: None,
        })
    }

    /// Checks that the CA certificates are usable.
    ///
    /// # Errors
    ///
    /// If the bundle contains no certificate.
    pub fn check_roots(&self) -> Result<(), TargetError> {
        tls::config(&self.roots, None).map(drop)
    }
}

/// Creates a client per target. Clones share the resolver.
#[derive(Clone)]
pub struct Egress {
    resolver: ServiceResolver,
    /// Used for URL destinations.
    proxy: Option<Arc<WebProxy>>,
    selector: EgressSelector,
    /// The class of URL destinations; `None` bypasses the selector.
    url_class: Option<TrafficClass>,
}

impl Egress {
    /// Services are looked up in this store.
    pub fn new(store: Arc<dyn Store>) -> Self {
        Self {
            resolver: ServiceResolver::new(store),
            proxy: WebProxy::from_env("HTTPS_PROXY").map(Arc::new),
            selector: EgressSelector::default(),
            url_class: Some(TrafficClass::ControlPlane),
        }
    }

    pub fn with_selector(self, selector: EgressSelector) -> Self {
        Self { selector, ..self }
    }

    /// The egress for an OIDC issuer with this `egressSelectorType`.
    ///
    /// # Errors
    ///
    /// The egress selector configuration lacks that selection.
    pub fn for_issuer(&self, selection: &str) -> Result<Self, TargetError> {
        let is_usable = |class: &TrafficClass| *class != TrafficClass::Etcd && self.selector.0.contains_key(class);
        let url_class = TrafficClass::parse(selection).filter(is_usable);
        if url_class.is_none() && !selection.is_empty() {
            if !self.selector.0.is_empty() {
                return Err(TargetError::Selection(selection.to_owned()));
            }
            // Released versions accept the key without any selector.
            tracing::warn!("egressSelectorType has no effect without --egress-selector-config-file");
        }
        Ok(Self {
            url_class,
            ..self.clone()
        })
    }

    fn connector(&self, route: EgressRoute, config: Arc<ClientConfig>) -> EgressConnector {
        let class = match route {
            EgressRoute::Direct | EgressRoute::ViaProxy(_) => self.url_class,
            EgressRoute::Proxied | EgressRoute::Service(_) | EgressRoute::Grpc => Some(TrafficClass::Cluster),
            EgressRoute::Address(_) => None,
        };
        let tunnel = class.and_then(|class| self.selector.proxy(class));
        EgressConnector::new(route, config, self.resolver.clone(), tunnel)
    }

    /// The connector for gRPC channels to kubelets, if they are reached through a proxy.
    pub fn kubelet_tunnel(&self, config: Arc<ClientConfig>) -> Option<EgressConnector> {
        self.selector
            .proxy(TrafficClass::Cluster)
            .map(|_| self.connector(EgressRoute::Grpc, config))
    }

    /// A client for another API server. The certificate is checked for the API's name, because the same CA also signs
    /// certificates for the addresses of nodes.
    pub fn api_server(&self, address: SocketAddr, config: Arc<ClientConfig>) -> EgressClient {
        let base = Uri::from_static("https://kubernetes.default.svc/");
        EgressClient::new(base, self.connector(EgressRoute::Address(address), config))
    }

    /// A client for a daemon beside an API server. The certificate is checked for this address.
    pub fn control_plane_daemon(&self, address: SocketAddr, config: Arc<ClientConfig>) -> EgressClient {
        self.daemon(address, EgressRoute::Address(address), config)
    }

    /// A client for a daemon at an address that its node has reported, with the limits of [`Self::proxied`].
    pub fn node_daemon(&self, address: SocketAddr, config: Arc<ClientConfig>) -> EgressClient {
        self.daemon(address, EgressRoute::Proxied, config)
    }

    fn daemon(&self, address: SocketAddr, route: EgressRoute, config: Arc<ClientConfig>) -> EgressClient {
        let base = format!("https://{address}/").parse().unwrap_or_default();
        EgressClient::new(base, self.connector(route, config))
    }

    pub fn resolver(&self) -> &ServiceResolver {
        &self.resolver
    }

    /// Creates a client for one target.
    ///
    /// # Errors
    ///
    /// The URL, the bundle or the certificate is invalid.
    pub fn client(&self, target: &EgressTarget) -> Result<EgressClient, TargetError> {
        let config = tls::config(&target.roots, target.identity.clone())?;
        match &target.destination {
            Destination::Url(url) => {
                let base: Uri = url.parse().map_err(|_| TargetError::Url(url.clone()))?;
                if base.host().is_none() {
                    return Err(TargetError::Url(url.clone()));
                }
                let route = self.proxy.clone().map_or(EgressRoute::Direct, EgressRoute::ViaProxy);
                Ok(EgressClient::new(base, self.connector(route, config)))
            }
            Destination::Service(service, path) => {
                let path = path.trim_start_matches('/');
                let url = format!("https://{}:{}/{path}", service.host(), service.port);
                let base = url.parse().map_err(|_| TargetError::Url(url.clone()))?;
                let route = EgressRoute::Service(service.clone());
                Ok(EgressClient::new(base, self.connector(route, config)))
            }
        }
    }

    /// A client that connects to the host in each request, with one TLS configuration for all hosts.
    pub fn direct(&self, config: Arc<ClientConfig>) -> EgressClient {
        self.anywhere(EgressRoute::Direct, config)
    }

    /// A client for user-chosen hosts. It connects only to resolved addresses that pass [`is_proxyable`].
    pub fn proxied(&self, config: Arc<ClientConfig>) -> EgressClient {
        self.anywhere(EgressRoute::Proxied, config)
    }

    fn anywhere(&self, route: EgressRoute, config: Arc<ClientConfig>) -> EgressClient {
        let base = Uri::from_static("https://localhost/");
        EgressClient::new(base, self.connector(route, config))
    }
}

#[derive(Debug, Clone, Copy)]
pub struct CallLimits {
    /// From connecting to the last byte of the response.
    pub time: Duration,
    /// Maximum response size in bytes.
    pub answer: usize,
}

impl CallLimits {
    /// This timeout with the default size limit.
    pub fn within(time: Duration) -> Self {
        Self {
            time,
            answer: MAX_RESPONSE_SIZE,
        }
    }
}

/// Calls one target over pooled connections. Clones share the pool.
#[derive(Clone)]
pub struct EgressClient {
    base: Uri,
    /// A trait object, so that the compiler need not check all of hyper's and rustls' types for `Send` in every future
    /// that holds a client.
    inner: Arc<dyn Deref<Target = ClientInner> + Send + Sync>,
}

struct ClientInner {
    connector: EgressConnector,
    pool: ConnectionPool,
    endpoints: EndpointPools,
}

type ConnectionPool = Client<EgressConnector, Body>;

fn new_pool(connector: EgressConnector) -> ConnectionPool {
    Client::builder(TokioExecutor::new())
        .timer(TokioTimer::new())
        .pool_timer(TokioTimer::new())
        .pool_idle_timeout(IDLE_TIMEOUT)
        .pool_max_idle_per_host(MAX_IDLE_PER_HOST)
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .build(connector)
}

fn successful_body(response: http::Response<Bytes>) -> Result<Bytes, CallError> {
    if response.status().is_success() {
        Ok(response.into_body())
    } else {
        Err(CallError::status(response.status().as_u16(), response.body()))
    }
}

impl EgressClient {
    fn new(base: Uri, connector: EgressConnector) -> Self {
        let inner = ClientInner {
            pool: new_pool(connector.clone()),
            endpoints: EndpointPools::default(),
            connector,
        };
        Self {
            base,
            inner: Arc::new(Box::new(inner)),
        }
    }

    /// The target URL, with the query unless it is empty.
    pub(crate) fn url(&self, query: &str) -> String {
        let base = self.base.to_string();
        match (query, base.contains('?')) {
            ("", _) => base,
            (query, true) => format!("{base}&{query}"),
            (query, false) => format!("{base}?{query}"),
        }
    }

    /// The target with another path and query.
    ///
    /// # Errors
    ///
    /// If the path and query are invalid.
    pub fn at(&self, path_and_query: &str) -> Result<Uri, http::Error> {
        Uri::builder()
            .scheme(self.base.scheme().cloned().unwrap_or(Scheme::HTTPS))
            .authority(
                self.base
                    .authority()
                    .cloned()
                    .unwrap_or(Authority::from_static("localhost")),
            )
            .path_and_query(path_and_query)
            .build()
    }

    /// Posts JSON to the target's URL and returns the body. Retries once if the connection breaks.
    ///
    /// # Errors
    ///
    /// Transport errors and non-2xx statuses.
    pub fn post(&self, query: &str, headers: HeaderMap, body: Bytes, limits: CallLimits) -> ResponseFuture<'_, Bytes> {
        let url = self.url(query);
        Box::pin(async move {
            let again = (headers.clone(), body.clone());
            let call = async {
                match self.exchange(Method::POST, &url, headers, body, limits.answer).await {
                    Err(CallError::Broken { .. }) => {
                        self.exchange(Method::POST, &url, again.0, again.1, limits.answer).await
                    }
                    outcome => outcome,
                }
            };
            successful_body(self.with_timeout(Method::POST, &url, limits.time, call).await?)
        })
    }

    /// Reads a path of the target.
    ///
    /// # Errors
    /// As [`EgressClient::post`].
    pub fn get(&self, path_and_query: &str, headers: HeaderMap, limits: CallLimits) -> ResponseFuture<'_, Bytes> {
        let url = self.at(path_and_query).map_err(CallError::request);
        Box::pin(async move {
            let url = url?.to_string();
            let call = self.exchange(Method::GET, &url, headers, Bytes::new(), limits.answer);
            successful_body(self.with_timeout(Method::GET, &url, limits.time, call).await?)
        })
    }

    /// Reads the target's URL, and follows redirects to HTTPS URLs. Only for servers that an administrator configured.
    ///
    /// # Errors
    /// As [`EgressClient::post`].
    pub fn get_following_redirects(&self, mut headers: HeaderMap, limits: CallLimits) -> ResponseFuture<'_, Bytes> {
        let call = async move {
            let mut url = self.base.clone();
            for _ in 0..=MAX_REDIRECTS {
                let response = self
                    .exchange(
                        Method::GET,
                        &url.to_string(),
                        headers.clone(),
                        Bytes::new(),
                        limits.answer,
                    )
                    .await?;
                let location = response
                    .headers()
                    .get(header::LOCATION)
                    .and_then(|value| value.to_str().ok());
                let Some(location) = location.filter(|_| response.status().is_redirection()) else {
                    return successful_body(response);
                };
                url = redirect::resolve(&url, location).ok_or_else(|| {
                    CallError::Request(format!("{url} redirects to {location:?}, which is not an HTTPS URL"))
                })?;
                if url.authority() != self.base.authority() {
                    headers.remove(header::AUTHORIZATION);
                }
            }
            Err(CallError::Request(format!("stopped after {MAX_REDIRECTS} redirects")))
        };
        Box::pin(async move { self.with_timeout(Method::GET, &self.url(""), limits.time, call).await })
    }

    async fn with_timeout<T>(
        &self,
        method: Method,
        url: &str,
        time: Duration,
        call: impl Future<Output = Result<T, CallError>>,
    ) -> Result<T, CallError> {
        match tokio::time::timeout(time, call).await {
            Ok(outcome) => outcome,
            Err(_) => Err(CallError::timeout(method, url)),
        }
    }

    async fn exchange(
        &self,
        method: Method,
        url: &str,
        headers: HeaderMap,
        body: Bytes,
        limit: usize,
    ) -> Result<http::Response<Bytes>, CallError> {
        let mut request = http::Request::builder().method(method.clone()).uri(url);
        if let Some(map) = request.headers_mut() {
            *map = headers;
            if !body.is_empty() {
                map.entry(header::CONTENT_TYPE)
                    .or_insert(HeaderValue::from_static("application/json"));
            }
            map.entry(header::ACCEPT)
                .or_insert(HeaderValue::from_static("application/json, */*"));
        }
        let request = request.body(full(body)).map_err(CallError::request)?;
        let balanced = match method == Method::POST && Feature::WebhookRoundTripLoadBalancing.enabled() {
            true => self.inner.endpoints.next(&self.inner.connector).await,
            false => None,
        };
        let sent = balanced.as_ref().unwrap_or(&self.inner.pool).request(request).await;
        let response = sent.map_err(|error| CallError::sent(method.clone(), url, &error))?;
        let (head, body) = response.into_parts();
        let body = match Limited::new(body, limit).collect().await {
            Ok(collected) => collected.to_bytes(),
            Err(error) if error.is::<LengthLimitError>() => return Err(CallError::TooLarge { limit }),
            Err(error) => return Err(CallError::broken(method, url, &*error)),
        };
        Ok(http::Response::from_parts(head, body))
    }

    /// Sends a request with an absolute URI over a pooled connection, without a timeout.
    ///
    /// # Errors
    ///
    /// Transport errors before the response starts.
    pub fn send(&self, request: http::Request<Body>) -> ResponseFuture<'_, http::Response<Incoming>> {
        let (method, url) = (request.method().clone(), request.uri().to_string());
        Box::pin(async move {
            let outcome = self.inner.pool.request(request).await;
            outcome.map_err(|error| CallError::sent(method, &url, &error))
        })
    }

    /// Sends an upgrade request over a dedicated HTTP/1.1 connection.
    ///
    /// # Errors
    ///
    /// As [`EgressClient::send`].
    pub fn send_upgrade(&self, request: http::Request<Body>) -> ResponseFuture<'_, http::Response<Incoming>> {
        Box::pin(self.upgrade(request))
    }

    async fn upgrade(&self, mut request: http::Request<Body>) -> Result<http::Response<Incoming>, CallError> {
        let (method, uri) = (request.method().clone(), request.uri().clone());
        let url = uri.to_string();
        let failed = |error: &(dyn std::error::Error + 'static)| CallError::sent(method.clone(), &url, error);
        let link = self
            .inner
            .connector
            .connect(&uri, false)
            .await
            .map_err(|error| failed(&error))?;
        let handshake = hyper::client::conn::http1::Builder::new()
            .handshake(TokioIo::new(link))
            .await;
        let (mut sender, connection) = handshake.map_err(|error| failed(&error))?;
        daemon::spawn(async move {
            if let Err(error) = connection.with_upgrades().await {
                tracing::debug!(%error, "connection for an upgrade ended");
            }
        });
        // HTTP/1.1 needs an origin-form URI and a Host header.
        if !request.headers().contains_key(header::HOST)
            && let Some(host) = uri.authority().and_then(|a| HeaderValue::from_str(a.as_str()).ok())
        {
            request.headers_mut().insert(header::HOST, host);
        }
        *request.uri_mut() = match uri.path_and_query() {
            Some(path) => Uri::from(path.clone()),
            None => Uri::from_static("/"),
        };
        sender.send_request(request).await.map_err(|error| failed(&error))
    }
}
