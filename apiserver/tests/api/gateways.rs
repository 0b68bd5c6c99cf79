//! The permissions of keelson-gateway, and a cluster's default objects for gateways.

use std::sync::Arc;
use std::time::Duration;

use ::http::{Method, StatusCode};
use proto::cluster::{GetRequest, ListRequest, WatchRequest};
use serde_json::{Value, json};
use testing::Wait;

use super::backup;
use crate::{TestApiServer, TestClient, TestPki, resource};

const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const DEFINITION: &str = "gatewayclasses.gateway.networking.k8s.io";
pub(super) const GATEWAY_CLASS: &str = "/apis/gateway.networking.k8s.io/v1/gatewayclasses/keelson";
const INGRESS_CLASSES: &str = "/apis/networking.k8s.io/v1/ingressclasses";

pub(super) async fn eventually(client: &TestClient, path: &str) -> Value {
    let wait = Wait::at_most(Duration::from_secs(60)).every(Duration::from_millis(20));
    loop {
        let (code, body) = client.get(path).await;
        if code == StatusCode::OK {
            return body;
        }
        wait.pause(&format!("{path}: {body}")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_can_read_only_tls_secrets() {
    let (server, admin) = TestApiServer::start().await;
    let secrets = "/api/v1/namespaces/default/secrets";
    let certificate =
        json!({"metadata": {"name": "shop"}, "type": "kubernetes.io/tls", "data": {"tls.crt": "", "tls.key": ""}});
    for secret in [certificate, json!({"metadata": {"name": "password"}})] {
        let (code, created) = admin.create(secrets, secret).await;
        assert_eq!(code, StatusCode::CREATED, "{created}");
    }
    TestPki::load(server.dir.path()).issue("system:keelson-gateway", "keelson:gateways");
    let gateway = server.client("system:keelson-gateway");
    let tls = "fieldSelector=type%3Dkubernetes.io%2Ftls";
    for path in ["/api/v1/secrets", secrets] {
        let (code, found) = gateway.get(&format!("{path}?{tls}")).await;
        assert_eq!(code, StatusCode::OK, "{path} {found}");
        let found = found["items"].as_array().unwrap();
        assert!(found.len() == 1 && found[0]["metadata"]["name"] == "shop", "{found:?}");
        for refused in [
            path.to_owned(),
            format!("{path}?watch=true"),
            format!("{path}?fieldSelector=type%3DOpaque"),
            format!("{path}?fieldSelector=type%21%3Dkubernetes.io%2Ftls"),
            format!("{path}?fieldSelector=metadata.name%3Dpassword"),
        ] {
            assert_eq!(gateway.get(&refused).await.0, StatusCode::FORBIDDEN, "{refused}");
        }
    }
    for name in ["shop", "password"] {
        let path = format!("{secrets}/{name}");
        assert_eq!(gateway.get(&path).await.0, StatusCode::FORBIDDEN, "{path}");
        assert_eq!(gateway.get(&format!("{path}?{tls}")).await.0, StatusCode::FORBIDDEN);
    }

    let mut grpc = gateway.grpc();
    for (selector, allowed) in [("type=kubernetes.io/tls", true), ("type=Opaque", false), ("", false)] {
        let list = ListRequest {
            resource: Some(resource("secrets")),
            field_selector: selector.into(),
            ..Default::default()
        };
        let watch = WatchRequest {
            resource: list.resource.clone(),
            field_selector: selector.into(),
            ..Default::default()
        };
        let listed = match grpc.list(list).await {
            Ok(response) => response
                .into_inner()
                .message()
                .await
                .map(|part| part.unwrap().objects.len()),
            Err(refused) => Err(refused),
        };
        match allowed {
            true => assert_eq!(listed.unwrap(), 1),
            false => assert_eq!(
                listed.unwrap_err().code(),
                tonic::Code::PermissionDenied,
                "{selector:?}"
            ),
        }
        let watched = grpc.watch(watch).await;
        assert_eq!(watched.is_ok(), allowed, "{selector:?}: {watched:?}");
    }
    let get = GetRequest {
        resource: Some(resource("secrets")),
        namespace: "default".into(),
        name: "shop".into(),
        ..Default::default()
    };
    assert_eq!(grpc.get(get).await.unwrap_err().code(), tonic::Code::PermissionDenied);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_writes_only_gateway_leases() {
    let (server, admin) = TestApiServer::start().await;
    TestPki::load(server.dir.path()).issue("system:keelson-gateway", "keelson:gateways");
    let gateway = server.client("system:keelson-gateway");
    let leases = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";
    let lease = |name: &str| json!({"metadata": {"name": name}, "spec": {"holderIdentity": "a"}});
    assert_eq!(
        admin.create(leases, lease("kube-scheduler")).await.0,
        StatusCode::CREATED
    );
    for (name, created, updated) in [
        ("keelson-gateway-one", StatusCode::CREATED, StatusCode::OK),
        ("kube-scheduler", StatusCode::FORBIDDEN, StatusCode::FORBIDDEN),
        ("apiserver-10-0-0-9-6443", StatusCode::FORBIDDEN, StatusCode::FORBIDDEN),
    ] {
        let (code, response) = gateway.create(leases, lease(name)).await;
        assert_eq!(code, created, "{response}");
        let path = format!("{leases}/{name}");
        let (code, response) = gateway
            .call(Method::PATCH, &path, "application/merge-patch+json", lease(name))
            .await;
        assert_eq!(code, updated, "{response}");
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn another_release_of_a_crd_applies_without_conflicts() {
    let dir = Arc::new(tempfile::tempdir().unwrap());
    TestApiServer::certificates(&dir);
    let (server, admin) = backup::start(&dir, "data").await;
    eventually(&admin, GATEWAY_CLASS).await;
    let (_, mut crd) = admin.get(&format!("{CRDS}/{DEFINITION}")).await;
    let version = "gateway.networking.k8s.io/bundle-version";
    crd["metadata"] = json!({"name": DEFINITION, "annotations": {version: "v9.0.0"}});
    crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["description"] = "Newer".into();
    let path = format!("{CRDS}/{DEFINITION}?fieldManager=kubectl");
    let (code, applied) = admin
        .call(Method::PATCH, &path, "application/apply-patch+yaml", crd)
        .await;
    assert_eq!(code, StatusCode::OK, "{applied}");
    assert_eq!(applied["metadata"]["annotations"][version], "v9.0.0");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_api_is_installed_and_deleted_classes_are_not_recreated() {
    let dir = Arc::new(tempfile::tempdir().unwrap());
    TestApiServer::certificates(&dir);
    let (server, admin) = backup::start(&dir, "data").await;
    let class = eventually(&admin, GATEWAY_CLASS).await;
    assert_eq!(class["spec"]["controllerName"], "keelson.dev/gateway");
    let default = "ingressclass.kubernetes.io/is-default-class";
    let (_, class) = admin.get(&format!("{INGRESS_CLASSES}/keelson")).await;
    assert_eq!(class["spec"]["controller"], "keelson.dev/gateway");
    assert_eq!(class["metadata"]["annotations"][default], "true");
    let (_, first) = admin.get(&format!("{CRDS}/{DEFINITION}")).await;
    for path in [GATEWAY_CLASS, &format!("{INGRESS_CLASSES}/keelson")] {
        let (code, response) = admin.call(Method::DELETE, path, "", Value::Null).await;
        assert_eq!(code, StatusCode::OK, "{response}");
    }
    server.stop().await;

    let (server, admin) = backup::start(&dir, "data").await;
    let (_, again) = admin.get(&format!("{CRDS}/{DEFINITION}")).await;
    assert_eq!(again["metadata"]["uid"], first["metadata"]["uid"]);
    assert_eq!(again["metadata"]["generation"], 1, "nobody has written it again");
    let (code, _) = admin
        .call(Method::DELETE, &format!("{CRDS}/{DEFINITION}"), "", Value::Null)
        .await;
    assert_eq!(code, StatusCode::OK);
    server.stop().await;

    let (server, admin) = backup::start(&dir, "data").await;
    let anew = eventually(&admin, &format!("{CRDS}/{DEFINITION}")).await;
    assert_ne!(anew["metadata"]["uid"], first["metadata"]["uid"]);
    // IngressClasses are created before the CRDs.
    assert_eq!(
        admin.get(&format!("{INGRESS_CLASSES}/keelson")).await.0,
        StatusCode::NOT_FOUND
    );
    server.stop().await;
}
