//! Aggregated discovery, which lists the kinds that a cluster serves. `k8s-openapi` has no types for it.

use serde::Deserialize;

/// The media type to ask `/api` and `/apis` for.
pub const ACCEPT: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

#[derive(Deserialize)]
pub struct Discovery {
    items: Option<Vec<Group>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Group {
    metadata: GroupMetadata,
    versions: Option<Vec<Version>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct GroupMetadata {
    name: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Version {
    version: String,
    resources: Option<Vec<Resource>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Resource {
    #[serde(rename = "resource")]
    pub plural: String,
    #[serde(rename = "singularResource")]
    pub singular: String,
    pub short_names: Option<Vec<String>>,
    pub verbs: Option<Vec<String>>,
    response_kind: Option<ResponseKind>,
    scope: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ResponseKind {
    kind: String,
}

impl Discovery {
    pub fn parse(json: &[u8]) -> serde_json::Result<Self> {
        serde_json::from_slice(json)
    }

    /// Each resource with its group and version. A group's preferred version comes first.
    pub fn resources(&self) -> Vec<(&str, &str, &Resource)> {
        let mut found = Vec::new();
        for group in self.items.iter().flatten() {
            for version in group.versions.iter().flatten() {
                for resource in version.resources.iter().flatten() {
                    found.push((group.metadata.name.as_str(), version.version.as_str(), resource));
                }
            }
        }
        found
    }
}

impl Resource {
    pub fn kind(&self) -> &str {
        self.response_kind.as_ref().map_or("", |response| &response.kind)
    }

    pub fn is_namespaced(&self) -> bool {
        self.scope == "Namespaced"
    }
}
