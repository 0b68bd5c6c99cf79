//! Large objects are served if their parts can be shared. Otherwise they fail alone, and fail closed.

use std::io::{Read as _, Write as _};

use serde_json::{Value, json};

use crate::access::{ingress, world};
use crate::fixture::{FakeCluster, connect, echo, send_raw, start_backend};
use crate::gateways::{CLASS, get, head};
use crate::live::{LiveGateway, opaque_secret};

/// An Ingress that sends `/0{suffix}`, `/1{suffix}` and so on to the Service `web`.
fn numbered_ingress(name: &str, paths: usize, suffix: &str, annotation: (&str, &str)) -> Value {
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let path = |number| json!({"path": format!("/{number}{suffix}"), "pathType": "Prefix", "backend": backend});
    json!({
        "kind": "Ingress",
        "metadata": {"name": name, "annotations": {format!("{}{}", ingress_nginx::PREFIX, annotation.0): annotation.1}},
        "spec": {"rules": [{"host": format!("{name}.test"), "http": {"paths": Vec::from_iter((0..paths).map(path))}}]},
    })
}

fn aliases(domain: &str, count: usize) -> String {
    Vec::from_iter((0..count).map(|number| format!("{number}.{domain}"))).join(",")
}

#[track_caller]
fn expect(port: u16, cases: &[(&str, &str, &str)]) {
    for (host, path, status) in cases {
        assert_eq!(head(&send_raw(port, &get(host, path, ""))).0, *status, "{host}{path}");
    }
}

#[test]
fn aliases_and_headers_are_shared_by_all_paths() {
    let mut world = world(&[], &["web"]);
    world.add_values([
        json!({"kind": "ConfigMap", "metadata": {"name": "headers"}, "data": {"x-large": "x".repeat(1_000_000)}}),
        numbered_ingress("a", 500, "", ("server-alias", &aliases("a.test", 5000))),
        numbered_ingress("b", 3000, "", ("custom-headers", "headers")),
    ]);
    let gateway = world.serve();
    expect(
        gateway.port.number(),
        &[
            ("4999.a.test", "/499", "200"),
            ("4999.a.test", "/500", "404"),
            ("b.test", "/2999", "200"),
        ],
    );
}

#[test]
fn ingress_above_the_limit_fails_alone_and_keeps_its_paths() {
    let mut world = world(&[ingress("web", "a.test/", "")], &["web"]);
    world.add_values([numbered_ingress("a", 100, r"/x\w{16}", ("use-regex", "true"))]);
    world.events = vec!["LimitExceeded"];
    let gateway = world.serve();
    expect(
        gateway.port.number(),
        &[("a.test", "/99/X0123456789abcdef", "503"), ("a.test", "/other", "200")],
    );
}

#[test]
fn namespace_above_its_limit_loses_only_its_newest_ingresses() {
    let mut world = world(&[], &["web", "other/web"]);
    world.add_values([json!({"kind": "ConfigMap", "metadata": {"name": "h"}, "data": {"x": "x".repeat(1_000_000)}})]);
    let mut all =
        Vec::from_iter((0..100).map(|number| numbered_ingress(&format!("i{number}"), 1, "", ("custom-headers", "h"))));
    all.push(numbered_ingress("other", 1, "", ("use-regex", "true")));
    all[100]["metadata"]["namespace"] = json!("other");
    world.add_values(all);
    world.events = vec!["LimitExceeded"; 17];
    let gateway = world.serve();
    expect(
        gateway.port.number(),
        &[
            ("i0.test", "/0", "200"),
            ("i99.test", "/0", "503"),
            ("other.test", "/0", "200"),
        ],
    );
}

#[test]
fn aliases_are_limited_per_namespace() {
    let mut world = world(&[], &["web"]);
    world.add_values(
        ["a", "b", "c", "d", "e", "f"]
            .map(|name| numbered_ingress(name, 1, "", ("server-alias", &aliases(name, 9000)))),
    );
    world.events = vec!["LimitExceeded"];
    let gateway = world.serve();
    expect(
        gateway.port.number(),
        &[("1.e", "/0", "200"), ("1.f", "/0", "503"), ("f.test", "/0", "503")],
    );
}

