//! Three replicated servers act as one API, also during rolling restarts.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use ::http::{Method, Request, StatusCode};
use bytes::Bytes;
use daemon::Shutdown;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use kube_apiserver::config::{Config, ServerSettings};
use mutual_tls::{ClientTls, TlsFiles};
use rcgen::KeyPair;
use serde_json::{Value, json};
use testing::{ReservedPort, Wait};

use crate::{MAPS, TestClient, TestPki, map};

/// Real servers with stores on disk, in this process.
struct ServerCluster {
    dir: tempfile::TempDir,
    serving: TlsFiles,
    admin: TlsFiles,
    ports: Vec<ReservedPort>,
    running: Vec<Option<(Shutdown, tokio::task::JoinHandle<anyhow::Result<()>>)>>,
}

impl ServerCluster {
    async fn start() -> Self {
        daemon::cli::init_log(&daemon::cli::LogOptions::default());
        let dir = tempfile::tempdir().unwrap();
        let pki = TestPki::new(dir.path(), "ca");
        let (serving, admin) = (
            pki.issue("kube-apiserver", "keelson:apiservers"),
            pki.issue("admin", "system:masters"),
        );
        std::fs::write(dir.path().join("sa.key"), KeyPair::generate().unwrap().serialize_pem()).unwrap();
        let mut members = Self {
            dir,
            serving,
            admin,
            ports: (0..3).map(|_| ReservedPort::reserve()).collect(),
            running: vec![None, None, None],
        };
        for index in 0..3 {
            members.run(index);
        }
        for index in 0..3 {
            members.ready(index).await;
        }
        members
    }

    fn run(&mut self, index: usize) {
        let members = self.ports.iter().enumerate();
        let members: Vec<String> = members
            .map(|(i, port)| format!("{}=m{i}@{}", i + 1, port.address()))
            .collect();
        let (shutdown, task) = self.serve(index, |settings| settings.raft_members = Some(members.join(",")));
        self.running[index] = Some((shutdown, task));
    }

    /// Starts a server on the port of this index, in a cluster that `change` names.
    fn serve(
        &self,
        index: usize,
        change: impl FnOnce(&mut ServerSettings),
    ) -> (Shutdown, tokio::task::JoinHandle<anyhow::Result<()>>) {
        let mut settings = ServerSettings {
            advertise_address: Some("127.0.0.1".parse().unwrap()),
            secure_port: Some(self.ports[index].number()),
            tls_cert_file: Some(self.serving.certificate.clone()),
            tls_private_key_file: Some(self.serving.key.clone()),
            client_ca_file: Some(self.serving.ca.clone()),
            service_account_signing_key_file: Some(self.dir.path().join("sa.key")),
            encryption: kube_apiserver::encryption::settings::EncryptionSettings {
                encryption_key_file: Some(self.dir.path().join(format!("encryption-{index}.key"))),
                ..Default::default()
            },
            event_ttl: Some("2s".into()),
            data_dir: Some(self.dir.path().join(format!("data-{index}"))),
            raft_id: Some(index as u64 + 1),
            raft_name: Some(format!("m{index}")),
            ..ServerSettings::default()
        };
        change(&mut settings);
        let config = Config::from_settings(settings).unwrap();
        let listener = std::net::TcpListener::bind(self.ports[index].address()).unwrap();
        let shutdown = Shutdown::new();
        let task = tokio::spawn(kube_apiserver::run(config, listener, shutdown.clone()));
        (shutdown, task)
    }

    /// Waits until a server reports ready.
    async fn ready(&self, index: usize) {
        let client = self.client(index);
        // Three servers run in one process, on a host that may be busy.
        let wait = Wait::at_most(Duration::from_secs(180)).every(Duration::from_millis(20));
        while client.get("/readyz").await.0 != StatusCode::OK {
            wait.pause(&format!("server {index} does not become ready")).await;
        }
    }

    async fn stop(&mut self, index: usize) {
        let (shutdown, task) = self.running[index].take().unwrap();
        shutdown.request();
        task.await.unwrap().unwrap();
    }

