//! Ingresses, and behaviour common to all requests.

use std::io::Write;
use std::time::Duration;

use crate::fixture::{FakeCluster, TestGateway, connect, read_until, send_raw, start_backend};

fn gateway(endpoints: &[std::net::SocketAddr]) -> TestGateway {
    let mut world = FakeCluster::from_yaml(
        "
kind: Ingress
metadata: {name: web}
spec:
  tls: [{hosts: [secure.test], secretName: s}]
  rules:
  - {host: a.test, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]}}
  - {host: secure.test, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]}}
",
    );
    world.service("web", None, endpoints);
    world.serve()
}

#[test]
fn body_reaches_the_next_endpoint_intact_when_the_first_is_down() {
    let backend = start_backend("127.0.0.2", |stream| {
        let text = read_until(stream, "the whole body");
        assert!(
            text.contains("x-forwarded-for: 127.0.0.1\r\n") && text.contains("host: A.test:81\r\n"),
            "{text}"
        );
        stream
            .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 4\r\nconnection: close\r\n\r\ngood")
            .unwrap();
    });
    // Nothing listens on the first address.
    let gateway = gateway(&[(std::net::Ipv4Addr::new(127, 0, 0, 3), backend.port()).into(), backend]);
    for _ in 0..4 {
        let request = "POST /x HTTP/1.1\r\nHost: A.test:81\r\nX-Forwarded-For: 1.2.3.4\r\nContent-Length: 14\r\nConnection: close\r\n\r\nthe whole body";
        let response = send_raw(gateway.port.number(), request);
        assert!(
            response.starts_with("HTTP/1.1 200") && response.ends_with("good"),
            "{response}"
        );
    }
}

#[test]
fn backend_connection_is_reused_until_it_closes() {
    let connections = std::sync::Arc::new(std::sync::atomic::AtomicUsize::new(0));
    let counted = connections.clone();
    let backend = start_backend("127.0.0.1", move |stream| {
        counted.fetch_add(1, std::sync::atomic::Ordering::SeqCst);
        for _ in 0..3 {
            if read_until(stream, "\r\n\r\n").is_empty() {
                return;
            }
            stream
                .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\ngood")
                .unwrap();
        }
        // The backend closes the connection silently.
    });
    let gateway = gateway(&[backend]);
    for _ in 0..9 {
        let response = send_raw(
            gateway.port.number(),
            "GET /x HTTP/1.1\r\nHost: a.test\r\nConnection: close\r\n\r\n",
        );
        assert!(response.ends_with("good"), "{response}");
    }
    assert_eq!(connections.load(std::sync::atomic::Ordering::SeqCst), 3);
}

#[test]
fn websocket_is_proxied_both_ways() {
    let backend = start_backend("127.0.0.1", |stream| {
        let text = read_until(stream, "\r\n\r\n");
        assert!(text.contains("upgrade: websocket\r\n"), "{text}");
        stream
            .write_all(b"HTTP/1.1 101 Switching Protocols\r\nupgrade: websocket\r\nconnection: upgrade\r\n\r\n")
            .unwrap();
        for end in ["o", "!"] {
            let received = read_until(stream, end);
            stream.write_all(received.to_uppercase().as_bytes()).unwrap();
        }
    });
    let gateway = gateway(&[backend]);
    let mut stream = connect(gateway.port.number());
    stream
        .write_all(b"GET / HTTP/1.1\r\nHost: a.test\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
        .unwrap();
    assert!(read_until(&mut stream, "\r\n\r\n").starts_with("HTTP/1.1 101"));
    stream.write_all(b"hello").unwrap();
    assert_eq!(read_until(&mut stream, "O"), "HELLO");
    // It gets the drain time when the gateway stops.
    gateway.stop();
    stream.write_all(b" again!").unwrap();
    assert_eq!(read_until(&mut stream, "!"), " AGAIN!");
}

#[test]
fn response_counts_towards_the_connection_limit_until_sent() {
    let (go_on, may_go_on) = std::sync::mpsc::channel::<()>();
    let backend = start_backend("127.0.0.1", move |stream| {
        read_until(stream, "\r\n\r\n");
        stream
            .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 8\r\nconnection: close\r\n\r\nhalf")
            .unwrap();
        may_go_on.recv().unwrap();
        stream.write_all(b"half").unwrap();
    });
    let mut world = FakeCluster::from_yaml(
        "
kind: Ingress
metadata: {name: web, annotations: {nginx.ingress.kubernetes.io/limit-connections: '1'}}
spec:
  rules:
  - {host: a.test, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]}}
",
    );
    world.service("web", None, &[backend]);
    let gateway = world.serve();
    let request = "GET / HTTP/1.1\r\nHost: a.test\r\nConnection: close\r\n\r\n";
    let mut first = connect(gateway.port.number());
    first.write_all(request.as_bytes()).unwrap();
    read_until(&mut first, "half");
    let second = send_raw(gateway.port.number(), request);
    assert!(second.starts_with("HTTP/1.1 503"), "{second}");
    // One for the pending response, one for the next client's.
    go_on.send(()).unwrap();
    go_on.send(()).unwrap();
    assert_eq!(read_until(&mut first, "half"), "half");
    // The gateway may notice the end of the response slightly later than the client.
    while send_raw(gateway.port.number(), request).starts_with("HTTP/1.1 503") {}
}

#[test]
fn unservable_requests_get_the_right_status() {
    let backend = start_backend("127.0.0.1", |stream| {
        read_until(stream, "\r\n\r\n");
        std::thread::sleep(Duration::from_secs(2));
    });
    let gateway = gateway(&[backend]);
    let ask = |text: &str| send_raw(gateway.port.number(), text);
    for (request, expected) in [
        ("GET / HTTP/1.1\r\nHost: a.test", "504"),
        ("GET / HTTP/1.1\r\nHost: b.test", "404"),
        ("GET /?a=b HTTP/1.1\r\nHost: secure.test", "308"),
        ("GET /a/../b HTTP/1.1\r\nHost: a.test", "400"),
        ("GET / HTTP/1.1\r\nHost: a.test\r\nHost: b.test", "400"),
        ("CONNECT a.test:22 HTTP/1.1\r\nHost: a.test", "405"),
        (
            "POST / HTTP/1.1\r\nHost: a.test\r\nContent-Length: 3\r\nContent-Length: 5",
            "400",
        ),
    ] {
        let response = ask(&format!("{request}\r\nConnection: close\r\n\r\n"));
        assert!(
            response.starts_with(&format!("HTTP/1.1 {expected}")),
            "{request}: {response}"
        );
    }
    let moved = ask("GET /?a=b HTTP/1.1\r\nHost: secure.test\r\nConnection: close\r\n\r\n");
    assert!(moved.contains("location: https://secure.test/?a=b\r\n"), "{moved}");
}
