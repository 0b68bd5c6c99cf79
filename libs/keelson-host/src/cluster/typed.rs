//! Reads built-in kinds as typed objects.

use anyhow::{Context as _, Result};
use api::Object;
use api::core::v1::{ConfigMap, Secret};
use serde::Deserialize;
use serde_json::Value;

use super::api::{ApiClient, is_not_found};

pub(super) fn secret_value<'a>(secret: &'a Secret, key: &str) -> Option<&'a [u8]> {
    Some(secret.data.as_ref()?.get(key)?.0.as_slice())
}

pub fn config_map_value<'a>(map: &'a ConfigMap, key: &str) -> Option<&'a str> {
    Some(map.data.as_ref()?.get(key)?.as_str())
}

impl ApiClient {
    /// The API server's version, such as `v1.35.0+keelson-0.1.0`. Empty if it reports none.
    pub async fn git_version(&self) -> Result<String> {
        #[derive(Default, Deserialize)]
        #[serde(default, rename_all = "camelCase")]
        struct Version {
            git_version: String,
        }
        let version: Version = serde_json::from_value(self.get("/version").await?).unwrap_or_default();
        Ok(version.git_version)
    }

    /// Empty if the Secret or the key is missing.
    pub(super) async fn get_secret_value(&self, path: &str, key: &str) -> Result<Vec<u8>> {
        let secret: Secret = self.get_object(path).await?.unwrap_or_default();
        Ok(secret_value(&secret, key).unwrap_or_default().to_vec())
    }

    pub async fn get_object<K: Object>(&self, path: &str) -> Result<Option<K>> {
        match self.get(path).await {
            Err(error) if is_not_found(&error) => Ok(None),
            object => K::from_value(object?)
                .map(Some)
                .with_context(|| format!("cannot read {path}")),
        }
    }

    pub async fn list_objects<K: Object>(&self, path: &str) -> Result<Vec<K>> {
        self.list_labeled(path, "").await
    }

    pub async fn list_labeled<K: Object>(&self, path: &str, label_selector: &str) -> Result<Vec<K>> {
        let objects = self.list(path, label_selector).await?.into_iter();
        let decode = |object: Value| {
            let name = object["metadata"]["name"].to_string();
            K::from_value(object).with_context(|| format!("cannot read {name} in {path}"))
        };
        objects.map(decode).collect()
    }
}
