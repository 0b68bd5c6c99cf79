//! Pod cgroups: `kubepods`, `kubepods/burstable`, `kubepods/besteffort` and one per pod, on cgroup v1 and v2, created
//! directly (`cgroupfs` driver) or as systemd slices. The runtime owns the container cgroups below them.

use super::memory_qos::{MemoryProtection, MemoryQos};
use super::resources::{self, QosClass, cpu_quota, cpu_shares};
use super::slices;
use crate::runtime::driver::CgroupDriver;
use api::core::v1::{Container, Pod};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::collections::{BTreeSet, HashMap};
use std::io;
use std::path::{Path, PathBuf};

#[derive(Debug, thiserror::Error)]
#[error("cgroup {}: {operation}: {cause}", .path.display())]
pub struct CgroupError {
    path: PathBuf,
    operation: &'static str,
    cause: io::Error,
}

type Result<T> = std::result::Result<T, CgroupError>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CgroupVersion {
    /// One hierarchy per controller.
    V1,
    /// The unified hierarchy.
    V2,
}

/// The pods' part of the hierarchy. Paths inside it are relative to the mount, as in `/kubepods/burstable/pod<uid>`.
#[derive(Clone, Debug)]
pub struct CgroupManager {
    version: CgroupVersion,
    driver: CgroupDriver,
    /// v1: one mount per controller; v2: the single mount.
    mounts: Vec<(String, PathBuf)>,
    /// `--cgroup-root`.
    root: PathBuf,
    quotas: CpuQuotas,
    memory_qos: MemoryQos,
}

/// Which pods have their CPU limit enforced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CpuQuotas {
    All,
    /// Those without exclusive CPUs.
    Shared,
    None,
}

/// `None` leaves a limit unchanged.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CgroupResources {
    /// In cgroup v1's scale.
    pub cpu_shares: Option<i64>,
    /// Microseconds per 100 ms; -1 is unlimited.
    pub cpu_quota: Option<i64>,
    /// Bytes.
    pub memory: Option<i64>,
    /// Processes.
    pub pids: Option<i64>,
    pub protection: Option<MemoryProtection>,
}

/// The sums of the admitted pods' requests.
#[derive(Clone, Copy, Debug, Default)]
pub struct QosRequests {
    pub burstable_cpu_milli: i64,
    pub burstable_memory: i64,
    pub guaranteed_memory: i64,
}

const CONTROLLERS_V1: [&str; 6] = ["cpu", "cpuacct", "memory", "pids", "cpuset", "hugetlb"];
const CONTROLLERS_V2: &str = "+cpu +cpuset +memory +pids +io";
/// The entries of `memory.stat` that the kernel can reclaim.
const RECLAIMABLE_V1: &[&str] = &["total_active_file", "total_inactive_file"];
const RECLAIMABLE_V2: &[&str] = &["active_file", "inactive_file", "slab_reclaimable"];

impl CgroupManager {
    /// Finds the mounts below `/sys/fs/cgroup`. `root` is `--cgroup-root` (`/` is the top).
    pub fn detect(root: &Path) -> Result<Self> {
        let path = Path::new("/proc/self/mountinfo");
        let text = std::fs::read_to_string(path).map_err(|source| cgroup_error(path, "read", source))?;
        Ok(Self::from_mounts(&text, root))
    }

    pub fn from_mounts(mountinfo: &str, root: &Path) -> Self {
        let mut v1 = Vec::new();
        let mut v2 = None;
        for line in mountinfo.lines() {
            let Some((head, tail)) = line.split_once(" - ") else {
                continue;
            };
            let Some(target) = head.split(' ').nth(4) else { continue };
            let mut tail = tail.split(' ');
            match (tail.next(), tail.nth(1)) {
                (Some("cgroup"), Some(options)) => {
                    v1.extend(
                        options
                            .split(',')
                            .filter(|o| !matches!(*o, "rw" | "ro"))
                            .map(|o| (o.to_owned(), target.into())),
                    );
                }
                (Some("cgroup2"), _) => v2 = v2.or(Some(PathBuf::from(target))),
                _ => {}
            }
        }
        let root = PathBuf::from("/").join(root);
        // A v2 mount next to v1 controllers has no controllers of its own: systemd's hybrid layout.
        match v2 {
            Some(mount) if !v1.iter().any(|(name, _)| name == "memory" || name == "cpu") => Self {
                version: CgroupVersion::V2,
                driver: CgroupDriver::Cgroupfs,
                mounts: vec![(String::new(), mount)],
                root,
                quotas: CpuQuotas::All,
                memory_qos: MemoryQos::default(),
            },
            // runc also creates a directory in the empty v2 hierarchy, which must be removed with the others.
            unified => Self {
                version: CgroupVersion::V1,
                driver: CgroupDriver::Cgroupfs,
                mounts: v1
                    .into_iter()
                    .chain(unified.map(|mount| ("unified".to_owned(), mount)))
                    .collect(),
                root,
                quotas: CpuQuotas::All,
                memory_qos: MemoryQos::default(),
            },
        }
    }

