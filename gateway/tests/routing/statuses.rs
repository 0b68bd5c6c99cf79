//! The exact statuses of objects.

use gateway::gateways::conditions::DesiredStatus;

use crate::fixture::FakeCluster;
use crate::gateways::secret;

const FRONT: &str = "
kind: GatewayClass
metadata: {name: keelson}
spec: {controllerName: keelson.dev/gateway}
---
kind: Gateway
metadata: {name: front}
spec:
  gatewayClassName: keelson
  allowedListeners: {namespaces: {from: Same}}
  listeners: [{name: web, port: 80, protocol: HTTP, hostname: '*.shop.test'}]
---
kind: Service
metadata: {name: web}
spec: {ports: [{port: 80}]}
---
kind: Service
metadata: {name: web, namespace: other}
spec: {ports: [{port: 80}]}
---
";

#[test]
fn rejected_route_has_the_reason_in_its_status() {
    let route = |spec: &str| format!("{FRONT}kind: HTTPRoute\nmetadata: {{name: a}}\nspec: {spec}");
    let good = "ResolvedRefs=True/ResolvedRefs";
    for (spec, expected) in [
        (
            "{parentRefs: [{name: front}], rules: [{backendRefs: [{name: web, port: 80}]}]}",
            ["Accepted=True/Accepted", good],
        ),
        (
            "{parentRefs: [{name: front, sectionName: none}]}",
            ["Accepted=False/NoMatchingParent", good],
        ),
        (
            "{parentRefs: [{name: front, port: 81}]}",
            ["Accepted=False/NoMatchingParent", good],
        ),
        (
            "{parentRefs: [{name: front}], hostnames: [a.test]}",
            ["Accepted=False/NoMatchingListenerHostname", good],
        ),
        (
            "{parentRefs: [{name: front}], rules: [{backendRefs: [{name: none, port: 80}]}]}",
            ["Accepted=True/Accepted", "ResolvedRefs=False/BackendNotFound"],
        ),
        (
            "{parentRefs: [{name: front}], rules: [{backendRefs: [{name: web, port: 81}]}]}",
            ["Accepted=True/Accepted", "ResolvedRefs=False/BackendNotFound"],
        ),
        (
            "{parentRefs: [{name: front}], rules: [{backendRefs: [{name: web, namespace: other, port: 80}]}]}",
            ["Accepted=True/Accepted", "ResolvedRefs=False/RefNotPermitted"],
        ),
        (
            "{parentRefs: [{name: front}], rules: [{backendRefs: [{kind: Bucket, name: web}]}]}",
            ["Accepted=True/Accepted", "ResolvedRefs=False/InvalidKind"],
        ),
        (
            "{parentRefs: [{name: front}], rules: [{matches: [{path: {type: RegularExpression, value: 'a('}}]}]}",
            ["Accepted=False/UnsupportedValue", good],
        ),
    ] {
        assert_eq!(
            FakeCluster::from_yaml(&route(spec)).condition_summary("httproutes", "a"),
            expected,
            "{spec}"
        );
    }
    let foreign_route =
        route("{parentRefs: [{name: front, namespace: shop}]}").replace("{name: a}", "{name: a, namespace: other}");
    let conditions = FakeCluster::from_yaml(&foreign_route).condition_summary("httproutes", "other/a");
    assert_eq!(conditions, ["Accepted=False/NotAllowedByListeners", good]);
}

fn listeners(yaml: &str) -> Vec<String> {
    let world = FakeCluster::from_yaml(&format!(
        "kind: GatewayClass\nmetadata: {{name: keelson}}\nspec: {{controllerName: keelson.dev/gateway}}\n---\nkind: Gateway\nmetadata: {{name: front}}\nspec:\n  gatewayClassName: keelson\n  listeners:\n{yaml}"
    ));
    world.condition_summary("gateways", "front")
}

#[test]
fn invalid_listeners_are_reported_and_the_others_keep_serving() {
    let all = listeners(
        "
  - {name: good, port: 80, protocol: HTTP}
  - {name: odd, port: 81, protocol: SMTP}
  - {name: kinds, port: 82, protocol: HTTP, allowedRoutes: {kinds: [{kind: HTTPRoute}, {kind: TCPRoute}]}}
  - {name: bare, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: none}]}}
  - {name: far, port: 444, protocol: HTTPS, tls: {certificateRefs: [{name: none, namespace: other}]}}
  - {name: https, port: 8443, protocol: HTTPS, tls: {certificateRefs: [{name: none}]}}
  - {name: tls, port: 8443, protocol: TLS, tls: {mode: Passthrough}}
