//! Creates, empties and removes cgroups. Supports cgroup v1 and v2; on v1, processes are tracked in one hierarchy and
//! directories are removed from all.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::host::{self, MountInfo};

/// The controllers that pods need, which cgroup v2 must delegate explicitly.
const CONTROLLERS: [&str; 5] = ["cpu", "cpuset", "io", "memory", "pids"];
/// The memory of a node's daemons that the kernel reclaims last: the sum of `MemoryLow=` in their units.
/// A local node has no agent.
const PROTECTED_MEBIBYTES: usize = 512;

/// The cgroup hierarchies mounted on this host.
pub struct CgroupHierarchies {
    /// The hierarchy in which processes are tracked.
    tracking: PathBuf,
    /// All mounts, including the tracking one.
    all: Vec<PathBuf>,
    unified: bool,
}

impl CgroupHierarchies {
    pub fn find() -> Result<Self> {
        let table = fs::read_to_string("/proc/self/mountinfo").context("cannot read /proc/self/mountinfo")?;
        Self::choose(host::parse_mounts(&table))
            .context("no cgroup file system is mounted; mount one at /sys/fs/cgroup")
    }

    /// Prefers v1 if both are mounted, because the controllers, and so the pods, are then in v1.
    fn choose(mounts: Vec<MountInfo>) -> Option<Self> {
        let of = |kind: &str| mounts.iter().filter(|mount| mount.kind == kind).collect::<Vec<_>>();
        let (old, new) = (of("cgroup"), of("cgroup2"));
        let has = |mount: &MountInfo, controller| mount.options.split(',').any(|option| option == controller);
        let tracking = old
            .iter()
            .find(|mount| has(mount, "pids"))
            .or(old.first())
            .or(new.first())?
            .point
            .clone();
        let all = mounts
            .iter()
            .filter(|mount| mount.kind.starts_with("cgroup"))
            .map(|mount| mount.point.clone())
            .collect();
        Some(Self {
            tracking,
            all,
            unified: old.is_empty(),
        })
    }

    /// `<cluster>/<node>/daemons`, created if missing. It holds a local node's daemons and shims, next to the kubelet's
    /// pod cgroups.
    pub fn ensure(&self, cluster: &str, node: &str) -> Result<PathBuf> {
        let of_cluster = self.tracking.join(cluster);
        let of_node = of_cluster.join(node);
        let daemons = of_node.join("daemons");
        fs::create_dir_all(&daemons).with_context(|| format!("cannot create cgroup {}", daemons.display()))?;
        if self.unified {
            for directory in [&self.tracking, &of_cluster, &of_node] {
                delegate_controllers(directory)?;
            }
            protect_memory(&daemons)?;
        }
        Ok(daemons)
    }

    /// Every process below the cgroup `name`.
    pub(crate) fn processes(&self, name: &str) -> BTreeSet<i32> {
        self.all
            .iter()
            .flat_map(|root| tree(&root.join(name)))
            .flat_map(|directory| processes_in(&directory))
            .collect()
    }

    /// Kills every process below the cgroup `name`.
    pub fn kill(&self, name: &str) -> usize {
        let processes = self.processes(name);
        for process in &processes {
            // The process may have exited already.
            let _ = kill(Pid::from_raw(*process), Signal::SIGKILL);
        }
        processes.len()
    }

    /// Removes the cgroup `name` from every hierarchy. Fails while a process is in it.
    pub fn remove(&self, name: &str) -> Result<()> {
        for directory in self.all.iter().flat_map(|root| tree(&root.join(name))) {
            if let Err(e) = fs::remove_dir(&directory)
                && e.kind() != std::io::ErrorKind::NotFound
            {
                bail!("{}: cannot remove the cgroup: {e}", directory.display());
            }
        }
        Ok(())
    }

