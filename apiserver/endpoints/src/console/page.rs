//! Pages of pods and Services inside the console.
//!
//! A browser cannot load a page with a bearer token, nor isolate a pod's scripts from the console's on the same origin.
//! So the console requests a URL with a sealed ticket that names the user and one target and is valid for an hour.
//! Responses under it are sandboxed into their own origin: scripts can reach that target as that user, but neither the
//! console's memory nor the API. These requests go through the normal authorizer, audit log and proxy.

use std::sync::Arc;

use access::authn::review::{user_of, user_value};
use api::Error;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, header};
use http_body_util::BodyExt;
use jiff::Timestamp;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;
use serde_json::{Value, json};
use types::access::UserInfo;
use types::header_values;

use crate::http::ServerState;
use crate::http::body::{self, Request, Response, full};
use crate::http::guard;
use crate::http::layer::Next;
use crate::http::query::Query;
use crate::http::request_info::RequestInfo;
use crate::revocation;

/// URL prefix of proxied pages.
pub(crate) const ROOT: &str = "/console/page/";
/// Used to identify the caller.
const REVIEW: &str = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
/// Ticket lifetime in seconds.
const TICKET_LIFETIME: i64 = 3600;
pub(super) const SANDBOX: &str = "sandbox allow-scripts allow-forms allow-popups allow-modals allow-downloads";
/// Response headers that a pod may not set for this shared origin.
const STRIPPED_HEADERS: [HeaderName; 5] = [
    header::SET_COOKIE,
    header::STRICT_TRANSPORT_SECURITY,
    header::X_FRAME_OPTIONS,
    header::ALT_SVC,
    HeaderName::from_static("clear-site-data"),
];

/// The already authenticated user of a page request, or of a read for the diagnosis.
#[derive(Clone)]
pub(crate) struct PageUser(pub Arc<UserInfo>);

/// Marks the review whose user a ticket will stand for.
#[derive(Clone)]
pub(crate) struct TicketReview;

/// The path under which the browser sees a proxied target, without the trailing slash.
#[derive(Clone)]
pub(crate) struct PagePrefix(pub String);

/// The sealed content of a page URL.
#[derive(Debug, PartialEq, Eq)]
struct PageTicket {
    user: UserInfo,
    /// `/api/v1/namespaces/a/services/b/proxy`.
    target: String,
    /// Unix time.
    until: i64,
}

/// Issues and verifies page tickets.
pub(crate) struct PageProxy {
    key: Option<LessSafeKey>,
}

