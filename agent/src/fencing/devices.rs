//! Tests the fence devices from this node without changing their power. Otherwise an expired BMC password would be
//! noticed only when a node fails.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail};
use keelson_host::cluster::nodes::ClusterNode;
use keelson_host::config::fencing::FencingSettings;
use keelson_host::node::files;
use keelson_host::system::block_on;
use keelson_host::system::fence_agent::{FenceDevice, Power, name_device};
use serde::{Deserialize, Serialize};

use super::host::kubelet_port_responds;

/// The failures of the agent's last test, one per line, for `keelson status`.
const PROBLEM_FILE: &str = "/run/keelson-config/fencing";
const WRONG_DEVICES_FILE: &str = "/var/lib/keelson/fencing/wrong-devices.json";

#[derive(Debug, thiserror::Error)]
#[error(
    "its device reported that the power is off while the node was Ready, so it belongs to another host, or feeds only one of its power supplies"
)]
struct WrongDeviceError;

/// The devices that belong to another host, by node name and one per line. On disk, because the finding cannot be
/// repeated once the node has failed.
#[derive(Default, Serialize, Deserialize)]
struct WrongDevices(BTreeMap<String, String>);

impl WrongDevices {
    fn load() -> Result<Self> {
        let Some(text) = files::read_file(WRONG_DEVICES_FILE)? else {
            return Ok(Self::default());
        };
        serde_json::from_str(&text)
            .with_context(|| format!("{WRONG_DEVICES_FILE} is damaged; move it aside, and run `keelson fencing check`"))
    }

    fn contains(&self, node: &str, device: &FenceDevice) -> bool {
        let identity = identity(device);
        self.0
            .get(node)
            .is_some_and(|lines| lines.split('\n').any(|line| line == identity))
    }

    fn insert(&mut self, node: &str, device: &FenceDevice) {
        let identity = identity(device);
        let lines = match self.0.remove(node) {
            Some(others) => format!("{others}\n{identity}"),
            None => identity,
        };
        self.0.insert(node.to_owned(), lines);
    }
}

/// Changes when the operator corrects an address, but not with the credentials.
fn identity(device: &FenceDevice) -> String {
    const ADDRESS_OPTIONS: [&str; 5] = ["ip", "ipaddr", "ipport", "plug", "port"];
    let describe = |name| Some(format!("{name}={}", device.options.get(name)?));
    Vec::from_iter(ADDRESS_OPTIONS.into_iter().filter_map(describe)).join(" ")
}

/// A node stays Ready for some seconds after it loses power, so it must also respond after the reading.
fn is_alive(name: &str, nodes: &[ClusterNode]) -> bool {
    let node = nodes.iter().find(|node| node.name == name && node.is_ready);
    node.is_some_and(|node| block_on(kubelet_port_responds(node.address)).unwrap_or(true))
}

/// Only a device that reports power clears the finding that it is the wrong one. The finding must outlast the failure
/// of the node, because that is when it matters.
fn validate_status(status: Result<Power>, is_alive: impl FnOnce() -> bool, was_wrong: bool) -> Result<Power> {
    match status {
        Ok(Power::Off) if is_alive() => bail!(WrongDeviceError),
        Ok(Power::Off) | Err(_) if was_wrong => bail!(WrongDeviceError),
        status => status,
    }
}

/// Tests each of a node's devices, and adds those that belong to another host to `wrong`.
fn check_node(
    name: &str,
    devices: &[FenceDevice],
    is_alive: impl Fn() -> bool,
    known: &WrongDevices,
    wrong: &mut WrongDevices,
) -> Result<Power> {
    let mut results = Vec::new();
    for (index, device) in devices.iter().enumerate() {
        let result = validate_status(device.check(), &is_alive, known.contains(name, device));
        if result.as_ref().is_err_and(|error| error.is::<WrongDeviceError>()) {
            wrong.insert(name, device);
        }
        results.push(name_device(result, index, devices));
    }
    let readings: Vec<Power> = results.into_iter().collect::<Result<_>>()?;
    Ok(Power::of_node(&readings))
}

