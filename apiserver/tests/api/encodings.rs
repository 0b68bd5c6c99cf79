//! Text in UTF-16 with a byte-order mark, as PowerShell's `>` writes it: files of the server and bodies of requests.

use std::path::{Path, PathBuf};

use ::http::{Method, StatusCode};
use bytes::Bytes;
use serde_json::{Value, json};

use super::http::send_bytes;
use super::remote::FakeHttpsServer;
use crate::TestApiServer;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";

fn utf16(text: &str) -> Vec<u8> {
    let units = std::iter::once(0xfeff).chain(text.encode_utf16());
    units.flat_map(u16::to_le_bytes).collect()
}

fn save(dir: &Path, name: &str, text: &str) -> PathBuf {
    let path = dir.join(name);
    std::fs::write(&path, utf16(text)).unwrap();
    path
}

#[tokio::test(flavor = "multi_thread")]
async fn files_and_bodies_may_be_in_utf_16() {
    let webhook = FakeHttpsServer::start(|_, review| {
        let allowed = review["spec"]["resourceAttributes"]["resource"] == "configmaps";
        (
            200,
            json!({"apiVersion": review["apiVersion"], "kind": review["kind"], "status": {"allowed": allowed}}),
        )
    });
    let (server, admin) = TestApiServer::start_with(|dir, settings| {
        let kubeconfig = webhook.kubeconfig();
        for file in [&kubeconfig, &webhook.dir.path().join("ca.crt")] {
            std::fs::write(file, utf16(&std::fs::read_to_string(file).unwrap())).unwrap();
        }
        let config = "apiVersion: apiserver.config.k8s.io/v1\nkind:";
        settings.authentication.authentication_config = Some(save(
            dir,
            "authn.yaml",
            &format!("{config} AuthenticationConfiguration\nanonymous:\n  enabled: true\n  conditions:\n  - path: /livez\n"),
        ));
        settings.authorization.authorization_config = Some(save(
            dir,
            "authz.yaml",
            &format!(
                "{config} AuthorizationConfiguration\nauthorizers:\n- type: Webhook\n  name: Jürgen\n  webhook:\n    timeout: 3s\n    \
                 subjectAccessReviewVersion: v1\n    matchConditionSubjectAccessReviewVersion: v1\n    failurePolicy: Deny\n    \
                 authorizedTTL: 1s\n    unauthorizedTTL: 1s\n    connectionInfo:\n      type: KubeConfigFile\n      kubeConfigFile: {}\n\
                 - type: RBAC\n  name: rbac\n",
                kubeconfig.display()
            ),
        ));
        settings.encryption.encryption_provider_config = Some(save(
            dir,
            "encryption.yaml",
            &format!(
                "{config} EncryptionConfiguration\nresources:\n- resources: [secrets]\n  providers:\n  - aescbc:\n      keys:\n      \
                 - name: a\n        secret: MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=\n  - identity: {{}}\n"
            ),
        ));
        settings.admission_control_config_file = Some(save(
            dir,
            "admission.yaml",
            &format!("{config} AdmissionConfiguration\nplugins: []\n"),
        ));
        settings.audit.audit_policy_file = Some(save(
            dir,
            "audit.yaml",
            "apiVersion: audit.k8s.io/v1\nkind: Policy\nrules:\n- level: Request\n",
        ));
        settings.audit.audit_log_path = Some(dir.join("audit.log"));
    })
    .await;
    assert_eq!(server.client("bob").get(MAPS).await.0, StatusCode::OK);
    assert_eq!(server.client("bob").get("/api/v1/nodes").await.0, StatusCode::FORBIDDEN);

    let identity = server.dir.path().join("admin");
    let send = async |method, path: &str, kind: &str, text: &str| {
        let headers = [("content-type", kind)];
        let body = Bytes::from(utf16(text));
        let (parts, response) = send_bytes(&server, Some(&identity), method, path, &headers, body).await;
        assert!(parts.status.is_success(), "{kind}: {response:?}");
        parts.headers
    };
    let yaml = "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: a\ndata:\n  yaml: Jürgen 🦀\n";
    send(Method::POST, MAPS, "application/yaml", yaml).await;
    let one = format!("{MAPS}/a");
    for kind in ["merge-patch", "strategic-merge-patch"] {
        let patch = json!({"data": {kind: "Jürgen"}}).to_string();
        send(Method::PATCH, &one, &format!("application/{kind}+json"), &patch).await;
    }
    let patch = r#"[{"op": "add", "path": "/data/json-patch", "value": "Jürgen"}]"#;
    send(Method::PATCH, &one, "application/json-patch+json", patch).await;
    let apply = "apiVersion: v1\nkind: ConfigMap\ndata:\n  apply: Jürgen\n";
    let path = format!("{one}?fieldManager=m");
    send(Method::PATCH, &path, "application/apply-patch+yaml", apply).await;
    let (_, map) = admin.get(&one).await;
    let expected = json!({"yaml": "Jürgen 🦀", "merge-patch": "Jürgen", "strategic-merge-patch": "Jürgen", "json-patch": "Jürgen", "apply": "Jürgen"});
    assert_eq!(map["data"], expected);
    let json =
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "b"}, "data": {"a": "ö"}, "größe": 1});
    let headers = send(Method::POST, MAPS, "application/json", &json.to_string()).await;
    assert_eq!(headers["warning"], r#"299 - "unknown field \"größe\"""#.as_bytes());
    assert_eq!(admin.get(&format!("{MAPS}/b")).await.1["data"]["a"], "ö");

    // The audit log has the decoded text.
    let log = std::fs::read_to_string(server.dir.path().join("audit.log")).unwrap();
    let events = log.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let matching = events.filter(|event| event["requestObject"]["data"]["yaml"] == "Jürgen 🦀");
    assert_eq!(matching.count(), 1);
    server.stop().await;
}