impl PageProxy {
    /// All API servers share the secret, so each accepts the others' tickets.
    pub(crate) fn new(secret: &[u8]) -> Self {
        let derived = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), b"pages of the console");
        Self {
            key: UnboundKey::new(&AES_256_GCM, derived.as_ref())
                .ok()
                .map(LessSafeKey::new),
        }
    }

    fn seal(&self, pass: &PageTicket) -> Option<String> {
        let nonce: [u8; NONCE_LEN] = rand::random();
        let value = json!({"user": user_value(&pass.user), "target": pass.target, "until": pass.until});
        let mut text = value.to_string().into_bytes();
        let key = self.key.as_ref()?;
        key.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut text)
            .ok()?;
        Some(URL_SAFE_NO_PAD.encode([&nonce[..], &text].concat()))
    }

    fn open(&self, text: &str, now: i64) -> Option<PageTicket> {
        let mut bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
        let (nonce, sealed) = bytes.split_at_mut_checked(NONCE_LEN)?;
        let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;
        let plain = self.key.as_ref()?.open_in_place(nonce, Aad::empty(), sealed).ok()?;
        let value: Value = serde_json::from_slice(plain).ok()?;
        let pass = PageTicket {
            user: user_of(&value["user"]),
            target: value["target"].as_str()?.to_owned(),
            until: value["until"].as_i64()?,
        };
        (pass.until > now).then_some(pass)
    }

    /// Handles `POST /console/pages?target=PATH` with a SelfSubjectReview body, and returns the page URL for the
    /// caller.
    ///
    /// # Errors
    ///
    /// 400 if the path is not a pod or Service proxy, 401 for anonymous callers, 403 if the caller may not get it.
    pub(crate) async fn issue_ticket(
        &self,
        state: Arc<ServerState>,
        mut request: Request,
        next: Next,
    ) -> Result<Response, Error> {
        let query = Query::parse(request.uri().query().unwrap_or_default());
        let target = query.get("target").trim_end_matches('/').to_owned();
        if !is_page(&target) {
            return Err(Error::bad_request("target: expected the proxy of a pod or a service"));
        }
        *request.uri_mut() = Uri::from_static(REVIEW);
        request.extensions_mut().insert(TicketReview);
        request
            .headers_mut()
            .insert(header::ACCEPT, HeaderValue::from_static("application/json"));
        let answer = guard::identify(state.clone(), request, next).await?;
        if !answer.status().is_success() {
            return Ok(answer);
        }
        let review = answer.into_body().collect().await.map_err(Error::internal)?;
        let review: Value = serde_json::from_slice(&review.to_bytes()).map_err(Error::internal)?;
        let user = user_of(&review["status"]["userInfo"]);
        if user.name.is_empty() || user == UserInfo::anonymous() {
            return Err(Error::unauthorized("Unauthorized"));
        }
        // Otherwise the ticket would gain whatever is granted to this name within the hour.
        let page = RequestInfo::parse(&Method::GET, &target, "");
        state.registry.check_permission(&user, &page.attributes).await?;
        let until = Timestamp::now().as_second() + TICKET_LIFETIME;
        let sealed = self.seal(&PageTicket { user, target, until });
        let sealed = sealed.ok_or_else(|| Error::internal("cannot create the page URL"))?;
        Ok(body::json(
            StatusCode::CREATED,
            &json!({"path": format!("{ROOT}{sealed}/")}),
        ))
    }

    /// Proxies a page's request. `rest` is the path after [`ROOT`].
    ///
    /// # Errors
    ///
    /// 401 for an invalid or expired ticket or a deleted ServiceAccount, and proxy errors.
    pub(crate) async fn serve_page(
        &self,
        state: Arc<ServerState>,
        rest: &str,
        mut request: Request,
        next: Next,
    ) -> Result<Response, Error> {
        let (sealed, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let pass = self.open(sealed, Timestamp::now().as_second());
        let pass = pass.ok_or_else(|| Error::unauthorized("this page was opened too long ago: open it again"))?;
        revocation::check_account(&state, &pass.user.name, &pass.user.uid).await?;
        // A sandboxed page is cross-origin to every server, including its own.
        let asks = request.headers().get(header::ORIGIN).cloned();
        let asks = asks.filter(|origin| origin == "null");
        let wanted = request.headers().get(header::ACCESS_CONTROL_REQUEST_HEADERS).cloned();
        if *request.method() == Method::OPTIONS && request.headers().contains_key(header::ACCESS_CONTROL_REQUEST_METHOD)
        {
            let mut response = Response::new(full(""));
            *response.status_mut() = StatusCode::NO_CONTENT;
            let headers = response.headers_mut();
            let methods = HeaderValue::from_static("GET, HEAD, POST, PUT, PATCH, DELETE");
            headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, methods);
            headers.extend(wanted.map(|wanted| (header::ACCESS_CONTROL_ALLOW_HEADERS, wanted)));
            confine(headers, asks);
            return Ok(response);
        }
        let query = request.uri().query().map(|query| format!("?{query}"));
        let path = format!("{}{path}{}", pass.target, query.unwrap_or_default());
        let path: PathAndQuery = path
            .parse()
            .map_err(|error: http::uri::InvalidUri| Error::bad_request(error.to_string()))?;
        *request.uri_mut() = Uri::from(path);
        let is_theirs = |name: &HeaderName| {
            matches!(*name, header::COOKIE | header::AUTHORIZATION) || name.as_str().starts_with("impersonate-")
        };
        let theirs: Vec<HeaderName> = request
            .headers()
            .keys()
            .filter(|name| is_theirs(name))
            .cloned()
            .collect();
        theirs.iter().for_each(|name| drop(request.headers_mut().remove(name)));
        request.extensions_mut().insert(PageUser(Arc::new(pass.user)));
        request.extensions_mut().insert(PagePrefix(format!("{ROOT}{sealed}")));
        let mut response = guard::identify(state, request, next).await?;
        confine(response.headers_mut(), asks);
        Ok(response)
    }
}

/// Whether a path is exactly the proxy root of a pod or a service.
fn is_page(path: &str) -> bool {
    // Only plain characters: a `?` would end the path before `proxy`.
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/-.:".contains(&byte);
    let found = RequestInfo::parse(&Method::GET, path, "").attributes;
    path.bytes().all(is_plain)
        && path.ends_with("/proxy")
        && path.matches('/').count() == 7
        && path.starts_with("/api/v1/namespaces/")
        && found.subresource == "proxy"
        && matches!(found.resource.as_str(), "pods" | "services")
}

