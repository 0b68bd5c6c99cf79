//! HTTP/3, with a client built on the same crates.

use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use bytes::{Buf, Bytes};
use http::{Method, Request};
use quinn::crypto::rustls::QuicClientConfig;

use crate::fixture::{FakeCluster, echo, read_until, start_backend};
use crate::gateways::{CLASS, get, request_over_tls, secret};

/// Sends requests over one connection and returns each response's status and body.
async fn request_over_http3(
    port: u16,
    name: &str,
    certificate: &rcgen::Certificate,
    requests: &[(Method, &str, &'static str)],
) -> anyhow::Result<Vec<(u16, String)>> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(certificate.der().clone())?;
    let mut tls = rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_root_certificates(roots)
        .with_no_client_auth();
    tls.alpn_protocols = vec![b"h3".to_vec()];
    let endpoint = quinn::Endpoint::client((Ipv4Addr::LOCALHOST, 0).into())?;
    let config = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls)?));
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let connection = endpoint.connect_with(config, address, name)?.await?;
    let (mut connection, mut client) = h3::client::new(h3_quinn::Connection::new(connection)).await?;
    let driven = tokio::spawn(async move { connection.wait_idle().await });
    let mut answers = Vec::new();
    for (method, url, body) in requests {
        let request = Request::builder().method(method).uri(*url);
        // One field per cookie, as browsers send them.
        let request = request.header("cookie", "a=1").header("cookie", "b=2").body(())?;
        let mut stream = client.send_request(request).await?;
        if !body.is_empty() {
            stream.send_data(Bytes::from_static(body.as_bytes())).await?;
        }
        stream.finish().await?;
        let status = stream.recv_response().await?.status().as_u16();
        let mut text = Vec::new();
        while let Some(mut data) = stream.recv_data().await? {
            text.extend_from_slice(&data.copy_to_bytes(data.remaining()));
        }
        answers.push((status, String::from_utf8(text)?));
    }
    drop(client);
    driven.await?;
    Ok(answers)
}

#[test]
fn host_is_also_served_over_http3() {
    let port = testing::ReservedPort::reserve();
    let (front, pair) = secret("front", &["a.test", "b.test"]);
    let mut world = FakeCluster::from_yaml(&format!(
        "{front}{CLASS}
kind: Gateway
metadata: {{name: front}}
spec:
  gatewayClassName: keelson
  listeners:
  - {{name: a, port: {0}, protocol: HTTPS, hostname: a.test, tls: {{certificateRefs: [{{name: front}}]}}}}
  - {{name: b, port: {0}, protocol: HTTPS, hostname: b.test, tls: {{certificateRefs: [{{name: front}}]}}}}
---
kind: HTTPRoute
metadata: {{name: a}}
spec:
  parentRefs: [{{name: front}}]
  hostnames: [a.test]
  rules:
  - {{matches: [{{method: GET}}], backendRefs: [{{name: pages, port: 80}}]}}
  - {{matches: [{{method: POST}}], backendRefs: [{{name: forms, port: 80}}]}}
",
        port.number()
    ));
    world.service("pages", None, &[echo("pages")]);
    let forms = start_backend("127.0.0.1", |stream| {
        let text = read_until(stream, "0\r\n\r\n");
        let is_complete = text.contains("transfer-encoding: chunked\r\n") && text.contains("the whole form");
        let response = if is_complete { "good" } else { "half" };
        write!(
            stream,
            "HTTP/1.1 200 OK\r\ncontent-length: 4\r\nconnection: close\r\n\r\n{response}"
        )
        .unwrap();
    });
    world.service("forms", None, &[forms]);
    let _gateway = world.serve();

    let announced = request_over_tls(port.number(), "a.test", &pair.cert, &get("a.test", "/", "")).unwrap();
    let expected = format!("alt-svc: h3=\":{}\"; ma=86400\r\n", port.number());
    assert!(announced.contains(&expected), "{announced}");

    let requests = [
        (Method::GET, "https://a.test/x?y=z", ""),
        (Method::POST, "https://a.test/", "the whole form"),
        (Method::GET, "https://b.test/", ""),
    ];
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let answers = runtime
        .block_on(request_over_http3(port.number(), "a.test", &pair.cert, &requests))
        .unwrap();
    let (status, page) = &answers[0];
    assert!(
        *status == 200 && page.starts_with("pages\nGET /x?y=z HTTP/1.1\r\n"),
        "{page}"
    );
    assert!(
        page.contains("x-forwarded-proto: https\r\n") && !page.contains("transfer-encoding"),
        "{page}"
    );
    assert!(page.contains("\r\ncookie: a=1; b=2\r\n"), "{page}");
    assert_eq!(answers[1], (200, "good".to_owned()));
    assert_eq!(answers[2].0, 421, "another listener's");
}

#[test]
fn host_that_requires_client_certificates_is_not_served_over_http3() {
    let port = testing::ReservedPort::reserve();
    let (front, pair) = secret("front", &["a.test"]);
    let authority = pair.cert.pem().replace('\n', "\n    ");
    let mut world = FakeCluster::from_yaml(&format!(
        "{front}{CLASS}
kind: ConfigMap
metadata: {{name: staff}}
data:
  ca.crt: |
    {authority}
---
kind: Gateway
metadata: {{name: front}}
spec:
  gatewayClassName: keelson
  tls:
    frontend:
      default:
        validation: {{caCertificateRefs: [{{group: '', kind: ConfigMap, name: staff}}, {{group: '', kind: ConfigMap, name: gone}}]}}
  listeners: [{{name: a, port: {}, protocol: HTTPS, tls: {{certificateRefs: [{{name: front}}]}}}}]
---
kind: HTTPRoute
metadata: {{name: a}}
spec: {{parentRefs: [{{name: front}}], rules: [{{backendRefs: [{{name: pages, port: 80}}]}}]}}
",
        port.number()
    ));
    world.service("pages", None, &[echo("pages")]);
    let _gateway = world.serve();
    // One of two CAs is missing, which must not admit anyone.
    let response = request_over_tls(port.number(), "a.test", &pair.cert, &get("a.test", "/", ""));
    assert_eq!(response.unwrap_or_default(), "");
    let probe_socket = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, port.number()));
    assert!(probe_socket.is_ok(), "there is no HTTP/3 for it");
}
