//! Relays the explanations of the scheduler and the gateway for `keelson why`.
//!
//! Their ports may be closed or on loopback, and a user's token must not reach a node. So this server authorizes the
//! user, and asks them with its own certificate.
//!
//! The daemons mark the parts that a tenant may see. An older daemon's answer counts as unmarked.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use api::{Error, GroupResource};
use bytes::Bytes;
use egress::tls::ClientConfig;
use egress::{CallError, CallLimits, EgressClient};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use http::{HeaderMap, HeaderValue, header};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use store::{ListQuery, ReadAt};
use tokio::sync::OwnedSemaphorePermit;
use types::access::{RequestAttributes, UserInfo};
use types::errors::store_error;
use types::field::text;
use types::objects::{decode, key};

use crate::http::ServerState;
use crate::http::logs::node_address;
use crate::http::query::Query;
use crate::tenant_turns::TenantTurns;

const SCHEDULER_PORT: u16 = 10259;
const GATEWAY_PORT: u16 = 10254;
const GATEWAY_PATH: &str = "/debug/request";
const GATEWAY_LEASE_PREFIX: &str = "keelson-gateway-";
/// All gateways have the same routes, so a few are enough.
const MAX_GATEWAY_LEASES: usize = 50;
const MAX_REMOTE_GATEWAYS: usize = 3;
const MAX_URL_BYTES: usize = 8192;
/// Between two requests of one user.
const MIN_INTERVAL: Duration = Duration::from_millis(200);
const MAX_TURN_WAIT: Duration = Duration::from_secs(5);
const LIMITS: CallLimits = CallLimits {
    time: Duration::from_secs(3),
    answer: 1 << 20,
};

type Answer = Result<Bytes, CallError>;

/// What a gateway does with the request on one of its sockets.
#[derive(Deserialize)]
struct Routing {
    route: Option<Route>,
    text: String,
}

#[derive(Deserialize)]
struct Route {
    kind: String,
    namespace: String,
    name: String,
}

impl Route {
    fn read_attributes(&self) -> Option<RequestAttributes> {
        let resource = match self.kind.as_str() {
            "Ingress" => ("networking.k8s.io", "v1", "ingresses"),
            "HTTPRoute" => ("gateway.networking.k8s.io", "v1", "httproutes"),
            "GRPCRoute" => ("gateway.networking.k8s.io", "v1", "grpcroutes"),
            "TCPRoute" => ("gateway.networking.k8s.io", "v1", "tcproutes"),
            "TLSRoute" => ("gateway.networking.k8s.io", "v1", "tlsroutes"),
            _ => return None,
        };
        Some(RequestAttributes::for_resource("get", resource).named(&self.namespace, &self.name))
    }
}

pub struct Explanations {
    tls: Arc<ClientConfig>,
    turns: TenantTurns,
}

impl Explanations {
    /// `tls` has this server's client certificate and the cluster's CA.
    pub fn new(tls: Arc<ClientConfig>) -> Self {
        let turns = TenantTurns::default();
        Self { tls, turns }
    }

    /// Answers `?namespace=N&name=P` with the scheduler's verdicts.
    pub(crate) async fn pod(&self, state: &ServerState, user: &UserInfo, query: &Query) -> Result<String, Error> {
        let (namespace, name) = (query.get("namespace"), query.get("name"));
        let is_name = |text: &str| !text.is_empty() && diagnosis::is_plain_name(text);
        if !is_name(namespace) || !is_name(name) {
            return Err(Error::bad_request("expected the namespace and name of a pod"));
        }
        let scheduler_path = |names_nodes: bool| {
            let endpoint = if names_nodes { "pods" } else { "pod-summaries" };
            format!("/debug/{endpoint}/{namespace}/{name}")
        };
        let names_nodes = may_ask_daemon(state, user, &scheduler_path(true)).await
            || authorize_pod(state, user, namespace, name).await?;
        let _turn = self.wait_for_turn(user).await?;
        let path = scheduler_path(names_nodes);
        // Standby schedulers know the pending pods too.
        let mut answer = self.ask_own_node(state, SCHEDULER_PORT, &path).await;
        if answer.is_err() {
            let members = (state.members)().unwrap_or_default();
            let peers = members.iter().filter(|address| **address != state.address);
            let requests = peers
                .filter_map(|address| address.parse().ok())
                .map(|peer: SocketAddr| {
                    let scheduler = SocketAddr::new(peer.ip(), SCHEDULER_PORT);
                    ask(state.outgoing.control_plane_daemon(scheduler, self.tls.clone()), &path)
                });
            answer = first_success(requests.collect(), answer).await;
        }
        match answer {
            Ok(verdicts) => Ok(String::from_utf8_lossy(&verdicts).into_owned()),
            Err(error) if is_not_found(&error) => Err(not_found("no scheduler knows the pod; check its schedulerName")),
            Err(error) => Err(unavailable("kube-scheduler", names_nodes.then_some(&error))),
        }
    }

