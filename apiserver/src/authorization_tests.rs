//! Nothing reaches the store unauthorized: sends every kind of REST and gRPC request to a server whose authorizer
//! denies all and whose store records access. Also checks, with an allow-all authorizer, that gRPC serves nothing that
//! REST does not.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use access::authn::jwt::JwtSigner;
use access::authn::service_account::{ServiceAccountTokens, TokenOptions};
use api::Error;
use api::resources::ResourceInfo;
use async_trait::async_trait;
use bytes::Bytes;
use daemon::Shutdown;
use daemon::health::HealthChecks;
use egress::Egress;
use egress::tls::TrustRoots;
use endpoints::aggregation::Aggregator;
use endpoints::aggregation::config::AggregationConfig;
use endpoints::flowcontrol::{FlowControl, InflightLimits};
use endpoints::http::metrics::ServerMetrics;
use endpoints::http::stack::{serve, stack};
use endpoints::http::{ServerState, kubelet_clients};
use http::Method;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http2::SendRequest;
use hyper_util::rt::{TokioExecutor, TokioIo};
use proptest::prelude::*;
use proto::backup::TakeRequest;
use proto::backup::backup_client::BackupClient;
use proto::cluster::cluster_client::ClusterClient;
use proto::cluster::*;
use registry::admission::{Admission, AdmissionRequest, AdmissionReservation, Reviewer};
use registry::catalog::CustomKindCatalog;
use registry::{Registry, kinds};
use serde_json::Value;
use store::{ListQuery, ListResult, ReadAt, Revision, Store, StoreEntry, StoreError, StoreWatcher, Txn, TxnOutcome};
use tokio::runtime::Runtime;
use tonic::transport::{Channel, Endpoint};
use types::access::{Authenticator, AuthorizationDecision, Authorizer, Credentials, RequestAttributes, UserInfo};

/// Whether anything behind the authorizer was reached, and how often the authorizer was called.
#[derive(Default)]
struct AccessRecord {
    touched: AtomicBool,
    checks: AtomicUsize,
}

struct Tripwire(Arc<AccessRecord>);

impl Tripwire {
    fn touch<T>(&self) -> Result<T, StoreError> {
        self.0.touched.store(true, Ordering::SeqCst);
        Err(StoreError::Unavailable("touched".into()))
    }
}

#[async_trait]
impl Store for Tripwire {
    async fn get(&self, _: &str, _: ReadAt) -> Result<Option<Arc<StoreEntry>>, StoreError> {
        self.touch()
    }

    async fn list(&self, _: ListQuery<'_>) -> Result<ListResult, StoreError> {
        self.touch()
    }

    fn watch(&self, _: &str, _: Revision) -> Result<StoreWatcher, StoreError> {
        self.touch()
    }

    async fn transact(&self, _: Txn) -> Result<TxnOutcome, StoreError> {
        self.touch()
    }

    fn revision(&self) -> Revision {
        self.0.touched.store(true, Ordering::SeqCst);
        0
    }

    fn compact(&self, _: Revision) {}
}

#[async_trait]
impl Authorizer for Tripwire {
    async fn authorize(&self, _: &UserInfo, _: &RequestAttributes) -> AuthorizationDecision {
        self.0.checks.fetch_add(1, Ordering::SeqCst);
        AuthorizationDecision::NoOpinion("never".into())
    }
}

#[async_trait]
impl Admission for Tripwire {
    async fn mutate(&self, _: &AdmissionRequest<'_>, _: &mut Value) -> Result<(), Error> {
        self.touch().map_err(Error::internal)
    }

    async fn validate(&self, _: &AdmissionRequest<'_>, _: &Value) -> Result<(), Error> {
        self.touch().map_err(Error::internal)
    }

    async fn reserve(&self, _: &AdmissionRequest<'_>, _: &Value, _: bool) -> Result<AdmissionReservation, Error> {
        self.touch().map_err(Error::internal)
    }
}

#[async_trait]
impl Reviewer for Tripwire {
    async fn review(&self, _: &UserInfo, _: &ResourceInfo, _: &str, _: Value) -> Result<Value, Error> {
        self.touch().map_err(Error::internal)
    }

