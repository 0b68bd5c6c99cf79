//! Gathers the facts about a host that the preflight checks evaluate.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Result;
use serde::Deserialize;
use serde_json::Value;

use super::listeners::{self, ListeningSocket};
use crate::config::POD_CIDR;
use crate::config::render::Document;
use crate::node::install::UNITS;
use crate::system::{host, unit_properties};

/// Required binaries and their packages.
const REQUIRED_BINARIES: [(&str, &str); 4] = [
    ("containerd", "containerd"),
    ("ctr", "containerd"),
    ("nft", "nftables"),
    ("ip", "iproute2"),
];
/// A kubeadm file in a directory that Keelson also uses.
const KUBEADM_KUBELET_CONF: &str = "/etc/kubernetes/kubelet.conf";
pub const KUBEADM_DROP_IN: &str = "systemd/system/kubelet.service.d/10-kubeadm.conf";
pub const CNI_CONFIG_DIR: &str = "/etc/cni/net.d";
/// CNI plugins that provide a cluster-wide network.
const NETWORK_PLUGINS: [&str; 6] = ["calico", "cilium-cni", "flannel", "weave-net", "kube-ovn", "antrea"];

#[derive(Debug, Default)]
pub struct HostFacts {
    pub is_root: bool,
    /// Whether systemd is the init system.
    pub has_systemd: bool,
    /// The systemd version.
    pub systemd: Option<u32>,
    /// Packages whose binaries are missing.
    pub missing_programs: Vec<&'static str>,
    /// Missing Keelson binaries.
    pub missing_daemons: Vec<&'static str>,
    /// Running Keelson units.
    pub running: Vec<&'static str>,
    /// A file of another Kubernetes installation.
    pub other_kubernetes: Option<PathBuf>,
    /// kubeadm's drop-in, if it would replace the command of kubelet.service.
    pub kubeadm_drop_in: Option<PathBuf>,
    /// The reason why nftables is unusable.
    pub nftables: Option<String>,
    pub listeners: Vec<ListeningSocket>,
    /// Whether the clock is synchronized by NTP.
    pub is_clock_right: Option<bool>,
    /// The available cgroup controllers.
    pub controllers: Vec<String>,
    /// CNI configurations of other cluster networks.
    pub other_networks: Vec<PathBuf>,
    /// A problem with the SELinux policy.
    pub selinux: Option<&'static str>,
    /// Total memory in bytes.
    pub memory: Option<u64>,
    /// Free space on the file system of `/var/lib`, in percent.
    pub free_disk: Option<u64>,
}

impl HostFacts {
    pub fn gather() -> Result<Self> {
        let is_root = nix::unistd::geteuid().is_root();
        let has_systemd = Path::new("/run/systemd/system").exists();
        if !is_root || !has_systemd {
            return Ok(Self {
                is_root,
                has_systemd,
                ..Self::default()
            });
        }
        let missing = REQUIRED_BINARIES
            .iter()
            .filter(|(program, _)| host::find_program(program).is_none());
        let mut missing_programs: Vec<&str> = missing.map(|(_, package)| *package).collect();
        let has_runtime = ["runc", "crun"]
            .into_iter()
            .any(|name| host::find_program(name).is_some());
        missing_programs.extend((!has_runtime).then_some("runc"));
        missing_programs.extend(host::cni_plugins().is_none().then_some("containernetworking-plugins"));
        missing_programs.dedup();
        let daemons = || UNITS.iter().map(|(name, _)| *name);
        // A unit that is waiting for its API server is not active yet, but holds its ports.
        let is_running = |unit: &&str| unit_properties::main_pid(unit).is_some();
        let nftables = host::find_program("nft").and_then(|_| host::run("nft", &["list", "tables"]).err());
        Ok(Self {
            is_root,
            has_systemd,
            systemd: host::run("systemctl", &["--version"])
                .ok()
                .and_then(|text| parse_systemd_version(&text)),
            missing_programs,
            missing_daemons: daemons().filter(|name| host::sibling_binary(name).is_err()).collect(),
            running: daemons().filter(is_running).collect(),
            other_kubernetes: Some(PathBuf::from(KUBEADM_KUBELET_CONF)).filter(|path| path.exists()),
            kubeadm_drop_in: kubeadm_drop_in(Path::new("/")),
            nftables: nftables.map(|error| format!("{error:#}")),
            listeners: listeners::all(),
            is_clock_right: is_clock_synchronized(),
            controllers: controllers(),
            other_networks: other_networks(Path::new(CNI_CONFIG_DIR)),
            selinux: crate::system::selinux::warning(),
            memory: fs::read_to_string("/proc/meminfo")
                .ok()
                .and_then(|text| parse_mem_total(&text)),
            free_disk: free_disk(Path::new("/var/lib")),
        })
    }
}

/// systemd uses the first file of this name, so an empty one in `/etc` masks the package's.
pub fn kubeadm_drop_in(root: &Path) -> Option<PathBuf> {
    let candidates = ["etc", "run", "usr/lib", "lib"].map(|directory| root.join(directory).join(KUBEADM_DROP_IN));
    let effective = candidates.into_iter().find(|path| path.exists())?;
    let text = fs::read_to_string(&effective).ok()?;
    text.lines()
        .any(|line| line.starts_with("ExecStart="))
        .then_some(effective)
}

