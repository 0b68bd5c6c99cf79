//! Resources served by aggregated API servers. gRPC does not carry them, so they are listed and deleted over REST.

use std::collections::{BTreeMap, BTreeSet};

use api::meta::ObjectMeta;
use client::{Client, ResourcePath};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::json;

const API_SERVICES_PATH: ResourcePath<'static> = ResourcePath {
    group: "apiregistration.k8s.io",
    version: "v1",
    namespace: "",
    resource: "apiservices",
    name: "",
    subresource: "",
};

/// A resource served by an aggregated API server.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct AggregatedResource {
    pub group: String,
    /// The preferred version.
    pub version: String,
    pub resource: String,
    pub namespaced: bool,
}

impl AggregatedResource {
    fn path<'a>(&'a self, namespace: &'a str, name: &'a str) -> ResourcePath<'a> {
        ResourcePath {
            group: &self.group,
            version: &self.version,
            namespace,
            resource: &self.resource,
            name,
            subresource: "",
        }
    }

    /// Lists object metadata, in one namespace or in all.
    pub(crate) async fn list(&self, client: &Client, namespace: &str) -> client::Result<Vec<ObjectMeta>> {
        let list: PartialObjectList = client.read(&self.path(namespace, ""), &[]).await?;
        Ok(list
            .items
            .unwrap_or_default()
            .into_iter()
            .map(|item| item.metadata)
            .collect())
    }

    /// Deletes all objects in a namespace.
    pub(crate) async fn delete_all(&self, client: &Client, namespace: &str) -> client::Result<()> {
        let options = json!({"apiVersion": "v1", "kind": "DeleteOptions", "propagationPolicy": "Background"});
        client.delete(&self.path(namespace, ""), &options).await
    }

    /// Deletes one object, with UID and resource version preconditions.
    pub(crate) async fn delete(&self, client: &Client, object: &ObjectMeta) -> client::Result<()> {
        let options = json!({
            "apiVersion": "v1", "kind": "DeleteOptions", "propagationPolicy": "Background",
            "preconditions": {"uid": object.uid, "resourceVersion": object.resource_version},
        });
        let (namespace, name) = (object.namespace.as_deref(), object.name.as_deref());
        let path = self.path(namespace.unwrap_or_default(), name.unwrap_or_default());
        client.delete(&path, &options).await
    }
}

impl std::fmt::Display for AggregatedResource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}", self.resource, self.group)
    }
}

#[derive(Deserialize)]
struct PartialObjectList {
    items: Option<Vec<PartialObject>>,
}

#[derive(Deserialize)]
struct PartialObject {
    #[serde(default)]
    metadata: ObjectMeta,
}

#[derive(Deserialize)]
struct ApiServiceList {
    items: Vec<ApiService>,
}

#[derive(Deserialize)]
struct ApiService {
    spec: ApiServiceSpec,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ApiServiceSpec {
    #[serde(default)]
    group: String,
    version: String,
    service: Option<serde::de::IgnoredAny>,
    #[serde(default)]
    version_priority: i64,
}

#[derive(Clone, Deserialize)]
struct DiscoveryResourceList {
    #[serde(default)]
    resources: Vec<DiscoveryResource>,
}

#[derive(Clone, Deserialize)]
struct DiscoveryResource {
    name: String,
    #[serde(default)]
    namespaced: bool,
    #[serde(default)]
    verbs: Vec<String>,
}

type GroupVersion = (String, String);

/// The resources that support list and delete, each in the first version that serves it.
fn deletable_resources(groups: &[(GroupVersion, DiscoveryResourceList)]) -> Vec<AggregatedResource> {
    let mut seen = BTreeSet::new();
    let mut found = Vec::new();
    for ((group, version), list) in groups {
        for resource in &list.resources {
            let has = |verb: &str| resource.verbs.iter().any(|supported| supported == verb);
            if !resource.name.contains('/')
                && has("list")
                && has("delete")
                && seen.insert((group.clone(), resource.name.clone()))
            {
                found.push(AggregatedResource {
                    group: group.clone(),
                    version: version.clone(),
                    resource: resource.name.clone(),
                    namespaced: resource.namespaced,
                });
            }
        }
    }
    found
}

/// Cached discovery of aggregated API servers.
#[derive(Default)]
pub(crate) struct AggregatedDiscovery {
    /// The last successful discovery response of each group version.
    last_responses: Mutex<BTreeMap<GroupVersion, DiscoveryResourceList>>,
}

impl AggregatedDiscovery {
    /// Returns the deletable aggregated resources and the group versions whose discovery failed. An unreachable
    /// server's cached response is used if there is one.
    pub(crate) async fn discover(&self, client: &Client) -> client::Result<(Vec<AggregatedResource>, Vec<String>)> {
        let services: ApiServiceList = client.read(&API_SERVICES_PATH, &[]).await?;
        let mut services: Vec<ApiServiceSpec> = services.items.into_iter().map(|service| service.spec).collect();
        services.retain(|spec| spec.service.is_some());
        services.sort_by_key(|spec| std::cmp::Reverse(spec.version_priority));
        let (mut groups, mut failures) = (Vec::new(), Vec::new());
        for ApiServiceSpec { group, version, .. } in services {
            let path = ResourcePath {
                group: &group,
                version: &version,
                ..ResourcePath::default()
            };
            let key = (group.clone(), version.clone());
            match client.read::<DiscoveryResourceList>(&path, &[]).await {
                Ok(list) => {
                    self.last_responses.lock().insert(key.clone(), list.clone());
                    groups.push((key, list));
                }
                Err(error) => match self.last_responses.lock().get(&key).cloned() {
                    Some(list) => groups.push((key, list)),
                    None => failures.push(format!("{group}/{version}: {error}")),
                },
            }
        }
        let served: BTreeSet<&GroupVersion> = groups.iter().map(|(key, _)| key).collect();
        self.last_responses.lock().retain(|key, _| served.contains(key));
        Ok((deletable_resources(&groups), failures))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deletable_resources_are_deduplicated() {
        let list = |text: &str| serde_json::from_str::<DiscoveryResourceList>(text).unwrap();
        let key = |version: &str| ("a.example".to_owned(), version.to_owned());
        let groups = [
            (
                key("v2"),
                list(
                    r#"{"resources": [{"name": "things", "namespaced": true, "verbs": ["get", "list", "delete"]},
                    {"name": "things/status", "namespaced": true, "verbs": ["list", "delete"]},
                    {"name": "figures", "namespaced": true, "verbs": ["get", "list"]}]}"#,
                ),
            ),
            (
                key("v1"),
                list(
                    r#"{"resources": [{"name": "things", "namespaced": true, "verbs": ["list", "delete"]},
                    {"name": "sites", "verbs": ["list", "delete"]}]}"#,
                ),
            ),
        ];
        let found: Vec<_> = deletable_resources(&groups)
            .into_iter()
            .map(|foreign| (foreign.version.clone(), foreign.to_string(), foreign.namespaced))
            .collect();
        assert_eq!(
            found,
            [
                ("v2".to_owned(), "things.a.example".to_owned(), true),
                ("v1".to_owned(), "sites.a.example".to_owned(), false)
            ]
        );
    }
}
