//! Renders policies as nft scripts.
//!
//! Each policy is one chain per direction, which all its pods jump to. A rule matches a set of peers and a set of
//! ports, and port names become sets of address and port, so nothing is planned per pod.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Display, Write};
use std::net::IpAddr;
use std::ops::RangeInclusive;

use super::denials::{SAMPLE_INTERVAL, denied_set};
use super::ranges::Discrete as _;
use super::{AllowRule, PolicyDirection, PolicyPeers, PolicyPorts, PolicySet};
use crate::rules::NftFamily;

/// The table, one for each address family.
pub const TABLE: &str = "keelson-policy";
/// The set that pairs each isolated pod's address with itself.
const SELF_PAIRS_SET: &str = "selves";
/// The sets of this node's pod CIDRs, and of the pods in them that a plan has seen.
const NETWORKS_SET: &str = "networks";
const KNOWN_PODS_SET: &str = "known";

/// A script that replaces the tables' contents with `policies`. Pods can always reach the node at `exempt` (DNS).
pub fn reload(policies: &PolicySet, families: &[NftFamily], exempt: &[IpAddr]) -> String {
    remove(families) + &render_tables(policies, families, exempt)
}

/// Like [`reload`], but the script fails if the tables already exist.
pub fn create_if_absent(policies: &PolicySet, families: &[NftFamily], exempt: &[IpAddr]) -> String {
    let create = |family: &NftFamily| format!("create table {} {TABLE}\n", family.name());
    families.iter().map(create).collect::<String>() + &render_tables(policies, families, exempt)
}

fn render_tables(policies: &PolicySet, families: &[NftFamily], exempt: &[IpAddr]) -> String {
    let mut text = String::new();
    for family in families {
        let (ip, address) = match family {
            NftFamily::V4 => ("ip", "ipv4_addr"),
            NftFamily::V6 => ("ip6", "ipv6_addr"),
        };
        _ = writeln!(text, "add table {ip} {TABLE}");
        for map in ["ingress", "egress"] {
            _ = writeln!(text, "add map {ip} {TABLE} {map} {{ type {address} : verdict; }}");
        }
        _ = writeln!(
            text,
            "add set {ip} {TABLE} {SELF_PAIRS_SET} {{ type {address} . {address}; }}"
        );
        _ = writeln!(
            text,
            "add set {ip} {TABLE} {NETWORKS_SET} {{ type {address}; flags interval; }}"
        );
        _ = writeln!(text, "add set {ip} {TABLE} {KNOWN_PODS_SET} {{ type {address}; }}");
        write_deny_chains(&mut text, ip, address);
        let mut chain = |name: &str, hook: &str, rules: &[String]| {
            _ = writeln!(
                text,
                "add chain {ip} {TABLE} {name} {{ type filter hook {hook} priority 10; }}"
            );
            for rule in rules {
                _ = writeln!(text, "add rule {ip} {TABLE} {name} {rule}");
            }
        };
        let established = "ct state established,related accept".to_string();
        let from = format!("{ip} saddr vmap @egress");
        let to = format!("{ip} daddr vmap @ingress");
        // A pod can always reach itself, including through its own Service.
        let itself = format!("{ip} saddr . {ip} daddr @{SELF_PAIRS_SET} accept");
        let unseen = |side| format!("{ip} {side} @{NETWORKS_SET} {ip} {side} != @{KNOWN_PODS_SET} drop");
        let new_from = unseen("saddr");
        let new_to = unseen("daddr");
        // Two base chains, because `accept` ends only one of them and both sides must allow a connection.
        chain(
            "forward",
            "forward",
            &[
                established.clone(),
                new_from.clone(),
                new_to,
                itself.clone(),
                from.clone(),
            ],
        );
        chain("forward-ingress", "forward", &[established.clone(), itself, to]);
        let mut input = vec![established];
        // IPv6 cannot work without neighbour discovery.
        input.extend((*family == NftFamily::V6).then(|| "meta l4proto ipv6-icmp accept".to_string()));
        let exempt = exempt.iter().filter(|e| e.is_ipv6() == (*family == NftFamily::V6));
        input.extend(exempt.map(|e| format!("{ip} daddr {e} meta l4proto {{ tcp, udp }} th dport 53 accept")));
        input.extend([new_from, from]);
        chain("input", "input", &input);
    }
    text + &update(&PolicySet::default(), policies, families)
}

