//! Access control: by client address, client certificate, basic and external authentication and rate limits.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine as _;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::{Method, Request, StatusCode, Uri};
use ingress_nginx::annotations::{ExternalAuthSettings, RateLimitSettings};
use ingress_nginx::variables::{Template, Variable};
use ipnet::IpNet;
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};

use crate::blocking;
use crate::body::BackendBody;
use crate::client_auth::ClientAuth;
use crate::htpasswd::HtpasswdUsers;
use crate::ingress::IngressTable;
use crate::match_budget::MatchBudget;
use crate::pool::{ConnectionPool, FreshConnection};
use crate::rules::{MatchInput, PathMatcher};
use crate::services::BackendHandle;
use crate::variables::{RequestVariables, escape};

/// The number of rate-limited clients above which idle ones are evicted.
const MAX_TRACKED_CLIENTS: usize = 100_000;
/// The size of the cache of verified credentials, which avoids repeating slow hashes.
const MAX_CACHED_CREDENTIALS: usize = 10_000;
/// How long the address of an external host is cached.
const DNS_CACHE_TTL: Duration = Duration::from_secs(10);
const EXTERNAL_AUTH_TIMEOUT: Duration = Duration::from_secs(10);

/// The access checks of a rule.
#[derive(Clone, Debug, Default)]
pub struct AccessControl {
    /// The allowed client networks; all if empty.
    pub allowed: Arc<[IpNet]>,
    /// The denied client networks.
    pub denied: Arc<[IpNet]>,
    pub client_auth: Option<Arc<ClientAuth>>,
    /// Basic authentication.
    pub passwords: Option<Arc<BasicAuth>>,
    /// External authentication.
    pub external_auth: Option<Arc<ExternalAuth>>,
    /// Per-client rate limits.
    pub rates: Option<Arc<ClientRateLimiter>>,
}

/// The response to a denied request.
#[derive(Debug)]
pub(crate) struct AccessDenial {
    pub status: StatusCode,
    /// The message for the client.
    pub why: &'static str,
    pub headers: HeaderMap,
}

impl AccessDenial {
    pub(crate) fn new(status: StatusCode, why: &'static str) -> Self {
        Self {
            status,
            why,
            headers: HeaderMap::new(),
        }
    }
}

/// The result of admitting a request.
#[derive(Debug, Default)]
pub(crate) struct AccessGrant {
    /// Headers to add to the backend request.
    pub request: HeaderMap,
    /// Headers that the backend must not get from the client, whether or not they are in `request`.
    pub reserved: Vec<HeaderName>,
    /// Headers to add to the response.
    pub response: HeaderMap,
    /// Held until the response has been sent.
    pub permit: Option<RequestPermit>,
}

/// The parts of a request that access checks use.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AccessRequest<'a> {
    /// With the headers as a backend would receive them.
    pub variables: RequestVariables<'a>,
    /// For an `auth-url` on the requested host.
    pub table: Option<&'a IngressTable>,
}

impl AccessControl {
    pub(crate) fn allows_address(&self, client: IpAddr) -> bool {
        let is_among = |all: &[IpNet]| all.iter().any(|network| network.contains(&client));
        !is_among(&self.denied) && (self.allowed.is_empty() || is_among(&self.allowed))
    }

    /// Runs the checks that follow that of the client certificate, whose result is `pass`.
    ///
    /// # Errors
    ///
    /// The response to send instead of the backend's.
    pub(crate) async fn admit(
        &self,
        subject: AccessRequest<'_>,
        mut pass: AccessGrant,
    ) -> Result<AccessGrant, AccessDenial> {
        let (client, headers) = (subject.variables.origin.client, subject.variables.request.headers);
        if !self.allows_address(client) {
            return Err(AccessDenial::new(
                StatusCode::FORBIDDEN,
                "access from this address is not allowed",
            ));
        }
        if let Some(rates) = &self.rates {
            pass.permit = rates.acquire(client, Instant::now())?;
        }
        if let Some(passwords) = &self.passwords {
            passwords
                .check(&subject.variables.action.owner.key.namespace, client, headers)
                .await?;
            pass.reserved.push(header::AUTHORIZATION);
        }
        if let Some(external_auth) = &self.external_auth {
            external_auth.authorize(subject, &mut pass).await?;
        }
        Ok(pass)
    }
}

/// Basic authentication against `htpasswd` entries.
pub struct BasicAuth {
    realm: String,
    users: HtpasswdUsers,
    verified: Mutex<HashSet<[u8; 32]>>,
}

