//! Backends that vanish without closing their connections.

use std::collections::BTreeSet;
use std::io::{BufReader, Read as _, Write as _};
use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use nix::sched::{CloneFlags, unshare};
use reachability::UnreachableNodes;
use tokio::sync::watch;

use crate::access::ingress;
use crate::backend::{cluster, read_head};
use crate::fixture::{FakeCluster, connect, read_until, send_raw, start_backend};
use crate::gateways::{get, head};
use crate::live::LiveGateway;

const DOOMED: [u8; 4] = [127, 0, 0, 3];

fn sh(commands: &str) {
    let status = Command::new("sh").args(["-ec", commands]).status().unwrap();
    assert!(status.success(), "{commands}");
}

/// Also for the threads that this one starts.
fn isolate_network() {
    testing::require_root();
    testing::require_programs(&["ip", "nft"]);
    unshare(CloneFlags::CLONE_NEWNET).unwrap();
    sh("ip link set lo up");
}

/// Serves keep-alive connections, and calls `before_response` with each request line.
fn keep_alive_backend(ip: &str, name: &'static str, before_response: fn(&str)) -> SocketAddr {
    start_backend(ip, move |stream| {
        let stream = stream.try_clone().unwrap();
        std::thread::spawn(move || {
            let mut reader = BufReader::new(&stream);
            while let Some((request, _)) = read_head(&mut reader) {
                before_response(&request);
                let response = format!("HTTP/1.1 200 OK\r\nx-from: {name}\r\ncontent-length: 0\r\n\r\n");
                _ = (&stream).write_all(response.as_bytes());
            }
        });
    })
}

fn cluster_with(endpoints: &[SocketAddr]) -> FakeCluster {
    let mut world = cluster(&[ingress("web", "a.test/", "~proxy-read-timeout: '60'")], &[]);
    world.service("web", None, endpoints);
    world
}

/// The backends that respond to a few requests, all of which must succeed.
fn responders(port: u16, path: &str) -> Vec<String> {
    let mut names = BTreeSet::new();
    for _ in 0..4 {
        let response = send_raw(port, &get("a.test", path, ""));
        let (status, from) = head(&response);
        assert_eq!(status, "200", "{response}");
        names.insert(from.to_owned());
    }
    names.into_iter().collect()
}

#[test]
fn request_in_an_idle_connection_to_a_dead_backend_is_retried() {
    isolate_network();
    let endpoints = [
        keep_alive_backend("127.0.0.2", "live", |_| ()),
        keep_alive_backend("127.0.0.3", "doomed", |_| ()),
    ];
    let gateway = cluster_with(&endpoints).serve();
    assert_eq!(responders(gateway.port.number(), "/"), ["doomed", "live"]);
    sh("nft 'table ip t { chain c { type filter hook input priority 0; ip daddr 127.0.0.3 drop; }; }'");
    assert_eq!(responders(gateway.port.number(), "/"), ["live"]);
}

#[test]
fn backend_that_is_slow_to_read_an_upload_is_not_taken_for_dead() {
    const LENGTH: u64 = 30_000_000;
    let backend = start_backend("127.0.0.1", |stream| {
        let mut reader = BufReader::new(&*stream);
        read_head(&mut reader).unwrap();
        std::thread::sleep(Duration::from_secs(8));
        std::io::copy(&mut reader.take(LENGTH), &mut std::io::sink()).unwrap();
        stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").unwrap();
    });
    let gateway = cluster_with(&[backend]).serve();
    let mut stream = connect(gateway.port.number());
    write!(
        stream,
        "PUT / HTTP/1.1\r\nHost: a.test\r\nContent-Length: {LENGTH}\r\n\r\n"
    )
    .unwrap();
    std::io::copy(&mut std::io::repeat(0).take(LENGTH), &mut stream).unwrap();
    assert_eq!(head(&read_until(&mut stream, "\r\n\r\n")).0, "204");
}

#[test]
fn gateway_follows_the_verdicts_of_kube_proxy_without_an_api_server() {
    static VERDICTS: std::sync::LazyLock<watch::Sender<UnreachableNodes>> = std::sync::LazyLock::new(Default::default);
    // The node fails after its kernel has acknowledged the request.
    fn fail_on_request(request: &str) {
        if request.contains("/fail") {
            VERDICTS.send_replace(UnreachableNodes {
                names: ["doomed".to_owned()].into(),
                addresses: [DOOMED.into()].into(),
            });
            std::thread::sleep(Duration::MAX);
        }
    }
    isolate_network();
    let kube_proxy = tokio::runtime::Runtime::new().unwrap();
    let listener = kube_proxy.block_on(async { reachability::listen() }).unwrap();
    kube_proxy.spawn(reachability::publish(listener, VERDICTS.subscribe()));
    let endpoints = [
        keep_alive_backend("127.0.0.2", "live", |_| ()),
        keep_alive_backend("127.0.0.3", "doomed", fail_on_request),
    ];
    let gateway = LiveGateway::start(&cluster_with(&endpoints), &[]);
    assert_eq!(responders(gateway.http, "/"), ["doomed", "live"]);
    assert_eq!(responders(gateway.http, "/fail"), ["live"]);
    assert_eq!(responders(gateway.http, "/"), ["live"]);

    drop(kube_proxy);
    let is_used_again = (0..600).any(|_| {
        std::thread::sleep(Duration::from_millis(50));
        responders(gateway.http, "/") == ["doomed", "live"]
    });
    assert!(is_used_again, "a verdict ends when kube-proxy stays away");
    gateway.stop();
}

#[test]
fn verdict_outlasts_a_restart_of_kube_proxy() {
    isolate_network();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let listener = runtime.block_on(async { reachability::listen() }).unwrap();
    let (sender, updates) = std::sync::mpsc::channel();
    runtime.spawn(reachability::follow(move |nodes| _ = sender.send(nodes.names)));
    for _ in 0..2 {
        let (stream, _) = runtime.block_on(listener.accept()).unwrap();
        writeln!(stream.into_std().unwrap(), r#"{{"names": ["doomed"]}}"#).unwrap();
        assert_eq!(Vec::from_iter(updates.recv().unwrap()), ["doomed"]);
    }
}
