//! One namespace gets neither the requests nor the data of another. The tenant's objects come first in each test, so
//! they are older.

use crate::access::{ingress, world};
use crate::fixture::{FakeCluster, send_raw};
use crate::gateways::{CLASS, get, head};

const SERVICES: [&str; 2] = ["web", "other/theirs"];
const DEFAULT_BACKEND: &str = "kind: Ingress
metadata: {namespace: other, name: rest}
spec: {defaultBackend: {service: {name: theirs, port: {number: 80}}}}
---
";

fn config_map(name: &str, data: &str) -> String {
    format!("kind: ConfigMap\nmetadata: {{namespace: kube-system, name: {name}}}\ndata: {{{data}}}\n---\n")
}

fn ledger(lines: &str) -> String {
    config_map(hostnames::LEDGER_CONFIG_MAP, &format!("hosts: {lines:?}"))
}

/// A Gateway with one listener, and a route in the same namespace to its Service.
fn gateway(namespace: &str, listener: &str, kind: &str, hostnames: &str) -> String {
    let service = if namespace == "shop" { "web" } else { "theirs" };
    format!(
        "kind: Gateway
metadata: {{namespace: {namespace}, name: front}}
spec: {{gatewayClassName: keelson, listeners: [{{name: web, {listener}}}]}}
---
kind: {kind}
metadata: {{namespace: {namespace}, name: web}}
spec: {{parentRefs: [{{name: front}}], hostnames: [{hostnames}], rules: [{{backendRefs: [{{name: {service}, port: 80}}]}}]}}
---
"
    )
}