",
    );
    for expected in [
        "Accepted=True/ListenersNotValid",
        "Programmed=True/Programmed",
        "good: 0 HTTPRoute,GRPCRoute",
        "good: Accepted=True/Accepted",
        "good: Programmed=True/Programmed",
        "good: Conflicted=False/NoConflicts",
        "odd: Accepted=False/UnsupportedProtocol",
        "kinds: 0 HTTPRoute",
        "kinds: ResolvedRefs=False/InvalidRouteKinds",
        "bare: Accepted=True/Accepted",
        "bare: ResolvedRefs=False/InvalidCertificateRef",
        "bare: Programmed=False/Invalid",
        "far: ResolvedRefs=False/RefNotPermitted",
        "https: Accepted=False/Invalid",
        "https: Conflicted=True/ProtocolConflict",
        "tls: Accepted=False/Invalid",
        "tls: Conflicted=True/ProtocolConflict",
    ] {
        assert!(all.iter().any(|one| one == expected), "{expected}: {all:#?}");
    }
}

#[test]
fn older_object_wins_a_conflict() {
    let mut world = FakeCluster::from_yaml(FRONT);
    world.add(
        "
kind: ListenerSet
metadata: {name: first, creationTimestamp: '2026-02-01T00:00:00Z'}
spec:
  parentRef: {name: front}
  listeners: [{name: same, port: 80, protocol: HTTP, hostname: '*.shop.test'}, {name: own, port: 80, protocol: HTTP, hostname: own.test}]
---
kind: ListenerSet
metadata: {name: second, creationTimestamp: '2026-02-02T00:00:00Z'}
spec:
  parentRef: {name: front}
  listeners: [{name: late, port: 80, protocol: HTTP, hostname: own.test}]
---
kind: ListenerSet
metadata: {name: stranger, namespace: other}
spec:
  parentRef: {name: front, namespace: shop}
  listeners: [{name: web, port: 80, protocol: HTTP}]
---
kind: Gateway
metadata: {name: late, creationTimestamp: '2026-02-03T00:00:00Z'}
spec: {gatewayClassName: keelson, listeners: [{name: web, port: 80, protocol: HTTP, hostname: '*.shop.test'}]}
",
    );
    let first = world.condition_summary("listenersets", "first");
    assert_eq!(
        first[..2],
        ["Accepted=True/ListenersNotValid", "Programmed=True/Programmed"]
    );
    for expected in [
        "same: Accepted=False/HostnameConflict",
        "same: Programmed=False/HostnameConflict",
        "own: Accepted=True/Accepted",
    ] {
        assert!(first.iter().any(|one| one == expected), "{expected}: {first:#?}");
    }
    assert_eq!(
        world.condition_summary("listenersets", "second")[0],
        "Accepted=False/ListenersNotValid"
    );
    assert_eq!(
        world.condition_summary("listenersets", "other/stranger")[0],
        "Accepted=False/NotAllowed"
    );
    let late = world.condition_summary("gateways", "late");
    assert!(
        late.iter().any(|one| one == "web: Accepted=False/PortUnavailable"),
        "{late:#?}"
    );
}

#[test]
fn host_on_a_listener_is_used_by_http_or_grpc_routes_but_not_both() {
    let routes = |first: &str, second: &str| {
        let mut world = FakeCluster::from_yaml(FRONT);
        for (day, (name, route)) in [("first", first), ("second", second)].into_iter().enumerate() {
            let (kind, host) = route.split_once(' ').unwrap();
            world.add(&format!(
                "kind: {kind}\nmetadata: {{name: {name}, creationTimestamp: '2026-02-0{}T00:00:00Z'}}\nspec: {{parentRefs: [{{name: front}}], hostnames: ['{host}'], rules: [{{}}]}}",
                day + 1
            ));
        }
        let resource = |route: &str| {
            if route.starts_with("GRPC") {
                "grpcroutes"
            } else {
                "httproutes"
            }
        };
        [("first", first), ("second", second)]
            .map(|(name, route)| world.condition_summary(resource(route), name)[0].clone())
    };
    let (good, late) = ("Accepted=True/Accepted", "Accepted=False/Conflicted");
    for (first, second, expected) in [
        ("HTTPRoute a.shop.test", "GRPCRoute a.shop.test", [good, late]),
        ("GRPCRoute *.shop.test", "HTTPRoute a.shop.test", [good, late]),
        ("GRPCRoute b.shop.test", "HTTPRoute a.shop.test", [good, good]),
        ("HTTPRoute a.shop.test", "HTTPRoute a.shop.test", [good, good]),
    ] {
        assert_eq!(routes(first, second), expected, "{first}, {second}");
    }
}

