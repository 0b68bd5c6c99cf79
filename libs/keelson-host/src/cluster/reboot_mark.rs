//! The progress of `keelson node reboot`. The command trusts only its ConfigMap, because a node can write its own mark.

use std::collections::BTreeSet;

use anyhow::Result;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::api::ApiClient;
use super::workloads::{ReadyReplicas, has_condition};

const CONFIG_MAPS: &str = "/api/v1/namespaces/kube-system/configmaps";
const CONFIG_MAP: &str = "keelson-reboot";
const ANNOTATION: &str = "keelson.dev/reboot";

#[derive(Default, Serialize, Deserialize)]
pub struct RebootRun {
    pub done: BTreeSet<String>,
    pub current: Option<CurrentReboot>,
}

#[derive(Clone, Serialize, Deserialize)]
pub struct CurrentReboot {
    pub node: String,
    pub mark: RebootMark,
    /// Before the drain.
    pub replicas: ReadyReplicas,
}

impl RebootRun {
    pub async fn read(api: &ApiClient) -> Result<Option<Self>> {
        let object = api.get_optional(&format!("{CONFIG_MAPS}/{CONFIG_MAP}")).await?;
        Ok(object["data"]["run"].as_str().map(serde_json::from_str).transpose()?)
    }

    pub async fn save(&self, api: &ApiClient) -> Result<()> {
        api.upsert(
            CONFIG_MAPS,
            CONFIG_MAP,
            json!({"data": {"run": serde_json::to_string(self)?}}),
        )
        .await
    }

    pub async fn delete(api: &ApiClient) -> Result<()> {
        api.delete(&format!("{CONFIG_MAPS}/{CONFIG_MAP}")).await.map(drop)
    }

    pub fn is_current(&self, node: &str) -> bool {
        self.current.as_ref().is_some_and(|current| current.node == node)
    }
}

/// An annotation on the Node that is being rebooted.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RebootMark {
    /// The boot that is to end.
    boot_id: Value,
    /// Whether the command, rather than an operator, cordoned the node.
    uncordon: bool,
    /// The command ran on this node, so its agent must finish.
    pub unattended: bool,
}

impl RebootMark {
    pub fn of(node: &Value) -> Option<Self> {
        serde_json::from_str(node["metadata"]["annotations"][ANNOTATION].as_str()?).ok()
    }

    pub fn new(node: &Value) -> Self {
        Self {
            boot_id: node["status"]["nodeInfo"]["bootID"].clone(),
            uncordon: node["spec"]["unschedulable"] != true || Self::of(node).is_some_and(|earlier| earlier.uncordon),
            unattended: false,
        }
    }

    pub fn is_same_boot(&self, boot_id: &str) -> bool {
        self.boot_id == boot_id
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
