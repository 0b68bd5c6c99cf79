//! What a request is allowed to say, and what the service hears of who sent it.

use std::fmt::Write as _;
use std::net::IpAddr;

use daemon::hops;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::{StatusCode, Uri};
use ipnet::IpNet;

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
const REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

/// The host that a request is for, in lower case and without its port.
///
/// # Errors
/// The status for a request that names none, or several.
pub fn host(uri: &Uri, headers: &HeaderMap) -> Result<String, StatusCode> {
    let mut named = headers.get_all(header::HOST).iter();
    let text = match (uri.authority(), named.next(), named.next()) {
        (_, _, Some(_)) => return Err(StatusCode::BAD_REQUEST),
        (Some(authority), ..) => authority.as_str(),
        (None, Some(host), None) => host.to_str().map_err(|_| StatusCode::BAD_REQUEST)?,
        (None, None, None) => return Err(StatusCode::BAD_REQUEST),
    };
    let authority: http::uri::Authority = text.parse().map_err(|_| StatusCode::BAD_REQUEST)?;
    Ok(authority.host().trim_end_matches('.').to_ascii_lowercase())
}

/// Whether a path leads up and down again: services read such paths in different ways, so that they pass by rules for paths.
pub fn is_crooked(path: &str) -> bool {
    let mut beginnings = path.as_bytes().windows(2);
    if !beginnings.any(|two| matches!(two, b"/." | b"/%")) {
        return false;
    }
    path.split('/').any(|part| {
        let plain = part.replace("%2e", ".").replace("%2E", ".");
        // What is behind a semicolon some servers leave out.
        matches!(plain.split(';').next(), Some("." | ".."))
    })
}

