//! systemd slices for the `systemd` cgroup driver: their names, and the units that hold their limits. systemd can
//! rewrite a unit's cgroup at any time, so limits must be set on the unit.

use super::cgroups::{CgroupResources, CgroupVersion, shares_to_weight};
use super::resources::cpu_period;
use crate::dbus::message::{DbusArgument, DbusMessage, UnitProperty, UnitPropertyValue};
use crate::dbus::{DbusConnection, SYSTEM_BUS_SOCKET, is_error_reply};
use std::io::{Error, Result};
use std::path::{Path, PathBuf};

const SYSTEMD: &str = "org.freedesktop.systemd1";
const MANAGER: &str = "org.freedesktop.systemd1.Manager";
const PATH: &str = "/org/freedesktop/systemd1";
const UNIT_EXISTS_ERROR: &str = "org.freedesktop.systemd1.UnitExists";
const NO_SUCH_UNIT_ERROR: &str = "org.freedesktop.systemd1.NoSuchUnit";
/// systemd's quota granularity is 1% of a CPU, given here in microseconds per second.
const QUOTA_STEP: u64 = 10_000;

/// Converts a cgroupfs path to systemd's, in which each slice's name includes its ancestors', joined by hyphens.
pub(super) fn slice_path(cgroup: &Path) -> PathBuf {
    let mut path = PathBuf::from("/");
    let mut names = Vec::new();
    for part in cgroup.components().skip(1) {
        let part = part.as_os_str().to_string_lossy();
        // An operator may give a slice as the root.
        let name = match part.strip_suffix(".slice") {
            Some(slice) => slice.rsplit('-').next().unwrap_or_default().to_owned(),
            None => part.replace('-', "_"),
        };
        names.push(name);
        path.push(format!("{}.slice", names.join("-")));
    }
    path
}

/// The prefix and suffix of pod slices inside `slice`.
pub(super) fn pod_slice_affixes(slice: &Path) -> (String, &'static str) {
    let stem = slice.file_stem().unwrap_or_default().to_string_lossy();
    (format!("{stem}-pod"), ".slice")
}

/// The limits as properties of a unit.
fn properties(limits: &CgroupResources, version: CgroupVersion) -> Vec<UnitProperty> {
    let amount = |value: i64| UnitPropertyValue::U64(u64::try_from(value).unwrap_or(u64::MAX));
    let mut properties = Vec::new();
    match (version, limits.cpu_shares) {
        (CgroupVersion::V1, Some(shares)) => properties.push(("CPUShares", amount(shares))),
        (CgroupVersion::V2, Some(shares)) => properties.push(("CPUWeight", amount(shares_to_weight(shares)))),
        (_, None) => {}
    }
    if let Some(quota) = limits.cpu_quota {
        let of_second = |quota: u64| (quota * 1_000_000 / cpu_period().unsigned_abs()).next_multiple_of(QUOTA_STEP);
        let quota = u64::try_from(quota).map_or(u64::MAX, of_second);
        properties.push(("CPUQuotaPerSecUSec", UnitPropertyValue::U64(quota)));
    }
    properties.extend(limits.memory.map(|memory| ("MemoryMax", amount(memory))));
    if let Some(protection) = limits.protection {
        properties.extend([
            ("MemoryMin", amount(protection.min)),
            ("MemoryLow", amount(protection.low)),
        ]);
    }
    properties.extend(limits.pids.map(|pids| ("TasksMax", amount(pids))));
    properties
}

/// A new slice's other properties: accounting is on, and it has no default dependencies, so that it is not stopped
/// early at shutdown.
fn new_slice_properties(name: &str) -> Vec<UnitProperty> {
    let counted = ["CPUAccounting", "MemoryAccounting", "TasksAccounting", "IOAccounting"];
    let parent = match name.trim_end_matches(".slice").rsplit_once('-') {
        Some((parent, _)) => format!("{parent}.slice"),
        None => "-.slice".to_owned(),
    };
    let mut properties = vec![
        ("Description", UnitPropertyValue::Text("Pods of the kubelet".into())),
        ("Wants", UnitPropertyValue::Texts(vec![parent])),
        ("DefaultDependencies", UnitPropertyValue::Bool(false)),
    ];
    properties.extend(counted.map(|name| (name, UnitPropertyValue::Bool(true))));
    properties
}

