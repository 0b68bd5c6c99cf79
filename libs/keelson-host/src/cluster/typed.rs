//! Reads built-in kinds as typed objects.

use anyhow::Result;
use api::Object;
use api::core::v1::Secret;
use serde_json::Value;

use super::api::{ApiClient, is_not_found};

/// The items of a list response that are objects of this kind.
pub(super) fn readable_items<K: Object>(list: &Value) -> Vec<K> {
    let items = list["items"].as_array().into_iter().flatten();
    items.filter_map(|item| K::from_value(item.clone()).ok()).collect()
}

pub(super) fn secret_value<'a>(secret: &'a Secret, key: &str) -> Option<&'a [u8]> {
    Some(secret.data.as_ref()?.get(key)?.0.as_slice())
}

impl ApiClient {
    /// Empty if the Secret or the key is missing.
    pub(super) async fn get_secret_value(&self, path: &str, key: &str) -> Result<Vec<u8>> {
        let secret: Secret = self.get_object(path).await?.unwrap_or_default();
        Ok(secret_value(&secret, key).unwrap_or_default().to_vec())
    }

    pub async fn get_object<K: Object>(&self, path: &str) -> Result<Option<K>> {
        match self.get(path).await {
            Err(error) if is_not_found(&error) => Ok(None),
            object => Ok(Some(K::from_value(object?)?)),
        }
    }

    pub async fn list_objects<K: Object>(&self, path: &str) -> Result<Vec<K>> {
        self.list_labeled(path, "").await
    }

    pub async fn list_labeled<K: Object>(&self, path: &str, label_selector: &str) -> Result<Vec<K>> {
        let objects = self.list(path, label_selector).await?.into_iter();
        Ok(objects.map(K::from_value).collect::<Result<_, _>>()?)
    }
}