    pub fn with_driver(self, driver: CgroupDriver) -> Self {
        Self { driver, ..self }
    }

    pub fn with_quotas(self, quotas: CpuQuotas) -> Self {
        Self { quotas, ..self }
    }

    /// Has no effect on cgroup v1.
    pub fn with_memory_qos(self, memory_qos: MemoryQos) -> Self {
        match self.version {
            CgroupVersion::V1 => self,
            CgroupVersion::V2 => Self { memory_qos, ..self },
        }
    }

    pub fn memory_qos_files(&self, pod: &Pod, container: &Container, allocatable: i64) -> Vec<(String, String)> {
        self.memory_qos.container_files(pod, container, allocatable)
    }

    pub fn enforces_cpu_limits(&self) -> bool {
        self.quotas != CpuQuotas::None
    }

    pub fn version(&self) -> CgroupVersion {
        self.version
    }

    /// The parent cgroup of all pods, as the runtime and the kernel name it.
    pub fn kubepods(&self) -> PathBuf {
        self.driver_path(&self.root.join("kubepods"))
    }

    fn driver_path(&self, path: &Path) -> PathBuf {
        match self.driver {
            CgroupDriver::Cgroupfs => path.to_owned(),
            CgroupDriver::Systemd => slices::slice_path(path),
        }
    }

    fn plain_qos_path(&self, qos: QosClass) -> PathBuf {
        let all = self.root.join("kubepods");
        match qos {
            QosClass::Guaranteed => all,
            QosClass::Burstable => all.join("burstable"),
            QosClass::BestEffort => all.join("besteffort"),
        }
    }

    fn qos_path(&self, qos: QosClass) -> PathBuf {
        self.driver_path(&self.plain_qos_path(qos))
    }

    /// The cgroup of the kubelet's helper processes, which compete with BestEffort pods.
    pub fn background_path(&self) -> PathBuf {
        self.qos_path(QosClass::BestEffort).join("keelson-background")
    }

    pub fn pod_path(&self, pod: &Pod) -> PathBuf {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let path = self.plain_qos_path(resources::qos(pod)).join(format!("pod{uid}"));
        self.driver_path(&path)
    }

    /// The cgroup that containerd creates under a pod's for a container or sandbox.
    pub fn container_path(&self, pod: &Path, id: &str) -> PathBuf {
        match self.driver {
            CgroupDriver::Cgroupfs => pod.join(id),
            CgroupDriver::Systemd => pod.join(format!("cri-containerd-{id}.scope")),
        }
    }

    /// Creates `kubepods` and the two QoS cgroups. `cpu_milli` is the node's allocatable CPU.
    pub fn prepare_node(&self, cpu_milli: i64) -> Result<()> {
        let limits = CgroupResources {
            cpu_shares: Some(cpu_shares(cpu_milli)),
            ..Default::default()
        };
        self.apply(&self.kubepods(), &limits)?;
        self.apply(
            &self.qos_path(QosClass::Burstable),
            &CgroupResources {
                cpu_shares: Some(2),
                ..Default::default()
            },
        )?;
        self.apply(
            &self.qos_path(QosClass::BestEffort),
            &CgroupResources {
                cpu_shares: Some(2),
                ..Default::default()
            },
        )
    }

    /// Limits the memory of all pods together. Fails with `EBUSY` while they use more.
    pub fn set_pods_memory_limit(&self, memory: i64) -> Result<()> {
        let limits = CgroupResources {
            memory: Some(memory),
            ..Default::default()
        };
        self.apply(&self.kubepods(), &limits)
    }

