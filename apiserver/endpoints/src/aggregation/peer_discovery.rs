//! Reads and merges the aggregated discovery documents of API servers. Pure.

use std::cmp::Reverse;

use serde_json::{Value, json};
use types::field::{list, text};

/// A resource that another API server serves.
#[derive(Clone)]
pub(super) struct PeerResource {
    pub(super) group: String,
    pub(super) version: String,
    /// Its `APIResourceDiscovery`.
    pub(super) entry: Value,
}

impl PeerResource {
    pub(super) fn name(&self) -> &str {
        text(&self.entry, "/resource")
    }
}

/// The resources in an `APIGroupDiscoveryList`.
pub(super) fn resources(document: &Value) -> Vec<PeerResource> {
    let mut found = Vec::new();
    for group in list(document, "/items") {
        for version in list(group, "/versions") {
            found.extend(list(version, "/resources").iter().map(|entry| PeerResource {
                group: text(group, "/metadata/name").to_owned(),
                version: text(version, "/version").to_owned(),
                entry: entry.clone(),
            }));
        }
    }
    found
}

/// Adds a resource to an `APIGroupDiscoveryList` that lacks it. `None` if the document is malformed.
pub(super) fn add(document: &mut Value, resource: &PeerResource) -> Option<()> {
    let group = json!({"metadata": {"name": resource.group}, "versions": []});
    let versions = find_or_push(document.get_mut("items")?, "/metadata/name", group)?.get_mut("versions")?;
    let version = json!({"version": resource.version, "freshness": "Current", "resources": []});
    let entries = find_or_push(versions, "/version", version)?.get_mut("resources")?;
    find_or_push(entries, "/resource", resource.entry.clone())?;
    // Clients prefer the first version.
    versions.as_array_mut()?.sort_by(|a, b| {
        let [a, b] = [a, b].map(|version| Reverse(types::versions::priority(text(version, "/version"))));
        a.cmp(&b)
    });
    Some(())
}

fn find_or_push<'a>(items: &'a mut Value, key: &str, new: Value) -> Option<&'a mut Value> {
    let items = items.as_array_mut()?;
    let position = items.iter().position(|item| text(item, key) == text(&new, key));
    let index = position.unwrap_or(items.len());
    items.extend(position.is_none().then_some(new));
    items.get_mut(index)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resources_are_added_once_with_the_preferred_version_first() {
        let mut document = json!({"items": []});
        for (group, version, name) in [
            ("a", "v1beta1", "x"),
            ("b", "v1", "x"),
            ("a", "v1", "x"),
            ("a", "v1", "y"),
            ("a", "v1", "x"),
        ] {
            let resource = PeerResource {
                group: group.into(),
                version: version.into(),
                entry: json!({"resource": name}),
            };
            add(&mut document, &resource).unwrap();
        }
        let show = |found: &PeerResource| format!("{}/{}/{}", found.group, found.version, found.name());
        assert_eq!(
            Vec::from_iter(resources(&document).iter().map(show)),
            ["a/v1/x", "a/v1/y", "a/v1beta1/x", "b/v1/x"]
        );
    }
}
