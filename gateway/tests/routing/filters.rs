//! The filters, timeouts and retries of HTTPRoute rules.

use std::io::Write;
use std::net::SocketAddr;

use crate::fixture::{FakeCluster, TestGateway, echo, read_until, send_raw, start_backend};
use crate::gateways::{CLASS, get, head};

/// A gateway with one rule and these Services.
fn serve(rule: &str, services: &[(&str, SocketAddr)]) -> (testing::ReservedPort, TestGateway) {
    let port = testing::ReservedPort::reserve();
    let mut world = FakeCluster::from_yaml(&format!(
        "{CLASS}kind: Gateway
metadata: {{name: front}}
spec: {{gatewayClassName: keelson, listeners: [{{name: all, port: {}, protocol: HTTP}}]}}
---
kind: HTTPRoute
metadata: {{name: web}}
spec: {{parentRefs: [{{name: front}}], rules: [{rule}]}}
",
        port.number()
    ));
    for (name, endpoint) in services {
        world.service(name, None, &[*endpoint]);
    }
    (port, world.serve())
}

#[test]
fn mirrored_body_of_unknown_length_is_terminated() {
    let (sender, copies) = std::sync::mpsc::channel();
    let copy = start_backend("127.0.0.1", move |stream| {
        sender.send(read_until(stream, "\r\n0\r\n\r\n")).unwrap()
    });
    let main = start_backend("127.0.0.1", |stream| {
        read_until(stream, "\r\n0\r\n\r\n");
        stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").unwrap();
    });
    let rule = "{filters: [{type: RequestMirror, requestMirror: {backendRef: {name: copy, port: 80}}}], backendRefs: [{name: main, port: 80}]}";
    let (port, _gateway) = serve(rule, &[("main", main), ("copy", copy)]);
    let body = "4\r\npart\r\n0\r\n\r\n";
    let request = get("a.test", "/", "Transfer-Encoding: chunked\r\n").replace("GET", "POST") + body;
    assert_eq!(head(&send_raw(port.number(), &request)).0, "204");
    let copy = copies.recv().unwrap();
    assert!(copy.ends_with(body), "{copy:?}");
}

#[test]
fn backend_ref_can_have_its_own_cors_filter() {
    let cors = "{type: CORS, cors: {allowOrigins: ['https://*.good.test'], allowMethods: [PUT]}}";
    let rule = format!("{{backendRefs: [{{name: one, port: 80, filters: [{cors}]}}]}}");
    let (port, _gateway) = serve(&rule, &[("one", echo("one"))]);
    for (method, origin, expected, is_allowed) in [
        ("OPTIONS", "https://a.good.test", ("204", ""), true),
        ("PUT", "https://a.good.test", ("200", "one"), true),
        ("PUT", "https://a.test", ("200", "one"), false),
    ] {
        let more = format!("Origin: {origin}\r\nAccess-Control-Request-Method: PUT\r\n");
        let response = send_raw(port.number(), &get("a.test", "/", &more).replace("GET", method));
        assert_eq!(head(&response), expected, "{response}");
        let allowed = format!("access-control-allow-origin: {origin}\r\n");
        assert_eq!(response.contains(&allowed), is_allowed, "{response}");
    }
}

#[test]
fn redirect_has_the_headers_of_both_filters() {
    let adds = |name: &str| {
        format!("{{type: ResponseHeaderModifier, responseHeaderModifier: {{add: [{{name: {name}, value: a}}]}}}}")
    };
    let rule = format!(
        "{{filters: [{}], backendRefs: [{{name: one, port: 80, filters: [{}, {{type: RequestRedirect, requestRedirect: {{port: 80}}}}]}}]}}",
        adds("x-rule"),
        adds("x-service")
    );
    let (port, _gateway) = serve(&rule, &[("one", echo("one"))]);
    let response = send_raw(port.number(), &get("a.test", "/x", ""));
    for expected in [
        "HTTP/1.1 302",
        "location: http://a.test/x\r\n",
        "x-rule: a\r\n",
        "x-service: a\r\n",
    ] {
        assert!(response.contains(expected), "{response}");
    }
}

#[test]
fn route_timeout_limits_the_wait_for_a_backend() {
    let silent = start_backend("127.0.0.1", |stream| drop(read_until(stream, "what nobody says")));
    for (timeouts, endpoint, expected) in [
        ("{request: 10ms}", silent, "504"),
        ("{request: 0s, backendRequest: 10ms}", silent, "504"),
        ("{request: 0s}", echo("one"), "200"),
    ] {
        let rule = format!("{{timeouts: {timeouts}, backendRefs: [{{name: one, port: 80}}]}}");
        let (port, _gateway) = serve(&rule, &[("one", endpoint)]);
        assert_eq!(
            head(&send_raw(port.number(), &get("a.test", "/", ""))).0,
            expected,
            "{timeouts}"
        );
    }
}

#[test]
fn request_is_retried_per_the_route_policy() {
    let (get, post) = (
        get("a.test", "/", ""),
        get("a.test", "/", "Content-Length: 1\r\n").replace("GET", "POST") + "x",
    );
    // The backend's behaviour for each successive request, and how many it receives.
    let cases: [(&str, &[&str], &str, usize); 7] = [
        (&get, &["500", "500", "200"], "200", 3),
        (&get, &["500", "500", "500", "200"], "500", 3),
        (&get, &["503", "200"], "503", 1),
        (&get, &["hang up", "500", "200"], "200", 3),
        (&get, &["hang up"; 4], "503", 3),
        (&get, &["wait", "200"], "200", 2),
        (&post, &["500", "200"], "500", 1),
    ];
    for (request, steps, expected, count) in cases {
        let (sender, received) = std::sync::mpsc::channel();
        let steps = std::sync::Mutex::new(
            steps
                .iter()
                .map(|&step| step.to_owned())
                .collect::<Vec<_>>()
                .into_iter(),
        );
        let end = if request == post { "\r\n\r\nx" } else { "\r\n\r\n" };
        let endpoint = start_backend("127.0.0.1", move |stream| {
            read_until(stream, end);
            sender.send(()).unwrap();
            let step = steps.lock().unwrap().next().unwrap();
            match step.as_str() {
                "hang up" => {}
                "wait" => drop(read_until(stream, "what nobody says")),
                code => {
                    let response = format!("HTTP/1.1 {code} So\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
                    stream.write_all(response.as_bytes()).unwrap();
                }
            }
        });
        let rule = "{retry: {codes: [500], attempts: 2, backoff: 1ms}, backendRefs: [{name: one, port: 80}]}";
        let (port, _gateway) = serve(rule, &[("one", endpoint)]);
        let response = send_raw(port.number(), request);
        assert_eq!(
            (head(&response).0, received.try_iter().count()),
            (expected, count),
            "{response}"
        );
    }
}
