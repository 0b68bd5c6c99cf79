//! Gateways and their routes, as specified by Gateway API.

use std::io::Write;
use std::net::UdpSocket;
use std::sync::Arc;

use rustls::pki_types::ServerName;

use crate::fixture::{FakeCluster, connect, echo, read_until, send_raw, send_raw_over, start_backend};

pub const CLASS: &str = "
kind: GatewayClass
metadata: {name: keelson}
spec: {controllerName: keelson.dev/gateway}
---
";

/// The status line, and the name of the backend that responded.
pub fn head(response: &str) -> (&str, &str) {
    let status = response.split(' ').nth(1).unwrap_or("");
    let from = response.lines().find_map(|line| line.strip_prefix("x-from: "));
    (status, from.unwrap_or(""))
}

pub fn get(host: &str, path: &str, more: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n{more}\r\n")
}

#[test]
fn requests_are_matched_and_modified() {
    let port = testing::ReservedPort::reserve();
    let mut world = FakeCluster::from_yaml(&format!(
        "{CLASS}
kind: Gateway
metadata: {{name: front}}
spec:
  gatewayClassName: keelson
  listeners:
  - {{name: all, port: {0}, protocol: HTTP}}
  - {{name: wild, port: {0}, protocol: HTTP, hostname: '*.wild.test'}}
---
kind: HTTPRoute
metadata: {{name: matches}}
spec:
  parentRefs: [{{name: front, sectionName: all}}]
  rules:
  - matches: [{{path: {{type: PathPrefix, value: /v2}}}}]
    backendRefs: [{{name: two, port: 80}}]
  - matches: [{{path: {{type: PathPrefix, value: /v2}}, headers: [{{name: Version, value: one}}]}}]
    backendRefs: [{{name: one, port: 80}}]
  - matches: [{{path: {{type: Exact, value: /gone}}}}]
    backendRefs: [{{name: missing, port: 80}}]
  - matches: [{{path: {{type: Exact, value: /heavy}}}}]
    backendRefs: [{{name: one, port: 80, weight: 0}}]
  - matches: [{{path: {{value: /moved}}}}]
    filters: [{{type: RequestRedirect, requestRedirect: {{scheme: https, path: {{type: ReplacePrefixMatch, replacePrefixMatch: /new}}, statusCode: 301}}}}]
  - matches: [{{path: {{value: /changed}}}}]
    filters:
    - {{type: URLRewrite, urlRewrite: {{hostname: inside.test, path: {{type: ReplacePrefixMatch, replacePrefixMatch: /}}}}}}
    - {{type: RequestHeaderModifier, requestHeaderModifier: {{set: [{{name: X-Set, value: new}}], remove: [x-secret]}}}}
    - {{type: ResponseHeaderModifier, responseHeaderModifier: {{add: [{{name: X-Answer, value: good}}]}}}}
    backendRefs: [{{name: one, port: 80}}]
---
kind: HTTPRoute
metadata: {{name: wild}}
spec:
  parentRefs: [{{name: front, sectionName: wild}}]
  hostnames: [a.wild.test, elsewhere.test]
  rules:
  - backendRefs: [{{name: two, port: 80}}]
",
        port.number()
    ));
    world.service("one", None, &[echo("one")]);
    world.service("two", None, &[echo("two")]);
    let _gateway = world.serve();
    let ask = |host: &str, path: &str, more: &str| send_raw(port.number(), &get(host, path, more));
    for (host, path, more, expected) in [
        ("any.test", "/v2/x", "", ("200", "two")),
        ("any.test", "/v2/x", "version: one\r\n", ("200", "one")),
        ("any.test", "/v22", "", ("404", "")),
        ("any.test", "/gone", "", ("500", "")),
        ("any.test", "/heavy", "", ("500", "")),
        ("a.wild.test", "/x", "", ("200", "two")),
        // The listener for these hosts has no route for this one, and other listeners' routes do not apply.
        ("b.wild.test", "/v2/x", "", ("404", "")),
        ("elsewhere.test", "/x", "", ("404", "")),
    ] {
        let response = ask(host, path, more);
        assert_eq!(head(&response), expected, "{host}{path} {more}: {response}");
    }
    let moved = ask("any.test", "/moved/x?q=1", "");
    assert!(
        moved.starts_with("HTTP/1.1 301") && moved.contains("location: https://any.test/new/x?q=1\r\n"),
        "{moved}"
    );
    let changed = ask("any.test", "/changed/x?q=1", "X-Secret: 1\r\nX-Set: old\r\n");
    assert!(changed.contains("GET /x?q=1 HTTP/1.1"), "{changed}");
    assert!(
        changed.contains("host: inside.test") && changed.contains("x-set: new"),
        "{changed}"
    );
    assert!(
        changed.contains("x-answer: good") && !changed.contains("x-secret"),
        "{changed}"
    );
}

