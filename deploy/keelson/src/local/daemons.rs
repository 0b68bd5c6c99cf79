//! The Keelson daemons of a local node: their configuration files, kubeconfigs and command lines.

use std::ffi::OsString;
use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::{Context, Result};
use serde_json::{Value, json};

use super::cluster::{Component, LocalCluster, LocalNode};
use super::process::DaemonSpec;
use crate::pki;
use crate::system::configuration::{self, ISSUER, POD_CIDR, SERVICE_CIDR};
use crate::system::host::{self, RuntimeSupport};

/// The control plane daemons, and the port on which each serves `/readyz`.
pub const CONTROL_PLANE_DAEMONS: [(&str, u16); 3] = [
    ("kube-apiserver", 6443),
    ("kube-controller-manager", 10257),
    ("kube-scheduler", 10259),
];
pub const NODE_DAEMONS: [(&str, u16); 3] = [("kubelet", 10250), ("kube-proxy", 10249), ("keelson-gateway", 10254)];

/// The daemons that run on `node`, with their listen addresses.
pub fn for_node(node: &LocalNode) -> Vec<(&'static str, SocketAddr)> {
    let control_plane = CONTROL_PLANE_DAEMONS.iter().filter(|_| node.control_plane);
    control_plane
        .chain(&NODE_DAEMONS)
        .map(|(name, port)| (*name, SocketAddr::new(node.address.into(), *port)))
        .collect()
}

/// Writes the configuration of the node's containerd and returns its command line.
pub fn prepare_runtime(node: &LocalNode, support: &RuntimeSupport) -> Result<DaemonSpec> {
    let path = node.path("etc/containerd.toml");
    let text = configuration::containerd(&configuration::ContainerdSettings {
        root: &node.path("var/lib/containerd"),
        networks: &node.path("etc/cni/net.d"),
        cgroups: configuration::CgroupDriver::Cgroupfs,
        host: support,
    });
    fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
    let program = host::find_program("containerd").context("containerd not found; install the package containerd")?;
    Ok(DaemonSpec {
        name: "containerd",
        program,
        arguments: vec!["--config".into(), path.into()],
    })
}

/// Writes the configuration of the daemon `name` and returns its command line.
pub fn prepare(cluster: &LocalCluster, node: &LocalNode, name: &'static str) -> Result<DaemonSpec> {
    let files = DaemonConfigurator { cluster, node, name };
    let mut arguments = match name {
        "kube-apiserver" => files.apiserver(),
        "kube-controller-manager" => files.controller_manager()?,
        "kube-scheduler" => files.scheduler()?,
        "kubelet" => files.kubelet()?,
        "kube-proxy" => files.proxy()?,
        _ => files.gateway()?,
    };
    arguments.push("--v=2".into());
    Ok(DaemonSpec {
        name,
        program: host::sibling_binary(name)?,
        arguments,
    })
}

struct DaemonConfigurator<'a> {
    cluster: &'a LocalCluster,
    node: &'a LocalNode,
    name: &'static str,
}