    async fn end(mut self) {
        let running: Vec<_> = self.running.iter_mut().filter_map(Option::take).collect();
        running.iter().for_each(|(shutdown, _)| shutdown.request());
        for (_, task) in running {
            task.await.unwrap().unwrap();
        }
    }

    fn client_config(&self, servers: [usize; 2]) -> client::Config {
        client::Config {
            servers: servers
                .map(|index| format!("localhost:{}", self.ports[index].number()))
                .into(),
            tls: ClientTls::load(self.admin.clone()).unwrap(),
            user_agent: "test".into(),
        }
    }

    fn client(&self, index: usize) -> TestClient {
        TestClient {
            files: self.admin.clone(),
            port: self.ports[index].number(),
        }
    }
}

enum HttpSender {
    One(http1::SendRequest<Full<Bytes>>),
    Two(http2::SendRequest<Full<Bytes>>),
}

impl HttpSender {
    fn is_closed(&self) -> bool {
        match self {
            HttpSender::One(sender) => sender.is_closed(),
            HttpSender::Two(sender) => sender.is_closed(),
        }
    }
}

/// A client with persistent connections that retries once on another server.
struct FailoverClient {
    tls: Arc<rustls::ClientConfig>,
    http2: bool,
    ports: Vec<u16>,
    senders: Vec<Option<HttpSender>>,
    /// Index of the server to call.
    at: usize,
    retried: usize,
    slowest: Duration,
}

impl FailoverClient {
    fn new(members: &ServerCluster, at: usize, http2: bool) -> Self {
        let tls = ClientTls::load(members.admin.clone()).unwrap();
        Self {
            tls: tls.config(&[if http2 { "h2" } else { "http/1.1" }]).unwrap(),
            http2,
            ports: members.ports.iter().map(ReservedPort::number).collect(),
            senders: vec![None, None, None],
            at,
            retried: 0,
            slowest: Duration::ZERO,
        }
    }

    async fn connect(&self) -> Result<HttpSender, String> {
        let tcp = tokio::net::TcpStream::connect(("127.0.0.1", self.ports[self.at])).await;
        let tcp = tcp.map_err(|e| format!("connect: {e}"))?;
        tcp.set_nodelay(true).unwrap();
        let name = rustls_pki_types::ServerName::try_from("localhost").unwrap();
        let tls = tokio_rustls::TlsConnector::from(self.tls.clone());
        let stream = tls.connect(name, tcp).await;
        let stream = TokioIo::new(stream.map_err(|e| format!("handshake: {e}"))?);
        if self.http2 {
            let handshake = http2::handshake(TokioExecutor::new(), stream).await;
            let (sender, connection) = handshake.map_err(|e| e.to_string())?;
            tokio::spawn(connection);
            return Ok(HttpSender::Two(sender));
        }
        let (sender, connection) = http1::handshake(stream).await.map_err(|e| e.to_string())?;
        tokio::spawn(connection);
        Ok(HttpSender::One(sender))
    }

    async fn ask(&mut self, method: &Method, path: &str, body: &Bytes) -> Result<(StatusCode, Value), String> {
        let mut sender = match self.senders[self.at].take() {
            Some(sender) if !sender.is_closed() => sender,
            _ => self.connect().await?,
        };
        let uri = format!("https://localhost:{}{path}", self.ports[self.at]);
        let request = Request::builder()
            .method(method)
            .uri(if self.http2 { &uri } else { path })
            .header("host", "localhost")
            .header("content-type", "application/json");
        let request = request.body(Full::new(body.clone())).unwrap();
        let response = match &mut sender {
            HttpSender::One(sender) => sender.send_request(request).await,
            HttpSender::Two(sender) => sender.send_request(request).await,
        };
        let response = response.map_err(|e| format!("{e:?}"))?;
        let (status, closes) = (response.status(), response.headers().contains_key("connection"));
        let bytes = response
            .into_body()
            .collect()
            .await
            .map_err(|e| e.to_string())?
            .to_bytes();
        if status.is_server_error() {
            return Err(format!("{status}: {}", String::from_utf8_lossy(&bytes)));
        }
        if !closes {
            self.senders[self.at] = Some(sender);
        }
        Ok((status, serde_json::from_slice(&bytes).unwrap_or(Value::Null)))
    }

