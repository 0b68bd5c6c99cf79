//! The proxy subresources of pods and services, for plain requests and for upgrades.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use egress::Egress;
use egress::tls::{ClientIdentity, TrustRoots, config};
use http::{Method, StatusCode};
use http_body_util::BodyExt;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use store::MemoryStore;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use types::body::full;

use crate::{TestApiServer, TestClient, pod};

/// A non-loopback address of this host, since the proxy rejects loopback. Connecting a UDP socket sends nothing.
pub(super) fn own_address() -> Option<IpAddr> {
    let socket = std::net::UdpSocket::bind("0.0.0.0:0").ok()?;
    socket.connect("192.0.2.1:9").ok()?;
    socket
        .local_addr()
        .ok()
        .map(|address| address.ip())
        .filter(|ip| !ip.is_loopback() && !ip.is_unspecified())
}

/// A plain HTTP/1.1 server that serves a page, redirects `/moved`, and echoes after an upgrade, reporting the
/// subprotocols it was offered.
pub(super) async fn backend(ip: IpAddr) -> SocketAddr {
    let listener = tokio::net::TcpListener::bind((ip, 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut stream = BufReader::new(stream);
                let (mut first, mut upgrade, mut offered) = (String::new(), false, String::new());
                loop {
                    let mut line = String::new();
                    if stream.read_line(&mut line).await.unwrap_or(0) == 0 {
                        return;
                    }
                    upgrade |= line.to_ascii_lowercase().starts_with("upgrade:");
                    if let Some((name, protocols)) = line.split_once(':')
                        && name.eq_ignore_ascii_case("sec-websocket-protocol")
                    {
                        offered += protocols.trim();
                    }
                    if first.is_empty() {
                        first = line;
                    } else if line.trim().is_empty() {
                        break;
                    }
                }
                let path = first.split(' ').nth(1).unwrap_or("").to_owned();
                let page = format!("<a href=\"/x\">{path}</a>");
                let response = match path.as_str() {
                    _ if upgrade => format!(
                        "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: echo\r\nX-Offered: {offered}\r\n\r\n"
                    ),
                    "/moved" => {
                        "HTTP/1.1 302 Found\r\nLocation: /here\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
                            .to_owned()
                    }
                    _ => format!(
                        "HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{page}",
                        page.len()
                    ),
                };
                stream.write_all(response.as_bytes()).await.unwrap();
                let mut buffer = [0; 64];
                if !upgrade {
                    return;
                }
                loop {
                    match stream.read(&mut buffer).await {
                        Ok(0) | Err(_) => return,
                        Ok(n) => stream.write_all(&buffer[..n]).await.unwrap(),
                    }
                }
            });
        }
    });
    address
}

