//! Typed calls for the kinds of `keelson.dev`. The namespace is empty for a cluster-scoped kind.

use anyhow::Result;
use api::CustomKind;
use api::meta::ObjectMeta;
use client::{CustomObject, TypedObject};
use serde_json::Value;

use super::api::{ApiClient, is_not_found, percent_encode, status_code};
use super::config_store::random_hex;

pub(super) fn collection<K: CustomKind>(namespace: &str) -> String {
    let scope = match namespace {
        "" => String::new(),
        namespace => format!("/namespaces/{}", percent_encode(namespace)),
    };
    format!("/apis/{}{scope}/{}", K::api_version(), K::RESOURCE)
}

fn path<K: CustomKind>(namespace: &str, name: &str) -> String {
    format!("{}/{}", collection::<K>(namespace), percent_encode(name))
}

pub(super) fn parse<K: CustomKind>(object: &Value) -> Result<TypedObject<K>> {
    Ok(CustomObject::read(object.to_string().as_bytes())?)
}

impl ApiClient {
    pub async fn get_custom<K: CustomKind>(&self, namespace: &str, name: &str) -> Result<Option<TypedObject<K>>> {
        match self.read(&path::<K>(namespace, name)).await {
            Err(error) if is_not_found(&error) => Ok(None),
            json => Ok(Some(CustomObject::read(&json?)?)),
        }
    }

    /// Empty if the cluster's release does not have the kind.
    pub async fn list_custom<K: CustomKind>(&self, namespace: &str) -> Result<Vec<TypedObject<K>>> {
        match self.list(&collection::<K>(namespace), "").await {
            Err(error) if is_not_found(&error) => Ok(Vec::new()),
            objects => objects?.iter().map(parse).collect(),
        }
    }

    pub async fn create_custom<K: CustomKind>(&self, metadata: &ObjectMeta, spec: &K) -> Result<TypedObject<K>> {
        let collection = collection::<K>(metadata.namespace.as_deref().unwrap_or_default());
        parse(&self.create(&collection, &client::new_object(metadata, spec)).await?)
    }

    /// Names the object with `prefix` and a random suffix. With `generateName`, a request that times out and is sent to
    /// a second API server would create a second object.
    pub async fn create_custom_once<K: CustomKind>(
        &self,
        prefix: &str,
        metadata: &ObjectMeta,
        spec: &K,
    ) -> Result<TypedObject<K>> {
        // Long enough that a conflict can only be with the first attempt.
        let name = format!("{prefix}{}", random_hex::<5>()?);
        let metadata = ObjectMeta {
            name: Some(name.clone()),
            ..metadata.clone()
        };
        match self.create_custom(&metadata, spec).await {
            Err(error) if status_code(&error) == Some(409) => {
                let namespace = metadata.namespace.as_deref().unwrap_or_default();
                self.get_custom(namespace, &name).await?.ok_or(error)
            }
            created => created,
        }
    }

    /// Applies a merge patch.
    pub async fn patch_custom<K: CustomKind>(
        &self,
        namespace: &str,
        name: &str,
        patch: &Value,
    ) -> Result<TypedObject<K>> {
        parse(&self.patch(&path::<K>(namespace, name), patch).await?)
    }

    /// Returns whether it existed.
    pub async fn delete_custom<K: CustomKind>(&self, namespace: &str, name: &str) -> Result<bool> {
        self.delete(&path::<K>(namespace, name)).await
    }
}
