//! The cost of a routing plan grows linearly with each object that the gateway reads.

use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use gateway::planner::Planner;
use growth::{Growth, join};
use serde_json::{Value, json};

use crate::fixture::FakeCluster;
use crate::gateways::secret;

const GROUP: &str = "gateway.networking.k8s.io";

fn object(api_version: &str, kind: &str, name: &str, mut fields: Value) -> Value {
    fields["apiVersion"] = json!(api_version);
    fields["kind"] = json!(kind);
    fields["metadata"]["name"] = json!(name);
    fields["metadata"]["namespace"] = json!("shop");
    fields["metadata"]["resourceVersion"] = json!("1");
    fields
}

fn gateway_api(kind: &str, spec: Value) -> Value {
    object(&format!("{GROUP}/v1"), kind, "seed", json!({"spec": spec}))
}

fn annotation(name: &str) -> String {
    format!("{}{name}", ingress_nginx::PREFIX)
}

fn path(text: &str) -> Value {
    json!({"path": text, "pathType": "Prefix", "backend": {"service": {"name": "web", "port": {"number": 80}}}})
}

fn ingress(annotations: &[(&str, &str)]) -> Value {
    let spec = json!({"rules": [{"host": "a.test", "http": {"paths": [path("/a")]}}],
        "tls": [{"secretName": "tls"}], "defaultBackend": path("/")["backend"]});
    let mut ingress = object("networking.k8s.io/v1", "Ingress", "seed", json!({"spec": spec}));
    for (name, value) in annotations {
        ingress["metadata"]["annotations"][annotation(name)] = json!(value);
    }
    ingress
}

fn service() -> Value {
    let spec = json!({"clusterIP": "10.96.0.7", "clusterIPs": ["10.96.0.7"], "ipFamilies": ["IPv4"],
        "ipFamilyPolicy": "SingleStack", "ports": [{"name": "web", "port": 80}]});
    object("v1", "Service", "web", json!({"spec": spec}))
}

/// Plans a cluster with the grown object, the objects that `related` returns for it, and those that seeds refer to.
fn check(growth: Growth, related: impl Fn(&Value) -> Vec<Value>) {
    let (yaml, certificate) = secret("tls", &["a.test"]);
    let mut tls = object(
        "v1",
        "Secret",
        "tls",
        serde_saphyr::from_str(yaml.trim_end_matches("---\n")).unwrap(),
    );
    tls["data"]["ca.crt"] = tls["data"]["tls.crt"].clone();
    let common = [
        tls,
        service(),
        object(
            "v1",
            "ConfigMap",
            "ca",
            json!({"data": {"ca.crt": certificate.cert.pem()}}),
        ),
        json!({"kind": "GatewayClass", "metadata": {"name": "keelson"}, "spec": {"controllerName": api::ingress::CONTROLLER}}),
    ];
    let prepare = |grown: Value| {
        let mut cluster = FakeCluster::default();
        cluster.add_values(common.iter().cloned().chain(related(&grown)).chain([grown]));
        (
            Planner::new([80, 443], true, None, Arc::default()).unwrap(),
            cluster.snapshot(),
        )
    };
    growth.check_with(prepare, |(planner, snapshot)| planner.plan(&snapshot));
}

fn with_aliases(seed: Value) -> Growth {
    Growth::new(seed).annotation(&annotation("server-alias"), |n| {
        join(n, ",", |i| format!("{i:06}.test"))
    })
}

/// Of the spec, only the paths grow.
fn with_paths(growth: Growth, suffix: &'static str) -> Growth {
    growth
        .keep("spec")
        .keep("metadata")
        .draws(0)
        .dimension("paths", move |ingress, n| {
            ingress["spec"]["rules"][0]["http"]["paths"] = (0..n).map(|i| path(&format!("/{i:06}{suffix}"))).collect();
        })
}

#[test]
fn ingress_spec() {
    let seed = ingress(&[("from-to-www-redirect", "true"), ("ssl-passthrough", "true")]);
    let growth = with_aliases(seed).annotation(hostnames::SHARED_WITH_ANNOTATION, |n| {
        join(n, ",", |i| format!("n{i:06}"))
    });
    check(growth, |_| Vec::new());
}

