//! The annotation that says why a Node is cordoned. A node can write its own, so it decides only about that cordon.

use std::collections::BTreeMap;

use anyhow::Result;
use api::Object;
use api::core::v1::Node;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::api::ApiClient;
use super::nodes;

/// Annotation on a Node: it is cordoned for a reboot.
pub const ANNOTATION: &str = "keelson.dev/reboot";

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RebootMark {
    /// The boot that is to end.
    boot_id: Option<String>,
    /// Whether the operation, rather than an operator, cordoned the node.
    uncordon: bool,
    /// Up to release 0.3.0: the command ran on this node, so its agent must finish.
    pub unattended: bool,
    /// The NodeOperation, unless it is from an earlier release.
    #[serde(default)]
    pub operation: Option<String>,
}

fn is_cordoned(node: &Node) -> bool {
    node.spec.as_ref().and_then(|spec| spec.unschedulable) == Some(true)
}

impl RebootMark {
    pub fn of(annotations: &BTreeMap<String, String>) -> Option<Self> {
        serde_json::from_str(annotations.get(ANNOTATION)?).ok()
    }

    /// Those of the cordoned nodes, with their names.
    pub async fn list(api: &ApiClient) -> Result<Vec<(String, Self)>> {
        let nodes = nodes::list_objects(api).await?;
        let cordoned = nodes.iter().filter(|node| is_cordoned(node));
        let marks = cordoned.filter_map(|node| Some((node.name().to_owned(), Self::of(node.annotations())?)));
        Ok(marks.collect())
    }

    pub fn is_back(&self, node: &Node) -> bool {
        self.boot_id.as_deref() != Some(nodes::boot_id(node)) && nodes::condition(node, "Ready") == Some("True")
    }

    /// Marks a node and cordons it in the same write.
    pub async fn set(api: &ApiClient, node: &Node, operation: &str) -> Result<()> {
        let earlier = Self::of(node.annotations());
        let mark = Self {
            boot_id: Some(nodes::boot_id(node).to_owned()),
            uncordon: !is_cordoned(node) || earlier.as_ref().is_some_and(|earlier| earlier.uncordon),
            unattended: false,
            operation: Some(operation.to_owned()),
        };
        if is_cordoned(node) && earlier.as_ref() == Some(&mark) {
            return Ok(());
        }
        let annotations = json!({ANNOTATION: serde_json::to_string(&mark)?});
        let metadata = json!({"annotations": annotations, "resourceVersion": node.resource_version()});
        let patch = json!({"metadata": metadata, "spec": {"unschedulable": true}});
        api.patch(&format!("/api/v1/nodes/{}", node.name()), &patch)
            .await
            .map(drop)
    }

    /// The merge patch that removes the mark and its cordon.
    pub fn removal(&self) -> Value {
        let mut patch = json!({"metadata": {"annotations": {ANNOTATION: null}}});
        if self.uncordon {
            patch["spec"]["unschedulable"] = false.into();
        }
        patch
    }

    pub async fn clear(&self, api: &ApiClient, name: &str) -> Result<()> {
        api.patch(&format!("/api/v1/nodes/{name}"), &self.removal())
            .await
            .map(drop)
    }
}