    async fn token(&self, _: &str, _: &str, _: Value) -> Result<(Value, Vec<String>), Error> {
        self.touch().map_err(Error::internal)
    }
}

struct AllowAll;

#[async_trait]
impl Authorizer for AllowAll {
    async fn authorize(&self, _: &UserInfo, _: &RequestAttributes) -> AuthorizationDecision {
        AuthorizationDecision::Allow(String::new())
    }
}

struct FixedUserAuthenticator;

#[async_trait]
impl Authenticator for FixedUserAuthenticator {
    async fn authenticate(&self, _: Credentials<'_>) -> Result<Option<UserInfo>, Error> {
        Ok(Some(UserInfo {
            name: "amy".into(),
            groups: vec!["system:authenticated".into()],
            ..UserInfo::default()
        }))
    }
}

/// The full handler chain over a tripwire store, with in-memory connections.
struct InMemoryServer {
    seen: Arc<AccessRecord>,
    chain: endpoints::http::layer::Next,
    runtime: Runtime,
}

impl InMemoryServer {
    fn new() -> InMemoryServer {
        InMemoryServer::with_authorizer(|seen| Arc::new(Tripwire(seen)))
    }

    fn with_authorizer(authorizer: impl Fn(Arc<AccessRecord>) -> Arc<dyn Authorizer>) -> InMemoryServer {
        let seen = Arc::new(AccessRecord::default());
        let forbidden = || Arc::new(Tripwire(seen.clone()));
        let outgoing = Egress::new(forbidden());
        let aggregation = AggregationConfig::default();
        let registry = Registry::new(
            forbidden(),
            authorizer(seen.clone()),
            forbidden(),
            forbidden(),
            Arc::new(CustomKindCatalog::new(outgoing.clone())),
        );
        let registry = Arc::new(registry);
        let key = rcgen::KeyPair::generate().unwrap().serialize_pem();
        let signer = JwtSigner::from_pem(key.as_bytes()).unwrap();
        let shutdown = Shutdown::new();
        let state = Arc::new(ServerState {
            streams: endpoints::revocation::StreamMonitors::default(),
            members: Box::new(|| Ok(Vec::new())),
            registry: registry.clone(),
            authenticator: Arc::new(FixedUserAuthenticator),
            started: Arc::new(AtomicBool::new(true)),
            auditor: None,
            flow: Arc::new(FlowControl::new(InflightLimits::default(), &prometheus::Registry::new()).unwrap()),
            health: HealthChecks::new(),
            metrics: ServerMetrics::new(prometheus::Registry::new()).unwrap(),
            documents: discovery::openapi::OpenApiCache::default(),
            grpc: endpoints::grpc::GrpcServices::default()
                .with(endpoints::grpc::service(registry.clone(), shutdown.clone()))
                .with(endpoints::grpc::backup::service(
                    registry,
                    Arc::new(store::vault::PlaintextVault),
                )),
            shutdown,
            address: "127.0.0.1:1".into(),
            proxied: outgoing.proxied(egress::tls::config(&TrustRoots::Unchecked, None).unwrap()),
            aggregator: Arc::new(Aggregator::new(aggregation, outgoing.clone()).unwrap()),
            nodes: kubelet_clients::KubeletClients::new(
                |endpoint| Arc::new(move |address| Ok(endpoint(address)?.connect_lazy())),
                outgoing.proxied(egress::tls::config(&TrustRoots::Unchecked, None).unwrap()),
            ),
            outgoing,
            peers: endpoints::aggregation::peers::PeerProxy::new(&prometheus::Registry::new()).unwrap(),
            explanations: endpoints::explanations::Explanations::new(
                egress::tls::config(&TrustRoots::Unchecked, None).unwrap(),
            ),
            usage: endpoints::usage::UsageCollector::default(),
            tokens: Arc::new(ServiceAccountTokens::new(
                TokenOptions::default(),
                Arc::new(access::authn::token_keys::LocalKeys::new(signer, Vec::new())),
                forbidden(),
            )),
            console: None,
        });
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        InMemoryServer {
            seen,
            chain: stack(&state),
            runtime,
        }
    }