#[test]
fn mirrored_body_reaches_the_mirror_backend() {
    let port = testing::ReservedPort::reserve();
    let (sender, copies) = std::sync::mpsc::channel();
    let copy = start_backend("127.0.0.1", move |stream| {
        sender.send(read_until(stream, "the whole body")).unwrap();
        stream
            .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")
            .unwrap();
    });
    let main = start_backend("127.0.0.1", |stream| {
        read_until(stream, "the whole body");
        let response = b"HTTP/1.1 200 OK\r\ncontent-length: 4\r\nconnection: close\r\n\r\ngood";
        stream.write_all(response).unwrap();
    });
    let mut world = FakeCluster::from_yaml(&format!(
        "{CLASS}
kind: Gateway
metadata: {{name: front}}
spec: {{gatewayClassName: keelson, listeners: [{{name: all, port: {}, protocol: HTTP}}]}}
---
kind: HTTPRoute
metadata: {{name: web}}
spec:
  parentRefs: [{{name: front}}]
  rules:
  - filters: [{{type: RequestMirror, requestMirror: {{backendRef: {{name: copy, port: 80}}}}}}]
    backendRefs: [{{name: main, port: 80}}]
",
        port.number()
    ));
    world.service("main", None, &[main]);
    world.service("copy", None, &[copy]);
    let _gateway = world.serve();
    let request = "POST /x HTTP/1.1\r\nHost: a.test\r\nContent-Length: 14\r\nConnection: close\r\n\r\nthe whole body";
    assert!(send_raw(port.number(), request).ends_with("good"));
    let copy = copies.recv().unwrap();
    assert!(
        copy.starts_with("POST /x") && copy.ends_with("the whole body"),
        "{copy}"
    );
}

pub fn secret(name: &str, hosts: &[&str]) -> (String, rcgen::CertifiedKey<rcgen::KeyPair>) {
    let certificate =
        rcgen::generate_simple_self_signed(hosts.iter().map(|host| (*host).to_owned()).collect::<Vec<_>>());
    let certificate = certificate.unwrap();
    let coded = |text: String| base64::Engine::encode(&base64::engine::general_purpose::STANDARD, text);
    let yaml = format!(
        "kind: Secret\nmetadata: {{name: {name}}}\ntype: kubernetes.io/tls\ndata: {{tls.crt: {}, tls.key: {}}}\n---\n",
        coded(certificate.cert.pem()),
        coded(certificate.signing_key.serialize_pem())
    );
    (yaml, certificate)
}

/// Sends a request over TLS; the server must present this certificate.
pub fn request_over_tls(port: u16, name: &str, certificate: &rcgen::Certificate, request: &str) -> Option<String> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(certificate.der().clone()).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let name = ServerName::try_from(name.to_owned()).unwrap();
    let session = rustls::ClientConnection::new(Arc::new(config), name).unwrap();
    let mut stream = rustls::StreamOwned::new(session, connect(port));
    stream.flush().ok()?;
    Some(send_raw_over(&mut stream, request))
}