    /// The response of the first server tried, or else of the second.
    async fn call(&mut self, method: Method, path: &str, body: Value) -> Result<(StatusCode, Value), String> {
        let body = Bytes::from(if body.is_null() {
            String::new()
        } else {
            body.to_string()
        });
        let start = Instant::now();
        let mut response = self.ask(&method, path, &body).await;
        if let Err(first) = &response {
            let first = first.clone();
            self.retried += 1;
            self.at = (self.at + 1) % self.ports.len();
            response = self.ask(&method, path, &body).await;
            response = response.map_err(|second| format!("{method} {path}: {first}, then {second}"));
        }
        self.slowest = self.slowest.max(start.elapsed());
        response
    }

    /// Writes, reads and deletes objects, each step on the next server, until `done`. Returns the request count and the
    /// failures.
    async fn work(mut self, name: usize, done: Arc<AtomicBool>) -> (Self, usize, Vec<String>) {
        let (mut count, mut wrong) = (0, Vec::new());
        while !done.load(Ordering::Relaxed) {
            let one = format!("w{name}-{count}");
            let path = format!("{MAPS}/{one}");
            let mut changed = map(&one);
            changed["data"]["a"] = "2".into();
            for (method, path, body, code, data) in [
                (Method::POST, MAPS, map(&one), StatusCode::CREATED, "1"),
                (Method::GET, &path, Value::Null, StatusCode::OK, "1"),
                (Method::PUT, &path, changed, StatusCode::OK, "2"),
                (Method::GET, &path, Value::Null, StatusCode::OK, "2"),
                (Method::DELETE, &path, Value::Null, StatusCode::OK, ""),
            ] {
                count += 1;
                self.at = (self.at + 1) % self.ports.len();
                match self.call(method.clone(), path, body).await {
                    Ok((found, object)) if found == code && object["data"]["a"].as_str().unwrap_or("") == data => {}
                    Ok((found, object)) => wrong.push(format!("{method} {path}: {found} {object}")),
                    Err(why) => wrong.push(why),
                }
            }
        }
        (self, count, wrong)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rolling_restart_is_invisible_with_one_retry() {
    let mut members = ServerCluster::start().await;
    let done = Arc::new(AtomicBool::new(false));
    let workers: Vec<_> = (0..6)
        .map(|name| tokio::spawn(FailoverClient::new(&members, name % 3, name % 2 == 0).work(name, done.clone())))
        .collect();
    for index in 0..3 {
        let start = Instant::now();
        members.stop(index).await;
        let stopped = start.elapsed();
        members.run(index);
        members.ready(index).await;
        tracing::info!("stopped in {stopped:?}, back after {:?}", start.elapsed());
    }
    done.store(true, Ordering::Relaxed);
    let mut all = Vec::new();
    for worker in workers {
        let (client, count, wrong) = worker.await.unwrap();
        tracing::info!(
            "{count} requests, {} tried again, the slowest took {:?}",
            client.retried,
            client.slowest
        );
        assert!(count > 0);
        all.extend(wrong);
    }
    assert!(
        all.is_empty(),
        "{} failures: {:#?}",
        all.len(),
        &all[..all.len().min(10)]
    );
    members.end().await;
}

/// The events of a watch up to one for the object `last`: type, name and revision.
async fn events(client: &TestClient, from: &str, last: &str) -> Vec<(String, String, String)> {
    let path = format!("{MAPS}?watch=true&resourceVersion={from}&timeoutSeconds=30");
    let mut body = client.send(Method::GET, &path, "", Value::Null).await.into_body();
    let (mut text, mut events) = (Vec::new(), Vec::new());
    while let Some(frame) = body.frame().await {
        text.extend_from_slice(&frame.unwrap().into_data().unwrap_or_default());
        while let Some(end) = text.iter().position(|b| *b == b'\n') {
            let line: Vec<u8> = text.drain(..=end).collect();
            let event: Value = serde_json::from_slice(&line).unwrap();
            let metadata = &event["object"]["metadata"];
            let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
            events.push((
                text(&event["type"]),
                text(&metadata["name"]),
                text(&metadata["resourceVersion"]),
            ));
            if metadata["name"] == last {
                return events;
            }
        }
    }
    panic!("the watch ended before {last}: {events:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn three_servers_serve_one_consistent_api() {
    let members = ServerCluster::start().await;
    let clients: Vec<Arc<TestClient>> = (0..3).map(|index| Arc::new(members.client(index))).collect();
    let (_, before) = clients[0].get(MAPS).await;
    let before = before["metadata"]["resourceVersion"].as_str().unwrap().to_owned();

    // Read-after-write holds across servers without a resourceVersion.
    for round in 0..9 {
        let name = format!("r{round}");
        let (code, created) = clients[round % 3].create(MAPS, map(&name)).await;
        assert_eq!(code, StatusCode::CREATED, "{created}");
        for client in &clients {
            assert_eq!(
                client.get(&format!("{MAPS}/{name}")).await,
                (StatusCode::OK, created.clone())
            );
            let (_, list) = client.get(MAPS).await;
            assert_eq!(list["items"].as_array().map(Vec::len), Some(round + 1));
        }
    }

    // One of several concurrent updates wins.
    let (_, mut object) = clients[0].get(&format!("{MAPS}/r0")).await;
    for round in 0..5 {
        let changes = (0..6).map(|i| {
            let (client, mut new) = (clients[i % 3].clone(), object.clone());
            new["data"]["a"] = format!("{round}-{i}").into();
            tokio::spawn(async move {
                client
                    .call(Method::PUT, &format!("{MAPS}/r0"), "application/json", new)
                    .await
            })
        });
        let mut won = Vec::new();
        for change in changes.collect::<Vec<_>>() {
            match change.await.unwrap() {
                (StatusCode::OK, new) => won.push(new),
                (code, status) => assert_eq!(code, StatusCode::CONFLICT, "{status}"),
            }
        }
        assert_eq!(won.len(), 1);
        object = won.remove(0);
    }

    // Every watcher sees the same events in the same order, from any server and after any of them.
    clients[1].create(MAPS, map("last")).await;
    let first = events(&clients[0], &before, "last").await;
    assert_eq!(first.len(), 9 + 5 + 1);
    for client in &clients {
        assert_eq!(events(client, &before, "last").await, first);
        let middle = &first[6];
        assert_eq!(events(client, &middle.2, "last").await, first[7..]);
    }
    allocations(&clients).await;
    definitions(&clients).await;
    expiry(&clients).await;
    members.end().await;
}

/// Node ports and cluster IPs are unique across servers.
async fn allocations(clients: &[Arc<TestClient>]) {
    const SERVICES: &str = "/api/v1/namespaces/default/services";
    let creations = (0..30).map(|i| {
        let client = clients[i % 3].clone();
        let port = if i < 9 {
            json!({"port": 80, "nodePort": 30500})
        } else {
            json!({"port": 80})
        };
        let service = json!({"metadata": {"name": format!("s{i}")}, "spec": {"type": "NodePort", "ports": [port]}});
        tokio::spawn(async move { client.create(SERVICES, service).await })
    });
    let (mut addresses, mut ports) = (BTreeSet::new(), BTreeSet::new());
    for creation in creations.collect::<Vec<_>>() {
        match creation.await.unwrap() {
            (StatusCode::CREATED, service) => {
                assert!(addresses.insert(service["spec"]["clusterIP"].to_string()), "{service}");
                assert!(
                    ports.insert(service["spec"]["ports"][0]["nodePort"].to_string()),
                    "{service}"
                );
            }
            (code, status) => {
                assert_eq!(code, StatusCode::UNPROCESSABLE_ENTITY, "{status}");
                let message = status["message"].as_str().unwrap_or_default();
                assert!(message.ends_with("provided port is already allocated"), "{message}");
            }
        }
    }
    assert!(ports.contains("30500"));
    assert_eq!(ports.len(), 21 + 1);
}

/// Events expire on all servers.
async fn expiry(clients: &[Arc<TestClient>]) {
    const EVENTS: &str = "/api/v1/namespaces/default/events";
    let event = json!({"metadata": {"name": "e"}, "involvedObject": {"kind": "Pod", "namespace": "default", "name": "p"}, "reason": "Tested", "type": "Normal"});
    let (code, created) = clients[0].create(EVENTS, event).await;
    assert_eq!(code, StatusCode::CREATED, "{created}");
    let start = Instant::now();
    let wait = Wait::at_most(Duration::from_secs(30)).every(Duration::from_millis(50));
    for client in clients {
        while client.get(&format!("{EVENTS}/e")).await.0 != StatusCode::NOT_FOUND {
            wait.pause("it stays").await;
        }
        assert!(start.elapsed() > Duration::from_secs(1), "it went too early");
    }
}

/// A custom resource is served everywhere soon after its CRD is created.
async fn definitions(clients: &[Arc<TestClient>]) {
    let definition = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": "foos.a.example"},
        "spec": {"group": "a.example", "scope": "Namespaced", "names": {"plural": "foos", "kind": "Foo"}, "versions": [
            {"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}}]}});
    let path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    let (code, created) = clients[2].create(path, definition).await;
    assert_eq!(code, StatusCode::CREATED, "{created}");
    let wait = Wait::at_most(Duration::from_secs(10)).every(Duration::from_millis(5));
    for client in clients {
        while client.get("/apis/a.example/v1/namespaces/default/foos").await.0 != StatusCode::OK {
            wait.pause("not served").await;
        }
    }
    for (index, client) in clients.iter().enumerate() {
        let object = json!({"apiVersion": "a.example/v1", "kind": "Foo", "metadata": {"name": format!("f{index}")}});
        let created = client
            .create("/apis/a.example/v1/namespaces/default/foos", object)
            .await;
        assert_eq!(created.0, StatusCode::CREATED, "{}", created.1);
    }
}

/// Keelson's client fails over from a server that cannot serve.
#[tokio::test(flavor = "multi_thread")]
async fn client_fails_over_from_unready_server() {
    let mut members = ServerCluster::start().await;
    // It waits for a nonexistent cluster while still accepting requests.
    members.ports.push(ReservedPort::reserve());
    let nowhere = ReservedPort::reserve();
    let join = nowhere.address().to_string();
    let (shutdown, waiting) = members.serve(3, |settings| settings.raft_join = Some(join));
    let answered = members.client(3);
    while answered.get("/api/v1/nodes").await.0 != StatusCode::SERVICE_UNAVAILABLE {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let client = client::Client::new(members.client_config([3, 0])).unwrap();
    let namespaces = client.api::<::api::core::v1::Namespace>();
    let refused = namespaces.get("", "default").await.unwrap_err();
    assert_eq!(refused.to_string(), "the server is starting");
    let mut found = Err(refused);
    for _ in 0..100 {
        found = namespaces.get("", "default").await;
        if found.is_ok() {
            break;
        }
    }
    assert_eq!(found.unwrap().metadata.name.as_deref(), Some("default"));
    shutdown.request();
    waiting.await.unwrap().unwrap();
    members.end().await;
}

/// A server without quorum answers pings, and refuses a call only after this caller has given up.
#[tokio::test(flavor = "multi_thread")]
async fn client_with_short_timeouts_fails_over_from_server_without_quorum() {
    let mut members = ServerCluster::start().await;
    // A cluster of its own stands in for the other side of a partition.
    members.ports.push(ReservedPort::reserve());
    members.running.push(Some(members.serve(3, |_| {})));
    members.ready(3).await;
    members.stop(1).await;
    members.stop(2).await;

    let client = client::Client::with_fast_failover(members.client_config([0, 3])).unwrap();
    let namespaces = client.api::<::api::core::v1::Namespace>();
    let params = client::ListParams::default();
    let mut failures = 0;
    while !matches!(
        tokio::time::timeout(Duration::from_secs(1), namespaces.list(&params)).await,
        Ok(Ok(_))
    ) {
        failures += 1;
        assert!(failures < 60, "the client stays with the server that has no quorum");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert!(failures > 0, "the server without quorum answered");
    members.end().await;
}