impl std::fmt::Debug for BasicAuth {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Passwords")
            .field("realm", &self.realm)
            .finish_non_exhaustive()
    }
}

impl BasicAuth {
    /// With no users, every request is denied.
    pub(crate) fn new(realm: String, users: HtpasswdUsers) -> Self {
        Self {
            realm,
            users,
            verified: Mutex::default(),
        }
    }

    fn verify(&self, credentials: &str, digest: [u8; 32]) -> bool {
        // A browser sends many requests at once, and an earlier one may have finished while this one waited.
        if self.verified.lock().contains(&digest) {
            return true;
        }
        let (name, password) = credentials.split_once(':').unwrap_or((credentials, ""));
        if !self.users.verify(name, password) {
            return false;
        }
        let mut verified = self.verified.lock();
        if verified.len() >= MAX_CACHED_CREDENTIALS {
            verified.clear();
        }
        verified.insert(digest);
        true
    }

    async fn check(self: &Arc<Self>, namespace: &str, client: IpAddr, headers: &HeaderMap) -> Result<(), AccessDenial> {
        let authorization = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
        let coded = authorization
            .and_then(|text| text.split_once(' '))
            .filter(|(kind, _)| kind.eq_ignore_ascii_case("basic"));
        let text = coded.and_then(|(_, coded)| base64::engine::general_purpose::STANDARD.decode(coded.trim()).ok());
        if let Some(text) = text.and_then(|text| String::from_utf8(text).ok()) {
            let print: [u8; 32] = Sha256::digest(&text).into();
            if self.verified.lock().contains(&print) {
                return Ok(());
            }
            let own = self.clone();
            // Password hashes are deliberately slow.
            let is_right = blocking::check_password(namespace, client, move || own.verify(&text, print));
            let busy = |_| AccessDenial::new(StatusCode::SERVICE_UNAVAILABLE, "too many logins are being checked");
            if is_right.await.map_err(busy)? {
                return Ok(());
            }
        }
        let mut denial = AccessDenial::new(StatusCode::UNAUTHORIZED, "authentication required");
        let realm = self.realm.replace(['"', '\\'], "'");
        if let Ok(value) = HeaderValue::from_str(&format!("Basic realm=\"{realm}\"")) {
            denial.headers.insert(header::WWW_AUTHENTICATE, value);
        }
        Err(denial)
    }
}

/// Per-client rate and concurrency limits.
#[derive(Debug)]
pub struct ClientRateLimiter {
    limits: RateLimitSettings,
    clients: Mutex<HashMap<IpAddr, ClientBucket>>,
}

#[derive(Debug)]
struct ClientBucket {
    /// The requests in excess of the rates per second and per minute.
    excess: [f64; 2],
    seen: Instant,
    open: u32,
}

/// Counts a request as in flight until it is dropped.
#[derive(Debug)]
pub(crate) struct RequestPermit {
    rates: Arc<ClientRateLimiter>,
    client: IpAddr,
}

impl Drop for RequestPermit {
    fn drop(&mut self) {
        if let Some(client) = self.rates.clients.lock().get_mut(&self.client) {
            client.open = client.open.saturating_sub(1);
        }
    }
}

impl ClientRateLimiter {
    /// Builds the limiter from the annotations' values.
    pub(crate) fn new(limits: &RateLimitSettings) -> Self {
        Self {
            limits: limits.clone(),
            clients: Mutex::default(),
        }
    }

    /// nginx's leaky bucket: a request passes while the excess before it is within the burst.
    fn acquire(self: &Arc<Self>, address: IpAddr, now: Instant) -> Result<Option<RequestPermit>, AccessDenial> {
        let limits = &self.limits;
        if limits.exempt.iter().any(|network| network.contains(&address)) {
            return Ok(None);
        }
        let rates = [(limits.per_second, 1.0), (limits.per_minute, 60.0)];
        let leak = |client: &mut ClientBucket| {
            let elapsed = now.duration_since(client.seen).as_secs_f64();
            client.seen = client.seen.max(now);
            for (excess, (count, period)) in client.excess.iter_mut().zip(rates) {
                *excess = count.map_or(0.0, |count| (*excess - elapsed * f64::from(count) / period).max(0.0));
            }
        };
        let deny = |status: Option<u16>, why| {
            let status = status.and_then(|status| status.try_into().ok());
            Err(AccessDenial::new(
                status.unwrap_or(StatusCode::SERVICE_UNAVAILABLE),
                why,
            ))
        };
        let mut clients = self.clients.lock();
        if clients.len() >= MAX_TRACKED_CLIENTS && !clients.contains_key(&address) {
            clients.values_mut().for_each(leak);
            clients.retain(|_, client| client.open > 0 || client.excess.iter().any(|excess| *excess > 1.0));
        }
        let client = clients.entry(address).or_insert(ClientBucket {
            excess: [0.0; 2],
            seen: now,
            open: 0,
        });
        leak(client);
        if limits.at_once.is_some_and(|limit| client.open >= limit) {
            return deny(limits.concurrency_status, "too many concurrent requests");
        }
        let bursts = rates.map(|(count, _)| f64::from(count.unwrap_or(0)) * f64::from(limits.burst));
        if client.excess.iter().zip(bursts).any(|(excess, burst)| *excess > burst) {
            return deny(limits.rate_status, "too many requests");
        }
        client.excess = client.excess.map(|excess| excess + 1.0);
        client.open += 1;
        Ok(Some(RequestPermit {
            rates: self.clone(),
            client: address,
        }))
    }
}

