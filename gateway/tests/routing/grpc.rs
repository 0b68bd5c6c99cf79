//! gRPC over cleartext HTTP/2 on both sides.

use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Response, header};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::{TcpListener, TcpStream};

use crate::fixture::FakeCluster;
use crate::gateways::CLASS;

/// A backend that responds with its name and the message, followed by the gRPC status.
async fn grpc_backend(name: &'static str) -> SocketAddr {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let respond = move |request: Request<Incoming>| async move {
        assert_eq!(request.headers()[header::TE], "trailers");
        let message = request.into_body().collect().await.unwrap().to_bytes();
        let mut status = HeaderMap::new();
        status.insert("grpc-status", HeaderValue::from(0));
        let body = Full::<Bytes>::from([name.as_bytes(), &message].concat());
        Ok::<_, Infallible>(Response::new(body.with_trailers(async { Some(Ok(status)) })))
    };
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            tokio::spawn(builder.serve_connection(TokioIo::new(stream), service_fn(respond)));
        }
    });
    address
}

/// The status and response of a call.
async fn call(port: u16, url: &str, colour: &str) -> String {
    let stream = TokioIo::new(TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.unwrap());
    let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), stream);
    let (mut sender, connection) = handshake.await.unwrap();
    tokio::spawn(connection);
    let request = Request::post(format!("http://{url}"))
        .header(header::CONTENT_TYPE, "application/grpc")
        .header(header::TE, "trailers")
        .header("colour", colour)
        .body(Full::<Bytes>::from("!"));
    let (head, body) = sender.send_request(request.unwrap()).await.unwrap().into_parts();
    assert_eq!(head.status, 200);
    let body = body.collect().await.unwrap();
    let status = body.trailers().unwrap_or(&head.headers)["grpc-status"].clone();
    format!(
        "{} {}",
        status.to_str().unwrap(),
        String::from_utf8_lossy(&body.to_bytes())
    )
}

#[test]
fn call_is_routed_by_method_and_keeps_its_status() {
    let (port, runtime) = (
        testing::ReservedPort::reserve(),
        tokio::runtime::Runtime::new().unwrap(),
    );
    let mut world = FakeCluster::from_yaml(&format!(
        "{CLASS}kind: Gateway
metadata: {{name: front}}
spec: {{gatewayClassName: keelson, listeners: [{{name: all, port: {}, protocol: HTTP, hostname: '*.shop.test'}}]}}
---
kind: GRPCRoute
metadata: {{name: cart}}
spec:
  parentRefs: [{{name: front}}]
  rules:
  - matches: [{{method: {{service: shop.Cart}}}}]
    backendRefs: [{{name: one, port: 80}}]
  - matches: [{{method: {{service: shop.Cart, method: Pay}}}}, {{headers: [{{name: Colour, value: red}}]}}]
    backendRefs: [{{name: two, port: 80}}]
  - matches: [{{method: {{service: shop.Gone}}}}]
    backendRefs: [{{name: missing, port: 80}}]
",
        port.number()
    ));
    world.service("one", None, &[runtime.block_on(grpc_backend("one"))]);
    world.service(
        "two",
        Some("kubernetes.io/h2c"),
        &[runtime.block_on(grpc_backend("two"))],
    );
    let _gateway = world.serve();
    for (url, colour, expected) in [
        ("a.shop.test/shop.Cart/Add", "red", "0 one!"),
        ("a.b.shop.test:80/shop.Cart/Pay", "blue", "0 two!"),
        ("a.shop.test/shop.Stock/Count", "red", "0 two!"),
        ("a.shop.test/shop.Stock/Count", "blue", "12 "),
        ("shop.test/shop.Cart/Add", "red", "12 "),
        ("a.shop.test/shop.Gone/Any", "blue", "14 "),
    ] {
        assert_eq!(
            runtime.block_on(call(port.number(), url, colour)),
            expected,
            "{url} {colour}"
        );
    }
}
