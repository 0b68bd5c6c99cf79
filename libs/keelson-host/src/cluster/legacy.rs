//! What release 0.3.0 and earlier keep in place of NodeAgents and NodeOperations.

use std::collections::BTreeSet;

use anyhow::Result;
use api::Object;
use api::core::v1::Node;
use keelson_api::node_agent::NodeConfiguration;
use serde::Deserialize;

use super::api::ApiClient;
use super::config_store::NodeReport;

const REBOOT_RUN_PATH: &str = "/api/v1/namespaces/kube-system/configmaps/keelson-reboot";

fn report(node: &Node) -> Option<NodeReport> {
    serde_json::from_str(node.annotations().get(diagnosis::REPORT_ANNOTATION)?).ok()
}

/// Whether the node's release does not read its NodeAgent, so that an action needs SSH.
pub fn lacks_node_agent(node: &Node) -> bool {
    !report(node).is_some_and(|report| report.has_node_agent)
}

/// What the node says in its annotation.
pub fn configuration(node: &Node) -> Option<NodeConfiguration> {
    report(node).map(|report| NodeConfiguration {
        revision: report.revision,
        error: report.error,
        schema_level: report.schema_level,
        overrides: report.overrides,
    })
}

/// The nodes that an interrupted `keelson node reboot` has finished.
pub async fn rebooted_nodes(api: &ApiClient) -> Result<BTreeSet<String>> {
    #[derive(Deserialize)]
    struct Run {
        done: BTreeSet<String>,
    }
    match api.get_optional(REBOOT_RUN_PATH).await?["data"]["run"].as_str() {
        Some(run) => Ok(serde_json::from_str::<Run>(run)?.done),
        None => Ok(BTreeSet::new()),
    }
}

pub async fn forget_reboot(api: &ApiClient) -> Result<()> {
    api.delete(REBOOT_RUN_PATH).await.map(drop)
}
