//! What a node's agent reports about its systemd units. It tells a failure from a disabled unit or a closed port.
//!
//! A heartbeat or a successful probe overrides the report, which may be old.

use api::core::v1::Node;
use keelson_api::names::NODE_REPORT_ANNOTATION;
use serde_json::Value;

use crate::object::AnyObject;

#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum UnitState {
    /// Also during a restart.
    Running,
    Stopped,
    Disabled,
}

impl UnitState {
    /// `None` if the node has no agent, or an older one.
    pub(crate) fn of(unit: &str, node: &Node) -> Option<Self> {
        let mut report: Value = serde_json::from_str(node.annotation(NODE_REPORT_ANNOTATION)?).ok()?;
        serde_json::from_value(report.get_mut("units")?.get_mut(unit)?.take()).ok()
    }
}
