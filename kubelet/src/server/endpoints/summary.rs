//! `/stats/summary`: the Summary API, stats/v1alpha1.

use crate::stats::cgroup::{CgroupPsi, CgroupUsage, PsiLine, ResourcePsi};
use crate::stats::network::{self, InterfaceCounters};
use crate::stats::{
    CgroupStats, ContainerStatsSnapshot, PodStatsSnapshot, StatsDetail, StatsSnapshot, SystemContainerStats,
};
use kubelet_base::dir_usage::DiskUsage;
use kubelet_base::file_system::FsSpace as Space;
use serde_json::{Map, Value, json};

/// `root` is the file system of the kubelet's root directory.
pub(crate) fn render(stats: &StatsSnapshot, node: &str, root: Space, detail: StatsDetail) -> Value {
    let page = SummaryBuilder {
        at: stats.at.to_string(),
        has_all_stats: detail == StatsDetail::All,
        root,
        images: stats.images.map_or(root, |images| images.space),
    };
    let pods: Vec<Value> = stats.pods.iter().map(|pod| page.pod(pod)).collect();
    json!({"node": page.node(stats, node), "pods": pods})
}

struct SummaryBuilder {
    at: String,
    has_all_stats: bool,
    root: Space,
    images: Space,
}

/// Builds an object, omitting null fields.
fn object<const N: usize>(fields: [(&str, Value); N]) -> Value {
    let present = fields.into_iter().filter(|(_, value)| !value.is_null());
    Value::Object(present.map(|(key, value)| (key.to_owned(), value)).collect())
}

impl SummaryBuilder {
    fn cpu(&self, usage: &CgroupUsage, rate: Option<u64>) -> Value {
        usage.cpu.map_or(Value::Null, |cpu| {
            object([
                ("time", json!(self.at)),
                ("usageNanoCores", json!(rate)),
                ("usageCoreNanoSeconds", json!(cpu.total)),
                ("psi", self.psi(usage, |pressure| pressure.cpu)),
            ])
        })
    }

    fn memory(&self, usage: &CgroupUsage, available: Option<u64>) -> Value {
        usage.memory.map_or(Value::Null, |memory| {
            let left = usage
                .limits
                .memory
                .map(|limit| limit.saturating_sub(memory.working_set));
            object([
                ("time", json!(self.at)),
                ("availableBytes", json!(available.or(left))),
                ("usageBytes", json!(memory.usage)),
                ("workingSetBytes", json!(memory.working_set)),
                ("rssBytes", json!(memory.rss)),
                ("pageFaults", json!(memory.faults)),
                ("majorPageFaults", json!(memory.major_faults)),
                ("psi", self.psi(usage, |pressure| pressure.memory)),
            ])
        })
    }

    fn swap(&self, usage: &CgroupUsage, available: Option<u64>) -> Value {
        usage.memory.map_or(Value::Null, |memory| {
            let left = usage.limits.swap.map(|limit| limit.saturating_sub(memory.swap));
            object([
                ("time", json!(self.at)),
                ("swapAvailableBytes", json!(available.or(left))),
                ("swapUsageBytes", json!(memory.swap)),
            ])
        })
    }

    fn psi(&self, usage: &CgroupUsage, of: impl Fn(CgroupPsi) -> ResourcePsi) -> Value {
        let stall = |stall: PsiLine| {
            let [ten, minute, five] = stall.averages;
            json!({"total": stall.total, "avg10": ten, "avg60": minute, "avg300": five})
        };
        usage.pressure.map(of).map_or(
            Value::Null,
            |stalls| json!({"full": stall(stalls.full), "some": stall(stalls.some)}),
        )
    }

    fn io(&self, usage: &CgroupUsage) -> Value {
        match self.psi(usage, |pressure| pressure.io) {
            Value::Null => Value::Null,
            psi => json!({"time": self.at, "psi": psi}),
        }
    }

