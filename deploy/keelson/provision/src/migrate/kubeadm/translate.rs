//! Derives the cluster configuration from the hosts' facts. No I/O, apart from the given function that reads files.

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use keelson_host::config::adopt::{self, DaemonSettings};
use keelson_host::config::daemons::{API_SERVER, CONTROLLER_MANAGER, KUBELET, PROXY, SCHEDULER};
use keelson_host::config::edit::ReadFile;
use keelson_host::config::{Audit, ClusterConfig, Components, Host, diff};
use keelson_host::node::containerd::{KUBEADM_KUBELET_CONFIG, SOCKET};
use keelson_host::pki::CertificateInfo;
use serde_json::{Value, json};

use super::super::json::Json;
use super::super::report::Report;
use super::facts::KubeadmFacts;
use super::flags::{API_SERVER_RULES, CONTROLLER_MANAGER_RULES, KUBELET_RULES, SCHEDULER_RULES};
use super::kubelet_config;
use super::static_pod::{ETCD, Flags, MANIFESTS_DIR, StaticPod, parse_flags};

/// kubeadm's kube-proxy keeps running, and has the usual port.
const PROXY_METRICS_PORT: &str = "10247";
/// kubeadm's add-ons stay in charge.
pub const COMPONENTS: Components = Components {
    pod_network: false,
    service_proxy: false,
    network_policy: false,
    dns: false,
    load_balancer: false,
    gateway: false,
    default_storage_class: false,
    console: true,
};

pub struct KubeadmHost<'a> {
    pub host: &'a Host,
    pub facts: &'a KubeadmFacts,
    /// Reads a file of this host.
    pub read: ReadFile<'a>,
}

/// What one node's kubelet contributes.
struct KubeletSettings {
    file: Value,
    flags: Flags,
}

impl KubeletSettings {
    fn feature_gates(&self) -> (&Value, Option<&String>) {
        (&self.file["featureGates"], self.flags.get("feature-gates"))
    }
}

