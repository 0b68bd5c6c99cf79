//! Plain requests: any headers, with or without a client certificate.

use std::path::Path;

use ::http::response::Parts;
use ::http::{HeaderMap, Method, Request, StatusCode};
use bytes::Bytes;
use egress::tls::{ClientIdentity, TrustRoots, config};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::SendRequest;
use hyper_util::rt::TokioIo;
use serde_json::Value;

use crate::TestApiServer;

pub struct TestResponse {
    pub code: StatusCode,
    pub headers: HeaderMap,
    pub body: Value,
}

impl TestResponse {
    /// `body.message` of a Status.
    pub fn message(&self) -> &str {
        self.body["message"].as_str().unwrap_or_default()
    }
}

/// Sends one request on a new connection, presenting the certificate in these files (`<identity>.crt` and `.key`) if
/// one is given.
pub async fn send(
    server: &TestApiServer,
    identity: Option<&Path>,
    method: Method,
    path: &str,
    headers: &[(&str, &str)],
    body: Value,
) -> TestResponse {
    let mut headers = headers.to_vec();
    let body = match body {
        Value::Null => Bytes::new(),
        body => {
            headers.push(("content-type", "application/json"));
            body.to_string().into()
        }
    };
    let (parts, bytes) = send_bytes(server, identity, method, path, &headers, body).await;
    TestResponse {
        code: parts.status,
        headers: parts.headers,
        body: serde_json::from_slice(&bytes).unwrap_or(Value::Null),
    }
}

/// Like `send`, with raw request and response bodies.
pub async fn send_bytes(
    server: &TestApiServer,
    identity: Option<&Path>,
    method: Method,
    path: &str,
    headers: &[(&str, &str)],
    body: Bytes,
) -> (Parts, Bytes) {
    let mut sender = connect(server, identity).await;
    let mut request = Request::builder().method(method).uri(path).header("host", "localhost");
    for (name, value) in headers {
        request = request.header(*name, value.as_bytes());
    }
    let response = sender
        .send_request(request.body(Full::new(body)).unwrap())
        .await
        .unwrap();
    let (parts, body) = response.into_parts();
    (parts, body.collect().await.unwrap().to_bytes())
}

pub async fn get_with_token(server: &TestApiServer, token: &str, path: &str) -> TestResponse {
    let authorization = format!("Bearer {token}");
    let headers = [("authorization", authorization.as_str())];
    send(server, None, Method::GET, path, &headers, Value::Null).await
}

pub async fn connect(server: &TestApiServer, identity: Option<&Path>) -> SendRequest<Full<Bytes>> {
    let roots = TrustRoots::Bundle(std::fs::read(server.dir.path().join("ca.crt")).unwrap());
    let identity = identity
        .map(|path| ClientIdentity::from_files(&path.with_extension("crt"), &path.with_extension("key")).unwrap());
    let tls = config(&roots, identity).unwrap();
    let tcp = tokio::net::TcpStream::connect(("127.0.0.1", server.port))
        .await
        .unwrap();
    tcp.set_nodelay(true).unwrap();
    let name = rustls_pki_types::ServerName::try_from("localhost").unwrap();
    let stream = tokio_rustls::TlsConnector::from(tls).connect(name, tcp).await.unwrap();
    let (sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .unwrap();
    tokio::spawn(connection);
    sender
}
