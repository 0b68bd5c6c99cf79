//! Removed nodes, deleted ServiceAccounts and certificates of a replaced CA lose their access and their open streams.

use std::time::Duration;

use daemon::Shutdown;
use egress::tls::{ClientIdentity, TrustRoots, config};
use futures_util::future::join_all;
use http::{Method, StatusCode};
use proto::cluster::{GetRequest, ListRequest, WatchRequest};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use super::authz::eventually;
use super::kubelet::{kubelet, running_pod};
use super::proxies::{backend, own_address};
use crate::{MAPS, TestApiServer, TestClient, TestPki, map, resource};

const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
const POD: &str = "/api/v1/namespaces/default/pods/p";
const BLOCKS: &str = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicybindings";
const WEBSOCKET: &str = "connection: upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\n\
    sec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n";
/// Only reached if a test fails.
const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone, Copy)]
enum Login<'a> {
    Token(&'a str),
    Certificate(&'a TestClient),
}

/// An HTTP/1 connection after the head of its response. It stays open if the response ends normally.
struct Exchange {
    request: String,
    code: u16,
    connection: BufReader<tokio_rustls::client::TlsStream<TcpStream>>,
}

impl Exchange {
    async fn open(server: &TestApiServer, login: Login<'_>, path: &str, headers: &str) -> Self {
        Self::send(server, login, &format!("GET {path}"), headers, "").await
    }

    async fn send(server: &TestApiServer, login: Login<'_>, request: &str, headers: &str, body: &str) -> Self {
        let (identity, authorization) = match login {
            Login::Token(token) => (None, format!("authorization: Bearer {token}\r\n")),
            Login::Certificate(client) => {
                let identity = ClientIdentity::from_files(&client.files.certificate, &client.files.key);
                (Some(identity.unwrap()), String::new())
            }
        };
        let roots = TrustRoots::Bundle(std::fs::read(server.dir.path().join("ca.crt")).unwrap());
        let connector = tokio_rustls::TlsConnector::from(config(&roots, identity).unwrap());
        let tcp = TcpStream::connect(("127.0.0.1", server.port)).await.unwrap();
        let tls = connector.connect("localhost".try_into().unwrap(), tcp).await.unwrap();
        let mut connection = BufReader::new(tls);
        let text = format!("{request} HTTP/1.1\r\nhost: localhost\r\n{authorization}{headers}\r\n{body}");
        connection.write_all(text.as_bytes()).await.unwrap();
        let mut line = String::new();
        connection.read_line(&mut line).await.unwrap();
        Self {
            request: format!("{request} {headers:?}"),
            code: line.split(' ').nth(1).unwrap().parse().unwrap(),
            connection,
        }
    }

    /// The first line that contains the text.
    async fn line_with(&mut self, text: &str) -> String {
        loop {
            let mut line = String::new();
            let read = tokio::time::timeout(TIMEOUT, self.connection.read_line(&mut line)).await;
            assert_ne!(read.unwrap().unwrap(), 0, "{}: ended before {text}", self.request);
            if line.contains(text) {
                return line;
            }
        }
    }
}

async fn assert_all_end(streams: Vec<Exchange>) {
    let still_open = join_all(streams.into_iter().map(async |mut stream| {
        assert!(matches!(stream.code, 101 | 200), "{}: {}", stream.request, stream.code);
        let mut rest = Vec::new();
        let read = tokio::time::timeout(TIMEOUT, stream.connection.read_to_end(&mut rest)).await;
        read.is_err().then_some(stream.request)
    }));
    let still_open: Vec<String> = still_open.await.into_iter().flatten().collect();
    assert!(still_open.is_empty(), "{still_open:#?}");
}

async fn create(admin: &TestClient, collection: &str, object: Value) -> Value {
    let (code, created) = admin.create(collection, object).await;
    assert_eq!(code, StatusCode::CREATED, "{created}");
    created
}

async fn delete(admin: &TestClient, path: &str) {
    let (code, status) = admin.call(Method::DELETE, path, "", Value::Null).await;
    assert_eq!(code, StatusCode::OK, "{status}");
}

/// Creates a ServiceAccount and returns a token.
async fn add_account(admin: &TestClient, name: &str) -> String {
    create(admin, ACCOUNTS, json!({"metadata": {"name": name}})).await;
    token(admin, name, json!({})).await
}

async fn token(admin: &TestClient, name: &str, spec: Value) -> String {
    let issued = create(admin, &format!("{ACCOUNTS}/{name}/token"), json!({"spec": spec})).await;
    issued["status"]["token"].as_str().unwrap().to_owned()
}

async fn allow_everything_to_accounts(server: &TestApiServer, admin: &TestClient, token: &str) {
    let binding = json!({"metadata": {"name": "all"}, "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"kind": "Group", "name": "system:serviceaccounts"}]});
    create(admin, "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", binding).await;
    let is_allowed = async || Exchange::open(server, Login::Token(token), MAPS, "").await.code == 200;
    eventually("the role takes effect", is_allowed).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_node_is_refused_until_it_joins_again() {
    let (server, admin) = TestApiServer::start().await;
    let shutdown = Shutdown::new();
    running_pod(&admin, kubelet(&server, &shutdown)).await;
    let [removed, other] = ["system:node:n", "system:node:other"].map(|user| {
        TestPki::load(server.dir.path()).issue(user, "system:nodes");
        server.client(user)
    });
    let bound = json!({"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": "p"}});
    let pod_token = token(&admin, "default", bound).await;
    allow_everything_to_accounts(&server, &admin, &pod_token).await;
    let logins = [Login::Certificate(&removed), Login::Token(&pod_token)];
    let services = "/api/v1/services?watch=true";
    let streams = join_all(logins.map(|login| Exchange::open(&server, login, services, ""))).await;
    let mut unaffected = Exchange::open(&server, Login::Certificate(&other), services, "").await;
    let mut grpc = removed.grpc();
    let watch = WatchRequest {
        resource: Some(resource("services")),
        ..WatchRequest::default()
    };
    let mut events = grpc.watch(watch).await.unwrap().into_inner();

    // Deleting the Node alone is no removal.
    let node = json!({"metadata": {"name": "n"}});
    delete(&admin, "/api/v1/nodes/n").await;
    create(&removed, "/api/v1/nodes", node.clone()).await;

    let name = "keelson-removed-n";
    let block = json!({"metadata": {"name": name}, "spec": {"policyName": name, "validationActions": ["Deny"]}});
    create(&admin, BLOCKS, block).await;
    delete(&admin, "/api/v1/nodes/n").await;
    for (method, path) in [
        (Method::GET, "/api/v1/services"),
        (
            Method::GET,
            "/api/v1/namespaces/kube-system/secrets/keelson-volume-backup-n",
        ),
        (Method::GET, "/console-api/problems?check=nodes"),
        (Method::POST, "/apis/certificates.k8s.io/v1/certificatesigningrequests"),
    ] {
        let (code, status) = removed.call(method, path, "application/json", Value::Null).await;
        let message = status["message"].as_str().unwrap_or_default();
        assert!(code == 403 && message.starts_with("n was removed"), "{path}: {status}");
    }
    let get = GetRequest {
        resource: Some(resource("services")),
        namespace: "default".into(),
        name: "kubernetes".into(),
        ..GetRequest::default()
    };
    let refusal = grpc.get(get.clone()).await.unwrap_err();
    assert_eq!(refusal.code(), tonic::Code::PermissionDenied, "{refusal}");
    // It must learn that its pods are deleted.
    for (name, fields, is_allowed) in [
        ("pods", "spec.nodeName=n", true),
        ("pods", "spec.nodeName=other", false),
        ("pods", "", false),
        ("services", "", false),
    ] {
        let list = ListRequest {
            resource: Some(resource(name)),
            field_selector: fields.into(),
            ..ListRequest::default()
        };
        let watch = WatchRequest {
            resource: Some(resource(name)),
            field_selector: fields.into(),
            ..WatchRequest::default()
        };
        assert_eq!(grpc.list(list).await.is_ok(), is_allowed, "{name} {fields}");
        assert_eq!(grpc.watch(watch).await.is_ok(), is_allowed, "{name} {fields}");
    }
    assert_eq!(Exchange::open(&server, logins[1], MAPS, "").await.code, 403);
    assert_all_end(streams).await;
    let end = async { while let Ok(Some(_)) = events.message().await {} };
    tokio::time::timeout(TIMEOUT, end).await.expect("the gRPC watch ends");
    let service = json!({"metadata": {"name": "later"}, "spec": {"ports": [{"port": 80}]}});
    create(&admin, "/api/v1/namespaces/default/services", service).await;
    unaffected.line_with("later").await;

    delete(&admin, &format!("{BLOCKS}/{name}")).await;
    create(&removed, "/api/v1/nodes", node).await;
    grpc.get(get).await.unwrap();
    shutdown.request();
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_of_a_deleted_account_end_on_every_server() {
    let servers = TestApiServer::replicas(|_| {}).await;
    let (server, admin) = &servers[2];
    let shutdown = Shutdown::new();
    running_pod(admin, kubelet(server, &shutdown)).await;
    let ip = own_address().expect("this test needs a host with a default route, because the proxy refuses loopback");
    let port = backend(ip).await.port();
    let status = json!({"status": {"podIP": ip.to_string(), "podIPs": [{"ip": ip.to_string()}]}});
    let merge = "application/merge-patch+json";
    admin.call(Method::PATCH, &format!("{POD}/status"), merge, status).await;
    let jane = add_account(admin, "jane").await;
    let bob = add_account(admin, "bob").await;
    allow_everything_to_accounts(server, admin, &jane).await;

    let watch = format!("{MAPS}?watch=true");
    let spdy = "connection: upgrade\r\nupgrade: SPDY/3.1\r\nx-stream-protocol-version: portforward.k8s.io\r\n";
    let mut streams = Vec::new();
    for (path, headers) in [
        (watch.clone(), ""),
        (watch.clone(), WEBSOCKET),
        (watch.clone(), "impersonate-user: system:serviceaccount:default:bob\r\n"),
        (format!("{POD}/log?follow=true"), ""),
        (format!("{POD}/log?follow=true"), WEBSOCKET),
        (format!("{POD}/exec?command=cat&stdin=true&stdout=true"), WEBSOCKET),
        (format!("{POD}/attach?stdin=true&stdout=true&tty=true"), WEBSOCKET),
        (format!("{POD}/portforward?ports=80"), WEBSOCKET),
        (format!("{POD}/portforward"), spdy),
        (
            format!("{POD}:{port}/proxy/"),
            "connection: upgrade\r\nupgrade: echo\r\n",
        ),
    ] {
        streams.push(Exchange::open(server, Login::Token(&jane), &path, headers).await);
    }
    let mut unaffected = Exchange::open(server, Login::Token(&bob), &watch, "").await;

    // Through another server, and the name is used again at once.
    delete(&servers[0].1, &format!("{ACCOUNTS}/jane")).await;
    add_account(&servers[0].1, "jane").await;
    assert_all_end(streams).await;
    create(admin, MAPS, map("later")).await;
    unaffected.line_with("later").await;
    shutdown.request();
    join_all(servers.into_iter().map(|(server, _)| server.stop())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_end_when_their_ca_is_no_longer_trusted() {
    let (server, admin) = TestApiServer::start().await;
    let directory = server.dir.path();
    let kept = std::fs::read_to_string(directory.join("ca.crt")).unwrap();
    let old_pki = TestPki::new(directory, "old");
    old_pki.issue("stolen", "system:masters");
    old_pki.issue("system:node:n", "system:nodes");
    let old = std::fs::read_to_string(directory.join("old.crt")).unwrap();
    let trust = |bundle: &str| {
        std::fs::write(directory.join("next.crt"), bundle).unwrap();
        std::fs::rename(directory.join("next.crt"), directory.join("ca.crt")).unwrap();
    };
    trust(&format!("{kept}{old}"));
    let stolen = server.client("stolen");
    eventually("both CAs are trusted", async || stolen.get(MAPS).await.0 == 200).await;
    let watch = format!("{MAPS}?watch=true");
    let mut unaffected = Exchange::open(&server, Login::Certificate(&admin), &watch, "").await;
    let stream = Exchange::open(&server, Login::Certificate(&stolen), &watch, "").await;
    let name = "keelson-removed-n";
    let block = json!({"metadata": {"name": name}, "spec": {"policyName": name, "validationActions": ["Deny"]}});
    create(&admin, BLOCKS, block).await;
    let own_pods = WatchRequest {
        resource: Some(resource("pods")),
        field_selector: "spec.nodeName=n".into(),
        ..WatchRequest::default()
    };
    let mut removed = server.client("system:node:n").grpc();
    let mut events = removed.watch(own_pods).await.unwrap().into_inner();

    trust(&kept);
    assert_all_end(vec![stream]).await;
    let end = async { while let Ok(Some(_)) = events.message().await {} };
    let ended = tokio::time::timeout(TIMEOUT, end).await;
    ended.expect("the removed node's watch ends");
    create(&admin, MAPS, map("later")).await;
    unaffected.line_with("later").await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn page_url_needs_the_permission_and_ends_with_its_account() {
    let (server, admin) = TestApiServer::start().await;
    let kim = add_account(&admin, "kim").await;
    let request = format!("POST /console/pages?target={POD}/proxy");
    let headers = "content-type: application/json\r\ncontent-length: 2\r\nconnection: close\r\n";
    let issue = async || Exchange::send(&server, Login::Token(&kim), &request, headers, "{}").await;
    assert_eq!(issue().await.code, 403);
    allow_everything_to_accounts(&server, &admin, &kim).await;
    let ticket: Value = serde_json::from_str(&issue().await.line_with("/console/page/").await).unwrap();
    let page = ticket["path"].as_str().unwrap();
    // The request is allowed, but there is no such pod.
    assert_eq!(admin.get(page).await.0, StatusCode::NOT_FOUND);

    delete(&admin, &format!("{ACCOUNTS}/kim")).await;
    add_account(&admin, "kim").await;
    assert_eq!(admin.get(page).await.0, StatusCode::UNAUTHORIZED);
    server.stop().await;
}