#[test]
fn settings_that_make_each_request_expensive_are_refused() {
    let objects = [
        opaque_secret("users", &[("auth", &format!("u:$2y$31${}", ".".repeat(53)))]),
        ingress("web", "a.test/", "~auth-type: basic, ~auth-secret: users"),
        ingress(
            "web",
            "b.test/(.*)",
            &format!("~rewrite-target: /{}", "$1".repeat(1000)),
        ),
        ingress("web", &format!("c.test/{}", "(a?)".repeat(500)), "~use-regex: 'true'"),
    ];
    let mut world = world(&objects, &["web"]);
    world.events = vec!["AccessControl", "Annotation", "BadPattern"];
    let gateway = world.serve();
    let login = send_raw(
        gateway.port.number(),
        &get("a.test", "/", "Authorization: Basic dTpw\r\n"),
    );
    assert_eq!(head(&login).0, "401");
    expect(gateway.port.number(), &[("b.test", "/x", "503")]);
}

/// A Gateway with a route for everything, and the route `narrow` for `a.test` with these rules.
fn routes(port: u16, rules: Value) -> FakeCluster {
    let mut world = world(&[CLASS.to_owned()], &["web"]);
    let parents = json!([{"name": "front"}]);
    world.add_values([
        json!({"kind": "Gateway", "metadata": {"name": "front"},
            "spec": {"gatewayClassName": "keelson", "listeners": [{"name": "web", "port": port, "protocol": "HTTP"}]}}),
        json!({"kind": "HTTPRoute", "metadata": {"name": "narrow"},
            "spec": {"parentRefs": parents, "hostnames": ["a.test"], "rules": rules}}),
        json!({"kind": "HTTPRoute", "metadata": {"name": "wide"}, "spec": {"parentRefs": parents,
            "hostnames": ["a.test", "b.test"], "rules": [{"backendRefs": [{"name": "web", "port": 80}]}]}}),
    ]);
    world
}

#[test]
fn invalid_route_rule_does_not_fall_through() {
    let port = testing::ReservedPort::reserve();
    let rules = json!([
        {"matches": [{"path": {"type": "RegularExpression", "value": "/admin/(?!health).*"}}, {"path": {"value": "/staff"}}]},
        {"matches": [{"headers": [{"type": "RegularExpression", "name": "x-role", "value": "("}]}]},
        {"matches": [{"path": {"value": "/edit"}}],
            "filters": [{"type": "RequestHeaderModifier", "requestHeaderModifier": {"remove": ["a b"]}}]},
    ]);
    let _gateway = routes(port.number(), rules).serve();
    expect(
        port.number(),
        &[
            ("a.test", "/admin/users", "503"),
            ("a.test", "/staff", "503"),
            ("a.test", "/edit", "503"),
            ("a.test", "/", "200"),
        ],
    );
    assert_eq!(
        head(&send_raw(port.number(), &get("a.test", "/", "X-Role: a\r\n"))).0,
        "503"
    );
}

#[test]
fn undecodable_objects_fail_closed_also_from_the_checkpoint() {
    let rule = json!({"matches": [{"path": {"value": "/admin"}}], "backendRefs": [{"name": "web", "port": 80}],
        "retry": {"attempts": -1}});
    let route = json!({"parentRefs": [{"name": "front"}], "hostnames": ["a.test"], "rules": [rule]});
    let port = testing::ReservedPort::reserve();
    let listener = json!({"name": "b", "hostname": "b.test", "port": port.number(), "protocol": "HTTP"});
    let gateway = json!({"gatewayClassName": "keelson", "listeners": [listener], "tls": 1});
    let mut world = routes(port.number(), json!([]));
    let object = |kind, spec| json!({"kind": kind, "metadata": {"name": "undecodable"}, "spec": spec});
    world.add_values([object("HTTPRoute", route), object("Gateway", gateway)]);
    let gateway = LiveGateway::start(&world, &[port.number()]);
    expect(
        port.number(),
        &[
            ("a.test", "/admin", "503"),
            ("a.test", "/", "200"),
            ("b.test", "/", "404"),
        ],
    );
    gateway.stop();

    let policy = json!({"targetRefs": [{"group": "", "kind": "Service", "name": "web"}], "validation": 1});
    world.add_values([object("BackendTLSPolicy", policy)]);
    for (resource, expected) in [
        ("httproutes", "Accepted=False/UnsupportedValue"),
        ("gateways", "Accepted=False/InternalError"),
        ("backendtlspolicies", "Accepted=False/InternalError"),
    ] {
        assert_eq!(world.condition_summary(resource, "undecodable")[0], expected);
    }
}

