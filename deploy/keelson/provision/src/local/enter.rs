//! `keelson local exec`: runs a command inside a node.
//!
//! The process joins the node's network namespace, mount namespace and cgroup, sets the node's hostname, and then execs
//! the command. It must be single-threaded, because the kernel moves threads, not processes, between mount namespaces.
//!
//! A node's mount namespace is anonymous. It lives as long as a process is in it and is found through any of them. If
//! there is none, there are no mounts to preserve either, and a new namespace is created.

use std::ffi::OsString;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail};
use keelson_host::system::cgroup::{CgroupHierarchies, processes_in};
use keelson_host::system::containerd_config::cni_links;
use keelson_host::system::host;
use nix::fcntl::{Flock, FlockArg};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};
use nix::unistd::sethostname;

use super::cluster::{LocalCluster, LocalNode};
use super::network;

/// Where device plugins and DRA drivers look for the kubelet's sockets.
const KUBELET_DIR: &str = "/var/lib/kubelet";

/// Host directories that each node has a private copy of, with their paths under the node's root. Third-party software
/// writes to them and cannot always be configured to use another path.
pub const PRIVATE_DIRS: [(&str, &str); 5] = [
    ("/run/cdi", "run/cdi"),
    (KUBELET_DIR, "var/lib/kubelet"),
    (network::NETNS_DIR, "run/netns"),
    ("/run/containerd", "run/containerd"),
    ("/var/lib/cni", "var/lib/cni"),
];

/// Where log collectors read.
const LOG_DIRS: [&str; 2] = ["/var/log/pods", "/var/log/containers"];
/// Where another pod network installs itself.
const CNI_DIRS: [&str; 2] = ["/etc/cni/net.d", cni_links::SHARED_DIR];

/// Execs `program` on `node`. Returns only on failure.
pub fn exec(cluster: &LocalCluster, node: &LocalNode, program: &OsString, arguments: &[OsString]) -> Result<()> {
    // Held until exec, so that two concurrent callers do not create two mount namespaces.
    let lock = File::open(&node.root).with_context(|| format!("cannot open {}", node.root.display()))?;
    let _lock = Flock::lock(lock, FlockArg::LockExclusive)
        .map_err(|(_, e)| e)
        .context("cannot lock the node's directory")?;
    let hierarchies = CgroupHierarchies::find()?;
    let daemons = hierarchies.ensure(&cluster.cgroup(), &node.name)?;
    let network = Path::new(network::NETNS_DIR).join(&node.namespace);
    let network =
        File::open(&network).with_context(|| format!("cannot open {}; is the cluster running?", network.display()))?;
    setns(network, CloneFlags::CLONE_NEWNET).context("cannot join the node's network namespace")?;
    match mount_namespace(&daemons, node) {
        Some(namespace) => {
            setns(namespace, CloneFlags::CLONE_NEWNS).context("cannot join the node's mount namespace")?
        }
        None => make_mount_namespace(node)?,
    }
    mount_add_on_dirs(cluster, node)?;
    // Replicas of a daemon use the hostname as their identity.
    unshare(CloneFlags::CLONE_NEWUTS).context("cannot create a UTS namespace")?;
    sethostname(&node.name).context("cannot set the hostname")?;
    fs::write(daemons.join("cgroup.procs"), "0")
        .with_context(|| format!("cannot join cgroup {}", daemons.display()))?;
    let error = Command::new(program).args(arguments).exec();
    bail!("cannot run {}: {error}", program.display())
}

fn identity(path: impl AsRef<Path>) -> Option<(u64, u64)> {
    fs::metadata(path).ok().map(|file| (file.dev(), file.ino()))
}

/// Done on every entry, because an earlier release may have created the namespace without these mounts. The mount
/// points are never removed, because the host's own containerd exits when its CNI directory disappears.
fn mount_add_on_dirs(cluster: &LocalCluster, node: &LocalNode) -> Result<()> {
    let cni = (!cluster.config.components.pod_network).then_some(CNI_DIRS);
    for host in LOG_DIRS.into_iter().chain(cni.into_iter().flatten()) {
        let own = node.path(host.trim_start_matches('/'));
        for directory in [Path::new(host), &own] {
            fs::create_dir_all(directory).with_context(|| format!("cannot create {}", directory.display()))?;
        }
        if identity(host) != identity(&own) {
            mount(Some(&own), host, None::<&str>, MsFlags::MS_BIND, None::<&str>)
                .with_context(|| format!("cannot mount {} over {host}", own.display()))?;
        }
    }
    Ok(())
}

/// The mount namespace that the node's processes are in.
fn mount_namespace(daemons: &Path, node: &LocalNode) -> Option<File> {
    let own = identity(node.path("run/containerd"))?;
    // A container process may be in this cgroup briefly; its root shows that it is not in the node's namespace.
    let of_node = |process: &i32| identity(format!("/proc/{process}/root/run/containerd")) == Some(own);
    let process = processes_in(daemons).into_iter().find(of_node)?;
    File::open(format!("/proc/{process}/ns/mnt")).ok()
}

fn make_mount_namespace(node: &LocalNode) -> Result<()> {
    unshare(CloneFlags::CLONE_NEWNS).context("cannot create a mount namespace")?;
    let none = None::<&str>;
    let propagate =
        |flags| mount(none, "/", none, MsFlags::MS_REC | flags, none).context("cannot set mount propagation");
    // Host unmounts propagate into the node. The node's mounts do not reach the host, but do reach pods that request
    // propagation.
    propagate(MsFlags::MS_SLAVE)?;
    propagate(MsFlags::MS_SHARED)?;
    for (host, own) in PRIVATE_DIRS {
        let own = node.path(own);
        mount(Some(&own), host, none, MsFlags::MS_BIND | MsFlags::MS_REC, none)
            .with_context(|| format!("cannot mount {} over {host}", own.display()))?;
    }
    // The kubelet uses the path under the node's root, and must not find a second copy of each volume mount here.
    for flag in [MsFlags::MS_PRIVATE, MsFlags::MS_SHARED] {
        mount(none, KUBELET_DIR, none, flag, none).context("cannot set mount propagation")?;
    }
    // A resolver on the host's loopback is unreachable from the node's network namespace.
    if let Some(real) = host::upstream_resolv_conf() {
        mount(Some(real), "/etc/resolv.conf", none, MsFlags::MS_BIND, none)
            .with_context(|| format!("cannot mount {} over /etc/resolv.conf", real.display()))?;
    }
    Ok(())
}
