//! The host's capacity, allocatable resources and system information, from /proc and the file systems.

use crate::config::{KubeletConfiguration, KubeletSettings};
use api::core::v1::NodeSystemInfo;
use api::quantity::Quantity;
use config_files::ConfigError;
use kubelet_base::file_system::FsSpace;
use kubelet_base::pinning::topology::huge_pages;
use kubelet_base::runtime::resources::ResourceList;
use kubelet_base::threshold::EvictionSignal;
use std::collections::BTreeMap;
use std::path::Path;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct MachineCapacity {
    pub cpus: u64,
    /// Bytes of memory.
    pub memory: u64,
    /// Bytes of swap.
    pub swap: u64,
    /// Size in bytes of the file system of the kubelet's root directory.
    pub storage: u64,
    /// Bytes of huge pages, by resource name.
    pub huge_pages: BTreeMap<String, u64>,
}

/// Has one directory per page size.
const HUGE_PAGES_DIR: &str = "/sys/kernel/mm/hugepages";

/// The number of online CPUs in /proc/stat, regardless of the kubelet's own affinity.
pub(crate) fn count_cpus(stat: &str) -> u64 {
    let numbered = |line: &&str| {
        let number = line.strip_prefix("cpu");
        number.is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_digit()))
    };
    stat.lines().filter(numbered).count() as u64
}

impl MachineCapacity {
    /// `root` is the kubelet's root directory.
    pub(crate) fn read(root: &Path) -> std::io::Result<Self> {
        let meminfo = std::fs::read_to_string("/proc/meminfo")?;
        let cpus = count_cpus(&std::fs::read_to_string("/proc/stat")?).max(1);
        Ok(Self {
            cpus,
            memory: meminfo_bytes(&meminfo, "MemTotal").unwrap_or(0),
            swap: meminfo_bytes(&meminfo, "SwapTotal").unwrap_or(0),
            storage: FsSpace::read(root)?.total,
            huge_pages: huge_pages(Path::new(HUGE_PAGES_DIR)),
        })
    }

    pub(crate) fn max_pods(&self, settings: &KubeletSettings) -> u32 {
        let file = &settings.file;
        match u32::try_from(file.pods_per_core.unsigned_abs().saturating_mul(self.cpus)) {
            Ok(0) | Err(_) => file.max_pods,
            Ok(limit) => file.max_pods.min(limit),
        }
    }

    /// Capacity as the node's status shows it.
    pub(crate) fn capacity(&self, max_pods: u32) -> ResourceList {
        let capacity = amounts([
            ("cpu", self.cpus.to_string()),
            ("memory", format!("{}Ki", self.memory / 1024)),
            ("ephemeral-storage", format!("{}Ki", self.storage / 1024)),
            ("pods", max_pods.to_string()),
        ]);
        capacity.into_iter().chain(self.huge_amounts()).collect()
    }

    fn huge_amounts(&self) -> impl Iterator<Item = (String, api::meta::Quantity)> {
        let shown = |bytes: u64| api::meta::Quantity(Quantity::bytes(bytes).to_string());
        let all = self.huge_pages.iter();
        all.map(move |(name, bytes)| (name.clone(), shown(*bytes)))
    }

    /// The combined limit of all pods, in millicores and bytes of memory.
    pub(crate) fn pods_limit(&self, settings: &KubeletSettings) -> (i64, u64) {
        let cpu = (self.cpus as i64) * 1000 - reserved_cpu(settings);
        (
            cpu.max(0),
            remaining(self.memory, reserved(&settings.file, "memory"), 0),
        )
    }

