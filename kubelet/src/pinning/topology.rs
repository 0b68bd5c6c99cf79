//! The node's CPUs by socket and core, and the choice of exclusive ones.

use crate::config::cpus::{self, CpuSet};
use std::collections::BTreeMap;
use std::io;
use std::path::Path;

/// The hardware threads of each core, by socket and core ID.
#[derive(Clone, Debug, Default)]
pub(super) struct CpuTopology(pub BTreeMap<(i64, i64), CpuSet>);

impl CpuTopology {
    /// `directory` is `/sys/devices/system/cpu`.
    pub(super) fn read(directory: &Path) -> io::Result<Self> {
        let online = cpus::parse(std::fs::read_to_string(directory.join("online"))?.trim());
        let mut topology = Self::default();
        for cpu in online.ok_or(io::ErrorKind::InvalidData)? {
            let number = |name: &str| -> io::Result<i64> {
                let text = std::fs::read_to_string(directory.join(format!("cpu{cpu}/topology/{name}")))?;
                text.trim().parse().map_err(io::Error::other)
            };
            let core = (number("physical_package_id")?, number("core_id")?);
            topology.0.entry(core).or_default().insert(cpu);
        }
        Ok(topology)
    }

    pub(super) fn all(&self) -> CpuSet {
        self.0.values().flatten().copied().collect()
    }

    /// Chooses `count` of the `free` CPUs, or all if there are fewer: on one socket if possible, whole cores first, and
    /// then threads of cores that are already split.
    pub(super) fn choose(&self, free: &CpuSet, count: usize) -> CpuSet {
        let mut chosen = CpuSet::new();
        while chosen.len() < count {
            let (needed, free) = (count - chosen.len(), free - &chosen);
            let mut sockets: BTreeMap<i64, usize> = BTreeMap::new();
            for ((socket, _), threads) in &self.0 {
                *sockets.entry(*socket).or_default() += (threads & &free).len();
            }
            // The fullest socket that fits, or else the emptiest.
            let fit = |(_, left): &(i64, usize)| (*left < needed, left.abs_diff(needed));
            let socket = sockets.into_iter().min_by_key(fit).map(|(socket, _)| socket);
            let cores = self.0.iter().filter(|((own, _), _)| Some(*own) == socket);
            let cores = cores.map(|(_, threads)| (threads & &free, threads.len()));
            let rank = |(left, size): &(CpuSet, usize)| (left.len() < *size || *size > needed, left.len());
            let Some((core, _)) = cores.filter(|(left, _)| !left.is_empty()).min_by_key(rank) else {
                break;
            };
            chosen.extend(core.into_iter().take(needed));
        }
        chosen
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Two sockets of two cores; CPU n and n + 4 share a core.
    pub(in crate::cpus) fn eight_cpus() -> CpuTopology {
        let core = |cpu: u16| ((i64::from(cpu / 2), i64::from(cpu % 2)), CpuSet::from([cpu, cpu + 4]));
        CpuTopology((0..4).map(core).collect())
    }

    #[test]
    fn cores_and_sockets_are_kept_whole() {
        for (free, count, expected) in [
            ("0-7", 2, "0,4"),
            ("1-7", 1, "4"),
            ("1-7", 2, "1,5"),
            ("1-7", 3, "1,4,5"),
            ("1-7", 4, "2,3,6,7"),
            ("1-7", 6, "1,2,3,5,6,7"),
            ("1,2", 3, "1,2"),
        ] {
            let chosen = eight_cpus().choose(&cpus::parse(free).unwrap(), count);
            assert_eq!(cpus::format(&chosen), expected, "{count} of {free}");
        }
    }
}