/// Sandboxes a page.
fn confine(headers: &mut HeaderMap, origin: Option<HeaderValue>) {
    for name in STRIPPED_HEADERS {
        headers.remove(name);
    }
    // Keep the page's own policy, except for framing and sandboxing, which the console controls.
    let own: Vec<String> = headers
        .get_all(header::CONTENT_SECURITY_POLICY)
        .iter()
        .filter_map(|policy| policy.to_str().ok())
        .flat_map(|policies| policies.split(','))
        .map(|policy| {
            let kept = policy.split(';').map(str::trim);
            let kept = kept.filter(|one| !one.starts_with("frame-ancestors") && !one.starts_with("sandbox"));
            kept.collect::<Vec<_>>().join("; ")
        })
        .collect();
    headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(SANDBOX));
    for policy in own.iter().filter_map(|policy| header_values::value(policy).ok()) {
        headers.append(header::CONTENT_SECURITY_POLICY, policy);
    }
    // The URL contains the ticket and must not leak.
    headers.insert(header::REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
    if let Some(origin) = origin {
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        headers.insert(
            header::ACCESS_CONTROL_ALLOW_CREDENTIALS,
            HeaderValue::from_static("true"),
        );
        headers.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("*"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticket_is_valid_on_every_server_until_it_expires() {
        let pass = || PageTicket {
            user: UserInfo {
                name: "amy".into(),
                groups: vec!["dev".into(), "system:authenticated".into()],
                extra: [("a.example/b".to_owned(), vec!["c".to_owned()])].into(),
                ..UserInfo::default()
            },
            target: "/api/v1/namespaces/a/services/b/proxy".into(),
            until: 100,
        };
        let sealed = PageProxy::new(b"secret").seal(&pass()).unwrap();
        assert!(!sealed.contains("amy"));
        assert_eq!(PageProxy::new(b"secret").open(&sealed, 99), Some(pass()));
        assert_eq!(PageProxy::new(b"secret").open(&sealed, 100), None);
        assert_eq!(PageProxy::new(b"another").open(&sealed, 99), None);
        let mut changed = sealed.clone().into_bytes();
        changed[30] ^= 1;
        for wrong in ["", "x", &sealed[..10], std::str::from_utf8(&changed).unwrap()] {
            assert_eq!(PageProxy::new(b"secret").open(wrong, 99), None, "{wrong}");
        }
    }

    #[test]
    fn only_pod_and_service_proxies_are_pages() {
        for (path, expected) in [
            ("/api/v1/namespaces/a/services/http:b:80/proxy", true),
            ("/api/v1/namespaces/a/pods/b:8080/proxy", true),
            ("/api/v1/namespaces/a/pods/b/proxy/metrics", false),
            ("/api/v1/namespaces/a/pods/b/proxy/../../../secrets/proxy", false),
            ("/api/v1/namespaces/a/pods/b/exec", false),
            ("/api/v1/namespaces/a/secrets/b/proxy", false),
            ("/api/v1/nodes/a/proxy", false),
            ("/api/v1/namespaces/a/pods/b%2fproxy/x/proxy", false),
            ("/api/v1/namespaces/a/services/b?c/proxy", false),
            ("/api/v1/namespaces/a/services/b#c/proxy", false),
            ("", false),
        ] {
            assert_eq!(is_page(path), expected, "{path}");
        }
    }

    #[test]
    fn page_is_sandboxed() {
        let mut headers = HeaderMap::new();
        for (name, value) in [
            (header::SET_COOKIE, "a=b"),
            (header::X_FRAME_OPTIONS, "DENY"),
            (
                header::CONTENT_SECURITY_POLICY,
                "default-src 'self'; frame-ancestors 'none'; img-src *",
            ),
        ] {
            headers.insert(name, HeaderValue::from_static(value));
        }
        confine(&mut headers, Some(HeaderValue::from_static("null")));
        let policies: Vec<_> = headers.get_all(header::CONTENT_SECURITY_POLICY).iter().collect();
        assert_eq!(policies, [SANDBOX, "default-src 'self'; img-src *"]);
        assert!(!SANDBOX.contains("same-origin"));
        assert!(!headers.contains_key(header::SET_COOKIE) && !headers.contains_key(header::X_FRAME_OPTIONS));
        assert_eq!(headers[header::ACCESS_CONTROL_ALLOW_ORIGIN], "null");
    }
}
