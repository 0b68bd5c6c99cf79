//! REST calls for objects of any kind, which are therefore JSON values.

use std::collections::HashMap;

use anyhow::Result;
use hyper::Method;
use keelson_host::cluster::api::{ApiClient, JSON, percent_encode};
use keelson_host::cluster::discovery;
use serde_json::{Value, json};

use super::plan::ObjectId;
use crate::readiness::ready_server;

const FIELD_MANAGER: &str = "keelson-manifests";

#[derive(Clone)]
pub(super) struct ServedResource {
    group_path: String,
    plural: String,
    pub is_namespaced: bool,
}

impl ServedResource {
    pub(super) fn path(&self, id: &ObjectId) -> String {
        let namespace = id
            .namespace
            .as_ref()
            .filter(|_| self.is_namespaced)
            .map(|name| format!("/namespaces/{}", percent_encode(name)));
        format!(
            "{}{}/{}/{}",
            self.group_path,
            namespace.unwrap_or_default(),
            self.plural,
            percent_encode(&id.name)
        )
    }
}

/// Uses one API server, which therefore knows each CustomResourceDefinition that it has listed in discovery.
pub(super) struct ObjectClient {
    api: ApiClient,
    /// By group path and kind.
    resources: HashMap<(String, String), ServedResource>,
}

impl ObjectClient {
    pub(super) async fn connect(api: &ApiClient) -> Result<Self> {
        Ok(Self {
            api: ready_server(api).await?,
            resources: HashMap::new(),
        })
    }

    /// `None` if the kind is not served in this version.
    pub(super) async fn discover(&mut self, id: &ObjectId, version: &str) -> Result<Option<ServedResource>> {
        let group_path = match id.group.as_str() {
            "" => format!("/api/{}", percent_encode(version)),
            group => format!("/apis/{}/{}", percent_encode(group), percent_encode(version)),
        };
        let key = (group_path.clone(), id.kind.clone());
        if !self.resources.contains_key(&key) {
            let listed = discovery::resources(self.get(&group_path).await?)?;
            for entry in listed.into_iter().filter(|entry| !entry.name.contains('/')) {
                let resource = ServedResource {
                    group_path: group_path.clone(),
                    plural: entry.name,
                    is_namespaced: entry.namespaced,
                };
                self.resources.insert((group_path.clone(), entry.kind), resource);
            }
        }
        Ok(self.resources.get(&key).cloned())
    }

    /// The version in which an object was applied may have been removed since.
    async fn discover_any_version(&mut self, id: &ObjectId) -> Result<Option<ServedResource>> {
        if id.group.is_empty() {
            return self.discover(id, "v1").await;
        }
        let group = self.get(&format!("/apis/{}", percent_encode(&id.group))).await?;
        for entry in discovery::versions(group)? {
            if let Some(resource) = self.discover(id, &entry.version).await? {
                return Ok(Some(resource));
            }
        }
        Ok(None)
    }

    /// The object's path and content, if it exists.
    pub(super) async fn find(&mut self, id: &ObjectId) -> Result<Option<(String, Value)>> {
        let Some(resource) = self.discover_any_version(id).await? else {
            return Ok(None);
        };
        let path = resource.path(id);
        let live = self.get(&path).await?;
        Ok((!live.is_null()).then_some((path, live)))
    }

    /// Null if not found.
    pub(super) async fn get(&self, path: &str) -> Result<Value> {
        self.api.get_optional(path).await
    }

    pub(super) async fn apply(&self, path: &str, object: &Value, is_dry_run: bool) -> Result<Value> {
        let dry_run = if is_dry_run { "&dryRun=All" } else { "" };
        let path = format!("{path}?fieldManager={FIELD_MANAGER}&force=true&fieldValidation=Strict{dry_run}");
        self.send(Method::PATCH, &path, "application/apply-patch+yaml", object)
            .await
    }

    /// Sets or removes an annotation, unless the object has changed since `live`.
    pub(super) async fn annotate(&self, path: &str, live: &Value, key: &str, value: Option<String>) -> Result<()> {
        let patch =
            json!({"metadata": {"resourceVersion": live["metadata"]["resourceVersion"], "annotations": {key: value}}});
        self.send(Method::PATCH, path, "application/merge-patch+json", &patch)
            .await
            .map(drop)
    }

    /// Deletes the object and its dependents, unless it has changed since `live`.
    pub(super) async fn delete(&self, path: &str, live: &Value) -> Result<()> {
        let unchanged = json!({"uid": live["metadata"]["uid"], "resourceVersion": live["metadata"]["resourceVersion"]});
        let options = json!({"propagationPolicy": "Background", "preconditions": unchanged});
        self.send(Method::DELETE, path, JSON, &options).await.map(drop)
    }

    async fn send(&self, method: Method, path: &str, content_type: &str, body: &Value) -> Result<Value> {
        let headers = [
            ("accept", JSON),
            ("content-type", content_type),
            ("user-agent", FIELD_MANAGER),
        ];
        Ok(serde_json::from_slice(
            &self.api.send(method, path, &headers, Some(body)).await?,
        )?)
    }
}
