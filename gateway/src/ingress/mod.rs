//! Compiles the rules of all Ingresses into one routing table. No I/O.

pub mod annotations;
mod backends;
pub(crate) mod streams;

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use api::networking::v1::{HTTPIngressPath, Ingress, IngressBackend};
use api::{Object, ObjectKey};
use hostnames::{HostOwners, RoutableHost, wildcard};
use http::StatusCode;
use nginx::annotations::{CanarySettings as Wanted, NginxAnnotations};
use nginx::settings::ControllerSettings;

use crate::actions::{PathRewrite, RedirectFilter, RouteAction, RouteFilters, RouteOwner, WeightedBackend};
use crate::client_auth::ClientAuth;
use crate::plan::StreamBackends;
use crate::rules::{self, MatchInput, PathMatcher, RequestMatcher, RoutingRule};
use crate::services::ServicePortRef;
use annotations::{CanaryRoute, IngressBuildContext};

/// The Service that brings Ingress traffic to the gateways, if there is an address pool.
pub(crate) const INGRESS_SERVICE: (&str, &str) = ("kube-system", "keelson-gateway");
/// The reason of a problem that is in one of the administrator's ConfigMaps.
pub(crate) const INVALID_SETTING: &str = "InvalidSetting";
/// Rules for paths below this one need neither HTTPS nor a login, so that cert-manager can add them to any Ingress.
const ACME_CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";

fn path_match(
    path: &HTTPIngressPath,
    nginx_annotations: &NginxAnnotations,
    settings: &ControllerSettings,
) -> Result<PathMatcher, String> {
    let text = path.path.as_deref().unwrap_or("/");
    Ok(match path.path_type.as_str() {
        "Exact" => PathMatcher::exact(text),
        _ if nginx_annotations.has_regex_paths() => PathMatcher::Like(rules::path_prefix_regex(text)?),
        // `/admin/` keeps covering `/admin`, which nginx redirects to it.
        "ImplementationSpecific" if settings.is_present && !text.ends_with('/') => {
            PathMatcher::StartsWith(crate::paths::normalize(text))
        }
        _ => PathMatcher::prefix(text),
    })
}

/// The paths that an invalid regex may have been meant to match: those that start with its literal prefix.
fn literal_prefix_match(pattern: &str) -> PathMatcher {
    let pattern = pattern.trim_start_matches('^');
    let end = pattern.find(|char| r"\.+*?()|[]{}^$".contains(char));
    let (literal, rest) = pattern.split_at(end.unwrap_or(pattern.len()));
    let mut literal = literal.to_owned();
    if rest.starts_with(['*', '?', '{']) {
        literal.pop();
    }
    let mut depth = 0;
    let has_alternative = rest.chars().any(|char| {
        depth += i32::from(char == '(') - i32::from(char == ')');
        char == '|' && depth <= 0
    });
    let paths = rules::path_prefix_regex(if has_alternative { "" } else { &literal });
    paths.map_or_else(|_| PathMatcher::prefix("/"), PathMatcher::Like)
}

/// Lower for rules that are tried first.
type RulePriority = (u8, Reverse<usize>, bool);

/// As in ingress-nginx, patterns and prefixes are ordered together by length, so that `/(.*)` does not hide `/admin`.
fn rule_priority(paths: &PathMatcher, written: &str) -> RulePriority {
    match paths {
        PathMatcher::One(_) => (1, Reverse(0), false),
        PathMatcher::Below(path) | PathMatcher::StartsWith(path) => (2, Reverse(path.len()), false),
        PathMatcher::Like(_) => (2, Reverse(written.len()), true),
        PathMatcher::Rest => (3, Reverse(0), false),
    }
}

/// A problem with an Ingress, reported as an event.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct IngressProblem {
    pub ingress: ObjectKey,
    pub reason: &'static str,
    pub message: String,
}

impl IngressProblem {
    pub(crate) fn in_config_map(name: &str, message: String) -> Self {
        Self {
            ingress: ObjectKey::new(hostnames::NAMESPACE, name),
            reason: INVALID_SETTING,
            message,
        }
    }
}

/// How a host's TLS connections differ from the usual ones.
#[derive(Debug)]
pub(crate) enum HostHandshake {
    RequestCertificate(Arc<ClientAuth>),
    Passthrough(Arc<StreamBackends>),
}

/// The rules of all hosts, and the Secrets with their certificates.
#[derive(Debug, Default)]
pub struct IngressTable {
    /// By host: an exact name, a `*.` wildcard, or empty for all other hosts.
    hosts: HashMap<String, Vec<RoutingRule>>,
    /// By host, with the same keys.
    pub secrets: BTreeMap<String, ObjectKey>,
    /// By host, with the same keys.
    handshakes: HashMap<String, HostHandshake>,
    /// By host or wildcard: its owner, and the client certificates that the owner requires.
    client_auth: HashMap<String, (String, ClientAuthOutcome)>,
    owners: Arc<HostOwners>,
    pub(crate) settings: Arc<ControllerSettings>,
}

