//! Validates request headers and sets the forwarding headers for backends.

use std::net::{IpAddr, SocketAddr};

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::{StatusCode, Uri};
use http_client::hop_headers;
use ipnet::IpNet;

/// The limit for header fields in an HTTP/1 message.
pub(crate) const MAX_FIELDS: usize = 500;

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
const REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");
pub(crate) const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
/// CGI exposes it as `HTTP_PROXY`, which HTTP clients take for their proxy.
const PROXY: HeaderName = HeaderName::from_static("proxy");
pub(crate) const CLIENT_CERTIFICATE_HEADERS: [HeaderName; 4] = [
    HeaderName::from_static("ssl-client-cert"),
    HeaderName::from_static("ssl-client-issuer-dn"),
    HeaderName::from_static("ssl-client-subject-dn"),
    HeaderName::from_static("ssl-client-verify"),
];
/// Headers that backends trust for the client's identity. Only trusted proxies may send them.
static PROXY_ONLY_HEADERS: [HeaderName; 13] = [
    FORWARDED_FOR,
    FORWARDED_HOST,
    FORWARDED_PROTO,
    FORWARDED_PORT,
    REAL_IP,
    header::FORWARDED,
    HeaderName::from_static("x-forwarded-scheme"),
    HeaderName::from_static("x-forwarded-ssl"),
    HeaderName::from_static("x-scheme"),
    HeaderName::from_static("ssl-client-cert"),
    HeaderName::from_static("ssl-client-issuer-dn"),
    HeaderName::from_static("ssl-client-subject-dn"),
    HeaderName::from_static("ssl-client-verify"),
];

/// The request's host, in lower case, and its port.
///
/// # Errors
///
/// The status for a request with no host, or several.
pub(crate) fn host(uri: &Uri, headers: &HeaderMap) -> Result<(String, Option<u16>), StatusCode> {
    let mut named = headers.get_all(header::HOST).iter();
    let text = match (uri.authority(), named.next(), named.next()) {
        (_, _, Some(_)) => return Err(StatusCode::BAD_REQUEST),
        (Some(authority), ..) => authority.as_str(),
        (None, Some(host), None) => host.to_str().map_err(|_| StatusCode::BAD_REQUEST)?,
        (None, None, None) => return Err(StatusCode::BAD_REQUEST),
    };
    // For `a.test:@b.test` the gateway would use b.test, while a backend or `auth-url` would use a.test (RFC 9110
    // 4.2.4).
    if text.contains('@') {
        return Err(StatusCode::BAD_REQUEST);
    }
    let authority: http::uri::Authority = text.parse().map_err(|_| StatusCode::BAD_REQUEST)?;
    Ok((
        authority.host().trim_end_matches('.').to_ascii_lowercase(),
        authority.port_u16(),
    ))
}

/// Joins the `Cookie` fields of a request into one.
///
/// Browsers send one field per cookie over HTTP/2 and HTTP/3, and HTTP/1.1 servers expect a single line (RFC 9113 8.2.3).
pub(crate) fn join_cookies(headers: &mut HeaderMap) {
    let fields = headers.get_all(header::COOKIE);
    if fields.iter().nth(1).is_none() {
        return;
    }
    let cookies = fields.iter().map(HeaderValue::as_bytes);
    let cookies: Vec<&[u8]> = cookies.filter(|cookie| !cookie.is_empty()).collect();
    if let Ok(mut joined) = HeaderValue::from_bytes(&cookies.join(&b"; "[..])) {
        joined.set_sensitive(fields.iter().any(HeaderValue::is_sensitive));
        headers.insert(header::COOKIE, joined);
    }
}

