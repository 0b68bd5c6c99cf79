//! API servers that serve different resources.

use http::{Method, StatusCode};
use http_body_util::BodyExt;
use kube_apiserver::config::ServerSettings;
use serde_json::{Value, json};

use super::aggregation::eventually;
use crate::{TestApiServer, TestPki};

const BUNDLES: &str = "/apis/certificates.k8s.io/v1/clustertrustbundles";
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";

/// Only the third server serves trust bundles, and only the first forwards.
fn configure(settings: &mut ServerSettings) {
    let ca = settings.client_ca_file.clone().unwrap();
    let dir = ca.parent().unwrap();
    if settings.raft_id == Some(1) {
        let proxy = TestPki::new(dir, "front-ca").issue("front-proxy", "proxies");
        settings.aggregation.proxy_client_cert_file = Some(proxy.certificate);
        settings.aggregation.proxy_client_key_file = Some(proxy.key);
        settings.aggregation.peer_ca_file = Some(ca.clone());
    }
    if settings.raft_id != Some(3) {
        settings.runtime_config = Some(vec!["certificates.k8s.io/v1/clustertrustbundles=false".into()]);
    }
    settings.authentication.requestheader_client_ca_file = Some(dir.join("front-ca.crt"));
    settings.authentication.requestheader_group_headers = vec!["X-Team,X-Remote-Group".into()];
}

#[tokio::test(flavor = "multi_thread")]
async fn unserved_resource_is_forwarded_as_the_same_user() {
    let servers = TestApiServer::replicas(configure).await;
    let (admin, bob) = (&servers[0].1, servers[0].0.client("bob"));
    let is_list = |found: &Value| found["kind"] == "ClusterTrustBundleList";
    eventually(admin, BUNDLES, is_list).await;
    assert_eq!(servers[1].1.get(BUNDLES).await.0, StatusCode::NOT_FOUND);
    assert_eq!(bob.get(BUNDLES).await.0, StatusCode::FORBIDDEN);
    let rerouted = [("x-kubernetes-apiserver-rerouted", "true")];
    let response = admin.send_with(Method::GET, BUNDLES, &rerouted, Value::Null).await;
    assert_eq!(response.status(), StatusCode::NOT_FOUND);

    for (profile, is_listed) in [("", true), (";profile=nopeer", false)] {
        let accept = format!("application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList{profile}");
        let response = admin
            .send_with(Method::GET, "/apis", &[("accept", &accept)], Value::Null)
            .await;
        let body = response.collect().await.unwrap().to_bytes();
        assert_eq!(
            String::from_utf8_lossy(&body).contains("clustertrustbundles"),
            is_listed
        );
    }

    // Bob may write bundles but not attest for a signer, which only the other server checks.
    let role = json!({"metadata": {"name": "r"},
        "rules": [{"apiGroups": ["*"], "resources": ["clustertrustbundles"], "verbs": ["*"]}]});
    let binding = json!({"metadata": {"name": "r"}, "roleRef": {"kind": "ClusterRole", "name": "r"},
        "subjects": [{"kind": "User", "name": "bob"}]});
    admin.create(&format!("{RBAC}/clusterroles"), role).await;
    admin.create(&format!("{RBAC}/clusterrolebindings"), binding).await;
    eventually(&bob, BUNDLES, is_list).await;
    let bundle = json!({"metadata": {"name": "a.example:s:1"},
        "spec": {"signerName": "a.example/s", "trustBundle": std::fs::read_to_string(&bob.files.ca).unwrap()}});
    for header in ["x-remote-group", "x-team"] {
        let headers = [("content-type", "application/json"), (header, "system:masters")];
        let response = bob.send_with(Method::POST, BUNDLES, &headers, bundle.clone()).await;
        assert_eq!(response.status(), StatusCode::FORBIDDEN, "{header}");
    }
    assert_eq!(admin.create(BUNDLES, bundle).await.0, StatusCode::CREATED);
    futures_util::future::join_all(servers.into_iter().map(|(server, _)| server.stop())).await;
}
