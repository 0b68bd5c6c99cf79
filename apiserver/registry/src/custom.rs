//! Pipeline support for custom resources: conversion between the stored and the requested version, which may need a
//! webhook, and deletion of all objects of a CRD. For built-in kinds this costs one pointer check.

use std::sync::Arc;
use std::time::Duration;

use api::Error;
use bytes::Bytes;
use extensions::convert::SharedConversionWebhooks;
use extensions::custom::CustomStrategy;
use extensions::definition::{condition, list};
use serde_json::Value;
use store::{ListQuery, MAX_VALUE_BYTES, ReadAt, StoreEntry};
use types::access::{RequestAttributes, UserInfo};
use types::errors::store_error;
use types::meta;
use types::options::{DeleteOptions, WriteOptions};

use super::delete::DeletionCause;
use super::{AuthorizedRequest, Registry, ServedResource};

/// How long a request waits for an established CRD to reach this server's catalog.
const NEW_KIND_TIMEOUT: Duration = Duration::from_secs(1);

/// Converts entries to the requested version in one review.
///
/// # Errors
/// 500 if the webhook fails.
pub(super) async fn call_webhook(
    webhooks: &SharedConversionWebhooks,
    custom: &CustomStrategy,
    entries: &[Arc<StoreEntry>],
) -> Result<Vec<Arc<StoreEntry>>, Error> {
    let objects = entries
        .iter()
        .map(|entry| custom.as_written(&entry.value))
        .collect::<Result<Vec<Value>, Error>>()?;
    let objects = webhooks.convert(custom, &custom.version().name, objects).await?;
    let mut converted = Vec::with_capacity(entries.len());
    for (old, mut object) in entries.iter().zip(objects) {
        custom.normalize(&mut object).map_err(Error::internal)?;
        let value = api::codec::set_resource_version(&custom.encode(&object)?, old.revision);
        converted.push(Arc::new(StoreEntry::new(
            old.key.clone(),
            old.create_revision,
            old.revision,
            value.into(),
            old.expires_at,
        )));
    }
    Ok(converted)
}

impl Registry {
    /// Converts one entry to the requested version.
    ///
    /// # Errors
    /// 500 if a webhook fails.
    pub(super) async fn convert_entry(
        &self,
        kind: &ServedResource,
        entry: Arc<StoreEntry>,
    ) -> Result<Arc<StoreEntry>, Error> {
        let Some(custom) = kind.custom().filter(|custom| custom.needs_webhook(&entry.value)) else {
            return Ok(entry);
        };
        let converted = call_webhook(self.catalog.webhooks(), custom, &[entry]).await?.pop();
        converted.ok_or_else(|| Error::internal("conversion lost an object"))
    }

    /// Encodes an object of the requested version for storage, without a resource version.
    ///
    /// # Errors
    /// 400 if it does not match the schema; 500 if a webhook fails.
    pub(super) async fn encode_for_storage(&self, kind: &ServedResource, object: &Value) -> Result<Bytes, Error> {
        let Some(custom) = kind.custom() else {
            return kind.encode(object);
        };
        let storage = custom.definition.storage();
        if storage.name == custom.version().name {
            return custom.encode(object);
        }
        if !custom.converts_to(&storage.name) {
            return custom.encode_for_storage(&mut object.clone());
        }
        let webhooks = self.catalog.webhooks();
        let converted = webhooks.convert(custom, &storage.name, vec![object.clone()]).await?;
        let converted = converted.into_iter().next();
        custom.encode_for_storage(&mut converted.ok_or_else(|| Error::internal("conversion lost an object"))?)
    }

    /// Like `encode_for_storage`, but drops managed fields if the object is otherwise too large, unless this is an
    /// apply, which depends on them.
    ///
    /// # Errors
    /// As [`Registry::encode_for_storage`].
    pub(super) async fn encode_within_size_limit(
        &self,
        kind: &ServedResource,
        object: &Value,
        options: &WriteOptions,
    ) -> Result<Bytes, Error> {
        let value = self.encode_for_storage(kind, object).await?;
        if value.len() <= MAX_VALUE_BYTES || options.applied {
            return Ok(value);
        }
        let mut object = object.clone();
        match meta::metadata_mut(&mut object).remove("managedFields") {
            Some(_) => self.encode_for_storage(kind, &object).await,
            None => Ok(value),
        }
    }

    /// Finds a kind that was just established, possibly by another server: its CRD is in the store but not yet in the
    /// catalog.
    pub(super) async fn find_newly_established(&self, attributes: &RequestAttributes) -> Option<Arc<ServedResource>> {
        let (group, version, resource) = (&attributes.group, &attributes.version, &attributes.resource);
        let definitions = super::find("apiextensions.k8s.io", "v1", "customresourcedefinitions")?;
        let key = definitions.key("", &format!("{resource}.{group}"));
        let entry = self.store.get(&key, ReadAt::Latest).await.ok()??;
        let crd = definitions.stored_value(&entry).ok()?;
        let served = list(&crd, "/spec/versions").iter().any(|served| {
            served.get("name").and_then(Value::as_str) == Some(version)
                && served.get("served") == Some(&Value::Bool(true))
        });
        if condition(&crd, "Established") != Some("True") || !served {
            return None;
        }
        let found = self.catalog.wait(group, version, resource);
        tokio::time::timeout(NEW_KIND_TIMEOUT, found).await.ok()
    }

    /// Deletes all objects of a kind whose CRD is being deleted. Returns how many are still held by finalizers.
    ///
    /// # Errors
    /// Store errors.
    pub(crate) async fn delete_all_custom_objects(&self, kind: &Arc<ServedResource>) -> Result<usize, Error> {
        let query = ListQuery {
            prefix: &kind.prefix,
            start_after: None,
            limit: 0,
            at: ReadAt::Latest,
        };
        let entries = self.store.list(query).await.map_err(store_error)?.entries;
        let user = Arc::new(UserInfo::apiserver());
        let mut left = 0;
        for entry in entries {
            let mut parts = entry.key.rsplit('/');
            let name = parts.next().unwrap_or_default();
            let namespace = parts.next().unwrap_or_default();
            let resource = (&*kind.info.group, &*kind.info.version, &*kind.info.resource);
            let attributes = RequestAttributes::for_resource("delete", resource).named(namespace, name);
            let access = AuthorizedRequest {
                user: user.clone(),
                attributes,
                kind: kind.clone(),
                memory: Arc::default(),
                _sealed: super::Sealed,
            };
            match self
                .delete_with_cause(&access, &DeleteOptions::default(), DeletionCause::Definition)
                .await
            {
                Ok(removed) => left += usize::from(!removed.gone),
                Err(error) if error.is_not_found() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(left)
    }
}