/// The Service that responds to each URL, or the status if none does. `PORT` in the objects is the Ingress port.
fn responders<const N: usize>(objects: &[String], events: &[&'static str], urls: [&str; N]) -> [String; N] {
    let port = testing::ReservedPort::reserve();
    let text = format!("{CLASS}{}", objects.concat()).replace("PORT", &port.number().to_string());
    let mut world = world(&[text], &SERVICES);
    (world.port, world.events) = (Some(port), events.to_vec());
    let gateway = world.serve();
    urls.map(|url| {
        let (host, path) = url.split_at(url.find('/').unwrap());
        match head(&send_raw(gateway.port.number(), &get(host, path, ""))) {
            (status, "") => status.to_owned(),
            (_, name) => name.to_owned(),
        }
    })
}

#[test]
fn ingress_gets_no_request_for_another_namespaces_host() {
    let theirs = |url: &str, annotations: &str| ingress("other/theirs", url, annotations);
    let taken = &["HostTaken"][..];
    for (tenant, events) in [
        (theirs("shop.a.test/", ""), taken),
        (
            theirs("shop.a.test/app", "~canary: 'true', ~canary-weight: '100'"),
            taken,
        ),
        (theirs("own.test/", "~server-alias: Shop.a.test"), taken),
        (theirs("www.shop.a.test/", "~from-to-www-redirect: 'true'"), taken),
        (theirs("*.a.test/", ""), taken),
        (theirs("/", ""), &[]),
        (DEFAULT_BACKEND.to_owned(), &[]),
    ] {
        let objects = [
            tenant,
            ingress("web", "shop.a.test/app", ""),
            ledger("shop.a.test shop"),
        ];
        let found = responders(&objects, events, ["shop.a.test/app", "shop.a.test/other"]);
        assert_eq!(found, ["web", "404"], "{}", objects[0]);
    }
}

#[test]
fn waiting_ingress_does_not_get_a_held_host() {
    let (active, deleted) = ("name: shop", "name: shop, deletionTimestamp: '2026-01-01T00:00:00Z'");
    for (namespace, line, has_pool, is_held) in [
        (active, "shop.test shop", false, true),
        (active, "shop.test shop", true, true),
        (active, "shop.test shop no-ingress", true, false),
        (active, "shop.test shop held-until=2020-01-01T00:00:00Z", false, false),
        (active, "shop.test shop shared-with=other", false, false),
        (deleted, "shop.test shop", false, false),
    ] {
        let objects = [
            format!("kind: Namespace\nmetadata: {{namespace: '', {namespace}}}\n---\n"),
            ingress("other/theirs", "shop.test/", ""),
            ledger(line),
        ];
        let mut world = FakeCluster::from_yaml(&objects.concat());
        world.has_pool = has_pool;
        let (table, events) = world.table();
        let mut all = events.iter();
        let is_reported = all.any(|event| event.reason == "HostTaken" && event.message.contains("held for it until"));
        assert_eq!(
            (table.has_host("shop.test"), is_reported),
            (!is_held, is_held),
            "{namespace}: {line}"
        );
    }
}

#[test]
fn wildcard_keeps_its_hosts_unless_it_shares_them() {
    for (annotations, events, expected) in [
        ("", &["HostTaken"][..], "web"),
        ("gateway.keelson.dev/shared-with: other", &[], "other/theirs"),
    ] {
        let objects = [
            ingress("other/theirs", "x.a.test/", ""),
            ingress("web", "*.a.test/", annotations),
            ledger("*.a.test shop"),
        ];
        assert_eq!(
            responders(&objects, events, ["x.a.test/", "y.a.test/"]),
            [expected, "web"]
        );
    }
}

#[test]
fn hosts_served_before_the_ledger_existed_are_kept() {
    let objects = [
        ingress("other/theirs", "*.a.test/", ""),
        ingress("web", "shop.a.test/", ""),
        DEFAULT_BACKEND.to_owned(),
    ];
    let found = responders(&objects, &[], ["shop.a.test/", "x.a.test/", "unowned.test/"]);
    assert_eq!(found, ["web", "other/theirs", "other/theirs"]);
}

#[test]
fn canary_without_a_host_stays_in_its_namespace() {
    let canary = ingress("other/theirs", "/", "~canary: 'true', ~canary-weight: '100'");
    assert_eq!(
        responders(&[canary, ingress("web", "/", "")], &[], ["a.test/"]),
        ["web"]
    );
}

#[test]
fn host_ownership_applies_between_ingresses_and_gateways_on_the_nodes() {
    let (named, all) = (
        "port: PORT, protocol: HTTP, hostname: shop.test",
        "port: PORT, protocol: HTTP",
    );
    let their_ingress = || ingress("other/theirs", "shop.test/", "");
    let theirs = |listener: &str, kind: &str| gateway("other", listener, kind, "");
    let by_route = || gateway("shop", all, "HTTPRoute", "shop.test");
    let wildcard = "port: PORT, protocol: HTTP, hostname: '*.test'";
    let taken = &["HostTaken"][..];
    for (tenant, owner, events) in [
        (their_ingress(), gateway("shop", named, "HTTPRoute", ""), taken),
        (their_ingress(), by_route(), taken),
        (theirs(named, "HTTPRoute"), gateway("shop", named, "HTTPRoute", ""), &[]),
        (theirs(named, "GRPCRoute"), by_route(), &[]),
        (theirs(wildcard, "HTTPRoute"), by_route(), &[]),
        (
            theirs("port: PORT, protocol: TCP", "TCPRoute"),
            ingress("web", "shop.test/", ""),
            &[],
        ),
    ] {
        let objects = [tenant, owner, ledger("shop.test shop")];
        assert_eq!(
            responders(&objects, events, ["shop.test/"]),
            ["web"],
            "{}",
            objects.concat()
        );
    }
}

#[test]
fn listener_for_a_taken_host_is_reported_unless_it_has_its_own_address() {
    let listener = gateway(
        "other",
        "port: 80, protocol: HTTP, hostname: shop.test",
        "HTTPRoute",
        "",
    );
    let objects = [
        CLASS,
        &listener,
        &ingress("web", "shop.test/", ""),
        &ledger("shop.test other"),
    ];
    let mut world = FakeCluster::from_yaml(&objects.concat());
    world.has_pool = true;
    assert_eq!(world.table().1, []);
    world.has_pool = false;
    world.add(&ledger("shop.test shop"));
    let conditions = world.condition_summary("gateways", "other/front");
    assert!(
        conditions.contains(&"web: Accepted=False/PortUnavailable".to_owned()),
        "{conditions:?}"
    );
}

#[test]
fn administrator_assigns_domains_and_rules_without_a_host() {
    let policy = || {
        config_map(
            hostnames::POLICY_CONFIG_MAP,
            "domains: 'a.test: shop', without-host: shop",
        )
    };
    let objects = [
        ingress("other/theirs", "x.a.test/", ""),
        DEFAULT_BACKEND.to_owned(),
        ingress("web", "x.a.test/", ""),
        ledger("x.a.test other"),
        policy(),
    ];
    let found = responders(&objects, &["HostNotAllowed"; 2], ["x.a.test/", "b.test/"]);
    assert_eq!(found, ["web", "404"]);

    let listener = "port: PORT, protocol: HTTP, allowedRoutes: {namespaces: {from: All}}";
    let route = |name: &str, host: &str| {
        format!(
            "kind: HTTPRoute
metadata: {{namespace: other, name: {name}}}
spec: {{parentRefs: [{{namespace: shop, name: front}}], hostnames: ['{host}'], rules: [{{backendRefs: [{{name: theirs, port: 80}}]}}]}}
---
"
        )
    };
    let shared = gateway("shop", listener, "HTTPRoute", "");
    let objects = [route("one", "x.a.test"), route("all", "*.test"), shared, policy()];
    assert_eq!(
        responders(&objects, &[], ["x.a.test/", "b.test/"]),
        ["web", "other/theirs"]
    );
    let world = FakeCluster::from_yaml(&format!("{CLASS}{}", objects.concat()).replace("PORT", "80"));
    assert_eq!(
        world.condition_summary("httproutes", "other/one")[0],
        "Accepted=False/HostnameNotAllowed"
    );
}

#[test]
fn annotations_cannot_read_from_another_namespace() {
    // The Secret holds `anna:plain`.
    let private = "kind: ConfigMap\nmetadata: {name: settings}\ndata: {database-url: private}\n---
kind: Secret\nmetadata: {name: users}\ndata: {auth: YW5uYTpwbGFpbg==}\n---\n";
    let objects = [
        ingress("other/theirs", "a.test/", "~custom-headers: shop/settings"),
        ingress("other/theirs", "b.test/", "~auth-type: basic, ~auth-secret: shop/users"),
        ingress("web", "c.test/", "~custom-headers: shop/settings"),
        private.to_owned(),
    ];
    let mut world = world(&objects, &SERVICES);
    let problems = format!("{:?}", world.table().1);
    assert!(!problems.contains("anna"), "{problems}");
    world.events = vec!["AccessControl", "Annotation"];
    let gateway = world.serve();
    let [a, b, c] = ["a.test", "b.test", "c.test"].map(|host| send_raw(gateway.port.number(), &get(host, "/", "")));
    assert!(head(&a).0 == "200" && !a.contains("private"), "{a}");
    assert_eq!(head(&b).0, "503");
    assert!(c.contains("database-url: private\r\n"), "{c}");
}

#[test]
fn endpoint_cannot_reach_node_loopback_through_another_address_type() {
    let service = serde_json::json!({"spec": {"ports": [{"port": 80}]}});
    let service = serde_json::from_value(service).unwrap();
    for (kind, address, expected) in [
        ("FQDN", "127.0.0.1", 0),
        ("IPv6", "::ffff:127.0.0.1", 0),
        ("IPv6", "fd00::1", 1),
    ] {
        let slice =
            serde_json::json!({"addressType": kind, "ports": [{"port": 80}], "endpoints": [{"addresses": [address]}]});
        let slices = [std::sync::Arc::new(serde_json::from_value(slice).unwrap())];
        let found = gateway::endpoints::ServiceEndpoints::resolve(
            &service,
            &slices,
            &gateway::services::ServicePortRef {
                service: api::ObjectKey::new("shop", "web"),
                port: gateway::services::PortSelector::Number(80),
                is_udp: false,
            },
            &gateway::endpoints::NodeTopology::default(),
            &reachability::UnreachableNodes::default(),
        );
        assert_eq!(found.unwrap().all.len(), expected, "{address}");
    }
}
