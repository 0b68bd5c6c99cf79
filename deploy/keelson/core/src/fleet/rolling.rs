//! Upgrades hosts one at a time over SSH, where a NodeOperation cannot: a node's agent is of release 0.3.0 or earlier, or
//! is not running.

use std::time::Duration;

use anyhow::{Context, Result};

use super::payload::Payload;
use super::remote::{Remote, STAGE_DIR, resumable_step};
use super::ssh::quote;
use keelson_api::component::UpgradeComponent;
use keelson_host::cluster::lease::HELD_VARIABLE;
use keelson_host::cluster::upgrade_order::{components_on, has_api_server_pass};
use keelson_host::cluster::workloads::WorkloadsFlag;
use keelson_host::node::upgrade_job::StagedFiles;
use keelson_host::system::output;
use keelson_host::system::retry::retry_for;

/// How long the API servers may be unready after a host's upgrade, as during a leader election.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Each pass as the index of its host and its components, where none means all.
fn upgrade_order(hosts: &[&Remote], wanted: &[UpgradeComponent]) -> Vec<(usize, Vec<UpgradeComponent>)> {
    let (servers, workers): (Vec<_>, Vec<_>) = (0..hosts.len()).partition(|index| hosts[*index].control_plane);
    let mut order = Vec::new();
    if has_api_server_pass(servers.len(), wanted) {
        order.extend(
            servers
                .iter()
                .map(|index| (*index, vec![UpgradeComponent::KubeApiserver])),
        );
    }
    let pass = |index: usize| Some((index, components_on(hosts[index].control_plane, wanted)?));
    order.extend(servers.into_iter().chain(workers).filter_map(pass));
    order
}

/// The `keelson upgrade` of one pass, for a caller that holds the rollout Lease. The node's agent runs it too.
pub fn upgrade_command(
    remote: &Remote,
    files: &StagedFiles,
    components: &[UpgradeComponent],
    workloads: &WorkloadsFlag,
) -> Result<String> {
    let keelson = format!("PATH={STAGE_DIR}:$PATH keelson upgrade");
    let mut command = format!("{HELD_VARIABLE}=1 {keelson}");
    command.extend(files.paths.iter().map(|path| format!(" {STAGE_DIR}/{}", quote(path))));
    if files.no_verify {
        command += " --no-verify";
    }
    command += &remote.workload_arguments(&keelson, workloads)?;
    command.extend(components.iter().map(|component| format!(" --component {component}")));
    Ok(command)
}

/// `precondition` is called before each pass, once this `keelson` is in the host's [`STAGE_DIR`].
///
/// # Errors
///
/// At the first host that fails. It rolls itself back, and later hosts are not touched.
pub fn upgrade(
    hosts: &[(&Remote, &Payload)],
    wanted: &[UpgradeComponent],
    workloads: &WorkloadsFlag,
    precondition: &dyn Fn(&Remote) -> Result<()>,
) -> Result<()> {
    let order = upgrade_order(&Vec::from_iter(hosts.iter().map(|(remote, _)| *remote)), wanted);
    for (position, (index, components)) in order.iter().enumerate() {
        let (remote, payload) = hosts[*index];
        output::line(format_args!("--- {}", remote.name));
        let run_pass = || {
            let mut command = upgrade_command(remote, &payload.stage_upgrade(remote)?, components, workloads)?;
            if order[position + 1..].iter().any(|(later, _)| later == index) {
                command += " --first-pass";
            }
            let timeout = if position == 0 { Duration::ZERO } else { SETTLE_TIMEOUT };
            retry_for(timeout, || precondition(remote))?;
            remote.show(&resumable_step("upgrade", &command), "")
        };
        let outcome = run_pass().inspect_err(|_| drop(remote.run(&format!("rm -rf {STAGE_DIR} {STAGE_DIR}.new"), "")));
        outcome.with_context(|| {
            format!(
                "the upgrade stopped at {}, and the hosts after it are unchanged",
                remote.name
            )
        })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::UpgradeComponent::{KubeApiserver, KubeScheduler, Kubelet};
    use super::*;

    fn hosts(servers: usize, nodes: usize) -> Vec<Remote> {
        let host = |number: usize| Remote {
            name: format!("{number}"),
            control_plane: number > nodes,
            target: None,
        };
        (1..=servers + nodes).map(host).collect()
    }

    #[test]
    fn api_servers_are_upgraded_first_and_nodes_last() {
        for (servers, nodes, wanted, expected) in [
            (1, 2, &[][..], "3 | 1 | 2 |"),
            (2, 1, &[], "2 KubeApiserver | 3 KubeApiserver | 2 | 3 | 1 |"),
            (2, 1, &[Kubelet], "2 Kubelet | 3 Kubelet | 1 Kubelet |"),
            (1, 1, &[KubeScheduler], "2 KubeScheduler |"),
            (1, 1, &[KubeApiserver, Kubelet], "2 KubeApiserver Kubelet | 1 Kubelet |"),
        ] {
            let hosts = hosts(servers, nodes);
            let mut found = Vec::new();
            for (index, components) in upgrade_order(&Vec::from_iter(&hosts), wanted) {
                found.push(hosts[index].name.clone());
                found.extend(components.iter().map(|component| format!("{component:?}")));
                found.push("|".into());
            }
            assert_eq!(found.join(" "), expected);
        }
    }
}