    /// Sets the burstable cgroup's CPU weight, and the memory protection of the pods' ancestors, which caps their own.
    pub fn set_qos_requests(&self, requests: QosRequests) -> Result<()> {
        let burstable = CgroupResources {
            cpu_shares: Some(cpu_shares(requests.burstable_cpu_milli)),
            protection: self
                .memory_qos
                .protection(QosClass::Burstable, requests.burstable_memory),
            ..Default::default()
        };
        if let Some(MemoryProtection { low, .. }) = burstable.protection {
            let protection = Some(MemoryProtection {
                min: requests.guaranteed_memory.saturating_add(low),
                low,
            });
            self.apply(
                &self.kubepods(),
                &CgroupResources {
                    protection,
                    ..Default::default()
                },
            )?;
        }
        self.apply(&self.qos_path(QosClass::Burstable), &burstable)
    }

    /// Creates or updates the pod's cgroup.
    pub fn prepare_pod(&self, pod: &Pod, pids: Option<i64>) -> Result<PathBuf> {
        self.resize_pod(pod, None, pids)
    }

    /// Creates or updates the pod's cgroup, without lowering any limit below that of `before`.
    pub fn resize_pod(&self, pod: &Pod, before: Option<&Pod>, pids: Option<i64>) -> Result<PathBuf> {
        let mut totals = resources::pod_totals(pod);
        if let Some(before) = before {
            totals = totals.with_max_limits(resources::pod_totals(before));
        }
        let has_quota = match self.quotas {
            CpuQuotas::Shared => resources::all_containers(pod).all(|it| crate::pinning::exclusive_count(pod, it) == 0),
            quotas => quotas == CpuQuotas::All,
        };
        let limits = match resources::qos(pod) {
            QosClass::BestEffort => CgroupResources {
                cpu_shares: Some(2),
                pids,
                ..Default::default()
            },
            class => CgroupResources {
                protection: self.memory_qos.protection(class, totals.memory),
                cpu_shares: Some(cpu_shares(totals.cpu_milli)),
                cpu_quota: totals.cpu_limit_milli.filter(|_| has_quota).and_then(cpu_quota),
                memory: totals.memory_limit,
                pids,
            },
        };
        let path = self.pod_path(pod);
        self.apply(&path, &limits)?;
        Ok(path)
    }

    /// A cgroup's directories: one per controller on v1.
    pub(crate) fn directories(&self, path: &Path) -> Vec<PathBuf> {
        let relative = path.strip_prefix("/").unwrap_or(path);
        let mut directories: Vec<PathBuf> = self.mounts.iter().map(|(_, mount)| mount.join(relative)).collect();
        directories.sort();
        directories.dedup();
        directories
    }

    /// A cgroup's directory for one controller (on v2, for all).
    pub fn directory(&self, controller: &str, path: &Path) -> Option<PathBuf> {
        let relative = path.strip_prefix("/").unwrap_or(path);
        let of = |(name, _): &&(String, PathBuf)| self.version == CgroupVersion::V2 || name == controller;
        self.mounts.iter().find(of).map(|(_, mount)| mount.join(relative))
    }

    fn apply(&self, path: &Path, limits: &CgroupResources) -> Result<()> {
        if let Some(memory) = limits.memory {
            self.check_memory(path, memory)?;
        }
        if self.driver == CgroupDriver::Systemd {
            slices::apply(path, limits, self.version)
                .map_err(|source| cgroup_error(path, "create systemd slice", source))?;
        }
        match self.version {
            CgroupVersion::V1 => self.apply_v1(path, limits),
            CgroupVersion::V2 => self.apply_v2(path, limits),
        }
    }

    fn apply_v1(&self, path: &Path, limits: &CgroupResources) -> Result<()> {
        for (controller, mount) in &self.mounts {
            if !CONTROLLERS_V1.contains(&controller.as_str()) {
                continue;
            }
            let directory = mount.join(path.strip_prefix("/").unwrap_or(path));
            std::fs::create_dir_all(&directory).map_err(|source| cgroup_error(&directory, "create", source))?;
            match controller.as_str() {
                "cpuset" => inherit_cpuset(mount, path)?,
                "cpu" => {
                    write_some(&directory.join("cpu.shares"), limits.cpu_shares)?;
                    if let Some(quota) = limits.cpu_quota {
                        write(
                            &directory.join("cpu.cfs_period_us"),
                            &resources::cpu_period().to_string(),
                        )?;
                        write(&directory.join("cpu.cfs_quota_us"), &quota.to_string())?;
                    }
                }
                "memory" => write_some(&directory.join("memory.limit_in_bytes"), limits.memory)?,
                "pids" => write_some(&directory.join("pids.max"), limits.pids)?,
                _ => {}
            }
        }
        Ok(())
    }