    /// Answers `?url=U` with a gateway's routing. A tenant gets only the parts about routes that they may read.
    pub(crate) async fn request(&self, state: &ServerState, user: &UserInfo, query: &Query) -> Result<String, Error> {
        let url = query.get("url");
        if url.len() > MAX_URL_BYTES {
            return Err(Error::bad_request(format!(
                "the URL is longer than {MAX_URL_BYTES} bytes"
            )));
        }
        let _turn = self.wait_for_turn(user).await?;
        let sees_all = may_ask_daemon(state, user, GATEWAY_PATH).await;
        let answer = self.ask_gateways(state, url).await?;
        let body = answer.map_err(|error| unavailable("keelson-gateway", sees_all.then_some(&error)))?;
        let mut visible = String::new();
        for routing in parse_routings(&body) {
            let is_visible = match routing.route.as_ref().and_then(Route::read_attributes) {
                _ if sees_all => true,
                Some(route) => state.registry.check_permission(user, &route).await.is_ok(),
                None => false,
            };
            if is_visible {
                visible += &routing.text;
            }
        }
        if visible.is_empty() {
            return Err(not_found("no Ingress or route that you may read matches this URL"));
        }
        Ok(visible)
    }

    /// The scheduler and the gateway answer in the time that they have for their own work.
    async fn wait_for_turn(&self, user: &UserInfo) -> Result<OwnedSemaphorePermit, Error> {
        let turn = tokio::time::timeout(MAX_TURN_WAIT, self.turns.of(user, "").acquire_owned()).await;
        let turn = turn.map_err(|_| Error::too_many_requests("too many explanations are requested", 1))?;
        // Before the work, so that a client cannot skip it by disconnecting.
        tokio::time::sleep(MIN_INTERVAL).await;
        turn.map_err(Error::internal)
    }

    async fn ask_gateways(&self, state: &ServerState, url: &str) -> Result<Answer, Error> {
        let path = format!("{GATEWAY_PATH}?url={}", utf8_percent_encode(url, NON_ALPHANUMERIC));
        let own = self.ask_own_node(state, GATEWAY_PORT, &path).await;
        if own.is_ok() {
            return Ok(own);
        }
        let addresses = gateway_addresses(state).await?.into_iter();
        let requests = addresses.map(|address| ask(state.outgoing.node_daemon(address, self.tls.clone()), &path));
        Ok(first_success(requests.collect(), own).await)
    }

    /// The daemon may listen only on the node's address, or only on loopback.
    async fn ask_own_node(&self, state: &ServerState, port: u16, path: &str) -> Answer {
        let client = |address| {
            state
                .outgoing
                .control_plane_daemon(SocketAddr::new(address, port), self.tls.clone())
        };
        let local = ask(client(Ipv4Addr::LOCALHOST.into()), path).await;
        match (local, state.address.parse::<SocketAddr>()) {
            (Err(CallError::Connect { .. }), Ok(own)) => ask(client(own.ip()), path).await,
            (local, _) => local,
        }
    }
}

async fn ask(client: EgressClient, path: &str) -> Answer {
    let headers = HeaderMap::from_iter([(header::ACCEPT, HeaderValue::from_static("application/json, text/plain"))]);
    client.get(path, headers, LIMITS).await
}

/// The permission that the daemon itself requires.
async fn may_ask_daemon(state: &ServerState, user: &UserInfo, path: &str) -> bool {
    let attributes = RequestAttributes {
        verb: "get".into(),
        path: path.into(),
        ..RequestAttributes::default()
    };
    state.registry.check_permission(user, &attributes).await.is_ok()
}

