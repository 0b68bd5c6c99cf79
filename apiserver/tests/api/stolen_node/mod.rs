//! What root on the worker `own`, or the holder of a join token, can do with the API. `requests.txt` and `writes.txt`
//! are the checked-in answers, and `docs/security/model.md` must agree with them. `KEELSON_REGENERATE=1` rewrites both.

mod requests;
mod writes;

use std::path::Path;

use ::http::{Method, Request, Response, StatusCode};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use serde_json::{Value, json};

use super::gateways::{GATEWAY_CLASS, eventually};
use super::http::connect;
use super::workers::{GATEWAY, PROXY};
use crate::{TestApiServer, TestClient, TestPki};

const CREDENTIALS: [&str; 5] = ["kubelet", "kube-proxy", "gateway", "agent", "join token"];

/// A connection with one of the `CREDENTIALS`.
struct Caller {
    connection: SendRequest<Full<Bytes>>,
    has_token: bool,
}

impl Caller {
    async fn connect(server: &TestApiServer, credential: &str) -> Self {
        let subject = match credential {
            "kubelet" => Some(("system:node:own", "system:nodes")),
            "kube-proxy" => Some(PROXY),
            "gateway" => Some(GATEWAY),
            "agent" => Some(("system:keelson-agent:own", "keelson:agents")),
            _ => None,
        };
        let files = subject.map(|(user, group)| TestPki::load(server.dir.path()).issue(user, group).certificate);
        Self {
            connection: connect(server, files.as_deref()).await,
            has_token: subject.is_none(),
        }
    }

    async fn send(&mut self, method: Method, path: &str, body: &Value) -> Response<Incoming> {
        let content_type = if method == Method::PATCH {
            "application/merge-patch+json"
        } else {
            "application/json"
        };
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header("host", "localhost")
            .header("content-type", content_type);
        if self.has_token {
            request = request.header("authorization", "Bearer abcdef.0123456789abcdef");
        }
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        self.connection.ready().await.unwrap();
        let response = self
            .connection
            .send_request(request.body(body.into()).unwrap())
            .await
            .unwrap();
        assert_ne!(response.status(), StatusCode::UNAUTHORIZED, "{path}");
        response
    }

    async fn call(&mut self, method: Method, path: &str, body: &Value) -> (StatusCode, Value) {
        let response = self.send(method, path, body).await;
        let code = response.status();
        let bytes = response.into_body().collect().await.unwrap().to_bytes();
        (code, serde_json::from_slice(&bytes).unwrap_or_default())
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn texts(list: &Value) -> impl Iterator<Item = &str> {
    items(list).filter_map(Value::as_str)
}

/// The entries of `objects.yaml` for one of the two nodes.
fn objects_of(node: &str) -> Vec<Value> {
    let text = include_str!("objects.yaml").replace("NODE", node);
    items(&api::codec::parse_yaml(text.as_bytes()).unwrap())
        .cloned()
        .collect()
}

async fn populate(admin: &TestClient) {
    eventually(admin, GATEWAY_CLASS).await;
    for definition in keelson_api::definitions() {
        let plural = definition["spec"]["names"]["plural"].as_str().unwrap();
        eventually(admin, &format!("/apis/keelson.dev/v1/{plural}")).await;
    }
    let token = json!({"path": "/api/v1/namespaces/kube-system/secrets", "object": {
        "metadata": {"name": "bootstrap-token-abcdef"}, "type": "bootstrap.kubernetes.io/token",
        "stringData": {"token-id": "abcdef", "token-secret": "0123456789abcdef",
            "usage-bootstrap-authentication": "true", "auth-extra-groups": "system:bootstrappers:keelson"}}});
    for entry in [vec![token], objects_of("own"), objects_of("other")].concat() {
        let (code, response) = admin
            .create(entry["path"].as_str().unwrap(), entry["object"].clone())
            .await;
        assert_eq!(code, StatusCode::CREATED, "{entry}: {response}");
    }
}

fn assert_matches_file(name: &str, actual: &[String]) {
    let path = Path::new("tests/api/stolen_node").join(name);
    let text = std::fs::read_to_string(&path).unwrap();
    let (header, expected): (Vec<_>, Vec<_>) = text.lines().map(str::to_owned).partition(|line| line.starts_with('#'));
    if std::env::var_os("KEELSON_REGENERATE").is_some() {
        std::fs::write(path, [&header, actual].concat().join("\n") + "\n").unwrap();
        return;
    }
    let added: Vec<_> = actual.iter().filter(|line| !expected.contains(line)).collect();
    let removed: Vec<_> = expected.iter().filter(|line| !actual.contains(line)).collect();
    assert!(
        added.is_empty() && removed.is_empty(),
        "{name}: added {added:#?}, removed {removed:#?}. If intended, update docs/security/model.md and set KEELSON_REGENERATE=1"
    );
}

// One thread, because thousands of handovers between threads take minutes on a busy host.
#[tokio::test]
async fn stolen_credentials_can_do_only_what_the_tables_list() {
    let (server, admin) = TestApiServer::start_with(|_, settings| {
        settings.authentication.enable_bootstrap_token_auth = Some(true);
    })
    .await;
    populate(&admin).await;
    assert_matches_file("requests.txt", &requests::table(&server, &admin).await);
    assert_matches_file("writes.txt", &writes::table(&server, &admin).await);
    server.stop().await;
}