    /// A connection whose other end the server serves.
    fn connect(&self) -> tokio::io::DuplexStream {
        connect(&self.runtime, self.chain.clone())
    }

    /// Sends one request and returns its status code.
    fn send(&self, request: http::Request<Full<Bytes>>) -> u16 {
        self.send_over(&mut self.client(), request)
    }

    /// A client that sends requests over one connection.
    fn client(&self) -> SendRequest<Full<Bytes>> {
        let stream = self.connect();
        self.runtime.block_on(async {
            let (sender, connection) =
                hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream))
                    .await
                    .unwrap();
            daemon::spawn(connection);
            sender
        })
    }

    fn send_over(&self, sender: &mut SendRequest<Full<Bytes>>, request: http::Request<Full<Bytes>>) -> u16 {
        self.runtime.block_on(async {
            let response = sender.send_request(request).await.unwrap();
            let code = response.status().as_u16();
            response.into_body().collect().await.unwrap();
            code
        })
    }

    /// Asserts that the authorizer was called since the last check and nothing behind it was reached.
    fn assert_guarded(&self, what: &str) {
        assert!(
            !self.seen.touched.load(Ordering::SeqCst),
            "{what} got past the authorizer"
        );
        assert!(
            self.seen.checks.swap(0, Ordering::SeqCst) > 0,
            "{what}: nobody was asked"
        );
    }

    fn channel(&self) -> Channel {
        let (handle, chain) = (self.runtime.handle().clone(), self.chain.clone());
        let connector = tower::service_fn(move |_: http::Uri| {
            let (near, far) = tokio::io::duplex(1 << 16);
            handle.spawn(serve_connection(far, chain.clone()));
            async move { Ok::<_, std::io::Error>(TokioIo::new(near)) }
        });
        let _inside = self.runtime.enter();
        Endpoint::from_static("http://localhost").connect_with_connector_lazy(connector)
    }
}

fn connect(runtime: &Runtime, chain: endpoints::http::layer::Next) -> tokio::io::DuplexStream {
    let (near, far) = tokio::io::duplex(1 << 16);
    runtime.spawn(serve_connection(far, chain));
    near
}

async fn serve_connection(stream: tokio::io::DuplexStream, chain: endpoints::http::layer::Next) {
    let service = hyper::service::service_fn(move |request| serve(chain.clone(), request));
    let served = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
        .serve_connection(TokioIo::new(stream), service)
        .await;
    if let Err(error) = served {
        tracing::debug!(%error, "connection ended");
    }
}

fn request(method: &Method, path: &str, content_type: &str, body: &str) -> http::Request<Full<Bytes>> {
    http::Request::builder()
        .method(method)
        .uri(format!("http://localhost{path}"))
        .header("content-type", content_type)
        .body(Full::new(Bytes::copy_from_slice(body.as_bytes())))
        .unwrap()
}

const METHODS: [Method; 7] = [
    Method::GET,
    Method::HEAD,
    Method::POST,
    Method::PUT,
    Method::PATCH,
    Method::DELETE,
    Method::OPTIONS,
];

#[test]
fn every_resource_verb_and_subresource_over_rest() {
    let server = InMemoryServer::new();
    for kind in kinds() {
        let info = &kind.info;
        let root = match info.group.as_ref() as &str {
            "" => format!("/api/{}", info.version),
            group => format!("/apis/{group}/{}", info.version),
        };
        let namespace_path = if info.namespaced { "/namespaces/a" } else { "" };
        let collection = format!("{root}{namespace_path}/{}", info.resource);
        let mut paths = vec![
            collection.clone(),
            format!("{collection}/x"),
            format!("{collection}?watch=true"),
        ];
        paths.extend(
            info.subresources
                .iter()
                .map(|sub| format!("{collection}/x/{}", sub.name)),
        );
        for path in paths {
            for method in &METHODS {
                let what = format!("{method} {path}");
                assert_eq!(
                    server.send(request(method, &path, "application/json", "{}")),
                    403,
                    "{what}"
                );
                server.assert_guarded(&what);
            }
        }
    }
}

