//! A complete configuration file, for the nodes of local clusters.

use std::path::Path;

use super::{CgroupDriver, PAUSE_IMAGE};
use crate::system::host::RuntimeSupport;

pub struct ContainerdSettings<'a> {
    /// The directory for images and containers.
    pub root: &'a Path,
    /// The CNI configuration directory.
    pub networks: &'a Path,
    /// The directory with the registries' `hosts.toml` files.
    pub registries: &'a Path,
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
    config_path = {registries}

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
        registries = path(runtime.registries),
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
            registries: "/etc/containerd/certs.d".as_ref(),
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