    /// Whether the cgroup `name` is absent from every hierarchy.
    pub fn is_gone(&self, name: &str) -> bool {
        self.all.iter().all(|root| !root.join(name).exists())
    }
}

/// A cgroup's protection works only up to that of its ancestors. The cluster's is the sum of its nodes'.
fn protect_memory(daemons: &Path) -> Result<()> {
    let Some(of_cluster) = daemons
        .ancestors()
        .nth(2)
        .filter(|_| daemons.join("memory.low").exists())
    else {
        return Ok(());
    };
    let nodes = fs::read_dir(of_cluster)?
        .flatten()
        .filter(|entry| entry.path().is_dir())
        .count();
    for (directory, count) in daemons.ancestors().zip([1, 1, nodes]) {
        let path = directory.join("memory.low");
        fs::write(&path, format!("{}M", count * PROTECTED_MEBIBYTES))
            .with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}

fn delegate_controllers(directory: &Path) -> Result<()> {
    let read = |file: &str| fs::read_to_string(directory.join(file)).unwrap_or_default();
    let available = read("cgroup.controllers");
    let wanted = CONTROLLERS
        .iter()
        .filter(|controller| available.split_whitespace().any(|word| word == **controller));
    let text: String = wanted.map(|controller| format!("+{controller} ")).collect();
    let path = directory.join("cgroup.subtree_control");
    fs::write(&path, text.trim_end()).with_context(|| format!("cannot write {}", path.display()))
}

/// The processes directly in a cgroup; empty if it no longer exists.
pub fn processes_in(directory: &Path) -> Vec<i32> {
    let text = fs::read_to_string(directory.join("cgroup.procs")).unwrap_or_default();
    text.lines().filter_map(|line| line.parse().ok()).collect()
}

/// A directory and all its subdirectories, children before parents.
fn tree(directory: &Path) -> Vec<PathBuf> {
    if !directory.is_dir() {
        return Vec::new();
    }
    let children = fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    let mut directories: Vec<PathBuf> = children.flat_map(|entry| tree(&entry.path())).collect();
    directories.push(directory.to_owned());
    directories
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mount(point: &str, kind: &str, options: &str) -> MountInfo {
        MountInfo {
            point: point.into(),
            kind: kind.into(),
            options: options.into(),
        }
    }

    #[test]
    fn tracks_processes_in_the_hierarchy_with_the_controllers() {
        let hybrid = vec![
            mount("/c/cpu", "cgroup", "rw,cpu"),
            mount("/c/pids", "cgroup", "rw,pids"),
            mount("/c/unified", "cgroup2", "rw"),
        ];
        let hybrid = CgroupHierarchies::choose(hybrid).expect("hierarchies");
        assert_eq!(
            (hybrid.tracking.as_path(), hybrid.all.len(), hybrid.unified),
            (Path::new("/c/pids"), 3, false)
        );
        let unified =
            CgroupHierarchies::choose(vec![mount("/c", "cgroup2", "rw,nsdelegate"), mount("/", "ext4", "rw")])
                .expect("hierarchies");
        assert_eq!(
            (unified.tracking.as_path(), unified.all.len(), unified.unified),
            (Path::new("/c"), 1, true)
        );
        assert!(CgroupHierarchies::choose(vec![mount("/", "ext4", "rw")]).is_none());
    }

    #[test]
    fn memory_is_protected_on_every_level() -> Result<()> {
        let cluster = tempfile::tempdir()?;
        for daemons in ["a/daemons", "b/daemons"].map(|path| cluster.path().join(path)) {
            fs::create_dir_all(&daemons)?;
            fs::write(daemons.join("memory.low"), "0")?;
            protect_memory(&daemons)?;
        }
        for (path, expected) in [("a/daemons", "512M"), ("a", "512M"), ("", "1024M")] {
            assert_eq!(
                fs::read_to_string(cluster.path().join(path).join("memory.low"))?,
                expected
            );
        }
        Ok(())
    }
}
