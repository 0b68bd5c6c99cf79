//! Relays the explanations of the scheduler and the gateway for `keelson why`.
//!
//! Their ports may be closed or on loopback, and a user's token must not reach a node. So this server authorizes the
//! user, and asks them with its own certificate.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use access::authz::APISERVERS;
use api::Error;
use bytes::Bytes;
use egress::tls::ClientConfig;
use egress::{CallError, CallLimits, EgressClient};
use futures_util::future::join_all;
use http::{HeaderMap, HeaderValue, header};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use store::{ListQuery, ReadAt};
use types::access::{RequestAttributes, UserInfo};
use types::errors::store_error;
use types::field::text;
use types::objects::{decode, key};

use crate::http::ServerState;
use crate::http::logs::node_address;
use crate::http::query::Query;

const SCHEDULER_PORT: u16 = 10259;
const GATEWAY_PORT: u16 = 10254;
const GATEWAY_PATH: &str = "/debug/request";
const GATEWAY_LEASE_PREFIX: &str = "keelson-gateway-";
/// All gateways have the same routes, so a few are enough.
const MAX_GATEWAY_LEASES: usize = 50;
const MAX_REMOTE_GATEWAYS: usize = 3;
const LIMITS: CallLimits = CallLimits {
    time: Duration::from_secs(3),
    answer: 1 << 20,
};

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
            _ => return None,
        };
        Some(RequestAttributes::for_resource("get", resource).named(&self.namespace, &self.name))
    }
}

pub struct Explanations {
    tls: Arc<ClientConfig>,
}

impl Explanations {
    /// `tls` has this server's client certificate and the cluster's CA.
    pub fn new(tls: Arc<ClientConfig>) -> Self {
        Self { tls }
    }

    /// Answers `?namespace=N&name=P` with the scheduler's verdicts. They name nodes and their taints, so the user must
    /// be allowed to list nodes as well.
    pub(crate) async fn pod(&self, state: &ServerState, user: &UserInfo, query: &Query) -> Result<String, Error> {
        let (namespace, name) = (query.get("namespace"), query.get("name"));
        if ![namespace, name]
            .into_iter()
            .all(|name| !name.is_empty() && diagnosis::is_plain_name(name))
        {
            return Err(Error::bad_request("expected the namespace and name of a pod"));
        }
        let path = format!("/debug/pods/{namespace}/{name}");
        let is_from_peer = user.in_group(APISERVERS);
        if !is_from_peer && !may_ask_daemon(state, user, &path).await {
            let get_pod = RequestAttributes::for_resource("get", ("", "v1", "pods")).named(namespace, name);
            state.registry.check_permission(user, &get_pod).await?;
            let list_nodes = RequestAttributes::for_resource("list", ("", "v1", "nodes"));
            state.registry.check_permission(user, &list_nodes).await?;
        }
        let mut answers = vec![self.ask_own_node(state, SCHEDULER_PORT, &path).await];
        // Only the leader knows the pod, and it may run beside another API server.
        if answers[0].is_err() && !is_from_peer {
            let path = format!("/keelson/why/pod?namespace={namespace}&name={name}");
            let members = (state.members)().unwrap_or_default();
            let peers = members.iter().filter(|address| **address != state.address);
            let peers = peers.filter_map(|address| address.parse().ok());
            let requests = peers.map(|address| ask(state.outgoing.api_server(address, self.tls.clone()), &path));
            answers.extend(join_all(requests).await);
        }
        match best_answer(answers) {
            Ok(verdicts) => Ok(String::from_utf8_lossy(&verdicts).into_owned()),
            Err(error) if is_not_found(&error) => Err(Error {
                message: "no scheduler has seen the pod; check its schedulerName and schedulingGates".into(),
                ..Error::no_such_path()
            }),
            Err(error) => Err(Error::service_unavailable(format!("no scheduler responds: {error}"))),
        }
    }