    fn apply_v2(&self, path: &Path, limits: &CgroupResources) -> Result<()> {
        let Some((_, mount)) = self.mounts.first() else {
            return Ok(());
        };
        let mut directory = mount.clone();
        for part in path.strip_prefix("/").unwrap_or(path) {
            enable_controllers(&directory)?;
            directory.push(part);
            if !directory.exists() {
                std::fs::create_dir(&directory).map_err(|source| cgroup_error(&directory, "create", source))?;
            }
        }
        enable_controllers(&directory)?;
        if let Some(shares) = limits.cpu_shares {
            write(&directory.join("cpu.weight"), &shares_to_weight(shares).to_string())?;
        }
        if let Some(quota) = limits.cpu_quota {
            write(
                &directory.join("cpu.max"),
                &format!("{quota} {}", resources::cpu_period()),
            )?;
        }
        for (file, bytes) in limits.protection.into_iter().flat_map(MemoryProtection::files) {
            write(&directory.join(file), &bytes.to_string())?;
        }
        write_some(&directory.join("memory.max"), limits.memory)?;
        write_some(&directory.join("pids.max"), limits.pids)
    }

    /// The cgroup v2 settings of every container beyond requests and limits: an OOM kill hits all its processes unless
    /// `single_process_oom_kill` is set, and it may use `swap_limit` bytes of swap.
    pub fn container_unified_settings(
        &self,
        single_process_oom_kill: bool,
        swap_limit: i64,
    ) -> HashMap<String, String> {
        let mut files = HashMap::new();
        if self.version == CgroupVersion::V2 {
            if !single_process_oom_kill {
                files.insert("memory.oom.group".to_owned(), "1".to_owned());
            }
            let swap = "memory.swap.max";
            // The kernel may be built without swap accounting.
            if self
                .directories(&self.kubepods())
                .iter()
                .any(|directory| directory.join(swap).exists())
            {
                files.insert(swap.to_owned(), swap_limit.to_string());
            }
        }
        files
    }

    /// Rejects (`EBUSY`) a memory limit below the unreclaimable usage. cgroup v1 does that itself; v2 would accept the
    /// limit and OOM-kill.
    fn check_memory(&self, path: &Path, limit: i64) -> Result<()> {
        if self.version == CgroupVersion::V2 && self.memory_in_use(path) > limit {
            return Err(cgroup_error(
                path,
                "limit its memory",
                io::ErrorKind::ResourceBusy.into(),
            ));
        }
        Ok(())
    }

    /// A cgroup's unreclaimable memory in bytes; zero if it does not exist.
    pub fn memory_in_use(&self, path: &Path) -> i64 {
        let Some(directory) = self.directory("memory", path) else {
            return 0;
        };
        let read = |file: &str| std::fs::read_to_string(directory.join(file)).unwrap_or_default();
        let (usage, spare) = match self.version {
            CgroupVersion::V1 => ("memory.usage_in_bytes", RECLAIMABLE_V1),
            CgroupVersion::V2 => ("memory.current", RECLAIMABLE_V2),
        };
        i64::try_from(unreclaimable_memory(&read(usage), &read("memory.stat"), spare)).unwrap_or(i64::MAX)
    }

    /// Uids of pods that have a cgroup here.
    pub fn pods(&self) -> Vec<(String, PathBuf)> {
        let mut found = Vec::new();
        for qos in [QosClass::Guaranteed, QosClass::Burstable, QosClass::BestEffort] {
            let path = self.qos_path(qos);
            let (start, end) = match self.driver {
                CgroupDriver::Cgroupfs => ("pod".to_owned(), ""),
                CgroupDriver::Systemd => slices::pod_slice_affixes(&path),
            };
            let uid = |name: &str| {
                let uid = name.strip_prefix(&start)?.strip_suffix(end)?;
                Some(match self.driver {
                    CgroupDriver::Cgroupfs => uid.to_owned(),
                    CgroupDriver::Systemd => uid.replace('_', "-"),
                })
            };
            for directory in self.directories(&path) {
                let Ok(entries) = std::fs::read_dir(directory) else {
                    continue;
                };
                let names = entries
                    .flatten()
                    .filter_map(|entry| entry.file_name().into_string().ok());
                found.extend(names.filter_map(|name| Some((uid(&name)?, path.join(&name)))));
            }
        }
        found.sort();
        found.dedup();
        found
    }

