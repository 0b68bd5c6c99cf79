//! Typed reads of the built-in kinds.

use anyhow::Result;
use api::Object;

use super::api::{ApiClient, is_not_found};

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
}
