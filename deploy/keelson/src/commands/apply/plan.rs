//! Decides what to do with each host. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use anyhow::{Context, Result, bail, ensure};

use crate::config::Host;

#[derive(Debug, Default)]
pub struct HostFacts {
    /// Its node name, if it has been set up.
    name: Option<String>,
    address: Option<IpAddr>,
    /// The line with the serial number of each CA that it trusts.
    cas: BTreeSet<String>,
    is_control_plane: bool,
    has_node_programs: bool,
    has_server_programs: bool,
    /// Whether its `keelson` has the `config` command.
    pub is_configurable: bool,
    has_agent: bool,
    unfinished_step: Option<String>,
    packages: BTreeMap<String, String>,
    checksums: BTreeMap<String, String>,
}

impl HostFacts {
    pub fn parse(text: &str) -> Self {
        let mut facts = Self::default();
        for line in text.lines() {
            match Vec::from_iter(line.split_whitespace())[..] {
                ["name", name] => facts.name = Some(name.into()),
                ["address", address] => facts.address = address.parse().ok(),
                ["ca", line] => drop(facts.cas.insert(line.into())),
                ["control-plane"] => facts.is_control_plane = true,
                ["node-programs"] => facts.has_node_programs = true,
                ["server-programs"] => facts.has_server_programs = true,
                ["configurable"] => facts.is_configurable = true,
                ["agent"] => facts.has_agent = true,
                ["step", step] => facts.unfinished_step = Some(step.into()),
                ["installed", package, version] => drop(facts.packages.insert(package.into(), version.into())),
                ["checksum", program, sum, ..] => drop(facts.checksums.insert(program.into(), sum.into())),
                _ => (),
            }
        }
        facts
    }

    fn was_interrupted_in(&self, step: &str) -> bool {
        self.unfinished_step.as_deref() == Some(step)
    }

    pub fn is_member(&self) -> bool {
        self.name.is_some() && !self.was_interrupted_in("init") && !self.was_interrupted_in("join")
    }
}