    /// Checks that the reservations fit the host's capacity.
    ///
    /// # Errors
    ///
    /// One line that names the key with the largest reservation.
    pub(crate) fn validate_reservations(&self, settings: &KubeletSettings) -> Result<(), ConfigError> {
        let file = &settings.file;
        let cpus = self.cpus.saturating_mul(1000);
        let cpu = u64::try_from(reserved_cpu(settings)).unwrap_or(0);
        if cpu > cpus {
            let key = match settings.reserved_cpus {
                0 => format!("{}.cpu", largest_reservation_key(file, "cpu")),
                _ => "reservedSystemCPUs".to_owned(),
            };
            let text = format!("{key}: reserves {cpu}m of {cpus}m CPU, expected no more than the node's capacity");
            return Err(ConfigError::Usage(text));
        }
        for (resource, signal, total) in [
            ("memory", EvictionSignal::Memory, self.memory),
            ("ephemeral-storage", EvictionSignal::NodeFs, self.storage),
        ] {
            let (reserved, floor) = (
                units(reserved(file, resource)),
                hard_eviction_threshold(settings, signal, total),
            );
            // Without any memory no pod can start.
            if reserved.saturating_add(floor) <= total && (reserved < total || resource != "memory") {
                continue;
            }
            let key = match floor > reserved {
                true => format!("evictionHard.{}", signal.as_str()),
                false => format!("{}.{resource}", largest_reservation_key(file, resource)),
            };
            let text = format!(
                "{key}: reservations and eviction thresholds add up to {}, expected less than the node's capacity of {}",
                Quantity::bytes(reserved.saturating_add(floor)),
                Quantity::bytes(total)
            );
            return Err(ConfigError::Usage(text));
        }
        Ok(())
    }

    /// Capacity minus reservations and hard eviction thresholds.
    pub(crate) fn allocatable(&self, settings: &KubeletSettings) -> ResourceList {
        let (cpu_milli, _) = self.pods_limit(settings);
        let cpu = match cpu_milli % 1000 {
            0 => (cpu_milli / 1000).to_string(),
            _ => format!("{cpu_milli}m"),
        };
        let file = &settings.file;
        let memory = remaining(
            self.memory,
            reserved(file, "memory"),
            hard_eviction_threshold(settings, EvictionSignal::Memory, self.memory),
        );
        // Huge pages are not available as ordinary memory.
        let memory = memory.saturating_sub(self.huge_pages.values().sum());
        let storage = reserved(file, "ephemeral-storage");
        let storage = remaining(
            self.storage,
            storage,
            hard_eviction_threshold(settings, EvictionSignal::NodeFs, self.storage),
        );
        let allocatable = amounts([
            ("cpu", cpu),
            ("memory", format!("{}Ki", memory / 1024)),
            ("ephemeral-storage", storage.to_string()),
            ("pods", self.max_pods(settings).to_string()),
        ]);
        allocatable.into_iter().chain(self.huge_amounts()).collect()
    }
}

fn hard_eviction_threshold(settings: &KubeletSettings, signal: EvictionSignal, total: u64) -> u64 {
    let total = i64::try_from(total).unwrap_or(i64::MAX);
    let thresholds = &settings.eviction.thresholds;
    let mut hard = thresholds.iter().filter(|threshold| threshold.is_hard());
    let floor = hard.find(|threshold| threshold.signal == signal);
    floor.map_or(0, |threshold| {
        u64::try_from(threshold.floor.resolve(total)).unwrap_or(0)
    })
}

/// The total reservation of a resource, in milli-units.
fn reserved(file: &KubeletConfiguration, resource: &str) -> i64 {
    reserved_milli(&file.system_reserved, resource).saturating_add(reserved_milli(&file.kube_reserved, resource))
}

fn reserved_milli(amounts: &BTreeMap<String, String>, resource: &str) -> i64 {
    let quantity = amounts.get(resource).and_then(|text| Quantity::parse(text).ok());
    quantity.map_or(0, |quantity| quantity.as_milli())
}

/// The key with the larger reservation of a resource.
fn largest_reservation_key(file: &KubeletConfiguration, resource: &str) -> &'static str {
    match reserved_milli(&file.kube_reserved, resource) > reserved_milli(&file.system_reserved, resource) {
        true => "kubeReserved",
        false => "systemReserved",
    }
}

fn units(milli: i64) -> u64 {
    u64::try_from(milli / 1000).unwrap_or(0)
}

fn reserved_cpu(settings: &KubeletSettings) -> i64 {
    match settings.reserved_cpus {
        0 => reserved(&settings.file, "cpu"),
        count => (count as i64) * 1000,
    }
}

fn remaining(total: u64, reserved_milli: i64, floor: u64) -> u64 {
    total.saturating_sub(units(reserved_milli)).saturating_sub(floor)
}