/// `hosts` start with a control plane node.
pub fn translate(hosts: &[KubeadmHost<'_>], report: &mut Report) -> Result<ClusterConfig> {
    let mut kubelets = Vec::new();
    for host in hosts {
        kubelets.push(read_kubelet(host, report).with_context(|| host.host.name.clone())?);
    }
    let mut variants = Vec::new();
    let mut extra_names = BTreeSet::new();
    for host in hosts.iter().filter(|host| host.host.is_control_plane()) {
        let config = control_plane(host, &kubelets[0].file, report).with_context(|| host.host.name.clone())?;
        extra_names.extend(certificate_names(host, &config));
        variants.push((&host.host.name, config));
    }
    let (first, mut config) = variants
        .first()
        .cloned()
        .context("the cluster has no control plane node")?;
    for (name, other) in &variants {
        for line in diff::lines(&config, other) {
            report.error(name, format!("its control plane differs from that of {first}: {line}"));
        }
    }
    config.api.extra_names = extra_names.into_iter().collect();
    config.components = COMPONENTS;
    add_kubelets(&mut config, hosts, &kubelets, report);
    let proxy_flags = [("secure-port".to_owned(), PROXY_METRICS_PORT.to_owned())];
    config.extra_args.insert(PROXY.into(), proxy_flags.into());
    config.extra_args.retain(|_, flags| !flags.is_empty());
    Ok(config)
}

fn read_kubelet(host: &KubeadmHost<'_>, report: &mut Report) -> Result<KubeletSettings> {
    let flags = parse_flags(host.facts.get("kubelet-arguments").lines());
    let file: Value = serde_saphyr::from_str(host.facts.get("kubelet-config"))
        .ok()
        .with_context(|| format!("{KUBEADM_KUBELET_CONFIG} is not valid YAML"))?;
    if flags.get("config").is_none_or(|path| path != KUBEADM_KUBELET_CONFIG) {
        let message = format!("kubelet.service does not run with --config={KUBEADM_KUBELET_CONFIG}");
        report.error(&host.host.name, message);
    }
    if host.host.is_control_plane() && file["staticPodPath"].text().trim_end_matches('/') != MANIFESTS_DIR {
        report.error(&host.host.name, format!("its staticPodPath is not {MANIFESTS_DIR}"));
    }
    let flag = flags.get("container-runtime-endpoint").map(String::as_str);
    let endpoint = flag.unwrap_or(file["containerRuntimeEndpoint"].text());
    if !endpoint.is_empty() && !endpoint.ends_with(SOCKET) {
        report.error(
            &host.host.name,
            format!("its runtime is at {endpoint}, not at {SOCKET}"),
        );
    }
    Ok(KubeletSettings { file, flags })
}

fn add_kubelets(
    config: &mut ClusterConfig,
    hosts: &[KubeadmHost<'_>],
    kubelets: &[KubeletSettings],
    report: &mut Report,
) {
    let first = &kubelets[0];
    let extra_args = KUBELET_RULES.translate(&first.flags, report);
    for (host, kubelet) in hosts.iter().zip(kubelets) {
        let (name, first_name) = (&host.host.name, &hosts[0].host.name);
        if KUBELET_RULES.translate(&kubelet.flags, report) != extra_args {
            let remedy = format!("move them to {KUBEADM_KUBELET_CONFIG}");
            report.error(
                name,
                format!("its kubelet has other flags than that of {first_name}; {remedy}"),
            );
        }
        for key in ["clusterDNS", "clusterDomain"] {
            if kubelet.file[key] != first.file[key] {
                report.error(name, format!("its kubelet has another {key} than that of {first_name}"));
            }
        }
        if kubelet.feature_gates() != first.feature_gates() {
            let reason = format!("the kubelet of {name} has other feature gates than that of {first_name}");
            report.untranslatable("kubelet.featureGates", reason);
        }
        config.hosts.push(Host {
            kubelet: kubelet_config::translate(&kubelet.file, report),
            ..host.host.clone()
        });
    }
    // Those of a control plane node, because they apply to all daemons, which no worker may decide.
    for (gate, is_on) in first.file["featureGates"].as_object().into_iter().flatten() {
        add_feature_gate(config, gate, *is_on == true, report);
    }
    add_feature_gates(config, &first.flags, report);
    let mut sections = Vec::from_iter(config.hosts.iter_mut().map(|host| &mut host.kubelet));
    config.kubelet = kubelet_config::take_common(&mut sections);
    config.extra_args.insert(KUBELET.into(), extra_args);
}

pub fn add_feature_gates(config: &mut ClusterConfig, flags: &Flags, report: &mut Report) {
    let items = flags.get("feature-gates").into_iter().flat_map(|list| list.split(','));
    for (name, is_on) in items.filter_map(|item| daemon::feature_gates::parse_switch(item).ok().flatten()) {
        add_feature_gate(config, name.trim_start_matches("kube:"), is_on, report);
    }
}

pub fn add_feature_gate(config: &mut ClusterConfig, name: &str, is_on: bool, report: &mut Report) {
    let setting = format!("featureGates.{name}");
    match api::features::Settings::new(None).and_then(|mut gates| gates.set(name, is_on)) {
        Err(error) => report.untranslatable(&setting, error),
        Ok(()) if *config.feature_gates.entry(name.to_owned()).or_insert(is_on) != is_on => {
            report.untranslatable(&setting, "the daemons have different values for it");
        }
        Ok(()) => (),
    }
}

fn control_plane(host: &KubeadmHost<'_>, kubelet: &Value, report: &mut Report) -> Result<ClusterConfig> {
    let pod = |name: &str| {
        StaticPod::parse(host.facts.get(name)).with_context(|| format!("/etc/kubernetes/manifests/{name}.yaml"))
    };
    let (server, mut manager, scheduler) = (pod(API_SERVER)?, pod(CONTROLLER_MANAGER)?, pod(SCHEDULER)?);
    check_api_server(host, &server, report)?;
    // Unlike upstream, Keelson allocates them by default.
    let allocation = manager.flags.entry("allocate-node-cidrs".into());
    allocation.or_insert_with(|| "false".into());
    if let Some(size) = manager.flags.remove("node-cidr-mask-size") {
        let is_ipv6 = manager.flags.get("cluster-cidr").is_some_and(|cidr| cidr.contains(':'));
        let family = if is_ipv6 { 6 } else { 4 };
        manager.flags.insert(format!("node-cidr-mask-size-ipv{family}"), size);
    }
    let settings = DaemonSettings {
        api_server: &|flag| server.flags.get(flag.trim_start_matches('-')).cloned(),
        controller_manager: &|flag| manager.flags.get(flag.trim_start_matches('-')).cloned(),
        kubelet,
        proxy: &Value::Null,
    };
    let mut config = adopt::from_settings(&settings, &|path| read_in_pod(host, &server, path).map(Some))?;
    if config.api.audit.is_none() && server.flags.contains_key("audit-policy-file") {
        report.untranslatable("kube-apiserver.audit-policy-file", "it needs --audit-log-path too");
    }
    if let Some(audit) = config.api.audit.as_mut().filter(|audit| audit.log_path != "-") {
        audit.log_path = Audit::default().log_path;
        report.warning(
            "kube-apiserver.audit-log-path",
            format!("it will be {}", audit.log_path),
        );
    }
    if let Some(path) = scheduler.flags.get("config") {
        let mut file = adopt::read_yaml(&|path| read_in_pod(host, &scheduler, path).map(Some), path)?;
        if let Some(sections) = file.as_object_mut() {
            sections.remove("clientConnection");
        }
        config.scheduler = Some(file);
    }
    for (daemon, pod, rules) in [
        (API_SERVER, &server, API_SERVER_RULES),
        (CONTROLLER_MANAGER, &manager, CONTROLLER_MANAGER_RULES),
        (SCHEDULER, &scheduler, SCHEDULER_RULES),
    ] {
        config
            .extra_args
            .insert(daemon.into(), rules.translate(&pod.flags, report));
        add_feature_gates(&mut config, &pod.flags, report);
        if pod.container_count() > 1 {
            report.untranslatable(
                &format!("{daemon}.sidecars"),
                "the other containers of its pod will stop",
            );
        }
        if pod.environment().any(|name| name.eq_ignore_ascii_case("https_proxy")) {
            report.warning(daemon, "it uses an HTTP proxy; set the key `proxy` after the migration");
        }
    }
    Ok(config)
}

fn read_in_pod(host: &KubeadmHost<'_>, pod: &StaticPod, path: &str) -> Result<String> {
    let on_host = pod
        .host_path(path)
        .with_context(|| format!("{path} is not mounted from the host"))?;
    (host.read)(&on_host)?.with_context(|| format!("{on_host} does not exist"))
}

fn check_api_server(host: &KubeadmHost<'_>, server: &StaticPod, report: &mut Report) -> Result<()> {
    let flag = |name: &str| server.flags.get(name).map_or("", String::as_str);
    let encryption = match flag("encryption-provider-config") {
        "" => Value::Null,
        // The parser's message would quote the keys.
        path => serde_saphyr::from_str(&read_in_pod(host, server, path)?).unwrap_or_default(),
    };
    let rules = encryption["resources"].items().iter();
    let uses_kms = rules.clone().any(|rule| rule["providers"][0].get("kms").is_some());
    let covers_secrets = |rule: &&Value| {
        let mut patterns = rule["resources"].items().iter();
        patterns.any(|pattern| matches!(pattern.text(), "secrets" | "*." | "*.*"))
    };
    let secrets_rule = rules.clone().find(covers_secrets);
    let missing_keys = host.facts.get("missing-keys").replace('\n', ", ");
    let problems = [
        (
            flag("advertise-address").parse() != Ok(host.host.address),
            format!(
                "its API server advertises another address than the node's, {}",
                host.host.address
            ),
        ),
        (
            !matches!(flag("secure-port"), "" | "6443") || !matches!(flag("bind-address"), "" | "0.0.0.0" | "::"),
            "its API server must listen on port 6443 of all addresses".to_owned(),
        ),
        (
            flag("service-account-issuer").contains(','),
            "Keelson accepts only one --service-account-issuer".to_owned(),
        ),
        (
            host.facts.get(ETCD).is_empty(),
            "etcd is external, so there would be no way back".to_owned(),
        ),
        (
            uses_kms,
            "etcd is encrypted with a KMS plugin, so there would be no way back; use a local key until afterwards"
                .to_owned(),
        ),
        (
            secrets_rule.is_some_and(|rule| rule["providers"][0].get("identity").is_some()),
            "its EncryptionConfiguration would store Secrets in plain text; put a key before `identity`".to_owned(),
        ),
        (
            !missing_keys.is_empty(),
            format!("/etc/kubernetes/pki lacks {missing_keys}; Keelson does not support an external CA"),
        ),
    ];
    for (_, message) in problems.into_iter().filter(|(applies, _)| *applies) {
        report.error(&host.host.name, message);
    }
    Ok(())
}

/// The names in the API server's certificate that Keelson's would lack, such as that of a load balancer.
fn certificate_names(host: &KubeadmHost<'_>, config: &ClusterConfig) -> Vec<String> {
    let Some(certificate) = CertificateInfo::from_pem(host.facts.get("certificate")) else {
        return Vec::new();
    };
    let own = json!([
        host.host.name,
        host.host.address,
        keelson_host::pki::ApiNames::configured(config).kubernetes_address,
        "127.0.0.1",
        "localhost",
        "kubernetes",
        "kubernetes.default",
        "kubernetes.default.svc",
        format!("kubernetes.default.svc.{}", config.network.domain),
    ]);
    let addresses = certificate.addresses.iter().map(ToString::to_string);
    let names = certificate.dns_names.iter().cloned().chain(addresses);
    names
        .filter(|name| !own.items().iter().any(|own| own == name))
        .collect()
}

#[cfg(test)]
mod tests;