    fn fs_stats(&self, space: Space, taken: DiskUsage) -> Map<String, Value> {
        let fields = json!({"time": self.at, "availableBytes": space.available, "capacityBytes": space.total, "usedBytes": taken.bytes,
            "inodesFree": space.inodes_free, "inodes": space.inodes, "inodesUsed": taken.inodes});
        match fields {
            Value::Object(fields) => fields,
            _ => Map::new(),
        }
    }

    fn network(&self, interfaces: &[InterfaceCounters]) -> Value {
        let traffic = |interface: &InterfaceCounters| {
            json!({"name": interface.name, "rxBytes": interface.received.bytes, "rxErrors": interface.received.errors,
                "txBytes": interface.sent.bytes, "txErrors": interface.sent.errors})
        };
        let Some(main) = network::main(interfaces) else {
            return Value::Null;
        };
        let mut shown = traffic(main);
        shown["time"] = json!(self.at);
        shown["interfaces"] = interfaces.iter().map(traffic).collect();
        shown
    }

    fn service(&self, service: &SystemContainerStats) -> Value {
        let CgroupStats { usage, rate, .. } = &service.group;
        object([
            ("name", json!(service.name)),
            ("startTime", json!(service.started.to_string())),
            ("cpu", self.cpu(usage, *rate)),
            ("memory", self.memory(usage, None)),
            ("swap", self.swap(usage, None)),
        ])
    }

    fn node(&self, stats: &StatsSnapshot, name: &str) -> Value {
        let machine = &stats.machine;
        let used = |space: Space| DiskUsage {
            bytes: space.total.saturating_sub(space.free),
            inodes: space.inodes.saturating_sub(space.inodes_free),
        };
        let whole = |value: Value| if self.has_all_stats { value } else { Value::Null };
        let runtime = stats.images.map_or(Value::Null, |store| {
            json!({"imageFs": self.fs_stats(store.space, store.images), "containerFs": self.fs_stats(store.space, store.layers)})
        });
        object([
            ("nodeName", json!(name)),
            (
                "systemContainers",
                stats.system.iter().map(|service| self.service(service)).collect(),
            ),
            ("startTime", json!(machine.booted.to_string())),
            ("cpu", self.cpu(&machine.usage, stats.machine_rate)),
            ("memory", self.memory(&machine.usage, Some(machine.available_memory()))),
            ("io", whole(self.io(&machine.usage))),
            ("network", whole(self.network(&machine.interfaces))),
            ("fs", whole(json!(self.fs_stats(self.root, used(self.root))))),
            ("runtime", runtime),
            (
                "rlimit",
                whole(json!({"time": self.at, "maxpid": machine.tasks.0, "curproc": machine.tasks.1})),
            ),
            ("swap", self.swap(&machine.usage, Some(machine.swap.1))),
        ])
    }

    fn pod(&self, pod: &PodStatsSnapshot) -> Value {
        let CgroupStats { usage, rate, .. } = &pod.group;
        let mut shown = object([
            (
                "podRef",
                json!({"name": pod.name, "namespace": pod.namespace, "uid": pod.uid}),
            ),
            ("startTime", json!(pod.started.to_string())),
            (
                "containers",
                pod.containers
                    .iter()
                    .map(|container| self.container(pod, container))
                    .collect(),
            ),
            ("cpu", self.cpu(usage, *rate)),
            ("memory", self.memory(usage, None)),
            ("swap", self.swap(usage, None)),
        ]);
        if !self.has_all_stats {
            return shown;
        }
        let layers: DiskUsage = pod.containers.iter().filter_map(|container| container.layer).sum();
        let mut more = vec![
            ("io", self.io(usage)),
            ("network", self.network(&pod.interfaces)),
            (
                "process_stats",
                usage.tasks.map_or(Value::Null, |tasks| json!({"process_count": tasks})),
            ),
        ];
        if let Some(on_disk) = &pod.on_disk {
            let volumes = on_disk.volumes.iter().map(|volume| {
                let mut shown = self.fs_stats(volume.space, volume.taken);
                shown.insert("time".into(), json!(on_disk.at.to_string()));
                shown.insert("name".into(), json!(volume.name));
                if let Some(claim) = &volume.claim {
                    shown.insert("pvcRef".into(), json!({"name": claim, "namespace": pod.namespace}));
                }
                Value::Object(shown)
            });
            more.push(("volume", volumes.collect()));
            more.push((
                "ephemeral-storage",
                json!(self.fs_stats(self.root, on_disk.ephemeral() + layers)),
            ));
        }
        for (key, value) in more.into_iter().filter(|(_, value)| !value.is_null()) {
            shown[key] = value;
        }
        shown
    }

