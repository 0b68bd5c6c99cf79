//! The copies of the CAs and of tokens in API objects.

use anyhow::{Context, Result, ensure};
use api::Object as _;
use api::core::v1::{ConfigMap, Secret};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use keelson_host::cluster::api::ApiClient;
use keelson_host::cluster::ca_rotation;
use keelson_host::cluster::typed::config_map_value;
use keelson_host::pki::rotation::CaRotation;
use serde_json::{Value, json};

/// The discovery ConfigMap that kubeadm and similar tools read when joining.
const CLUSTER_INFO_PATH: &str = "/api/v1/namespaces/kube-public/configmaps/cluster-info";
const TOKEN_SECRETS_PATH: &str = "/api/v1/secrets?fieldSelector=type%3Dkubernetes.io%2Fservice-account-token";

/// Fails until the current CA bundle is published, and updates `cluster-info` with it.
pub(super) async fn check_ca_bundle(api: &ApiClient, change: &CaRotation) -> Result<()> {
    let files = change.files();
    let wanted = files
        .get("ca.crt")
        .context("the rotation state has no CA certificate")?;
    ensure!(
        ca_rotation::published_ca_bundle(api).await? == *wanted,
        "kube-controller-manager has not published the new CA bundle yet"
    );
    let info: ConfigMap = api.get_object(CLUSTER_INFO_PATH).await?.unwrap_or_default();
    match config_map_value(&info, "kubeconfig").and_then(|text| replace_ca_data(text, wanted)) {
        Some(text) => api
            .patch(CLUSTER_INFO_PATH, &json!({ "data": { "kubeconfig": text } }))
            .await
            .map(drop),
        None => Ok(()),
    }
}

/// Replaces the CA in a YAML or JSON kubeconfig; `None` if it has no CA or already has this one.
fn replace_ca_data(kubeconfig: &str, authority: &str) -> Option<String> {
    const KEY: &str = "certificate-authority-data";
    let is_base64 = |c: char| c.is_ascii_alphanumeric() || matches!(c, '+' | '/' | '=');
    let start = kubeconfig.find(KEY)? + KEY.len();
    let start = start + kubeconfig[start..].find(is_base64)?;
    let end = kubeconfig[start..]
        .find(|c| !is_base64(c))
        .map_or(kubeconfig.len(), |length| start + length);
    let new = STANDARD.encode(authority);
    (kubeconfig[start..end] != new).then(|| [&kubeconfig[..start], &new, &kubeconfig[end..]].concat())
}

/// Has the token of every service account token Secret reissued, and returns a notice for each.
pub(super) async fn reissue_tokens(api: &ApiClient) -> Result<Vec<String>> {
    let mut notices = Vec::new();
    for secret in api.list_objects::<Secret>(TOKEN_SECRETS_PATH).await? {
        let namespace = secret.namespace();
        let name = secret.name();
        let path = format!("/api/v1/namespaces/{namespace}/secrets/{name}");
        api.patch(&path, &json!({ "data": { "token": Value::Null } })).await?;
        notices.push(format!(
            "reissuing the token in Secret {namespace}/{name}; copies of the old token will stop working"
        ));
    }
    Ok(notices)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kubeconfig_ca_data_is_replaced() {
        for (text, expected) in [
            (
                "a:\n  certificate-authority-data: b2xk\n  b: c",
                Some("a:\n  certificate-authority-data: bmV3\n  b: c"),
            ),
            (
                r#"{"certificate-authority-data":"b2xk"}"#,
                Some(r#"{"certificate-authority-data":"bmV3"}"#),
            ),
            (
                "certificate-authority-data: b2xk",
                Some("certificate-authority-data: bmV3"),
            ),
            ("certificate-authority-data: bmV3", None),
            ("certificate-authority: ca.crt", None),
        ] {
            assert_eq!(replace_ca_data(text, "new").as_deref(), expected, "{text}");
        }
    }
}