    /// Kills the processes in a cgroup and below it.
    fn kill_processes(&self, path: &Path) {
        let pids: BTreeSet<i32> = self.directories(path).iter().flat_map(|it| processes(it)).collect();
        // A process of another PID namespace is listed as 0, which would signal the kubelet's own group.
        for pid in pids.into_iter().filter(|pid| *pid > 0) {
            // The removal reports any process that remains.
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
    }

    /// Removes a cgroup recursively; a missing one is not an error. If it has processes, this kills them and fails with
    /// `EBUSY`, so that a later attempt succeeds. A runtime that crashes while it creates a container leaves such
    /// processes.
    pub fn remove(&self, path: &Path) -> Result<()> {
        self.remove_if_empty(path).inspect_err(|_| self.kill_processes(path))
    }

    fn remove_if_empty(&self, path: &Path) -> Result<()> {
        let directories = self.directories(path);
        if self.driver == CgroupDriver::Systemd && directories.iter().any(|directory| directory.exists()) {
            if let Some(busy) = directories.iter().find(|directory| !processes(directory).is_empty()) {
                return Err(cgroup_error(busy, "remove", io::ErrorKind::ResourceBusy.into()));
            }
            slices::remove(path).map_err(|source| cgroup_error(path, "remove systemd slice", source))?;
        }
        for directory in directories {
            remove_tree(&directory).map_err(|source| cgroup_error(&directory, "remove", source))?;
        }
        Ok(())
    }
}

/// A cgroup's usage in bytes, without the `reclaimable` entries of its statistics.
fn unreclaimable_memory(current: &str, stat: &str, reclaimable: &[&str]) -> u64 {
    let spare = stat.lines().filter_map(|line| line.split_once(' '));
    let spare = spare.filter(|(name, _)| reclaimable.contains(name));
    let spare: u64 = spare.filter_map(|(_, bytes)| bytes.parse::<u64>().ok()).sum();
    current
        .trim()
        .parse()
        .map_or(0, |current: u64| current.saturating_sub(spare))
}

/// The processes in a cgroup and below it.
fn processes(directory: &Path) -> Vec<i32> {
    let own = std::fs::read_to_string(directory.join("cgroup.procs")).unwrap_or_default();
    let below = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let directories = below.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    own.lines()
        .filter_map(|pid| pid.parse().ok())
        .chain(directories.flat_map(|directory| processes(&directory.path())))
        .collect()
}

/// Converts v1 shares to a v2 weight, linearly. Newer runtimes use another formula for containers.
pub(super) fn shares_to_weight(shares: i64) -> i64 {
    1 + (shares.clamp(2, 262_144) - 2) * 9999 / 262_142
}

/// Enables the available controllers for the children of `directory`.
fn enable_controllers(directory: &Path) -> Result<()> {
    let offered = directory.join("cgroup.controllers");
    let offered = std::fs::read_to_string(&offered).map_err(|source| cgroup_error(&offered, "read", source))?;
    let wanted = CONTROLLERS_V2
        .split(' ')
        .filter(|name| offered.split_whitespace().any(|has| Some(has) == name.get(1..)));
    let wanted: Vec<&str> = wanted.collect();
    if wanted.is_empty() {
        return Ok(());
    }
    write(&directory.join("cgroup.subtree_control"), &wanted.join(" "))
}

/// A new v1 cpuset is empty, and accepts no process until it has its parent's CPUs and memory nodes.
fn inherit_cpuset(mount: &Path, path: &Path) -> Result<()> {
    let mut parent = mount.to_path_buf();
    for part in path.strip_prefix("/").unwrap_or(path) {
        let directory = parent.join(part);
        for file in ["cpuset.cpus", "cpuset.mems"] {
            let from = parent.join(file);
            let to = directory.join(file);
            let read = |path: &Path| std::fs::read_to_string(path).map_err(|source| cgroup_error(path, "read", source));
            if read(&to)?.trim().is_empty() {
                write(&to, read(&from)?.trim())?;
            }
        }
        parent = directory;
    }
    Ok(())
}

fn remove_tree(directory: &Path) -> io::Result<()> {
    let entries = match std::fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    for entry in entries.flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            remove_tree(&entry.path())?;
        }
    }
    match std::fs::remove_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