/// Turns on the features without which other annotations are not read.
fn ingress_with_features() -> Value {
    ingress(&[
        ("affinity", "cookie"),
        ("auth-secret", "tls"),
        ("auth-tls-secret", "tls"),
        ("auth-type", "basic"),
        ("auth-url", "http://web/"),
        ("backend-protocol", "HTTPS"),
        ("default-backend", "web"),
        ("enable-cors", "true"),
        ("limit-rps", "1"),
    ])
}

#[test]
fn ingress_annotations() {
    let seed = ingress_with_features();
    // The API limits the total size of all annotations, so they are tested in groups.
    let groups = [
        (
            "10.0.0.1,",
            "allowlist-source-range denylist-source-range limit-allowlist",
        ),
        (
            "404,",
            "cors-allow-origin cors-allow-methods cors-allow-headers cors-expose-headers",
        ),
        ("404,", "auth-response-headers custom-http-errors"),
        (
            "/abcdefghi",
            "app-root rewrite-target permanent-redirect upstream-vhost x-forwarded-prefix upstream-hash-by",
        ),
        (
            "abcdefghij",
            "auth-realm auth-method auth-signin auth-signin-redirect-param auth-request-redirect",
        ),
        (
            "abcdefghij",
            "auth-tls-error-page auth-tls-match-cn session-cookie-name session-cookie-path session-cookie-domain",
        ),
        (
            "abcdefghij",
            "auth-secret auth-tls-secret custom-headers default-backend",
        ),
        ("$uri", "temporal-redirect auth-url"),
        ("a;", "configuration-snippet auth-snippet modsecurity-snippet"),
    ];
    for (item, names) in groups {
        let growth = with_aliases(seed.clone()).dimension(names, move |ingress, n| {
            for name in names.split(' ') {
                ingress["metadata"]["annotations"][annotation(name)] = json!(item.repeat(n).trim_end_matches(','));
            }
        });
        check(with_paths(growth, ""), |_| Vec::new());
    }
}

/// Also covers new annotations, and the reports about invalid and unsupported ones.
#[test]
fn every_nginx_annotation() {
    let mut growth = Growth::new(ingress_with_features());
    for (name, _) in ingress_nginx::support::ANNOTATIONS {
        growth = growth.annotation(&annotation(name), |n| {
            join(n, ",", |i| format!("10.0.{}.{}", i >> 8, i & 255))
        });
    }
    check(with_paths(growth, ""), |_| Vec::new());
}

#[test]
fn ingress_patterns() {
    check(
        with_paths(Growth::new(ingress(&[("use-regex", "true")])), r"/\w{16}"),
        |_| Vec::new(),
    );
}

#[test]
fn canary_ingress() {
    let growth = Growth::new(ingress(&[("canary", "true"), ("canary-by-header", "x")]))
        .annotation(&annotation("canary-by-header-pattern"), |n| {
            join(n, "|", |i| format!("{i:06}"))
        })
        .annotation(&annotation("canary-by-cookie"), |n| "a".repeat(n));
    check(with_paths(growth, ""), |canary| {
        vec![json!({"kind": "Ingress", "metadata": {"name": "main"}, "spec": canary["spec"]})]
    });
}

#[test]
fn objects_that_an_ingress_refers_to() {
    let mut user = ingress(&[
        ("custom-headers", "seed"),
        ("auth-type", "basic"),
        ("auth-secret", "seed"),
    ]);
    user["spec"]["rules"][0]["http"]["paths"] = (0..100).map(|i| path(&format!("/{i}"))).collect();
    let slice = json!({"metadata": {"labels": {"kubernetes.io/service-name": "web"}}, "addressType": "IPv4",
        "ports": [{"name": "web", "port": 80}], "endpoints": [{"addresses": ["10.0.0.1"]}]});
    for growth in [
        Growth::new(service()),
        Growth::new(object("discovery.k8s.io/v1", "EndpointSlice", "seed", slice)),
        Growth::new(object("v1", "ConfigMap", "seed", json!({"data": {"x-a": "b"}}))),
        Growth::new(object("v1", "Secret", "seed", json!({}))).dimension("users", |secret, n| {
            secret["data"]["auth"] = json!(BASE64_STANDARD.encode(join(n, "\n", |i| format!("{i:06}:{{SHA}}"))));
        }),
    ] {
        check(growth.keep("metadata").draws(2), |_| vec![user.clone()]);
    }
}

