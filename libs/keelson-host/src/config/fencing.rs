//! The rules for the key `fencing`, and each node's devices.

use std::collections::BTreeMap;
use std::path::Path;

use keelson_api::configuration::fencing::FenceDeviceSettings;
pub use keelson_api::configuration::fencing::{FencedNodeSettings, FencingSettings};

use super::ClusterConfig;
use super::formats::consists_of;
use super::rules::Problems;
use crate::system::fence_agent::FenceDevice;

impl FenceDevice {
    /// Empty if the node is not listed.
    pub fn of_node(settings: &FencingSettings, node: &str) -> Vec<Self> {
        let Some(node) = settings.nodes.get(node) else {
            return Vec::new();
        };
        let resolve = |device: &FenceDeviceSettings| {
            let layers = [&settings.options, &node.options, &device.options];
            Self {
                agent: device
                    .agent
                    .as_ref()
                    .or(node.agent.as_ref())
                    .unwrap_or(&settings.agent)
                    .clone(),
                options: layers.into_iter().flat_map(BTreeMap::clone).collect(),
                timeout: settings.timeout(),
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
        for device in FenceDevice::of_node(fencing, name) {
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
            assert_eq!(
                Vec::from_iter(FenceDevice::of_node(&settings, node).iter().map(describe)),
                expected
            );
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