/// The location of an external authentication service.
#[derive(Debug)]
pub enum AuthBackend {
    /// A Service in the cluster.
    Service(Arc<BackendHandle>),
    /// Another path of the requested host. It is looked up in the routing table, so the client cannot choose an address.
    RequestHost,
    /// An external host.
    Host {
        /// The namespace of the Ingress.
        namespace: String,
        name: String,
        port: u16,
        /// Connections to it.
        pool: Arc<ConnectionPool>,
        /// Its cached address, and when it was resolved.
        found: Mutex<Option<(SocketAddr, Instant)>>,
    },
}

/// An external service that authorizes requests (`auth-url`).
#[derive(Debug)]
pub struct ExternalAuth {
    /// The settings from the annotations.
    terms: ExternalAuthSettings,
    /// The URL's path and query.
    target: Template,
    /// `None` if the URL cannot be resolved to a backend.
    pub backend: Option<AuthBackend>,
}

fn auth_unavailable() -> AccessDenial {
    AccessDenial::new(
        StatusCode::INTERNAL_SERVER_ERROR,
        "the authentication service is unavailable",
    )
}

impl ExternalAuth {
    pub(crate) fn new(terms: ExternalAuthSettings, backend: Option<AuthBackend>) -> Self {
        let target = terms.url_parts().2;
        let slash = if target.starts_with('/') { "" } else { "/" };
        Self {
            target: Template::parse(&format!("{slash}{target}")),
            terms,
            backend,
        }
    }

    /// The Service behind a path of the requested host, and the path that it expects.
    fn route(subject: AccessRequest<'_>, uri: &Uri) -> Option<(AuthBackend, Uri)> {
        let input = MatchInput {
            path: uri.path(),
            ..subject.variables.request
        };
        let rule = subject
            .table?
            .find(subject.variables.origin.host, input, &MatchBudget::default())?;
        let action = &rule.action;
        // Without a rule of its own, the path reaches the protected application, whose 200 would admit everyone.
        let is_protected = action
            .guard()
            .is_some_and(|guard| guard.external_auth.is_some() || guard.passwords.is_some());
        let is_off_limits = action.owner.key.namespace != subject.variables.action.owner.key.namespace
            && (action.authenticates()
                || action
                    .guard()
                    .is_some_and(|guard| !guard.allows_address(subject.variables.origin.client)));
        let is_default_backend = matches!(rule.terms.paths, PathMatcher::Rest);
        if is_protected
            || is_default_backend
            || is_off_limits
            || action.is_closed()
            || action.filters.redirect.is_some()
        {
            return None;
        }
        let uri = match action
            .filters
            .rewrite
            .as_ref()
            .and_then(|rewrite| rewrite.path.as_ref())
        {
            Some(rewrite) => rewrite.target(uri, &rule.terms.paths).parse().ok()?,
            None => uri.clone(),
        };
        Some((AuthBackend::Service(action.choices.first()?.service.clone()?), uri))
    }