fn write_some(path: &Path, value: Option<i64>) -> Result<()> {
    value.map_or(Ok(()), |value| write(path, &value.to_string()))
}

fn write(path: &Path, text: &str) -> Result<()> {
    std::fs::write(path, text).map_err(|source| cgroup_error(path, "write", source))
}

fn cgroup_error(path: &Path, operation: &'static str, source: io::Error) -> CgroupError {
    CgroupError {
        path: path.to_path_buf(),
        operation,
        cause: source,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HYBRID: &str = "\
30 25 0:26 / /sys/fs/cgroup/memory rw,relatime - cgroup cgroup rw,memory
31 25 0:27 / /sys/fs/cgroup/cpu,cpuacct rw,relatime - cgroup cgroup rw,cpu,cpuacct
32 25 0:28 / /sys/fs/cgroup/systemd rw,relatime - cgroup cgroup rw,name=systemd
33 25 0:29 / /sys/fs/cgroup/unified rw,relatime - cgroup2 cgroup2 rw";

    #[test]
    fn v2_mount_beside_v1_controllers_is_detected_as_v1() {
        let cgroups = CgroupManager::from_mounts(HYBRID, Path::new("/"));
        assert_eq!(cgroups.version(), CgroupVersion::V1);
        assert_eq!(
            cgroups.directory("cpuacct", Path::new("/kubepods")),
            Some("/sys/fs/cgroup/cpu,cpuacct/kubepods".into())
        );
        assert_eq!(cgroups.directories(Path::new("/a")).len(), 4);
    }

    #[test]
    fn v2_mount_alone_is_detected_as_v2() {
        let line = "33 25 0:29 / /sys/fs/cgroup rw,relatime shared:4 - cgroup2 cgroup2 rw,nsdelegate";
        let cgroups = CgroupManager::from_mounts(line, Path::new("/keelson"));
        assert_eq!(cgroups.version(), CgroupVersion::V2);
        assert_eq!(
            cgroups.directory("memory", &cgroups.kubepods()),
            Some("/sys/fs/cgroup/keelson/kubepods".into())
        );
    }

    #[test]
    fn pods_are_found_with_either_cgroup_driver() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let line = format!("33 25 0:29 / {} rw - cgroup2 cgroup2 rw", directory.path().display());
        let pod: Pod = serde_json::from_str(r#"{"metadata": {"uid": "1-2"}}"#)?;
        for (driver, container) in [
            (CgroupDriver::Cgroupfs, "/kubepods/besteffort/pod1-2/c"),
            (
                CgroupDriver::Systemd,
                "/kubepods.slice/kubepods-besteffort.slice/kubepods-besteffort-pod1_2.slice/cri-containerd-c.scope",
            ),
        ] {
            let cgroups = CgroupManager::from_mounts(&line, Path::new("/")).with_driver(driver);
            let path = cgroups.pod_path(&pod);
            assert_eq!(cgroups.container_path(&path, "c"), Path::new(container));
            for directory in cgroups.directories(&path) {
                std::fs::create_dir_all(directory)?;
            }
            assert_eq!(cgroups.pods(), [("1-2".to_owned(), path)]);
        }
        Ok(())
    }

    #[test]
    fn page_cache_does_not_block_a_lower_limit() {
        let stat = "anon 100\nfile 60\nactive_file 30\ninactive_file 20\nslab_reclaimable 5\n";
        assert_eq!(unreclaimable_memory("170\n", stat, RECLAIMABLE_V2), 115);
        assert_eq!(unreclaimable_memory("", "", RECLAIMABLE_V1), 0);
    }

    #[test]
    fn weight_covers_the_whole_range() {
        assert_eq!(shares_to_weight(2), 1);
        assert_eq!(shares_to_weight(1024), 39);
        assert_eq!(shares_to_weight(262_144), 10_000);
    }
}
