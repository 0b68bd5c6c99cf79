//! Finds a kind by any name that kubectl accepts for it.

use anyhow::{Context, Result};
use hyper::Method;
use keelson_host::cluster::api::{ApiClient, percent_encode};
use serde_json::Value;

const DISCOVERY: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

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
                let body = api.send(Method::GET, root, &[("accept", DISCOVERY)], None).await?;
                found = Self::find(&serde_json::from_slice(&body)?, name);
            }
        }
        found.with_context(|| format!("the cluster has no kind {name:?}; see `kubectl api-resources`"))
    }

    fn find(discovery: &Value, name: &str) -> Option<Self> {
        let name = name.to_lowercase();
        let (name, wanted_group) = name.split_once('.').unwrap_or((&name, ""));
        for group in items(&discovery["items"]) {
            let group_name = text(&group["metadata"]["name"]);
            if !wanted_group.is_empty() && wanted_group != group_name {
                continue;
            }
            for version in items(&group["versions"]) {
                if let Some(resource) = items(&version["resources"]).find(|resource| is_called(resource, name)) {
                    return Some(Self {
                        group: group_name,
                        version: text(&version["version"]),
                        kind: text(&resource["responseKind"]["kind"]),
                        plural: text(&resource["resource"]),
                        is_namespaced: resource["scope"] == "Namespaced",
                    });
                }
            }
        }
        None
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

fn is_called(resource: &Value, name: &str) -> bool {
    resource["resource"] == name
        || resource["singularResource"] == name
        || text(&resource["responseKind"]["kind"]).eq_ignore_ascii_case(name)
        || items(&resource["shortNames"]).any(|short| short == name)
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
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
