//! Access control holds however a request is spelled, and fails closed.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Empty};
use hyper_util::rt::{TokioExecutor, TokioIo};

use crate::fixture::{FakeCluster, connect, echo, read_until, send_raw, start_backend};
use crate::gateways::{CLASS, get, head};

/// An Ingress `namespace/name` that routes a host's path to the Service of the same name. `~` stands for
/// ingress-nginx's annotation prefix.
pub fn ingress(name: &str, url: &str, annotations: &str) -> String {
    let (namespace, name) = name.split_once('/').unwrap_or(("shop", name));
    let (host, path) = url.split_at(url.find('/').unwrap());
    format!(
        "kind: Ingress
metadata: {{namespace: {namespace}, name: {name}, annotations: {{{}}}}}
spec: {{rules: [{{host: '{host}', http: {{paths: [{{path: '{path}', pathType: ImplementationSpecific, backend: {{service: {{name: {name}, port: {{number: 80}}}}}}}}]}}}}]}}
---
",
        annotations.replace('~', ingress_nginx::PREFIX)
    )
}

/// A cluster with these objects and, for each name, a Service that responds with that name.
pub fn world(objects: &[String], services: &[&'static str]) -> FakeCluster {
    let mut world = FakeCluster::from_yaml(&objects.concat());
    for name in services {
        world.service(name, None, &[echo(name)]);
    }
    world
}

const ALLOW_OTHER_NETWORK: &str = "~whitelist-source-range: 192.0.2.0/24";

/// The status and body of a GET over HTTP/2.
fn over_http2(port: u16, url: &str, cookies: &[&str]) -> (u16, String) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.unwrap().block_on(async {
        let stream = tokio::net::TcpStream::connect((Ipv4Addr::LOCALHOST, port))
            .await
            .unwrap();
        let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
        let (mut sender, connection) = handshake.await.unwrap();
        tokio::spawn(connection);
        let request = http::Request::get(format!("http://{url}"));
        let request = cookies
            .iter()
            .fold(request, |request, one| request.header("cookie", *one));
        let response = sender.send_request(request.body(Empty::<Bytes>::new()).unwrap()).await;
        let (head, body) = response.unwrap().into_parts();
        let body = body.collect().await.unwrap().to_bytes();
        (head.status.as_u16(), String::from_utf8_lossy(&body).into_owned())
    })
}

#[test]
fn cookies_sent_over_http2_reach_the_backend_in_one_line() {
    let gateway = world(&[ingress("web", "a.test/", "")], &["web"]).serve();
    let (_, seen) = over_http2(gateway.port.number(), "a.test/", &["theme=dark", "session=1", "csrf=2"]);
    assert!(seen.contains("\r\ncookie: theme=dark; session=1; csrf=2\r\n"), "{seen}");
}

#[test]
fn restricted_path_is_restricted_in_every_spelling() {
    let objects = [
        ingress("web", "a.test/", ""),
        ingress("admin", "a.test/admin", ALLOW_OTHER_NETWORK),
        ingress("admin", "b.test/", ALLOW_OTHER_NETWORK),
        ingress("web", "b.test/pub", ""),
        ingress("web", "c.test/(.*)", "~rewrite-target: /$1"),
        ingress("admin", "c.test/admin", ALLOW_OTHER_NETWORK),
        ingress("web", "d.test/files(.*)", "~rewrite-target: /public/$1"),
        ingress("web", "e.test/", ""),
        ingress(
            "admin",
            "e.test/my%20caf%C3%A9%2B(/|$)",
            &format!("~use-regex: 'true', {ALLOW_OTHER_NETWORK}"),
        ),
    ];
    let gateway = world(&objects, &["web", "admin"]).serve();
    let port = gateway.port.number();
    for (host, path, expected) in [
        ("a.test", "/admin/", 403),
        ("a.test", "//admin/", 403),
        ("a.test", "/%61dmin/", 403),
        ("a.test", "/admin%2F", 403),
        ("a.test", "/%2fadmin", 403),
        ("a.test", "/pub/..%2Fadmin/", 400),
        ("a.test", "/admin;x/", 400),
        ("a.test", "/;x/admin", 400),
        ("a.test", "/;x%2Fy/admin", 400),
        ("a.test", "/admin%5Cx", 400),
        ("a.test", "/admin\\x", 400),
        ("b.test", "/pub/..%2Fsecret", 400),
        ("b.test", "/pub%2Fsecret", 400),
        ("c.test", "/admin/x", 403),
        ("c.test", "/other", 200),
        ("d.test", "/files../secret", 400),
        ("e.test", "/my%20caf%C3%A9%2B/x", 403),
        ("e.test", "/my%20caf%c3%a9+", 403),
    ] {
        let response = send_raw(port, &get(host, path, ""));
        assert_eq!(head(&response).0, expected.to_string(), "{host}{path}: {response}");
        assert_eq!(
            over_http2(port, &format!("{host}{path}"), &[]).0,
            expected,
            "{host}{path}"
        );
    }
    let without_path = send_raw(port, &get("a.test", "a.test", ""));
    assert_eq!(head(&without_path).0, "400", "{without_path}");
    // Object stores and GitLab need the raw path.
    for (host, path) in [("a.test", "/bucket//a%2Fb;v=1"), ("b.test", "/%70ub/a%2Fb")] {
        let response = send_raw(port, &get(host, path, ""));
        assert!(response.contains(&format!("web\nGET {path} HTTP/1.1")), "{response}");
    }
}