fn name(slice: &Path) -> String {
    slice.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Creates a slice with these limits, or updates an existing one.
pub(super) fn apply(slice: &Path, limits: &CgroupResources, version: CgroupVersion) -> Result<()> {
    let name = name(slice);
    let mut systemd = SystemdClient::connect()?;
    let limits = properties(limits, version);
    let mut all = new_slice_properties(&name);
    all.extend(limits.iter().cloned());
    let start = [
        DbusArgument::Text(&name),
        DbusArgument::Text("replace"),
        DbusArgument::Properties(&all),
        DbusArgument::NoUnits,
    ];
    match systemd.run_job("StartTransientUnit", &start) {
        Err(error) if is_error_reply(&error, UNIT_EXISTS_ERROR) => {}
        other => return other,
    }
    // A slice with an operator's unit file exists, but may not be started.
    systemd.run_job("StartUnit", &start[..2])?;
    if limits.is_empty() {
        return Ok(());
    }
    let set = [
        DbusArgument::Text(&name),
        DbusArgument::Bool(true),
        DbusArgument::Properties(&limits),
    ];
    systemd.call("SetUnitProperties", &set).map(drop)
}

/// Stops a slice, which kills its processes.
pub(super) fn remove(slice: &Path) -> Result<()> {
    let name = name(slice);
    let stop = [DbusArgument::Text(&name), DbusArgument::Text("replace")];
    match SystemdClient::connect()?.run_job("StopUnit", &stop) {
        Err(error) if is_error_reply(&error, NO_SUCH_UNIT_ERROR) => Ok(()),
        other => other,
    }
}

struct SystemdClient(DbusConnection);

impl SystemdClient {
    fn connect() -> Result<Self> {
        let mut bus = DbusConnection::connect(Path::new(SYSTEM_BUS_SOCKET))?;
        bus.add_match(&format!(
            "type='signal',interface='{MANAGER}',member='JobRemoved',path='{PATH}'"
        ))?;
        Ok(Self(bus))
    }

    fn call(&mut self, method: &str, arguments: &[DbusArgument<'_>]) -> Result<DbusMessage> {
        let call = DbusMessage::call([SYSTEMD, PATH, MANAGER, method], arguments);
        Ok(self.0.call(call)?.0)
    }

    /// Calls a method that creates a job, and waits for the job to finish.
    fn run_job(&mut self, method: &str, arguments: &[DbusArgument<'_>]) -> Result<()> {
        let reply = self.call(method, arguments)?.body_strings().unwrap_or_default();
        let [job] = reply.as_slice() else {
            return Err(Error::other(format!("{method}: systemd returned no job")));
        };
        loop {
            let removed = self.0.signal_with_timeout()?.body_strings().unwrap_or_default();
            let [ended, _, result] = removed.as_slice() else {
                continue;
            };
            if ended == job {
                let done = result == "done";
                return done
                    .then_some(())
                    .ok_or_else(|| Error::other(format!("{method}: {result}")));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slice_names_follow_systemd_nesting() {
        for (cgroup, slice) in [
            ("/", "/"),
            ("/kubepods", "/kubepods.slice"),
            (
                "/kubepods/burstable/pod12-3a",
                "/kubepods.slice/kubepods-burstable.slice/kubepods-burstable-pod12_3a.slice",
            ),
            (
                "/own.slice/own-pods.slice/kubepods",
                "/own.slice/own-pods.slice/own-pods-kubepods.slice",
            ),
        ] {
            assert_eq!(slice_path(Path::new(cgroup)), Path::new(slice));
        }
        assert_eq!(
            pod_slice_affixes(Path::new("/kubepods.slice")),
            ("kubepods-pod".to_owned(), ".slice")
        );
    }

    #[test]
    fn limits_are_converted_to_systemd_properties() {
        let limits = CgroupResources {
            cpu_shares: Some(1024),
            cpu_quota: Some(12_345),
            memory: Some(64 << 20),
            pids: Some(100),
            protection: Some(crate::runtime::memory_qos::MemoryProtection { min: 1, low: 2 }),
        };
        let expected = vec![
            ("CPUWeight", UnitPropertyValue::U64(39)),
            ("CPUQuotaPerSecUSec", UnitPropertyValue::U64(130_000)),
            ("MemoryMax", UnitPropertyValue::U64(64 << 20)),
            ("MemoryMin", UnitPropertyValue::U64(1)),
            ("MemoryLow", UnitPropertyValue::U64(2)),
            ("TasksMax", UnitPropertyValue::U64(100)),
        ];
        assert_eq!(properties(&limits, CgroupVersion::V2), expected);
        assert_eq!(
            properties(&limits, CgroupVersion::V1).first(),
            Some(&("CPUShares", UnitPropertyValue::U64(1024)))
        );
        let none = CgroupResources {
            cpu_quota: Some(-1),
            ..Default::default()
        };
        let unlimited = vec![("CPUQuotaPerSecUSec", UnitPropertyValue::U64(u64::MAX))];
        assert_eq!(properties(&none, CgroupVersion::V2), unlimited);
    }
}
