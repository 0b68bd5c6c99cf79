//! Requests within the limit on size whose work, done naively, is that size squared.

use ::http::Method;
use serde_json::{Value, json};

use super::reads::Admin;
use crate::{MAPS, Server, map};

const JSON: &str = "application/json";
const STRATEGIC: &str = "application/strategic-merge-patch+json";

/// Each of these would be some billions of steps, or of warnings.
#[tokio::test(flavor = "multi_thread")]
async fn long_lists_are_not_compared_item_by_item() {
    const LONG: usize = 40_000;
    let (server, admin) = Server::start().await;
    let http = Admin::new(&server);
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

    let again = json!({"metadata": {"ownerReferences": vec![json!({"uid": "u"}); 17]}});
    http.write(
        Method::PATCH,
        &path,
        STRATEGIC,
        json!({"metadata": {"ownerReferences": [
        {"uid": "u", "apiVersion": "v1", "kind": "Pod", "name": "p"}]}})
        .to_string(),
    )
    .await;
    let (code, status) = http.write(Method::PATCH, &path, STRATEGIC, again.to_string()).await;
    assert_eq!(code, 400);
    assert_eq!(
        status["message"],
        "the patch names the item with uid \"u\" more than 16 times"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_key_above_a_long_list_is_refused() {
    let (server, admin) = Server::start().await;
    let http = Admin::new(&server);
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
        let expected = "Request entity too large: the paths of all fields together are longer than 67108864 bytes; use shorter keys";
        assert_eq!((code, status["message"].as_str()), (413, Some(expected)), "{kind}");
    }
}