#[test]
fn route_above_the_limit_fails_alone_and_keeps_its_paths() {
    let port = testing::ReservedPort::reserve();
    let matches =
        (0..64).map(|number| json!({"path": {"type": "RegularExpression", "value": format!(r"/{number}/(\w{{16}})")}}));
    let world = routes(port.number(), json!([{"matches": Vec::from_iter(matches)}]));
    assert_eq!(
        world.condition_summary("httproutes", "narrow"),
        ["Accepted=False/LimitExceeded"]
    );
    let _gateway = world.serve();
    let path = "/63/0123456789abcdef";
    expect(
        port.number(),
        &[("a.test", path, "503"), ("b.test", path, "200"), ("a.test", "/", "200")],
    );
}

#[test]
fn listeners_are_limited_per_namespace() {
    let mut world = FakeCluster::from_yaml(CLASS);
    world.add_values((0..79).map(|number| {
        let listeners =
            (1..=64).map(|index| json!({"name": format!("l{index}"), "port": number * 64 + index, "protocol": "HTTP"}));
        json!({"kind": "Gateway", "metadata": {"name": format!("g{number}")},
            "spec": {"gatewayClassName": "keelson", "listeners": Vec::from_iter(listeners)}})
    }));
    assert_eq!(world.condition_summary("gateways", "g77")[0], "Accepted=True/Accepted");
    assert_eq!(
        world.condition_summary("gateways", "g78")[0],
        "Accepted=False/LimitExceeded"
    );
}

fn hostname_policy(data: Value) -> Value {
    json!({"kind": "ConfigMap", "data": data,
        "metadata": {"namespace": hostnames::NAMESPACE, "name": hostnames::POLICY_CONFIG_MAP}})
}

#[test]
fn hosts_above_the_limit_do_not_reach_rules_without_a_host() {
    let others = [
        ingress("other/any", "/", ""),
        ingress("other/own", "a.theirs.test/", ""),
    ];
    let mut world = world(&others, &["web", "other/any", "other/own"]);
    let mut large = numbered_ingress("a", 1, "", ("server-alias", "alias.test"));
    let last = ["*.wild.test", "a.theirs.test", "*.theirs.test", "reserved.test"].map(str::to_owned);
    let hosts = (0..10_000).map(|number| format!("{number}.test")).chain(last);
    large["spec"]["rules"] = hosts.map(|host| json!({"host": host})).collect();
    world.add_values([large, hostname_policy(json!({"domains": "reserved.test: other"}))]);
    world.events = vec!["LimitExceeded"];
    let gateway = world.serve();
    expect(
        gateway.port.number(),
        &[
            ("9999.test", "/", "503"),
            ("alias.test", "/", "503"),
            ("a.wild.test", "/", "503"),
            ("unrelated.test", "/", "200"),
            // It cannot block what it could not have claimed.
            ("a.theirs.test", "/", "200"),
            ("b.theirs.test", "/", "200"),
            ("reserved.test", "/", "200"),
        ],
    );
}

/// This many backends exceed the limit of a route.
const TOO_MANY: usize = 14_000;

/// A listener, and routes to `web` from oldest to newest: their namespace, hostnames and number of backends.
fn shared_listener(port: u16, protocol: &str, routes: &[(&str, &[&str], usize)]) -> FakeCluster {
    let mut world = FakeCluster::from_yaml(CLASS);
    let mut listener =
        json!({"name": "a", "port": port, "protocol": protocol, "allowedRoutes": {"namespaces": {"from": "All"}}});
    if protocol == "TLS" {
        listener["tls"] = json!({"mode": "Passthrough"});
    }
    world.add_values([json!({"kind": "Gateway", "metadata": {"name": "front"},
        "spec": {"gatewayClassName": "keelson", "listeners": [listener]}})]);
    world.add_values(routes.iter().enumerate().map(|(index, (namespace, hosts, backends))| {
        json!({"kind": format!("{protocol}Route"), "metadata": {"namespace": namespace, "name": format!("r{index}")},
            "spec": {"parentRefs": [{"namespace": "shop", "name": "front"}], "hostnames": hosts,
                "rules": [{"backendRefs": vec![json!({"name": "web", "port": 80}); *backends]}]}})
    }));
    world
}

#[test]
fn rejected_route_keeps_its_age() {
    let port = testing::ReservedPort::reserve();
    let mut world = shared_listener(
        port.number(),
        "HTTP",
        &[
            ("shop", &["a.test"], 1),
            ("other", &["a.test", "b.test"], TOO_MANY),
            ("shop", &["b.test"], 1),
        ],
    );
    world.service("web", None, &[echo("web")]);
    let _gateway = world.serve();
    expect(port.number(), &[("a.test", "/", "200"), ("b.test", "/", "503")]);
}

