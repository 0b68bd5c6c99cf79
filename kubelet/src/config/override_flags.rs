//! Upstream kubelet flags that correspond to keys of the configuration file. They are merged into the document before
//! it is parsed, so both are validated alike.

use super::file::KubeletConfiguration;
use super::unsupported;
use config_files::deserialize_lenient;
use serde_json::{Map, Value};

#[derive(Clone, Copy, Debug)]
enum FlagSyntax {
    Text,
    Number,
    /// A boolean; true if given without a value.
    Switch,
    /// Separated by commas.
    List,
    /// `key=value`, separated by commas.
    Amounts,
}

use FlagSyntax::{Amounts, List, Number, Switch, Text};

/// (flag, configuration key, syntax). A flag with an empty key is accepted but has no effect.
const FLAGS: &[(&str, &str, FlagSyntax)] = &[
    ("address", "address", Text),
    ("allowed-unsafe-sysctls", "allowedUnsafeSysctls", List),
    ("anonymous-auth", "authentication.anonymous.enabled", Switch),
    ("authentication-token-webhook", "authentication.webhook.enabled", Switch),
    (
        "authentication-token-webhook-cache-ttl",
        "authentication.webhook.cacheTTL",
        Text,
    ),
    ("authorization-mode", "authorization.mode", Text),
    (
        "authorization-webhook-cache-authorized-ttl",
        "authorization.webhook.cacheAuthorizedTTL",
        Text,
    ),
    (
        "authorization-webhook-cache-unauthorized-ttl",
        "authorization.webhook.cacheUnauthorizedTTL",
        Text,
    ),
    ("bootstrap-kubeconfig", "", Text),
    ("cert-dir", "", Text),
    ("cgroup-driver", "cgroupDriver", Text),
    ("cgroups-per-qos", "cgroupsPerQOS", Switch),
    ("client-ca-file", "authentication.x509.clientCAFile", Text),
    ("cluster-dns", "clusterDNS", List),
    ("cluster-domain", "clusterDomain", Text),
    ("container-log-max-files", "containerLogMaxFiles", Number),
    ("container-log-max-size", "containerLogMaxSize", Text),
    ("cpu-cfs-quota", "cpuCFSQuota", Switch),
    ("cpu-cfs-quota-period", "cpuCFSQuotaPeriod", Text),
    ("cpu-manager-policy", "cpuManagerPolicy", Text),
    ("cpu-manager-policy-options", "cpuManagerPolicyOptions", Amounts),
    ("cpu-manager-reconcile-period", "cpuManagerReconcilePeriod", Text),
    ("enable-debugging-handlers", "enableDebuggingHandlers", Switch),
    ("enable-server", "enableServer", Switch),
    ("enforce-node-allocatable", "enforceNodeAllocatable", List),
    ("event-burst", "eventBurst", Number),
    ("event-qps", "eventRecordQPS", Number),
    ("fail-cgroupv1", "failCgroupV1", Switch),
    ("fail-swap-on", "failSwapOn", Switch),
    ("file-check-frequency", "fileCheckFrequency", Text),
    ("hairpin-mode", "hairpinMode", Text),
    ("healthz-bind-address", "healthzBindAddress", Text),
    ("healthz-port", "healthzPort", Number),
    ("http-check-frequency", "httpCheckFrequency", Text),
    ("image-gc-high-threshold", "imageGCHighThresholdPercent", Number),
    ("image-gc-low-threshold", "imageGCLowThresholdPercent", Number),
    ("kube-api-burst", "kubeAPIBurst", Number),
    ("kube-api-qps", "kubeAPIQPS", Number),
    ("kube-reserved-cgroup", "kubeReservedCgroup", Text),
    ("kubelet-cgroups", "kubeletCgroups", Text),
    ("make-iptables-util-chains", "makeIPTablesUtilChains", Switch),
    ("manifest-url", "staticPodURL", Text),
    ("max-open-files", "maxOpenFiles", Number),
    ("max-pods", "maxPods", Number),
    ("memory-manager-policy", "memoryManagerPolicy", Text),
    ("minimum-image-ttl-duration", "imageMinimumGCAge", Text),
    ("node-status-max-images", "nodeStatusMaxImages", Number),
    ("node-status-update-frequency", "nodeStatusUpdateFrequency", Text),
    ("oom-score-adj", "oomScoreAdj", Number),
    ("pod-cidr", "podCIDR", Text),
    ("pod-infra-container-image", "", Text),
    ("pod-max-pids", "podPidsLimit", Number),
    ("pods-per-core", "podsPerCore", Number),
    ("port", "port", Number),
    ("protect-kernel-defaults", "protectKernelDefaults", Switch),
    ("provider-id", "providerID", Text),
    ("read-only-port", "readOnlyPort", Number),
    ("register-node", "registerNode", Switch),
    ("registry-burst", "registryBurst", Number),
    ("registry-qps", "registryPullQPS", Number),
    ("resolv-conf", "resolvConf", Text),
    ("rotate-certificates", "rotateCertificates", Switch),
    ("rotate-server-certificates", "serverTLSBootstrap", Switch),
    ("runtime-cgroups", "", Text),
    ("runtime-request-timeout", "runtimeRequestTimeout", Text),
    ("seccomp-default", "seccompDefault", Switch),
    ("serialize-image-pulls", "serializeImagePulls", Switch),
    (
        "streaming-connection-idle-timeout",
        "streamingConnectionIdleTimeout",
        Text,
    ),
    ("sync-frequency", "syncFrequency", Text),
    ("system-cgroups", "systemCgroups", Text),
    ("system-reserved-cgroup", "systemReservedCgroup", Text),
    ("tls-cert-file", "tlsCertFile", Text),
    ("tls-cipher-suites", "tlsCipherSuites", List),
    ("tls-min-version", "tlsMinVersion", Text),
    ("tls-private-key-file", "tlsPrivateKeyFile", Text),
    ("topology-manager-policy", "topologyManagerPolicy", Text),
    ("topology-manager-scope", "topologyManagerScope", Text),
    ("volume-plugin-dir", "volumePluginDir", Text),
    ("volume-stats-agg-period", "volumeStatsAggPeriod", Text),
];

