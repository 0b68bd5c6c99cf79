//! The node's cores, caches, sockets and NUMA nodes, and the choice of CPUs that are close to each other.

use crate::cpus::{self, CpuSet};
use api::quantity::Quantity;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::read_to_string;
use std::io;
use std::path::Path;

pub type NumaSet = BTreeSet<u16>;
/// Bytes of `memory` and of `hugepages-<size>`.
pub type MemoryAmounts = BTreeMap<String, i64>;

#[derive(Clone, Debug, Default)]
pub(super) struct Topology {
    pub cores: BTreeSet<CpuSet>,
    /// Groups that share a last-level cache.
    pub caches: BTreeSet<CpuSet>,
    pub sockets: BTreeSet<CpuSet>,
    pub numa: BTreeMap<u16, NumaResources>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct NumaResources {
    pub cpus: CpuSet,
    pub memory: MemoryAmounts,
    pub distances: BTreeMap<u16, u32>,
}

impl Topology {
    /// `directory` is `/sys/devices/system`. A kernel without NUMA support has no NUMA nodes.
    pub(super) fn read(directory: &Path) -> io::Result<Self> {
        let list = |file: &str| {
            cpus::parse(read_to_string(directory.join(file))?.trim()).ok_or(io::Error::from(io::ErrorKind::InvalidData))
        };
        let mut topology = Self::default();
        for cpu in list("cpu/online")? {
            let socket = list(&format!("cpu/cpu{cpu}/topology/core_siblings_list"))?;
            let cache = list(&format!("cpu/cpu{cpu}/cache/index3/shared_cpu_list"));
            topology
                .cores
                .insert(list(&format!("cpu/cpu{cpu}/topology/thread_siblings_list"))?);
            topology.caches.insert(cache.unwrap_or_else(|_| socket.clone()));
            topology.sockets.insert(socket);
        }
        let online = list("node/online").unwrap_or_default();
        for id in &online {
            let node = directory.join(format!("node/node{id}"));
            let pages = huge_pages(&node.join("hugepages")).into_iter();
            let mut memory: MemoryAmounts = pages.map(|(name, bytes)| (name, bytes as i64)).collect();
            let meminfo = read_to_string(node.join("meminfo"))?;
            let total = meminfo
                .split_whitespace()
                .skip_while(|word| *word != "MemTotal:")
                .nth(1);
            let total: i64 = total.and_then(|kb| kb.parse().ok()).ok_or(io::ErrorKind::InvalidData)?;
            memory.insert("memory".into(), total * 1024 - memory.values().sum::<i64>());
            let distances = read_to_string(node.join("distance"))?;
            let distances = distances.split_whitespace().filter_map(|word| word.parse().ok());
            let resources = NumaResources {
                cpus: list(&format!("node/node{id}/cpulist"))?,
                memory,
                distances: online.iter().copied().zip(distances).collect(),
            };
            topology.numa.insert(*id, resources);
        }
        Ok(topology)
    }

    pub(super) fn all(&self) -> CpuSet {
        self.cores.iter().flatten().copied().collect()
    }

    pub(super) fn nodes(&self, ids: &NumaSet) -> impl Iterator<Item = &NumaResources> {
        ids.iter().filter_map(|id| self.numa.get(id))
    }

    pub(super) fn cpus_on(&self, ids: &NumaSet) -> CpuSet {
        self.nodes(ids).flat_map(|node| &node.cpus).copied().collect()
    }

    pub(super) fn threads_per_core(&self) -> usize {
        self.cores.iter().map(CpuSet::len).max().unwrap_or(1)
    }

    /// The sets of NUMA nodes that a container can be placed on, narrowest first.
    pub(super) fn numa_sets(&self, closest_first: bool) -> Vec<NumaSet> {
        /// Above this, there are too many subsets, and only runs of consecutive nodes are considered.
        const MAX_EXHAUSTIVE: usize = 8;
        let ids: Vec<u16> = self.numa.keys().copied().collect();
        let mut sets: Vec<NumaSet> = Vec::new();
        if ids.len() <= MAX_EXHAUSTIVE {
            for id in ids {
                let alone = NumaSet::from([id]);
                let widened: Vec<NumaSet> = sets.iter().map(|set| set | &alone).collect();
                sets.extend([alone].into_iter().chain(widened));
            }
        } else {
            let runs = (1..=ids.len()).flat_map(|width| ids.windows(width));
            sets.extend(runs.map(|run| run.iter().copied().collect()));
        }
        let distance = |set: &NumaSet| -> u32 {
            self.nodes(set)
                .flat_map(|node| set.iter().filter_map(|id| node.distances.get(id)))
                .sum()
        };
        sets.sort_by_cached_key(|set| (set.len(), closest_first.then(|| distance(set))));
        sets
    }

    /// Chooses `count` of the `free` CPUs, or all if there are fewer: on one socket, NUMA node and optionally cache if
    /// possible, whole cores first, and then threads of cores that are already split.
    pub(super) fn choose(&self, free: &CpuSet, count: usize, by_cache: bool) -> CpuSet {
        let numa = self.numa.values().map(|node| node.cpus.clone()).collect();
        let mut chosen = CpuSet::new();
        // The groups are used up before others are started.
        let mut near = CpuSet::new();
        while chosen.len() < count {
            let needed = count - chosen.len();
            near = &near - &chosen;
            if near.is_empty() {
                near = free - &chosen;
                for groups in [&self.sockets, &numa]
                    .into_iter()
                    .chain(by_cache.then_some(&self.caches))
                {
                    // The fullest group that fits, or else the emptiest.
                    let fit = |left: &CpuSet| (left.len() < needed, left.len().abs_diff(needed));
                    let best = groups.iter().map(|group| group & &near).min_by_key(fit);
                    near = best.unwrap_or(near);
                }
            }
            let cores = self.cores.iter().map(|threads| (threads & &near, threads.len()));
            let rank = |(left, size): &(CpuSet, usize)| (left.len() < *size || *size > needed, left.len());
            let Some((core, _)) = cores.filter(|(left, _)| !left.is_empty()).min_by_key(rank) else {
                break;
            };
            chosen.extend(core.into_iter().take(needed));
        }
        chosen
    }
}

/// The reserved huge pages. The common sizes are always listed, even if zero.
pub fn huge_pages(directory: &Path) -> BTreeMap<String, u64> {
    let standard = ["hugepages-1Gi", "hugepages-2Mi"].map(|name| (name.to_owned(), 0));
    let mut found = BTreeMap::from(standard);
    for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let size = name
            .to_str()
            .and_then(|name| name.strip_prefix("hugepages-")?.strip_suffix("kB"));
        let count = std::fs::read_to_string(entry.path().join("nr_hugepages"));
        let count = count.ok().and_then(|text| text.trim().parse::<u64>().ok());
        if let Some((size, count)) = size.and_then(|size| size.parse::<u64>().ok()).zip(count) {
            let size = size.saturating_mul(1024);
            found.insert(
                format!("hugepages-{}", Quantity::bytes(size)),
                size.saturating_mul(count),
            );
        }
    }
    found
}
