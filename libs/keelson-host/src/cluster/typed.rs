//! Reads built-in kinds as typed objects.

use anyhow::Result;
use api::Object;
use api::core::v1::Secret;
use serde_json::Value;

use super::api::{ApiClient, is_not_found};

/// The API accepts any time in the year 9999, but the types end during its last two days.
const LAST_DAYS: &str = "9999-12-3";
const LAST_TIME: &str = "9999-12-30T00:00:00.000000Z";

/// A worker must not be able to make its Node unreadable, which would stop its own removal and every operation.
pub fn decode<K: Object>(mut object: Value) -> Result<K> {
    clamp_times(&mut object);
    Ok(K::from_value(object)?)
}

fn clamp_times(value: &mut Value) {
    match value {
        Value::String(text) if text.starts_with(LAST_DAYS) && text.ends_with('Z') => LAST_TIME.clone_into(text),
        Value::Array(items) => items.iter_mut().for_each(clamp_times),
        Value::Object(fields) => fields.values_mut().for_each(clamp_times),
        _ => (),
    }
}

/// The items of a list response that are objects of this kind.
pub(super) fn readable_items<K: Object>(list: &Value) -> Vec<K> {
    let items = list["items"].as_array().into_iter().flatten();
    items.filter_map(|item| decode(item.clone()).ok()).collect()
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
            object => decode(object?).map(Some),
        }
    }

    pub async fn list_objects<K: Object>(&self, path: &str) -> Result<Vec<K>> {
        self.list_labeled(path, "").await
    }

    pub async fn list_labeled<K: Object>(&self, path: &str, label_selector: &str) -> Result<Vec<K>> {
        self.list(path, label_selector).await?.into_iter().map(decode).collect()
    }
}

#[cfg(test)]
mod tests {
    use api::core::v1::Node;
    use serde_json::json;

    use super::*;
    use crate::cluster::nodes::is_ready;

    #[test]
    fn node_with_an_extreme_time_is_readable() {
        for time in ["9999-12-31T23:59:59Z", "9999-12-30T23:59:59Z"] {
            let ready = json!({"type": "Ready", "status": "True", "lastHeartbeatTime": time});
            let taint = json!({"key": "a", "effect": "NoExecute", "timeAdded": time});
            let node = json!({"spec": {"taints": [taint]}, "status": {"conditions": [ready]}});
            assert!(Node::from_value(node.clone()).is_err(), "{time} needs no clamping");
            assert!(is_ready(&decode(node).unwrap()), "{time}");
        }
    }
}
