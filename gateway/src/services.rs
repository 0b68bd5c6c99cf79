//! The backend Services that routes refer to. A rule holds a handle whose endpoints are updated in place, so pod
//! changes do not rebuild the rules.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::hash::{Hash, Hasher};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::ObjectKey;
use api::core::v1::ServicePort;
use arc_swap::ArcSwap;
use parking_lot::Mutex;
use reachability::UnreachableNodes;
use tokio::sync::Notify;

use crate::endpoint_health::EndpointHealth;
use crate::endpoints::ServiceEndpoints;
use crate::pool::ConnectionPool;

/// How long the addresses of an external name are cached.
const DNS_CACHE_TTL: Duration = Duration::from_secs(10);

/// Selects one of a Service's ports.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum PortSelector {
    Number(i32),
    Name(String),
    /// For annotations that name a Service without a port.
    First,
}

impl PortSelector {
    pub(crate) fn matches(&self, port: &ServicePort) -> bool {
        match self {
            Self::Number(number) => port.port == *number,
            Self::Name(name) => port.name.as_ref() == Some(name),
            Self::First => true,
        }
    }
}

/// The port as the route's author wrote it.
impl fmt::Display for PortSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) => number.fmt(f),
            Self::Name(name) => name.fmt(f),
            Self::First => Ok(()),
        }
    }
}

/// A reference to a Service port.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ServicePortRef {
    pub service: ObjectKey,
    pub port: PortSelector,
    /// A Service may have the same port number for TCP and UDP.
    pub is_udp: bool,
}

impl ServicePortRef {
    pub(crate) fn tcp(service: ObjectKey, port: PortSelector) -> Self {
        Self {
            service,
            port,
            is_udp: false,
        }
    }
}

/// The TLS settings for a backend. Compared by `name`, which is a fingerprint of all inputs.
#[derive(Clone, Debug)]
pub struct BackendTlsConfig {
    /// The fingerprint that identifies this configuration.
    pub name: String,
    /// The SNI host name.
    pub host: rustls::pki_types::ServerName<'static>,
    /// The trusted CAs and the client certificate.
    pub config: Arc<rustls::ClientConfig>,
}

impl PartialEq for BackendTlsConfig {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl Eq for BackendTlsConfig {}

impl Hash for BackendTlsConfig {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.name.hash(state);
    }
}

/// A Service port, and how to connect to it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct BackendTarget {
    pub port: ServicePortRef,
    /// Forces HTTP/2, whatever the Service declares.
    pub is_http2: bool,
    /// Set for backends that use TLS.
    pub trust: Option<BackendTlsConfig>,
    /// For an ExternalName Service, the host and port to resolve.
    pub external_name: Option<(String, u16)>,
}

impl BackendTarget {
    /// A target without TLS, using the protocol that the Service declares.
    pub(crate) fn plain(port: ServicePortRef) -> Self {
        Self {
            port,
            is_http2: false,
            trust: None,
            external_name: None,
        }
    }
}

/// A backend in use, with its endpoints and connections.
#[derive(Debug)]
pub struct BackendHandle {
    pub target: BackendTarget,
    pub endpoints: ArcSwap<ServiceEndpoints>,
    pub pool: Arc<ConnectionPool>,
    pub(crate) health: EndpointHealth,
    /// When its external name was last looked up.
    resolved: tokio::sync::Mutex<Option<Instant>>,
    /// Keeps a slow refresh from overwriting the result of a later one.
    refreshing: Mutex<()>,
    /// Notified when `endpoints` is replaced and some are avoided.
    avoiding: Notify,
}

impl BackendHandle {
    /// Whether it is known to have no endpoints.
    pub(crate) fn is_empty(&self) -> bool {
        self.target.external_name.is_none() && self.endpoints.load().all.is_empty()
    }

    /// The endpoints, after a DNS lookup if one is due.
    pub(crate) async fn current_endpoints(&self) -> Arc<ServiceEndpoints> {
        if let Some((name, port)) = &self.target.external_name {
            Box::pin(self.resolve(name, *port)).await;
        }
        self.endpoints.load_full()
    }

    /// Completes once the endpoint's node is unreachable and the Service has other endpoints.
    pub(crate) async fn wait_until_avoided(&self, endpoint: SocketAddr) {
        loop {
            let changed = self.avoiding.notified();
            if self.endpoints.load().avoided.contains(&endpoint) {
                return;
            }
            changed.await;
        }
    }

