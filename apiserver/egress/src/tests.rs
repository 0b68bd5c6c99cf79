//! An in-process TLS server, called directly and as a Service.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};

use base64::Engine;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
use serde_json::json;
use store::{MemoryStore, Txn, TxnOp};

use super::*;

struct EgressTestServer {
    address: SocketAddr,
    /// base64 of PEM.
    bundle: String,
    connections: Arc<AtomicUsize>,
}

/// Responds by path: `/slow` never, `/large` with 64 kB, `/bad` with 500, the others with the request's protocol.
async fn answer(request: http::Request<Incoming>) -> Result<http::Response<Body>, std::convert::Infallible> {
    let version = format!("{:?} {}", request.version(), request.uri().path());
    Ok(match request.uri().path() {
        "/slow" => std::future::pending().await,
        "/large" => http::Response::new(full(vec![b'x'; 64 << 10])),
        "/authorized" => http::Response::new(full(request.headers().contains_key(header::AUTHORIZATION).to_string())),
        "/redirect" => http::Response::builder()
            .status(302)
            .header(header::LOCATION, request.uri().query().unwrap_or("/redirect"))
            .body(full(""))
            .unwrap(),
        "/bad" => {
            let mut response = http::Response::new(full("boom"));
            *response.status_mut() = http::StatusCode::INTERNAL_SERVER_ERROR;
            response
        }
        _ => http::Response::new(full(version)),
    })
}

/// Uses a self-signed certificate marked as a CA, as the usual openssl one-liners produce.
async fn serve(name: &str, h2: bool) -> EgressTestServer {
    let mut params = CertificateParams::new(vec![name.to_owned(), "127.0.0.1".into()]).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().unwrap();
    let certificate = params.self_signed(&key).unwrap();
    let bundle = STANDARD.encode(certificate.pem());
    let mut config = rustls::ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(
            vec![certificate.der().clone()],
            PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialize_der())),
        )
        .unwrap();
    if h2 {
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    }
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
    let connections = Arc::new(AtomicUsize::new(0));
    let counter = connections.clone();
    tokio::spawn(async move {
        while let Ok((tcp, _)) = listener.accept().await {
            let (acceptor, counter) = (acceptor.clone(), counter.clone());
            tokio::spawn(async move {
                let Ok(tls) = acceptor.accept(tcp).await else { return };
                counter.fetch_add(1, Ordering::Relaxed);
                let (io, service) = (TokioIo::new(tls), service_fn(answer));
                let _ = if h2 {
                    let builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
                    builder.serve_connection(io, service).await
                } else {
                    hyper::server::conn::http1::Builder::new()
                        .serve_connection(io, service)
                        .await
                };
            });
        }
    });
    EgressTestServer {
        address,
        bundle,
        connections,
    }
}

fn outgoing() -> (Egress, Arc<dyn Store>) {
    let store: Arc<dyn Store> = Arc::new(MemoryStore::new(api::codec::set_resource_version));
    (Egress::new(store.clone()), store)
}

async fn put(store: &Arc<dyn Store>, group: &str, resource: &str, key: &str, object: Value) {
    let info = api::resources::find(group, "v1", resource).unwrap();
    let put = TxnOp::Put {
        key: key.into(),
        value: api::codec::value_to_proto(info.message, &object).unwrap().into(),
        expires_at: None,
    };
    let txn = Txn {
        conditions: Vec::new(),
        ops: vec![put],
    };
    store.transact(txn).await.unwrap();
}

fn seconds(n: u64) -> CallLimits {
    CallLimits::within(Duration::from_secs(n))
}

async fn post(caller: &EgressClient, limits: CallLimits) -> Result<String, String> {
    let outcome = caller
        .post("", HeaderMap::new(), Bytes::from_static(b"{}"), limits)
        .await;
    outcome
        .map(|body| String::from_utf8_lossy(&body).into_owned())
        .map_err(|error| error.to_string())
}

#[tokio::test]
async fn calls_to_a_url_reuse_one_connection() {
    for (h2, version) in [(true, "HTTP/2.0 /x"), (false, "HTTP/1.1 /x")] {
        let server = serve("localhost", h2).await;
        let (outgoing, _) = outgoing();
        let config = json!({"url": format!("https://{}/x", server.address), "caBundle": server.bundle});
        let caller = outgoing
            .client(&EgressTarget::from_client_config(&config).unwrap())
            .unwrap();
        for _ in 0..3 {
            assert_eq!(post(&caller, seconds(30)).await.as_deref(), Ok(version));
        }
        assert_eq!(server.connections.load(Ordering::Relaxed), 1);
    }
}

