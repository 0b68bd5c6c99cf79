//! The routing plan: the ports to listen on and how each is served, compiled from all Ingresses and Gateways. It is
//! rebuilt on every change and swapped atomically.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use hostnames::HostOwners;
use rustls::ServerConfig;

use crate::actions::{RouteAction, RouteOwner, WeightedBackend};
use crate::blocked_routes::{BlockedRoute, BlockedRoutes};
use crate::challenges::AcmeChallenges;
use crate::hosts::{HostPattern, covering_keys};
use crate::ingress::IngressTable;
use crate::match_budget::MatchBudget;
use crate::paths;
use crate::rules::{ListenerRules, MatchError, MatchInput, RoutingRule};

/// A port and its protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct SocketKey {
    /// The local port.
    pub port: u16,
    /// True for UDP, false for TCP.
    pub is_udp: bool,
}

impl SocketKey {
    pub fn tcp(port: u16) -> Self {
        Self { port, is_udp: false }
    }
}

impl std::fmt::Display for SocketKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}", if self.is_udp { "UDP" } else { "TCP" }, self.port)
    }
}

#[derive(Debug, Default)]
pub struct RoutingPlan {
    /// The configuration of each socket.
    pub port_configs: BTreeMap<SocketKey, PortConfig>,
    /// Responses to ACME challenges.
    pub challenges: AcmeChallenges,
}

/// Everything served on one port.
#[derive(Debug, Default)]
pub struct PortConfig {
    /// The port as clients see it.
    pub port: u16,
    /// Most specific hosts first.
    pub listeners: Vec<PlanListener>,
    /// The listeners above their namespace's limit, by host key. Their hosts do not fall through to a wider listener.
    pub rejected_listeners: HashMap<String, Vec<PlanListener>>,
    /// The Ingress rules and, on a TLS port, their TLS configuration.
    pub ingress: Option<(Arc<IngressTable>, Option<Arc<ServerConfig>>)>,
    /// The socket on which this port is also served over HTTP/3.
    pub quic: Option<SocketKey>,
    /// The administrator's TCP or UDP service on this port.
    pub stream: Option<Arc<StreamBackends>>,
}

/// A socket to open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct SocketSpec {
    pub socket: SocketKey,
    /// For an HTTP/3 socket, the TCP socket whose configuration it serves.
    pub over_quic: Option<SocketKey>,
}

impl RoutingPlan {
    /// The actions of all HTTP rules, possibly with duplicates.
    pub(crate) fn actions(&self) -> impl Iterator<Item = &RouteAction> {
        let groups = self.port_configs.values().flat_map(|port_config| {
            let sites = port_config
                .listeners
                .iter()
                .filter_map(|listener| match &listener.serves {
                    ListenerHandler::Http(site) | ListenerHandler::Https(site, _) => Some(site),
                    _ => None,
                });
            let ingresses = port_config.ingress.iter().flat_map(|(table, _)| table.groups());
            sites.flat_map(|site| site.groups()).chain(ingresses)
        });
        crate::rule_groups::distinct_rules(groups).map(|rule| &*rule.action)
    }

    /// All sockets to open.
    pub(crate) fn socket_specs(&self) -> BTreeSet<SocketSpec> {
        let own = self.port_configs.iter().flat_map(|(socket, port_config)| {
            let quic = port_config.quic.map(|quic| SocketSpec {
                socket: quic,
                over_quic: Some(*socket),
            });
            let own = SocketSpec {
                socket: *socket,
                over_quic: None,
            };
            quic.into_iter().chain([own])
        });
        own.collect()
    }

    /// Removes HTTP/3 if it is disabled, if a port has nothing to serve over it, or if its UDP port is used by a
    /// listener.
    pub fn prune_quic(&mut self, is_wanted: bool) {
        let taken: BTreeSet<SocketKey> = self.port_configs.keys().copied().collect();
        for port_config in self.port_configs.values_mut() {
            let is_free = port_config.quic.is_some_and(|quic| !taken.contains(&quic));
            if !(is_wanted && is_free && port_config.has_quic()) {
                port_config.quic = None;
            }
        }
    }
}

