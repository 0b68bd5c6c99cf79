//! The key `fencing`: how each node is powered off.

use std::collections::BTreeMap;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::schema::keys;

pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct FencingSettings {
    /// A fence agent on the control-plane nodes, such as `fence_redfish`, or the absolute path of your own command.
    pub agent: String,
    /// The agent's options for all nodes, such as `username` and `password`.
    pub options: BTreeMap<String, String>,
    /// The most nodes that can be fenced at the same time.
    #[schemars(range(min = 1, max = 100))]
    pub max_nodes: u8,
    /// Power a fenced node on again once its pods have been deleted.
    pub power_on: bool,
    /// How long one call of an agent can take, in seconds. The default is 30.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 5, max = 600))]
    pub timeout_seconds: Option<u16>,
    /// The nodes that can be fenced, by name.
    #[schemars(transform = keys("dns-name"))]
    pub nodes: BTreeMap<String, FencedNodeSettings>,
}

impl Default for FencingSettings {
    fn default() -> Self {
        Self {
            agent: "fence_ipmilan".into(),
            options: BTreeMap::new(),
            max_nodes: 1,
            power_on: true,
            timeout_seconds: None,
            nodes: BTreeMap::new(),
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct FencedNodeSettings {
    /// Overrides `fencing.agent`.
    pub agent: Option<String>,
    /// Options that select this node, such as the `ip` of its BMC. They override `fencing.options`.
    pub options: BTreeMap<String, String>,
    /// For a node with several power supplies, the device of each, such as the outlets of two PDUs. All must be off.
    // Release 0.3.0 refuses settings with this key, so it never switches only one of the devices.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<FenceDeviceSettings>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct FenceDeviceSettings {
    /// Overrides the node's agent.
    pub agent: Option<String>,
    /// Options that select this device, such as `ip` and `plug`. They override the node's options.
    pub options: BTreeMap<String, String>,
}

impl FencingSettings {
    pub fn timeout(&self) -> Duration {
        self.timeout_seconds
            .map_or(DEFAULT_TIMEOUT, |seconds| Duration::from_secs(seconds.into()))
    }
}
