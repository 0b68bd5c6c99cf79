//! Selects the cgroup driver. The kubelet and the runtime must agree, or pods fail to start or run without limits, so
//! the runtime's choice wins.

use std::collections::HashMap;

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

#[derive(Deserialize)]
struct CriConfig {
    containerd: ContainerdConfig,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ContainerdConfig {
    default_runtime_name: String,
    /// Only the default runtime is decoded, because the others may have options of any shape.
    runtimes: HashMap<String, Value>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RuntimeConfig {
    runtime_type: String,
    options: Option<RuncOptions>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RuncOptions {
    systemd_cgroup: Option<bool>,
}

/// Reads runc's driver from the configuration in containerd's verbose status, if runc is the default runtime.
pub(super) fn from_containerd_config(settings: &str) -> Option<CgroupDriver> {
    let CriConfig { containerd } = serde_json::from_str(settings).ok()?;
    let runtime = containerd.runtimes.get(&containerd.default_runtime_name)?;
    let runtime = RuntimeConfig::deserialize(runtime).ok()?;
    let is_runc = runtime.runtime_type.contains(".runc.");
    let by_systemd = runtime.options.and_then(|options| options.systemd_cgroup);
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