#[test]
fn route_keeps_its_paths_in_every_spelling_and_with_an_unsupported_filter() {
    let port = testing::ReservedPort::reserve();
    let routes = format!(
        "{CLASS}kind: Gateway
metadata: {{name: front}}
spec: {{gatewayClassName: keelson, listeners: [{{name: web, port: {}, protocol: HTTP}}]}}
---
kind: HTTPRoute
metadata: {{name: web}}
spec:
  parentRefs: [{{name: front}}]
  rules:
  - filters: [{{type: RequestHeaderModifier, requestHeaderModifier: {{remove: [X-User]}}}}]
    backendRefs: [{{name: web, port: 80}}]
  - {{matches: [{{path: {{value: /admin}}}}, {{path: {{type: Exact, value: /caf%C3%A9}}}}], backendRefs: [{{name: login, port: 80}}]}}
  - {{matches: [{{path: {{type: Exact, value: /admin/form}}}}], backendRefs: [{{name: login, port: 80}}]}}
  - {{matches: [{{path: {{type: RegularExpression, value: '/a%20b/.*'}}}}], backendRefs: [{{name: login, port: 80}}]}}
  - {{matches: [{{path: {{value: /one}}}}], backendRefs: [{{name: web, port: 80, filters: [{{type: ExtensionRef}}]}}]}}
---
kind: HTTPRoute
metadata: {{name: staff}}
spec:
  parentRefs: [{{name: front}}]
  rules: [{{matches: [{{path: {{value: /two}}}}], filters: [{{type: ExternalAuth}}], backendRefs: [{{name: web, port: 80}}]}}]
",
        port.number()
    );
    let _gateway = world(&[routes], &["web", "login"]).serve();
    for (path, expected) in [
        ("//admin", ("200", "login")),
        ("/%61dmin/x", ("200", "login")),
        ("/caf%c3%a9", ("200", "login")),
        ("/admin;x", ("400", "")),
        ("/admin%2Fx", ("400", "")),
        ("/a%2Fb;c", ("200", "web")),
        ("/admin/form;jsessionid=1", ("200", "login")),
        ("/a%20b/c", ("200", "login")),
        ("/one", ("503", "")),
        ("/two", ("503", "")),
    ] {
        assert_eq!(
            head(&send_raw(port.number(), &get("a.test", path, ""))),
            expected,
            "{path}"
        );
    }
    let seen = send_raw(
        port.number(),
        &get("a.test", "/", "X_User: forged\r\nX_Other: kept\r\n"),
    );
    assert!(!seen.contains("forged") && seen.contains("x_other: kept"), "{seen}");
}

