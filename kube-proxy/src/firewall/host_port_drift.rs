//! Compares the iptables rules of the CNI plugin `portmap` with the pods that should have them.

use std::collections::{BTreeMap, BTreeSet};

use crate::cni;

/// Has one rule per pod and protocol, which jumps to the pod's own chain.
const DISPATCH_CHAIN: &str = "CNI-HOSTPORT-DNAT";
/// (chain, target) of the rules that all pods need.
const SHARED_RULES: [(&str, &str); 5] = [
    ("PREROUTING", DISPATCH_CHAIN),
    ("OUTPUT", DISPATCH_CHAIN),
    ("POSTROUTING", "CNI-HOSTPORT-MASQ"),
    ("CNI-HOSTPORT-MASQ", "MASQUERADE"),
    ("CNI-HOSTPORT-SETMARK", "MARK"),
];

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct HostPortDrift {
    /// The containers whose rules are incomplete.
    pub missing: BTreeSet<String>,
    /// The chains of deleted pods, each with the rules that jump to it. They would shadow a new pod's port.
    stale: BTreeMap<String, Vec<String>>,
}

impl HostPortDrift {
    pub(super) fn is_empty(&self) -> bool {
        self.missing.is_empty() && self.stale.is_empty()
    }

    pub(super) fn retain_common(&mut self, other: &Self) {
        self.missing.retain(|container| other.missing.contains(container));
        self.stale.retain(|chain, _| other.stale.contains_key(chain));
    }

    /// Input for `iptables-restore --noflush` that removes the stale rules.
    pub(super) fn removal_script(&self) -> Option<String> {
        let mut commands = Vec::new();
        for (chain, jumps) in &self.stale {
            commands.extend(jumps.iter().map(|rule| format!("-D {rule}")));
            commands.extend([format!("-F {chain}"), format!("-X {chain}")]);
        }
        (!commands.is_empty()).then(|| format!("*nat\n{}\nCOMMIT\n", commands.join("\n")))
    }
}

/// `listing` is the output of `iptables -t nat -S`. The `expected` containers have host ports, and `existing` are all
/// containers of the network.
pub(super) fn find_drift<'a>(
    listing: &str,
    expected: impl Iterator<Item = &'a str>,
    existing: &BTreeSet<String>,
) -> HostPortDrift {
    let rules = listing.lines().filter_map(|line| line.strip_prefix("-A "));
    let jumps: BTreeSet<(&str, &str)> = rules.clone().filter_map(chain_and_target).collect();
    let has_shared_rules = SHARED_RULES.iter().all(|jump| jumps.contains(jump));
    let mut drift = HostPortDrift {
        missing: expected.map(str::to_owned).collect(),
        stale: BTreeMap::new(),
    };
    let mut live_ports = BTreeSet::new();
    for rule in rules {
        let Some((DISPATCH_CHAIN, target)) = chain_and_target(rule) else {
            continue;
        };
        let Some(container) = container_of(rule) else { continue };
        if !existing.contains(container) {
            drift.stale.entry(target.to_owned()).or_default().push(rule.to_owned());
            continue;
        }
        live_ports.extend(ports_of(rule));
        if has_shared_rules && jumps.contains(&(target, "DNAT")) {
            drift.missing.remove(container);
        }
    }
    // A starting pod has rules before it is in the cache, so rules that are in no pod's way are left alone.
    if drift.missing.is_empty() {
        let shadows = |rule: &String| ports_of(rule).any(|port| live_ports.contains(port));
        drift.stale.retain(|_, rules| rules.iter().any(shadows));
    }
    drift
}

fn ports_of(rule: &str) -> impl Iterator<Item = &str> {
    let list = rule.split(' ').skip_while(|word| *word != "--dports").nth(1);
    list.into_iter().flat_map(|list| list.split(','))
}

fn chain_and_target(rule: &str) -> Option<(&str, &str)> {
    let (chain, _) = rule.split_once(' ')?;
    let (_, action) = rule.rsplit_once(" -j ")?;
    Some((chain, action.split(' ').next()?))
}

/// From the rule's comment. `None` for the containers of other networks, such as Podman's.
fn container_of(rule: &str) -> Option<&str> {
    let (_, rest) = rule.split_once(&format!(r#"dnat name: \"{}\" id: \""#, cni::NETWORK_NAME))?;
    rest.split('\\').next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_of_an_unknown_container_are_removed_only_if_they_shadow_a_pod() {
        let pod = |id: &str, ports: &str| {
            let comment = format!(r#"-m comment --comment "dnat name: \"keelson\" id: \"{id}\"""#);
            format!("-A {DISPATCH_CHAIN} -p tcp {comment} -m multiport --dports {ports} -j {id}\n-A {id} -j DNAT\n")
        };
        let shared = String::from_iter(SHARED_RULES.map(|(chain, target)| format!("-A {chain} -j {target}\n")));
        let stale = |ports: &str| {
            let listing = format!("{shared}{}{}", pod("unknown", ports), pod("live", "80,443"));
            let drift = find_drift(&listing, ["live"].into_iter(), &["live".to_owned()].into());
            Vec::from_iter(drift.stale.into_keys())
        };
        assert_eq!(stale("53,443"), ["unknown"]);
        assert!(stale("8080").is_empty());
    }
}