async fn text(admin: &TestClient, method: Method, path: &str) -> (StatusCode, http::HeaderMap, String) {
    let response = admin.send(method, path, "", Value::Null).await;
    let (code, headers) = (response.status(), response.headers().clone());
    let body = response.into_body().collect().await.unwrap().to_bytes();
    (code, headers, String::from_utf8_lossy(&body).into_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_backend_is_reported() {
    let (server, admin) = TestApiServer::start().await;
    let (services, pods) = ("/api/v1/namespaces/default/services", "/api/v1/namespaces/default/pods");
    let account = json!({"metadata": {"name": "default"}});
    admin
        .create("/api/v1/namespaces/default/serviceaccounts", account)
        .await;
    let service = json!({"metadata": {"name": "s"}, "spec": {"ports": [{"name": "web", "port": 80}]}});
    assert_eq!(admin.create(services, service).await.0, StatusCode::CREATED);
    assert_eq!(admin.create(pods, pod("p")).await.0, StatusCode::CREATED);
    for (path, code, message) in [
        (format!("{services}/none:80/proxy/"), 404, "services \"none\" not found"),
        (
            format!("{services}/s:web/proxy/"),
            503,
            "no endpoints available for service \"s:web\"",
        ),
        (
            format!("{services}/s:81/proxy/"),
            503,
            "no service port 81 found for service \"s\"",
        ),
        (
            format!("{services}/a:b:c:d/proxy/"),
            400,
            "invalid service request \"a:b:c:d\"",
        ),
        (format!("{pods}/none/proxy/"), 404, "pods \"none\" not found"),
        (format!("{pods}/p/proxy/"), 400, "address not allowed"),
        (format!("{pods}/ftp:p:1/proxy/"), 400, "invalid pod request \"ftp:p:1\""),
        ("/api/v1/nodes/none/proxy/".into(), 404, "nodes \"none\" not found"),
    ] {
        let (got, response) = admin.get(&path).await;
        assert_eq!(
            (got.as_u16(), response["message"].as_str().unwrap_or("")),
            (code, message),
            "{path}"
        );
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn proxy_to_local_host_is_rejected() {
    let (server, admin) = TestApiServer::start().await;
    let own = backend(IpAddr::from([127, 0, 0, 1])).await.port();
    let account = json!({"metadata": {"name": "default"}});
    admin
        .create("/api/v1/namespaces/default/serviceaccounts", account)
        .await;
    let merge = "application/merge-patch+json";
    let (nodes, pods) = ("/api/v1/nodes", "/api/v1/namespaces/default/pods");
    assert_eq!(
        admin.create(nodes, json!({"metadata": {"name": "n"}})).await.0,
        StatusCode::CREATED
    );
    assert_eq!(admin.create(pods, pod("p")).await.0, StatusCode::CREATED);
    for (address, kind) in [
        ("localhost", "Hostname"),
        ("127.0.0.1", "InternalIP"),
        ("::ffff:127.0.0.1", "InternalIP"),
    ] {
        let status = json!({"status": {"addresses": [{"type": kind, "address": address}]}});
        let (code, node) = admin
            .call(Method::PATCH, &format!("{nodes}/n/status"), merge, status)
            .await;
        assert_eq!(code, StatusCode::OK, "{node}");
        let (code, response) = admin.get(&format!("{nodes}/n:{own}/proxy/")).await;
        assert_eq!(
            (code.as_u16(), &response["message"]),
            (400, &json!("address not allowed")),
            "{address}"
        );
    }
    let status = json!({"status": {"podIP": "::ffff:127.0.0.1", "podIPs": [{"ip": "::ffff:127.0.0.1"}]}});
    let (code, changed) = admin
        .call(Method::PATCH, &format!("{pods}/p/status"), merge, status)
        .await;
    assert_eq!(code, StatusCode::OK, "{changed}");
    let (code, response) = admin.get(&format!("{pods}/p:{own}/proxy/")).await;
    assert_eq!(
        (code.as_u16(), &response["message"]),
        (400, &json!("address not allowed"))
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_and_upgrades_are_proxied() {
    let ip = own_address().expect("this test needs a host with a default route, because the proxy refuses loopback");
    let (server, admin) = TestApiServer::start().await;
    let backend = backend(ip).await;
    let service = json!({"metadata": {"name": "s"}, "spec": {"ports": [{"name": "web", "port": 80}]}});
    admin.create("/api/v1/namespaces/default/services", service).await;
    let slice = json!({"metadata": {"name": "s-1", "labels": {"kubernetes.io/service-name": "s"}}, "addressType": "IPv4",
        "ports": [{"name": "web", "port": backend.port(), "protocol": "TCP"}], "endpoints": [{"addresses": [ip.to_string()]}]});
    let (code, created) = admin
        .create("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices", slice)
        .await;
    assert_eq!(code, StatusCode::CREATED, "{created}");
    let proxy = "/api/v1/namespaces/default/services/s:80/proxy";

    let (code, headers, _) = text(&admin, Method::GET, &format!("{proxy}?q=1")).await;
    assert_eq!(
        (code, &headers["location"]),
        (StatusCode::MOVED_PERMANENTLY, &format!("{proxy}/?q=1").parse().unwrap())
    );
    for method in [
        Method::GET,
        Method::POST,
        Method::PUT,
        Method::PATCH,
        Method::DELETE,
        Method::OPTIONS,
    ] {
        let (code, _, page) = text(&admin, method.clone(), &format!("{proxy}/a%20b/?q=1")).await;
        assert_eq!(
            (code, page.as_str()),
            (
                StatusCode::OK,
                format!("<a href=\"{proxy}/x\">/a%20b/?q=1</a>").as_str()
            ),
            "{method}"
        );
    }
    let (code, headers, _) = text(&admin, Method::GET, &format!("{proxy}/moved")).await;
    assert_eq!(
        (code, &headers["location"]),
        (StatusCode::FOUND, &format!("{proxy}/here").parse().unwrap())
    );

    let files = &admin.files;
    let roots = TrustRoots::Bundle(std::fs::read(&files.ca).unwrap());
    let identity = ClientIdentity::from_files(&files.certificate, &files.key).unwrap();
    let outgoing = Egress::new(Arc::new(MemoryStore::new(::api::codec::set_resource_version)));
    let caller = outgoing.direct(config(&roots, Some(identity)).unwrap());
    let request = http::Request::get(format!("https://localhost:{}{proxy}/echo", admin.port))
        .header("connection", "Upgrade")
        .header("upgrade", "echo")
        .header(
            "sec-websocket-protocol",
            "base64url.bearer.authorization.k8s.io.YWJj, chat",
        )
        .body(full(""))
        .unwrap();
    let response = caller.send_upgrade(request).await.unwrap();
    assert_eq!(response.status(), StatusCode::SWITCHING_PROTOCOLS);
    // The bearer token must not be forwarded.
    assert_eq!(response.headers()["x-offered"], "chat");
    let mut connection = TokioIo::new(hyper::upgrade::on(response).await.unwrap());
    connection.write_all(b"ping").await.unwrap();
    let mut echo = [0; 4];
    connection.read_exact(&mut echo).await.unwrap();
    assert_eq!(&echo, b"ping");
    drop(connection);
    server.stop().await;
}