#[tokio::test]
async fn errors_have_the_expected_messages() {
    let server = serve("localhost", false).await;
    let (outgoing, _) = outgoing();
    let other = serve("elsewhere", false).await;
    let caller = |path: &str, bundle: &str| {
        let config = json!({"url": format!("https://{}{path}", server.address), "caBundle": bundle});
        outgoing
            .client(&EgressTarget::from_client_config(&config).unwrap())
            .unwrap()
    };
    let url = |path: &str| format!("Post \"https://{}{path}\"", server.address);
    for (path, limits, message) in [
        (
            "/slow",
            CallLimits::within(Duration::from_millis(50)),
            format!("{}: context deadline exceeded", url("/slow")),
        ),
        (
            "/bad",
            seconds(30),
            "an error on the server (\"boom\") has prevented the request from succeeding".into(),
        ),
        (
            "/large",
            CallLimits {
                answer: 1024,
                ..seconds(30)
            },
            "the response is larger than 1024 bytes".into(),
        ),
    ] {
        let refused = post(&caller(path, &server.bundle), limits).await;
        assert_eq!(refused, Err(message));
    }
    assert_eq!(
        post(&caller("/", &other.bundle), seconds(30)).await,
        Err(format!(
            "{}: tls: failed to verify certificate: x509: certificate signed by unknown authority",
            url("/")
        ))
    );
    let closed = json!({"url": "https://127.0.0.1:1/"});
    let caller = outgoing
        .client(&EgressTarget::from_client_config(&closed).unwrap())
        .unwrap();
    assert_eq!(
        post(&caller, seconds(30)).await,
        Err("Post \"https://127.0.0.1:1/\": dial tcp 127.0.0.1:1: connect: connection refused".into())
    );
}

#[tokio::test]
async fn a_service_is_reached_through_its_endpoints() {
    let server = serve("hook.default.svc", true).await;
    let (mut outgoing, store) = outgoing();
    // The server does not understand CONNECT, so a call through this proxy would fail.
    outgoing.proxy = WebProxy::parse(&server.address.to_string(), "").map(Arc::new);
    let config = json!({"service": {"namespace": "default", "name": "hook", "path": "/a"}, "caBundle": server.bundle});
    let caller = outgoing
        .client(&EgressTarget::from_client_config(&config).unwrap())
        .unwrap();
    let url = "Post \"https://hook.default.svc:443/a\"";
    assert_eq!(
        post(&caller, seconds(30)).await,
        Err(format!("{url}: service \"hook\" not found"))
    );
    let service =
        json!({"metadata": {"name": "hook", "namespace": "default"}, "spec": {"ports": [{"name": "w", "port": 443}]}});
    put(&store, "", "services", "core/services/default/hook", service).await;
    assert_eq!(
        post(&caller, seconds(30)).await,
        Err(format!("{url}: no endpoints available for service \"hook\""))
    );
    let slice = json!({"metadata": {"name": "hook-1", "namespace": "default", "labels": {"kubernetes.io/service-name": "hook"}},
        "addressType": "IPv4", "ports": [{"name": "w", "port": server.address.port()}], "endpoints": [{"addresses": ["127.0.0.1"]}]});
    put(
        &store,
        "discovery.k8s.io",
        "endpointslices",
        "discovery.k8s.io/endpointslices/default/hook-1",
        slice,
    )
    .await;
    assert_eq!(post(&caller, seconds(30)).await.as_deref(), Ok("HTTP/2.0 /a"));
}

/// A client for a Service that has one endpoint on each of these loopback ports.
async fn service_client(outgoing: &Egress, store: &Arc<dyn Store>, ports: &[u16]) -> EgressClient {
    let service = json!({"spec": {"ports": [{"port": 443}]}});
    put(store, "", "services", "core/services/a/hook", service).await;
    let subset = |port| json!({"addresses": [{"ip": "127.0.0.1"}], "ports": [{"port": port}]});
    let endpoints = json!({"subsets": Vec::from_iter(ports.iter().map(subset))});
    put(store, "", "endpoints", "core/endpoints/a/hook", endpoints).await;
    unverified_client(outgoing, &json!({"service": {"namespace": "a", "name": "hook"}}))
}

fn unverified_client(outgoing: &Egress, config: &Value) -> EgressClient {
    let mut target = EgressTarget::from_client_config(config).unwrap();
    target.roots = TrustRoots::Unchecked;
    outgoing.client(&target).unwrap()
}