/// The chains that drop what no policy allows. A full set fails only the rule that takes the sample, not the drop.
fn write_deny_chains(text: &mut String, ip: &str, address: &str) {
    let options = format!(
        "flags dynamic,timeout; timeout {}s; size 4096;",
        SAMPLE_INTERVAL.as_secs()
    );
    for (direction, field) in [(PolicyDirection::Ingress, "daddr"), (PolicyDirection::Egress, "saddr")] {
        let name = direction.name();
        let denied = denied_set(direction);
        let pod = format!("{ip} {field}");
        let connection = format!("{ip} saddr . {ip} daddr . meta l4proto . th dport");
        _ = writeln!(
            text,
            "add set {ip} {TABLE} sampled-{name} {{ type {address}; {options} }}
add set {ip} {TABLE} {denied} {{ type {address} . {address} . inet_proto . inet_service; {options} }}
add chain {ip} {TABLE} deny-{name}
add rule {ip} {TABLE} deny-{name} meta l4proto {{ tcp, udp, sctp }} {pod} != @sampled-{name} \
    add @sampled-{name} {{ {pod} }} add @{denied} {{ {connection} }}
add rule {ip} {TABLE} deny-{name} drop"
        );
    }
}

/// A script that deletes the tables, and succeeds if they do not exist.
pub fn remove(families: &[NftFamily]) -> String {
    families.iter().fold(String::new(), |mut text, family| {
        let ip = family.name();
        _ = writeln!(text, "add table {ip} {TABLE}\ndelete table {ip} {TABLE}");
        text
    })
}

/// A script that updates the tables from `old` to `new`; empty if they are equal.
pub fn update(old: &PolicySet, new: &PolicySet, families: &[NftFamily]) -> String {
    let mut text = String::new();
    for family in families.iter().copied() {
        let ip = family.name();
        write_sets(&mut text, family, "", &old.peers, &new.peers, |ip| {
            (*ip, ip.to_string())
        });
        write_sets(
            &mut text,
            family,
            " . inet_proto . inet_service",
            &old.named_ports,
            &new.named_ports,
            |(ip, protocol, port)| (*ip, format!("{ip} . {} . {port}", protocol.name())),
        );
        for (name, (direction, allowed)) in new.chains.iter().filter(|(name, _)| !old.chains.contains_key(*name)) {
            _ = writeln!(text, "add chain {ip} {TABLE} {name}");
            for rule in allowed
                .iter()
                .filter_map(|one| match_expression(family, *direction, one))
            {
                _ = writeln!(text, "add rule {ip} {TABLE} {name} {rule} accept");
            }
        }
        for (name, (direction, targets)) in new
            .pod_chains
            .iter()
            .filter(|(name, _)| !old.pod_chains.contains_key(*name))
        {
            _ = writeln!(text, "add chain {ip} {TABLE} {name}");
            for target in targets {
                _ = writeln!(text, "add rule {ip} {TABLE} {name} jump {target}");
            }
            _ = writeln!(text, "add rule {ip} {TABLE} {name} goto deny-{}", direction.name());
        }
        write_isolated_diff(&mut text, "delete", family, &old.isolated, &new.isolated);
        write_isolated_diff(&mut text, "add", family, &new.isolated, &old.isolated);
        for (verb, these, others) in [("delete", old, new), ("add", new, old)] {
            let networks = these.networks.difference(&others.networks);
            let networks = networks.map(|network| (network.addr(), network.to_string()));
            write_elements(&mut text, verb, family, NETWORKS_SET, networks);
            let seen = these
                .local_pods
                .difference(&others.local_pods)
                .map(|ip| (*ip, ip.to_string()));
            write_elements(&mut text, verb, family, KNOWN_PODS_SET, seen);
        }
        let pods = |set: &PolicySet| set.isolated.keys().map(|(_, ip)| *ip).collect::<BTreeSet<IpAddr>>();
        let before = pods(old);
        let now = pods(new);
        for (verb, differing) in [("delete", before.difference(&now)), ("add", now.difference(&before))] {
            write_elements(
                &mut text,
                verb,
                family,
                SELF_PAIRS_SET,
                differing.map(|ip| (*ip, format!("{ip} . {ip}"))),
            );
        }
        for name in removed(&old.pod_chains, &new.pod_chains).chain(removed(&old.chains, &new.chains)) {
            _ = writeln!(
                text,
                "flush chain {ip} {TABLE} {name}\ndelete chain {ip} {TABLE} {name}"
            );
        }
        for name in removed(&old.peers, &new.peers).chain(removed(&old.named_ports, &new.named_ports)) {
            _ = writeln!(text, "delete set {ip} {TABLE} {name}");
        }
    }
    text
}

