//! Reads and writes the ClusterConfiguration, and the Secrets that it refers to.

use std::collections::BTreeMap;

use anyhow::Result;
use api::core::v1::Secret;
use api::meta::ObjectMeta;
use base64::prelude::{BASE64_STANDARD, Engine};
use client::{CustomObject, TypedObject};
use hyper::Method;
use keelson_api::cluster_configuration::{
    ClusterConfigurationSpec as Spec, NAME, SecretKeyRef, SecretValue, TRANSFER_LABEL,
};
use serde_json::json;

use super::api::{ApiClient, percent_encode};
use super::config_store::{SECRET, SECRETS, digest, random_hex};
use super::custom;
use super::typed::secret_value;
use crate::config::ClusterConfig;
use crate::config::resource::{self, SecretValues};

pub type ClusterConfiguration = TypedObject<Spec>;

/// What a Secret can hold.
pub const MAX_VALUE_BYTES: usize = 1 << 20;
const FIELD_MANAGER: &str = "fieldManager=keelson";

pub async fn get(api: &ApiClient) -> Result<Option<ClusterConfiguration>> {
    api.get_custom("", NAME).await
}

/// The spec of a cluster that has `config` already, so that its secret keys keep their values.
pub fn spec_of(config: &ClusterConfig, present: Option<&ClusterConfiguration>) -> Spec {
    let (settings, secrets) = resource::split(config);
    let kept = |path| SecretValue {
        path,
        secret_key_ref: None,
    };
    Spec {
        settings,
        secret_values: secrets.into_keys().map(kept).collect(),
        rollout: present.map(|object| object.spec.rollout.clone()).unwrap_or_default(),
    }
}

/// Replaces the spec and adds annotations. Fails with a conflict if `read` is out of date.
pub async fn write(
    api: &ApiClient,
    read: Option<&ClusterConfiguration>,
    spec: &Spec,
    annotations: BTreeMap<String, String>,
) -> Result<ClusterConfiguration> {
    let collection = custom::collection::<Spec>("");
    let Some(read) = read else {
        let metadata = ObjectMeta {
            name: Some(NAME.into()),
            annotations: Some(annotations),
            ..ObjectMeta::default()
        };
        let created = api
            .create(
                &format!("{collection}?{FIELD_MANAGER}"),
                &client::new_object(&metadata, spec),
            )
            .await?;
        return custom::parse(&created);
    };
    let mut all_annotations = read.metadata.annotations.clone().unwrap_or_default();
    all_annotations.extend(annotations);
    let patch = json!([
        {"op": "add", "path": "/metadata/resourceVersion", "value": read.metadata.resource_version},
        {"op": "add", "path": "/metadata/annotations", "value": all_annotations},
        {"op": "add", "path": "/spec", "value": spec},
    ]);
    let path = format!("{collection}/{NAME}?{FIELD_MANAGER}");
    let headers = [("content-type", "application/json-patch+json")];
    let written = api.send(Method::PATCH, &path, &headers, Some(&patch)).await?;
    Ok(CustomObject::read(&written)?)
}

/// `None` if the Secret or its key is missing, or the value is no text.
pub async fn read_value(api: &ApiClient, reference: &SecretKeyRef) -> Result<Option<String>> {
    let path = format!("{SECRETS}/{}", percent_encode(&reference.name));
    let secret: Secret = api.get_object(&path).await?.unwrap_or_default();
    Ok(secret_value(&secret, &reference.key).and_then(|bytes| String::from_utf8(bytes.to_vec()).ok()))
}

/// Stores values of at most [`MAX_VALUE_BYTES`] in as few Secrets as hold them.
pub async fn store_values(api: &ApiClient, values: &SecretValues) -> Result<Vec<SecretValue>> {
    let prefix = transfer_prefix() + &random_hex::<4>()?;
    let mut secrets: Vec<BTreeMap<String, String>> = Vec::new();
    let mut used = 0;
    let mut stored = Vec::new();
    for (index, (path, value)) in values.iter().enumerate() {
        if secrets.is_empty() || used + value.len() > MAX_VALUE_BYTES {
            secrets.push(BTreeMap::new());
            used = 0;
        }
        used += value.len();
        let last = secrets.len() - 1;
        secrets[last].insert(index.to_string(), BASE64_STANDARD.encode(value));
        let reference = SecretKeyRef {
            name: format!("{prefix}-{last}"),
            key: index.to_string(),
            sha256: digest(value.as_bytes()),
        };
        stored.push(SecretValue {
            path: path.clone(),
            secret_key_ref: Some(reference),
        });
    }
    for (index, data) in secrets.iter().enumerate() {
        let secret = json!({"metadata": {"labels": {TRANSFER_LABEL: "true"}}, "data": data});
        api.upsert(SECRETS, &format!("{prefix}-{index}"), secret).await?;
    }
    Ok(stored)
}

/// The Secrets of [`store_values`] that the spec refers to.
pub fn transfer_secrets(spec: &Spec) -> impl Iterator<Item = &String> {
    let prefix = transfer_prefix();
    let references = spec.secret_values.iter().flat_map(|value| &value.secret_key_ref);
    let names = references.map(|reference| &reference.name);
    names.filter(move |name| name.starts_with(&prefix))
}

fn transfer_prefix() -> String {
    format!("{SECRET}-values-")
}

/// Deletes the Secrets of [`store_values`] that `is_due` selects, and returns the names of the others.
pub async fn delete_values(api: &ApiClient, is_due: impl Fn(&ObjectMeta) -> bool) -> Result<Vec<String>> {
    let mut kept = Vec::new();
    for Secret { metadata, .. } in api.list_labeled::<Secret>(SECRETS, TRANSFER_LABEL).await? {
        let name = metadata.name.clone().unwrap_or_default();
        if is_due(&metadata) {
            api.delete(&format!("{SECRETS}/{name}")).await?;
        } else {
            kept.push(name);
        }
    }
    Ok(kept)
}
