//! Lists and watches of more data than the server may buffer for one client.

use std::time::Duration;

use ::http::Method;
use futures_util::StreamExt;
use http_body_util::BodyExt;
use proto::cluster::{Resource, WatchRequest};
use serde_json::{Value, json};

use super::heap_allocations::{IS_COUNTING, LARGEST_ALLOCATION};
use super::streams::websocket;
use crate::{MAPS, TestApiServer, TestClient};

/// Together they exceed the gRPC message limit of 16 MiB.
const OBJECTS: usize = 90;
const OBJECT_BYTES: usize = 200_000;

/// Creates the objects and returns the revision before them. Annotations are part of every response format.
async fn create_objects(admin: &TestClient) -> String {
    let (_, list) = admin.get(MAPS).await;
    for number in 0..OBJECTS {
        let metadata = json!({"name": format!("m{number:02}"), "annotations": {"a": "x".repeat(OBJECT_BYTES)}});
        let (code, _) = admin.create(MAPS, json!({"metadata": metadata})).await;
        assert_eq!(code, 201);
    }
    list["metadata"]["resourceVersion"].as_str().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn grpc_watch_delivers_a_backlog_above_the_message_limit() {
    let (server, admin) = TestApiServer::start().await;
    let before = create_objects(&admin).await;
    for resource_version in [before, String::new()] {
        let request = WatchRequest {
            resource: Some(Resource {
                group: String::new(),
                version: "v1".into(),
                resource: "configmaps".into(),
            }),
            namespace: "default".into(),
            resource_version,
            ..WatchRequest::default()
        };
        let mut replies = admin.grpc().watch(request).await.unwrap().into_inner();
        let mut names = Vec::new();
        while names.len() < OBJECTS {
            for event in replies.message().await.unwrap().unwrap().events {
                names.push(api::codec::object_meta(&event.object).unwrap().name.unwrap());
            }
        }
        assert_eq!(
            names,
            Vec::from_iter((0..OBJECTS).map(|number| format!("m{number:02}")))
        );
    }
    server.stop().await;
}

/// The server runs on this thread, so its allocations are recorded.
#[tokio::test(flavor = "current_thread")]
async fn no_format_is_buffered_whole() {
    const JSON: &str = "application/json";
    const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
    const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";
    let (server, admin) = TestApiServer::start().await;
    let resumed = &*format!("watch=1&resourceVersion={}", create_objects(&admin).await);
    let initial = "watch=1&sendInitialEvents=true&resourceVersionMatch=NotOlderThan";
    let mut largest = Vec::new();
    for (query, accept) in [
        ("", JSON),
        ("", PROTOBUF),
        ("", "application/yaml"),
        ("pretty=true", JSON),
        ("pretty=true", TABLE),
        (initial, JSON),
        (initial, PROTOBUF),
        (resumed, JSON),
        (resumed, TABLE),
        (resumed, "application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io"),
    ] {
        IS_COUNTING.store(true, std::sync::atomic::Ordering::Relaxed);
        LARGEST_ALLOCATION.set(0);
        let path = format!("{MAPS}?{query}");
        let mut response = admin
            .send_with(Method::GET, &path, &[("accept", accept)], Value::Null)
            .await;
        let mut received = 0;
        while received < OBJECTS * OBJECT_BYTES {
            received += response.frame().await.unwrap().unwrap().into_data().unwrap().len();
        }
        largest.push((query, accept, LARGEST_ALLOCATION.take()));
    }
    let (socket, _) = websocket(&admin, &format!("{MAPS}?{resumed}"), "").await;
    assert_eq!(socket.take(OBJECTS).map(Result::unwrap).count().await, OBJECTS);
    largest.push((resumed, "WebSocket", LARGEST_ALLOCATION.take()));
    largest.retain(|(.., bytes)| !(1..=4 << 20).contains(bytes));
    assert_eq!(largest, []);
    server.stop().await;
}

async fn has_open_watch(admin: &TestClient) -> bool {
    let response = admin.send(Method::GET, "/metrics", "", Value::Null).await;
    let text = response.collect().await.unwrap().to_bytes();
    let text = String::from_utf8_lossy(&text);
    let mut gauges = text
        .lines()
        .filter(|line| line.starts_with("apiserver_longrunning_requests"));
    !gauges.find(|line| line.contains("configmaps")).unwrap().ends_with(" 0")
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_watch_ends_at_its_deadline() {
    let (server, admin) = TestApiServer::start().await;
    create_objects(&admin).await;
    let path = format!("{MAPS}?watch=1&timeoutSeconds=3");
    let response = admin.send(Method::GET, &path, "", Value::Null).await;
    let socket = websocket(&admin, &path, "").await;
    let ended = async {
        while has_open_watch(&admin).await {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), ended)
        .await
        .expect("both watches end");
    let events = response.collect().await.expect("the response ends normally").to_bytes();
    assert!(events.is_empty() || events.ends_with(b"}\n"));
    drop(socket);
    server.stop().await;
}
