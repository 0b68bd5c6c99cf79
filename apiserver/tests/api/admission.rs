//! Client-visible behaviour of built-in admission and of allocation.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use ::http::{Method, StatusCode};
use serde_json::{Value, json};
use testing::Wait;

use crate::{TestApiServer, TestClient};

const MERGE: &str = "application/merge-patch+json";

/// Creates a namespace and its default service account, since no controller runs here.
async fn namespace(admin: &TestClient, name: &str, labels: Value) -> String {
    let body = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}});
    let (code, created) = admin.create("/api/v1/namespaces", body).await;
    assert_eq!(code, StatusCode::CREATED, "{created}");
    let path = format!("/api/v1/namespaces/{name}");
    let account = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default"}});
    admin.create(&format!("{path}/serviceaccounts"), account).await;
    path
}

fn pod(name: &str, spec: Value) -> Value {
    let mut pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
        "spec": {"automountServiceAccountToken": false, "containers": [{"name": "c", "image": "i"}]}});
    for (field, value) in spec.as_object().into_iter().flatten() {
        pod["spec"][field] = value.clone();
    }
    pod
}

fn service(name: &str, spec: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec})
}

fn message(body: &Value) -> &str {
    body["message"].as_str().unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_pod_creation_respects_quota() {
    let (server, admin) = TestApiServer::start().await;
    let path = namespace(&admin, "team", json!({})).await;
    let quota = json!({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "q"}, "spec": {"hard": {"pods": "10"}}});
    let (_, mut quota) = admin.create(&format!("{path}/resourcequotas"), quota).await;
    // Stands in for the quota controller.
    quota["status"] = json!({"hard": {"pods": "10"}, "used": {"pods": "0"}});
    let at = format!("{path}/resourcequotas/q");
    let (code, _) = admin
        .call(Method::PUT, &format!("{at}/status"), "application/json", quota)
        .await;
    assert_eq!(code, StatusCode::OK);
    let admin = Arc::new(admin);
    let creations = (0..50).map(|i| {
        let (admin, path) = (admin.clone(), format!("{path}/pods"));
        tokio::spawn(async move { admin.create(&path, pod(&format!("p{i}"), json!({}))).await })
    });
    let mut created = 0;
    for creation in creations.collect::<Vec<_>>() {
        match creation.await.unwrap() {
            (StatusCode::CREATED, _) => created += 1,
            (code, body) => {
                assert_eq!(code, StatusCode::FORBIDDEN, "{body}");
                let want = "exceeded quota: q, requested: pods=1, used: pods=10, limited: pods=10";
                assert!(message(&body).ends_with(want), "{body}");
            }
        }
    }
    assert_eq!(created, 10);
    let (_, quota) = admin.get(&at).await;
    assert_eq!(quota["status"]["used"], json!({"pods": "10"}));
    let (_, pods) = admin.get(&format!("{path}/pods")).await;
    assert_eq!(pods["items"].as_array().map(Vec::len), Some(10));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn last_cluster_ips_are_allocated_once() {
    // Fourteen addresses, two of which are used by the server's own services.
    let (server, admin) = TestApiServer::start_with(|_, settings| {
        settings.service_cluster_ip_range = Some(vec!["10.96.0.0/28".parse().unwrap()]);
        settings.service_node_port_range = Some("30000-30019".to_owned());
    })
    .await;
    let path = "/api/v1/namespaces/default/services";
    let ports = json!([{"port": 80}]);
    let dry = admin
        .create(&format!("{path}?dryRun=All"), service("dry", json!({"ports": ports})))
        .await;
    assert_eq!(dry.0, StatusCode::CREATED);
    let admin = Arc::new(admin);
    let creations = (0..20).map(|i| {
        let (admin, spec) = (admin.clone(), json!({"type": "NodePort", "ports": [{"port": 80}]}));
        tokio::spawn(async move { admin.create(path, service(&format!("s{i}"), spec)).await })
    });
    let (mut ips, mut node_ports) = (BTreeSet::new(), BTreeSet::new());
    for creation in creations.collect::<Vec<_>>() {
        match creation.await.unwrap() {
            (StatusCode::CREATED, body) => {
                assert!(ips.insert(body["spec"]["clusterIP"].to_string()), "{body}");
                assert!(
                    node_ports.insert(body["spec"]["ports"][0]["nodePort"].to_string()),
                    "{body}"
                );
            }
            (code, body) => {
                assert_eq!(code, StatusCode::INTERNAL_SERVER_ERROR, "{body}");
                assert!(
                    message(&body).ends_with("failed to allocate a serviceIP: range is full"),
                    "{body}"
                );
            }
        }
    }
    assert_eq!(ips.len(), 12);
    let (_, addresses) = admin.get("/apis/networking.k8s.io/v1/ipaddresses").await;
    assert_eq!(addresses["items"].as_array().map(Vec::len), Some(14));
    // Deleting a Service frees its address.
    let (_, services) = admin.get(path).await;
    let gone = services["items"]
        .as_array()
        .unwrap()
        .iter()
        .find(|s| s["metadata"]["name"] != "kubernetes")
        .unwrap();
    let name = gone["metadata"]["name"].as_str().unwrap();
    assert_eq!(
        admin
            .call(Method::DELETE, &format!("{path}/{name}"), "", Value::Null)
            .await
            .0,
        StatusCode::OK
    );
    let (code, created) = admin.create(path, service("again", json!({"ports": ports}))).await;
    assert_eq!(
        (code, &created["spec"]["clusterIP"]),
        (StatusCode::CREATED, &gone["spec"]["clusterIP"])
    );
    // An IPAddress deleted while in use is recreated.
    let address = format!(
        "/apis/networking.k8s.io/v1/ipaddresses/{}",
        created["spec"]["clusterIP"].as_str().unwrap()
    );
    let (_, before) = admin.get(&address).await;
    assert_eq!(before["spec"]["parentRef"]["name"], "again");
    admin.call(Method::DELETE, &address, "", Value::Null).await;
    let wait = Wait::at_most(Duration::from_secs(30)).every(Duration::from_millis(20));
    while admin.get(&address).await.0 != StatusCode::OK {
        wait.pause("the address does not come back").await;
    }
    let taken = service(
        "taken",
        json!({"ports": ports, "clusterIP": created["spec"]["clusterIP"]}),
    );
    let (code, refused) = admin.create(path, taken).await;
    let ip = created["spec"]["clusterIP"].as_str().unwrap();
    let invalid = service("invalid", json!({"ports": [{"port": 0}], "clusterIP": ip}));
    let (_, invalid) = admin.create(path, invalid).await;
    assert!(message(&invalid).ends_with("is already allocated"), "{invalid}");
    // The Service `kubernetes` has this one.
    let moved = json!({"spec": {"clusterIP": "10.96.0.1", "clusterIPs": ["10.96.0.1"]}});
    let (_, moved) = admin
        .call(
            Method::PATCH,
            &format!("{path}/again"),
            "application/merge-patch+json",
            moved,
        )
        .await;
    assert!(message(&moved).ends_with("may not change once set"), "{moved}");
    let want = format!(
        "Service \"taken\" is invalid: spec.clusterIPs: Invalid value: [\"{ip}\"]: failed to allocate IP {ip}: provided IP is already allocated"
    );
    assert_eq!(
        (code, message(&refused)),
        (StatusCode::UNPROCESSABLE_ENTITY, want.as_str())
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pod_security_level_is_enforced() {
    let (server, admin) = TestApiServer::start().await;
    let path = namespace(
        &admin,
        "safe",
        json!({"pod-security.kubernetes.io/enforce": "baseline"}),
    )
    .await;
    let privileged = pod("bad", json!({"hostNetwork": true}));
    let (code, refused) = admin.create(&format!("{path}/pods"), privileged.clone()).await;
    assert_eq!(code, StatusCode::FORBIDDEN);
    assert_eq!(
        message(&refused),
        "pods \"bad\" is forbidden: violates PodSecurity \"baseline:latest\": host namespaces (hostNetwork=true)"
    );
    let deployment = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "d"}, "spec": {
        "selector": {"matchLabels": {"a": "b"}}, "template": {"metadata": {"labels": {"a": "b"}}, "spec": privileged["spec"]}}});
    let response = admin
        .send(
            Method::POST,
            "/apis/apps/v1/namespaces/safe/deployments",
            "application/json",
            deployment,
        )
        .await;
    assert_eq!(response.status(), StatusCode::CREATED);
    let warning = response.headers().get("warning").unwrap().to_str().unwrap().to_owned();
    assert!(warning.contains("would violate PodSecurity"), "{warning}");
    assert_eq!(
        admin.create(&format!("{path}/pods"), pod("good", json!({}))).await.0,
        StatusCode::CREATED
    );
    let tighter = json!({"metadata": {"labels": {"pod-security.kubernetes.io/enforce": "restricted"}}});
    let response = admin.send(Method::PATCH, &path, MERGE, tighter).await;
    assert_eq!(response.status(), StatusCode::OK);
    let warnings: Vec<&str> = response
        .headers()
        .get_all("warning")
        .iter()
        .map(|w| w.to_str().unwrap())
        .collect();
    assert_eq!(warnings.len(), 2, "{warnings:?}");
    assert!(warnings[0].contains("existing pods in namespace"), "{warnings:?}");
    assert!(
        warnings[1].contains("good: allowPrivilegeEscalation != false, unrestricted capabilities"),
        "{warnings:?}"
    );
    let unknown = json!({"metadata": {"labels": {"pod-security.kubernetes.io/enforce": "strict"}}});
    let (code, refused) = admin.call(Method::PATCH, &path, MERGE, unknown).await;
    assert_eq!(code, StatusCode::UNPROCESSABLE_ENTITY);
    assert!(
        message(&refused).ends_with("must be one of privileged, baseline, restricted"),
        "{refused}"
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn limits_accounts_and_namespaces() {
    let (server, admin) = TestApiServer::start_with(|dir, settings| {
        let file = dir.join("admission.yaml");
        let config = "apiVersion: apiserver.config.k8s.io/v1\nkind: AdmissionConfiguration\nplugins:\n- name: PodSecurity\n  configuration: {defaults: {enforce: baseline}, exemptions: {namespaces: [free]}}\n";
        std::fs::write(&file, config).unwrap();
        settings.admission_control_config_file = Some(file);
        settings.enable_admission_plugins = vec!["AlwaysPullImages".to_owned()];
    })
    .await;
    let path = namespace(&admin, "free", json!({})).await;
    let range = json!({"apiVersion": "v1", "kind": "LimitRange", "metadata": {"name": "l"}, "spec": {"limits": [
        {"type": "Container", "default": {"cpu": "200m"}, "max": {"cpu": "1"}}]}});
    assert_eq!(
        admin.create(&format!("{path}/limitranges"), range).await.0,
        StatusCode::CREATED
    );
    let (code, created) = admin
        .create(&format!("{path}/pods"), pod("a", json!({"hostNetwork": true})))
        .await;
    assert_eq!(code, StatusCode::CREATED, "{created}");
    let container = &created["spec"]["containers"][0];
    assert_eq!(
        container["resources"],
        json!({"limits": {"cpu": "200m"}, "requests": {"cpu": "200m"}})
    );
    assert_eq!(container["imagePullPolicy"], "Always");
    let keys: Vec<&Value> = created["spec"]["tolerations"]
        .as_array()
        .unwrap()
        .iter()
        .map(|t| &t["key"])
        .collect();
    assert_eq!(keys, ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"]);
    let greedy = json!({"containers": [{"name": "c", "image": "i", "resources": {"limits": {"cpu": "2"}}}]});
    let (code, refused) = admin.create(&format!("{path}/pods"), pod("b", greedy)).await;
    assert_eq!(
        (code, message(&refused)),
        (
            StatusCode::FORBIDDEN,
            "pods \"b\" is forbidden: maximum cpu usage per Container is 1, but limit is 2"
        )
    );
    let robot = pod("c", json!({"serviceAccountName": "robot"}));
    let (_, refused) = admin.create(&format!("{path}/pods"), robot).await;
    assert_eq!(
        message(&refused),
        "pods \"c\" is forbidden: error looking up service account free/robot: serviceaccount \"robot\" not found"
    );
    let (code, refused) = admin
        .create("/api/v1/namespaces/none/configmaps", crate::map("m"))
        .await;
    assert_eq!(
        (code, message(&refused)),
        (StatusCode::NOT_FOUND, "namespaces \"none\" not found")
    );
    let (code, _) = admin
        .call(Method::DELETE, "/api/v1/namespaces/default", "", Value::Null)
        .await;
    assert_eq!(code, StatusCode::FORBIDDEN);
    // No namespace controller runs here, so it stays terminating.
    assert_eq!(
        admin.call(Method::DELETE, &path, "", Value::Null).await.0,
        StatusCode::OK
    );
    let (code, refused) = admin.create(&format!("{path}/configmaps"), crate::map("m")).await;
    assert_eq!(code, StatusCode::FORBIDDEN);
    assert_eq!(
        message(&refused),
        "configmaps \"m\" is forbidden: unable to create new content in namespace free because it is being terminated"
    );
    assert_eq!(refused["details"]["causes"][0]["reason"], "NamespaceTerminating");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn image_policy_webhook_is_enforced() {
    let received = Arc::new(std::sync::Mutex::new(Vec::new()));
    let recorded = received.clone();
    let webhook = super::remote::FakeHttpsServer::start(move |_, review| {
        recorded.lock().unwrap().push(review.clone());
        let image = &review["spec"]["containers"][0]["image"];
        let status = match image.as_str() {
            Some("good") => json!({"allowed": true}),
            Some("bad") => json!({"allowed": false, "reason": "it is bad"}),
            _ => return (500, Value::Null),
        };
        (
            200,
            json!({"apiVersion": review["apiVersion"], "kind": "ImageReview", "status": status}),
        )
    });
    let (server, admin) = TestApiServer::start_with(|dir, settings| {
        let path = dir.join("admission.json");
        let plugin = json!({"name": "ImagePolicyWebhook",
            "configuration": {"imagePolicy": {"kubeConfigFile": webhook.kubeconfig(), "retryBackoff": 1}}});
        let file =
            json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AdmissionConfiguration", "plugins": [plugin]});
        std::fs::write(&path, file.to_string()).unwrap();
        settings.admission_control_config_file = Some(path);
        settings.enable_admission_plugins = vec!["ImagePolicyWebhook".to_owned()];
    })
    .await;
    let path = namespace(&admin, "images", json!({})).await + "/pods";
    for (name, image, refusal) in [
        ("a", "good", ""),
        ("b", "good", ""),
        (
            "c",
            "bad",
            "pods \"c\" is forbidden: image policy webhook backend denied one or more images: it is bad",
        ),
        ("d", "ugly", "pods \"d\" is forbidden: "),
    ] {
        let mut pod = pod(name, json!({"containers": [{"name": "c", "image": image}]}));
        pod["metadata"]["annotations"] = json!({"x.image-policy.k8s.io/ticket": "1", "other": "2"});
        let (code, response) = admin.create(&path, pod).await;
        let message = response["message"].as_str().unwrap_or_default();
        assert!(message.starts_with(refusal), "{response}");
        assert_eq!(code == StatusCode::CREATED, refusal.is_empty(), "{response}");
    }
    let received = received.lock().unwrap().clone();
    assert_eq!(
        received[0]["spec"],
        json!({"containers": [{"image": "good"}], "namespace": "images", "annotations": {"x.image-policy.k8s.io/ticket": "1"}})
    );
    assert_eq!(
        received[1]["spec"]["containers"][0]["image"], "bad",
        "the first answer is remembered"
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pod_that_gets_a_deadline_is_charged_as_terminating() {
    let (server, admin) = TestApiServer::start().await;
    let path = |rest: &str| format!("/api/v1/namespaces/default/{rest}");
    let patch = async |rest: &str, body: Value| {
        admin
            .call(Method::PATCH, &path(rest), "application/merge-patch+json", body)
            .await
            .0
    };
    admin
        .create(&path("serviceaccounts"), json!({"metadata": {"name": "default"}}))
        .await;
    let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": {"pods": "1"}, "scopes": ["Terminating"]}});
    admin.create(&path("resourcequotas"), quota).await;
    patch(
        "resourcequotas/q/status",
        json!({"status": {"hard": {"pods": "1"}, "used": {"pods": "0"}}}),
    )
    .await;
    for name in ["a", "b"] {
        admin.create(&path("pods"), crate::pod(name)).await;
    }
    for (name, seconds, code) in [("pods/a", 9, 200), ("pods/a", 8, 200), ("pods/b", 9, 403)] {
        assert_eq!(
            patch(name, json!({"spec": {"activeDeadlineSeconds": seconds}})).await,
            code,
            "{name}"
        );
    }
    server.stop().await;
}
