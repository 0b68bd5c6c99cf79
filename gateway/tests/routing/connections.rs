//! Clients and backends that close early, stall or go away.

use std::convert::Infallible;
use std::io::{BufReader, Write as _};
use std::net::{SocketAddr, UdpSocket};
use std::sync::mpsc;
use std::time::Duration;

use bytes::Bytes;
use gateway::cluster_view::ClusterView as _;
use gateway::endpoints::NodeTopology;
use http_body_util::{BodyExt as _, Empty, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};

use crate::access::ingress;
use crate::backend::{cluster, digest, read_body, read_head};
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

/// Responds to a connection's first request with its body, and closes it when the second has arrived. Also returns the
/// methods of the requests that it dropped.
fn closing_backend() -> (SocketAddr, mpsc::Receiver<String>) {
    let (dropped, methods) = mpsc::channel();
    let address = start_backend("127.0.0.1", move |stream| {
        let stream = stream.try_clone().unwrap();
        let dropped = dropped.clone();
        std::thread::spawn(move || {
            let mut reader = BufReader::new(&stream);
            let head = read_head(&mut reader)?;
            let body = digest(&read_body(&mut reader, &head)?);
            write!(
                &stream,
                "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}",
                body.len()
            )
            .ok()?;
            let (start, _) = read_head(&mut reader)?;
            dropped.send(start.split(' ').next()?.to_owned()).ok()
        });
    });
    (address, methods)
}

/// Whether the backend got the request with its whole body.
fn is_delivered(port: u16, method: &str, size: usize) -> bool {
    let body: String = ('a'..='z').cycle().take(size).collect();
    let request =
        format!("{method} / HTTP/1.1\r\nHost: a.test\r\nConnection: close\r\nContent-Length: {size}\r\n\r\n{body}");
    send_raw(port, &request).contains(&digest(body.as_bytes()))
}

#[test]
fn only_idempotent_requests_are_repeated_when_a_reused_connection_closes() {
    let (backend, dropped) = closing_backend();
    let mut world = cluster(&[ingress("web", "a.test/", TIMEOUT)], &[]);
    world.service("web", None, &[backend]);
    let gateway = world.serve();
    let port = gateway.port.number();
    assert!(is_delivered(port, "GET", 0));
    for (method, size) in [("GET", 0), ("DELETE", 0), ("PUT", 0), ("PUT", 10), ("PUT", 65_536)] {
        assert!(is_delivered(port, method, size), "{method} {size}");
        assert_eq!(dropped.try_recv().as_deref(), Ok(method));
    }
    // On a slow host, it gets a new connection.
    let was_delivered = is_delivered(port, "POST", 0);
    assert_eq!(was_delivered, dropped.try_recv().is_err());
}

#[test]
fn request_that_cannot_be_repeated_avoids_an_idle_connection() {
    let (backend, dropped) = closing_backend();
    let mut world = cluster(&[ingress("web", "a.test/", TIMEOUT)], &[]);
    world.service("web", None, &[backend]);
    let gateway = world.serve();
    for (method, size) in [("GET", 0), ("POST", 10), ("PATCH", 0), ("PUT", 65_537)] {
        assert!(is_delivered(gateway.port.number(), method, size), "{method}");
        std::thread::sleep(Duration::from_millis(800));
    }
    assert_eq!(dropped.try_recv().ok(), None);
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