pub(crate) fn is_grpc(headers: &HeaderMap) -> bool {
    let kind = headers.get(header::CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

/// The client's address, as reported by trusted proxies.
///
/// Each proxy appends to what its client sent, so `X-Forwarded-For` is read from the right, up to the first untrusted
/// address.
pub(crate) fn client_address(headers: &HeaderMap, peer: IpAddr, trusted: &[IpNet]) -> IpAddr {
    let is_trusted = |address: IpAddr| trusted.iter().any(|network| network.contains(&address));
    let mut client = peer.to_canonical();
    if !is_trusted(client) {
        return client;
    }
    let lines = headers.get_all(&FORWARDED_FOR).iter().rev();
    let entries = lines.flat_map(|line| line.as_bytes().rsplit(|byte| *byte == b','));
    for address in entries.map_while(forwarded_address) {
        client = address;
        if !is_trusted(client) {
            break;
        }
    }
    client
}

/// Whether a trusted proxy received the request over TLS.
pub(crate) fn is_forwarded_https(headers: &HeaderMap, peer: IpAddr, trusted: &[IpNet]) -> bool {
    let last = || {
        headers
            .get_all(FORWARDED_PROTO)
            .iter()
            .next_back()?
            .to_str()
            .ok()?
            .rsplit(',')
            .next()
    };
    trusted.iter().any(|network| network.contains(&peer))
        && last().is_some_and(|scheme| scheme.trim().eq_ignore_ascii_case("https"))
}

/// Whether a message has a transfer coding other than `chunked`, which would be lost with the header.
pub(crate) fn has_unknown_coding(headers: &HeaderMap) -> bool {
    let mut codings = headers.get_all(header::TRANSFER_ENCODING).iter();
    codings.any(|coding| !coding.as_bytes().eq_ignore_ascii_case(b"chunked"))
}

/// Marks a request to a name outside the cluster (RFC 8586); `false` if it seems to be going in circles.
pub(crate) fn count_hop(headers: &mut HeaderMap) -> bool {
    const MAX_HOPS: usize = 4;
    headers.append("cdn-loop", HeaderValue::from_static("keelson"));
    let hops = headers
        .get_all("cdn-loop")
        .iter()
        .flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
    hops.filter(|hop| hop.trim_ascii() == b"keelson").count() <= MAX_HOPS
}

/// Drops the header names that nginx ignores, and gives the request an ID.
pub(crate) fn apply_nginx_defaults(headers: &mut HeaderMap, allows_underscores: bool) {
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || (allows_underscores && byte == b'_');
    let invalid: Vec<_> = headers
        .keys()
        .filter(|name| !name.as_str().bytes().all(is_valid))
        .cloned()
        .collect();
    for name in invalid {
        headers.remove(name);
    }
    // The gateway has its own exchange of 100 Continue with the client.
    headers.remove(header::EXPECT);
    if !headers.contains_key(REQUEST_ID)
        && let Ok(id) = format!("{:032x}", rand::random::<u128>()).try_into()
    {
        headers.insert(REQUEST_ID, id);
    }
}

/// An entry of `X-Forwarded-For`. Some load balancers add the port.
fn forwarded_address(entry: &[u8]) -> Option<IpAddr> {
    let text = std::str::from_utf8(entry).ok()?.trim();
    let address = text.parse().or_else(|_| text.parse().map(|both: SocketAddr| both.ip()));
    address.ok().map(|address: IpAddr| address.to_canonical())
}

/// Removes other spellings of headers that the gateway controls. CGI, PHP and WSGI read `X_Real_IP` as `X-Real-IP`.
pub(crate) fn remove_lookalikes<'a>(headers: &mut HeaderMap, names: impl Iterator<Item = &'a HeaderName> + Clone) {
    let fold = |byte: u8| if byte.is_ascii_alphanumeric() { byte } else { b'-' };
    let is_lookalike = |key: &&HeaderName| {
        names.clone().any(|name| {
            let (name, key) = (name.as_str(), key.as_str());
            name.len() == key.len() && name != key && name.bytes().map(fold).eq(key.bytes().map(fold))
        })
    };
    let found: Vec<HeaderName> = headers.keys().filter(is_lookalike).cloned().collect();
    for name in found {
        headers.remove(name);
    }
}

/// The remote end of a connection.
#[derive(Clone, Debug)]
pub(crate) struct PeerAddress {
    /// IPv4-mapped addresses are converted to IPv4.
    pub address: IpAddr,
    /// The address as a header value, formatted once per connection.
    text: HeaderValue,
}

impl From<IpAddr> for PeerAddress {
    fn from(address: IpAddr) -> Self {
        let address = address.to_canonical();
        let text = address_header_value(address);
        Self { address, text }
    }
}

/// How a request reached the gateway.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ForwardingContext<'a> {
    pub peer: &'a PeerAddress,
    pub is_secure: bool,
    /// The gateway's port.
    pub port: u16,
    /// The networks of trusted proxies.
    pub trusted: &'a [IpNet],
}

