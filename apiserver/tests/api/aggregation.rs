//! Aggregated API servers: availability, proxying, discovery.

use std::time::Duration;

use bytes::Bytes;
use http::{Method, StatusCode};
use http_body_util::BodyExt;
use serde_json::{Value, json};
use testing::Wait;

use super::tls_server::{self, CannedResponse, ReceivedRequest};
use crate::{TestApiServer, TestClient};

const SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";

/// An extension API server with one resource, which echoes requests.
fn extension(request: ReceivedRequest) -> CannedResponse {
    let path = request.path.split('?').next().unwrap();
    let header = |name: &str| -> Vec<String> {
        request
            .headers
            .get_all(name)
            .iter()
            .map(|v| String::from_utf8(v.as_bytes().to_vec()).unwrap())
            .collect()
    };
    // As in `k8s.io/apiserver`, the front proxy's certificate alone does not authenticate a user.
    if header("x-remote-user").is_empty() {
        return (StatusCode::UNAUTHORIZED, Vec::new(), Bytes::new());
    }
    if path.ends_with("/moved") {
        let to = vec![("location", "https://elsewhere.test/".into())];
        return (StatusCode::FOUND, to, Bytes::new());
    }
    let response = match path {
        "/apis/ext.test.io/v1" => {
            json!({"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": "ext.test.io/v1", "resources": [
            {"name": "things", "singularName": "thing", "namespaced": true, "kind": "Thing", "verbs": ["get", "list", "create"]},
            {"name": "things/status", "singularName": "", "namespaced": true, "kind": "Thing", "verbs": ["get"]}]})
        }
        "/openapi/v3" => {
            json!({"paths": {"apis/ext.test.io/v1": {"serverRelativeURL": "/openapi/v3/apis/ext.test.io/v1?hash=1"}}})
        }
        "/openapi/v3/apis/ext.test.io/v1" => json!({"openapi": "3.0.0"}),
        _ => {
            json!({"kind": "Thing", "path": request.path, "method": request.method.as_str(), "user": header("x-remote-user"),
            "groups": header("x-remote-group"), "authorization": header("authorization"), "body": String::from_utf8_lossy(&request.body)})
        }
    };
    (
        StatusCode::OK,
        vec![("content-type", "application/json".into())],
        Bytes::from(response.to_string()),
    )
}

/// Polls until `wanted` holds.
pub async fn eventually(admin: &TestClient, path: &str, wanted: impl Fn(&Value) -> bool) -> Value {
    let wait = Wait::at_most(Duration::from_secs(30)).every(Duration::from_millis(50));
    loop {
        let (_, found) = admin.get(path).await;
        if wanted(&found) {
            return found;
        }
        wait.pause(&format!("{path}: {found}")).await;
    }
}

fn condition(object: &Value) -> (&str, &str) {
    let condition = &object["status"]["conditions"][0];
    let text = |field: &str| condition[field].as_str().unwrap_or("");
    (text("status"), text("reason"))
}

