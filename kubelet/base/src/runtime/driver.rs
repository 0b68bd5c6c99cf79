//! Selects the cgroup driver. The kubelet and the runtime must agree, or pods fail to start or run without limits, so
//! the runtime's choice wins.

use api::At;
use proto::cri;
use serde::{Deserialize, Serialize};
use serde_json::Value;

#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum CgroupDriver {
    /// The kubelet writes to the cgroup file system directly.
    #[default]
    Cgroupfs,
    /// systemd manages cgroups for the kubelet and the container runtime.
    Systemd,
}

pub(super) fn from_runtime_config(linux: &cri::LinuxRuntimeConfiguration) -> CgroupDriver {
    match linux.cgroup_driver() {
        cri::CgroupDriver::Systemd => CgroupDriver::Systemd,
        cri::CgroupDriver::Cgroupfs => CgroupDriver::Cgroupfs,
    }
}

/// Reads runc's driver from the configuration in containerd's verbose status, if runc is the default runtime.
pub(super) fn from_containerd_config(settings: &str) -> Option<CgroupDriver> {
    let settings: Value = serde_json::from_str(settings).ok()?;
    let containerd = settings.get("containerd")?;
    let name = containerd.get("defaultRuntimeName")?.as_str()?;
    let runtime = containerd.get("runtimes")?.get(name)?;
    let is_runc = runtime.get("runtimeType")?.as_str()?.contains(".runc.");
    let by_systemd = runtime.at("/options/SystemdCgroup").and_then(Value::as_bool);
    is_runc.then_some(match by_systemd {
        Some(true) => CgroupDriver::Systemd,
        _ => CgroupDriver::Cgroupfs,
    })
}

/// The effective driver, with a warning to log if the configuration and the runtime disagree.
pub fn resolve(ours: CgroupDriver, runtime: Option<CgroupDriver>) -> (CgroupDriver, Option<&'static str>) {
    use CgroupDriver::{Cgroupfs, Systemd};
    let disagreement = match (ours, runtime) {
        (Systemd, Some(Cgroupfs)) => Some(
            "cgroupDriver is systemd, but the container runtime uses cgroupfs, which takes precedence: set SystemdCgroup = true for runc in containerd's configuration, or cgroupDriver: cgroupfs",
        ),
        (Cgroupfs, Some(Systemd)) => Some(
            "cgroupDriver is cgroupfs, but the container runtime uses systemd, which takes precedence: set cgroupDriver: systemd, or SystemdCgroup = false for runc in containerd's configuration",
        ),
        _ => None,
    };
    (runtime.unwrap_or(ours), disagreement)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn driver_is_read_from_containerd_config() {
        let settings = |kind: &str, options: &str| {
            from_containerd_config(&format!(
                r#"{{"containerd": {{"defaultRuntimeName": "r", "runtimes": {{"r": {{"runtimeType": "{kind}", "options": {options}}}}}}}}}"#
            ))
        };
        let runc = "io.containerd.runc.v2";
        assert_eq!(
            settings(runc, r#"{"SystemdCgroup": true}"#),
            Some(CgroupDriver::Systemd)
        );
        assert_eq!(settings(runc, "{}"), Some(CgroupDriver::Cgroupfs));
        assert_eq!(settings(runc, "null"), Some(CgroupDriver::Cgroupfs));
        assert_eq!(settings("io.containerd.kata.v2", "{}"), None);
        assert_eq!(from_containerd_config("{}"), None);
    }

    #[test]
    fn runtime_driver_takes_precedence() {
        use CgroupDriver::{Cgroupfs, Systemd};
        for (ours, runtime, driver, disagrees) in [
            (Systemd, None, Systemd, false),
            (Systemd, Some(Systemd), Systemd, false),
            (Systemd, Some(Cgroupfs), Cgroupfs, true),
            (Cgroupfs, Some(Systemd), Systemd, true),
        ] {
            let (agreed, disagreement) = resolve(ours, runtime);
            assert_eq!(
                (agreed, disagreement.is_some()),
                (driver, disagrees),
                "{ours:?} {runtime:?}"
            );
        }
    }
}