#[derive(Clone, Debug)]
pub struct PlanListener {
    /// For example `shop/front/https`.
    pub name: String,
    /// The hosts that it matches.
    pub hosts: HostPattern,
    pub serves: ListenerHandler,
    pub(crate) blocked: Arc<BlockedRoutes>,
    /// Whether it validates client certificates.
    pub is_guarded: bool,
    /// The namespace of its Gateway or ListenerSet.
    pub namespace: String,
    /// The namespace of its Gateway.
    pub gateway_namespace: String,
    /// The namespace that owns each hostname.
    pub owners: Arc<HostOwners>,
    /// Whether it is on the nodes' addresses, where it must not serve other namespaces' hosts.
    pub is_shared: bool,
}

#[derive(Clone, Debug)]
pub enum ListenerHandler {
    /// Serves HTTP.
    Http(Arc<ListenerRules>),
    /// Serves HTTP over TLS.
    Https(Arc<ListenerRules>, Arc<ServerConfig>),
    /// Terminates TLS and forwards the stream, or passes TLS through if there is no configuration.
    Tls(Vec<StreamRoute>, Option<Arc<ServerConfig>>),
    /// Forwards TCP or UDP.
    Bytes(Arc<StreamBackends>),
    /// Has no certificate yet: only ACME challenges are served.
    AwaitingCertificate,
    /// Closes connections, because something that it needs is missing.
    Nothing,
}

/// A TLS, TCP or UDP route on a listener.
#[derive(Clone, Debug)]
pub struct StreamRoute {
    /// Narrowed to those of the listener.
    pub hosts: HostPattern,
    /// Its position among all routes, by age.
    pub position: usize,
    pub backends: Arc<StreamBackends>,
}

/// The backends of a TLS, TCP or UDP route.
#[derive(Debug)]
pub struct StreamBackends {
    pub owner: Arc<RouteOwner>,
    pub choices: Vec<WeightedBackend>,
    /// Whether to send a PROXY protocol header even if the Service does not ask for one.
    pub sends_proxy_protocol: bool,
}

/// What serves a host on a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HostHandler {
    /// The listener with this index.
    Listener(usize),
    /// The Ingress rules.
    Ingress,
    /// Nothing serves it.
    Unserved,
}

impl PlanListener {
    fn matches_host(&self, host: &str) -> bool {
        let may_serve = || {
            let is_gateways = || self.owners.owner(host) == Some(self.gateway_namespace.as_str());
            self.owners.may_serve(&self.namespace, host) || is_gateways()
        };
        self.hosts.matches(host) && (!self.is_shared || may_serve())
    }

    /// Whether the hostname policy lets a route's namespace use a host.
    pub(crate) fn allows(&self, namespace: &str, host: &str) -> bool {
        // A Gateway's own routes, such as an HTTPS redirect, apply to all hosts delegated to it.
        let is_delegate = || self.owners.owner(host).is_some() && self.owners.may_serve(namespace, host);
        self.owners.policy().allows(namespace, host) || is_delegate()
    }

    fn blocked_routes(&self, key: &str, host: &str) -> Vec<&BlockedRoute> {
        self.blocked
            .find(key, &self.hosts, |namespace| self.allows(namespace, host))
    }

    /// The backends of the route with the most specific hostname. The earlier route wins a tie.
    pub(crate) fn tls_backends<'a>(&self, routes: &'a [StreamRoute], host: &str) -> Option<&'a Arc<StreamBackends>> {
        let best = routes
            .iter()
            .filter(|route| route.hosts.matches(host) && self.allows(&route.backends.owner.key.namespace, host))
            .min_by_key(|route| std::cmp::Reverse(route.hosts.specificity()))?;
        let mut narrower = covering_keys(host).take_while(|key| *key != best.hosts.key());
        let is_blocked = narrower.any(|key| !self.blocked_routes(key, host).is_empty())
            || self
                .blocked_routes(best.hosts.key(), host)
                .iter()
                .any(|route| route.position < best.position);
        (!is_blocked).then_some(&best.backends)
    }

    fn quic_tls_config(&self) -> Option<&Arc<ServerConfig>> {
        match &self.serves {
            ListenerHandler::Https(_, config) if !self.is_guarded => Some(config),
            _ => None,
        }
    }
}