/// Joins the `Cookie` fields of a request into one.
///
/// Browsers send one field per cookie over HTTP/2 and HTTP/3, and HTTP/1.1 servers expect a single line (RFC 9113 8.2.3).
pub fn join_cookies(headers: &mut HeaderMap) {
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

/// Whether a request is a gRPC call.
pub fn is_grpc(headers: &HeaderMap) -> bool {
    let kind = headers.get(header::CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

/// Who sent a request, as far as proxies that are known may say so.
pub fn client(headers: &HeaderMap, peer: IpAddr, trusted: &[IpNet]) -> IpAddr {
    let peer = peer.to_canonical();
    if !trusted.iter().any(|network| network.contains(&peer)) {
        return peer;
    }
    let before = headers.get(&FORWARDED_FOR).and_then(|value| value.to_str().ok());
    let first = before.and_then(|text| text.split(',').next()?.trim().parse().ok());
    first.unwrap_or(peer)
}

/// The other end of a connection.
#[derive(Clone, Debug)]
pub struct Peer {
    /// Of IPv4 where it is one.
    pub address: IpAddr,
    /// Written once for all its requests.
    text: HeaderValue,
}

impl From<IpAddr> for Peer {
    fn from(address: IpAddr) -> Self {
        let address = address.to_canonical();
        let text = text(address);
        Self { address, text }
    }
}

/// How a request came.
#[derive(Clone, Copy, Debug)]
pub struct Way<'a> {
    /// From where.
    pub peer: &'a Peer,
    /// Over TLS.
    pub is_secure: bool,
    /// The port of this gateway.
    pub port: u16,
    /// Networks whose proxies are believed.
    pub trusted: &'a [IpNet],
}

/// A value of addresses, which are always good for one.
fn text(addresses: impl ToString) -> HeaderValue {
    HeaderValue::try_from(addresses.to_string()).unwrap_or(HeaderValue::from_static("unknown"))
}

/// Makes a client's headers those that a service gets.
pub fn forward(headers: &mut HeaderMap, host: &HeaderValue, way: Way<'_>) {
    let upgrade = headers
        .get(header::UPGRADE)
        .cloned()
        .filter(|_| hops::wants_upgrade(headers));
    let takes_trailers = headers.get(header::TE).is_some_and(|te| te == "trailers");
    hops::strip(headers);
    if let Some(protocol) = upgrade {
        headers.insert(header::UPGRADE, protocol);
        headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    }
    if takes_trailers {
        // gRPC asks for them.
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
    }
    headers.insert(header::HOST, host.clone());
    let peer = way.peer.address;
    let is_trusted = way.trusted.iter().any(|network| network.contains(&peer));
    let own = way.peer.text.clone();
    let before = is_trusted
        .then(|| headers.get_all(&FORWARDED_FOR))
        .into_iter()
        .flatten();
    let mut before = before.filter_map(|value| value.to_str().ok()).peekable();
    let (chain, first) = match before.peek() {
        None => (own.clone(), own),
        Some(first) => {
            let first = first.split(',').next().unwrap_or("").trim();
            let first = HeaderValue::from_str(first).unwrap_or(own);
            let mut chain = before.collect::<Vec<_>>().join(", ");
            // Writing to a text does not fail.
            let _ = write!(chain, ", {peer}");
            (text(chain), first)
        }
    };
    headers.insert(FORWARDED_FOR, chain);
    headers.insert(REAL_IP, first);
    if !is_trusted || !headers.contains_key(FORWARDED_PROTO) {
        headers.insert(
            FORWARDED_PROTO,
            HeaderValue::from_static(if way.is_secure { "https" } else { "http" }),
        );
    }
    if !is_trusted || !headers.contains_key(FORWARDED_HOST) {
        headers.insert(FORWARDED_HOST, host.clone());
    }
    if !is_trusted || !headers.contains_key(FORWARDED_PORT) {
        let port = match way.port {
            80 => HeaderValue::from_static("80"),
            443 => HeaderValue::from_static("443"),
            other => other.into(),
        };
        headers.insert(FORWARDED_PORT, port);
    }
    if !is_trusted {
        headers.remove(header::FORWARDED);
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
    fn a_host_is_one_name() {
        let host = |uri: &str, pairs: &[_]| host(&uri.parse().unwrap(), &headers(pairs)).ok();
        for (uri, pairs, expected) in [
            ("/", &[("host", "Shop.Test.:8080")][..], Some("shop.test")),
            ("https://a.test/x", &[("host", "b.test")], Some("a.test")),
            ("/", &[("host", "[::1]:80")], Some("[::1]")),
            ("/", &[("host", "a.test"), ("host", "b.test")], None),
            ("/", &[("host", "a b")], None),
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
    fn crooked_paths_are_seen() {
        for (path, expected) in [
            ("/a/../b", true),
            ("/a/%2e%2E/b", true),
            ("/a/..;x=1/b", true),
            ("/./", true),
            ("/a/..b/c.d", false),
            ("/", false),
        ] {
            assert_eq!(is_crooked(path), expected, "{path}");
        }
    }

    #[test]
    fn only_proxies_that_are_known_are_believed() {
        let trusted = ["10.0.0.0/8".parse().unwrap()];
        let sent = |peer: &str| {
            let mut all = headers(&[
                ("x-forwarded-for", "192.0.2.7"),
                ("x-forwarded-proto", "https"),
                ("connection", "x-own"),
                ("x-own", "1"),
            ]);
            let way = Way {
                peer: &peer.parse::<IpAddr>().unwrap().into(),
                is_secure: false,
                port: 80,
                trusted: &trusted,
            };
            forward(&mut all, &HeaderValue::from_static("a.test"), way);
            ["x-forwarded-for", "x-real-ip", "x-forwarded-proto", "x-own"]
                .map(|name| all.get(name).map_or("", |value| value.to_str().unwrap()).to_owned())
        };
        assert_eq!(sent("10.1.1.1"), ["192.0.2.7, 10.1.1.1", "192.0.2.7", "https", ""]);
        assert_eq!(sent("198.51.100.1"), ["198.51.100.1", "198.51.100.1", "http", ""]);
    }

    #[test]
    fn an_upgrade_and_grpcs_trailers_pass() {
        let way = Way {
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
        forward(&mut all, &HeaderValue::from_static("a.test"), way);
        let sent = ["connection", "upgrade", "te"].map(|name| all[name].to_str().unwrap());
        assert_eq!(sent, ["Upgrade", "websocket", "trailers"]);
    }
}