impl IngressTable {
    pub(crate) fn handshake(&self, host: &str) -> Option<&HostHandshake> {
        if self.handshakes.is_empty() {
            return None;
        }
        if let Some((name, _)) = self.host_client_auth(host) {
            return self.handshakes.get(name);
        }
        match self.hosts.contains_key(host) {
            true => self.handshakes.get(host),
            false if self.has_host(host) => self.handshakes.get(&wildcard(host)?),
            false => self.handshakes.get("").filter(|_| self.owners.owner(host).is_none()),
        }
    }

    /// The client certificates that a host's owner requires, and the host or wildcard that they are required for.
    fn host_client_auth(&self, host: &str) -> Option<(&str, &ClientAuthOutcome)> {
        if self.client_auth.is_empty() {
            return None;
        }
        let (name, (owner, outcome)) = match self.client_auth.get_key_value(host) {
            Some(entry) => entry,
            None if self.hosts.contains_key(host) => return None,
            None => self.client_auth.get_key_value(&wildcard(host)?)?,
        };
        (name == host || self.owners.may_serve(owner, host)).then_some((name, outcome))
    }

    /// The client certificates that a host requires when a rule of other hosts, such as a default backend, serves it.
    /// Its own rules already have the requirement.
    pub(crate) fn fallback_client_auth(&self, host: &str, rule: &RoutingRule) -> Option<&ClientAuthOutcome> {
        let (name, outcome) = self.host_client_auth(host)?;
        let mut own_rules = self.hosts.get(name).into_iter().flatten();
        let is_own = own_rules.any(|own| std::ptr::eq(own, rule));
        (!is_own).then_some(outcome)
    }

    /// Whether a client's connection may be passed through. Its paths are unknown, so every rule of the host must admit it.
    pub(crate) fn admits_passthrough(&self, host: &str, backends: &StreamBackends, client: std::net::IpAddr) -> bool {
        let mut actions = self.rules_for_host(host).into_iter().flatten().map(|rule| &rule.action);
        self.owners
            .grant_certificate(&backends.owner.key.namespace, host)
            .is_ok()
            && actions.all(|action| action.guard().is_none_or(|guard| guard.allows_address(client)))
    }

    /// The rule for a request with a decoded path. Only one host's rules apply: the exact host's, else its wildcard's,
    /// else those without a host.
    pub(crate) fn find(&self, host: &str, ask: MatchInput<'_>) -> Option<&RoutingRule> {
        let fits = |rule: &&RoutingRule| rule.terms.matches(ask) && self.may_serve(rule, host);
        let mut others = self.hosts.get("").into_iter().flatten();
        let Some(own) = self.rules_for_host(host) else {
            return others.find(fits);
        };
        // Of the rules without a host, only the default backend applies.
        let rest = others.filter(|rule| matches!(rule.terms.paths, PathMatcher::Rest));
        own.iter().chain(rest).find(fits)
    }

    /// Wildcards and rules without a host also match other namespaces' hosts.
    fn may_serve(&self, rule: &RoutingRule, host: &str) -> bool {
        self.owners.may_serve(&rule.action.owner.key.namespace, host)
    }

    fn rules_for_host(&self, host: &str) -> Option<&Vec<RoutingRule>> {
        let own = self.hosts.get(host).filter(|_| !host.is_empty());
        own.or_else(|| {
            let rules = self.hosts.get(&wildcard(host)?)?;
            rules.iter().any(|rule| self.may_serve(rule, host)).then_some(rules)
        })
    }

    /// Whether an Ingress names this host or its wildcard.
    pub fn has_host(&self, host: &str) -> bool {
        self.rules_for_host(host).is_some()
    }

    /// All rules, with their hosts.
    pub(crate) fn rules(&self) -> impl Iterator<Item = (&str, &RoutingRule)> {
        let all = self.hosts.iter();
        all.flat_map(|(host, rules)| rules.iter().map(move |rule| (host.as_str(), rule)))
    }

    pub(crate) fn len(&self) -> usize {
        self.hosts.values().map(Vec::len).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.hosts.is_empty()
    }
}

