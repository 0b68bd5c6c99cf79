//! Upgrades the nodes of a cluster one at a time, over SSH.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::cluster::nodes;
use crate::cluster::nodes::ClusterNode;
use crate::fleet::ssh;
use crate::node::{self, bundle::NodeDescription};
use crate::release::component::UpgradeComponent;
use crate::release::contents::ReleaseFiles;
use crate::release::platform::{self, PROBE_SCRIPT, Platform};
use crate::release::signature::{CHECKSUMS, SIGNATURE};
use crate::release::source::{self, Verification};
use crate::system::block_on;
use crate::system::output;

/// Runs on each node, with an archive on stdin that holds the release and, if the node can run it, this `keelson`.
const REMOTE_SCRIPT: &str = r#"set -e; mkdir -p /var/lib/keelson; d=$(mktemp -d /var/lib/keelson/new.XXXXXX); trap 'rm -rf "$d"' EXIT; tar -xf - -C "$d"; for k in "$d" /usr/bin /usr/local/bin; do [ ! -e "$k/keelson" ] || break; done; "$k/keelson" upgrade"#;

/// How long the API servers may be unready after a node's upgrade, as during a leader election.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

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

/// Upgrades all nodes to the release at `sources`.
///
/// # Errors
///
/// At the first node that fails. It is rolled back, and later nodes are not touched.
pub fn upgrade(
    own: &NodeDescription,
    user: &str,
    sources: &[PathBuf],
    verification: &Verification,
    wanted: &[UpgradeComponent],
    work: &Path,
) -> Result<()> {
    let api = node::client_as("kube-proxy")?;
    let hosts = block_on(nodes::list(&api))??;
    let order = upgrade_order(&hosts, wanted);
    let command = |host: &ClusterNode, line: &str| match own.name == host.name {
        true => ssh::local_command(line),
        false => ssh::remote_command(user, host.address, line),
    };
    // No node is changed until there are files for all of them.
    let (mut platforms, mut payloads) = (BTreeMap::new(), BTreeMap::new());
    for NodeUpgrade { host, .. } in &order {
        let context = || format!("cannot upgrade {}, so no node was changed", host.name);
        let platform = Platform::probe(command(host, PROBE_SCRIPT)).with_context(context)?;
        platforms.insert(&host.name, platform);
        if let Entry::Vacant(entry) = payloads.entry(platform) {
            entry.insert(pack(sources, platform, verification, work).with_context(context)?);
        }
    }
    for (position, NodeUpgrade { host, components }) in order.iter().enumerate() {
        // Restarting an API server while another is down could lose quorum.
        let start = Instant::now();
        while let Err(error) = block_on(nodes::check_servers(&api, &hosts))? {
            ensure!(position > 0 && start.elapsed() < SETTLE_TIMEOUT, error);
            std::thread::sleep(Duration::from_secs(1));
        }
        output::line(format_args!("--- {}", host.name));
        let names = components.iter().map(|component| format!(" --component {component}"));
        let payload = &payloads[&platforms[&host.name]];
        let mut line = format!("{REMOTE_SCRIPT}{}{}", payload.arguments, names.collect::<String>());
        if order[position + 1..].iter().any(|later| later.host == *host) {
            line.push_str(" --first-pass");
        }
        let input = File::open(&payload.archive)?;
        let status = command(host, &line)
            .stdin(Stdio::from(input))
            .status()
            .context("cannot run ssh")?;
        ensure!(
            status.success(),
            "the upgrade of {} failed; the nodes before it are upgraded, and the nodes after it are unchanged",
            host.name
        );
    }
    Ok(())
}

/// What [`REMOTE_SCRIPT`] gets on the nodes of one platform.
struct Payload {
    archive: tempfile::NamedTempFile,
    arguments: String,
}

fn pack(sources: &[PathBuf], platform: Platform, verification: &Verification, work: &Path) -> Result<Payload> {
    let scratch = tempfile::tempdir_in(work)?;
    let paths = source::fetch(sources, platform, verification, scratch.path())?;
    let files = ReleaseFiles::find(&paths, platform, scratch.path())?;
    let mut archive = tar::Builder::new(tempfile::NamedTempFile::new_in(work)?);
    if platform::architecture(std::env::consts::ARCH) == Some(platform.architecture) {
        let own = std::env::current_exe().context("cannot find the path of the keelson binary")?;
        archive.append_path_with_name(own, "keelson")?;
    }
    let mut add = |file: &Path, directory: &str| {
        let name = Path::new(directory).join(file.file_name().unwrap_or_default());
        let added = archive.append_path_with_name(file, &name);
        added
            .map(|()| name)
            .with_context(|| format!("cannot copy {}", file.display()))
    };
    let mut arguments = String::new();
    if let Verification::Key(_) = verification {
        // Each node verifies the release again, with its own key.
        for (number, path) in paths.iter().enumerate() {
            let directory = number.to_string();
            add(&path.with_file_name(CHECKSUMS), &directory)?;
            add(&path.with_file_name(SIGNATURE), &directory)?;
            // The names of verified files need no quoting.
            arguments += &format!(" $d/{}", add(path, &directory)?.display());
        }
    } else {
        for file in files.into_paths() {
            add(&file, "new")?;
        }
        arguments += " $d/new";
    }
    if *verification == Verification::Disabled {
        arguments += " --no-verify";
    }
    Ok(Payload {
        archive: archive.into_inner()?,
        arguments,
    })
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
        assert!(crate::system::host::run("sh", &["-n", "-c", REMOTE_SCRIPT]).is_ok());
    }
}
