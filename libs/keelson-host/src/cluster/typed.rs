//! Typed reads of the built-in kinds.

use anyhow::Result;
use api::Object;
use api::core::v1::Secret;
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

/// The items of a list response, as by [`read_tolerantly`].
pub(super) fn readable_items<K: Object>(list: &Value) -> Vec<K> {
    let items = list["items"].as_array().into_iter().flatten();
    items.filter_map(read_tolerantly).collect()
}

pub(super) fn secret_value<'a>(secret: &'a Secret, key: &str) -> Option<&'a [u8]> {
    Some(secret.data.as_ref()?.get(key)?.0.as_slice())
}

impl ApiClient {
    /// Empty if the Secret or the key is missing.
    pub(super) async fn get_secret_value(&self, path: &str, key: &str) -> Result<Vec<u8>> {
        let secret: Secret = read_tolerantly(&self.get_optional(path).await?).unwrap_or_default();
        Ok(secret_value(&secret, key).unwrap_or_default().to_vec())
    }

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

#[cfg(test)]
mod tests {
    use api::core::v1::Node;
    use serde_json::json;

    use super::*;

    #[test]
    fn node_with_an_extreme_time_stays_in_the_list() {
        let ready = json!({"type": "Ready", "status": "True", "lastHeartbeatTime": "9999-12-31T23:59:59Z"});
        let odd = json!({"metadata": {"name": "odd"}, "status": {"conditions": [ready]}});
        let nodes: Vec<Node> = readable_items(&json!({"items": [odd, {"metadata": {"name": "plain"}}]}));
        assert_eq!(Vec::from_iter(nodes.iter().map(Object::name)), ["odd", "plain"]);
    }
}