#[derive(Clone, Debug, Default)]
pub struct OverrideFlags {
    values: Vec<(&'static str, Value)>,
    /// Flags that were given but have no effect.
    ignored: Vec<String>,
}

impl OverrideFlags {
    pub(super) fn apply_to(&self, document: &mut Map<String, Value>) {
        for (key, value) in &self.values {
            set_key(document, key, value.clone());
        }
    }

    pub(super) fn ignored_flags(&self) -> impl Iterator<Item = String> {
        self.ignored.iter().cloned()
    }
}

impl clap::Args for OverrideFlags {
    fn augment_args(command: clap::Command) -> clap::Command {
        FLAGS.iter().fold(command, |command, &(flag, key, form)| {
            let parse = move |text: &str| parse_flag(key, form, text);
            let arg = clap::Arg::new(flag)
                .long(flag)
                .value_parser(parse)
                // Flags may repeat: lists and maps accumulate, otherwise the last value wins.
                .action(clap::ArgAction::Append)
                .allow_hyphen_values(matches!(form, Number | Text))
                .help_heading("Overrides for the configuration file")
                .hide(key.is_empty());
            let arg = match form {
                Switch => arg.num_args(0..=1).require_equals(true).default_missing_value("true"),
                _ => arg,
            };
            command.arg(arg.value_name("VALUE").help(key))
        })
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        Self::augment_args(command)
    }
}

impl clap::FromArgMatches for OverrideFlags {
    fn from_arg_matches(matches: &clap::ArgMatches) -> Result<Self, clap::Error> {
        let mut flags = Self::default();
        flags.update_from_arg_matches(matches)?;
        Ok(flags)
    }

    fn update_from_arg_matches(&mut self, matches: &clap::ArgMatches) -> Result<(), clap::Error> {
        for (flag, key, _) in FLAGS {
            let values = matches.get_many::<Value>(flag).into_iter().flatten().cloned();
            match values.reduce(merge_repeated) {
                Some(_) if key.is_empty() => self.ignored.push(format!("--{flag}")),
                Some(value) => self.values.push((key, value)),
                None => {}
            }
        }
        Ok(())
    }
}

fn merge_repeated(before: Value, new: Value) -> Value {
    match (before, new) {
        (Value::Array(mut before), Value::Array(new)) => {
            before.extend(new);
            Value::Array(before)
        }
        (Value::Object(mut before), Value::Object(new)) => {
            before.extend(new);
            Value::Object(before)
        }
        (_, new) => new,
    }
}

/// Parses a flag's value and validates it against its key.
fn parse_flag(key: &str, form: FlagSyntax, text: &str) -> Result<Value, String> {
    let parts = || text.split(',').map(str::trim).filter(|part| !part.is_empty());
    let pair = |part: &str| part.split_once('=').map(|(name, text)| (name.to_owned(), text.into()));
    let value = match form {
        Text => text.into(),
        Number => text.parse::<i64>().map_err(|_| "expected a number")?.into(),
        Switch => parse_bool(text)?,
        List => parts().map(Value::from).collect(),
        Amounts => parts()
            .map(pair)
            .collect::<Option<Map<_, _>>>()
            .ok_or("expected key=value")?
            .into(),
    };
    if !key.is_empty() {
        let mut alone = Map::new();
        set_key(&mut alone, key, value.clone());
        unsupported::remove_unsupported(&mut alone);
        deserialize_lenient::<KubeletConfiguration>(Value::Object(alone))?;
    }
    Ok(value)
}

/// Parses a boolean as Go does.
fn parse_bool(text: &str) -> Result<Value, String> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true.into()),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false.into()),
        _ => Err("expected true or false".into()),
    }
}

