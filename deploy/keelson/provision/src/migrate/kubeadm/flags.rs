//! What becomes of each flag of kubeadm's daemons. A flag that is not listed is refused, so that none is lost silently.

use keelson_host::config::daemons::{API_SERVER, CONTROLLER_MANAGER, KUBELET, SCHEDULER};
use keelson_host::node::host_state::MIGRATION_DROP_IN;

use super::super::report::Report;
use super::static_pod::Flags;

/// Where systemd passes kube-apiserver the files that only root can read, each under the name of its flag.
pub const CREDENTIALS_DIR: &str = "/run/credentials/kube-apiserver.service";

/// The lists are separated by spaces, and a name that ends with `*` is a prefix.
pub(super) struct FlagRules {
    daemon: &'static str,
    /// Keelson works as if the flag had this value.
    fixed: &'static [(&'static str, &'static str)],
    /// The caller translates these, or they concern only upstream's implementation.
    dropped: &'static str,
    /// These go into `extraArgs`.
    copied: &'static str,
    /// These too, with a path in [`CREDENTIALS_DIR`].
    files: &'static str,
}

const COMMON_DROPPED: &str = "v vmodule feature-gates profiling contention-profiling kube-api-qps kube-api-burst \
    authentication-kubeconfig authorization-kubeconfig kubeconfig";
const COMMON_COPIED: &str = "logging-format tls-min-version tls-cipher-suites emulated-version";

pub(super) const API_SERVER_RULES: FlagRules = FlagRules {
    daemon: API_SERVER,
    fixed: &[
        ("allow-privileged", "true"),
        ("authorization-mode", "Node,RBAC"),
        ("client-ca-file", "/etc/kubernetes/pki/ca.crt"),
        ("enable-admission-plugins", "NodeRestriction"),
        ("enable-bootstrap-token-auth", "true"),
        ("proxy-client-cert-file", "/etc/kubernetes/pki/front-proxy-client.crt"),
        ("proxy-client-key-file", "/etc/kubernetes/pki/front-proxy-client.key"),
        ("requestheader-allowed-names", "front-proxy-client"),
        ("requestheader-client-ca-file", "/etc/kubernetes/pki/front-proxy-ca.crt"),
        ("requestheader-extra-headers-prefix", "X-Remote-Extra-"),
        ("requestheader-group-headers", "X-Remote-Group"),
        ("requestheader-username-headers", "X-Remote-User"),
        ("service-account-key-file", "/etc/kubernetes/pki/sa.pub"),
        ("service-account-lookup", "true"),
        ("service-account-signing-key-file", "/etc/kubernetes/pki/sa.key"),
        ("tls-cert-file", "/etc/kubernetes/pki/apiserver.crt"),
        ("tls-private-key-file", "/etc/kubernetes/pki/apiserver.key"),
    ],
    dropped: "advertise-address bind-address secure-port apiserver-count endpoint-reconciler-type goaway-chance \
        enable-aggregator-routing etcd-cafile etcd-certfile etcd-keyfile etcd-servers storage-backend watch-cache* \
        default-watch-cache-size delete-collection-workers kubelet-client-certificate kubelet-client-key \
        kubelet-preferred-address-types service-account-issuer service-cluster-ip-range service-node-port-range \
        audit-policy-file audit-log-path audit-log-maxage audit-log-maxbackup audit-log-maxsize oidc-ca-file \
        oidc-issuer-url oidc-client-id oidc-username-claim oidc-username-prefix oidc-groups-claim oidc-groups-prefix \
        encryption-provider-config-automatic-reload",
    copied: "anonymous-auth api-audiences authorization-mode authorization-webhook-cache-* \
        authorization-webhook-version authentication-token-webhook-cache-ttl authentication-token-webhook-version \
        audit-log-truncate-enabled audit-log-truncate-max-event-size audit-webhook-batch-max-* \
        audit-webhook-batch-buffer-size audit-webhook-truncate-* default-not-ready-toleration-seconds \
        default-unreachable-toleration-seconds disable-admission-plugins enable-admission-plugins \
        enable-priority-and-fairness etcd-compaction-interval event-ttl max-requests-inflight \
        max-mutating-requests-inflight oidc-required-claim oidc-signing-algs requestheader-extra-headers-prefix \
        requestheader-group-headers requestheader-uid-headers requestheader-username-headers runtime-config \
        service-account-extend-token-expiration service-account-jwks-uri service-account-max-token-expiration",
    files: "admission-control-config-file audit-webhook-config-file authentication-config \
        authentication-token-webhook-config-file authorization-config authorization-policy-file \
        authorization-webhook-config-file encryption-provider-config kubelet-certificate-authority token-auth-file \
        tracing-config-file",
};

