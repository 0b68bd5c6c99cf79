//! Where an object is defined: in the cluster configuration, or in the folders of some nodes. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use sha2::{Digest, Sha256};

/// Stands for the key `manifests` among an object's nodes. No node can have this name.
pub(super) const CONFIGURATION: &str = "ClusterConfiguration";
/// Starts the file names of that key.
const CONFIGURED_PREFIX: &str = "ClusterConfiguration:";
/// Annotation on an object from the manifests of several nodes: `node=digest` for each node.
pub(super) const DIGESTS_ANNOTATION: &str = "keelson.dev/manifest-digests";

pub(super) fn configured_file(name: &str) -> String {
    format!("{CONFIGURED_PREFIX}{name}")
}

pub(super) fn is_configured(file: &str) -> bool {
    file.starts_with(CONFIGURED_PREFIX)
}

/// The entry for one of this node's files among an object's nodes.
pub(super) fn of_file<'a>(file: &str, node: &'a str) -> &'a str {
    if is_configured(file) { CONFIGURATION } else { node }
}

/// The versions of an object that is in several folders.
pub(super) struct Versions {
    pub annotation: String,
    /// The nodes that have another version than this one.
    pub differing: Vec<String>,
    /// This node has applied its version before, and must not keep overwriting the others'.
    pub is_settled: bool,
}

pub(super) fn compare(live: &Value, definition: &Value, node: &str, other_nodes: &str) -> Versions {
    // Too short to confirm a guess at a Secret.
    let own = format!("{:.4x}", Sha256::digest(definition.to_string()));
    let recorded = live["metadata"]["annotations"][DIGESTS_ANNOTATION]
        .as_str()
        .unwrap_or_default();
    let mut digests = BTreeMap::from_iter(recorded.split(',').filter_map(|entry| entry.split_once('=')));
    // Whoever may edit the object can make both lists long.
    let nodes = BTreeSet::from_iter(other_nodes.split(',').chain([node]));
    digests.retain(|name, _| nodes.contains(name));
    let is_unchanged = digests.insert(node, &own) == Some(&own);
    let differing = Vec::from_iter(
        digests
            .iter()
            .filter(|(_, digest)| **digest != own)
            .map(|(name, _)| (*name).to_owned()),
    );
    Versions {
        annotation: Vec::from_iter(digests.iter().map(|(name, digest)| format!("{name}={digest}"))).join(","),
        is_settled: is_unchanged && !differing.is_empty(),
        differing,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_latest_edit_stays_while_folders_differ() {
        let mut live = json!({});
        for (node, version, others, differing, is_settled) in [
            ("a", 1, "b", "", false),
            ("b", 1, "a", "", false),
            ("b", 2, "a", "a", false),
            ("a", 1, "b", "b", true),
            ("b", 2, "a", "a", true),
            // b has left the cluster.
            ("a", 1, "c", "", false),
        ] {
            let versions = compare(&live, &json!(version), node, others);
            assert_eq!(
                (&*versions.differing.join(","), versions.is_settled),
                (differing, is_settled),
                "{live}"
            );
            live["metadata"]["annotations"][DIGESTS_ANNOTATION] = versions.annotation.into();
        }
        assert_eq!(live["metadata"]["annotations"][DIGESTS_ANNOTATION], "a=6b86");
    }
}