/// Builds the table and returns the Ingresses' problems. If two may use the same path, the older one wins.
pub fn build_table(
    mut ingresses: Vec<Arc<Ingress>>,
    means: &IngressBuildContext<'_>,
) -> (IngressTable, Vec<IngressProblem>) {
    ingresses.sort_by(|a, b| {
        let age = |ingress: &Ingress| ingress.metadata.creation_timestamp.as_ref().map(|time| time.0);
        (age(a), a.namespace(), a.name()).cmp(&(age(b), b.namespace(), b.name()))
    });
    let mut making = IngressTableBuilder {
        means,
        canaries: HashMap::new(),
        client_auth: HashMap::new(),
        handshakes: HashMap::new(),
        rules: HashMap::new(),
        secrets: HashMap::new(),
        problems: Vec::new(),
        noted: HashSet::new(),
    };
    let all: Vec<AnnotatedIngress<'_>> = ingresses
        .iter()
        .map(|ingress| making.parse_annotations(ingress))
        .collect();
    all.iter().for_each(|asked| making.register_canary(asked));
    all.iter().for_each(|asked| making.register_client_auth(asked));
    all.iter()
        .filter(|asked| asked.nginx_annotations.canary.is_none())
        .for_each(|asked| making.add(asked));
    let client_auth = making.protect_whole_hosts();
    all.iter().for_each(|asked| making.add_passthrough(asked));
    let hosts = making.rules.into_iter().map(|(host, mut rules)| {
        rules.sort_by_key(|(rank, _)| *rank);
        (
            host.as_str().to_owned(),
            rules.into_iter().map(|(_, rule)| rule).collect(),
        )
    });
    let table = IngressTable {
        hosts: hosts.collect(),
        secrets: making
            .secrets
            .into_iter()
            .map(|(host, secret)| (host.as_str().to_owned(), secret))
            .collect(),
        handshakes: making.handshakes,
        client_auth,
        settings: means.settings.clone(),
        owners: means.owners.clone(),
    };
    (table, making.problems)
}

/// An Ingress with its parsed annotations.
struct AnnotatedIngress<'a> {
    ingress: &'a Ingress,
    key: ObjectKey,
    nginx_annotations: NginxAnnotations,
    /// The valid entries of `server-alias`.
    aliases: Vec<String>,
    client_auth: Option<ClientAuthOutcome>,
}

/// `None` if client certificates are required but cannot be verified.
type ClientAuthOutcome = Option<Arc<ClientAuth>>;

struct IngressTableBuilder<'a> {
    means: &'a IngressBuildContext<'a>,
    /// Canary backends by host and path.
    canaries: HashMap<(RoutableHost, String), Vec<(String, Wanted, Option<ServicePortRef>)>>,
    rules: HashMap<RoutableHost, Vec<(RulePriority, RoutingRule)>>,
    secrets: HashMap<RoutableHost, ObjectKey>,
    /// By host and namespace. As in nginx, one Ingress requires certificates for all paths of its host.
    client_auth: HashMap<(RoutableHost, String), ClientAuthOutcome>,
    handshakes: HashMap<String, HostHandshake>,
    problems: Vec<IngressProblem>,
    /// `problems` as a set, since a tenant can cause very many.
    noted: HashSet<IngressProblem>,
}

