//! The state of a CA rotation in progress: a Secret sealed with the store encryption key, so that only control plane
//! nodes can open it. Any of them can resume the rotation.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use api::Object;
use api::core::v1::{ConfigMap, Secret};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::api::ApiClient;
use super::sealed;
use super::typed::secret_value;
use crate::pki::rotation::{CaRotation, RotationStage, SharedKeyFiles};

const SECRETS_PATH: &str = "/api/v1/namespaces/kube-system/secrets";
const SECRET_NAME: &str = "keelson-authority";
/// The data key in the Secret, and the file name inside the sealed data.
const SEALED_DATA_KEY: &str = "sealed";
const STATE_FILE_NAME: &str = "change";

/// Reads the store encryption key from `pki`.
pub fn sealing_key(pki: &Path) -> Result<String> {
    let path = pki.join("encryption.key");
    let key = std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
    Ok(key.trim().to_owned())
}

/// The rotation in progress, if any.
pub async fn read(api: &ApiClient, key: &str) -> Result<Option<CaRotation>> {
    let secret = read_secret(api).await?;
    secret.map(|secret| open(&secret, key)).transpose()
}

/// Needs no key.
pub async fn is_in_progress(api: &ApiClient) -> Result<bool> {
    Ok(read_secret(api).await?.is_some())
}

async fn read_secret(api: &ApiClient) -> Result<Option<Secret>> {
    api.get_object(&format!("{SECRETS_PATH}/{SECRET_NAME}")).await
}

fn open(secret: &Secret, key: &str) -> Result<CaRotation> {
    let wrong = || {
        format!(
            "Secret kube-system/{SECRET_NAME} was not written by `keelson pki rotate-ca` or cannot be decrypted here; it may hold the only copy of the new CA, so run the command on another control plane node, and save the Secret before you delete it"
        )
    };
    let read = || {
        let sealed = secret_value(secret, SEALED_DATA_KEY).unwrap_or_default();
        let files = sealed::open(sealed, key)?;
        anyhow::Ok(serde_json::from_str(
            files.get(STATE_FILE_NAME).map_or("", String::as_str),
        )?)
    };
    read().with_context(wrong)
}

fn sealed_data(change: &CaRotation, key: &str) -> Result<Value> {
    let files = SharedKeyFiles::from([(STATE_FILE_NAME.to_owned(), serde_json::to_string(change)?)]);
    Ok(json!({ SEALED_DATA_KEY: STANDARD.encode(sealed::seal(&files, key)?) }))
}

/// Fails if a rotation is in progress, whose CA must not be overwritten.
pub async fn create(api: &ApiClient, key: &str, change: &CaRotation) -> Result<()> {
    let secret = json!({"metadata": {"name": SECRET_NAME}, "data": sealed_data(change, key)?});
    api.create(SECRETS_PATH, &secret).await.map(drop)
}

/// Fails unless `expected` is still stored.
pub async fn advance(api: &ApiClient, key: &str, expected: &CaRotation, stage: RotationStage) -> Result<()> {
    const ADVANCED: &str = "another agent has advanced the rotation";
    let secret = read_secret(api).await?.context(ADVANCED)?;
    ensure!(open(&secret, key)? == *expected, ADVANCED);
    let mut change = expected.clone();
    change.stage = stage;
    let metadata = json!({"resourceVersion": secret.resource_version()});
    let patch = json!({"metadata": metadata, "data": sealed_data(&change, key)?});
    api.patch(&format!("{SECRETS_PATH}/{SECRET_NAME}"), &patch)
        .await
        .map(drop)
}

pub async fn delete(api: &ApiClient) -> Result<()> {
    api.delete(&format!("{SECRETS_PATH}/{SECRET_NAME}")).await.map(drop)
}

/// The publicly readable copy of the root CA ConfigMap that every namespace has.
const ROOT_CA_PATH: &str = "/api/v1/namespaces/kube-public/configmaps/kube-root-ca.crt";

/// The CA bundle that the cluster publishes.
pub async fn published_ca_bundle(api: &ApiClient) -> Result<String> {
    let shown = ConfigMap::from_value(api.get(ROOT_CA_PATH).await?)?;
    Ok(shown.data.unwrap_or_default().remove("ca.crt").unwrap_or_default())
}

/// The shared control plane keys of a rotation in progress, read with the credentials in `pki`.
pub(crate) async fn pending_shared_keys(pki: &Path) -> Result<Option<SharedKeyFiles>> {
    let api = ApiClient::from_kubeconfig(&pki.join("kube-controller-manager.kubeconfig"))?;
    let change = read(&api, &sealing_key(pki)?).await?;
    Ok(change.map(|change| change.files()))
}