fn amounts<const N: usize>(list: [(&str, String); N]) -> ResourceList {
    list.into_iter()
        .map(|(name, text)| (name.to_owned(), api::meta::Quantity(text)))
        .collect()
}

/// One value of /proc/meminfo, in bytes.
pub(crate) fn meminfo_bytes(text: &str, key: &str) -> Option<u64> {
    let line = text.lines().find(|line| line.split(':').next() == Some(key))?;
    line.split_whitespace()
        .nth(1)?
        .parse::<u64>()
        .ok()
        .map(|kib| kib * 1024)
}

/// Names and versions for `status.nodeInfo`.
pub(crate) fn system_info(runtime_name: &str, runtime_version: &str) -> NodeSystemInfo {
    let read = |path: &str| {
        std::fs::read_to_string(path)
            .map(|text| text.trim().to_owned())
            .unwrap_or_default()
    };
    let uname = nix::sys::utsname::uname().ok();
    let release = uname
        .as_ref()
        .map(|name| name.release().to_string_lossy().into_owned())
        .unwrap_or_default();
    let first = |paths: [&str; 3]| {
        paths
            .into_iter()
            .map(read)
            .find(|text| !text.is_empty())
            .unwrap_or_default()
    };
    let machine_id = first([
        "/etc/machine-id",
        "/var/lib/dbus/machine-id",
        "/proc/sys/kernel/random/boot_id",
    ]);
    NodeSystemInfo {
        architecture: architecture().into(),
        boot_id: read("/proc/sys/kernel/random/boot_id"),
        container_runtime_version: format!("{runtime_name}://{runtime_version}"),
        kernel_version: release,
        kube_proxy_version: String::new(),
        kubelet_version: version(),
        system_uuid: first([
            "/sys/class/dmi/id/product_uuid",
            "/etc/machine-id",
            "/proc/sys/kernel/random/boot_id",
        ]),
        machine_id,
        operating_system: "linux".into(),
        os_image: os_image(&read("/etc/os-release")),
        running_in_user_namespace: api::features::Feature::KubeletInUserNamespace
            .enabled()
            .then(|| is_user_namespace(&read("/proc/self/uid_map"))),
        ..Default::default()
    }
}

/// The initial namespace maps every ID to itself. A kernel without user namespaces has no map.
fn is_user_namespace(uid_map: &str) -> bool {
    !uid_map.is_empty() && uid_map.split_whitespace().ne(["0", "0", "4294967295"])
}

/// Go's name of this machine's architecture.
pub(crate) fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// The Kubernetes API level plus Keelson's own version.
pub(crate) fn version() -> String {
    api::features::GIT_VERSION.into()
}

