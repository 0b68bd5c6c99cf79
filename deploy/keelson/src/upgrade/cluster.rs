//! Upgrades the nodes of a cluster one at a time, over SSH.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result, ensure};

use super::api::UpgradeApiClient;
use super::component::UpgradeComponent;
use crate::machine::cluster_nodes::ClusterNode;
use crate::{console, ssh};

/// Runs on each node, with an archive on stdin that holds this `keelson` and a directory of new binaries.
const REMOTE_SCRIPT: &str = r#"set -e; mkdir -p /var/lib/keelson; d=$(mktemp -d /var/lib/keelson/new.XXXXXX); trap 'rm -rf "$d"' EXIT; tar -xf - -C "$d"; "$d/keelson" upgrade "$d/new""#;

/// The components to upgrade on one node in one pass.
#[derive(Debug, PartialEq, Eq)]
pub struct NodeUpgrade<'a> {
    host: &'a ClusterNode,
    components: Vec<UpgradeComponent>,
}

/// The order of node upgrades. With several API servers, all of them go first, because no component may be newer than
/// any API server.
pub fn upgrade_order<'a>(hosts: &'a [ClusterNode], wanted: &[UpgradeComponent]) -> Vec<NodeUpgrade<'a>> {
    let servers: Vec<&ClusterNode> = hosts.iter().filter(|host| host.control_plane).collect();
    let nodes = hosts.iter().filter(|host| !host.control_plane);
    let visit = |host, components: &[UpgradeComponent]| NodeUpgrade {
        host,
        components: components.to_vec(),
    };
    let first = servers
        .iter()
        .filter(|_| servers.len() > 1 && (wanted.is_empty() || wanted.contains(&UpgradeComponent::KubeApiserver)));
    let first = first.map(|host| visit(*host, &[UpgradeComponent::KubeApiserver]));
    let on_nodes = |component: &&UpgradeComponent| {
        !matches!(
            component,
            UpgradeComponent::KubeApiserver | UpgradeComponent::KubeControllerManager | UpgradeComponent::KubeScheduler
        )
    };
    let of_node: Vec<UpgradeComponent> = wanted.iter().filter(on_nodes).copied().collect();
    let later = servers.iter().map(|host| visit(*host, wanted));
    let last = nodes
        .filter(|_| wanted.is_empty() || !of_node.is_empty())
        .map(|host| visit(host, &of_node));
    first.chain(later).chain(last).collect()
}

/// Upgrades all nodes to the binaries or packages in `files`.
///
/// # Errors
///
/// At the first node that fails. It is rolled back, and later nodes are not touched.
pub fn upgrade(api: &UpgradeApiClient, user: &str, files: &[&Path], wanted: &[UpgradeComponent]) -> Result<()> {
    let hosts = api.hosts()?;
    let archive = tempfile::NamedTempFile::new_in("/var/lib/keelson")
        .context("cannot create a temporary file in /var/lib/keelson")?;
    pack(files, archive.path())?;
    let order = upgrade_order(&hosts, wanted);
    for (position, NodeUpgrade { host, components }) in order.iter().enumerate() {
        // Restarting an API server while another is down could lose quorum.
        api.check_servers(&hosts)?;
        console::line(format_args!("--- {}", host.name));
        let names = components.iter().map(|component| format!(" --component {component}"));
        let mut line = format!("{REMOTE_SCRIPT}{}", names.collect::<String>());
        if order[position + 1..].iter().any(|later| later.host == *host) {
            line.push_str(" --first-pass");
        }
        let mut command = match api.is_this_node(host) {
            true => ssh::local_command(&line),
            false => ssh::remote_command(user, host.address, &line),
        };
        let input = std::fs::File::open(archive.path())?;
        let status = command.stdin(Stdio::from(input)).status().context("cannot run ssh")?;
        ensure!(
            status.success(),
            "the upgrade of {} failed; the nodes before it are upgraded, and the nodes after it are unchanged",
            host.name
        );
    }
    Ok(())
}

fn pack(files: &[&Path], target: &Path) -> Result<()> {
    let own = std::env::current_exe().context("cannot find the path of the keelson binary")?;
    let mut archive = tar::Builder::new(std::fs::File::create(target)?);
    archive.append_path_with_name(own, "keelson")?;
    for file in files {
        let name = PathBuf::from("new").join(file.file_name().unwrap_or_default());
        archive
            .append_path_with_name(file, name)
            .with_context(|| format!("cannot read {}", file.display()))?;
    }
    archive
        .finish()
        .with_context(|| format!("cannot write {}", target.display()))
}

#[cfg(test)]
mod tests {
    use super::UpgradeComponent::{KubeApiserver, KubeScheduler, Kubelet};
    use super::*;

    fn hosts(servers: usize, nodes: usize) -> Vec<ClusterNode> {
        let host = |number: usize| ClusterNode {
            name: format!("{number}"),
            address: [10, 0, 0, number as u8].into(),
            control_plane: number > nodes,
            is_ready: true,
            is_silent: false,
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
            for visit in upgrade_order(&hosts, wanted) {
                found.push(visit.host.name.clone());
                found.extend(visit.components.iter().map(|component| format!("{component:?}")));
                found.push("|".into());
            }
            assert_eq!(found.join(" "), expected);
        }
    }

    #[test]
    fn remote_script_is_valid_shell() {
        assert!(crate::host::run("sh", &["-n", "-c", REMOTE_SCRIPT]).is_ok());
    }
}
