//! The key `fencing`: how each node is powered off.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::ClusterConfig;
use super::formats::consists_of;
use super::rules::Problems;
use super::schema::keys;
use crate::system::fence_agent::{DEFAULT_TIMEOUT, FenceDevice};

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

    /// Empty if the node is not listed.
    pub fn devices(&self, node: &str) -> Vec<FenceDevice> {
        let Some(node) = self.nodes.get(node) else {
            return Vec::new();
        };
        let resolve = |device: &FenceDeviceSettings| {
            let layers = [&self.options, &node.options, &device.options];
            FenceDevice {
                agent: device
                    .agent
                    .as_ref()
                    .or(node.agent.as_ref())
                    .unwrap_or(&self.agent)
                    .clone(),
                options: layers.into_iter().flat_map(BTreeMap::clone).collect(),
                timeout: self.timeout(),
            }
        };
        if node.devices.is_empty() {
            return vec![resolve(&FenceDeviceSettings::default())];
        }
        node.devices.iter().map(resolve).collect()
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
        for (index, device) in node.devices.iter().enumerate() {
            check_section(
                &format!("{key}.devices[{index}]"),
                device.agent.as_ref(),
                &device.options,
                problems,
            );
        }
        // Powering off the wrong host, or one supply twice, would let a pod run twice.
        for device in fencing.devices(name) {
            let message = match owners.insert(device, name) {
                None => continue,
                Some(other) if other == name => "lists the same device twice; give each its own options".to_owned(),
                Some(other) => format!("has the same options as {other}; give each node its own device"),
            };
            problems.require(false, &key, message);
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn device_inherits_from_its_node_and_the_cluster() {
        let settings = json!({"options": {"ip": "all", "username": "u"}, "timeoutSeconds": 90, "nodes": {
            "one": {"options": {"ip": "bmc"}},
            "two": {"agent": "pdu", "options": {"plug": "4"}, "devices": [
                {"options": {"ip": "a"}},
                {"agent": "other", "options": {"ip": "b", "plug": "5"}},
            ]},
        }});
        let settings: FencingSettings = serde_json::from_value(settings).unwrap();
        let describe = |device: &FenceDevice| {
            let values = Vec::from_iter(device.options.values().cloned()).join(" ");
            format!("{} {values} {:?}", device.agent, device.timeout)
        };
        for (node, expected) in [
            ("one", &["fence_ipmilan bmc u 90s"][..]),
            ("two", &["pdu a 4 u 90s", "other b 5 u 90s"]),
            ("unlisted", &[]),
        ] {
            assert_eq!(Vec::from_iter(settings.devices(node).iter().map(describe)), expected);
        }
    }

    /// That release refuses unknown keys, and then fences no node.
    #[test]
    fn keys_that_release_0_3_lacks_are_stored_only_if_set() {
        let stored = json!({
            "agent": "a", "options": {}, "maxNodes": 1, "powerOn": true,
            "nodes": {"one": {"agent": null, "options": {"ip": "bmc"}}},
        });
        let settings: FencingSettings = serde_json::from_value(stored.clone()).unwrap();
        assert_eq!(json!(settings), stored);
    }

    #[test]
    fn devices_are_checked_and_their_secrets_hidden() {
        let config = |nodes: &serde_json::Value| ClusterConfig {
            fast_failover: true,
            fencing: serde_json::from_value(json!({"nodes": nodes})).unwrap(),
            ..ClusterConfig::default()
        };
        let plug = |plug: &str| json!({"options": {"plug": plug, "password": "hush"}});
        for (nodes, expected) in [
            (json!({"a": {"devices": [plug("1"), plug("2")]}, "b": plug("3")}), None),
            (
                json!({"a": {"devices": [plug("1"), plug("1")]}}),
                Some("the same device twice"),
            ),
            (
                json!({"a": {"devices": [plug("1"), plug("2")]}, "b": plug("2")}),
                Some("the same options as a"),
            ),
            (
                json!({"a": {"devices": [{"options": {"action": "on"}}]}}),
                Some("sets this option itself"),
            ),
        ] {
            let problems = crate::config::rules::check(&config(&nodes));
            assert_eq!(problems.len(), usize::from(expected.is_some()), "{problems:?}");
            assert!(
                expected.is_none_or(|text| problems[0].message.contains(text)),
                "{problems:?}"
            );
            let changes = crate::config::diff::lines(&ClusterConfig::default(), &config(&nodes)).join("\n");
            assert!(changes.contains("devices[0]") && !changes.contains("hush"), "{changes}");
        }
    }
}