    /// Answers `?url=U` with a gateway's routing. A tenant gets only the parts about routes that they may read.
    pub(crate) async fn request(&self, state: &ServerState, user: &UserInfo, query: &Query) -> Result<String, Error> {
        let sees_all = may_ask_daemon(state, user, GATEWAY_PATH).await;
        let routings = match self.ask_gateways(state, query.get("url")).await? {
            Ok(body) => parse_routings(&body),
            Err(error) => {
                let cause = if sees_all { format!(": {error}") } else { String::new() };
                return Err(Error::service_unavailable(format!(
                    "no gateway responds; check `systemctl status keelson-gateway` on a node{cause}"
                )));
            }
        };
        let mut visible = String::new();
        for routing in routings {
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
            let why = "no Ingress or route that you may read matches this URL";
            return Err(Error::forbidden(&api::GroupResource::new("", ""), "", why));
        }
        Ok(visible)
    }

    async fn ask_gateways(&self, state: &ServerState, url: &str) -> Result<Result<Bytes, CallError>, Error> {
        let path = format!("{GATEWAY_PATH}?url={}", utf8_percent_encode(url, NON_ALPHANUMERIC));
        let own = self.ask_own_node(state, GATEWAY_PORT, &path).await;
        if own.is_ok() {
            return Ok(own);
        }
        let addresses = gateway_addresses(state).await?.into_iter();
        let requests = addresses.map(|address| ask(state.outgoing.daemon(address, self.tls.clone()), &path));
        Ok(best_answer(join_all(requests).await.into_iter().chain([own]).collect()))
    }

    /// The daemon may listen only on the node's address, or only on loopback.
    async fn ask_own_node(&self, state: &ServerState, port: u16, path: &str) -> Result<Bytes, CallError> {
        let client = |address| state.outgoing.daemon(SocketAddr::new(address, port), self.tls.clone());
        if let Ok(own) = state.address.parse::<SocketAddr>() {
            let answer = ask(client(own.ip()), path).await;
            if !matches!(answer, Err(CallError::Connect { .. })) {
                return answer;
            }
        }
        ask(client(Ipv4Addr::LOCALHOST.into()), path).await
    }
}

async fn ask(client: EgressClient, path: &str) -> Result<Bytes, CallError> {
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

fn is_not_found(error: &CallError) -> bool {
    matches!(error, CallError::Status { code: 404, .. })
}

/// A success, or else a failure that may hide the answer, before a 404 from a daemon that does not have it.
fn best_answer(answers: Vec<Result<Bytes, CallError>>) -> Result<Bytes, CallError> {
    let rank = |answer: &Result<Bytes, CallError>| answer.as_ref().err().map(is_not_found);
    let best = answers.into_iter().min_by_key(rank);
    best.unwrap_or_else(|| Err(CallError::Request("there is none to ask".into())))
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
        let address = kubelet
            .map(|kubelet| kubelet.ip())
            .filter(|ip| egress::is_proxyable(*ip));
        addresses.extend(address.map(|ip| SocketAddr::new(ip, GATEWAY_PORT)));
    }
    Ok(addresses)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn standby_schedulers_hide_neither_the_answer_nor_a_failure() {
        let answer = |code: &u16| match *code {
            200 => Ok(Bytes::new()),
            code => Err(CallError::Status {
                code,
                message: code.to_string(),
            }),
        };
        for (codes, expected) in [([404, 503, 200], "200"), ([404, 503, 404], "503"), ([404; 3], "404")] {
            let best = best_answer(codes.iter().map(answer).collect());
            assert_eq!(best.map_or_else(|error| error.to_string(), |_| "200".into()), expected);
        }
    }

    #[test]
    fn text_of_an_older_gateway_belongs_to_no_route() {
        let routings = parse_routings(b"port 80\n  Ingress default/shop, rule for / and below\n");
        assert!(matches!(&routings[..], [Routing { route: None, text }] if text.starts_with("port 80")));
    }
}
