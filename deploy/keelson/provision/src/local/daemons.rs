//! The Keelson daemons of a local node: their configuration files, kubeconfigs and command lines.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::LazyLock;

use anyhow::{Context, Result};
use keelson_host::config::daemons::{API_SERVER, GATEWAY, KUBELET, unit_flags};
use keelson_host::config::render::{Document, HOSTS_DIR, HostEnvironment, NodeDescription, NodeFiles, PKI_DIR};
use keelson_host::pki;
use keelson_host::system::containerd_config::{CgroupDriver, template};
use keelson_host::system::host::{self, RuntimeSupport};
use regex::{Captures, Regex};
use serde_json::{Value, json};

use super::cluster::{LocalCluster, LocalNode};
use super::process::DaemonSpec;

/// The control plane daemons, and the port on which each serves `/readyz`.
pub const CONTROL_PLANE_DAEMONS: [(&str, u16); 3] = [
    ("kube-apiserver", 6443),
    ("kube-controller-manager", 10257),
    ("kube-scheduler", 10259),
];
pub const NODE_DAEMONS: [(&str, u16); 3] = [("kubelet", 10250), ("kube-proxy", 10249), ("keelson-gateway", 10254)];
pub const AGENT: &str = "keelson-agent";

/// The daemons that run on `node`, with their listen addresses.
pub fn for_node(node: &LocalNode) -> Vec<(&'static str, SocketAddr)> {
    let control_plane = CONTROL_PLANE_DAEMONS.iter().filter(|_| node.control_plane);
    control_plane
        .chain(&NODE_DAEMONS)
        .filter(|(name, _)| *name != GATEWAY || node.has_gateway)
        .map(|(name, port)| (*name, SocketAddr::new(node.address.into(), *port)))
        .collect()
}