fn removed<'a, T>(old: &'a BTreeMap<String, T>, new: &BTreeMap<String, T>) -> impl Iterator<Item = &'a String> {
    old.keys().filter(|name| !new.contains_key(*name))
}

/// Declares the new sets and updates the members of all. Their type is an address followed by `type_suffix`.
fn write_sets<T: Ord>(
    text: &mut String,
    family: NftFamily,
    type_suffix: &str,
    old: &BTreeMap<String, BTreeSet<T>>,
    new: &BTreeMap<String, BTreeSet<T>>,
    element: fn(&T) -> (IpAddr, String),
) {
    let ip = family.name();
    let address = match family {
        NftFamily::V4 => "ipv4_addr",
        NftFamily::V6 => "ipv6_addr",
    };
    let empty = BTreeSet::new();
    for (name, members) in new {
        if !old.contains_key(name) {
            _ = writeln!(text, "add set {ip} {TABLE} {name} {{ type {address}{type_suffix}; }}");
        }
        let before = old.get(name).unwrap_or(&empty);
        write_elements(text, "delete", family, name, before.difference(members).map(element));
        write_elements(text, "add", family, name, members.difference(before).map(element));
    }
}

type IsolatedPods = BTreeMap<(PolicyDirection, IpAddr), String>;

/// Writes the entries of `these` that are missing or different in `others`.
fn write_isolated_diff(text: &mut String, verb: &str, family: NftFamily, these: &IsolatedPods, others: &IsolatedPods) {
    for wanted in [PolicyDirection::Ingress, PolicyDirection::Egress] {
        let differing = these
            .iter()
            .filter(|(key, chain)| key.0 == wanted && others.get(*key) != Some(*chain));
        let written = differing.map(|((_, ip), chain)| match verb {
            "add" => (*ip, format!("{ip} : jump {chain}")),
            _ => (*ip, ip.to_string()),
        });
        write_elements(text, verb, family, wanted.name(), written);
    }
}

fn write_elements(
    text: &mut String,
    verb: &str,
    family: NftFamily,
    set: &str,
    all: impl Iterator<Item = (IpAddr, String)>,
) {
    let own: Vec<String> = all
        .filter(|(ip, _)| ip.is_ipv6() == (family == NftFamily::V6))
        .map(|(_, text)| text)
        .collect();
    for batch in own.chunks(500) {
        _ = writeln!(
            text,
            "{verb} element {} {TABLE} {set} {{ {} }}",
            family.name(),
            batch.join(", ")
        );
    }
}

/// The match expression of an allow rule; `None` if it cannot match in this family.
fn match_expression(family: NftFamily, direction: PolicyDirection, allowed: &AllowRule) -> Option<String> {
    let ip = family.name();
    let field = if direction == PolicyDirection::Ingress {
        "saddr"
    } else {
        "daddr"
    };
    let peers = match &allowed.peers {
        PolicyPeers::Any => String::new(),
        PolicyPeers::Set(name) => format!("{ip} {field} @{name} "),
        PolicyPeers::Ranges(ranges) => {
            let first = ranges.first()?;
            if first.start().is_ipv6() != (family == NftFamily::V6) {
                return None;
            }
            let is_everything = first.start().is_unspecified() && first.end().offset(1).is_none();
            if is_everything {
                String::new()
            } else {
                format!("{ip} {field} {} ", inline_set(ranges))
            }
        }
    };
    let ports = match &allowed.ports {
        PolicyPorts::Any => String::new(),
        PolicyPorts::Ranges(protocol, ranges) if ranges.contains(&(0..=u16::MAX)) => {
            format!("meta l4proto {}", protocol.name())
        }
        PolicyPorts::Ranges(protocol, ranges) => format!("{} dport {}", protocol.name(), inline_set(ranges)),
        PolicyPorts::Named(name) => format!("{ip} daddr . meta l4proto . th dport @{name}"),
    };
    Some(format!("{peers}{ports}").trim().to_string())
}

fn inline_set<T: Display + PartialEq>(ranges: &[RangeInclusive<T>]) -> String {
    let element = |range: &RangeInclusive<T>| {
        if range.start() == range.end() {
            range.start().to_string()
        } else {
            format!("{} - {}", range.start(), range.end())
        }
    };
    match ranges {
        [range] => element(range),
        _ => format!("{{ {} }}", Vec::from_iter(ranges.iter().map(element)).join(", ")),
    }
}