/// Parses the version number from "systemd 252 (252.39-1~deb12u2)".
fn parse_systemd_version(text: &str) -> Option<u32> {
    text.split_whitespace().nth(1)?.parse().ok()
}

fn is_clock_synchronized() -> Option<bool> {
    let output = host::run("timedatectl", &["show", "--property=NTPSynchronized", "--value"]).ok()?;
    match output.trim() {
        "yes" => Some(true),
        "no" => Some(false),
        _ => None,
    }
}

/// The cgroup v2 controllers on a unified hierarchy, or else those of v1.
fn controllers() -> Vec<String> {
    match fs::read_to_string("/sys/fs/cgroup/cgroup.controllers") {
        Ok(text) => text.split_whitespace().map(str::to_owned).collect(),
        Err(_) => enabled_controllers(&fs::read_to_string("/proc/cgroups").unwrap_or_default()),
    }
}

/// The enabled controllers in `/proc/cgroups` (`name hierarchy cgroups enabled`).
fn enabled_controllers(table: &str) -> Vec<String> {
    let lines = table
        .lines()
        .filter(|line| !line.starts_with('#') && line.ends_with('1'));
    lines
        .filter_map(|line| line.split_whitespace().next().map(str::to_owned))
        .collect()
}

/// A CNI configuration, which is one plugin or a list of them.
#[derive(Default, Deserialize)]
#[serde(default)]
struct CniPlugin {
    r#type: Option<String>,
    /// Each plugin decides what it may be.
    bridge: Value,
    plugins: Option<Vec<CniPlugin>>,
}

/// The CNI configurations in `directory` that use a cluster network plugin.
pub fn other_networks(directory: &Path) -> Vec<PathBuf> {
    let files = fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    let is_other = |path: &PathBuf| {
        let text = config_files::text::read(path).unwrap_or_default();
        let network: CniPlugin = serde_json::from_str(&text).unwrap_or_default();
        let mut plugins = network.plugins.iter().flatten().chain([&network]);
        // kube-router uses the plain bridge plugin.
        plugins.any(|plugin| {
            let kind = plugin.r#type.as_deref();
            NETWORK_PLUGINS.iter().any(|name| kind == Some(*name)) || plugin.bridge == "kube-bridge"
        })
    };
    let mut found: Vec<PathBuf> = files.filter(is_other).collect();
    found.sort();
    found
}

/// Parses "MemTotal:  2028000 kB" into bytes.
fn parse_mem_total(table: &str) -> Option<u64> {
    let line = table.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = line.split_whitespace().next()?.parse().ok()?;
    Some(kib << 10)
}

fn free_disk(directory: &Path) -> Option<u64> {
    let disk = nix::sys::statvfs::statvfs(directory).ok()?;
    (disk.blocks_available() * 100).checked_div(disk.blocks())
}

/// Asks kube-proxy for firewalls that drop pod traffic, each with a remedy.
pub fn firewalls() -> Vec<String> {
    let Ok(proxy) = host::sibling_binary("kube-proxy") else {
        return Vec::new();
    };
    let file = Document::Proxy.path();
    let networks = if Path::new(file).exists() {
        format!("--config={file}")
    } else {
        format!("--cluster-cidr={POD_CIDR}")
    };
    match host::run(&proxy.to_string_lossy(), &["--check-firewalls", &networks]) {
        Ok(found) => found.lines().map(str::to_owned).collect(),
        Err(error) => vec![format!("cannot check this host's other firewalls: {error:#}")],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_system_information() {
        assert_eq!(
            parse_systemd_version("systemd 252 (252.39-1~deb12u2)\n+PAM +AUDIT\n"),
            Some(252)
        );
        assert_eq!(parse_systemd_version("systemd 247 (247.3-7+deb11u5)\n"), Some(247));
        assert_eq!(parse_systemd_version(""), None);
        assert_eq!(
            parse_mem_total("MemTotal:        2048 kB\nMemFree: 1 kB\n"),
            Some(2 << 20)
        );
        let table = "#subsys_name\thierarchy\tnum_cgroups\tenabled\ncpu\t3\t62\t1\nmemory\t0\t62\t0\npids\t8\t67\t1\n";
        assert_eq!(enabled_controllers(table), ["cpu", "pids"]);
        assert!(free_disk(Path::new("/")).is_some_and(|free| free <= 100));
    }

    #[test]
    fn single_host_cni_networks_are_ignored() {
        let directory = tempfile::tempdir().expect("folder");
        let put = |name: &str, text: &str| fs::write(directory.path().join(name), text).expect("written");
        put(
            "87-podman.conflist",
            r#"{"plugins": [{"type": "bridge"}, {"type": "portmap"}]}"#,
        );
        put(
            "10-flannel.conflist",
            "\u{feff}{\"plugins\": [{\"type\": \"flannel\"}]}\r\n",
        );
        put("broken.conf", "{");
        assert_eq!(
            other_networks(directory.path()),
            [directory.path().join("10-flannel.conflist")]
        );
    }
}