fn os_image(os_release: &str) -> String {
    let line = os_release.lines().find_map(|line| line.strip_prefix("PRETTY_NAME="));
    line.map_or_else(|| "Unknown".to_owned(), |text| text.trim_matches('"').to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MACHINE: MachineCapacity = MachineCapacity {
        cpus: 4,
        memory: 8 << 30,
        swap: 0,
        storage: 1000,
        huge_pages: BTreeMap::new(),
    };

    fn settings(more: &[&str]) -> anyhow::Result<KubeletSettings> {
        let directory = tempfile::tempdir()?;
        let path = directory.path().join("config.yaml");
        let text = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\nauthentication: {x509: {clientCAFile: a}}\n";
        std::fs::write(&path, text)?;
        let config = format!("--config={}", path.display());
        let all = [
            "kubelet",
            "--kubeconfig=k",
            "--hostname-override=n",
            "--node-ip=192.0.2.1",
            &config,
        ];
        Ok(KubeletSettings::load(&clap::Parser::try_parse_from(
            all.iter().chain(more),
        )?)?)
    }

    #[test]
    fn reservations_cannot_exceed_capacity() -> anyhow::Result<()> {
        for (flag, expected) in [
            ("--system-reserved=memory=7Gi,cpu=4", ""),
            (
                "--system-reserved=memory=8Gi",
                "systemReserved.memory: reservations and eviction thresholds add up to 8292Mi, expected less than the node's capacity of 8Gi",
            ),
            ("--kube-reserved=memory=9Gi", "kubeReserved.memory: "),
            ("--kube-reserved=memory=9999999Ei", "kubeReserved.memory: "),
            (
                "--eviction-hard=memory.available<9Gi",
                "evictionHard.memory.available: ",
            ),
            (
                "--kube-reserved=ephemeral-storage=901",
                "kubeReserved.ephemeral-storage: ",
            ),
            (
                "--system-reserved=cpu=4500m",
                "systemReserved.cpu: reserves 4500m of 4000m CPU",
            ),
            ("--reserved-cpus=0-7", "reservedSystemCPUs: reserves 8000m of 4000m CPU"),
        ] {
            let refusal = MACHINE.validate_reservations(&settings(&[flag])?).err();
            let refusal = refusal.map(|error| error.to_string()).unwrap_or_default();
            assert!(
                refusal.starts_with(expected) && refusal.is_empty() == expected.is_empty(),
                "{flag}: {refusal}"
            );
        }
        Ok(())
    }

    #[test]
    fn allocatable_is_capacity_minus_reservations() -> anyhow::Result<()> {
        let machine = MACHINE;
        let kept = settings(&["--system-reserved=cpu=500m,memory=1Gi"])?;
        let allocatable = machine.allocatable(&kept);
        assert_eq!(machine.pods_limit(&kept), (3500, 7 << 30));
        assert_eq!(
            machine
                .pods_limit(&settings(&["--system-reserved=cpu=500m", "--reserved-cpus=0,1"])?)
                .0,
            2000
        );
        let text = |name: &str| {
            allocatable
                .get(name)
                .map(|quantity| quantity.0.clone())
                .unwrap_or_default()
        };
        assert_eq!(text("cpu"), "3500m");
        assert_eq!(text("memory"), format!("{}Ki", (7 << 20) - 100 * 1024));
        assert_eq!(text("ephemeral-storage"), "900");
        assert_eq!(machine.capacity(110).get("cpu").map(|q| q.0.as_str()), Some("4"));
        Ok(())
    }

    #[test]
    fn huge_pages_reduce_allocatable_memory() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        for (size, count) in [("2048", "512\n"), ("1048576", "0\n"), ("64", "16\n")] {
            let size = directory.path().join(format!("hugepages-{size}kB"));
            std::fs::create_dir(&size)?;
            std::fs::write(size.join("nr_hugepages"), count)?;
        }
        let machine = MachineCapacity {
            huge_pages: huge_pages(directory.path()),
            ..MACHINE
        };
        let (capacity, allocatable) = (machine.capacity(110), machine.allocatable(&settings(&[])?));
        for (name, expected) in [
            ("hugepages-2Mi", "1Gi"),
            ("hugepages-1Gi", "0"),
            ("hugepages-64Ki", "1Mi"),
        ] {
            for amounts in [&capacity, &allocatable] {
                assert_eq!(
                    amounts.get(name).map(|amount| amount.0.as_str()),
                    Some(expected),
                    "{name}"
                );
            }
        }
        let memory = |machine: &MachineCapacity| -> anyhow::Result<i64> {
            let amounts = machine.allocatable(&settings(&[])?);
            Ok(kubelet_base::runtime::resources::units(Some(&amounts), "memory").unwrap_or(0))
        };
        assert_eq!(memory(&MACHINE)? - memory(&machine)?, (1 << 30) + (1 << 20));
        Ok(())
    }

    #[test]
    fn host_values_are_parsed() {
        assert_eq!(
            meminfo_bytes("MemTotal:  100 kB\nMemFree: 7 kB\n", "MemFree"),
            Some(7168)
        );
        assert_eq!(
            os_image("ID=x\nPRETTY_NAME=\"Debian GNU/Linux 12\"\n"),
            "Debian GNU/Linux 12"
        );
        assert!(FsSpace::read(Path::new("/")).is_ok_and(|disk| disk.total > 0));
    }

    #[test]
    fn user_namespace_is_recognized_by_its_uid_map() {
        let maps = ["", "0    0 4294967295", "0 1000 1\n1 100000 65536"];
        assert_eq!(maps.map(is_user_namespace), [false, false, true]);
    }
}
