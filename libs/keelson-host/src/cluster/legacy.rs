//! What release 0.3.0 and earlier keep in place of NodeAgents and NodeOperations.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use api::Object;
use api::core::v1::{ConfigMap, Node};
use keelson_api::names::NODE_REPORT_ANNOTATION;
use keelson_api::node_agent::NodeConfiguration;
use keelson_api::node_operation::Baseline;
use serde::{Deserialize, Serialize};

use super::api::ApiClient;
use super::typed::config_map_value;

const REBOOT_RUN_PATH: &str = "/api/v1/namespaces/kube-system/configmaps/keelson-reboot";

/// A [`Baseline`] with the keys that older agents require in the stored configuration.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StoredBaseline {
    node: String,
    pressure: Vec<String>,
    ready_pod_uids: Vec<String>,
}

impl From<Baseline> for StoredBaseline {
    fn from(baseline: Baseline) -> Self {
        Self {
            node: baseline.node,
            pressure: baseline.pressure,
            ready_pod_uids: baseline.ready_pod_uids,
        }
    }
}

impl From<StoredBaseline> for Baseline {
    fn from(stored: StoredBaseline) -> Self {
        Self {
            node: stored.node,
            pressure: stored.pressure,
            ready_pod_uids: stored.ready_pod_uids,
        }
    }
}

/// What a node says about itself, in an annotation.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct NodeReport {
    /// The revision that it last tried to apply.
    pub revision: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    #[serde(default, rename = "schemaLevel")]
    pub schema_level: u32,
    /// Its files that were edited by hand.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub overrides: Vec<String>,
    /// Whether its agent reports in a NodeAgent too. That of release 0.3.0 does not.
    #[serde(default, rename = "nodeAgent")]
    pub has_node_agent: bool,
    /// For the diagnosis.
    #[serde(skip_deserializing)]
    pub units: BTreeMap<String, diagnosis::UnitState>,
}

fn report(node: &Node) -> Option<NodeReport> {
    serde_json::from_str(node.annotations().get(NODE_REPORT_ANNOTATION)?).ok()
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
    let map: ConfigMap = api.get_object(REBOOT_RUN_PATH).await?.unwrap_or_default();
    match config_map_value(&map, "run") {
        Some(run) => Ok(serde_json::from_str::<Run>(run)?.done),
        None => Ok(BTreeSet::new()),
    }
}

pub async fn forget_reboot(api: &ApiClient) -> Result<()> {
    api.delete(REBOOT_RUN_PATH).await.map(drop)
}
