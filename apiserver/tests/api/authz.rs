//! The authorizers of a running server.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ::http::{Method, StatusCode};
use serde_json::{Value, json};
use testing::Wait;

use super::http::send;
use super::remote::FakeHttpsServer;
use crate::{MAPS, TestApiServer, TestClient, TestPki};

const PODS: &str = "/api/v1/namespaces/default/pods";

pub(super) async fn eventually(what: &str, mut check: impl AsyncFnMut() -> bool) {
    let wait = Wait::at_most(Duration::from_secs(30)).every(Duration::from_millis(50));
    while !check().await {
        wait.pause(what).await;
    }
}

fn message(body: &Value) -> &str {
    body["message"].as_str().unwrap_or_default()
}

/// A webhook that allows `allowed`, denies `denied` and has no opinion on others.
fn authz_webhook(received: Arc<Mutex<Vec<Value>>>) -> FakeHttpsServer {
    FakeHttpsServer::start(move |_, review| {
        received.lock().unwrap().push(review.clone());
        let spec = &review["spec"]["resourceAttributes"];
        let status = match spec["resource"].as_str() {
            Some("configmaps") => json!({"allowed": true, "reason": "maps are free"}),
            Some("secrets") => json!({"allowed": false, "denied": true, "reason": "secrets are not"}),
            _ => json!({"allowed": false}),
        };
        (
            200,
            json!({"apiVersion": review["apiVersion"], "kind": "SubjectAccessReview", "status": status}),
        )
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn webhook_decision_is_applied_and_cached() {
    let received = Arc::new(Mutex::new(Vec::new()));
    let remote = authz_webhook(received.clone());
    let (server, _) = TestApiServer::start_with(|_, settings| {
        let authorization = &mut settings.authorization;
        authorization.authorization_mode = ["Webhook", "RBAC"].map(str::to_owned).into();
        authorization.authorization_webhook_config_file = Some(remote.kubeconfig());
    })
    .await;
    let bob = server.client("bob");
    for _ in 0..3 {
        assert_eq!(bob.get(MAPS).await.0, StatusCode::OK);
    }
    let (code, refused) = bob.get("/api/v1/namespaces/default/secrets").await;
    assert_eq!(code, StatusCode::FORBIDDEN);
    assert!(
        message(&refused).ends_with("in the namespace \"default\": secrets are not"),
        "{refused}"
    );
    assert_eq!(bob.get(PODS).await.0, StatusCode::FORBIDDEN);
    let reviews = "/apis/authorization.k8s.io/v1";
    let about = |resource: &str| json!({"spec": {"resourceAttributes": {"resource": resource, "verb": "get", "namespace": "default"}}});
    // RBAC allows self-reviews after the webhook had no opinion.
    let (_, review) = bob
        .create(&format!("{reviews}/selfsubjectaccessreviews"), about("secrets"))
        .await;
    assert_eq!(
        review["status"],
        json!({"allowed": false, "denied": true, "reason": "secrets are not"})
    );
    let (_, rules) = bob
        .create(
            &format!("{reviews}/selfsubjectrulesreviews"),
            json!({"spec": {"namespace": "default"}}),
        )
        .await;
    assert_eq!(
        (&rules["status"]["incomplete"], &rules["status"]["evaluationError"]),
        (
            &json!(true),
            &json!("webhook authorizer does not support user rule resolution")
        )
    );
    let mut maps = std::mem::take(&mut *received.lock().unwrap());
    maps.retain(|r| r["spec"]["resourceAttributes"]["resource"] == "configmaps");
    assert_eq!(maps.len(), 1, "the answer is remembered");
    assert_eq!(maps[0]["apiVersion"], "authorization.k8s.io/v1beta1");
    assert_eq!(
        (&maps[0]["spec"]["user"], &maps[0]["spec"]["group"]),
        (&json!("bob"), &json!(["dev", "system:authenticated"]))
    );
    server.stop().await;
}

fn configuration(dir: &Path, remote: &FakeHttpsServer, condition: &str, policy: &str) {
    let file = json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthorizationConfiguration", "authorizers": [
        {"type": "Webhook", "name": "judge", "webhook": {"timeout": "3s", "subjectAccessReviewVersion": "v1",
            "matchConditionSubjectAccessReviewVersion": "v1", "failurePolicy": policy, "authorizedTTL": "1ms", "unauthorizedTTL": "1ms",
            "connectionInfo": {"type": "KubeConfigFile", "kubeConfigFile": remote.kubeconfig()},
            "matchConditions": [{"expression": "has(request.resourceAttributes)"}, {"expression": condition}]}},
        {"type": "RBAC", "name": "rbac"}]});
    let new = dir.join("authz.new");
    std::fs::write(&new, file.to_string()).unwrap();
    std::fs::rename(new, dir.join("authz.json")).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn authorization_config_is_reloaded() {
    let received = Arc::new(Mutex::new(Vec::new()));
    let remote = authz_webhook(received.clone());
    let (server, _) = TestApiServer::start_with(|dir, settings| {
        configuration(
            dir,
            &remote,
            "request.resourceAttributes.namespace == 'kube-system'",
            "NoOpinion",
        );
        settings.authorization.authorization_config = Some(dir.join("authz.json"));
    })
    .await;
    let bob = server.client("bob");
    assert_eq!(bob.get(MAPS).await.0, StatusCode::FORBIDDEN);
    assert_eq!(
        bob.get("/api/v1/namespaces/kube-system/configmaps").await.0,
        StatusCode::OK
    );
    assert!(
        received
            .lock()
            .unwrap()
            .iter()
            .all(|r| r["apiVersion"] == "authorization.k8s.io/v1")
    );
    // An invalid file is ignored; a valid one takes effect.
    std::fs::write(server.dir.path().join("authz.json"), "{}").unwrap();
    tokio::time::sleep(Duration::from_millis(2500)).await;
    assert_eq!(
        bob.get("/api/v1/namespaces/kube-system/configmaps").await.0,
        StatusCode::OK
    );
    configuration(server.dir.path(), &remote, "true", "Deny");
    eventually("the file is not read again", async || {
        bob.get(MAPS).await.0 == StatusCode::OK
    })
    .await;
    drop(remote);
    // An unreachable webhook denies.
    eventually("a webhook that is gone still decides", async || {
        bob.get(MAPS).await.0 == StatusCode::FORBIDDEN
    })
    .await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn abac_policies_are_enforced() {
    let (server, _) = TestApiServer::start_with(|dir, settings| {
        let path = dir.join("policies.jsonl");
        let policy = json!({"apiVersion": "abac.authorization.kubernetes.io/v1beta1", "kind": "Policy",
            "spec": {"user": "bob", "namespace": "default", "resource": "configmaps", "apiGroup": "", "readonly": true}});
        std::fs::write(&path, policy.to_string()).unwrap();
        settings.authorization.authorization_mode = ["ABAC", "RBAC"].map(str::to_owned).into();
        settings.authorization.authorization_policy_file = Some(path);
    })
    .await;
    let bob = server.client("bob");
    assert_eq!(bob.get(MAPS).await.0, StatusCode::OK);
    let (code, refused) = bob.create(MAPS, crate::map("m")).await;
    assert_eq!(code, StatusCode::FORBIDDEN);
    assert!(message(&refused).ends_with(": No policy matched."), "{refused}");
    server.stop().await;
}

fn kubelet(server: &TestApiServer, node: &str) -> TestClient {
    TestPki::load(server.dir.path()).issue(&format!("system:node:{node}"), "system:nodes");
    server.client(&format!("system:node:{node}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn kubelet_reads_only_what_its_pods_need() {
    let (server, admin) = TestApiServer::start().await;
    let (one, two) = (kubelet(&server, "n1"), kubelet(&server, "n2"));
    let default = "/api/v1/namespaces/default";
    admin
        .create(
            &format!("{default}/serviceaccounts"),
            json!({"metadata": {"name": "default"}}),
        )
        .await;
    for name in ["used", "on-volume", "other"] {
        admin
            .create(&format!("{default}/secrets"), json!({"metadata": {"name": name}}))
            .await;
    }
    let volume = json!({"metadata": {"name": "pv"}, "spec": {"accessModes": ["ReadOnlyMany"], "capacity": {"storage": "1"},
        "claimRef": {"namespace": "default", "name": "claim"}, "azureFile": {"shareName": "s", "secretName": "on-volume"}}});
    let (code, created) = admin.create("/api/v1/persistentvolumes", volume).await;
    assert_eq!(code, StatusCode::CREATED, "{created}");
    let nodes = "/api/v1/nodes";
    for (kubelet, name) in [(&one, "n1"), (&two, "n2")] {
        let (code, created) = kubelet.create(nodes, json!({"metadata": {"name": name}})).await;
        assert_eq!(code, StatusCode::CREATED, "{created}");
    }
    let mut pod = crate::pod("p");
    pod["spec"]["nodeName"] = json!("n1");
    pod["spec"]["volumes"] = json!([{"name": "s", "secret": {"secretName": "used"}}, {"name": "c", "persistentVolumeClaim": {"claimName": "claim"}}]);
    let (code, created) = admin.create(PODS, pod).await;
    assert_eq!(code, StatusCode::CREATED, "{created}");
    let own_pods = "/api/v1/pods?fieldSelector=spec.nodeName%3D";
    for (path, with_one, with_two) in [
        (format!("{default}/secrets/used"), 200, 403),
        (format!("{default}/secrets/on-volume"), 200, 403),
        (format!("{default}/secrets/other"), 403, 403),
        ("/api/v1/persistentvolumes/pv".to_owned(), 200, 403),
        (format!("{PODS}/p"), 200, 403),
        (format!("{own_pods}n1"), 200, 403),
        (format!("{own_pods}n2"), 403, 200),
        ("/api/v1/pods".to_owned(), 403, 403),
        (format!("{nodes}/n1"), 200, 403),
        (nodes.to_owned(), 403, 403),
    ] {
        for (kubelet, want) in [(&one, with_one), (&two, with_two)] {
            let (code, body) = kubelet.get(&path).await;
            assert_eq!(code.as_u16(), want, "{path} {body}");
        }
    }
    let (_, refused) = two.call(Method::DELETE, &format!("{PODS}/p"), "", Value::Null).await;
    assert!(
        message(&refused).ends_with("node \"n2\" can only delete pods with spec.nodeName set to itself"),
        "{refused}"
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_review_reports_all_errors() {
    let (server, _) = TestApiServer::start().await;
    let admin = server.dir.path().join("admin");
    let path = "/apis/authorization.k8s.io/v1/namespaces/default/localsubjectaccessreviews";
    let body = json!({"spec": {"nonResourceAttributes": {"path": "/", "verb": "get"}}});
    let response = send(&server, Some(&admin), Method::POST, path, &[], body).await;
    assert_eq!(response.code, StatusCode::UNPROCESSABLE_ENTITY);
    let causes = response.body["details"]["causes"].as_array().unwrap();
    let fields: Vec<&Value> = causes.iter().map(|cause| &cause["field"]).collect();
    assert_eq!(fields, ["spec.user", "spec.nonResourceAttributes"], "{}", response.body);
    server.stop().await;
}

/// Impersonates a user with one group.
async fn ask_as(server: &TestApiServer, user: [&str; 2], method: Method, path: &str) -> (StatusCode, Value) {
    let admin = server.dir.path().join("admin");
    let headers = [("impersonate-user", user[0]), ("impersonate-group", user[1])];
    let response = send(server, Some(&admin), method, path, &headers, Value::Null).await;
    (response.code, response.body)
}

#[tokio::test(flavor = "multi_thread")]
async fn administrators_lose_access_when_binding_is_deleted() {
    let (server, _) = TestApiServer::start().await;
    let jane = ["jane", "keelson:administrators"];
    let secrets = "/api/v1/secrets";
    assert_eq!(ask_as(&server, jane, Method::GET, secrets).await.0, StatusCode::OK);
    let binding = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings/keelson:administrators";
    assert_eq!(ask_as(&server, jane, Method::DELETE, binding).await.0, StatusCode::OK);
    let wait = Wait::at_most(Duration::from_secs(30)).every(Duration::from_millis(20));
    while ask_as(&server, jane, Method::GET, secrets).await.0 != StatusCode::FORBIDDEN {
        wait.pause("who lost the rights still has them").await;
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn kube_proxy_sees_only_redacted_pods() {
    let (server, admin) = TestApiServer::start().await;
    let account = json!({"metadata": {"name": "default"}});
    admin
        .create("/api/v1/namespaces/default/serviceaccounts", account)
        .await;
    let mut pod = crate::pod("p");
    pod["metadata"]["labels"] = json!({"app": "web"});
    pod["spec"]["containers"][0]["env"] = json!([{"name": "A", "value": "hidden"}]);
    let (code, created) = admin.create(PODS, pod).await;
    assert_eq!(code, StatusCode::CREATED, "{created}");
    let proxy = ["system:kube-proxy", "system:node-proxier"];
    for path in [
        format!("{PODS}/p"),
        PODS.to_owned(),
        "/api/v1/pods?labelSelector=app%3Dweb".to_owned(),
    ] {
        let (code, seen) = ask_as(&server, proxy, Method::GET, &path).await;
        assert_eq!(code, StatusCode::OK, "{path} {seen}");
        let text = seen.to_string();
        assert!(text.contains("\"web\"") && !text.contains("hidden"), "{path} {text}");
    }
    let (_, whole) = admin.get(&format!("{PODS}/p")).await;
    assert!(whole.to_string().contains("hidden"));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn constrained_impersonation_gets_no_page_ticket() {
    let (server, admin) = TestApiServer::start().await;
    let proxy = json!({"apiGroups": [""], "resources": ["pods/proxy"], "verbs": ["get"]});
    let rule = json!({"apiGroups": ["authentication.k8s.io"], "resources": ["users", "selfsubjectreviews"],
        "verbs": ["impersonate:user-info", "impersonate-on:user-info:create"]});
    let role = json!({"metadata": {"name": "r"}, "rules": [rule, proxy]});
    let binding = json!({"metadata": {"name": "r"}, "roleRef": {"kind": "ClusterRole", "name": "r"},
        "subjects": [{"kind": "User", "name": "bob"}, {"kind": "User", "name": "amy"}]});
    for (resource, object) in [("clusterroles", role), ("clusterrolebindings", binding)] {
        admin
            .create(&format!("/apis/rbac.authorization.k8s.io/v1/{resource}"), object)
            .await;
    }
    let as_amy = async |client: &TestClient, path: &str| {
        let headers = [("content-type", "application/json"), ("impersonate-user", "amy")];
        client.send_with(Method::POST, path, &headers, json!({})).await.status()
    };
    let (bob, review) = (
        server.client("bob"),
        "/apis/authentication.k8s.io/v1/selfsubjectreviews",
    );
    eventually("bob may review amy", async || as_amy(&bob, review).await.is_success()).await;
    let ticket = format!("/console/pages?target={PODS}/p/proxy");
    assert_eq!(as_amy(&bob, &ticket).await, StatusCode::FORBIDDEN);
    assert_eq!(as_amy(&admin, &ticket).await, StatusCode::CREATED);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn user_facing_roles_cover_routes_and_snapshots() {
    const GATEWAY: &str = "gateway.networking.k8s.io";
    const SNAPSHOT: &str = "snapshot.storage.k8s.io";
    let (server, admin) = TestApiServer::start().await;
    for (verb, group, resource, expected) in [
        ("list", GATEWAY, "httproutes", "view edit admin"),
        ("list", SNAPSHOT, "volumesnapshots", "view edit admin"),
        ("create", GATEWAY, "httproutes", "edit admin"),
        ("create", SNAPSHOT, "volumesnapshots", "edit admin"),
        ("list", "keelson.dev", "volumebackups", "view edit admin"),
        ("create", "keelson.dev", "volumerestores", "edit admin"),
        ("create", "keelson.dev", "backupschedules", "edit admin"),
        ("create", "keelson.dev", "volumemoves", ""),
        ("create", GATEWAY, "referencegrants", "admin"),
        ("create", GATEWAY, "gateways", ""),
        ("update", GATEWAY, "httproutes/status", ""),
        ("create", SNAPSHOT, "volumesnapshotcontents", ""),
    ] {
        let has = |list: &Value, item: &str| list.as_array().unwrap().contains(&json!(item));
        let mut allowed = Vec::new();
        for name in ["view", "edit", "admin"] {
            let (_, role) = admin
                .get(&format!("/apis/rbac.authorization.k8s.io/v1/clusterroles/{name}"))
                .await;
            let mut rules = role["rules"].as_array().unwrap().iter();
            if rules.any(|rule| {
                has(&rule["verbs"], verb) && has(&rule["apiGroups"], group) && has(&rule["resources"], resource)
            }) {
                allowed.push(name);
            }
        }
        assert_eq!(allowed.join(" "), expected, "{verb} {resource}");
    }
    server.stop().await;
}