pub(super) const CONTROLLER_MANAGER_RULES: FlagRules = FlagRules {
    daemon: CONTROLLER_MANAGER,
    fixed: &[
        ("allocate-node-cidrs", "true"),
        ("client-ca-file", "/etc/kubernetes/pki/ca.crt"),
        ("cluster-signing-cert-file", "/etc/kubernetes/pki/ca.crt"),
        ("cluster-signing-key-file", "/etc/kubernetes/pki/ca.key"),
        ("controllers", "*,bootstrapsigner,tokencleaner"),
        ("leader-elect", "true"),
        ("root-ca-file", "/etc/kubernetes/pki/ca.crt"),
        ("secure-port", "10257"),
    ],
    dropped: "bind-address cluster-cidr cluster-name node-cidr-mask-size* requestheader-client-ca-file \
        service-account-private-key-file service-cluster-ip-range use-service-account-credentials concurrent-*",
    copied: "allocate-node-cidrs cluster-signing-duration controllers horizontal-pod-autoscaler-* \
        large-cluster-size-threshold leader-elect-lease-duration leader-elect-renew-deadline \
        leader-elect-retry-period legacy-service-account-token-clean-up-period node-eviction-rate \
        node-monitor-grace-period secondary-node-eviction-rate terminated-pod-gc-threshold unhealthy-zone-threshold",
    files: "",
};

pub(super) const SCHEDULER_RULES: FlagRules = FlagRules {
    daemon: SCHEDULER,
    fixed: &[("leader-elect", "true"), ("secure-port", "10259")],
    dropped: "bind-address config",
    copied: "",
    files: "",
};

pub(super) const KUBELET_RULES: FlagRules = FlagRules {
    daemon: KUBELET,
    fixed: &[("root-dir", "/var/lib/kubelet")],
    // Labels and taints apply only when a node registers.
    dropped: "bootstrap-kubeconfig config container-runtime-endpoint hostname-override node-ip node-labels \
        pod-infra-container-image register-with-taints rotate-certificates rotate-server-certificates",
    copied: "allowed-unsafe-sysctls eviction-* fail-swap-on image-credential-provider-* image-gc-* kube-reserved \
        max-pods pod-max-pids protect-kernel-defaults resolv-conf seccomp-default serialize-image-pulls \
        system-reserved",
    files: "",
};

fn lists(list: &str, name: &str) -> bool {
    list.split_whitespace().any(|entry| match entry.strip_suffix('*') {
        Some(prefix) => name.starts_with(prefix),
        None => entry == name,
    })
}

impl FlagRules {
    /// The daemon's `extraArgs`.
    pub(super) fn translate(&self, flags: &Flags, report: &mut Report) -> Flags {
        let mut extra_args = Flags::new();
        for (name, value) in flags {
            let fixed = self
                .fixed
                .iter()
                .find(|(flag, _)| flag == name)
                .map(|(_, value)| *value);
            if fixed == Some(value) || lists(self.dropped, name) || lists(COMMON_DROPPED, name) {
                continue;
            }
            if lists(self.copied, name) || lists(COMMON_COPIED, name) {
                extra_args.insert(name.clone(), value.clone());
            } else if lists(self.files, name) {
                extra_args.insert(name.clone(), format!("{CREDENTIALS_DIR}/{name}"));
                let message = format!(
                    "its file is read only at startup; a new or restored control plane node needs it, and {MIGRATION_DROP_IN}"
                );
                report.warning(format!("{}.{name}", self.daemon), message);
            } else {
                let reason = match fixed {
                    Some(fixed) => format!("the value must be {fixed}"),
                    None => "this flag cannot be carried over".to_owned(),
                };
                report.untranslatable(&format!("{}.{name}", self.daemon), reason);
            }
        }
        extra_args
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copied_flags_exist() {
        for rules in [
            API_SERVER_RULES,
            CONTROLLER_MANAGER_RULES,
            SCHEDULER_RULES,
            KUBELET_RULES,
        ] {
            let path = format!("../../../docs/reference/{}.md", rules.daemon);
            let reference = std::fs::read_to_string(path).expect("the generated reference");
            for name in [rules.copied, rules.files, COMMON_COPIED].join(" ").split_whitespace() {
                let start = name.strip_suffix('*').map_or_else(|| format!("{name} "), String::from);
                let is_listed = [start.clone(), start.replace(' ', "["), start.replace(' ', "`")]
                    .iter()
                    .any(|start| reference.contains(&format!("`--{start}")));
                assert!(is_listed, "{} has no --{name}", rules.daemon);
            }
        }
    }
}
