//! `keelson fencing test`. A power status proves neither that the account may switch the power, nor whose power it is.

use anyhow::{Context, Result, bail, ensure};
use keelson_agent::fencing::{host, state};
use keelson_host::cluster::drain::is_evictable;
use keelson_host::cluster::{nodes, workloads};
use keelson_host::node::this_node;
use keelson_host::system::fence_agent::{self, FenceDevice, Power};
use keelson_host::system::{block_on, output};

use crate::setup::load_node_list;

/// One lost packet must not pass for a host that is off.
const PROBES: usize = 3;

#[derive(clap::Args)]
pub struct TestArguments {
    /// A drained node, other than this one.
    node: String,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

pub(super) fn run(arguments: &TestArguments) -> Result<()> {
    let name = &arguments.node;
    let api = load_node_list()?.api()?;
    let devices = FenceDevice::of_node(&block_on(host::settings(&api))??, name);
    ensure!(!devices.is_empty(), "fencing.nodes does not list {name}");
    ensure!(
        this_node().is_some_and(|own| own.name != *name),
        "a node cannot power itself on again; run the command on another control plane node"
    );
    let check_node = async || {
        let node = state::read_node(&api, name).await?;
        let node = node.with_context(|| format!("the cluster has no node {name}"))?;
        let is_cordoned = node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true));
        let pods = workloads::pods_on(&api, name).await?;
        // The cordon also keeps the fencers away.
        ensure!(
            is_cordoned && !pods.iter().any(is_evictable),
            "{name} is not drained; run `kubectl drain {name} --ignore-daemonsets`"
        );
        let all = nodes::list(&api).await?;
        if all.iter().any(|other| other.name == *name && other.control_plane) {
            let count = all.iter().filter(|other| other.control_plane).count();
            ensure!(
                count >= 3,
                "with fewer than three control plane nodes, the API would be down without {name}"
            );
            nodes::check_servers(&api, &all).await?;
        }
        Ok(node)
    };
    let mut node = block_on(check_node())??;
    output::line(format_args!(
        "this cuts the power of {name} without a shutdown, or that of another host if the settings are wrong, and then switches it on again; if the command is interrupted, the power can stay off"
    ));
    if !arguments.yes {
        output::confirm()?;
        node = block_on(check_node())??;
    }
    let responds = || (0..PROBES).any(|_| block_on(host::is_reachable(&node)).unwrap_or(true));
    power_cycle(&devices, responds).with_context(|| format!("the test of {name} failed"))?;
    output::line(format_args!(
        "{name} was off, and is powered on again; when it has booted, run `kubectl uncordon {name}`"
    ));
    Ok(())
}

fn power_cycle(devices: &[FenceDevice], responds: impl Fn() -> bool) -> Result<()> {
    ensure!(responds(), "it does not respond on port 10250, so nothing was switched");
    ensure!(
        fence_agent::status_of_all(devices)? == Power::On,
        "it runs, but its device reports that the power is off, so nothing was switched"
    );
    let off = power_off(devices, responds);
    // Also after a failure, because some device or another host may be off.
    match (off, fence_agent::switch_all(devices, Power::On)) {
        (off, Ok(())) => off,
        (Ok(()), Err(error)) => bail!("it may still be off, so power it on yourself: {error:#}"),
        (Err(off), Err(on)) => bail!("{off:#}; check the power yourself, because switching it on failed too: {on:#}"),
    }
}

fn power_off(devices: &[FenceDevice], responds: impl Fn() -> bool) -> Result<()> {
    fence_agent::switch_all(devices, Power::Off)?;
    ensure!(
        fence_agent::status_of_all(devices)? == Power::Off,
        "the power stayed on; check that the account may switch it"
    );
    ensure!(
        !responds(),
        "it kept running while its device was off, so fencing would let its pods run twice: the device belongs to another host, which has lost power, or the node has another power supply; correct fencing.nodes before you uncordon it"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// A device whose power is the text of `file`.
    fn file_device(file: &std::path::Path) -> FenceDevice {
        FenceDevice {
            agent: concat!(
                env!("CARGO_MANIFEST_DIR"),
                "/../../../libs/keelson-host/tests/fence_file.sh"
            )
            .into(),
            options: [("file".into(), file.display().to_string())].into(),
            timeout: std::time::Duration::from_secs(600),
        }
    }

    #[test]
    fn only_devices_that_stop_the_node_pass_and_the_power_returns() {
        for (case, supplies, configured, expected) in [
            ("its own", &["a"][..], &["a"][..], ""),
            ("both supplies", &["a", "b"], &["a", "b"], ""),
            ("one of two supplies", &["a", "b"], &["a"], "kept running"),
            ("another host's", &["a"], &["b"], "kept running"),
            ("read-only account", &["stuck"], &["stuck"], "stayed on"),
            ("one read-only account", &["a", "stuck"], &["a", "stuck"], "stayed on"),
            ("a host that is off", &["a"], &["off"], "nothing was switched"),
            ("the node is down", &["off"], &["a"], "nothing was switched"),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let file = |name: &str| directory.path().join(name);
            let power = |name: &str| fs::read_to_string(file(name)).unwrap();
            let initial = [("a", "on"), ("b", "on"), ("stuck", "stuck"), ("off", "off")];
            for (name, power) in initial {
                fs::write(file(name), power).unwrap();
            }
            let devices = Vec::from_iter(configured.iter().map(|name| file_device(&file(name))));
            let outcome = power_cycle(&devices, || supplies.iter().any(|name| power(name) != "off"));
            assert_eq!(outcome.is_ok(), expected.is_empty(), "{case}: {outcome:?}");
            assert!(
                outcome.err().is_none_or(|error| error.to_string().contains(expected)),
                "{case}"
            );
            assert!(initial.iter().all(|(name, before)| power(name) == *before), "{case}");
        }
    }
}
