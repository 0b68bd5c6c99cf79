//! The namespaced resources that the cluster serves.

use anyhow::Result;
use keelson_host::cluster::api::{ApiClient, percent_encode, status_code};
use keelson_host::cluster::discovery;

use super::Header;
use crate::readiness::ready_server;

pub(super) struct Resource {
    pub group: String,
    pub api_version: String,
    pub kind: String,
    pub plural: String,
    /// The singular and the short names.
    pub aliases: Vec<String>,
}

impl Resource {
    pub fn collection(&self, namespace: &str) -> String {
        let root = root(&self.api_version);
        format!("{root}/namespaces/{}/{}", percent_encode(namespace), self.plural)
    }

    /// As for kubectl.
    pub fn full_name(&self) -> String {
        let name = format!("{}.{}", self.plural, self.group);
        name.trim_end_matches('.').to_owned()
    }
}

#[derive(Default)]
pub(super) struct Discovery {
    /// Those that can be listed and created, in every version. The preferred version comes first.
    pub resources: Vec<Resource>,
    /// The API versions whose servers do not respond.
    pub unavailable: Vec<String>,
}

impl Discovery {
    pub async fn read(api: &ApiClient) -> Result<Self> {
        // A server that is starting may not list the custom resources yet.
        let api = &ready_server(api).await?;
        let mut versions = vec![(String::new(), "v1".to_owned())];
        for mut group in discovery::groups(serde_json::from_slice(&api.read("/apis").await?)?)? {
            // They store nothing, and are often unavailable.
            if group.name.ends_with("metrics.k8s.io") {
                continue;
            }
            group
                .versions
                .sort_by_key(|it| Some(it) != group.preferred_version.as_ref());
            for version in group.versions {
                versions.push((group.name.clone(), version.group_version));
            }
        }
        let mut found = Self::default();
        for (group, api_version) in versions {
            let document = match api.read(&root(&api_version)).await {
                Err(error) if !is_built_in(&group) && status_code(&error).is_some() => {
                    found.unavailable.push(api_version);
                    continue;
                }
                body => serde_json::from_slice(&body?)?,
            };
            for entry in discovery::resources(document)? {
                let allows = |verb: &str| entry.verbs.iter().any(|it| it == verb);
                if entry.namespaced && !entry.name.contains('/') && allows("list") && allows("create") {
                    let mut aliases = entry.short_names.unwrap_or_default();
                    aliases.extend(Some(entry.singular_name).filter(|name| !name.is_empty()));
                    found.resources.push(Resource {
                        group: group.clone(),
                        api_version: api_version.clone(),
                        kind: entry.kind,
                        plural: entry.name,
                        aliases,
                    });
                }
            }
        }
        Ok(found)
    }

    pub fn find(&self, header: &Header) -> Option<&Resource> {
        let mut resources = self.resources.iter();
        resources.find(|it| it.api_version == header.api_version && it.kind == header.kind)
    }
}

/// A backup without the objects of such a group would be useless.
pub(super) fn is_built_in(group: &str) -> bool {
    !group.contains('.') || matches!(group, "rbac.authorization.k8s.io" | "networking.k8s.io")
}

fn root(api_version: &str) -> String {
    let prefix = if api_version.contains('/') { "apis" } else { "api" };
    format!("/{prefix}/{api_version}")
}
