//! Clients and backends that close early, stall or go away.

use std::convert::Infallible;
use std::io::{BufReader, Write as _};
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use bytes::Bytes;
use gateway::cluster_view::ClusterView as _;
use gateway::endpoints::NodeTopology;
use http_body_util::{BodyExt as _, Empty, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};

use crate::access::ingress;
use crate::backend::{cluster, read_body, read_head};
use crate::fixture::{connect, read_until, send_raw, start_backend};
use crate::gateways::{CLASS, get, head};

/// The fixture's default is too short for large bodies on a busy host.
const TIMEOUT: &str = "~proxy-read-timeout: '60'";

#[test]
fn client_that_sends_its_whole_upload_first_gets_the_rejection() {
    let objects = [
        ingress("web", "a.test/", TIMEOUT),
        ingress("web", "a.test/small", "~proxy-body-size: 1m"),
    ];
    let gateway = cluster(&objects, &["web"]).serve();
    for (path, status) in [("/", "403"), ("/small", "413")] {
        for connection in ["close", "keep-alive"] {
            let mut stream = connect(gateway.port.number());
            write!(stream, "PUT {path} HTTP/1.1\r\nHost: a.test\r\nX-Framing: early\r\nConnection: {connection}\r\nContent-Length: 20000000\r\n\r\n").unwrap();
            stream
                .write_all(&vec![0; 20_000_000])
                .unwrap_or_else(|error| panic!("{path} {connection}: {error}"));
            assert_eq!(
                head(&read_until(&mut stream, "\r\n\r\n")).0,
                status,
                "{path} {connection}"
            );
        }
    }
}

#[test]
fn upload_that_waits_for_its_response_is_streamed() {
    let backend = start_backend("127.0.0.1", |stream| {
        let mut reader = BufReader::new(&*stream);
        let head = read_head(&mut reader).unwrap();
        (&*stream)
            .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 6\r\n\r\n")
            .unwrap();
        (&*stream).write_all(&read_body(&mut reader, &head).unwrap()).unwrap();
    });
    let mut world = cluster(&[ingress("web", "a.test/", TIMEOUT)], &[]);
    world.service("web", None, &[backend]);
    let gateway = world.serve();
    let mut stream = connect(gateway.port.number());
    stream
        .write_all(b"POST / HTTP/1.1\r\nHost: a.test\r\nTransfer-Encoding: chunked\r\n\r\n3\r\none\r\n")
        .unwrap();
    assert_eq!(head(&read_until(&mut stream, "\r\n\r\n")).0, "200");
    stream.write_all(b"3\r\ntwo\r\n0\r\n\r\n").unwrap();
    assert_eq!(read_until(&mut stream, "two"), "onetwo");
}

#[test]
fn backend_may_respond_before_the_request() {
    let backend = start_backend("127.0.0.1", |stream| {
        stream.write_all(b"HTTP/1.0 204 No Content\r\n\r\n").unwrap();
        read_until(stream, "\r\n\r\n");
    });
    let mut world = cluster(&[ingress("web", "a.test/", TIMEOUT)], &[]);
    world.service("web", None, &[backend]);
    let gateway = world.serve();
    // The response wins the race only sometimes.
    for _ in 0..100 {
        assert_eq!(head(&send_raw(gateway.port.number(), &get("a.test", "/", ""))).0, "204");
    }
}

#[test]
fn only_safe_requests_are_repeated_when_a_reused_connection_closes() {
    let backend = start_backend("127.0.0.1", |stream| {
        read_until(stream, "\r\n\r\n");
        stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").unwrap();
        read_until(stream, "\r\n\r\n");
    });
    let mut world = cluster(&[ingress("web", "a.test/", TIMEOUT)], &[]);
    world.service("web", None, &[backend]);
    let gateway = world.serve();
    for (method, status) in [("GET", "204"), ("GET", "204"), ("GET", "204"), ("POST", "502")] {
        let response = send_raw(gateway.port.number(), &get("a.test", "/", "").replace("GET", method));
        assert_eq!(head(&response).0, status, "{method}");
    }
}

#[test]
fn unread_streams_do_not_block_other_clients_of_an_http2_backend() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    // One limit is reached by the number of streams, the other by their unread data.
    for max_streams in [2, 100] {
        let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
        let mut world = cluster(&[ingress("web", "a.test/", TIMEOUT)], &[]);
        world.service("web", Some("grpc"), &[listener.local_addr().unwrap()]);
        runtime.spawn(async move {
            static BODY: [u8; 3 << 20] = [0; 3 << 20];
            let respond =
                |_| std::future::ready(Ok::<_, Infallible>(http::Response::new(Full::<Bytes>::from(&BODY[..]))));
            while let Ok((stream, _)) = listener.accept().await {
                let mut builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
                tokio::spawn(
                    builder
                        .max_concurrent_streams(max_streams)
                        .serve_connection(TokioIo::new(stream), hyper::service::service_fn(respond)),
                );
            }
        });
        let gateway = world.serve();
        runtime.block_on(async {
            let stream = TokioIo::new(tokio::net::TcpStream::connect(gateway.port.address()).await.unwrap());
            let mut builder = hyper::client::conn::http2::Builder::new(TokioExecutor::new());
            let (mut sender, connection) = builder
                .initial_stream_window_size(65_535)
                .handshake(stream)
                .await
                .unwrap();
            tokio::spawn(connection);
            let mut responses = Vec::new();
            for _ in 0..12 {
                let request = http::Request::get("http://a.test/").body(Empty::<Bytes>::new());
                responses.push(sender.send_request(request.unwrap()).await.unwrap());
            }
            assert_eq!(
                responses.pop().unwrap().collect().await.unwrap().to_bytes().len(),
                3 << 20
            );
        });
    }
}

fn udp_backend(name: &'static str) -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = socket.local_addr().unwrap();
    std::thread::spawn(move || {
        while let Ok((_, client)) = socket.recv_from(&mut [0; 8]) {
            socket.send_to(name.as_bytes(), client).unwrap();
        }
    });
    address
}

#[test]
fn udp_client_moves_to_the_new_pod_of_a_service_with_both_protocols() {
    let port = testing::ReservedPort::reserve();
    let objects = [format!(
        "{CLASS}kind: Gateway
metadata: {{name: front}}
spec: {{gatewayClassName: keelson, listeners: [{{name: a, port: {}, protocol: UDP}}]}}
---
kind: UDPRoute
metadata: {{name: dns}}
spec: {{parentRefs: [{{name: front}}], rules: [{{backendRefs: [{{name: dns, port: 53}}]}}]}}
---
kind: Service
metadata: {{name: dns}}
spec: {{ports: [{{name: tcp, port: 53}}, {{name: web, port: 53, protocol: UDP}}]}}",
        port.number()
    )];
    let world = cluster(&objects, &[]);
    let registry = world.kept.0.clone();
    let _gateway = world.serve();
    let client = UdpSocket::bind("127.0.0.1:0").unwrap();
    client.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    for pod in ["old", "new"] {
        let mut next = cluster(&objects, &[]);
        next.slice("dns", udp_backend(pod));
        registry.refresh(None, |port, unreachable| {
            next.snapshot().endpoints(port, &NodeTopology::default(), unreachable)
        });
        let is_reached = (0..100).any(|_| {
            let mut reply = [0; 3];
            client.send_to(b"?", port.address()).unwrap();
            client.recv(&mut reply).is_ok() && reply == pod.as_bytes()
        });
        assert!(is_reached, "{pod}");
    }
}