fn gateway(protocol: &str, listeners: u16) -> Value {
    let listener = |port| json!({"name": format!("l{port}"), "port": port, "protocol": protocol});
    gateway_api(
        "Gateway",
        json!({"gatewayClassName": "keelson", "listeners": Vec::from_iter((1..=listeners).map(listener)),
            "allowedListeners": {"namespaces": {"from": "All"}}}),
    )
}

fn route(kind: &str, mut rule: Value) -> Value {
    rule["backendRefs"] = json!([{"name": "web", "port": 80}]);
    let mut spec = json!({"parentRefs": [{"name": "seed"}], "rules": [rule]});
    if !["TCPRoute", "UDPRoute"].contains(&kind) {
        spec["hostnames"] = json!(["a.test"]);
    }
    gateway_api(kind, spec)
}

#[test]
fn routes() {
    let headers = json!([{"type": "RegularExpression", "name": "a", "value": "b"}]);
    let filters = json!([{"type": "RequestHeaderModifier", "requestHeaderModifier": {"remove": ["a"]}}]);
    for (kind, protocol, rule) in [
        (
            "HTTPRoute",
            "HTTP",
            json!({"matches": [{"path": {"value": "/a"}, "headers": headers}], "filters": filters}),
        ),
        ("GRPCRoute", "HTTP", json!({"matches": [{"method": {"method": "a"}}]})),
        ("TLSRoute", "TLS", json!({})),
        ("TCPRoute", "TCP", json!({})),
        ("UDPRoute", "UDP", json!({})),
    ] {
        check(
            Growth::new(route(kind, rule))
                .keep("parentRefs/0/name")
                .keep("backendRefs/0/name")
                .keep("port")
                .draws(2),
            |_| vec![gateway(protocol, 64)],
        );
    }
}

#[test]
fn listeners_and_policies() {
    let listeners = json!([{"name": "a", "port": 443, "protocol": "HTTPS", "hostname": "a.test",
        "tls": {"certificateRefs": [{"name": "tls"}]},
        "allowedRoutes": {"namespaces": {"from": "Selector", "selector": {"matchLabels": {"a": "b"}}}}}]);
    let cas = json!([{"group": "", "kind": "ConfigMap", "name": "ca"}]);
    let services = json!([{"group": "", "kind": "Service", "name": "web"}]);
    let tls = json!({"frontend": {"default": {"validation": {"caCertificateRefs": cas}}}});
    for (kind, spec) in [
        (
            "Gateway",
            json!({"gatewayClassName": "keelson", "listeners": listeners, "tls": tls}),
        ),
        (
            "ListenerSet",
            json!({"parentRef": {"name": "seed"}, "listeners": listeners}),
        ),
        (
            "BackendTLSPolicy",
            json!({"targetRefs": services, "validation": {"hostname": "a.test", "caCertificateRefs": cas}}),
        ),
        (
            "ReferenceGrant",
            json!({"from": [{"group": GROUP, "kind": "HTTPRoute", "namespace": "other"}], "to": services}),
        ),
    ] {
        let mut foreign = route("HTTPRoute", json!({}));
        foreign["metadata"]["namespace"] = json!("other");
        foreign["spec"]["parentRefs"][0]["namespace"] = json!("shop");
        foreign["spec"]["rules"][0]["backendRefs"][0]["namespace"] = json!("shop");
        let mut related = vec![route("HTTPRoute", json!({})), foreign];
        related.extend((kind != "Gateway").then(|| gateway("HTTP", 1)));
        let references =
            "metadata gatewayClassName parentRef protocol group kind certificateRefs/0/name caCertificateRefs/0/name";
        let growth = references
            .split(' ')
            .fold(Growth::new(gateway_api(kind, spec)), Growth::keep);
        check(growth.draws(2), |_| related.clone());
    }
}