impl DaemonConfigurator<'_> {
    /// A file in the node's certificate directory.
    fn pki(&self, file: &str) -> PathBuf {
        self.cluster.pki().join(&self.node.name).join(file)
    }

    /// The daemon's own file in that directory.
    fn credential_file(&self, extension: &str) -> PathBuf {
        self.pki(&format!("{}.{extension}", self.name))
    }

    fn serving_flags(&self) -> Vec<OsString> {
        vec![
            flag("tls-cert-file", self.credential_file("crt")),
            flag("tls-private-key-file", self.credential_file("key")),
            flag("client-ca-file", self.pki("ca.crt")),
        ]
    }

    fn kubeconfig(&self) -> OsString {
        flag("kubeconfig", self.credential_file("kubeconfig"))
    }

    fn write(&self, extension: &str, content: &Value) -> Result<PathBuf> {
        let path = self.node.path("etc").join(format!("{}.{extension}", self.name));
        pki::write_private(&path, &serde_json::to_vec_pretty(content)?)?;
        Ok(path)
    }

    fn data_dir(&self) -> Result<PathBuf> {
        let path = self.node.path("var/lib").join(self.name);
        fs::create_dir_all(&path).with_context(|| format!("cannot create {}", path.display()))?;
        Ok(path)
    }

    fn apiserver(&self) -> Vec<OsString> {
        let members: Vec<String> = self
            .cluster
            .nodes()
            .iter()
            .filter(|node| node.control_plane)
            .map(|node| format!("{}={}@{}:6443", node.number, node.name, node.address))
            .collect();
        let mut arguments = self.serving_flags();
        arguments.extend([
            flag("bind-address", "0.0.0.0"),
            flag("secure-port", "6443"),
            flag("advertise-address", self.node.address.to_string()),
            flag("kubelet-client-certificate", self.credential_file("crt")),
            flag("kubelet-client-key", self.credential_file("key")),
            flag("proxy-client-cert-file", self.pki("front-proxy-client.crt")),
            flag("proxy-client-key-file", self.pki("front-proxy-client.key")),
            flag("requestheader-client-ca-file", self.pki("front-proxy-ca.crt")),
            flag("requestheader-allowed-names", "front-proxy-client"),
            flag("service-cluster-ip-range", SERVICE_CIDR),
            flag("service-account-issuer", ISSUER),
            flag("service-account-key-file", self.pki("sa.pub")),
            flag("service-account-signing-key-file", self.pki("sa.key")),
            flag("enable-bootstrap-token-auth", "true"),
            flag("data-dir", self.node.path("var/lib/kube-apiserver")),
            flag("raft-id", self.node.number.to_string()),
            flag("raft-name", &self.node.name),
            flag("raft-members", members.join(",")),
        ]);
        arguments
    }

    fn controller_manager(&self) -> Result<Vec<OsString>> {
        let mut arguments = self.serving_flags();
        arguments.extend([
            self.kubeconfig(),
            flag("cluster-cidr", POD_CIDR),
            flag("allocate-node-cidrs", "true"),
            flag("service-cluster-ip-range", SERVICE_CIDR),
            flag("root-ca-file", self.pki("ca.crt")),
            flag("cluster-signing-cert-file", self.pki("ca.crt")),
            flag("cluster-signing-key-file", self.pki("ca.key")),
        ]);
        Ok(arguments)
    }

    fn scheduler(&self) -> Result<Vec<OsString>> {
        let mut arguments = self.serving_flags();
        arguments.push(self.kubeconfig());
        Ok(arguments)
    }

    fn kubelet(&self) -> Result<Vec<OsString>> {
        let mut configuration = configuration::kubelet(&self.pki(""), host::upstream_resolv_conf());
        // Settings that must differ between nodes on one host.
        configuration["cgroupRoot"] = json!(format!("/{}/{}", self.cluster.cgroup(), self.node.name));
        // Development disks are often nearly full, so evict by absolute free space instead of a percentage.
        configuration["evictionHard"] =
            json!({ "memory.available": "100Mi", "nodefs.available": "1Gi", "imagefs.available": "1Gi" });
        configuration["imageGCHighThresholdPercent"] = json!(100);
        Ok(vec![
            self.kubeconfig(),
            flag("config", self.write("yaml", &configuration)?),
            flag("hostname-override", &self.node.name),
            flag("node-ip", self.node.address.to_string()),
            flag("root-dir", self.data_dir()?),
        ])
    }

    fn proxy(&self) -> Result<Vec<OsString>> {
        let mut configuration =
            configuration::proxy(&self.node.path("etc/cni/net.d"), &self.credential_file("kubeconfig"));
        for (component, key, off) in [
            (Component::PodNetwork, "cniConfDir", json!("")),
            (Component::PodNetwork, "mode", json!("none")),
            (Component::PodNetwork, "masqueradePods", json!(false)),
            (Component::NetworkPolicy, "networkPolicy", json!(false)),
            (Component::LoadBalancer, "loadBalancer", json!(false)),
        ] {
            if !self.cluster.shape.has(component) {
                configuration["nodeNetwork"][key] = off;
            }
        }
        let mut arguments = self.serving_flags();
        arguments.extend([
            self.kubeconfig(),
            flag("config", self.write("yaml", &configuration)?),
            flag("hostname-override", &self.node.name),
        ]);
        Ok(arguments)
    }

    fn gateway(&self) -> Result<Vec<OsString>> {
        let mut arguments = self.serving_flags();
        arguments.extend([
            self.kubeconfig(),
            flag("publish-address", self.node.address.to_string()),
            flag("state-dir", self.data_dir()?),
        ]);
        Ok(arguments)
    }
}

fn flag(name: &str, value: impl Into<OsString>) -> OsString {
    let mut argument = OsString::from(format!("--{name}="));
    argument.push(value.into());
    argument
}