#[test]
fn sni_selects_the_listener() {
    let port = testing::ReservedPort::reserve();
    let (front, front_pair) = secret("front", &["a.test", "b.test", "other.test", "a.ended.test"]);
    let (_, own_pair) = secret("own", &["own.test"]);
    let own_config = {
        let key = rustls::pki_types::PrivateKeyDer::try_from(own_pair.signing_key.serialize_der()).unwrap();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let builder = builder.unwrap().with_no_client_auth();
        Arc::new(
            builder
                .with_single_cert(vec![own_pair.cert.der().clone()], key)
                .unwrap(),
        )
    };
    let passed = start_backend("127.0.0.1", move |stream| {
        let session = rustls::ServerConnection::new(own_config.clone()).unwrap();
        let mut stream = rustls::StreamOwned::new(session, stream);
        read_until(&mut stream, "\r\n\r\n");
        let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nx-from: passed\r\ncontent-length: 0\r\n\r\n");
        stream.conn.send_close_notify();
        let _ = stream.flush();
    });
    let mut world = FakeCluster::from_yaml(&format!(
        "{front}{CLASS}
kind: Gateway
metadata: {{name: front}}
spec:
  gatewayClassName: keelson
  listeners:
  - {{name: a, port: {0}, protocol: HTTPS, hostname: a.test, tls: {{certificateRefs: [{{name: front}}]}}}}
  - {{name: rest, port: {0}, protocol: HTTPS, tls: {{certificateRefs: [{{name: front}}]}}}}
  - {{name: own, port: {0}, protocol: TLS, hostname: own.test, tls: {{mode: Passthrough}}}}
  - {{name: ended, port: {0}, protocol: TLS, hostname: a.ended.test, tls: {{mode: Terminate, certificateRefs: [{{name: front}}]}}}}
---
kind: HTTPRoute
metadata: {{name: a}}
spec:
  parentRefs: [{{name: front, sectionName: a}}]
  rules: [{{backendRefs: [{{name: one, port: 80}}]}}]
---
kind: HTTPRoute
metadata: {{name: b}}
spec:
  parentRefs: [{{name: front, sectionName: rest}}]
  hostnames: [b.test]
  rules: [{{backendRefs: [{{name: two, port: 80}}]}}]
---
kind: TLSRoute
metadata: {{name: own}}
spec:
  parentRefs: [{{name: front, sectionName: own}}]
  hostnames: [own.test]
  rules: [{{backendRefs: [{{name: passed, port: 80}}]}}]
---
kind: ConfigMap
metadata: {{name: own}}
data: {{ca.crt: {1:?}}}
---
kind: BackendTLSPolicy
metadata: {{name: own}}
spec:
  targetRefs: [{{group: '', kind: Service, name: passed}}]
  validation: {{hostname: own.test, caCertificateRefs: [{{name: own}}]}}
---
kind: HTTPRoute
metadata: {{name: c}}
spec:
  parentRefs: [{{name: front, sectionName: rest}}]
  hostnames: [c.test]
  rules: [{{backendRefs: [{{name: passed, port: 80}}]}}]
---
kind: TLSRoute
metadata: {{name: ended}}
spec:
  parentRefs: [{{name: front, sectionName: ended}}]
  hostnames: ['*.ended.test']
  rules: [{{backendRefs: [{{name: one, port: 80}}]}}]
",
        port.number(),
        own_pair.cert.pem()
    ));
    world.service("one", None, &[echo("one")]);
    world.service("two", None, &[echo("two")]);
    world.service("passed", None, &[passed]);
    let _gateway = world.serve();
    for (name, host, expected) in [
        ("a.test", "a.test", ("200", "one")),
        ("b.test", "b.test", ("200", "two")),
        ("a.test", "b.test", ("421", "")),
        ("b.test", "a.test", ("421", "")),
        // Both belong to the catch-all listener.
        ("other.test", "b.test", ("200", "two")),
        ("other.test", "other.test", ("404", "")),
        ("other.test", "c.test", ("200", "passed")),
        ("a.ended.test", "any.test", ("200", "one")),
    ] {
        let response = request_over_tls(port.number(), name, &front_pair.cert, &get(host, "/", "")).unwrap();
        assert_eq!(head(&response), expected, "{name} {host}: {response}");
    }
    let response = request_over_tls(port.number(), "own.test", &own_pair.cert, &get("own.test", "/", "")).unwrap();
    assert_eq!(head(&response), ("200", "passed"), "{response}");
}

#[test]
fn tcp_and_udp_are_forwarded() {
    let (tcp, udp) = (testing::ReservedPort::reserve(), testing::ReservedPort::reserve());
    let backend = start_backend("127.0.0.1", |stream| {
        let received = read_until(stream, "!");
        stream.write_all(received.to_uppercase().as_bytes()).unwrap();
    });
    let datagrams = UdpSocket::bind("127.0.0.1:0").unwrap();
    let at = datagrams.local_addr().unwrap();
    std::thread::spawn(move || {
        let mut part = [0; 64];
        while let Ok((length, from)) = datagrams.recv_from(&mut part) {
            datagrams.send_to(&part[..length].to_ascii_uppercase(), from).unwrap();
        }
    });
    let mut world = FakeCluster::from_yaml(&format!(
        "{CLASS}
kind: Gateway
metadata: {{name: front}}
spec:
  gatewayClassName: keelson
  listeners: [{{name: tcp, port: {}, protocol: TCP}}, {{name: udp, port: {}, protocol: UDP}}]
---
kind: TCPRoute
metadata: {{name: a}}
spec: {{parentRefs: [{{name: front, sectionName: tcp}}], rules: [{{backendRefs: [{{name: tcp, port: 80}}]}}]}}
---
kind: UDPRoute
metadata: {{name: a}}
spec: {{parentRefs: [{{name: front, sectionName: udp}}], rules: [{{backendRefs: [{{name: udp, port: 53}}]}}]}}
---
kind: Service
metadata: {{name: udp}}
spec: {{ports: [{{name: web, port: 53, protocol: UDP}}]}}
",
        tcp.number(),
        udp.number()
    ));
    world.service("tcp", None, &[backend]);
    world.slice("udp", at);
    let _gateway = world.serve();
    let mut stream = connect(tcp.number());
    stream.write_all(b"hello!").unwrap();
    assert_eq!(read_until(&mut stream, "!"), "HELLO!");
    let client = UdpSocket::bind("127.0.0.1:0").unwrap();
    client
        .set_read_timeout(Some(std::time::Duration::from_secs(20)))
        .unwrap();
    for word in ["one", "two"] {
        client.send_to(word.as_bytes(), ("127.0.0.1", udp.number())).unwrap();
        let mut part = [0; 64];
        let length = client.recv(&mut part).unwrap();
        assert_eq!(&part[..length], word.to_uppercase().as_bytes());
    }
}