#[test]
fn client_cannot_spoof_auth_url_request_or_response_headers() {
    let (sender, received) = std::sync::mpsc::channel();
    let auth = start_backend("127.0.0.1", move |stream| {
        sender.send(read_until(stream, "\r\n\r\n")).unwrap();
        let response = "HTTP/1.1 200 OK\r\nremote-user: guest\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
        stream.write_all(response.as_bytes()).unwrap();
    });
    let annotations = "~auth-url: 'http://auth.shop.svc/check', ~auth-response-headers: 'Remote-User, Remote-Groups'";
    let mut world = world(&[ingress("web", "a.test/", annotations)], &["web"]);
    world.service("auth", None, &[auth]);
    let gateway = world.serve();
    let send = |names: &[&str]| {
        let forged: String = names.iter().map(|name| format!("{name}: forged\r\n")).collect();
        let request = get("a.test", "/x?y", &format!("{forged}Cookie: a=1\r\nCookie: b=2\r\n"));
        (send_raw(gateway.port.number(), &request), received.try_recv().unwrap())
    };
    let (seen, _) = send(&[
        "Remote-User",
        "Remote-Groups",
        "Remote_User",
        "Remote.Groups",
        "X_Real_IP",
        "ssl-client-verify",
    ]);
    assert!(
        seen.contains("remote-user: guest\r\n") && !seen.contains("forged"),
        "{seen}"
    );
    let (_, received) = send(&[
        "X-Forwarded-For",
        "X-Real-IP",
        "X_Forwarded_For",
        "X-Forwarded-Host",
        "X-Forwarded-Uri",
        "X_Original_URL",
    ]);
    assert!(!received.contains("forged"), "{received}");
    for line in [
        "x-forwarded-for: 127.0.0.1",
        "x-real-ip: 127.0.0.1",
        "x-forwarded-uri: /x?y",
        "x-original-url: http://a.test/x?y",
        "cookie: a=1; b=2",
    ] {
        assert!(received.contains(&format!("\r\n{line}\r\n")), "{line}: {received}");
    }
}

#[test]
fn unenforceable_access_control_returns_503_with_an_event() {
    let own = format!("~auth-url: 'http://{}/'", echo("node"));
    for (path, annotations, status, event) in [
        ("/admin", "~allowlist-source-range: 192.0.2.0/24", "403", ""),
        ("/admin", "~allowlist-source-range: 127.0.0.1", "200", ""),
        ("/admin", "~denylist-source-range: '::ffff:127.0.0.1'", "403", ""),
        (
            "/admin",
            "~denylist-source-range: '127.0.0.1, x'",
            "503",
            "AccessControl",
        ),
        ("/admin", "~auth-tls-verify-client: 'on'", "503", "AccessControl"),
        (
            "/admin",
            "ingress.kubernetes.io/auth-type: basic",
            "503",
            "AccessControl",
        ),
        ("/admin", own.as_str(), "503", "AccessControl"),
        ("/admin", "~auth-type: basic, ~auth-secret: gone", "503", "Annotation"),
        (
            "/ad(?!s)",
            "~use-regex: 'true', ~allowlist-source-range: 192.0.2.0/24",
            "503",
            "BadPattern",
        ),
    ] {
        let objects = [
            ingress("web", "a.test/", ""),
            ingress("admin", &format!("a.test{path}"), annotations),
        ];
        let mut world = world(&objects, &["web", "admin"]);
        world.events.extend(event.split_whitespace());
        let gateway = world.serve();
        let answers = ["/admin", "/"].map(|path| send_raw(gateway.port.number(), &get("a.test", path, "")));
        assert_eq!(
            [head(&answers[0]).0, head(&answers[1]).0],
            [status, "200"],
            "{annotations}"
        );
    }
}

#[test]
fn cors_for_all_origins_allows_no_credentials() {
    let gateway = world(&[ingress("web", "a.test/", "~enable-cors: 'true'")], &["web"]).serve();
    let response = send_raw(
        gateway.port.number(),
        &get("a.test", "/", "Origin: https://other.test\r\n"),
    );
    assert!(response.contains("access-control-allow-origin: *\r\n"), "{response}");
    assert!(!response.contains("access-control-allow-credentials"), "{response}");
}

#[test]
fn connection_closed_during_the_preface_is_released() {
    let gateway = world(&[ingress("web", "a.test/", "")], &["web"]).serve();
    for start in ["P", "PR"] {
        let mut stream = connect(gateway.port.number());
        stream.write_all(start.as_bytes()).unwrap();
        stream.shutdown(Shutdown::Write).unwrap();
        assert_eq!(stream.read(&mut [0]).unwrap(), 0, "{start}");
    }
}