impl IngressTableBuilder<'_> {
    fn parse_annotations<'a>(&mut self, ingress: &'a Ingress) -> AnnotatedIngress<'a> {
        let key = ingress.key();
        let (nginx_annotations, faults) = self.means.settings.annotations(ingress.annotations(), &key.namespace);
        for reason in &nginx_annotations.unenforceable {
            self.record_problem(&key, "AccessControl", format!("the Ingress returns 503: {reason}"));
        }
        for fault in faults {
            self.record_problem(&key, "Annotation", fault);
        }
        let mut aliases = Vec::new();
        for alias in &nginx_annotations.aliases {
            match hostnames::normalize(alias) {
                Some(alias) => aliases.push(alias),
                None => {
                    let message = format!("server-alias: expected hostnames separated by commas, found {alias:?}");
                    self.record_problem(&key, "Annotation", message);
                }
            }
        }
        let settings = nginx_annotations
            .client_certificate
            .as_ref()
            .filter(|_| nginx_annotations.canary.is_none());
        let client_auth = settings.map(|settings| {
            let secret = ObjectKey::new(key.namespace.clone(), settings.secret.clone()?);
            let built = annotations::client_auth(settings, &secret, self.means);
            built
                .map_err(|message| self.record_problem(&key, "Annotation", message))
                .ok()
        });
        AnnotatedIngress {
            ingress,
            key,
            nginx_annotations,
            aliases,
            client_auth,
        }
    }

    fn register_client_auth(&mut self, asked: &AnnotatedIngress<'_>) {
        let Some(outcome) = &asked.client_auth else { return };
        for host in asked.hosts() {
            if let Some(host) = self.check_host(host, asked) {
                self.client_auth
                    .entry((host, asked.key.namespace.clone()))
                    .or_insert_with(|| outcome.clone());
            }
        }
    }

    /// Returns the requirements of the hosts' owners, and requests certificates also for hosts that have no paths.
    fn protect_whole_hosts(&mut self) -> HashMap<String, (String, ClientAuthOutcome)> {
        let mut required = HashMap::new();
        for ((host, namespace), outcome) in &self.client_auth {
            let host = host.as_str();
            if host.is_empty() || self.means.owners.owner(host).is_some_and(|owner| owner != namespace) {
                continue;
            }
            if let Some(policy) = outcome {
                self.handshakes
                    .entry(host.to_owned())
                    .or_insert_with(|| HostHandshake::RequestCertificate(policy.clone()));
            }
            required.insert(host.to_owned(), (namespace.clone(), outcome.clone()));
        }
        required
    }

    /// Requires the client certificates that the Ingress, its namespace or the host's owner asks for.
    fn require_client_auth(&mut self, action: &mut RouteAction, host: &RoutableHost, asked: &AnnotatedIngress<'_>) {
        let mut namespaces = [asked.key.namespace.as_str()]
            .into_iter()
            .chain(self.means.owners.owner(host.as_str()));
        let inherited = namespaces.find_map(|namespace| self.client_auth.get(&(host.clone(), namespace.to_owned())));
        let Some(outcome) = asked.client_auth.as_ref().or(inherited) else {
            return;
        };
        let extras = action.extras.get_or_insert_default();
        let Some(policy) = outcome else {
            extras.is_closed = true;
            if asked.client_auth.is_none() {
                let message = "the Ingress returns 503: another Ingress for its host requires client certificates that cannot be verified";
                self.record_problem(&asked.key, "AccessControl", message.to_owned());
            }
            return;
        };
        extras.guard.get_or_insert_default().client_auth = Some(policy.clone());
        self.handshakes
            .entry(host.as_str().to_owned())
            .or_insert_with(|| HostHandshake::RequestCertificate(policy.clone()));
    }

    /// Sends the TLS connections of the Ingress's hosts to the backend of `/`. Call it after all rules are added.
    fn add_passthrough(&mut self, asked: &AnnotatedIngress<'_>) {
        if !asked.nginx_annotations.is_passthrough || asked.nginx_annotations.canary.is_some() {
            return;
        }
        for host in asked.hosts().collect::<HashSet<_>>() {
            let Some(host) = self.check_host(host, asked) else {
                continue;
            };
            match self.passthrough_backends(&host, asked) {
                Ok(backends) => {
                    self.handshakes
                        .entry(host.as_str().to_owned())
                        .or_insert(HostHandshake::Passthrough(Arc::new(backends)));
                }
                Err(reason) => self.record_problem(
                    &asked.key,
                    "Annotation",
                    format!("ssl-passthrough is not applied: {reason}"),
                ),
            }
        }
    }

    fn passthrough_backends(
        &self,
        host: &RoutableHost,
        asked: &AnnotatedIngress<'_>,
    ) -> Result<StreamBackends, &'static str> {
        // The backend gets every path of the host, and can obtain a certificate for it.
        let granted = self.means.owners.grant_certificate(&asked.key.namespace, host.as_str());
        granted.map_err(|_| "it needs a host that this namespace owns")?;
        let rules = || self.rules.get(host).into_iter().flatten().map(|(_, rule)| rule);
        if rules().any(|rule| rule.action.is_closed() || rule.action.authenticates()) {
            return Err("it would bypass the access control of a path on this host");
        }
        let root = rules().find(|rule| {
            rule.action.owner.key == asked.key && rule.terms.paths.matches("/") && !rule.action.choices.is_empty()
        });
        let action = &root.ok_or("it needs a rule for the path /")?.action;
        if action
            .choices
            .iter()
            .filter_map(|choice| choice.service.as_ref())
            .any(|service| service.target.external_name.is_some())
        {
            return Err("an external name could lead back to the gateway, and such a loop cannot be detected");
        }
        Ok(StreamBackends {
            owner: action.owner.clone(),
            choices: action.choices.clone(),
            sends_proxy_protocol: false,
        })
    }

    /// Records the paths for which a canary Ingress receives some requests.
    fn register_canary(&mut self, asked: &AnnotatedIngress<'_>) {
        let Some(canary) = &asked.nginx_annotations.canary else {
            return;
        };
        let spec = asked.ingress.spec.iter();
        for rule in spec.flat_map(|spec| spec.rules.iter().flatten()) {
            let host = rule.host.as_deref().unwrap_or("");
            let Some(host) = &self.check_host(host, asked) else {
                continue;
            };
            for path in rule.http.iter().flat_map(|http| &http.paths) {
                let place = (host.clone(), path.path.clone().unwrap_or_else(|| "/".to_owned()));
                let port = backend_port(&path.backend, &asked.key.namespace);
                let canaries = self.canaries.entry(place).or_default();
                canaries.push((asked.key.namespace.clone(), canary.clone(), port));
            }
        }
    }

    fn add(&mut self, asked: &AnnotatedIngress<'_>) {
        let Some(spec) = &asked.ingress.spec else { return };
        let rules = spec.rules.as_deref().unwrap_or_default();
        let mut hosts: Vec<RoutableHost> = Vec::new();
        for rule in rules {
            let aliases = asked.aliases.iter().map(String::as_str);
            for host in [rule.host.as_deref().unwrap_or("")].into_iter().chain(aliases) {
                let Some(host) = &self.check_host(host, asked) else {
                    continue;
                };
                hosts.push(host.clone());
                for path in rule.http.iter().flat_map(|http| &http.paths) {
                    let written = path.path.as_deref().unwrap_or("/");
                    match path_match(path, &asked.nginx_annotations, self.means.settings) {
                        Ok(paths) => self.add_route(host, paths, written, &path.backend, asked),
                        Err(error) if asked.nginx_annotations.restricts_access() => {
                            let message =
                                format!("{error}. Paths with the same literal prefix return 503 until it is corrected");
                            self.record_problem(&asked.key, "BadPattern", message);
                            self.push(
                                host,
                                literal_prefix_match(written),
                                written,
                                RouteAction::fail_closed(Arc::new(asked.owner())),
                            );
                        }
                        Err(error) => self.record_problem(&asked.key, "BadPattern", error),
                    }
                }
                self.add_redirects(host, asked);
            }
        }
        if let Some(backend) = &spec.default_backend {
            let without_host = rules.is_empty().then(|| self.check_host("", asked)).flatten();
            for host in hosts.iter().chain(&without_host).collect::<HashSet<_>>() {
                self.add_route(host, PathMatcher::Rest, "", backend, asked);
            }
        }
        for tls in spec.tls.iter().flatten() {
            let Some(name) = tls.secret_name.as_deref().filter(|name| !name.is_empty()) else {
                continue;
            };
            let secret = ObjectKey::new(asked.key.namespace.clone(), name.to_owned());
            let named: Vec<&str> = tls.hosts.iter().flatten().map(String::as_str).collect();
            let named = if named.is_empty() {
                hosts.iter().map(RoutableHost::as_str).collect()
            } else {
                named
            };
            for host in named {
                let Some(host) = &self.check_host(host, asked) else {
                    continue;
                };
                // The host owner's certificate takes precedence over another namespace's, regardless of age.
                let is_owners =
                    |secret: &ObjectKey| self.means.owners.owner(host.as_str()) == Some(secret.namespace.as_str());
                let known = self.secrets.get(host);
                if known.is_none_or(|known| is_owners(&secret) && !is_owners(known)) {
                    self.secrets.insert(host.clone(), secret.clone());
                }
            }
        }
    }

    /// Adds the `app-root` and `from-to-www-redirect` redirects.
    fn add_redirects(&mut self, host: &RoutableHost, asked: &AnnotatedIngress<'_>) {
        let leads = |redirect: RedirectFilter| RouteAction {
            filters: RouteFilters {
                redirect: Some(redirect),
                ..RouteFilters::default()
            },
            ..RouteAction::for_owner(Arc::new(asked.owner()))
        };
        if let Some(root) = &asked.nginx_annotations.app_root {
            let redirect = RedirectFilter {
                path: Some(PathRewrite::Whole(root.clone())),
                ..RedirectFilter::with_status(StatusCode::FOUND)
            };
            let mut action = leads(redirect);
            self.require_client_auth(&mut action, host, asked);
            action.is_secure = action.authenticates() && asked.requires_https(host);
            let rule = RoutingRule {
                terms: RequestMatcher::path(PathMatcher::exact("/")),
                action: Arc::new(action),
            };
            let rules = self.rules.entry(host.clone()).or_default();
            rules.insert(0, (RulePriority::default(), rule));
        }
        if asked.nginx_annotations.is_with_www
            && let Some(other) = hostnames::claims::www_counterpart(host.as_str())
            && let Some(other) = self.check_host(&other, asked)
            && !self.rules.contains_key(&other)
        {
            let redirect = RedirectFilter {
                host: Some(host.as_str().to_owned()),
                ..RedirectFilter::with_status(StatusCode::PERMANENT_REDIRECT)
            };
            self.push(&other, PathMatcher::Rest, "", leads(redirect));
        }
    }

    fn push(&mut self, host: &RoutableHost, paths: PathMatcher, written: &str, action: RouteAction) {
        let rank = rule_priority(&paths, written);
        let rule = RoutingRule {
            terms: RequestMatcher::path(paths),
            action: Arc::new(action),
        };
        self.rules.entry(host.clone()).or_default().push((rank, rule));
    }

    /// Grants a host to an Ingress, or no host if empty. Records a problem if it may not use it.
    fn check_host(&mut self, host: &str, asked: &AnnotatedIngress<'_>) -> Option<RoutableHost> {
        let (owners, namespace) = (self.means.owners, &asked.key.namespace);
        let message = match owners.grant_ingress(namespace, host) {
            Ok(granted) => return Some(granted),
            Err(message) => message,
        };
        let reason = if owners.policy().allows(namespace, host) {
            "HostTaken"
        } else {
            "HostNotAllowed"
        };
        self.record_problem(&asked.key, reason, message);
        None
    }

    fn record_problem(&mut self, key: &ObjectKey, reason: &'static str, message: String) {
        let problem = IngressProblem {
            ingress: key.clone(),
            reason,
            message,
        };
        if self.noted.insert(problem.clone()) {
            self.problems.push(problem);
        }
    }

    fn add_route(
        &mut self,
        host: &RoutableHost,
        paths: PathMatcher,
        path: &str,
        backend: &IngressBackend,
        asked: &AnnotatedIngress<'_>,
    ) {
        let port = backend_port(backend, &asked.key.namespace);
        if port.is_none() {
            let message = "resource backends are not supported; use a service backend".to_owned();
            self.record_problem(&asked.key, "NoSuchBackend", message);
        }
        let choice = |port: Option<ServicePortRef>| WeightedBackend {
            weight: 1,
            service: port.and_then(|port| {
                self.means.backend(
                    port,
                    asked.nginx_annotations.protocol,
                    asked.nginx_annotations.host.as_deref(),
                )
            }),
            filters: RouteFilters::default(),
        };
        let mut action = RouteAction {
            is_secure: asked.requires_https(host),
            choices: vec![choice(port)],
            ..RouteAction::for_owner(Arc::new(asked.owner()))
        };
        let canaries = self.canaries.get(&(host.clone(), path.to_owned()));
        // Rules without a host have no owner that could have allowed another namespace's canary.
        let mut canaries = canaries.into_iter().flatten().rev();
        let canary = canaries.find(|(namespace, ..)| !host.as_str().is_empty() || *namespace == asked.key.namespace);
        if let Some((_, terms, port)) = canary {
            let canary = CanaryRoute::new(terms.clone(), choice(port.clone()));
            action.extras.get_or_insert_default().canary = Some(canary);
        }
        for fault in annotations::apply(
            &mut action,
            (&paths, path),
            &asked.nginx_annotations,
            &asked.key,
            self.means,
        ) {
            self.record_problem(&asked.key, "Annotation", fault);
        }
        if path.starts_with(ACME_CHALLENGE_PATH) && !path.contains('|') {
            // A rewrite would open another path of the backend to everyone.
            (action.is_secure, action.filters.rewrite) = (false, None);
            if let Some(guard) = action.extras.as_mut().and_then(|extras| extras.guard.as_mut()) {
                (guard.passwords, guard.external_auth) = (None, None);
            }
        } else {
            self.require_client_auth(&mut action, host, asked);
        }
        self.push(host, paths, path, action);
    }
}