/// Tests every device, passes on each result, and saves the failures. Returns their number.
pub fn check(
    settings: &FencingSettings,
    nodes: &[ClusterNode],
    mut on_result: impl FnMut(&str, &Result<Power>),
) -> Result<usize> {
    let mut problems = Vec::new();
    let wrong_devices = WrongDevices::load()?;
    let mut wrong = WrongDevices::default();
    for name in settings.nodes.keys() {
        let result = check_node(
            name,
            &FenceDevice::of_node(settings, name),
            || is_alive(name, nodes),
            &wrong_devices,
            &mut wrong,
        );
        on_result(name, &result);
        problems.extend(result.err().map(|error| format!("{name}: {error:#}")));
    }
    let saved = (!wrong.0.is_empty()).then(|| serde_json::json!(wrong).to_string());
    files::write_file(WRONG_DEVICES_FILE, saved.as_deref(), true)?;
    files::write_file(PROBLEM_FILE, Some(&problems.join("\n")), true)?;
    Ok(problems.len())
}

/// Such a device would confirm any power-off.
pub(super) fn has_wrong_device(name: &str, devices: &[FenceDevice]) -> Result<bool> {
    let wrong = WrongDevices::load()?;
    Ok(devices.iter().any(|device| wrong.contains(name, device)))
}

pub fn problems() -> Vec<String> {
    let text = files::read_file(PROBLEM_FILE).ok().flatten().unwrap_or_default();
    let unreadable = WrongDevices::load().err().map(|error| format!("{error:#}"));
    text.lines().map(String::from).chain(unreadable).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn wrong_device_stays_wrong_until_it_reports_power() {
        for (power, is_ready, was_wrong, expected) in [
            (Some(Power::Off), true, false, true),
            (Some(Power::Off), false, false, false),
            (Some(Power::Off), false, true, true),
            (None, true, true, true),
            (None, true, false, false),
            (Some(Power::On), true, true, false),
        ] {
            let result = validate_status(power.context("timeout"), || is_ready, was_wrong);
            let is_wrong = result.is_err_and(|error| error.is::<WrongDeviceError>());
            assert_eq!(is_wrong, expected, "{power:?} {is_ready} {was_wrong}");
        }
    }

    #[test]
    fn finding_ends_with_another_address_but_not_with_another_user() {
        let device = |ip: &str, user: &str| FenceDevice {
            agent: "fence_ipmilan".into(),
            options: [("ip".into(), ip.into()), ("username".into(), user.into())].into(),
            timeout: Duration::ZERO,
        };
        let wrong = WrongDevices([("a".into(), identity(&device("192.0.2.1", "first")))].into());
        assert!(wrong.contains("a", &device("192.0.2.1", "second")));
        assert!(!wrong.contains("a", &device("192.0.2.2", "first")));
        assert!(!wrong.contains("b", &device("192.0.2.1", "first")));
    }

    #[test]
    fn one_device_that_is_off_fails_the_check_of_a_running_node() {
        let directory = tempfile::tempdir().unwrap();
        let devices = [("1", "on"), ("2", "off"), ("3", "off")].map(|(plug, power)| {
            let file = directory.path().join(plug);
            std::fs::write(&file, power).unwrap();
            FenceDevice {
                agent: concat!(env!("CARGO_MANIFEST_DIR"), "/../libs/keelson-host/tests/fence_file.sh").into(),
                options: [
                    ("file".into(), file.display().to_string()),
                    ("plug".into(), plug.into()),
                ]
                .into(),
                timeout: Duration::from_secs(600),
            }
        });
        let mut wrong = WrongDevices::default();
        let error = check_node("a", &devices, || true, &WrongDevices::default(), &mut wrong).unwrap_err();
        assert_eq!(format!("{error:#}"), format!("devices[1]: {WrongDeviceError}"));
        assert_eq!(devices.map(|device| wrong.contains("a", &device)), [false, true, true]);
    }
}