/// Returns whether the user may learn the names of nodes.
async fn authorize_pod(state: &ServerState, user: &UserInfo, namespace: &str, name: &str) -> Result<bool, Error> {
    // The verdicts would reveal the pod's requests and constraints.
    if registry::gets_redacted_pods(user) {
        let why = "kube-proxy may not read the explanations of pods";
        return Err(Error::forbidden(&GroupResource::new("", ""), "", why));
    }
    let get_pod = RequestAttributes::for_resource("get", ("", "v1", "pods")).named(namespace, name);
    state.registry.check_permission(user, &get_pod).await?;
    let list_nodes = RequestAttributes::for_resource("list", ("", "v1", "nodes"));
    Ok(state.registry.check_permission(user, &list_nodes).await.is_ok())
}

fn not_found(message: &str) -> Error {
    Error {
        message: message.into(),
        ..Error::no_such_path()
    }
}

/// The cause has the address of a node, so tenants do not get it.
fn unavailable(daemon: &str, cause: Option<&CallError>) -> Error {
    let cause = cause.map(|error| format!(" ({error})")).unwrap_or_default();
    Error::service_unavailable(format!("no {daemon} responds{cause}; run `keelson status`"))
}

fn is_not_found(error: &CallError) -> bool {
    matches!(error, CallError::Status { code: 404, .. })
}

/// Without a success, the 404 of a daemon that responds says more than the failure of another.
async fn first_success(mut requests: FuturesUnordered<impl Future<Output = Answer>>, mut best: Answer) -> Answer {
    while let Some(answer) = requests.next().await {
        if answer.is_ok() {
            return answer;
        }
        if answer.as_ref().is_err_and(is_not_found) {
            best = answer;
        }
    }
    best
}

/// A gateway of release 0.2.0 sends only text, which names no route.
fn parse_routings(body: &[u8]) -> Vec<Routing> {
    serde_json::from_slice(body).unwrap_or_else(|_| {
        let text = String::from_utf8_lossy(body).into_owned();
        vec![Routing { route: None, text }]
    })
}

/// The gateways with the newest heartbeats, at their nodes' addresses, for which their certificates are valid.
async fn gateway_addresses(state: &ServerState) -> Result<Vec<SocketAddr>, Error> {
    let (group, resource) = ("coordination.k8s.io", "leases");
    let prefix = key(group, resource, "kube-system", GATEWAY_LEASE_PREFIX);
    let query = ListQuery {
        prefix: &prefix,
        start_after: None,
        limit: MAX_GATEWAY_LEASES,
        at: ReadAt::Any,
    };
    let mut leases = Vec::new();
    for entry in state.registry.store().list(query).await.map_err(store_error)?.entries {
        leases.push(decode(group, resource, &entry.value)?);
    }
    leases.sort_by(|one, other| text(other, "/spec/renewTime").cmp(text(one, "/spec/renewTime")));
    let mut addresses = Vec::new();
    for lease in leases.iter().take(MAX_REMOTE_GATEWAYS) {
        let node = text(lease, "/metadata/name").strip_prefix(GATEWAY_LEASE_PREFIX);
        let kubelet = node_address(&state.registry, node.unwrap_or_default()).await;
        let kubelet = kubelet.ok().and_then(|address| address.parse::<SocketAddr>().ok());
        addresses.extend(kubelet.map(|kubelet| SocketAddr::new(kubelet.ip(), GATEWAY_PORT)));
    }
    Ok(addresses)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn daemon_that_is_down_hides_no_answer() {
        let answer = |code: &u16| match *code {
            200 => Ok(Bytes::new()),
            code => Err(CallError::Status {
                code,
                message: code.to_string(),
            }),
        };
        for (codes, expected) in [([404, 503, 200], "200"), ([503, 404, 503], "404"), ([503; 3], "503")] {
            let requests = codes[1..].iter().map(answer).map(std::future::ready);
            let best = first_success(requests.collect(), answer(&codes[0])).await;
            assert_eq!(best.map_or_else(|error| error.to_string(), |_| "200".into()), expected);
        }
    }

    #[test]
    fn text_of_an_older_gateway_belongs_to_no_route() {
        let routings = parse_routings(b"port 80\n  Ingress default/shop, rule for / and below\n");
        assert!(matches!(&routings[..], [Routing { route: None, text }] if text.starts_with("port 80")));
    }
}