#[test]
fn every_path_outside_of_resources() {
    let server = InMemoryServer::new();
    for path in [
        "/",
        "/api",
        "/apis",
        "/apis/apps",
        "/api/v1",
        "/apis/apps/v1",
        "/version",
        "/metrics",
        "/livez",
        "/readyz/ping",
        "/healthz",
        "/openapi/v2",
        "/openapi/v3",
        "/openapi/v3/api/v1",
        "/openid/v1/jwks",
        "/keelson/api-servers",
        "/keelson/why/pod",
        "/keelson/why/request",
        "/.well-known/openid-configuration",
        "/logs",
        "/debug/pprof",
        "/keelson.raft.v1.Raft/Members",
        "/none",
    ] {
        for method in &METHODS {
            let what = format!("{method} {path}");
            assert_eq!(
                server.send(request(method, path, "application/json", "")),
                403,
                "{what}"
            );
            assert!(!server.seen.touched.load(Ordering::SeqCst), "{what}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Arbitrary path, query, headers and body.
    #[test]
    fn any_request_over_rest(
        requests in proptest::collection::vec((
            0..METHODS.len(),
            "/(api/v1|apis/apps/v1|apis/[a-z.]{1,9}/v1|api|apis)?(/watch)?(/namespaces/[a-z%2Ff]{1,6})?(/(pods|secrets|nodes|deployments|[a-z%.]{1,9}))?(/[a-z0-9:%]{0,6}){0,3}",
            "(watch=1&|dryRun=All&|fieldSelector=metadata.name%3Dx&|limit=1&|fieldManager=m&|[a-z]{1,5}=[a-z]{0,5}&){0,3}",
            "application/(json|yaml|apply-patch\\+yaml|json-patch\\+json|vnd\\.kubernetes\\.protobuf)",
            "[ -~]{0,40}",
        ), 8)
    ) {
        let server = InMemoryServer::new();
        for (method, path, query, content_type, body) in requests {
            let target = format!("{path}?{query}");
            // An invalid URI never reaches a server.
            if format!("http://localhost{target}").parse::<http::Uri>().is_err() {
                continue;
            }
            let what = format!("{} {target}", METHODS[method]);
            let code = server.send(request(&METHODS[method], &target, &content_type, &body));
            prop_assert_eq!(code, 403, "{}", what);
            server.assert_guarded(&what);
        }
    }
}

#[test]
fn impersonation_requires_authorization() {
    let server = InMemoryServer::new();
    let mut asking = request(&Method::GET, "/api/v1/pods", "application/json", "");
    asking
        .headers_mut()
        .insert("impersonate-user", http::HeaderValue::from_static("root"));
    asking
        .headers_mut()
        .insert("impersonate-group", http::HeaderValue::from_static("system:masters"));
    assert_eq!(server.send(asking), 403);
    server.assert_guarded("impersonation");
}

/// A request that can be sent over REST or gRPC.
struct DualRequest<'a> {
    verb: &'a str,
    info: &'a ResourceInfo,
    namespace: &'a str,
    name: &'a str,
    subresource: &'a str,
}

impl DualRequest<'_> {
    fn over_rest(&self) -> http::Request<Full<Bytes>> {
        let (method, query) = match self.verb {
            "get" | "list" => (Method::GET, ""),
            "watch" => (Method::GET, "?watch=true"),
            "create" => (Method::POST, ""),
            "update" => (Method::PUT, ""),
            "patch" => (Method::PATCH, ""),
            _ => (Method::DELETE, ""),
        };
        let mut path = match self.info.group.as_ref() as &str {
            "" => format!("/api/{}", self.info.version),
            group => format!("/apis/{group}/{}", self.info.version),
        };
        if !self.namespace.is_empty() {
            path += &format!("/namespaces/{}", self.namespace);
        }
        for part in [&self.info.resource, self.name, self.subresource] {
            if !part.is_empty() {
                path += &format!("/{part}");
            }
        }
        request(&method, &(path + query), "application/merge-patch+json", "{}")
    }

    async fn over_grpc(&self, client: &mut ClusterClient<Channel>) -> tonic::Code {
        let resource = Some(Resource {
            group: self.info.group.to_string(),
            version: self.info.version.to_string(),
            resource: self.info.resource.to_string(),
        });
        let (namespace, name) = (self.namespace.to_owned(), self.name.to_owned());
        let subresource = self.subresource.to_owned();
        macro_rules! call {
            ($call:ident, $request:ident { $($field:ident $(: $value:expr)?),* }) => {{
                let request = $request { $($field $(: $value)?,)* ..Default::default() };
                client.$call(request).await.map(drop)
            }};
        }
        let outcome = match self.verb {
            "get" => call!(
                get,
                GetRequest {
                    resource,
                    namespace,
                    name,
                    subresource
                }
            ),
            "list" => call!(list, ListRequest { resource, namespace }),
            "watch" => call!(watch, WatchRequest { resource, namespace }),
            "create" => call!(
                create,
                CreateRequest {
                    resource,
                    namespace,
                    name,
                    subresource
                }
            ),
            "update" => call!(
                update,
                UpdateRequest {
                    resource,
                    namespace,
                    name,
                    subresource
                }
            ),
            "patch" => {
                let (kind, patch) = (2, Bytes::from_static(b"{}"));
                call!(
                    patch,
                    PatchRequest {
                        resource,
                        namespace,
                        name,
                        subresource,
                        r#type: kind,
                        patch
                    }
                )
            }
            "delete" => call!(
                delete,
                DeleteRequest {
                    resource,
                    namespace,
                    name
                }
            ),
            _ => call!(delete_collection, DeleteCollectionRequest { resource, namespace }),
        };
        outcome.err().map_or(tonic::Code::Ok, |status| status.code())
    }
}

#[test]
fn rest_and_grpc_serve_the_same_requests() {
    let server = InMemoryServer::with_authorizer(|_| Arc::new(AllowAll));
    let (mut rest, mut client) = (server.client(), ClusterClient::new(server.channel()));
    let (mut served, mut shapes) = (0, std::collections::HashSet::new());
    for kind in kinds() {
        let info = &*kind.info;
        let named: Vec<&str> = info.subresources.iter().map(|sub| sub.name).collect();
        // One resource of each sort is enough.
        if !shapes.insert((info.namespaced, info.verbs, named, kind.is_review())) {
            continue;
        }
        let own = info.subresources.iter().map(|sub| sub.name);
        let parts: Vec<&str> = own.chain(["", "none"]).collect();
        let whole = ["list", "watch", "deletecollection", "create"].map(|verb| (verb, "", ""));
        let of_one = ["get", "create", "update", "patch", "delete"].into_iter();
        let of_one = of_one.flat_map(|verb| parts.iter().map(move |part| (verb, "x", *part)));
        // In the gRPC API, delete has no subresource and create has no name.
        let of_one = of_one.filter(|(verb, _, part)| match *verb {
            "delete" => part.is_empty(),
            "create" => !part.is_empty(),
            _ => true,
        });
        for (verb, name, subresource) in whole.into_iter().chain(of_one) {
            // A Namespace's namespace is its own name.
            let own = (info.resource == "namespaces").then_some("x");
            for namespace in ["", "a"].into_iter().chain(own) {
                let request = DualRequest {
                    verb,
                    info,
                    namespace,
                    name,
                    subresource,
                };
                let what = format!("{verb} {}/{subresource} {name:?} in {namespace:?}", info.resource);
                let code = server.send_over(&mut rest, request.over_rest());
                let is_served = !matches!(code, 404 | 405);
                let grpc = server.runtime.block_on(request.over_grpc(&mut client));
                let is_called = !matches!(grpc, tonic::Code::NotFound | tonic::Code::Unimplemented);
                let streams = registry::served::is_stream(subresource);
                // Cluster-scoped resources can be listed in a namespace; the result is empty.
                let is_nowhere = verb == "list" && !info.namespaced && !namespace.is_empty() && info.allows(verb);
                let expected = (is_served && !streams) || is_nowhere;
                assert_eq!(is_called, expected, "{what}: {code} and {grpc}");
                served += usize::from(is_called);
            }
        }
    }
    assert!(served > 10 * shapes.len(), "{served} of all requests");
}

fn refused<T>(outcome: Result<tonic::Response<T>, tonic::Status>, what: &str) {
    let code = outcome.err().map(|status| status.code());
    assert_eq!(code, Some(tonic::Code::PermissionDenied), "{what}");
}

#[test]
fn every_call_over_grpc() {
    let server = InMemoryServer::new();
    let mut client = ClusterClient::new(server.channel());
    for kind in kinds() {
        let resource = Some(Resource {
            group: kind.info.group.to_string(),
            version: kind.info.version.to_string(),
            resource: kind.info.resource.to_string(),
        });
        let (namespace, name) = ("a".to_owned(), "x".to_owned());
        let subresources =
            std::iter::once(String::new()).chain(kind.info.subresources.iter().map(|s| s.name.to_string()));
        server.runtime.block_on(async {
            let what = format!("{}.{}", kind.info.resource, kind.info.group);
            for subresource in subresources {
                let get = GetRequest {
                    resource: resource.clone(),
                    namespace: namespace.clone(),
                    name: name.clone(),
                    subresource: subresource.clone(),
                    ..Default::default()
                };
                refused(client.get(get).await, &what);
                let create = CreateRequest {
                    resource: resource.clone(),
                    namespace: namespace.clone(),
                    name: name.clone(),
                    subresource: subresource.clone(),
                    ..Default::default()
                };
                refused(client.create(create).await, &what);
                let update = UpdateRequest {
                    resource: resource.clone(),
                    namespace: namespace.clone(),
                    name: name.clone(),
                    subresource: subresource.clone(),
                    ..Default::default()
                };
                refused(client.update(update).await, &what);
                let patch = PatchRequest {
                    resource: resource.clone(),
                    namespace: namespace.clone(),
                    name: name.clone(),
                    subresource,
                    r#type: 4,
                    ..Default::default()
                };
                refused(client.patch(patch).await, &what);
            }
            let list = ListRequest {
                resource: resource.clone(),
                ..Default::default()
            };
            refused(client.list(list).await, &what);
            let watch = WatchRequest {
                resource: resource.clone(),
                send_initial_events: true,
                ..Default::default()
            };
            refused(client.watch(watch).await, &what);
            let delete = DeleteRequest {
                resource: resource.clone(),
                namespace: namespace.clone(),
                name: name.clone(),
                ..Default::default()
            };
            refused(client.delete(delete).await, &what);
            let all = DeleteCollectionRequest {
                resource: resource.clone(),
                namespace: namespace.clone(),
                ..Default::default()
            };
            refused(client.delete_collection(all).await, &what);
            let statuses = UpdateStatusesRequest {
                resource: resource.clone(),
                objects: vec![Bytes::new(), Bytes::new()],
                ..Default::default()
            };
            let outcomes = client.update_statuses(statuses).await.unwrap().into_inner().outcomes;
            assert!(
                outcomes
                    .iter()
                    .all(|o| Error::decode(&o.status).unwrap().is_forbidden()),
                "{what}"
            );
        });
        server.assert_guarded(kind.info.resource.as_ref());
    }
    let bindings = vec![Binding {
        namespace: "a".into(),
        name: "p".into(),
        node: "n".into(),
        ..Default::default()
    }];
    let outcomes = server
        .runtime
        .block_on(client.bind(BindRequest { bindings }))
        .unwrap()
        .into_inner()
        .outcomes;
    assert!(Error::decode(&outcomes[0].status).unwrap().is_forbidden());
    server.assert_guarded("bind");
    let mut client = BackupClient::new(server.channel());
    refused(server.runtime.block_on(client.take(TakeRequest {})), "backup");
    server.assert_guarded("backup");
}
