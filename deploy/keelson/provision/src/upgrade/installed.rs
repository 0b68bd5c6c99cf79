//! The components installed on this node, according to systemd and the package manager.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use keelson_api::component::{COMPONENTS, UpgradeComponent};
use keelson_core::release::package::PackageFormat;
use keelson_host::node::gateway;
use keelson_host::system::unit_properties;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InstalledComponent {
    /// The binary that the unit starts.
    pub program: PathBuf,
    /// The format of the package that owns it.
    pub package: Option<PackageFormat>,
    /// Whether its unit is enabled. An upgrade does not start a daemon that was never set up.
    pub is_enabled: bool,
}

/// Detects the installed components.
///
/// # Errors
///
/// If this host is not a cluster node.
pub fn read() -> Result<BTreeMap<UpgradeComponent, InstalledComponent>> {
    let mut found = BTreeMap::new();
    for component in COMPONENTS.into_iter().filter(|component| component.is_daemon()) {
        let state = UnitStatus::read(component)?;
        if let Some(program) = state.program.filter(|program| program.is_file()) {
            // Without a certificate the gateway cannot start, whatever its version.
            let can_run = component != UpgradeComponent::KeelsonGateway || gateway::has_credentials();
            found.insert(
                component,
                describe_component(component, program, state.is_enabled && can_run),
            );
        }
    }
    ensure!(
        found.values().any(|installed| installed.is_enabled),
        "no Keelson daemon is enabled on this host; run this command on a node, or upgrade the whole cluster with `keelson apply`"
    );
    let beside = found
        .get(&UpgradeComponent::Kubelet)
        .map(|kubelet| kubelet.program.with_file_name("keelson"));
    if let Some(program) = beside.filter(|program| program.is_file()) {
        found.insert(
            UpgradeComponent::Keelson,
            describe_component(UpgradeComponent::Keelson, program, false),
        );
    }
    Ok(found)
}

fn describe_component(component: UpgradeComponent, program: PathBuf, is_enabled: bool) -> InstalledComponent {
    let package = PackageFormat::ALL
        .into_iter()
        .find(|format| format.owns(&component.package(), &program));
    InstalledComponent {
        program,
        package,
        is_enabled,
    }
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct UnitStatus {
    /// The binary that it starts.
    pub program: Option<PathBuf>,
    pub is_enabled: bool,
    /// Whether it has signalled readiness.
    pub is_active: bool,
    /// The main process.
    pub pid: Option<u32>,
    /// How often systemd has restarted it automatically.
    pub restarts: u32,
}

impl UnitStatus {
    pub fn read(component: UpgradeComponent) -> Result<Self> {
        Self::of_unit(component.name())
    }

    pub fn of_unit(unit: &str) -> Result<Self> {
        let names = ["ExecStart", "UnitFileState", "ActiveState", "MainPID", "NRestarts"];
        let values = unit_properties::read(unit, names)?;
        Ok(Self::parse(values.each_ref().map(String::as_str)))
    }

    fn parse([command, file_state, active_state, pid, restarts]: [&str; 5]) -> Self {
        let program = command
            .split_once("path=")
            .and_then(|(_, rest)| rest.split(" ;").next());
        Self {
            program: program.map(PathBuf::from),
            is_enabled: file_state.starts_with("enabled"),
            is_active: active_state == "active",
            pid: unit_properties::parse_pid(pid),
            restarts: restarts.parse().unwrap_or(0),
        }
    }

    /// Whether the running process uses the file that is now at `program`.
    pub fn runs_binary(&self, program: &Path) -> bool {
        let own = self.pid.and_then(|pid| fs::read_link(format!("/proc/{pid}/exe")).ok());
        // The kernel appends "(deleted)" to the name of a replaced file.
        own.is_some() && own == fs::canonicalize(program).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_systemctl_show_output() {
        let command = "{ path=/usr/bin/kubelet ; argv[]=/usr/bin/kubelet --config=/etc/x ; ignore_errors=no ; pid=71 }";
        let unit = UnitStatus {
            program: Some("/usr/bin/kubelet".into()),
            is_enabled: true,
            is_active: true,
            pid: Some(71),
            restarts: 2,
        };
        assert_eq!(UnitStatus::parse([command, "enabled", "active", "71", "2"]), unit);
        assert_eq!(UnitStatus::parse(["", "", "inactive", "0", "0"]), UnitStatus::default());
    }

    #[test]
    fn replaced_binary_is_not_the_running_one() {
        let directory = tempfile::tempdir().expect("folder");
        let program = directory.path().join("sleep");
        fs::copy("/bin/sleep", &program).expect("copy");
        let mut child = std::process::Command::new(&program).arg("60").spawn().expect("start");
        let unit = UnitStatus {
            pid: Some(child.id()),
            ..UnitStatus::default()
        };
        assert!(unit.runs_binary(&program));
        fs::copy("/bin/sleep", directory.path().join("new")).expect("copy");
        fs::rename(directory.path().join("new"), &program).expect("replace");
        assert!(!unit.runs_binary(&program));
        child.kill().expect("kill");
        child.wait().expect("wait");
    }
}
