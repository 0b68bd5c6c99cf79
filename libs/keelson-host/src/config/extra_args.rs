//! `extraArgs`: the daemons' flags that have no key of their own.

use super::daemons::{PROXY, SCHEDULER, UNITS, unit_flags};
use super::render::{FlagValue, NodeFiles};
use super::rules::Problems;
use super::{ClusterConfig, OIDC_FLAGS};

/// Flags and the key that is their only home.
const FLAGS_WITH_KEYS: &[(&str, &str)] = &[
    ("--audit-log-maxage", "api.audit"),
    ("--audit-log-maxbackup", "api.audit"),
    ("--audit-log-maxsize", "api.audit"),
    ("--audit-log-path", "api.audit"),
    ("--audit-policy-file", "api.audit"),
    ("--cluster-cidr", "network.podCIDRs"),
    ("--cluster-dns", "dns.address"),
    ("--cluster-domain", "network.domain"),
    ("--enable-console", "components"),
    ("--fast-failover", "fastFailover"),
    ("--feature-gates", "featureGates"),
    ("--node-cidr-mask-size", "network.nodeMaskSizeIPv4"),
    ("--node-cidr-mask-size-ipv4", "network.nodeMaskSizeIPv4"),
    ("--node-cidr-mask-size-ipv6", "network.nodeMaskSizeIPv6"),
    ("--oidc-ca-file", "api.oidc"),
    ("--service-account-issuer", "api.serviceAccountIssuer"),
    ("--service-cluster-ip-range", "network.serviceCIDRs"),
    ("--service-node-port-range", "network.nodePortRange"),
    ("--skip-default-objects", "components"),
];
/// Flags by which other nodes and `keelson` find a daemon and its data.
const IDENTITY_FLAGS: &[&str] = &[
    "--advertise-address",
    "--hostname-override",
    "--node-ip",
    "--raft-id",
    "--raft-join",
    "--raft-members",
    "--raft-name",
    "--raft-peers",
    "--root-dir",
    "--secure-port",
];

fn refusal(daemon: &str, flag: &str) -> Option<String> {
    // Only Prometheus uses this port, and upstream's kube-proxy may have it.
    if (daemon, flag) == (PROXY, "--secure-port") {
        return None;
    }
    if IDENTITY_FLAGS.contains(&flag) || unit_flags(daemon).any(|(name, _)| name == flag) {
        return Some("keelson sets this flag itself; remove it".into());
    }
    if flag == "--raft-recover" {
        return Some("on all nodes, this flag would split the cluster; remove it".into());
    }
    let oidc = OIDC_FLAGS
        .iter()
        .filter(|(_, name)| name.starts_with("--oidc"))
        .map(|(_, name)| (*name, "api.oidc"));
    let scheduler = (daemon == SCHEDULER).then_some(("--config", "scheduler"));
    let (_, key) = FLAGS_WITH_KEYS
        .iter()
        .copied()
        .chain(oidc)
        .chain(scheduler)
        .find(|(name, _)| *name == flag)?;
    Some(format!("this flag has a key of its own; set {key} instead"))
}

pub(super) fn check(config: &ClusterConfig, problems: &mut Problems) {
    for (daemon, flags) in &config.extra_args {
        for name in flags.keys() {
            let message = refusal(daemon, &format!("--{name}"));
            problems.require(
                message.is_none(),
                format!("extraArgs.{daemon}.{name}"),
                message.unwrap_or_default(),
            );
        }
    }
}

pub(super) fn render(config: &ClusterConfig, files: &mut NodeFiles) {
    for (daemon, _) in UNITS {
        for (name, value) in config.extra_args.get(daemon).into_iter().flatten() {
            let flag = format!("--{name}");
            // The admission plugins and controllers that other keys ask for stay in the list.
            let list = files
                .flags
                .get(&(daemon, flag.clone()))
                .filter(|own| matches!(own, FlagValue::Entries(_)));
            let merged = list.and_then(|list| list.resolve(&flag, Some(value.clone())));
            files.set(
                daemon,
                &flag,
                FlagValue::Exactly(merged.unwrap_or_else(|| value.clone())),
            );
        }
    }
}