    fn container(&self, pod: &PodStatsSnapshot, container: &ContainerStatsSnapshot) -> Value {
        let CgroupStats { usage, rate, .. } = &container.group;
        let whole = |value: Option<Value>| value.filter(|_| self.has_all_stats).unwrap_or_default();
        let logs = pod
            .on_disk
            .as_ref()
            .and_then(|on_disk| on_disk.logs.get(&container.name));
        object([
            ("name", json!(container.name)),
            ("startTime", json!(container.started.to_string())),
            ("cpu", self.cpu(usage, *rate)),
            ("memory", self.memory(usage, None)),
            ("io", whole(Some(self.io(usage)))),
            (
                "rootfs",
                whole(container.layer.map(|layer| json!(self.fs_stats(self.images, layer)))),
            ),
            ("logs", whole(logs.map(|taken| json!(self.fs_stats(self.root, *taken))))),
            ("swap", self.swap(usage, None)),
        ])
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures;
    use super::*;
    use api::At;

    #[test]
    fn summary_has_upstream_fields() {
        let root = Space {
            total: 1000,
            free: 400,
            available: 300,
            inodes: 10,
            inodes_free: 6,
        };
        let whole = render(&fixtures::sample_stats(), "node-1", root, StatsDetail::All);
        for (pointer, expected) in [
            ("/node/nodeName", json!("node-1")),
            ("/node/memory/availableBytes", json!(450)),
            ("/node/fs/usedBytes", json!(600)),
            ("/node/rlimit/maxpid", json!(100)),
            ("/node/systemContainers/0/name", json!("pods")),
            ("/pods/0/podRef/uid", json!("u")),
            ("/pods/0/startTime", json!("1970-01-01T00:00:02Z")),
            ("/pods/0/cpu/usageNanoCores", json!(250_000_000)),
            ("/pods/0/network/rxBytes", json!(7)),
            ("/pods/0/network/interfaces/0/name", json!("eth0")),
            ("/pods/0/process_stats/process_count", json!(4)),
            ("/pods/0/volume/1/pvcRef/name", json!("claim")),
            ("/pods/0/ephemeral-storage/usedBytes", json!(60 + 5 + 4096)),
            ("/pods/0/containers/0/memory/availableBytes", json!(600)),
            ("/pods/0/containers/0/rootfs/usedBytes", json!(4096)),
            ("/pods/0/containers/0/logs/inodesUsed", json!(1)),
        ] {
            assert_eq!(whole.at(pointer), Some(&expected), "{pointer}: {whole:#}");
        }
        let short = render(&fixtures::sample_stats(), "node-1", root, StatsDetail::CpuAndMemory);
        assert_eq!(
            short.at("/pods/0/containers/0/cpu/usageCoreNanoSeconds"),
            Some(&json!(500_000_000))
        );
        for pointer in [
            "/node/fs",
            "/node/rlimit",
            "/pods/0/volume",
            "/pods/0/network",
            "/pods/0/containers/0/rootfs",
        ] {
            assert_eq!(short.at(pointer), None, "{pointer}");
        }
    }
}
