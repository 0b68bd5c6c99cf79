//! Decodes discovery documents. Null, which stands for a missing document, lists nothing.
//!
//! The generated list types are not used, because they reject an unexpected `apiVersion` or `kind`, which an aggregated
//! API server may send.

use anyhow::{Context as _, Result};
use api::meta::{APIGroup, APIResource, GroupVersionForDiscovery};
use serde::Deserialize;
use serde_json::Value;

#[derive(Default, Deserialize)]
struct Document {
    groups: Option<Vec<APIGroup>>,
    versions: Option<Vec<GroupVersionForDiscovery>>,
    resources: Option<Vec<APIResource>>,
}

fn decode(document: Value) -> Result<Document> {
    let document: Option<Document> = serde_json::from_value(document).context("cannot read a discovery document")?;
    Ok(document.unwrap_or_default())
}

/// The groups in the document at `/apis`.
pub fn groups(document: Value) -> Result<Vec<APIGroup>> {
    Ok(decode(document)?.groups.unwrap_or_default())
}

/// The versions in the document of a group, in the server's order of preference.
pub fn versions(document: Value) -> Result<Vec<GroupVersionForDiscovery>> {
    Ok(decode(document)?.versions.unwrap_or_default())
}

/// The resources and subresources in the document of a group's version.
pub fn resources(document: Value) -> Result<Vec<APIResource>> {
    Ok(decode(document)?.resources.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn missing_null_and_unknown_fields_are_tolerated() {
        for document in [Value::Null, json!({}), json!({"resources": null, "versions": null})] {
            assert!(resources(document.clone()).unwrap().is_empty());
            assert!(versions(document).unwrap().is_empty());
        }
        let entry = json!({"name": "boats", "kind": "Boat", "namespaced": true, "verbs": null, "new": 1});
        let listed = resources(json!({"apiVersion": "meta.k8s.io/v1", "resources": [entry]})).unwrap();
        assert_eq!(listed[0].name, "boats");
        assert!(listed[0].namespaced);

        let group = json!({"name": "apps", "versions": [{"groupVersion": "apps/v1", "version": "v1"}]});
        assert_eq!(groups(json!({"groups": [group]})).unwrap()[0].name, "apps");
        assert_eq!(versions(group).unwrap()[0].version, "v1");
    }
}
