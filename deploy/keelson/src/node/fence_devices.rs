//! Tests the fence devices from this node without changing their power. Otherwise an expired BMC password would be
//! noticed only when a node fails.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

use super::{CLUSTER_DIR, NodeList, files, services};
use crate::cluster::config_sealed::SealedValue;
use crate::cluster::nodes::{self, ClusterNode};
use crate::config::fencing::FencingSettings;
use crate::system::block_on;
use crate::system::fence_agent::Power;

/// The failures of the agent's last test, one per line, for `keelson status`.
const PROBLEM_FILE: &str = "/run/keelson-config/fencing";
const WRONG_DEVICE: &str =
    "its device reported that the power is off while the node was Ready, so it belongs to another host";
const CHECK_INTERVAL: Duration = Duration::from_secs(6 * 3600);
const RECHECK_INTERVAL: Duration = Duration::from_secs(900);
/// How often to look for new settings, which are tested at once.
const SETTINGS_INTERVAL: Duration = Duration::from_secs(10);

fn check_device(settings: &FencingSettings, name: &str, nodes: &[ClusterNode]) -> Result<Power> {
    let device = settings.device(name).context("no fence device")?;
    // The node may not have joined yet.
    let is_ready = nodes.iter().any(|node| node.name == name && node.is_ready);
    validate_status(device.check(), is_ready, is_wrong_device(name))
}

/// Only a device that reports power clears the finding that it is the wrong one. The finding must outlast the failure
/// of the node, because that is when it matters.
fn validate_status(status: Result<Power>, is_ready: bool, was_wrong: bool) -> Result<Power> {
    match status {
        Ok(Power::Off) if is_ready => bail!(WRONG_DEVICE),
        Ok(Power::Off) | Err(_) if was_wrong => bail!(WRONG_DEVICE),
        status => status,
    }
}

/// Tests every device, passes on each result, and saves the failures. Returns their number.
pub fn check(
    settings: &FencingSettings,
    nodes: &[ClusterNode],
    mut on_result: impl FnMut(&str, &Result<Power>),
) -> Result<usize> {
    let mut problems = Vec::new();
    for name in settings.nodes.keys() {
        let result = check_device(settings, name, nodes);
        on_result(name, &result);
        problems.extend(result.err().map(|error| format!("{name}: {error:#}")));
    }
    files::write_file(PROBLEM_FILE, Some(&problems.join("\n")), true)?;
    Ok(problems.len())
}

/// Such a device would confirm any power-off.
pub(super) fn is_wrong_device(name: &str) -> bool {
    problems().contains(&format!("{name}: {WRONG_DEVICE}"))
}

pub fn problems() -> Vec<String> {
    let text = files::read_file(PROBLEM_FILE).ok().flatten().unwrap_or_default();
    text.lines().map(String::from).collect()
}

pub(super) fn check_regularly() {
    let check_all = |sealed: &SealedValue| -> Result<usize> {
        let api = NodeList::load(Path::new(CLUSTER_DIR))?.api()?;
        let settings: Option<FencingSettings> = block_on(sealed.load(&api))??;
        check(&settings.unwrap_or_default(), &block_on(nodes::list(&api))??, |_, _| ())
    };
    let mut checked = None;
    let mut next = Instant::now();
    loop {
        let known = services::known_keys().fencing;
        if checked.as_ref() != Some(&known) || Instant::now() >= next {
            // `keelson status` reports an unreachable API server by itself.
            if let Ok(failures) = check_all(&known) {
                next = Instant::now()
                    + if failures == 0 {
                        CHECK_INTERVAL
                    } else {
                        RECHECK_INTERVAL
                    };
                checked = Some(known);
            }
        }
        std::thread::sleep(SETTINGS_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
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
            let result = validate_status(power.context("timeout"), is_ready, was_wrong);
            let is_wrong = result.is_err_and(|error| error.to_string() == WRONG_DEVICE);
            assert_eq!(is_wrong, expected, "{power:?} {is_ready} {was_wrong}");
        }
    }
}