impl AnnotatedIngress<'_> {
    /// The hosts of its rules, and their aliases.
    fn hosts(&self) -> impl Iterator<Item = &str> {
        let rules = self.ingress.spec.iter().flat_map(|spec| spec.rules.iter().flatten());
        rules
            .map(|rule| rule.host.as_deref().unwrap_or(""))
            .chain(self.aliases.iter().map(String::as_str))
    }

    fn owner(&self) -> RouteOwner {
        RouteOwner {
            kind: "Ingress",
            key: self.key.clone(),
        }
    }

    fn requires_https(&self, host: &RoutableHost) -> bool {
        self.nginx_annotations
            .to_https
            .unwrap_or_else(|| self.has_tls(host.as_str()))
    }

    /// Whether the Ingress has a certificate for a host.
    fn has_tls(&self, host: &str) -> bool {
        let mut tls = self.ingress.spec.iter().flat_map(|spec| spec.tls.iter().flatten());
        !host.is_empty()
            && tls.any(|tls| {
                let hosts = tls.hosts.as_deref().unwrap_or_default();
                let mut own = hosts.iter();
                hosts.is_empty() || own.any(|own| own == host || Some(own) == wildcard(host).as_ref())
            })
    }
}

/// The port of a Service backend.
fn backend_port(backend: &IngressBackend, namespace: &str) -> Option<ServicePortRef> {
    let service = backend.service.as_ref()?;
    let port = service.port.as_ref()?;
    let named = port.name.clone().filter(|name| !name.is_empty());
    Some(ServicePortRef {
        is_udp: false,
        service: ObjectKey::new(namespace, service.name.clone()),
        port: match named {
            Some(name) => Err(name),
            None => Ok(port.number?),
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use hostnames::SHARED_WITH_ANNOTATION;
    use serde_json::{Value, json};

    fn ingress(name: &str, spec: Value) -> Arc<Ingress> {
        let (namespace, name) = name.split_once('/').unwrap_or(("shop", name));
        let ingress = json!({"metadata": {"namespace": namespace, "name": name}, "spec": spec});
        Arc::new(serde_json::from_value(ingress).unwrap())
    }

    fn backend(service: &str) -> Value {
        json!({"service": {"name": service, "port": {"number": 80}}})
    }

    fn rule(host: &str, paths: &[(&str, &str, &str)]) -> Value {
        let paths = paths
            .iter()
            .map(|(kind, path, service)| json!({"path": path, "pathType": kind, "backend": backend(service)}));
        json!({"host": host, "http": {"paths": paths.collect::<Vec<_>>()}})
    }

    fn table(ingresses: Vec<Arc<Ingress>>) -> (IngressTable, Vec<IngressProblem>) {
        let (services, configs, counts) = Default::default();
        let claims: Vec<_> = ingresses
            .iter()
            .flat_map(|one| hostnames::claims::of_ingress(one))
            .collect();
        let present = hostnames::HoldContext {
            now: jiff::Timestamp::UNIX_EPOCH,
            is_active: &|_| true,
        };
        let owners =
            hostnames::OwnershipTracker::default().decide(&claims, hostnames::HostPolicy::default(), None, present);
        let means = IngressBuildContext {
            owners: &Arc::new(owners),
            services: &services,
            configs: &configs,
            counts: &counts,
            secret: &|_| None,
            service: &|_| None,
            settings: &Arc::default(),
            config_map: &|_| None,
        };
        super::build_table(ingresses, &means)
    }

    fn find<'a>(table: &'a IngressTable, host: &str, path: &str) -> Option<&'a RoutingRule> {
        let ask = MatchInput {
            method: &http::Method::GET,
            path,
            query: "",
            headers: &http::HeaderMap::new(),
        };
        table.find(host, ask)
    }

    fn matched_service<'a>(table: &'a IngressTable, host: &str, path: &str) -> &'a str {
        let service = find(table, host, path).and_then(|rule| rule.action.choices[0].service.as_ref());
        service.map_or("", |slot| slot.target.port.service.name.as_str())
    }

    /// The examples from the Ingress documentation.
    #[test]
    fn paths_match_as_documented() {
        for (kind, path, request, expected) in [
            ("Prefix", "/", "/any/path", true),
            ("Exact", "/foo", "/foo", true),
            ("Exact", "/foo", "/bar", false),
            ("Exact", "/foo", "/foo/", false),
            ("Exact", "/foo/", "/foo", false),
            ("Prefix", "/foo", "/foo", true),
            ("Prefix", "/foo", "/foo/", true),
            ("Prefix", "/foo/", "/foo", true),
            ("Prefix", "/foo/", "/foo/", true),
            ("Prefix", "/aaa/bb", "/aaa/bbb", false),
            ("Prefix", "/aaa/bbb", "/aaa/bbb", true),
            ("Prefix", "/aaa/bbb/", "/aaa/bbb", true),
            ("Prefix", "/aaa/bbb", "/aaa/bbb/", true),
            ("Prefix", "/aaa/bbb", "/aaa/bbb/ccc", true),
            ("Prefix", "/aaa/bbb", "/aaa/bbbxyz", false),
            ("ImplementationSpecific", "/foo", "/foo/bar", true),
        ] {
            let (table, _) = table(vec![ingress(
                "a",
                json!({"rules": [rule("h.test", &[(kind, path, "it")])]}),
            )]);
            let is_found = matched_service(&table, "h.test", request) == "it";
            assert_eq!(is_found, expected, "{kind} {path} for {request}");
        }
    }

    #[test]
    fn longest_path_wins_and_exact_beats_prefix() {
        let paths = [
            ("Prefix", "/", "root"),
            ("Prefix", "/foo", "prefix"),
            ("Exact", "/foo", "exact"),
            ("Prefix", "/foo/bar", "long"),
        ];
        let (table, problems) = table(vec![ingress("a", json!({"rules": [rule("h.test", &paths)]}))]);
        assert!(problems.is_empty());
        for (path, expected) in [
            ("/foo", "exact"),
            ("/foo/x", "prefix"),
            ("/foo/bar/x", "long"),
            ("/other", "root"),
        ] {
            assert_eq!(matched_service(&table, "h.test", path), expected, "{path}");
        }
    }

    #[test]
    fn exact_host_beats_wildcard_beats_default() {
        let (table, _) = table(vec![
            ingress("a", json!({"rules": [rule("*.foo.test", &[("Prefix", "/", "wild")])]})),
            ingress(
                "b",
                json!({"rules": [rule("bar.foo.test", &[("Prefix", "/x", "own")])]}),
            ),
            ingress("c", json!({"rules": [rule("", &[("Prefix", "/", "any")])]})),
            ingress("d", json!({"defaultBackend": backend("rest")})),
        ]);
        for (host, path, expected) in [
            ("bar.foo.test", "/x", "own"),
            // Another host's rules do not apply.
            ("bar.foo.test", "/y", "rest"),
            ("baz.foo.test", "/y", "wild"),
            ("baz.bar.foo.test", "/y", "any"),
            ("foo.test", "/y", "any"),
        ] {
            assert_eq!(matched_service(&table, host, path), expected, "{host}{path}");
        }
    }

    #[test]
    fn host_cannot_be_taken_from_another_namespace() {
        let one = |name: &str, path: &str, service: &str, shared: &str| {
            let made = ingress(
                name,
                json!({"rules": [rule("h.test", &[("Prefix", path, service)])], "tls": [{"secretName": service}]}),
            );
            let mut made = Arc::unwrap_or_clone(made);
            made.metadata.annotations = Some([(SHARED_WITH_ANNOTATION.to_owned(), shared.to_owned())].into());
            Arc::new(made)
        };
        let (closed, problems) = table(vec![
            one("a/first", "/", "mine", ""),
            one("b/second", "/b", "theirs", "*"),
        ]);
        assert_eq!(matched_service(&closed, "h.test", "/b"), "mine");
        assert_eq!(closed.secrets["h.test"].namespace, "a");
        assert_eq!(
            problems.iter().map(|problem| problem.reason).collect::<Vec<_>>(),
            ["HostTaken"]
        );
        let (shared, problems) = table(vec![
            one("a/first", "/", "mine", "c, b"),
            one("b/second", "/b", "theirs", ""),
        ]);
        assert_eq!(matched_service(&shared, "h.test", "/b"), "theirs");
        assert_eq!((shared.secrets["h.test"].namespace.as_str(), problems.len()), ("a", 0));
    }

    #[test]
    fn invalid_regex_blocks_its_literal_prefix() {
        for (pattern, path, expected) in [
            ("/admin/(?!health|ready)", "/Admin/x", true),
            ("/admin/(?!health|ready)", "/public", false),
            ("/admins?(?=/)", "/admin/x", true),
            ("/a(?=b)|/c", "/c", true),
        ] {
            assert_eq!(
                literal_prefix_match(pattern).matches(path),
                expected,
                "{pattern} {path}"
            );
        }
    }

    #[test]
    fn invalid_backend_is_reported() {
        let resource = json!({"resource": {"kind": "Bucket", "name": "b"}});
        let (table, problems) = table(vec![ingress("a", json!({"defaultBackend": resource}))]);
        assert_eq!(problems[0].reason, "NoSuchBackend");
        assert!(find(&table, "h.test", "/").is_some_and(|rule| rule.action.choices[0].service.is_none()));
    }

    #[test]
    fn nginx_annotations_change_rules() {
        let with = |name: &str, annotations: Value, spec: Value| {
            let mut made = Arc::unwrap_or_clone(ingress(name, spec));
            let all = annotations.as_object().unwrap().iter();
            let all = all.map(|(name, value)| (format!("{}{name}", nginx::PREFIX), value.as_str().unwrap().to_owned()));
            made.metadata.annotations = Some(all.collect());
            Arc::new(made)
        };
        let spec =
            |service: &str| json!({"rules": [rule("a.test", &[("ImplementationSpecific", "/api(/|$)(.*)", service)])]});
        let main = json!({"rewrite-target": "/$2", "from-to-www-redirect": "true", "app-root": "/start", "server-alias": "b.test",
            "proxy-body-size": "1k", "denylist-source-range": "10.0.0.0/8", "server-snippet": "x"});
        let (table, problems) = table(vec![
            with(
                "new",
                json!({"canary": "true", "canary-weight": "10", "canary-by-header": "try"}),
                spec("new"),
            ),
            with("main", main, spec("old")),
        ]);
        assert_eq!(problems.len(), 1, "{problems:?}");
        let rule = find(&table, "b.test", "/api/x").unwrap();
        let rewrite = rule.action.filters.rewrite.as_ref().unwrap();
        assert_eq!(rewrite.path.as_ref().unwrap().apply("/api/x", &rule.terms.paths), "/x");
        assert_eq!(rule.action.extras.as_ref().unwrap().body, Some(1024));
        let canary = find(&table, "a.test", "/api")
            .unwrap()
            .action
            .extras
            .as_ref()
            .unwrap()
            .canary
            .as_ref();
        let canary = canary.unwrap();
        let tries = |value: &str| {
            let mut headers = http::HeaderMap::new();
            headers.insert("try", value.parse().unwrap());
            (0..100).filter(|number| canary.matches(&headers, *number)).count()
        };
        assert_eq!([tries("always"), tries("never"), tries("other")], [100, 0, 10]);
        for host in ["a.test", "www.a.test"] {
            let redirect = find(&table, host, "/").unwrap().action.filters.redirect.clone();
            assert!(redirect.is_some(), "{host}");
        }
        let mut plan = crate::plan::RoutingPlan::default();
        let config = plan.port_configs.entry(crate::plan::SocketKey::tcp(80)).or_default();
        (config.port, config.ingress) = (80, Some((Arc::new(table), None)));
        let text = crate::explain::explain(&plan, &"http://a.test/api/x?y".parse().unwrap());
        for expected in [
            "403 to clients in 10.0.0.0/8",
            "rewrites the path to /x?y",
            "its canary has no ready pods",
        ] {
            assert!(text.contains(expected), "{text}");
        }
    }
}
