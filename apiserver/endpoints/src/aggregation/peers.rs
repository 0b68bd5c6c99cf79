//! The mixed version proxy (KEP-4020): forwards a request for a built-in resource that this server does not serve to
//! an API server that does. A 404 would tell the client that the object does not exist.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use api::Error;
use arc_swap::ArcSwap;
use daemon::metrics::RegistryExt;
use egress::tls::{self, TrustRoots};
use egress::{CallLimits, EgressClient};
use futures_util::future::join_all;
use http::{HeaderMap, HeaderName, HeaderValue, header};
use prometheus::IntCounterVec;
use registry::Registry;
use serde_json::Value;
use store::ReadAt;
use types::access::{RequestAttributes, UserInfo};
use types::errors::store_error;
use types::objects::{decode, key};

use super::peer_discovery::{self, PeerResource};
use super::{Aggregator, forward_as_user, identity_headers, local};
use crate::http::ServerState;
use crate::http::body::{Request, Response};

/// Marks a forwarded request, which is never forwarded again.
const REROUTED: HeaderName = HeaderName::from_static("x-kubernetes-apiserver-rerouted");
const OWN_DISCOVERY: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList;profile=nopeer";
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone)]
struct Peer {
    address: SocketAddr,
    client: EgressClient,
    /// The built-in resources that it serves and this server does not, as of its last response.
    resources: Vec<PeerResource>,
    is_reachable: bool,
}

pub struct PeerProxy {
    /// The reachable ones first.
    peers: ArcSwap<Vec<Peer>>,
    rerouted: IntCounterVec,
}

/// The API server that a request is to be forwarded to.
#[derive(Clone)]
pub(crate) struct PeerRoute(EgressClient);

impl PeerProxy {
    /// It forwards nothing until it is refreshed.
    ///
    /// # Errors
    ///
    /// The metric is already registered.
    pub fn new(metrics: &prometheus::Registry) -> prometheus::Result<Self> {
        let rerouted = metrics.int_counter_vec(
            "apiserver_rerouted_request_total",
            "Requests forwarded to another API server.",
            &["code", "group", "version", "resource"],
        )?;
        Ok(Self {
            peers: ArcSwap::default(),
            rerouted,
        })
    }

    pub(crate) fn route(&self, a: &RequestAttributes, headers: &HeaderMap) -> Option<PeerRoute> {
        let is_wanted = |r: &PeerResource| r.group == a.group && r.version == a.version && r.name() == a.resource;
        let peers = self.peers.load();
        let peer = peers.iter().find(|peer| peer.resources.iter().any(is_wanted))?;
        (a.is_resource && !headers.contains_key(REROUTED)).then(|| PeerRoute(peer.client.clone()))
    }

    /// Adds the forwarded resources to the aggregated discovery document of `/api` or `/apis`.
    pub(crate) fn add_to_discovery(&self, document: &mut Value, core: bool) {
        let peers = self.peers.load();
        let resources = peers.iter().flat_map(|peer| &peer.resources);
        for resource in resources.filter(|resource| resource.group.is_empty() == core) {
            peer_discovery::add(document, resource);
        }
    }
}

/// Asks the API servers at these addresses what they serve, and forgets all others.
///
/// # Errors
///
/// The first failure. The other servers are still refreshed.
pub async fn refresh(state: &ServerState, addresses: &[SocketAddr]) -> Result<(), String> {
    let current = state.peers.peers.load_full();
    let mut peers = Vec::new();
    for &address in addresses {
        let before = current.iter().find(|peer| peer.address == address);
        let client = match before.filter(|peer| peer.is_reachable) {
            Some(peer) => peer.client.clone(),
            // The CA may have been rotated.
            None => client(&state.aggregator, address)?,
        };
        let resources = before.map(|peer| peer.resources.clone()).unwrap_or_default();
        peers.push(Peer {
            address,
            client,
            resources,
            is_reachable: false,
        });
    }
    let outcomes = join_all(peers.iter_mut().map(|peer| peer.refresh(&state.registry))).await;
    peers.sort_by_key(|peer| !peer.is_reachable);
    state.peers.peers.store(Arc::new(peers));
    outcomes.into_iter().collect()
}

/// A client for the API server at an address, with the current content of the CA file.
///
/// # Errors
///
/// The CA file is unusable.
pub fn client(aggregator: &Aggregator, address: SocketAddr) -> Result<EgressClient, String> {
    let path = aggregator.config.peer_ca.as_ref().ok_or("--peer-ca-file is not set")?;
    let failed = |error: &dyn std::fmt::Display| format!("--peer-ca-file: {}: {error}", path.display());
    let roots = TrustRoots::Bundle(tls::read_pem(path).map_err(|error| failed(&error))?);
    let config = tls::config(&roots, aggregator.identity.clone()).map_err(|error| failed(&error))?;
    Ok(aggregator.outgoing.api_server(address, config))
}

impl Peer {
    async fn refresh(&mut self, registry: &Registry) -> Result<(), String> {
        let found = self.discover(registry).await;
        self.resources = found.map_err(|error| format!("{}: {error}", self.address))?;
        self.is_reachable = true;
        Ok(())
    }

    async fn discover(
        &self,
        registry: &Registry,
    ) -> Result<Vec<PeerResource>, Box<dyn std::error::Error + Send + Sync>> {
        let mut headers = identity_headers(&UserInfo::apiserver())?;
        headers.insert(header::ACCEPT, HeaderValue::from_static(OWN_DISCOVERY));
        let mut found = Vec::new();
        for path in ["/api", "/apis"] {
            let body = self
                .client
                .get(path, headers.clone(), CallLimits::within(DISCOVERY_TIMEOUT))
                .await?;
            for resource in peer_discovery::resources(&serde_json::from_slice(&body)?) {
                let is_local = registry
                    .find(&resource.group, &resource.version, resource.name())
                    .is_some();
                if !is_local && is_built_in(registry, &resource).await? {
                    found.push(resource);
                }
            }
        }
        Ok(found)
    }
}

/// A newer server has groups that this one has never heard of, but it marks their APIServices as built in.
async fn is_built_in(registry: &Registry, resource: &PeerResource) -> Result<bool, Error> {
    let (group, plural) = ("apiregistration.k8s.io", "apiservices");
    let key = key(group, plural, "", &format!("{}.{}", resource.version, resource.group));
    let Some(entry) = registry.store().get(&key, ReadAt::Any).await.map_err(store_error)? else {
        return Ok(false);
    };
    Ok(decode(group, plural, &entry.value)?["metadata"]["labels"][local::MANAGED] == "onstart")
}

impl PeerRoute {
    /// # Errors
    ///
    /// 503 if the server is unreachable.
    pub(crate) async fn forward(
        self,
        state: &Arc<ServerState>,
        a: &RequestAttributes,
        request: Request,
    ) -> Result<Response, Error> {
        let mark = HeaderMap::from_iter([(REROUTED, HeaderValue::from_static("true"))]);
        let outcome = forward_as_user(state, self.0, request, mark).await;
        let code = match &outcome {
            Ok(response) => response.status().as_str().to_owned(),
            Err(error) => error.code.to_string(),
        };
        state
            .peers
            .rerouted
            .with_label_values(&[&code, &a.group, &a.version, &a.resource])
            .inc();
        outcome
    }
}
