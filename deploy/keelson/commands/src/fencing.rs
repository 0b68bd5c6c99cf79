//! `keelson fencing`, and the section of `keelson status` about lost and fenced nodes.

mod power_test;

use anyhow::{Result, ensure};
use keelson_agent::fencing::plan::{Step, WaitReason};
use keelson_agent::fencing::state::{FencingState, leftovers};
use keelson_agent::fencing::{devices, host};
use keelson_host::cluster::api::ApiClient;
use keelson_host::cluster::nodes;
use keelson_host::node::services;
use keelson_host::system::fence_agent::{FenceDevice, Power};
use keelson_host::system::{block_on, output, report};

use super::setup::load_node_list;

const MAX_NAMED_LEFTOVERS: usize = 3;

#[derive(clap::Subcommand)]
pub enum FencingCommand {
    /// Read each node's power status through its fence agent. Powers nothing off.
    Check,
    /// Power a drained node off and on, to prove that its fence devices stop it.
    Test(power_test::TestArguments),
}

pub fn run(command: &FencingCommand) -> Result<()> {
    match command {
        FencingCommand::Check => check(),
        FencingCommand::Test(arguments) => power_test::run(arguments),
    }
}

fn check() -> Result<()> {
    let api = load_node_list()?.api()?;
    let settings = block_on(host::settings(&api))??;
    ensure!(
        !settings.nodes.is_empty(),
        "the cluster configuration has no key `fencing`; add it with `keelson config apply`"
    );
    let nodes = block_on(nodes::list(&api))??;
    let failures = devices::check(&settings, &nodes, |name, result| {
        let text = match result {
            Ok(Power::On) => "power is on".to_owned(),
            Ok(Power::Off) => "power is off".to_owned(),
            Err(error) => format!("failed: {error:#}"),
        };
        let is_known = nodes.iter().any(|node| node.name == name);
        let note = if is_known {
            ""
        } else {
            " (the cluster has no node with this name)"
        };
        output::line(format_args!("{name:<20} {text}{note}"));
        if FenceDevice::of_node(&settings, name)
            .iter()
            .any(FenceDevice::may_pick_another_system)
        {
            output::line(format_args!(
                "{name:<20} warning: set systems_uri if its BMC manages several systems, because fence_redfish picks the last"
            ));
        }
    })?;
    for node in nodes.iter().filter(|node| !settings.nodes.contains_key(&node.name)) {
        output::line(format_args!(
            "{:<20} not in fencing.nodes, so it is never fenced",
            node.name
        ));
    }
    ensure!(failures == 0, "{failures} node(s) cannot be fenced from this host");
    output::line("a status does not prove that a node can be powered off; test that with `keelson fencing test NODE`");
    Ok(())
}

/// Prints what needs attention, and returns the number of problems.
pub(crate) async fn report_status(api: &ApiClient) -> usize {
    let mut problems = describe_nodes(api)
        .await
        .unwrap_or_else(|error| vec![format!("unknown: {error:#}")]);
    let devices = devices::problems().into_iter();
    problems.extend(devices.map(|problem| format!("{problem}; test again with `keelson fencing check`")));
    if !problems.is_empty() {
        output::line("\nfencing");
    }
    for problem in &problems {
        output::line(format_args!("  {problem}"));
        report::push("warnings", format!("fencing: {problem}"));
    }
    problems.len()
}

async fn describe_nodes(api: &ApiClient) -> Result<Vec<String>> {
    let state = FencingState::read(api).await?;
    if state.nodes.is_empty() || (state.records.is_empty() && !services::known_keys().fencing.is_set()) {
        return Ok(Vec::new());
    }
    let settings = host::settings(api).await?;
    let mut lines = Vec::new();
    for name in state.nodes.keys() {
        let text = match state.next_step(api, name, &settings).await? {
            Step::PowerOff if host::is_reachable(state.node(name)?).await => {
                "lost, but not fenced, because its port 10250 responds; if the host is down, look for a firewall that rejects connections to it, or a Service with its address in externalIPs".to_owned()
            }
            Step::PowerOff => "lost, and being powered off".to_owned(),
            Step::PowerOn => "fenced, and being powered on".to_owned(),
            Step::Release => "has rebooted, and its out-of-service taint can be removed".to_owned(),
            Step::Wait(reason @ WaitReason::Leftovers) => {
                let names = leftovers(api, state.node(name)?).await?;
                let shown = names[..names.len().min(MAX_NAMED_LEFTOVERS)].join(", ");
                format!("{reason} ({} left, such as {shown})", names.len())
            }
            Step::Wait(reason) => reason.to_string(),
            Step::Forget => continue,
        };
        let error = state.records.get(name).and_then(|record| record.error.as_deref());
        let error = error.map(|error| format!("; the last attempt failed: {}", error.escape_debug()));
        lines.push(format!("{name}: {text}{}", error.unwrap_or_default()));
    }
    Ok(lines)
}
