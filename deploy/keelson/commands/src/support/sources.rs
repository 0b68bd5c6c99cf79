//! The sources of a support bundle's files.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use keelson_host::cluster::api::ApiClient;
use keelson_host::node::{self, ADMIN_KUBECONFIG, UNITS};
use keelson_host::system::output;

use super::objects::{LIST_LIMIT, LISTS, redact};

/// The timeout for each command; `df`, for example, hangs if a file server is down.
const COMMAND_TIMEOUT_SECONDS: &str = "20";
/// Larger files are not collected.
const MAX_FILE_SIZE: u64 = 1 << 20;
const PKI_DIR: &str = "/etc/kubernetes/pki";
/// The units that run the `keelson` executable.
const SERVICES: [&str; 6] = [
    "keelson-backup",
    "keelson-config",
    "keelson-manifests",
    "keelson-renew",
    "keelson-upgrade",
    "keelson-volume-maintenance",
];

pub struct BundleFile {
    /// Its path in the bundle.
    pub name: String,
    /// Its contents, or the error from collecting them.
    pub text: Result<String>,
}

impl BundleFile {
    fn new(name: impl Into<String>, text: Result<String>) -> Self {
        Self {
            name: name.into(),
            text,
        }
    }
}

/// Commands that report the host's state.
const COMMANDS: [(&str, &str); 21] = [
    ("machine/kernel", "uname -a"),
    ("machine/systemd", "systemctl --version"),
    ("machine/units", "systemctl list-units --all --no-pager"),
    ("machine/failed-units", "systemctl --failed --no-pager"),
    ("machine/clock", "timedatectl"),
    ("machine/disks", "df -hT"),
    ("machine/inodes", "df -i"),
    (
        "machine/processes",
        "ps -eo pid,ppid,stat,rss,pcpu,etime,comm --sort=-rss",
    ),
    ("machine/kernel-log", "journalctl --dmesg --no-pager --lines=2000"),
    ("network/addresses", "ip address"),
    ("network/links", "ip -details link"),
    ("network/routes", "ip route show table all"),
    ("network/rules", "ip rule"),
    ("network/neighbours", "ip neighbour"),
    ("network/listeners", "ss -lntup"),
    ("network/nftables", "nft list ruleset"),
    ("runtime/version", "containerd --version"),
    ("runtime/containers", "ctr --namespace=k8s.io containers list"),
    ("runtime/tasks", "ctr --namespace=k8s.io tasks list"),
    ("runtime/images", "ctr --namespace=k8s.io images list"),
    ("runtime/log", "journalctl --no-pager --unit=containerd --lines=3000"),
];
/// Files that report the host's state.
const FILES: [&str; 8] = [
    "/etc/os-release",
    "/etc/resolv.conf",
    "/proc/cmdline",
    "/proc/meminfo",
    "/proc/loadavg",
    "/proc/mounts",
    "/proc/pressure/io",
    "/etc/containerd/config.toml",
];
/// The daemons' metrics ports.
const METRICS_PORTS: [(&str, u16); 7] = [
    ("kube-apiserver", 6443),
    ("kube-controller-manager", 10257),
    ("kube-scheduler", 10259),
    ("kubelet", 10250),
    ("kube-proxy", 10249),
    ("keelson-gateway", 10254),
    ("keelson-agent", node::agent::PORT),
];

/// All files, collected lazily.
pub fn all() -> impl Iterator<Item = BundleFile> {
    let own = std::env::current_exe().unwrap_or_default().display().to_string();
    let own_commands = [
        ("status", "status"),
        ("certificates", "pki show"),
        ("members", "member list"),
    ];
    let own_commands = own_commands.map(|(name, line)| (format!("keelson/{name}"), format!("{own} {line}")));
    let commands = COMMANDS.map(|(name, line)| (name.to_owned(), line.to_owned()));
    let units = UNITS.iter().map(|(unit, _)| *unit).chain(SERVICES);
    let journals = units.map(|unit| {
        (
            format!("keelson/{unit}.log"),
            format!("journalctl --no-pager --unit={unit} --lines=5000"),
        )
    });
    let commands = own_commands.into_iter().chain(journals).chain(commands);
    let files = FILES.map(PathBuf::from).into_iter().chain(config_files());
    commands
        .map(|(name, line)| BundleFile::new(name, output(&line)))
        .chain(files.map(|path| BundleFile::new(format!("files{}", path.display()), read(&path))))
        .chain(std::iter::once_with(|| output::line("collecting metrics and cluster objects")).flat_map(|()| cluster()))
}

