//! Requests within the size limit that would take quadratic work if handled naively.

use ::http::Method;
use serde_json::{Value, json};

use super::reads::RawAdminClient;
use crate::{MAPS, TestApiServer, map};

const JSON: &str = "application/json";
const STRATEGIC: &str = "application/strategic-merge-patch+json";

/// Each of these would otherwise take billions of steps or produce billions of warnings.
#[tokio::test(flavor = "multi_thread")]
async fn long_lists_are_not_compared_item_by_item() {
    const LONG: usize = 40_000;
    let (server, admin) = TestApiServer::start().await;
    let http = RawAdminClient::new(&server);
    let template = json!({"metadata": {"name": "long"}, "template": {"spec": {
        "containers": [{"name": "c", "image": "i", "ports": vec![json!({"containerPort": 1}); LONG]}],
        "volumes": [{"name": "v", "configMap": {"name": "m", "items": vec![json!({"key": "k", "path": "p"}); LONG]}}],
    }}});
    let templates = "/api/v1/namespaces/default/podtemplates?dryRun=All";
    let (code, _) = http.write(Method::POST, templates, JSON, template.to_string()).await;
    assert_eq!(code, 201);

    let names = || (0..LONG).map(|number| format!("a.b/{number}"));
    let mut held = map("held");
    held["metadata"]["finalizers"] = names().collect();
    admin.create(MAPS, held).await;
    let reversed = json!({"metadata": {"finalizers": names().rev().collect::<Value>()}});
    let path = format!("{MAPS}/held");
    let (code, patched) = http.write(Method::PATCH, &path, STRATEGIC, reversed.to_string()).await;
    assert_eq!(code, 200);
    assert!(patched["metadata"]["finalizers"] == reversed["metadata"]["finalizers"]);
}

/// Every item is invalid, and every error prints a whole list.
#[tokio::test(flavor = "multi_thread")]
async fn validation_errors_are_not_quadratic() {
    const LONG: usize = 20_000;
    let (server, _) = TestApiServer::start().await;
    let http = RawAdminClient::new(&server);
    let many = |item: &dyn Fn(usize) -> Value| (0..LONG).map(item).collect::<Value>();
    let owners = many(
        &|uid| json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": uid.to_string(), "controller": true}),
    );
    let hard: Value = (0..LONG).map(|number| (format!("hugepages-{number}"), "1")).collect();
    let spec = json!({
        "resourceClaims": many(&|number| json!({"name": format!("a{number}"), "resourceClaimName": "c"})),
        "containers": [{"name": "c", "image": "i", "resources": {"claims": many(&|number| json!({"name": format!("b{number}")}))}}],
    });
    for (resource, mut object) in [
        ("configmaps", json!({"metadata": {"ownerReferences": owners}})),
        (
            "resourcequotas",
            json!({"spec": {"hard": hard, "scopes": vec!["BestEffort"; LONG]}}),
        ),
        ("podtemplates", json!({"template": {"spec": spec}})),
        (
            "secrets",
            json!({"metadata": {"finalizers": many(&|number| json!(format!("-{number}")))}}),
        ),
    ] {
        object["metadata"]["name"] = "long".into();
        let path = format!("/api/v1/namespaces/default/{resource}");
        let (code, status) = http.write(Method::POST, &path, JSON, object.to_string()).await;
        assert_eq!(code, 422, "{resource}");
        let last = status["details"]["causes"].as_array().unwrap().last().unwrap();
        assert_eq!(
            last["message"], "Too many: further errors are omitted; fix these first",
            "{resource}"
        );
        assert!(status["message"].as_str().unwrap().len() < 16 << 20, "{resource}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn long_key_above_long_list_is_rejected() {
    let (server, admin) = TestApiServer::start().await;
    let http = RawAdminClient::new(&server);
    admin.create(MAPS, map("one")).await;
    let mut object = map("one");
    object["data"] = json!({"k".repeat(1_000): vec![0; 70_000]});
    let one = format!("{MAPS}/one?fieldManager=m");
    for (method, path, kind) in [
        (Method::POST, MAPS, JSON),
        (Method::PUT, &one, "application/yaml"),
        (Method::PATCH, &one, "application/merge-patch+json"),
        (Method::PATCH, &one, "application/apply-patch+yaml"),
    ] {
        let (code, status) = http.write(method, path, kind, object.to_string()).await;
        let expected =
            "Request entity too large: the total length of all field paths exceeds 67108864 bytes; use shorter keys";
        assert_eq!((code, status["message"].as_str()), (413, Some(expected)), "{kind}");
    }
}

/// Two or three bytes encode a container, which takes a thousand times that with its defaults.
#[tokio::test(flavor = "multi_thread")]
async fn huge_number_of_empty_items_is_rejected() {
    const MANY: usize = 200_001;
    let (server, _) = TestApiServer::start().await;
    let http = RawAdminClient::new(&server);
    let text = |item: Value| {
        json!({"spec": {"containers": vec![item; MANY]}})
            .to_string()
            .into_bytes()
    };
    let mut pod = Vec::new();
    // `spec` is field 2 of a pod, and `containers` field 2 of that.
    api::codec::wire::put_bytes(&mut pod, 2, &[0x12, 0].repeat(MANY));
    for (kind, body) in [
        (JSON, text(json!({}))),
        (JSON, text(Value::Null)),
        (
            "application/vnd.kubernetes.protobuf",
            api::codec::wrap("v1", "Pod", &pod),
        ),
    ] {
        let (code, status) = http
            .write(Method::POST, "/api/v1/namespaces/default/pods", kind, body)
            .await;
        let expected = "Request entity too large: the object has more than 200000 items across all its lists";
        assert_eq!((code, status["message"].as_str()), (413, Some(expected)), "{kind}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn patch_that_copies_too_much_is_told_the_limit() {
    let (server, admin) = TestApiServer::start().await;
    let object = json!({"metadata": {"name": "m"}, "data": {"a": "x".repeat(500_000)}});
    admin.create(MAPS, object).await;
    let patch = json!(vec![json!({"op": "copy", "from": "/data/a", "path": "/data/b"}); 7]);
    let path = format!("{}/m", MAPS);
    let (_, refused) = admin
        .call(Method::PATCH, &path, "application/json-patch+json", patch)
        .await;
    assert!(refused["message"].to_string().contains("limit 3145728"), "{refused}");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn workload_that_is_large_once_decoded_is_rejected() {
    let (server, admin) = TestApiServer::start().await;
    let replica_set = |volumes: usize| {
        let volumes: Value = (0..volumes).map(|index| json!({"name": format!("v{index}")})).collect();
        json!({"metadata": {"name": "r"}, "spec": {"selector": {"matchLabels": {"a": "b"}}, "template": {
            "metadata": {"labels": {"a": "b"}},
            "spec": {"containers": [{"name": "c", "image": "i"}], "volumes": volumes},
        }}})
    };
    let path = "/apis/apps/v1/namespaces/default/replicasets";
    let (code, status) = admin.create(path, replica_set(3_000)).await;
    assert_eq!(code, 422);
    assert!(
        status["message"].to_string().contains("the limit is 12 MiB"),
        "{status}"
    );
    assert_eq!(admin.create(path, replica_set(1_000)).await.0, 201);
    let (code, _) = admin
        .call(Method::PUT, &format!("{path}/r"), JSON, replica_set(3_000))
        .await;
    assert_eq!(code, 422);
    server.stop().await;
}
