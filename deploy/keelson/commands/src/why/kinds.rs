//! Finds a kind by any name that kubectl accepts for it.

use anyhow::{Context, Result};
use diagnosis::discovery::{ACCEPT, Discovery, Resource};
use hyper::Method;
use keelson_host::cluster::api::{ApiClient, percent_encode};

pub struct ApiKind {
    pub group: String,
    pub version: String,
    pub kind: String,
    pub plural: String,
    pub is_namespaced: bool,
}

impl ApiKind {
    pub async fn discover(api: &ApiClient, name: &str) -> Result<Self> {
        let mut found = None;
        // The core group takes precedence.
        for root in ["/api", "/apis"] {
            if found.is_none() {
                let body = api.send(Method::GET, root, &[("accept", ACCEPT)], None).await?;
                found = Self::find(&Discovery::parse(&body)?, name);
            }
        }
        found.with_context(|| format!("the cluster has no kind {name:?}; see `kubectl api-resources`"))
    }

    fn find(discovery: &Discovery, name: &str) -> Option<Self> {
        let name = name.to_lowercase();
        let (name, wanted_group) = name.split_once('.').unwrap_or((&name, ""));
        let (group, version, resource) = discovery.resources().into_iter().find(|(group, _, resource)| {
            (wanted_group.is_empty() || wanted_group == *group) && is_called(resource, name)
        })?;
        Some(Self {
            group: group.to_owned(),
            version: version.to_owned(),
            kind: resource.kind().to_owned(),
            plural: resource.plural.clone(),
            is_namespaced: resource.is_namespaced(),
        })
    }

    pub fn is_core(&self, kind: &str) -> bool {
        self.group.is_empty() && self.kind == kind
    }

    /// `namespace` is empty for a cluster-scoped kind.
    pub fn path(&self, namespace: &str, name: &str) -> String {
        let mut path = if self.group.is_empty() {
            format!("/api/{}", self.version)
        } else {
            format!("/apis/{}/{}", self.group, self.version)
        };
        if !namespace.is_empty() {
            path += &format!("/namespaces/{namespace}");
        }
        format!("{path}/{}/{}", self.plural, percent_encode(name))
    }
}

fn is_called(resource: &Resource, name: &str) -> bool {
    resource.plural == name
        || resource.singular == name
        || resource.kind().eq_ignore_ascii_case(name)
        || resource.short_names.iter().flatten().any(|short| short == name)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn kind_is_found_by_any_of_its_names() {
        let group = |name: &str| {
            let resource =
                json!({"resource": "deployments", "shortNames": ["deploy"], "responseKind": {"kind": "Deployment"}});
            json!({"metadata": {"name": name}, "versions": [{"version": "v1", "resources": [resource]}]})
        };
        let discovery = json!({"items": [group("apps"), group("shop.example")]});
        let discovery = Discovery::parse(discovery.to_string().as_bytes()).unwrap();
        for (name, expected) in [
            ("deploy", Some("/apis/apps/v1/namespaces/n/deployments/a%3Ab")),
            ("Deployment", Some("/apis/apps/v1/namespaces/n/deployments/a%3Ab")),
            (
                "deployments.shop.example",
                Some("/apis/shop.example/v1/namespaces/n/deployments/a%3Ab"),
            ),
            ("deployments.batch", None),
            ("dep", None),
        ] {
            let path = ApiKind::find(&discovery, name).map(|kind| kind.path("n", "a:b"));
            assert_eq!(path.as_deref(), expected, "{name}");
        }
    }
}