/// Also of a command that fails, as `keelson status` does whenever a bundle is needed.
fn output(line: &str) -> Result<String> {
    let mut command = Command::new("timeout");
    command.arg(COMMAND_TIMEOUT_SECONDS).args(line.split(' '));
    let output = command.output().context("cannot run timeout")?;
    let mut text = String::from_utf8_lossy(&output.stdout).into_owned();
    if !output.status.success() {
        let error = format!("{}{line}: {}", String::from_utf8_lossy(&output.stderr), output.status);
        ensure!(!text.is_empty(), error);
        text += &error;
    }
    Ok(text)
}

fn read(path: &Path) -> Result<String> {
    let describe = || format!("cannot read {}", path.display());
    let size = fs::metadata(path).with_context(describe)?.len();
    ensure!(size <= MAX_FILE_SIZE, "{} is too large: {size} bytes", path.display());
    config_files::text::read(path).with_context(describe)
}

/// The daemon and CNI configuration files. Subdirectories, which hold keys, are skipped.
fn config_files() -> impl Iterator<Item = PathBuf> {
    let directories = ["/etc/kubernetes", "/etc/cni/net.d"].into_iter();
    let entries = directories
        .filter_map(|directory| fs::read_dir(directory).ok())
        .flatten();
    entries.filter_map(|entry| Some(entry.ok()?.path())).filter(|path| {
        let kind = path.extension().and_then(|kind| kind.to_str()).unwrap_or_default();
        ["env", "yaml", "conf", "conflist"].contains(&kind) && path.is_file()
    })
}

/// The metrics of this node's daemons and, on a control plane node, the cluster's objects.
fn cluster() -> Vec<BundleFile> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let Ok(runtime) = runtime else { return Vec::new() };
    runtime.block_on(async {
        let mut items = Vec::new();
        for (daemon, port) in METRICS_PORTS {
            items.push(BundleFile::new(format!("metrics/{daemon}"), metrics(port).await));
        }
        if !Path::new(ADMIN_KUBECONFIG).exists() {
            return items;
        }
        let api = ApiClient::from_kubeconfig(Path::new(ADMIN_KUBECONFIG));
        for (name, path) in LISTS {
            let list = match &api {
                Ok(api) => objects(api, path).await,
                Err(error) => Err(anyhow::anyhow!("{error:#}")),
            };
            items.push(BundleFile::new(format!("objects/{name}.json"), list));
        }
        items
    })
}

async fn objects(api: &ApiClient, path: &str) -> Result<String> {
    let mut list = api.get(&format!("{path}?limit={LIST_LIMIT}")).await?;
    redact(&mut list);
    Ok(format!("{list:#}\n"))
}

async fn metrics(port: u16) -> Result<String> {
    let address = node::this_node().map_or(IpAddr::from(Ipv4Addr::LOCALHOST), |machine| machine.address);
    let kubeconfig = if Path::new(ADMIN_KUBECONFIG).exists() {
        ADMIN_KUBECONFIG.into()
    } else {
        Path::new(PKI_DIR).join("kubelet.kubeconfig")
    };
    let daemon = ApiClient::from_kubeconfig(&kubeconfig)?.at_daemon(SocketAddr::new(address, port));
    Ok(String::from_utf8_lossy(&daemon.read("/metrics").await?).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_of_a_failed_command_is_kept() {
        assert_eq!(output("expr 1 - 1").unwrap(), "0\nexpr 1 - 1: exit status: 1");
    }
}