    async fn endpoint(backend: &AuthBackend) -> Result<(SocketAddr, Arc<ConnectionPool>), AccessDenial> {
        match backend {
            AuthBackend::RequestHost => Err(AccessDenial::new(
                StatusCode::INTERNAL_SERVER_ERROR,
                "auth-url needs an Ingress without authentication for its path on this host",
            )),
            AuthBackend::Service(slot) => {
                let endpoint = slot.current_endpoints().await.choose(&slot.health, 1).pop();
                Ok((endpoint.ok_or_else(auth_unavailable)?, slot.pool.clone()))
            }
            AuthBackend::Host {
                namespace,
                name,
                port,
                pool,
                found,
            } => {
                let cached = *found.lock();
                if let Some((address, _)) = cached.filter(|(_, since)| since.elapsed() < DNS_CACHE_TTL) {
                    return Ok((address, pool.clone()));
                }
                let addresses = blocking::lookup_host(namespace, name, *port).await;
                // Connect to the very address that was checked, so that DNS rebinding cannot bypass the check.
                let mut addresses = addresses.map_err(|_| auth_unavailable())?;
                let address = addresses.find(|address| ingress_nginx::destination::is_allowed(address.ip()));
                let why = "auth-url resolves to a loopback, link-local or metadata address; name a Service instead";
                let address = address.ok_or_else(|| AccessDenial::new(StatusCode::SERVICE_UNAVAILABLE, why))?;
                *found.lock() = Some((address, Instant::now()));
                Ok((address, pool.clone()))
            }
        }
    }

    async fn authorize(&self, subject: AccessRequest<'_>, pass: &mut AccessGrant) -> Result<(), AccessDenial> {
        let variables = subject.variables;
        let (method, url, target) = (
            variables.request.method,
            &variables.url(),
            &variables.get(&Variable::RequestUri),
        );
        let uri = variables
            .expand(&self.target)
            .and_then(|target| target.parse::<Uri>().ok());
        let uri = uri
            .filter(|uri| !crate::paths::is_unsafe(uri.path()))
            .ok_or_else(auth_unavailable)?;
        let backend = self.backend.as_ref().ok_or_else(auth_unavailable)?;
        let (routed, host) = match backend {
            AuthBackend::RequestHost => (Self::route(subject, &uri), variables.origin.host),
            _ => (None, self.terms.url_parts().1),
        };
        let (backend, uri) = routed.as_ref().map_or((backend, &uri), |(backend, uri)| (backend, uri));
        let mut request_headers = variables.request.headers.clone();
        for name in pass.reserved.iter().filter(|name| **name != header::AUTHORIZATION) {
            request_headers.remove(name);
        }
        request_headers.extend(pass.request.clone());
        http_client::hop_headers::strip(&mut request_headers);
        for name in [header::CONTENT_LENGTH, header::CONTENT_TYPE, header::EXPECT] {
            request_headers.remove(name);
        }
        let redirect = self
            .terms
            .redirect
            .as_ref()
            .and_then(|redirect| variables.expand(&Template::parse(redirect)));
        let redirect = redirect.as_ref().unwrap_or(url);
        // Authentication services rely on these headers, so no client-supplied value may remain.
        let original = [
            ("host", host),
            ("x-original-url", url),
            ("x-original-uri", target),
            ("x-forwarded-uri", target),
            ("x-original-method", method.as_str()),
            ("x-forwarded-method", method.as_str()),
            ("x-auth-request-redirect", redirect),
        ];
        let original = original.map(|(name, value)| (HeaderName::from_static(name), value));
        let controlled = original.iter().map(|(name, _)| name);
        crate::headers::remove_lookalikes(&mut request_headers, controlled);
        for (name, value) in original {
            request_headers.insert(name, HeaderValue::from_str(value).map_err(|_| auth_unavailable())?);
        }
        let is_internal = matches!(backend, AuthBackend::Service(slot) if slot.target.external_name.is_none());
        if !is_internal && !crate::headers::count_hop(&mut request_headers) {
            return Err(auth_unavailable());
        }
        let response = tokio::time::timeout(EXTERNAL_AUTH_TIMEOUT, self.send(backend, uri, &request_headers)).await;
        let response = response.map_err(|_| auth_unavailable())??;
        let response_headers = response.headers();
        if response.status().is_success() {
            let names: Vec<HeaderName> = self.terms.headers.iter().filter_map(|name| name.parse().ok()).collect();
            pass.reserved.extend_from_slice(&names);
            for name in &names {
                pass.request.remove(name);
                for value in response_headers.get_all(name) {
                    pass.request.append(name.clone(), value.clone());
                }
            }
            for cookie in response_headers.get_all(header::SET_COOKIE) {
                pass.response.append(header::SET_COOKIE, cookie.clone());
            }
            return Ok(());
        }
        match response.status() {
            StatusCode::UNAUTHORIZED => Err(self.unauthenticated_response(variables, response_headers)),
            StatusCode::FORBIDDEN => Err(AccessDenial::new(StatusCode::FORBIDDEN, "access denied")),
            _ => Err(auth_unavailable()),
        }
    }

