//! Egress for the nodes: their outbound traffic is masqueraded as the host's, so they can pull images from wherever the
//! host can.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use ipnet::Ipv4Net;
use keelson_host::system::host::{find_program, run, run_with_input};

use super::cluster::LocalCluster;

const IP_FORWARD_SYSCTL: &str = "/proc/sys/net/ipv4/ip_forward";
/// Exists while IP forwarding is on only because of a local cluster.
const FORWARDING_MARKER: &str = "/run/keelson-local-forwarding";

/// Enables egress. Idempotent.
pub fn enable(cluster: &LocalCluster) -> Result<()> {
    let forwards = fs::read_to_string(IP_FORWARD_SYSCTL).context(IP_FORWARD_SYSCTL)?;
    if forwards.trim() == "0" {
        fs::write(FORWARDING_MARKER, "").context(FORWARDING_MARKER)?;
        fs::write(IP_FORWARD_SYSCTL, "1").context(IP_FORWARD_SYSCTL)?;
    }
    run_with_input(
        "nft",
        &["-f", "-"],
        &masquerade_table(&cluster.id, cluster.shape.network),
    )?;
    // Docker sets the FORWARD policy to DROP, which only a rule in the same table can override.
    for rule in missing_rules(&forward_rules().unwrap_or_default(), &cluster.bridge()) {
        run("iptables", &[&["-w", "-I", "FORWARD"], &rule[..]].concat())?;
    }
    Ok(())
}

/// Removes the egress rules of the cluster `id`. `is_last` is true if no other cluster is left on this host.
pub fn disable(id: &str, is_last: bool) -> Result<()> {
    if find_program("nft").is_some() {
        let name = table_name(id);
        run_with_input(
            "nft",
            &["-f", "-"],
            &format!("add table ip {name}\ndelete table ip {name}\n"),
        )?;
    }
    for rule in bridge_rules(&forward_rules().unwrap_or_default(), &format!("kl-{id}")) {
        let words: Vec<&str> = rule.split_whitespace().collect();
        run("iptables", &[&["-w", "-D", "FORWARD"], &words[..]].concat())?;
    }
    if is_last && Path::new(FORWARDING_MARKER).exists() {
        fs::write(IP_FORWARD_SYSCTL, "0").context(IP_FORWARD_SYSCTL)?;
        fs::remove_file(FORWARDING_MARKER).context(FORWARDING_MARKER)?;
    }
    Ok(())
}

fn table_name(id: &str) -> String {
    format!("keelson-local-{id}")
}

/// The nftables script that masquerades the nodes' traffic. It replaces an existing table.
fn masquerade_table(id: &str, network: Ipv4Net) -> String {
    let name = table_name(id);
    format!(
        "add table ip {name}\ndelete table ip {name}\ntable ip {name} {{\n  chain out {{\n    type nat hook postrouting priority srcnat;\n    \
         ip saddr {network} ip daddr != {network} oifname != \"kl-{id}\" masquerade\n  }}\n}}\n"
    )
}

/// The iptables FORWARD chain; `None` without iptables.
fn forward_rules() -> Option<String> {
    find_program("iptables")?;
    run("iptables", &["-w", "-S", "FORWARD"]).ok()
}

/// The missing rules that accept the cluster's packets, if the FORWARD policy is DROP.
fn missing_rules<'a>(rules: &str, bridge: &'a str) -> Vec<[&'a str; 4]> {
    let drops = rules.lines().any(|line| line == "-P FORWARD DROP");
    let wanted = [["-i", bridge, "-j", "ACCEPT"], ["-o", bridge, "-j", "ACCEPT"]];
    let is_missing = |rule: &[&str; 4]| !bridge_rules(rules, bridge).contains(&rule.join(" ").as_str());
    wanted.into_iter().filter(|rule| drops && is_missing(rule)).collect()
}

/// The rules that mention the cluster's bridge.
fn bridge_rules<'a>(rules: &'a str, bridge: &str) -> Vec<&'a str> {
    let rules = rules.lines().filter_map(|line| line.strip_prefix("-A FORWARD "));
    rules
        .filter(|rule| rule.split_whitespace().any(|word| word == bridge))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accept_rules_are_added_when_the_policy_is_drop() {
        let (into, from) = (["-i", "kl-a", "-j", "ACCEPT"], ["-o", "kl-a", "-j", "ACCEPT"]);
        let docker = "-P FORWARD DROP\n-A FORWARD -j DOCKER-USER\n-A FORWARD -i kl-b -j ACCEPT\n";
        assert_eq!(missing_rules(docker, "kl-a"), [into, from]);
        let half = format!("{docker}-A FORWARD -i kl-a -j ACCEPT\n");
        assert_eq!(missing_rules(&half, "kl-a"), [from]);
        assert_eq!(bridge_rules(&half, "kl-a"), ["-i kl-a -j ACCEPT"]);
        assert!(missing_rules("-P FORWARD ACCEPT\n", "kl-a").is_empty() && missing_rules("", "kl-a").is_empty());
    }
}
