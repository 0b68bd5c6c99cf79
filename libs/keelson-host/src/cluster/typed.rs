//! Typed reads of the built-in kinds.

use anyhow::Result;
use api::Object;
use serde_json::Value;

use super::api::{ApiClient, is_not_found};

/// A worker can write a time that the types cannot hold. Such an object is read without the parts that have those times.
pub(super) fn read_tolerantly<K: Object>(object: &Value) -> Option<K> {
    if let Ok(typed) = K::from_value(object.clone()) {
        return Some(typed);
    }
    let mut object = object.clone();
    object.as_object_mut()?.remove("status");
    object.get_mut("metadata")?.as_object_mut()?.remove("managedFields");
    K::from_value(object).ok()
}

impl ApiClient {
    pub async fn get_object<K: Object>(&self, path: &str) -> Result<Option<K>> {
        match self.get(path).await {
            Err(error) if is_not_found(&error) => Ok(None),
            object => Ok(Some(K::from_value(object?)?)),
        }
    }

    pub async fn list_objects<K: Object>(&self, path: &str) -> Result<Vec<K>> {
        let objects = self.list(path, "").await?.into_iter();
        Ok(objects.map(K::from_value).collect::<Result<_, _>>()?)
    }

    /// One object that cannot be decoded does not fail the list: it loses its status, or else is left out.
    pub async fn list_readable<K: Object>(&self, path: &str, label_selector: &str) -> Result<Vec<K>> {
        let objects = self.list(path, label_selector).await?;
        Ok(objects.iter().filter_map(read_tolerantly).collect())
    }
}