/// Writes the configuration of the node's containerd and returns its command line.
pub fn prepare_runtime(cluster: &LocalCluster, node: &LocalNode, support: &RuntimeSupport) -> Result<DaemonSpec> {
    let path = node.path("etc/containerd.toml");
    // Without registries of their own, the nodes share the host's.
    let has_registries = cluster.config.registries != Default::default();
    let registries = if has_registries {
        node.path(&HOSTS_DIR[1..])
    } else {
        HOSTS_DIR.into()
    };
    let text = template::containerd(&template::ContainerdSettings {
        root: &node.path("var/lib/containerd"),
        networks: &node.path("etc/cni/net.d"),
        cgroups: CgroupDriver::Cgroupfs,
        registries: &registries,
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

/// The one node that runs [`agent`].
pub fn agent_node(cluster: &LocalCluster) -> Option<LocalNode> {
    cluster.nodes().into_iter().find(|node| node.control_plane)
}

/// The part of keelson-agent that a local cluster has a use for: the backups of volumes and namespaces.
pub fn agent(cluster: &LocalCluster) -> Result<DaemonSpec> {
    let arguments = ["config", "agent", "--local-cluster"].map(OsString::from);
    Ok(DaemonSpec {
        name: AGENT,
        program: std::env::current_exe().context("cannot find the path of the keelson binary")?,
        arguments: arguments.into_iter().chain([cluster.kubeconfig().into()]).collect(),
    })
}

/// The files and flags of an installed node, moved into the cluster's directory.
pub struct LocalNodeFiles<'a> {
    cluster: &'a LocalCluster,
    node: &'a LocalNode,
    files: NodeFiles,
}

impl<'a> LocalNodeFiles<'a> {
    pub fn new(cluster: &'a LocalCluster, node: &'a LocalNode) -> Self {
        let description = NodeDescription::new(
            &node.name,
            node.address.into(),
            node.control_plane.then_some(node.number.into()),
        );
        let host = HostEnvironment {
            resolv_conf: host::upstream_resolv_conf(),
            ..HostEnvironment::default()
        };
        Self {
            cluster,
            node,
            files: NodeFiles::new(&cluster.config, &description, &host),
        }
    }

    pub fn write(&self) -> Result<()> {
        let mut texts = Vec::from_iter(
            self.files
                .files
                .iter()
                .map(|(path, file)| (path.as_str(), file.text.clone())),
        );
        texts.push((Document::Kubelet.path(), format!("{:#}", self.kubelet_configuration())));
        for document in [Document::Proxy, Document::Credentials] {
            let content = self.files.document(document);
            texts.extend((content != json!({})).then(|| (document.path(), format!("{content:#}"))));
        }
        // In these files, paths are inside JSON or TOML strings.
        let escape = |path: &str| path.replace('\\', r"\\").replace('"', "\\\"");
        for (path, text) in texts {
            pki::write_private(&self.local_path(path), self.relocate(&text, escape).as_bytes())?;
        }
        Ok(())
    }

    fn kubelet_configuration(&self) -> Value {
        let mut kubelet = self.files.document(Document::Kubelet);
        kubelet["cgroupRoot"] = json!(format!("/{}/{}", self.cluster.cgroup(), self.node.name));
        // Development disks are often nearly full, so evict by absolute free space instead of a percentage.
        let thresholds = json!({"memory.available": "100Mi", "nodefs.available": "1Gi", "imagefs.available": "1Gi"});
        for (key, default) in [
            ("evictionHard", thresholds),
            ("imageGCHighThresholdPercent", json!(100)),
        ] {
            if kubelet[key].is_null() {
                kubelet[key] = default;
            }
        }
        if self.cluster.config.is_hardened() {
            kubelet["protectKernelDefaults"] = false.into();
        }
        kubelet
    }

    pub fn daemon(&self, name: &'static str) -> Result<DaemonSpec> {
        let mut flags = BTreeMap::from_iter(
            unit_flags(name)
                .chain([("--v", "2")])
                .map(|(flag, value)| (flag.to_owned(), value.to_owned())),
        );
        flags.extend(self.files.arguments(name));
        // Readiness is checked from outside the node.
        flags.remove("--bind-address");
        let own = match name {
            API_SERVER => Some(("--raft-members", self.members())),
            KUBELET => Some(("--root-dir", "%S/kubelet".into())),
            GATEWAY => Some(("--state-dir", "%S/keelson-gateway".into())),
            _ => None,
        };
        flags.extend(own.map(|(flag, value)| (flag.to_owned(), value)));
        let argument =
            |(flag, value): (String, String)| format!("{flag}={}", self.relocate(&value, str::to_owned)).into();
        Ok(DaemonSpec {
            name,
            program: host::sibling_binary(name)?,
            arguments: flags.into_iter().map(argument).collect(),
        })
    }

    /// All members start together, instead of joining the first.
    fn members(&self) -> String {
        let nodes = self.cluster.nodes().into_iter().filter(|node| node.control_plane);
        Vec::from_iter(nodes.map(|node| format!("{}={}@{}:6443", node.number, node.name, node.address))).join(",")
    }

    fn local_path(&self, installed: &str) -> PathBuf {
        self.node.path(&installed[1..].replacen("etc/kubernetes", "etc", 1))
    }

    /// Replaces the directories of an installed node, also as a unit names them.
    fn relocate(&self, text: &str, escape: impl Fn(&str) -> String) -> String {
        static DIRECTORIES: LazyLock<Regex> = LazyLock::new(|| {
            let pki = format!(r"{PKI_DIR}|\$\{{CREDENTIALS_DIRECTORY\}}|/run/credentials/[^/]+");
            Regex::new(&format!(
                r#"(^|")(?:({pki})|(%S|/etc/kubernetes|/etc/cni/net.d|/var/log/kube-apiserver|{HOSTS_DIR}))"#
            ))
            .expect("a valid pattern")
        });
        let replacement = |found: &Captures<'_>| {
            let directory = match found.get(3) {
                Some(installed) => self.local_path(&installed.as_str().replace("%S", "/var/lib")),
                None => self.cluster.pki().join(&self.node.name),
            };
            format!("{}{}", &found[1], escape(&directory.to_string_lossy()))
        };
        DIRECTORIES.replace_all(text, replacement).into_owned()
    }
}