/// Formats an address, which is always a valid header value.
fn address_header_value(addresses: impl ToString) -> HeaderValue {
    HeaderValue::try_from(addresses.to_string()).unwrap_or(HeaderValue::from_static("unknown"))
}

/// Rewrites a client's headers for the backend.
pub(crate) fn prepare_for_backend(headers: &mut HeaderMap, host: &HeaderValue, context: ForwardingContext<'_>) {
    let client = client_address(headers, context.peer.address, context.trusted);
    let upgrade = headers
        .get(header::UPGRADE)
        .cloned()
        .filter(|_| hop_headers::wants_upgrade(headers))
        // After an upgrade to HTTP/2, the client could request any path of the backend through the tunnel.
        .filter(|protocols| {
            !protocols
                .as_bytes()
                .windows(3)
                .any(|part| part.eq_ignore_ascii_case(b"h2c"))
        });
    let takes_trailers = headers.get(header::TE).is_some_and(|te| te == "trailers");
    hop_headers::strip(headers);
    if let Some(protocol) = upgrade {
        headers.insert(header::UPGRADE, protocol);
        headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    }
    if takes_trailers {
        // gRPC requires trailers.
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
    }
    headers.insert(header::HOST, host.clone());
    let peer = context.peer.address;
    let is_trusted = context.trusted.iter().any(|network| network.contains(&peer));
    // One pass, since most requests have none of these.
    let is_unusual = |name: &HeaderName| {
        let mut bytes = name.as_str().bytes();
        PROXY_ONLY_HEADERS.contains(name)
            || name == PROXY
            || bytes.any(|byte| !byte.is_ascii_alphanumeric() && byte != b'-')
    };
    if headers.keys().any(is_unusual) {
        headers.remove(PROXY);
        remove_lookalikes(headers, PROXY_ONLY_HEADERS.iter());
        for name in PROXY_ONLY_HEADERS.iter().filter(|_| !is_trusted) {
            headers.remove(name);
        }
    }
    let own = &context.peer.text;
    let chain = headers.contains_key(FORWARDED_FOR).then(|| {
        let all = headers.get_all(FORWARDED_FOR).iter().chain([own]);
        HeaderValue::from_bytes(&all.map(HeaderValue::as_bytes).collect::<Vec<_>>().join(&b", "[..])).ok()
    });
    headers.insert(FORWARDED_FOR, chain.flatten().unwrap_or_else(|| own.clone()));
    headers.insert(
        REAL_IP,
        if client == peer {
            own.clone()
        } else {
            address_header_value(client)
        },
    );
    if !headers.contains_key(FORWARDED_PROTO) {
        headers.insert(
            FORWARDED_PROTO,
            HeaderValue::from_static(if context.is_secure { "https" } else { "http" }),
        );
    }
    if !headers.contains_key(FORWARDED_HOST) {
        headers.insert(FORWARDED_HOST, host.clone());
    }
    if !headers.contains_key(FORWARDED_PORT) {
        let port = match context.port {
            80 => HeaderValue::from_static("80"),
            443 => HeaderValue::from_static("443"),
            other => other.into(),
        };
        headers.insert(FORWARDED_PORT, port);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        let mut all = HeaderMap::new();
        for (name, value) in pairs {
            all.append(HeaderName::from_static(name), HeaderValue::from_static(value));
        }
        all
    }

    #[test]
    fn request_must_have_exactly_one_host() {
        let host = |uri: &str, pairs: &[_]| host(&uri.parse().unwrap(), &headers(pairs)).ok().map(|(host, _)| host);
        for (uri, pairs, expected) in [
            ("/", &[("host", "Shop.Test.:8080")][..], Some("shop.test")),
            ("https://a.test/x", &[("host", "b.test")], Some("a.test")),
            ("/", &[("host", "[::1]:80")], Some("[::1]")),
            ("/", &[("host", "a.test"), ("host", "b.test")], None),
            ("/", &[("host", "a b")], None),
            ("/", &[("host", "a.test:@b.test")], None),
            ("http://a.test@b.test/", &[], None),
            ("/", &[], None),
        ] {
            assert_eq!(host(uri, pairs).as_deref(), expected, "{uri} {pairs:?}");
        }
    }

    #[test]
    fn cookie_fields_are_joined() {
        for (fields, expected) in [
            (&[][..], &[][..]),
            (&["a=1; b=2"], &["a=1; b=2"]),
            (&["a=1", "b=2,3", "", "c=4"], &["a=1; b=2,3; c=4"]),
        ] {
            let mut all = headers(&fields.iter().map(|field| ("cookie", *field)).collect::<Vec<_>>());
            join_cookies(&mut all);
            let joined: Vec<_> = all.get_all("cookie").iter().collect();
            assert_eq!(joined, expected);
        }
    }

    #[test]
    fn the_client_is_the_last_address_that_is_not_a_trusted_proxy() {
        let trusted = ["10.0.0.0/8".parse().unwrap()];
        for (peer, lines, expected) in [
            ("198.51.100.1", &["192.0.2.5"][..], "198.51.100.1"),
            ("10.0.0.1", &[], "10.0.0.1"),
            ("10.0.0.1", &["192.0.2.5, 198.51.100.9"], "198.51.100.9"),
            ("10.0.0.1", &["192.0.2.5", "198.51.100.9, 10.0.0.2"], "198.51.100.9"),
            (
                "::ffff:10.0.0.1",
                &["::ffff:198.51.100.9, ::ffff:10.0.0.2"],
                "198.51.100.9",
            ),
            ("10.0.0.1", &["ü, 198.51.100.9:4711"], "198.51.100.9"),
            ("10.0.0.1", &["[2001:db8::9]:4711"], "2001:db8::9"),
            ("10.0.0.1", &["192.0.2.5, unknown"], "10.0.0.1"),
            ("10.0.0.1", &["10.0.0.3, 10.0.0.2"], "10.0.0.3"),
        ] {
            let mut all = HeaderMap::new();
            for line in lines {
                all.append(FORWARDED_FOR, HeaderValue::from_bytes(line.as_bytes()).unwrap());
            }
            let peer: IpAddr = peer.parse().unwrap();
            assert_eq!(client_address(&all, peer, &trusted).to_string(), expected, "{lines:?}");
            let context = ForwardingContext {
                peer: &peer.into(),
                is_secure: false,
                port: 80,
                trusted: &trusted,
            };
            prepare_for_backend(&mut all, &HeaderValue::from_static("a.test"), context);
            assert_eq!(all[REAL_IP], expected, "{lines:?}");
        }
    }

    #[test]
    fn only_trusted_proxies_may_set_forwarding_headers() {
        let trusted = ["10.0.0.0/8".parse().unwrap()];
        let sent = |peer: &str| {
            let mut all = headers(&[
                ("x-forwarded-for", "192.0.2.7"),
                ("x-forwarded-proto", "https"),
                ("connection", "x-own"),
                ("x-own", "1"),
            ]);
            let context = ForwardingContext {
                peer: &peer.parse::<IpAddr>().unwrap().into(),
                is_secure: false,
                port: 80,
                trusted: &trusted,
            };
            prepare_for_backend(&mut all, &HeaderValue::from_static("a.test"), context);
            ["x-forwarded-for", "x-real-ip", "x-forwarded-proto", "x-own"]
                .map(|name| all.get(name).map_or("", |value| value.to_str().unwrap()).to_owned())
        };
        assert_eq!(sent("10.1.1.1"), ["192.0.2.7, 10.1.1.1", "192.0.2.7", "https", ""]);
        assert_eq!(sent("198.51.100.1"), ["198.51.100.1", "198.51.100.1", "http", ""]);
    }

    #[test]
    fn upgrade_and_te_trailers_are_forwarded() {
        let context = ForwardingContext {
            peer: &IpAddr::from([192, 0, 2, 1]).into(),
            is_secure: true,
            port: 443,
            trusted: &[],
        };
        let mut all = headers(&[
            ("connection", "keep-alive, Upgrade"),
            ("upgrade", "websocket"),
            ("te", "trailers"),
        ]);
        prepare_for_backend(&mut all, &HeaderValue::from_static("a.test"), context);
        let sent = ["connection", "upgrade", "te"].map(|name| all[name].to_str().unwrap());
        assert_eq!(sent, ["Upgrade", "websocket", "trailers"]);
    }
}