impl PortConfig {
    pub(crate) fn ingress_table(&self) -> Option<&IngressTable> {
        self.ingress.as_ref().map(|(table, _)| &**table)
    }

    /// What serves a host. On a port shared by Gateways and Ingresses, an Ingress gets the hosts that it names.
    pub(crate) fn handler_for(&self, host: &str) -> HostHandler {
        let named = self.ingress.as_ref().is_some_and(|(table, _)| table.has_host(host));
        let listener = self.listeners.iter().position(|listener| listener.matches_host(host));
        match (listener, &self.ingress) {
            (_, Some(_)) if named => HostHandler::Ingress,
            _ if self.is_rejected(host, listener) => HostHandler::Unserved,
            (Some(number), _) => HostHandler::Listener(number),
            (None, Some(_)) => HostHandler::Ingress,
            (None, None) => HostHandler::Unserved,
        }
    }

    /// Whether a rejected listener matches a host more specifically than the accepted one with this index.
    fn is_rejected(&self, host: &str, accepted: Option<usize>) -> bool {
        if self.rejected_listeners.is_empty() {
            return false;
        }
        let accepted = accepted.map_or("", |index| self.listeners[index].hosts.key());
        covering_keys(host)
            .take_while(|key| *key != accepted)
            .filter_map(|key| self.rejected_listeners.get(key))
            .flatten()
            .any(|listener| listener.matches_host(host))
    }

    /// The rule for a request with a raw path. `handler` is the result of [`PortConfig::handler_for`] for the host.
    ///
    /// # Errors
    ///
    /// If a backend could interpret the path as belonging to another rule, or matching takes too long.
    pub(crate) fn rule(
        &self,
        handler: HostHandler,
        host: &str,
        ask: MatchInput<'_>,
    ) -> Result<Option<&RoutingRule>, MatchError> {
        let budget = MatchBudget::default();
        let selected = paths::select_rule(ask.path, |path| {
            let ask = MatchInput { path, ..ask };
            match handler {
                HostHandler::Listener(number) => {
                    let listener = &self.listeners[number];
                    let (ListenerHandler::Http(site) | ListenerHandler::Https(site, _)) = &listener.serves else {
                        return None;
                    };
                    site.find(
                        host,
                        ask,
                        &budget,
                        |key| listener.blocked_routes(key, host),
                        |namespace| listener.allows(namespace, host),
                    )
                }
                HostHandler::Ingress => self.ingress.as_ref()?.0.find(host, ask, &budget),
                HostHandler::Unserved => None,
            }
        });
        if budget.is_exceeded() {
            return Err(MatchError::TooExpensive);
        }
        selected
    }

    /// The TLS configuration for a host over QUIC, if it is served that way.
    pub(crate) fn quic_tls_config(&self, host: &str) -> Option<Arc<ServerConfig>> {
        match self.handler_for(host) {
            HostHandler::Ingress => {
                let (table, tls) = self.ingress.as_ref()?;
                tls.clone().filter(|_| table.handshake(host).is_none())
            }
            HostHandler::Listener(number) => self.listeners[number].quic_tls_config().cloned(),
            HostHandler::Unserved => None,
        }
    }

    fn has_quic(&self) -> bool {
        let has_ingress = self.ingress.as_ref().is_some_and(|(_, tls)| tls.is_some());
        has_ingress
            || self
                .listeners
                .iter()
                .any(|listener| listener.quic_tls_config().is_some())
    }

    /// Whether this port expects TLS.
    pub(crate) fn is_tls(&self) -> bool {
        let is_tls = |serves: &ListenerHandler| {
            matches!(
                serves,
                ListenerHandler::Https(..) | ListenerHandler::Tls(..) | ListenerHandler::AwaitingCertificate
            )
        };
        self.listeners.iter().any(|listener| is_tls(&listener.serves))
            || self.ingress.as_ref().is_some_and(|(_, tls)| tls.is_some())
    }

    /// The backends, if this is a plain TCP or UDP port.
    pub(crate) fn stream_backends(&self) -> Option<&Arc<StreamBackends>> {
        let of_listener = self.listeners.iter().find_map(|listener| match &listener.serves {
            ListenerHandler::Bytes(streams) => Some(streams),
            _ => None,
        });
        self.stream.as_ref().or(of_listener)
    }
}