/// Sets a dotted key.
fn set_key(document: &mut Map<String, Value>, key: &str, value: Value) {
    match key.split_once('.') {
        None => drop(document.insert(key.to_owned(), value)),
        Some((first, rest)) => {
            let inner = document.entry(first).or_insert_with(|| Map::new().into());
            if !inner.is_object() {
                *inner = Map::new().into();
            }
            if let Value::Object(inner) = inner {
                set_key(inner, rest, value);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Flags, KubeletAuthorizationMode, KubeletSettings};
    use kubelet_base::runtime::driver::CgroupDriver;

    fn load(flags: &[&str]) -> Result<KubeletSettings, String> {
        let all = [
            "kubelet",
            "--kubeconfig=k",
            "--hostname-override=n",
            "--node-ip=192.0.2.1",
        ];
        let flags: Flags = clap::Parser::try_parse_from(all.iter().chain(flags)).map_err(|error| error.to_string())?;
        KubeletSettings::load(&flags).map_err(|error| error.to_string())
    }

    #[test]
    fn kubeadm_command_line_is_accepted() -> Result<(), String> {
        let settings = load(&[
            "--bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf",
            "--pod-infra-container-image=registry.k8s.io/pause:3.10",
            "--client-ca-file=ca.crt",
            "--anonymous-auth=false",
            "--authorization-mode=Webhook",
            "--cgroup-driver=systemd",
            "--cluster-dns=10.96.0.10,10.96.0.11",
            "--cluster-dns=10.96.0.12",
            "--max-pods=50",
            "--max-pods=60",
            "--pod-max-pids=-1",
            "--rotate-certificates",
            "--feature-gates=A=true,B=false",
            "--node-status-update-frequency=4s",
        ])?;
        let file = &settings.file;
        assert_eq!(file.cluster_dns, ["10.96.0.10", "10.96.0.11", "10.96.0.12"]);
        assert_eq!((file.max_pods, file.pod_pids_limit), (60, -1));
        assert_eq!(file.cgroup_driver, CgroupDriver::Systemd);
        assert_eq!(file.authorization.mode, KubeletAuthorizationMode::Webhook);
        assert_eq!(file.node_status_update_frequency.as_secs(), 4);
        let ignored = ["--bootstrap-kubeconfig", "--pod-infra-container-image"];
        assert_eq!(settings.unserved, ignored);
        Ok(())
    }

    #[test]
    fn flags_override_the_file_key_by_key() -> Result<(), String> {
        let directory = tempfile::tempdir().map_err(|error| error.to_string())?;
        let path = directory.path().join("kubelet.yaml");
        let text = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\nmaxPods: 10\nport: 1234\n\
                    authentication: {x509: {clientCAFile: a}, webhook: {cacheTTL: 7s}}\n";
        std::fs::write(&path, text).map_err(|error| error.to_string())?;
        let config = format!("--config={}", path.display());
        let file = load(&[&config, "--max-pods=20", "--client-ca-file=b"])?.file;
        assert_eq!((file.max_pods, file.port), (20, 1234));
        assert_eq!(file.authentication.x509.client_ca_file.to_str(), Some("b"));
        assert_eq!(file.authentication.webhook.cache_ttl.as_secs(), 7);
        Ok(())
    }

    #[test]
    fn invalid_value_error_names_the_flag() {
        for (flag, expected) in [
            ("--max-pods=many", "expected a number"),
            ("--max-pods=-3", "maxPods"),
            ("--cgroup-driver=docker", "cgroupDriver"),
            ("--anonymous-auth=perhaps", "expected true or false"),
            ("--sync-frequenzy=1m", "--sync-frequency"),
        ] {
            let message = load(&["--client-ca-file=a", flag]).err().unwrap_or_default();
            assert!(message.contains(expected), "{flag}: {message}");
        }
    }

    #[test]
    fn every_flag_maps_to_a_known_key() {
        for (flag, key, _) in FLAGS {
            let first = key.split('.').next().unwrap_or_default();
            let mut document = Map::from_iter([(first.to_owned(), Value::from("?"))]);
            unsupported::remove_unsupported(&mut document);
            let problem = deserialize_lenient::<KubeletConfiguration>(Value::Object(document)).err();
            assert!(
                !problem.unwrap_or_default().contains("unknown field") || key.is_empty(),
                "{flag}"
            );
        }
        assert!(FLAGS.is_sorted_by_key(|(flag, ..)| flag), "as people look for them");
    }
}