#[test]
fn backend_tls_policy_status_reports_validity() {
    let route = "
kind: HTTPRoute
metadata: {name: a}
spec: {parentRefs: [{name: front}], rules: [{backendRefs: [{name: web, port: 80}]}]}
---
kind: BackendTLSPolicy
metadata: {name: old}
spec: {targetRefs: [{group: '', kind: Service, name: web}], validation: {hostname: web.test, wellKnownCACertificates: System}}
---
";
    let policy = |validation: &str| {
        let target = "targetRefs: [{group: '', kind: Service, name: web, sectionName: own}]";
        format!(
            "{FRONT}{route}kind: BackendTLSPolicy\nmetadata: {{name: a}}\nspec: {{{target}, validation: {{hostname: web.test, {validation}}}}}"
        )
    };
    for (yaml, expected) in [
        (
            policy("wellKnownCACertificates: System"),
            ["Accepted=True/Accepted", "ResolvedRefs=True/ResolvedRefs"],
        ),
        (
            policy("wellKnownCACertificates: example.com/other"),
            ["Accepted=False/Invalid", "ResolvedRefs=True/ResolvedRefs"],
        ),
        (
            policy("caCertificateRefs: [{group: '', kind: ConfigMap, name: none}]"),
            [
                "Accepted=False/NoValidCACertificate",
                "ResolvedRefs=False/InvalidCACertificateRef",
            ],
        ),
        (
            policy("caCertificateRefs: [{group: '', kind: Bucket, name: none}]"),
            ["Accepted=False/NoValidCACertificate", "ResolvedRefs=False/InvalidKind"],
        ),
        (
            policy("wellKnownCACertificates: System").replace(", sectionName: own", ""),
            ["Accepted=False/Conflicted", "ResolvedRefs=True/ResolvedRefs"],
        ),
    ] {
        assert_eq!(
            FakeCluster::from_yaml(&yaml).condition_summary("backendtlspolicies", "a"),
            expected,
            "{yaml}"
        );
    }
}

#[test]
fn listener_set_counts_only_with_a_permitted_certificate() {
    let far = secret("far", &["a.test"])
        .0
        .replace("{name: far}", "{name: far, namespace: other}");
    let grant = |kind: &str| {
        format!(
            "kind: ReferenceGrant\nmetadata: {{name: a, namespace: other}}\nspec: {{from: [{{group: gateway.networking.k8s.io, kind: {kind}, namespace: shop}}], to: [{{kind: Secret}}]}}"
        )
    };
    let refused = ["Accepted=False/ListenersNotValid", "Programmed=False/ListenersNotValid"];
    for (name, granted, expected, count) in [
        (
            "far",
            "ListenerSet",
            ["Accepted=True/Accepted", "Programmed=True/Programmed"],
            1,
        ),
        ("far", "Gateway", refused, 0),
        (
            "none",
            "ListenerSet",
            ["Accepted=True/Accepted", "Programmed=False/Pending"],
            1,
        ),
    ] {
        let world = FakeCluster::from_yaml(&format!(
            "{FRONT}{far}{}
---
kind: ListenerSet
metadata: {{name: more}}
spec:
  parentRef: {{name: front}}
  listeners: [{{name: safe, port: 443, protocol: HTTPS, tls: {{certificateRefs: [{{name: {name}, namespace: other}}]}}}}]
",
            grant(granted)
        ));
        assert_eq!(
            world.condition_summary("listenersets", "more")[..2],
            expected,
            "{name} {granted}"
        );
        let status = world.status("gateways", "front");
        assert!(
            matches!(status, DesiredStatus::Gateway { sets, .. } if sets == count),
            "{status:?}"
        );
    }
}

#[test]
fn route_that_references_a_listener_twice_counts_once() {
    let parents = "[{name: front, sectionName: web}, {name: front, namespace: shop, port: 80}]";
    let world = FakeCluster::from_yaml(&format!(
        "{FRONT}kind: HTTPRoute\nmetadata: {{name: a}}\nspec: {{parentRefs: {parents}, rules: [{{}}]}}"
    ));
    let good = ["Accepted=True/Accepted", "ResolvedRefs=True/ResolvedRefs"];
    assert_eq!(world.condition_summary("httproutes", "a"), [good, good].concat());
    assert_eq!(
        world.condition_summary("gateways", "front")[2],
        "web: 1 HTTPRoute,GRPCRoute"
    );
}
