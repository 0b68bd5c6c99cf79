//! The checks that need SSH.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, Result};
use api::Object as _;
use api::core::v1::Node;
use keelson_core::fleet::remote::Remote;
use keelson_core::fleet::ssh::quote;
use keelson_host::cluster::nodes::CONTROL_PLANE_LABEL;
use keelson_host::cluster::typed::config_map_value;
use keelson_host::config::file::{self, ConfigFile};
use keelson_host::config::{ClusterConfig, Components, Host, HostRole, diff};
use keelson_host::node::preflight::MIN_SYSTEMD_VERSION;
use keelson_host::pki::CertificateInfo;

use super::super::kubeadm::facts::KubeadmFacts;
use super::super::kubeadm::translate::{self, COMPONENTS, KubeadmHost};
use super::super::report::Report;
use super::Inventory;
use super::restarts::{is_control_plane_pod, node_name};

/// The first host switches the control plane while the other API servers are stopped. So that is the one that
/// `servers` name, if any.
pub(super) fn from_nodes(nodes: &[Node], servers: &[String]) -> Result<Vec<Host>> {
    let mut hosts = nodes.iter().map(from_node).collect::<Result<Vec<_>>>()?;
    let is_endpoint = |host: &Host| {
        let names = [
            SocketAddr::new(host.address, 6443).to_string(),
            format!("{}:6443", host.name),
        ];
        names.iter().any(|name| servers.contains(name))
    };
    hosts.sort_by_key(|host| (!host.is_control_plane(), !is_endpoint(host)));
    Ok(hosts)
}

fn from_node(node: &Node) -> Result<Host> {
    let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    let mut internal = addresses
        .filter(|address| address.type_ == "InternalIP")
        .filter_map(|address| address.address.parse::<IpAddr>().ok());
    let address = internal
        .next()
        .with_context(|| format!("node {} has no internal IP", node.name()))?;
    let role = match node.labels().get(CONTROL_PLANE_LABEL) {
        Some(_) => HostRole::ControlPlane,
        None => HostRole::Worker,
    };
    Ok(Host {
        secondary_address: internal.find(|other| other.is_ipv6() != address.is_ipv6()),
        ..Host::new(node.name().to_owned(), address, role)
    })
}

/// Every node must be a host of the file, with the same address and role.
pub(super) fn check_listed(nodes: &[Node], hosts: &[Host], report: &mut Report) {
    for node in nodes {
        let listed = hosts.iter().find(|host| host.name == node.name());
        match from_node(node) {
            Ok(own) if listed.is_some_and(|host| (host.address, host.role) == (own.address, own.role)) => (),
            Ok(own) => {
                let role = if own.is_control_plane() {
                    "control-plane"
                } else {
                    "worker"
                };
                let expected = format!("the address {} and the role {role}", own.address);
                report.error(node.name(), format!("the file does not list this node with {expected}"));
            }
            Err(error) => report.error(node.name(), format!("{error:#}")),
        }
    }
    for host in hosts {
        if !nodes.iter().any(|node| node.name() == host.name) {
            report.error(&host.name, "the cluster has no such node; remove it from the file");
        }
    }
}

/// Returns the configuration that the hosts run with.
pub(super) fn check(
    inventory: &Inventory,
    hosts: &[Host],
    remotes: &[Remote],
    facts: &[KubeadmFacts],
    report: &mut Report,
) -> Result<ClusterConfig> {
    let published = inventory.config_map("kube-root-ca.crt");
    let ca = published.and_then(|map| CertificateInfo::from_pem(config_map_value(map, "ca.crt")?));
    for (host, facts) in hosts.iter().zip(facts) {
        check_host(host, facts, ca.as_ref(), report);
    }
    for pod in inventory.pods.iter().filter(|pod| is_control_plane_pod(pod)) {
        let node = node_name(pod);
        if hosts.iter().any(|host| host.name == node && !host.is_control_plane()) {
            report.error(
                node,
                format!("it runs the control plane, but lacks the label {CONTROL_PLANE_LABEL}"),
            );
        }
    }
    let readers = Vec::from_iter(
        remotes
            .iter()
            .map(|remote| move |path: &str| remote.output(&format!("cat {}", quote(path)), "").map(Some)),
    );
    let mut described = Vec::from_iter(hosts.iter().enumerate().map(|(index, host)| KubeadmHost {
        host,
        facts: &facts[index],
        read: &readers[index],
    }));
    described.sort_by_key(|described| !described.host.is_control_plane());
    let mut config = translate::translate(&described, report)?;
    let mut servers = inventory.nodes.iter();
    config.control_plane.run_workloads = servers.any(|node| {
        let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
        let is_tainted = taints.any(|taint| taint.key == CONTROL_PLANE_LABEL);
        node.labels().contains_key(CONTROL_PLANE_LABEL) && !is_tainted
    });
    if let Err(error) = ConfigFile::parse("-".as_ref(), &file::to_yaml(&config)?)?.check(None) {
        error
            .to_string()
            .lines()
            .for_each(|line| report.error("the derived configuration", line));
    }
    Ok(config)
}

fn check_host(host: &Host, facts: &KubeadmFacts, cluster_ca: Option<&CertificateInfo>, report: &mut Report) {
    let list = |name: &str| facts.get(name).replace('\n', ", ");
    let systemd_version = facts.get("systemd").parse::<u32>().unwrap_or_default();
    let problems = [
        (
            CertificateInfo::from_pem(facts.get("ca")).is_none_or(|own| Some(&own) != cluster_ca),
            "its /etc/kubernetes/pki/ca.crt is not that of the kubeconfig's cluster".to_owned(),
        ),
        (
            !list("missing-programs").is_empty(),
            format!("it lacks the programs {}", list("missing-programs")),
        ),
        (
            facts.state.is_none() && !list("keelson-files").is_empty(),
            format!("Keelson would use {}; move that away", list("keelson-files")),
        ),
        (
            !list("other-manifests").is_empty(),
            format!(
                "the kubelet would keep running {}; move that away",
                list("other-manifests")
            ),
        ),
        (
            !facts.get("packaged").is_empty(),
            "it has Keelson's packages, which conflict with kubeadm's; remove them".to_owned(),
        ),
        (
            host.is_control_plane() && systemd_version < MIN_SYSTEMD_VERSION,
            format!("the control plane requires systemd {MIN_SYSTEMD_VERSION} or later"),
        ),
        (
            facts.platform().is_err(),
            "its architecture is not supported".to_owned(),
        ),
    ];
    for (_, message) in problems.into_iter().filter(|(applies, _)| *applies) {
        report.error(&host.name, message);
    }
}

/// The operator may edit the file, but must not lose a setting because the cluster changed after the check.
pub(super) fn check_file_is_current(running: &ClusterConfig, file: &ClusterConfig, report: &mut Report) {
    let expected = Components {
        console: file.components.console,
        ..COMPONENTS
    };
    if file.components != expected {
        report.error(
            "components",
            "the cluster's add-ons stay in charge; turn these on after the migration",
        );
    }
    if file.has_sealed_keys() || file.proxy.is_some() || file.registries != running.registries {
        report.error(
            "backup, fencing, manifests, proxy, registries",
            "set these after the migration",
        );
    }
    let comparable = ClusterConfig {
        ssh: running.ssh.clone(),
        ..file.clone()
    };
    for line in diff::lines(running, &comparable) {
        report.warning("the file changes a setting", line);
    }
}
