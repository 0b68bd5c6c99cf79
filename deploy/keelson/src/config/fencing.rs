//! The key `fencing`: how each node is powered off.

use std::collections::BTreeMap;
use std::path::Path;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::ClusterConfig;
use super::formats::consists_of;
use super::rules::Problems;
use super::schema::keys;
use crate::system::fence_agent::FenceDevice;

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
}

impl FencingSettings {
    pub fn device(&self, node: &str) -> Option<FenceDevice> {
        let own = self.nodes.get(node)?;
        let mut options = self.options.clone();
        options.extend(own.options.clone());
        Some(FenceDevice {
            agent: own.agent.clone().unwrap_or_else(|| self.agent.clone()),
            options,
        })
    }
}

pub(super) fn check(config: &ClusterConfig, problems: &mut Problems) {
    let Some(fencing) = &config.fencing else { return };
    problems.require(
        config.fast_failover,
        "fencing",
        "needs `fastFailover: true`, which decides that a node is lost",
    );
    problems.require(
        !fencing.nodes.is_empty(),
        "fencing.nodes",
        "list the nodes that can be fenced",
    );
    check_section("fencing", Some(&fencing.agent), &fencing.options, problems);
    let mut owners = BTreeMap::new();
    for (name, node) in &fencing.nodes {
        let key = format!("fencing.nodes.{name}");
        check_section(&key, node.agent.as_ref(), &node.options, problems);
        problems.require(
            config.hosts.is_empty() || config.host(name).is_some(),
            &key,
            "`hosts` has no node with this name",
        );
        // Powering off the wrong host would let a pod run twice.
        if let Some(other) = owners.insert(fencing.device(name), name) {
            problems.require(
                false,
                &key,
                format!("has the same options as {other}; give each node its own device"),
            );
        }
    }
}

fn check_section(key: &str, agent: Option<&String>, options: &BTreeMap<String, String>, problems: &mut Problems) {
    problems.require(
        agent.is_none_or(|agent| agent.starts_with('/') || consists_of(agent, "._-")),
        format!("{key}.agent"),
        "expected the name of a program, or an absolute path without arguments",
    );
    if let Some(agent) = agent {
        check_visible(&format!("{key}.agent"), agent, problems);
    }
    for (name, value) in options {
        let key = format!("{key}.options.{name}");
        check_visible(&key, value, problems);
        problems.require(
            consists_of(name, "_-"),
            &key,
            "expected the name of one of the agent's options",
        );
        problems.require(name != "action", &key, "keelson sets this option itself; remove it");
        problems.require(!value.contains(char::is_control), &key, "expected a single line");
    }
}

/// `keelson fencing check` runs outside the service's sandbox, so it would pass.
fn check_visible(key: &str, value: &str, problems: &mut Problems) {
    const HIDDEN_DIRS: [&str; 5] = ["/home", "/root", "/run/user", "/tmp", "/var/tmp"];
    for directory in HIDDEN_DIRS {
        problems.require(
            !Path::new(value).starts_with(directory),
            key,
            format!("the service that fences cannot see {directory}; move the file, such as to /etc or /usr/local"),
        );
    }
}
