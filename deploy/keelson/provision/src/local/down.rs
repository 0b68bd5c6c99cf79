//! `keelson local down`: stops a cluster in any state and removes all traces of it.
//!
//! The cluster's description is not needed: names derive from the directory, so a partly created cluster is removed
//! too.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use keelson_host::system::cgroup::CgroupHierarchies;
use keelson_host::system::{host, output};
use nix::mount::{MntFlags, umount2};
use tokio::time::{Instant, sleep};

use super::{cluster, egress, enter, network};

/// The kernel needs a moment to kill processes and release their cgroups.
const KILL_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Stops the cluster in `dir` and removes the directory.
pub async fn down(dir: &Path) -> Result<()> {
    ensure!(
        nix::unistd::geteuid().is_root(),
        "keelson local down must be run as root"
    );
    let dir = absolute(dir)?;
    let id = cluster::id(&dir);
    let is_cluster = dir.join("cluster.json").exists();
    kill_processes(&format!("keelson-{id}")).await?;
    {
        let _lock = network::lock()?;
        network::remove(&id)?;
        egress::disable(&id, network::no_clusters_left())?;
        if network::no_clusters_left() {
            if Path::new(network::NETNS_DIR).exists() {
                network::unmount_netns_dir()?;
            }
            remove_mount_points();
        }
    }
    if !is_cluster {
        output::line(format_args!("no cluster in {}", dir.display()));
        return Ok(());
    }
    for mount in host::mounts_below(&dir)? {
        umount2(&mount, MntFlags::MNT_DETACH).with_context(|| format!("cannot unmount {}", mount.display()))?;
    }
    fs::remove_dir_all(&dir).with_context(|| format!("cannot remove {}", dir.display()))?;
    output::line(format_args!("deleted the cluster in {}", dir.display()));
    Ok(())
}

/// The canonical path from which the cluster's ID was derived, even if the directory has since been removed.
fn absolute(dir: &Path) -> Result<PathBuf> {
    if let Ok(dir) = dir.canonicalize() {
        return Ok(dir);
    }
    let dir = std::path::absolute(dir).with_context(|| format!("cannot resolve {}", dir.display()))?;
    Ok(match (dir.parent().map(Path::canonicalize), dir.file_name()) {
        (Some(Ok(parent)), Some(name)) => parent.join(name),
        _ => dir,
    })
}

/// Kills everything in the cluster's cgroup, including pods, and removes the cgroup. A node's mount namespace and its
/// mounts go away with its last process.
async fn kill_processes(cgroup: &str) -> Result<()> {
    let hierarchies = CgroupHierarchies::find()?;
    let deadline = Instant::now() + KILL_TIMEOUT;
    loop {
        let killed = hierarchies.kill(cgroup);
        let removed = if killed == 0 {
            hierarchies.remove(cgroup)
        } else {
            Ok(())
        };
        if hierarchies.is_gone(cgroup) {
            return Ok(());
        }
        if Instant::now() > deadline {
            removed?;
            bail!("{killed} process(es) of the cluster did not exit after SIGKILL");
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Removes the directories created only as mount points; non-empty ones belong to something else and stay. The caller
/// must hold the network lock and know that no other cluster exists, because removing a directory detaches the mounts
/// on it in every namespace.
fn remove_mount_points() {
    for (directory, _) in enter::PRIVATE_DIRS {
        // Shared with other software, and `ip netns add` relies on it.
        if directory != network::NETNS_DIR {
            let _ = fs::remove_dir(directory);
        }
    }
}
