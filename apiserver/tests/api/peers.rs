//! The external token signer and the trace collector, played by a Go program that uses their official API definitions.

use std::process::Stdio;

use ::http::{Method, StatusCode};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

use crate::{TestApiServer, TestClient};

struct Peers {
    directory: tempfile::TempDir,
    process: Child,
    output: Lines<BufReader<ChildStdout>>,
}

impl Peers {
    async fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut command = Command::new(testing::tool("peers").join("bin/peers"));
        command
            .arg(directory.path().join("socket"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut process = command.spawn().unwrap();
        let output = BufReader::new(process.stdout.take().unwrap()).lines();
        let mut peers = Self {
            directory,
            process,
            output,
        };
        assert_eq!(peers.line().await, "ready");
        peers
    }

    fn socket(&self) -> String {
        self.directory.path().join("socket").display().to_string()
    }

    async fn line(&mut self) -> String {
        self.output.next_line().await.unwrap().unwrap()
    }

    async fn rotate_key(&mut self) {
        self.process.stdin.as_mut().unwrap().write_all(b"\n").await.unwrap();
        assert_eq!(self.line().await, "ready");
    }
}

async fn request_token(admin: &TestClient) -> (StatusCode, Value) {
    let request = json!({"spec": {"expirationSeconds": 86400}});
    admin
        .create("/api/v1/namespaces/default/serviceaccounts/a/token", request)
        .await
}

async fn is_accepted(admin: &TestClient, issued: &Value) -> bool {
    let review = json!({"spec": {"token": issued["status"]["token"]}});
    let (_, review) = admin
        .create("/apis/authentication.k8s.io/v1/tokenreviews", review)
        .await;
    review["status"]["authenticated"] == true
}

#[tokio::test(flavor = "multi_thread")]
async fn external_signer_signs_tokens_across_a_key_rotation() {
    let mut peers = Peers::start().await;
    let socket = peers.socket();
    let (server, admin) =
        TestApiServer::start_with(|_, settings| settings.service_account_signing_endpoint = Some(socket)).await;
    admin
        .create(
            "/api/v1/namespaces/default/serviceaccounts",
            json!({"metadata": {"name": "a"}}),
        )
        .await;
    let (_, first) = request_token(&admin).await;
    assert_eq!(first["spec"]["expirationSeconds"], 7200, "{first}");

    peers.rotate_key().await;
    let (_, second) = request_token(&admin).await;
    assert!(is_accepted(&admin, &first).await && is_accepted(&admin, &second).await);
    let (_, published) = admin.get("/openid/v1/jwks").await;
    assert_eq!(
        (&published["keys"][0]["kid"], &published["keys"][1]),
        (&json!("key-1"), &Value::Null)
    );

    let local = std::fs::read(server.dir.path().join("sa.key")).unwrap();
    let keys: Vec<_> = published["keys"]
        .as_array()
        .unwrap()
        .iter()
        .filter_map(access::authn::jwt::PublicKey::from_jwk)
        .collect();
    let claims = access::authn::jwt::verify(second["status"]["token"].as_str().unwrap(), &keys).unwrap();
    let forged = access::authn::jwt::JwtSigner::from_pem(&local)
        .unwrap()
        .sign(&claims)
        .unwrap();
    assert!(
        !is_accepted(&admin, &json!({"status": {"token": forged}})).await,
        "the local key no longer counts"
    );

    peers.process.kill().await.unwrap();
    assert_eq!(request_token(&admin).await.0, StatusCode::INTERNAL_SERVER_ERROR);
    assert!(is_accepted(&admin, &second).await);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_privileged_users_can_have_their_requests_traced() {
    let mut peers = Peers::start().await;
    let file = peers.directory.path().join("tracing.yaml");
    let configuration = json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "TracingConfiguration", "endpoint": format!("unix://{}", peers.socket())});
    std::fs::write(&file, configuration.to_string()).unwrap();
    let (server, admin) = TestApiServer::start_with(|_, settings| settings.tracing_config_file = Some(file)).await;
    let parent = [("traceparent", "00-00000000000000000000000000000001-0000000000000002-01")];
    for client in [server.client("bob"), admin] {
        client
            .send_with(Method::GET, "/api/v1/namespaces/default/pods/p", &parent, Value::Null)
            .await;
    }

    let exported: Value = serde_json::from_str(&peers.line().await).unwrap();
    let service = json!({"key": "service.name", "value": {"stringValue": "apiserver"}});
    assert_eq!(exported["resource"]["attributes"][0], service);
    let span = &exported["span"];
    assert_eq!(
        [&span["name"], &span["kind"], &span["traceId"], &span["parentSpanId"]],
        [
            "get pods",
            "SPAN_KIND_SERVER",
            "AAAAAAAAAAAAAAAAAAAAAQ==",
            "AAAAAAAAAAI="
        ]
    );
    let attributes = span["attributes"].as_array().unwrap();
    assert!(
        attributes.contains(&json!({"key": "user.name", "value": {"stringValue": "admin"}})),
        "{span}"
    );
    assert!(attributes.contains(&json!({"key": "http.response.status_code", "value": {"intValue": "404"}})));
    server.stop().await;
}
