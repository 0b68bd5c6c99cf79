//! Store backups, and a server restored from one.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use ::http::{Method, StatusCode};
use kube_apiserver::config::Config;
use mutual_tls::ClientTls;
use prost::Message;
use proto::backup::TakeRequest;
use proto::backup::backup_client::BackupClient;
use raft::tls_channels;
use serde_json::{Value, json};

use crate::{MAPS, TestApiServer, TestClient, map};

/// Downloads a backup in the format that restore reads.
async fn download_backup(client: &TestClient) -> Result<Vec<u8>, tonic::Status> {
    let tls = ClientTls::load(client.files.clone()).unwrap().config(&["h2"]).unwrap();
    let channel = tls_channels(tls)(&format!("127.0.0.1:{}", client.port)).unwrap();
    let mut parts = BackupClient::new(channel).take(TakeRequest {}).await?.into_inner();
    let mut copy = Vec::new();
    while let Some(part) = parts.message().await? {
        copy.extend(part.encode_length_delimited_to_vec());
    }
    Ok(copy)
}

/// Starts a server with an on-disk store; the directory `dir` holds the keys, and its subdirectory `data` the store.
pub(super) async fn start(dir: &Arc<tempfile::TempDir>, data: &str) -> (TestApiServer, TestClient) {
    let serving = TestApiServer::files(dir, "kube-apiserver");
    let (listener, mut settings) = TestApiServer::prepare(dir, serving);
    settings.data_dir = Some(dir.path().join(data));
    let (server, client) = TestApiServer::launch(dir.clone(), Config::from_settings(settings).unwrap(), listener);
    client.ready().await;
    (server, client)
}

fn version(object: &Value) -> u64 {
    object["metadata"]["resourceVersion"]
        .as_str()
        .and_then(|text| text.parse().ok())
        .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn server_resumes_from_backup_taken_under_load() {
    let dir = Arc::new(tempfile::tempdir().unwrap());
    TestApiServer::certificates(&dir);
    let (server, admin) = start(&dir, "old").await;
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "s"}, "data": {"a": "Yg=="}});
    assert_eq!(
        admin.create("/api/v1/namespaces/default/secrets", secret).await.0,
        StatusCode::CREATED
    );
    let refused = download_backup(&server.client("bob")).await.unwrap_err();
    assert_eq!(refused.code(), tonic::Code::PermissionDenied, "{refused}");

    let (admin, done) = (Arc::new(admin), Arc::new(AtomicBool::new(false)));
    let (writing, until) = (admin.clone(), done.clone());
    let writer = tokio::spawn(async move {
        let mut written = Vec::new();
        while !until.load(Ordering::Relaxed) {
            let (code, object) = writing.create(MAPS, map(&format!("m{}", written.len()))).await;
            assert_eq!(code, StatusCode::CREATED, "{object}");
            written.push(object);
        }
        written
    });
    let count = async || admin.get(MAPS).await.1["items"].as_array().map_or(0, Vec::len);
    while count().await < 10 {}
    let copied = download_backup(&admin).await.unwrap();
    let then = count().await;
    while count().await < then + 10 {}
    done.store(true, Ordering::Relaxed);
    let written = writer.await.unwrap();
    server.stop().await;

    let data = dir.path().join("new");
    std::fs::create_dir(&data).unwrap();
    std::fs::write(data.join("restore"), copied).unwrap();
    let (server, admin) = start(&dir, "new").await;
    let (_, list) = admin.get(MAPS).await;
    let is_listed = |object: &&Value| {
        list["items"]
            .as_array()
            .unwrap()
            .iter()
            .any(|item| item["metadata"] == object["metadata"])
    };
    let restored = written.iter().take_while(is_listed).count();
    assert!(restored >= 10 && restored <= then, "{restored} of {then}");
    assert!(
        !written[restored..].iter().any(|object| is_listed(&object)),
        "nothing in between is missing"
    );
    let (_, secret) = admin.get("/api/v1/namespaces/default/secrets/s").await;
    assert_eq!(secret["data"]["a"], "Yg==");

    // An informer that is ahead of the backup must relist, and then sees only newer revisions.
    let last = version(written.last().unwrap());
    assert!(version(&list) > last);
    let watch = format!("{MAPS}?watch=true&timeoutSeconds=5&resourceVersion={last}");
    let (code, status) = admin.call(Method::GET, &watch, "", Value::Null).await;
    let status = if status["type"] == "ERROR" {
        &status["object"]
    } else {
        &status
    };
    assert_eq!(
        (&status["code"], &status["reason"]),
        (&json!(410), &json!("Expired")),
        "{code}: {status}"
    );
    server.stop().await;
}