#[tokio::test(flavor = "multi_thread")]
async fn extension_server_serves_a_group() {
    let (server, admin) = TestApiServer::start().await;
    let backend = tls_server::serve(&["ext.default.svc"], extension).await;
    let service = json!({"group": "ext.test.io", "version": "v1", "groupPriorityMinimum": 100, "versionPriority": 10,
        "caBundle": backend.bundle, "service": {"namespace": "default", "name": "ext", "port": backend.address.port()}});
    let object = json!({"apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService", "metadata": {"name": "v1.ext.test.io"}, "spec": service});
    let (code, created) = admin.create(SERVICES, object).await;
    assert_eq!(code, StatusCode::CREATED, "{created}");
    let one = format!("{SERVICES}/v1.ext.test.io");
    eventually(&admin, &one, |object| condition(object) == ("False", "ServiceNotFound")).await;
    let things = "/apis/ext.test.io/v1/namespaces/default/things";
    assert_eq!(admin.get(things).await.0, StatusCode::SERVICE_UNAVAILABLE);

    let target = json!({"metadata": {"name": "ext"}, "spec": {"type": "ExternalName", "externalName": "localhost"}});
    let (code, created) = admin.create("/api/v1/namespaces/default/services", target).await;
    assert_eq!(code, StatusCode::CREATED, "{created}");
    eventually(&admin, &one, |object| condition(object) == ("True", "Passed")).await;

    let (code, response) = admin
        .call(
            Method::POST,
            &format!("{things}?a=b"),
            "application/json",
            json!({"x": 1}),
        )
        .await;
    assert_eq!(
        (code, &response["method"], &response["path"], &response["body"]),
        (
            StatusCode::OK,
            &json!("POST"),
            &json!(format!("{things}?a=b")),
            &json!("{\"x\":1}")
        ),
        "{response}"
    );
    assert_eq!(
        (&response["user"], &response["authorization"]),
        (&json!(["admin"]), &json!([]))
    );
    // A client would follow the redirect with its credentials.
    let moved = admin
        .send(Method::GET, &format!("{things}/moved"), "", Value::Null)
        .await;
    assert_eq!(
        (moved.status(), moved.headers().get("location")),
        (StatusCode::BAD_GATEWAY, None)
    );
    assert!(
        response["groups"]
            .as_array()
            .unwrap()
            .contains(&json!("system:masters")),
        "{response}"
    );
    let as_other = [
        ("impersonate-user", "jürgen"),
        ("impersonate-group", "Büro"),
        ("impersonate-group", "system:masters"),
    ];
    let response = admin.send_with(Method::GET, things, &as_other, Value::Null).await;
    let response: Value = serde_json::from_slice(&response.into_body().collect().await.unwrap().to_bytes()).unwrap();
    assert_eq!(
        (&response["user"], &response["groups"]),
        (
            &json!(["jürgen"]),
            &json!(["Büro", "system:masters", "system:authenticated"])
        )
    );
    let (code, refused) = server.client("bob").get(things).await;
    assert_eq!((code, &refused["reason"]), (StatusCode::FORBIDDEN, &json!("Forbidden")));

    let (_, groups) = admin.get("/apis").await;
    let found = groups["groups"]
        .as_array()
        .unwrap()
        .iter()
        .find(|group| group["name"] == "ext.test.io")
        .unwrap();
    assert_eq!(found["preferredVersion"]["groupVersion"], "ext.test.io/v1");
    assert_eq!(admin.get("/apis/ext.test.io").await.1["kind"], "APIGroup");
    assert_eq!(
        admin.get("/apis/ext.test.io/v1").await.1["resources"][0]["name"],
        "things"
    );
    let documents = admin.get("/openapi/v3").await.1;
    assert_eq!(
        documents["paths"]["apis/ext.test.io/v1"]["serverRelativeURL"],
        "/openapi/v3/apis/ext.test.io/v1?hash=1"
    );
    assert_eq!(
        admin.get("/openapi/v3/apis/ext.test.io/v1?hash=1").await.1["openapi"],
        "3.0.0"
    );

    admin.call(Method::DELETE, &one, "", Value::Null).await;
    // An unknown path gets a plain 404, not a Status.
    eventually(&admin, "/apis/ext.test.io", Value::is_null).await;
    assert_eq!(admin.get("/apis/ext.test.io").await.0, StatusCode::NOT_FOUND);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn built_in_groups_have_local_api_services() {
    let (server, admin) = TestApiServer::start().await;
    let apps = eventually(&admin, &format!("{SERVICES}/v1.apps"), |object| {
        condition(object) == ("True", "Local")
    })
    .await;
    assert_eq!(apps["spec"]["group"], "apps");
    eventually(&admin, &format!("{SERVICES}/v1."), |object| {
        condition(object) == ("True", "Local")
    })
    .await;
    let map = "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication";
    let map = eventually(&admin, map, |object| object["data"].is_object()).await;
    assert!(
        map["data"]["client-ca-file"]
            .as_str()
            .unwrap()
            .contains("BEGIN CERTIFICATE")
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn extension_servers_can_delegate_authn_and_authz() {
    let (server, admin) = TestApiServer::start().await;
    // Acts as upstream's sample server does, whose account has two bindings.
    let extension = server.client("bob");
    let map = "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication";
    eventually(&admin, map, |object| object["data"].is_object()).await;
    let attributes = json!({"group": "ext.test.io", "resource": "things", "verb": "create", "namespace": "default"});
    let access = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview",
        "spec": {"user": "eve", "groups": ["system:masters"], "resourceAttributes": attributes}});
    let accesses = "/apis/authorization.k8s.io/v1/subjectaccessreviews";
    let token = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": {"token": "nonsense"}});
    let tokens = "/apis/authentication.k8s.io/v1/tokenreviews";
    assert_eq!(extension.get(map).await.0, StatusCode::FORBIDDEN);
    assert_eq!(
        extension.create(accesses, access.clone()).await.0,
        StatusCode::FORBIDDEN
    );
    assert_eq!(extension.create(tokens, token.clone()).await.0, StatusCode::FORBIDDEN);

    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    for (path, kind, role) in [
        (
            "namespaces/kube-system/rolebindings",
            "Role",
            "extension-apiserver-authentication-reader",
        ),
        ("clusterrolebindings", "ClusterRole", "system:auth-delegator"),
    ] {
        let binding = json!({"metadata": {"name": "ext"}, "subjects": [{"kind": "User", "name": "bob"}],
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": kind, "name": role}});
        let (code, created) = admin.create(&format!("{rbac}/{path}"), binding).await;
        assert_eq!(code, StatusCode::CREATED, "{created}");
    }
    eventually(&extension, map, |object| object["data"]["client-ca-file"].is_string()).await;
    let (code, response) = extension.create(accesses, access).await;
    assert_eq!(
        (code, &response["status"]["allowed"]),
        (StatusCode::CREATED, &json!(true)),
        "{response}"
    );
    let (code, response) = extension.create(tokens, token).await;
    assert_eq!(
        (code, &response["kind"]),
        (StatusCode::CREATED, &json!("TokenReview")),
        "{response}"
    );
    assert_ne!(response["status"]["authenticated"], json!(true));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_of_deleted_apis_are_removed() {
    use super::custom::{CRDS, FOOS, crd, until};

    let (server, admin) = TestApiServer::start().await;
    let wait_for_series = async |text: &str, expected: bool| {
        let wait = Wait::at_most(Duration::from_secs(30)).every(Duration::from_millis(250));
        while super::policies::metrics(&admin).await.contains(text) != expected {
            wait.pause(&format!("a series with {text} exists: {}", !expected)).await;
        }
    };
    let spec = json!({"group": "ext.test.io", "version": "v1", "groupPriorityMinimum": 100, "versionPriority": 10,
        "service": {"namespace": "default", "name": "missing"}});
    admin
        .create(SERVICES, json!({"metadata": {"name": "v1.ext.test.io"}, "spec": spec}))
        .await;
    wait_for_series(r#"aggregator_unavailable_apiservice{name="v1.ext.test.io"} 1"#, true).await;
    admin
        .call(Method::DELETE, &format!("{SERVICES}/v1.ext.test.io"), "", Value::Null)
        .await;
    wait_for_series("ext.test.io", false).await;

    // A CRD that is created again gets its series back.
    for _ in 0..2 {
        admin.create(CRDS, crd()).await;
        until(&admin, FOOS, |code, _| code == 200).await;
        wait_for_series(r#"code="200",component="apiserver",dry_run="",group="a.example""#, true).await;
        let path = format!("{CRDS}/foos.a.example");
        admin.call(Method::DELETE, &path, "", Value::Null).await;
        until(&admin, &path, |code, _| code == 404).await;
        wait_for_series("a.example", false).await;
    }
    server.stop().await;
}