    /// Sends the request without a body, and once more on a new connection if that fails.
    async fn send(
        &self,
        backend: &AuthBackend,
        uri: &Uri,
        headers: &HeaderMap,
    ) -> Result<http::Response<()>, AccessDenial> {
        for is_retry in [false, true] {
            let (endpoint, pool) = Self::endpoint(backend).await?;
            let mut request = Request::new(BackendBody::Empty);
            *request.method_mut() = self
                .terms
                .method
                .as_ref()
                .and_then(|method| method.parse().ok())
                .unwrap_or(Method::GET);
            *request.uri_mut() = uri.clone();
            *request.headers_mut() = headers.clone();
            if is_retry {
                request.extensions_mut().insert(FreshConnection);
            }
            if let Ok(response) = pool.send(endpoint, false, request).await {
                return Ok(response.map(drop));
            }
        }
        Err(auth_unavailable())
    }

    fn unauthenticated_response(&self, variables: RequestVariables<'_>, response_headers: &HeaderMap) -> AccessDenial {
        let mut denial = AccessDenial::new(StatusCode::UNAUTHORIZED, "authentication required");
        let keep = [header::WWW_AUTHENTICATE, header::SET_COOKIE];
        for name in keep {
            for value in response_headers.get_all(&name) {
                denial.headers.append(name.clone(), value.clone());
            }
        }
        if let Some(written) = &self.terms.sign_in
            && let Some(mut page) = variables.expand(&Template::parse(written))
        {
            let parameter = format!("{}=", self.terms.parameter);
            if !written.split(['?', '&']).any(|pair| pair.starts_with(&parameter)) {
                let separator = if page.contains('?') { '&' } else { '?' };
                page += &format!("{separator}{parameter}{}", escape(&variables.url()));
            }
            if let Ok(location) = HeaderValue::from_str(&page) {
                denial.status = StatusCode::FOUND;
                denial.headers.insert(header::LOCATION, location);
            }
        }
        denial
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_over_its_rate_limit_is_rejected() {
        let limits = ingress_nginx::annotations::RateLimitSettings {
            per_second: Some(2),
            burst: 2,
            at_once: Some(3),
            ..ingress_nginx::annotations::RateLimitSettings::default()
        };
        let rates = Arc::new(ClientRateLimiter::new(&limits));
        let (one, other) = ("192.0.2.1".parse().unwrap(), "192.0.2.2".parse().unwrap());
        let now = Instant::now();
        let mut open = Vec::new();
        let mut take = |client, after: u64, keeps: bool| {
            let permit = rates.acquire(client, now + Duration::from_millis(after));
            let is_let = permit.is_ok();
            open.extend(permit.ok().flatten().filter(|_| keeps));
            is_let
        };
        // One and a burst of four, then one every half second.
        assert!((0..5).all(|_| take(one, 0, false)) && !take(one, 0, false));
        assert!(take(other, 0, false));
        assert!(!take(one, 400, false) && take(one, 900, false));
        // Three in flight.
        assert!((0..3).all(|_| take(one, 9000, true)) && !take(one, 9000, true));
        open.clear();
        assert!(rates.acquire(one, now + Duration::from_secs(9)).is_ok());
    }

    #[tokio::test]
    async fn host_that_resolves_to_loopback_is_not_contacted() {
        let own = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        for name in ["localhost", "127.1", "::ffff:127.0.0.1"] {
            let backend = AuthBackend::Host {
                namespace: "shop".to_owned(),
                name: name.to_owned(),
                port: own.local_addr().unwrap().port(),
                pool: Arc::new(ConnectionPool::new(None)),
                found: Mutex::default(),
            };
            assert_eq!(
                ExternalAuth::endpoint(&backend).await.unwrap_err().status,
                503,
                "{name}"
            );
        }
    }

    #[tokio::test]
    async fn basic_auth_requires_the_matching_password() {
        let lines = "anna:$apr1$lZL6V/ci$eIMz/iKDkbtys/uU7LEK00";
        let passwords = Arc::new(BasicAuth::new("shop".to_owned(), HtpasswdUsers::parse(lines).0));
        let check = async |text: &str| {
            let coded = base64::engine::general_purpose::STANDARD.encode(text);
            let value = HeaderValue::from_str(&format!("Basic {coded}")).unwrap();
            passwords
                .check(
                    "shop",
                    [192, 0, 2, 1].into(),
                    &[(header::AUTHORIZATION, value)].into_iter().collect(),
                )
                .await
        };
        for (text, expected) in [("anna:password", true), ("anna:password", true), ("anna:other", false)] {
            assert_eq!(check(text).await.is_ok(), expected, "{text}");
        }
        let denial = check("anna").await.unwrap_err();
        assert_eq!(denial.headers[header::WWW_AUTHENTICATE], "Basic realm=\"shop\"");
    }
}