    /// The caller must hold `refreshing`.
    fn set_endpoints(&self, endpoints: ServiceEndpoints) {
        let has_avoided = !endpoints.avoided.is_empty();
        self.pool.retain_endpoints(|endpoint| endpoints.all.contains(endpoint));
        self.endpoints.store(Arc::new(endpoints));
        if has_avoided {
            self.avoiding.notify_waiters();
        }
    }

    async fn resolve(&self, name: &str, port: u16) {
        let mut resolved = self.resolved.lock().await;
        if resolved.is_some_and(|time| time.elapsed() < DNS_CACHE_TTL) {
            return;
        }
        match crate::blocking::lookup_host(&self.target.port.service.namespace, name, port).await {
            Ok(addresses) => {
                let mut found = ServiceEndpoints::default();
                found
                    .all
                    .extend(addresses.filter(|address| ingress_nginx::destination::is_allowed(address.ip())));
                found.all.sort_unstable();
                self.pool.retain_endpoints(|endpoint| found.all.contains(endpoint));
                self.endpoints.store(Arc::new(found));
            }
            Err(error) => tracing::debug!(name, %error, "cannot resolve the external name; keeping its last addresses"),
        }
        *resolved = Some(Instant::now());
    }
}

/// All backends in use. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct BackendRegistry {
    handles: Arc<Mutex<HashMap<BackendTarget, Arc<BackendHandle>>>>,
    unreachable: Arc<ArcSwap<UnreachableNodes>>,
}

impl BackendRegistry {
    /// The handle for a target. A new one has no endpoints until the next refresh.
    pub(crate) fn get(&self, target: &BackendTarget) -> Arc<BackendHandle> {
        let mut all = self.handles.lock();
        if let Some(slot) = all.get(target) {
            return slot.clone();
        }
        let slot = Arc::new(BackendHandle {
            target: target.clone(),
            endpoints: ArcSwap::default(),
            health: EndpointHealth::default(),
            resolved: tokio::sync::Mutex::default(),
            refreshing: Mutex::default(),
            avoiding: Notify::new(),
            pool: Arc::new(ConnectionPool::new(target.trust.clone())),
        });
        all.insert(target.clone(), slot.clone());
        slot
    }

    /// The Services in use.
    pub(crate) fn keys(&self) -> HashSet<ObjectKey> {
        let all = self.handles.lock();
        all.keys().map(|target| target.port.service.clone()).collect()
    }

    /// Drops the backends that no rule uses any more.
    pub(crate) fn prune(&self) {
        self.handles.lock().retain(|_, slot| Arc::strong_count(slot) > 1);
    }

    /// Updates the endpoints of the given Services, or of all. A backend that cannot be resolved gets none.
    pub fn refresh(
        &self,
        only: Option<&HashSet<ObjectKey>>,
        find: impl Fn(&ServicePortRef, &UnreachableNodes) -> Result<ServiceEndpoints, String>,
    ) {
        let all: Vec<Arc<BackendHandle>> = self.handles.lock().values().cloned().collect();
        for slot in all {
            let port = &slot.target.port;
            if slot.target.external_name.is_none() && only.is_none_or(|only| only.contains(&port.service)) {
                let _refreshing = slot.refreshing.lock();
                let found = tenant_isolation::contain_panic(|| find(port, &self.unreachable.load()))
                    .unwrap_or_else(|panic| Err(panic.describe("endpoints")));
                slot.set_endpoints(found.unwrap_or_else(ServiceEndpoints::unusable));
            }
        }
    }

    /// Stops using the endpoints on these nodes, and resumes using all others.
    pub(crate) fn avoid(&self, nodes: UnreachableNodes) {
        self.unreachable.store(Arc::new(nodes));
        let all: Vec<Arc<BackendHandle>> = self.handles.lock().values().cloned().collect();
        for slot in all {
            let _refreshing = slot.refreshing.lock();
            if let Some(endpoints) = slot.endpoints.load().avoiding(&self.unreachable.load()) {
                slot.set_endpoints(endpoints);
            }
        }
    }

    /// Closes expired idle connections. Returns at most `limit` Services that are due for an event, each with an
    /// endpoint that stays unreachable and its error.
    pub(crate) fn sweep(&self, limit: usize) -> Vec<(ObjectKey, SocketAddr, String)> {
        let all: Vec<Arc<BackendHandle>> = self.handles.lock().values().cloned().collect();
        all.iter().for_each(|backend| backend.pool.sweep());
        let reports = all.iter().filter_map(|backend| {
            let ready = &backend.endpoints.load().all;
            let (endpoint, error) = backend.health.take_report(ready, Instant::now())?;
            Some((backend.target.port.service.clone(), endpoint, error))
        });
        reports.take(limit).collect()
    }
}