/// The release that all hosts should run.
pub struct WantedRelease {
    pub has_packages: bool,
    pub versions: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Action {
    Init,
    Join,
    Upgrade,
    EnableAgent,
    Keep,
}

#[derive(Debug, PartialEq)]
pub struct HostPlan {
    pub action: Action,
    pub upload: bool,
}

#[derive(Debug)]
pub struct Plan {
    /// The index of the control plane node that runs the cluster-wide commands.
    pub leader: usize,
    pub hosts: Vec<HostPlan>,
}

pub fn plan(hosts: &[Host], facts: &[HostFacts], release: Option<&WantedRelease>) -> Result<Plan> {
    let servers = (0..hosts.len()).filter(|index| hosts[*index].is_control_plane());
    let leader = servers.min_by_key(|index| (!facts[*index].is_member(), !facts[*index].was_interrupted_in("init")));
    let leader = leader.context("the file lists no host with `role: control-plane`")?;
    let mut plans = Vec::new();
    for (index, (host, found)) in hosts.iter().zip(facts).enumerate() {
        check_identity(host, found)?;
        let (name, first) = (&host.name, &hosts[leader].name);
        if facts[leader].is_member() {
            let is_foreign = !found.cas.is_empty() && found.cas.is_disjoint(&facts[leader].cas);
            ensure!(
                !is_foreign,
                "{name} and {first} belong to different clusters; run `keelson reset` on the one that should move"
            );
        } else {
            ensure!(
                (found.name.is_none() && found.cas.is_empty()) || (index == leader && found.was_interrupted_in("init")),
                "{name} belongs to a cluster, but no listed control plane host does; list one that does, restore a backup, or run `keelson reset` on {name}"
            );
        }
        let is_outdated = release.map_or(Ok(false), |release| is_outdated(host, found, release))?;
        let action = match found.is_member() {
            false if index == leader => Action::Init,
            false => Action::Join,
            true if is_outdated => Action::Upgrade,
            true if !found.has_agent => Action::EnableAgent,
            true => Action::Keep,
        };
        let has_programs = found.has_node_programs && (found.has_server_programs || !host.is_control_plane());
        let upload = is_outdated || !(found.is_member() || has_programs);
        ensure!(
            upload || found.is_configurable,
            "{name} has a release without cluster configuration; add --release to upgrade it"
        );
        ensure!(
            !upload || release.is_some() || found.packages.is_empty(),
            "{name} lacks some of Keelson's packages; install them, or add --release"
        );
        plans.push(HostPlan { action, upload });
    }
    Ok(Plan { leader, hosts: plans })
}

fn check_identity(host: &Host, found: &HostFacts) -> Result<()> {
    let Some(name) = &found.name else { return Ok(()) };
    let present = match found.address {
        _ if *name != host.name => format!("the node {name}"),
        Some(address) if address != host.address => format!("a node with the address {address}"),
        _ if found.is_control_plane == host.is_control_plane() => return Ok(()),
        _ if found.is_control_plane => "a control plane node".to_owned(),
        _ => "a worker".to_owned(),
    };
    bail!(
        "{} is already {present}; correct the file, or remove the node and run `keelson reset` on it",
        host.name
    )
}

fn is_outdated(host: &Host, found: &HostFacts, release: &WantedRelease) -> Result<bool> {
    let has_packages = !found.packages.is_empty();
    let (installed, kind) = if has_packages {
        (&found.packages, ".deb files")
    } else {
        (&found.checksums, "binaries")
    };
    ensure!(
        !found.has_node_programs || has_packages == release.has_packages,
        "{} was installed from {kind}, so --release must hold {kind} too",
        host.name
    );
    // A worker may have the control plane's programs, which an upgrade leaves alone.
    let is_unused = |name: &str| {
        !host.is_control_plane()
            && ["apiserver", "manager", "scheduler", "control-plane"]
                .iter()
                .any(|end| name.ends_with(end))
    };
    let differs = |(name, version): (&String, &String)| {
        !is_unused(name) && release.versions.get(name).is_some_and(|wanted| wanted != version)
    };
    Ok(installed.iter().any(differs) || found.was_interrupted_in("upgrade"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn hosts_get_only_what_they_lack() {
        let hosts: Vec<Host> = serde_json::from_value(json!([
            {"name": "a", "address": "10.0.0.1", "role": "control-plane"},
            {"name": "b", "address": "10.0.0.2", "role": "control-plane"},
            {"name": "w", "address": "10.0.0.3"},
        ]))
        .unwrap();
        let release = WantedRelease {
            has_packages: false,
            versions: [("kubelet".into(), "new".into())].into(),
        };
        for (facts, expected) in [
            (["", "", ""], "Init+ Join+ Join+"),
            (["PROGRAMS", "", "PROGRAMS"], "Init Join+ Join"),
            (
                ["SERVER a", "SERVER b", "NODE w,checksum kubelet new -"],
                "Keep Keep Keep",
            ),
            (["", "SERVER b", "NODE w"], "Join+ Keep Keep"),
            (["", "SERVER b,step init", ""], "Join+ Init Join+"),
            (["SERVER a", "SERVER b,step join", ""], "Keep Join Join+"),
            (
                [
                    "SERVER a,checksum kubelet old -",
                    "SERVER b,step upgrade",
                    "PROGRAMS,name w",
                ],
                "Upgrade+ Upgrade+ EnableAgent",
            ),
            (
                ["", "", "NODE w"],
                "w belongs to a cluster, but no listed control plane host does",
            ),
            (
                ["SERVER a", "", "name w,ca other"],
                "w and a belong to different clusters",
            ),
            (["SERVER a", "NODE b", ""], "b is already a worker"),
            (["SERVER x", "", ""], "a is already the node x"),
            (
                ["SERVER a,address 10.0.0.9", "", ""],
                "a is already a node with the address 10.0.0.9",
            ),
            (
                ["SERVER a,installed keelson 1", "", ""],
                "a was installed from .deb files",
            ),
            (
                ["name a,control-plane", "", ""],
                "a has a release without cluster configuration",
            ),
        ] {
            let facts = facts.map(|text| {
                let text = text
                    .replace("SERVER", "control-plane,NODE")
                    .replace("NODE", "PROGRAMS,agent,ca one,name");
                HostFacts::parse(
                    &text
                        .replace("PROGRAMS", "node-programs,server-programs,configurable")
                        .replace(',', "\n"),
                )
            });
            let describe = |host: &HostPlan| format!("{:?}{}", host.action, if host.upload { "+" } else { "" });
            match plan(&hosts, &facts, Some(&release)) {
                Ok(plan) => assert_eq!(Vec::from_iter(plan.hosts.iter().map(describe)).join(" "), expected),
                Err(error) => assert!(error.to_string().starts_with(expected), "{error}"),
            }
        }
    }
}
