//! Reads the objects of a namespace for a backup.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use api::{At as _, Object as _};
use keelson_host::backups::objects::{MAX_BYTES, ObjectFiles};
use keelson_host::cluster::api::{ApiClient, percent_encode, status_code};
use serde::Deserialize;
use serde_json::Value;

use super::discovery::{Discovery, Resource, is_built_in};
use super::{Header, live_namespace, saved};
use crate::readiness::ready_server;

/// A page of objects of the largest size must not exceed the limit of a whole backup by itself.
const PAGE_SIZE: usize = 40;

#[derive(Default)]
pub(super) struct Collection {
    pub files: ObjectFiles,
    /// The API versions and resources that could not be read.
    unread: Vec<String>,
    /// The Services whose Endpoints a controller writes.
    selecting_services: BTreeSet<String>,
}

#[derive(Deserialize)]
struct Page {
    items: Option<Vec<Value>>,
    #[serde(default)]
    metadata: PageMetadata,
}

#[derive(Default, Deserialize)]
struct PageMetadata {
    r#continue: Option<String>,
}

impl Collection {
    /// `None` if the namespace is being deleted, because some of its objects may be gone.
    pub async fn read(api: &ApiClient, discovery: &Discovery, namespace: &str, uid: &str) -> Result<Option<Self>> {
        let mut api = ready_server(api).await?;
        api.limits.size = MAX_BYTES;
        let mut resources = Vec::from_iter(&discovery.resources);
        let mut names = BTreeSet::new();
        resources.retain(|it| saved::is_saved_kind((&it.group, &it.kind)) && names.insert(it.full_name()));
        resources.sort_by_key(|it| it.kind != "Service");
        let mut collection = Self {
            unread: discovery.unavailable.clone(),
            ..Self::default()
        };
        for resource in resources {
            match collection.add_all(&api, resource, namespace).await {
                // As when a conversion webhook is down.
                Err(error) if !is_built_in(&resource.group) && status_code(&error).is_some() => {
                    collection.unread.push(resource.full_name());
                }
                added => added.with_context(|| format!("cannot back up its {}", resource.full_name()))?,
            }
        }
        let Some(live) = live_namespace(&api, namespace, uid).await? else {
            return Ok(None);
        };
        let mut object = live.to_value();
        saved::normalize(&mut object);
        collection.files.add("namespaces", namespace, &object)?;
        Ok(Some(collection))
    }

    async fn add_all(&mut self, api: &ApiClient, resource: &Resource, namespace: &str) -> Result<()> {
        let first_page = format!("{}?limit={PAGE_SIZE}", resource.collection(namespace));
        let mut path = first_page.clone();
        loop {
            let page: Page = serde_json::from_slice(&api.read(&path).await?)?;
            for object in page.items.into_iter().flatten() {
                self.add(resource, object)?;
            }
            let Some(token) = page.metadata.r#continue.filter(|token| !token.is_empty()) else {
                return Ok(());
            };
            path = format!("{first_page}&continue={}", percent_encode(&token));
        }
    }

    fn add(&mut self, resource: &Resource, mut object: Value) -> Result<()> {
        // The items of a built-in list have neither.
        let fields = object.as_object_mut().context("an item is not an object")?;
        fields.insert("apiVersion".into(), resource.api_version.as_str().into());
        fields.insert("kind".into(), resource.kind.as_str().into());
        let header = Header::of(&object);
        match header.group_kind() {
            ("", "Service") if object.at("/spec/selector").is_some() => {
                self.selecting_services.insert(header.name().to_owned());
            }
            ("", "Endpoints") if self.selecting_services.contains(header.name()) => return Ok(()),
            _ => (),
        }
        if saved::is_saved(&header, &object) {
            saved::normalize(&mut object);
            self.files.add(&resource.full_name(), header.name(), &object)?;
        }
        Ok(())
    }

    pub fn gap(&self) -> Option<String> {
        let unread = self.unread.join(", ");
        (!unread.is_empty()).then(|| format!("the backup lacks {unread}; check their API servers and webhooks"))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_endpoints_that_no_controller_writes_are_saved() -> Result<()> {
        let resource = |kind: &str| Resource {
            group: String::new(),
            api_version: "v1".into(),
            kind: kind.into(),
            plural: kind.to_lowercase(),
            aliases: Vec::new(),
        };
        for (spec, expected) in [(json!({}), true), (json!({"selector": {"a": "b"}}), false)] {
            let mut collection = Collection::default();
            collection.add(&resource("Service"), json!({"metadata": {"name": "db"}, "spec": spec}))?;
            let digest = collection.files.digest();
            collection.add(&resource("Endpoints"), json!({"metadata": {"name": "db"}}))?;
            assert_eq!(collection.files.digest() != digest, expected, "{spec}");
        }
        Ok(())
    }
}
