//! Settings common to all clusters: the networks, and the configuration files of the node daemons.

use std::path::Path;

use serde_json::{Value, json};

use super::host::RuntimeSupport;

pub const SERVICE_CIDR: &str = "10.96.0.0/16";
pub const POD_CIDR: &str = "10.244.0.0/16";
/// The address on which kube-proxy serves DNS.
pub const DNS_ADDRESS: &str = "10.96.0.10";
/// The cluster's DNS domain.
pub const DOMAIN: &str = "cluster.local";
/// The issuer of service-account tokens.
pub const ISSUER: &str = "https://kubernetes.default.svc.cluster.local";
/// The pod sandbox image. It is embedded in the kubelet and never pulled.
pub const PAUSE_IMAGE: &str = "keelson.dev/pause:1";
/// containerd's socket, as the kubelet sees it.
pub const RUNTIME_ENDPOINT: &str = "unix:///run/containerd/containerd.sock";

/// What creates the cgroups of pods and containers. The kubelet and containerd must agree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum CgroupDriver {
    /// They write to the cgroup file system directly.
    Cgroupfs,
    /// They delegate to systemd.
    Systemd,
}

/// A KubeletConfiguration with credentials in `pki`. `resolvers` overrides the resolv.conf used for pods.
pub fn kubelet(pki: &Path, resolvers: Option<&Path>) -> Value {
    let mut configuration = json!({
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "authentication": { "x509": { "clientCAFile": pki.join("ca.crt") } },
        "tlsCertFile": pki.join("kubelet.crt"),
        "tlsPrivateKeyFile": pki.join("kubelet.key"),
        "containerRuntimeEndpoint": RUNTIME_ENDPOINT,
        "cgroupDriver": "cgroupfs",
        "clusterDNS": [DNS_ADDRESS],
        "clusterDomain": DOMAIN,
    });
    if let Some(resolvers) = resolvers {
        configuration["resolvConf"] = json!(resolvers);
    }
    configuration
}

/// A KubeProxyConfiguration for a node whose containerd reads CNI configuration from `networks`.
pub fn proxy(networks: &Path, kubeconfig: &Path) -> Value {
    json!({
        "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
        "kind": "KubeProxyConfiguration",
        // Upstream's kube-proxy ignores the flag when given a configuration file, and uses this.
        "clientConnection": { "kubeconfig": kubeconfig },
        "clusterCIDR": POD_CIDR,
        "mode": "nftables",
        "nodeNetwork": { "cniConfDir": networks, "dnsAddresses": [DNS_ADDRESS], "clusterDomain": DOMAIN },
    })
}

pub struct ContainerdSettings<'a> {
    /// The directory for images and containers.
    pub root: &'a Path,
    /// The CNI configuration directory.
    pub networks: &'a Path,
    pub cgroups: CgroupDriver,
    /// The host's capabilities.
    pub host: &'a RuntimeSupport,
}

/// Plugins that a node does not need and that slow down startup.
const DISABLED_PLUGINS: [&str; 5] = [
    "io.containerd.snapshotter.v1.aufs",
    "io.containerd.snapshotter.v1.btrfs",
    "io.containerd.snapshotter.v1.devmapper",
    "io.containerd.snapshotter.v1.zfs",
    "io.containerd.internal.v1.opt",
];

/// containerd's configuration, in the format version supported by 1.6 to 2.x.
pub fn containerd(runtime: &ContainerdSettings<'_>) -> String {
    let path = |path: &Path| quote(&path.display().to_string());
    let disabled: Vec<String> = DISABLED_PLUGINS.iter().map(|plugin| quote(plugin)).collect();
    format!(
        r#"version = 2
root = {root}
state = "/run/containerd"
disabled_plugins = [{disabled}]

[grpc]
  address = "/run/containerd/containerd.sock"

[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = {pause}
  restrict_oom_score_adj = {restrict}
  enable_cdi = true

  # Mirrors and authorities of registries: a folder a registry, with a file hosts.toml.
  [plugins."io.containerd.grpc.v1.cri".registry]
    config_path = "/etc/containerd/certs.d"

  [plugins."io.containerd.grpc.v1.cri".cni]
    bin_dir = {plugins}
    conf_dir = {networks}

  [plugins."io.containerd.grpc.v1.cri".containerd]
    snapshotter = {snapshotter}

    [plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
      runtime_type = "io.containerd.runc.v2"

      [plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc.options]
        SystemdCgroup = {by_systemd}
"#,
        by_systemd = runtime.cgroups == CgroupDriver::Systemd,
        root = path(runtime.root),
        disabled = disabled.join(", "),
        pause = quote(PAUSE_IMAGE),
        restrict = runtime.host.restrict_oom_score,
        plugins = path(&runtime.host.plugins),
        networks = path(runtime.networks),
        snapshotter = quote(runtime.host.snapshotter),
    )
}

fn quote(text: &str) -> String {
    format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn containerd_config_uses_the_given_directories() {
        let text = containerd(&ContainerdSettings {
            root: Path::new("/with \"quote/containerd"),
            networks: Path::new("/n/cni"),
            cgroups: CgroupDriver::Systemd,
            host: &RuntimeSupport {
                plugins: "/opt/cni/bin".into(),
                snapshotter: "native",
                restrict_oom_score: true,
            },
        });
        for line in [
            r#"root = "/with \"quote/containerd""#,
            r#"conf_dir = "/n/cni""#,
            "enable_cdi = true",
            r#"bin_dir = "/opt/cni/bin""#,
            r#"sandbox_image = "keelson.dev/pause:1""#,
            r#"snapshotter = "native""#,
            "restrict_oom_score_adj = true",
            "SystemdCgroup = true",
        ] {
            assert!(text.lines().any(|l| l.trim() == line), "{line} is missing in\n{text}");
        }
    }
}