#[test]
fn rejected_route_needs_permission_to_omit_its_host() {
    for (allowed, status) in [("shop", "404"), ("shop, other", "503")] {
        let port = testing::ReservedPort::reserve();
        let mut world = shared_listener(port.number(), "HTTP", &[("other", &[], TOO_MANY)]);
        world.add_values([hostname_policy(json!({"without-host": allowed}))]);
        let _gateway = world.serve();
        expect(port.number(), &[("a.test", "/", status)]);
    }
}

/// Whether a TLS ClientHello for a host reaches a backend.
fn reaches_backend(protocol: &str, routes: &[(&str, &[&str], usize)], host: &'static str) -> bool {
    let port = testing::ReservedPort::reserve();
    let mut world = shared_listener(port.number(), protocol, routes);
    let backend = start_backend("127.0.0.1", |stream| {
        let _ = stream.write_all(b"!");
        let _ = stream.read_to_end(&mut Vec::new());
    });
    world.service("web", None, &[backend]);
    let _gateway = world.serve();
    let config = rustls::ClientConfig::builder_with_provider(rustls::crypto::ring::default_provider().into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(rustls::RootCertStore::empty())
        .with_no_client_auth();
    let mut client = rustls::ClientConnection::new(config.into(), host.try_into().unwrap()).unwrap();
    let mut stream = connect(port.number());
    let mut reply = [0];
    client.write_tls(&mut stream).is_ok() && stream.read_exact(&mut reply).is_ok() && reply == *b"!"
}

#[test]
fn rejected_tls_route_does_not_fall_through() {
    let routes: &[(&str, &[&str], usize)] = &[
        ("shop", &["*.test", "older.test"], 1),
        ("other", &["a.test", "older.test", "*.b.test"], TOO_MANY),
        ("shop", &["exact.b.test"], 1),
    ];
    for (host, expected) in [
        ("c.test", true),
        ("older.test", true),
        ("exact.b.test", true),
        ("a.test", false),
        ("a.b.test", false),
    ] {
        assert_eq!(reaches_backend("TLS", routes, host), expected, "{host}");
    }
}

#[test]
fn rejected_tcp_route_keeps_its_listener() {
    let accepted = ("shop", &[][..], 1);
    let rejected = ("other", &[][..], TOO_MANY);
    assert!(reaches_backend("TCP", &[accepted, rejected], "a.test"));
    assert!(!reaches_backend("TCP", &[rejected, accepted], "a.test"));
}

#[test]
fn listener_above_the_limit_does_not_fall_through() {
    let port = testing::ReservedPort::reserve();
    let mut world = routes(port.number(), json!([]));
    world.add_values((0..79).map(|number| {
        let host = |index| match (number, index) {
            (78, 0) => "b.test".to_owned(),
            _ => format!("{index}.{number}.example"),
        };
        let listeners = (0..64).map(
            |index| json!({"name": format!("l{index}"), "port": port.number(), "protocol": "HTTP", "hostname": host(index)}),
        );
        json!({"kind": "Gateway", "metadata": {"name": format!("g{number}")},
            "spec": {"gatewayClassName": "keelson", "listeners": Vec::from_iter(listeners)}})
    }));
    let _gateway = world.serve();
    expect(port.number(), &[("a.test", "/", "200"), ("b.test", "/", "404")]);
}

/// Irregular, so that a lazy DFA cannot reuse its states.
fn binary_path(length: usize) -> String {
    let digits = (0_u32..).flat_map(|number| format!("{number:b}").into_bytes());
    "/".chars().chain(digits.take(length).map(char::from)).collect()
}

#[test]
fn request_that_is_too_expensive_to_match_fails_closed() {
    // One search above its limit, and many below it.
    for (patterns, length) in [(1, 30_000), (100, 5000)] {
        let port = testing::ReservedPort::reserve();
        let matches = vec![json!({"path": {"type": "RegularExpression", "value": "/[01]*1[01]{900}[x-z]"}}); patterns];
        let _gateway = routes(port.number(), json!([{"matches": matches}])).serve();
        let status = |host, path: &str| head(&send_raw(port.number(), &get(host, path, ""))).0.to_owned();
        let path = binary_path(length);
        assert_eq!(
            [
                status("a.test", &path),
                status("a.test", "/01"),
                status("b.test", &path)
            ],
            ["503", "200", "200"]
        );
    }
}

#[test]
fn long_path_passes_many_ordinary_patterns() {
    let mut world = world(&[], &["web"]);
    world.add_values([numbered_ingress("a", 500, "(/|$)(.*)", ("use-regex", "true"))]);
    let gateway = world.serve();
    expect(
        gateway.port.number(),
        &[("a.test", &format!("/9{}", binary_path(30_000)), "200")],
    );
}
