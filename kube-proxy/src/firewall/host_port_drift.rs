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
    for rule in rules {
        let Some((DISPATCH_CHAIN, target)) = chain_and_target(rule) else {
            continue;
        };
        let Some(container) = container_of(rule) else { continue };
        if !existing.contains(container) {
            drift.stale.entry(target.to_owned()).or_default().push(rule.to_owned());
        } else if has_shared_rules && jumps.contains(&(target, "DNAT")) {
            drift.missing.remove(container);
        }
    }
    drift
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