#[tokio::test]
async fn webhook_calls_are_spread_over_endpoints() {
    for (enabled, expected) in [(true, [1, 1]), (false, [0, 1])] {
        let _gate = Feature::WebhookRoundTripLoadBalancing.set_for_test(enabled);
        let servers = [serve("a", true).await, serve("b", true).await];
        let (outgoing, store) = outgoing();
        let caller = service_client(&outgoing, &store, &servers.each_ref().map(|s| s.address.port())).await;
        for _ in 0..6 {
            post(&caller, seconds(30)).await.unwrap();
        }
        let mut connections = servers.map(|server| server.connections.load(Ordering::Relaxed));
        connections.sort_unstable();
        assert_eq!(connections, expected);
    }
}

#[tokio::test]
async fn stopped_endpoint_fails_no_call() {
    let (server, stopped) = (serve("a", true).await, tokio::net::TcpSocket::new_v4().unwrap());
    stopped.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let (outgoing, store) = outgoing();
    let ports = [server.address.port(), stopped.local_addr().unwrap().port()];
    let caller = service_client(&outgoing, &store, &ports).await;
    for _ in ports {
        assert_eq!(post(&caller, seconds(30)).await.as_deref(), Ok("HTTP/2.0 /"));
    }
}

/// No proxy listens, so each error shows which one was tried, and that no call falls back to a direct connection.
#[tokio::test]
async fn each_destination_uses_the_proxy_of_its_class() {
    let (server, directory) = (serve("a", true).await, tempfile::tempdir().unwrap());
    let selection = |name| {
        let proxy = tunnel::TunnelProxy::Unix(directory.path().join(name));
        (TrafficClass::parse(name).unwrap(), Some(Arc::new(proxy)))
    };
    let (plain, store) = outgoing();
    let outgoing = plain
        .clone()
        .with_selector(EgressSelector(["cluster", "controlplane"].map(selection).into()));
    let url = json!({"url": format!("https://{}", server.address)});
    let issuer = |outgoing: &Egress, name| unverified_client(&outgoing.for_issuer(name).unwrap(), &url);
    for (caller, expected) in [
        (
            service_client(&outgoing, &store, &[server.address.port()]).await,
            "/cluster: ",
        ),
        (unverified_client(&outgoing, &url), "/controlplane: "),
        (issuer(&outgoing, "cluster"), "/cluster: "),
        (issuer(&outgoing, "controlplane"), "/controlplane: "),
        (issuer(&outgoing, ""), "HTTP/2.0"),
        (issuer(&plain, "cluster"), "HTTP/2.0"),
    ] {
        let (Ok(outcome) | Err(outcome)) = post(&caller, seconds(30)).await;
        assert!(outcome.contains(expected), "{outcome}");
    }
    assert!(outgoing.for_issuer("etcd").is_err());

    let proxied = outgoing.proxied(tls::config(&TrustRoots::Unchecked, None).unwrap());
    let request = http::Request::get(format!("https://{}", server.address)).body(full(""));
    assert!(proxied.send(request.unwrap()).await.unwrap_err().is_not_allowed());
}

#[tokio::test]
async fn peer_needs_a_certificate_for_the_api() {
    for (name, is_trusted) in [("kubernetes.default.svc", true), ("node-1", false)] {
        let server = serve(name, true).await;
        let roots = TrustRoots::Bundle(STANDARD.decode(&server.bundle).unwrap());
        let caller = outgoing()
            .0
            .api_server(server.address, tls::config(&roots, None).unwrap());
        assert_eq!(post(&caller, seconds(30)).await.is_ok(), is_trusted, "{name}");
    }
}

#[tokio::test]
async fn redirects_are_followed_only_on_request_and_credentials_stay_with_their_host() {
    let server = serve("localhost", false).await;
    let other_host = format!("?https://localhost:{}/authorized", server.address.port());
    for (query, expected) in [
        ("?/authorized", Ok("true")),
        (&other_host, Ok("false")),
        ("", Err("stopped after 10 redirects")),
    ] {
        let path = format!("/redirect{query}");
        let config = json!({"url": format!("https://{}{path}", server.address), "caBundle": server.bundle});
        let client = outgoing()
            .0
            .client(&EgressTarget::from_client_config(&config).unwrap())
            .unwrap();
        let headers = HeaderMap::from_iter([(header::AUTHORIZATION, HeaderValue::from_static("Bearer a"))]);
        let result = client.get_following_redirects(headers, seconds(30)).await;
        assert_eq!(
            result.map_err(|error| error.to_string()),
            expected.map(Bytes::from).map_err(str::to_owned)
        );
        let result = client.get(&path, HeaderMap::new(), seconds(30)).await;
        assert!(matches!(result, Err(CallError::Status { code: 302, .. })));
    }
}
