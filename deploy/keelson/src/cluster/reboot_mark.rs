//! The progress of `keelson node reboot`, kept on each Node so that the command can resume.

use anyhow::Result;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::api::ApiClient;
use super::workloads::has_condition;

const ANNOTATION: &str = "keelson.dev/reboot";

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RebootMark {
    /// The boot that is to end.
    boot_id: Value,
    /// Whether the command, rather than an operator, cordoned the node.
    pub uncordon: bool,
    /// The command ran on this node, so its agent must finish.
    pub unattended: bool,
}

impl RebootMark {
    pub fn of(node: &Value) -> Option<Self> {
        serde_json::from_str(node["metadata"]["annotations"][ANNOTATION].as_str()?).ok()
    }

    pub fn existing_or_new(node: &Value) -> Self {
        Self::of(node).unwrap_or_else(|| Self {
            boot_id: node["status"]["nodeInfo"]["bootID"].clone(),
            uncordon: false,
            unattended: false,
        })
    }

    pub fn has_rebooted(&self, node: &Value) -> bool {
        node["status"]["nodeInfo"]["bootID"] != self.boot_id
    }

    pub fn is_back(&self, node: &Value) -> bool {
        self.has_rebooted(node) && has_condition(node, "Ready")
    }

    /// Stores the mark, and cordons the node in the same write.
    pub async fn save(&self, api: &ApiClient, name: &str) -> Result<()> {
        self.patch(api, name, Some(serde_json::to_string(self)?)).await
    }

    /// Removes the mark and its cordon.
    pub async fn clear(&self, api: &ApiClient, name: &str) -> Result<()> {
        self.patch(api, name, None).await
    }

    async fn patch(&self, api: &ApiClient, name: &str, annotation: Option<String>) -> Result<()> {
        let mut patch = json!({"metadata": {"annotations": {ANNOTATION: annotation}}});
        if self.uncordon {
            patch["spec"]["unschedulable"] = annotation.is_some().into();
        }
        api.patch(&format!("/api/v1/nodes/{name}"), &patch).await.map(drop)
    }
}
