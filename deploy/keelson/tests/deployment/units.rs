//! Checks the systemd units with systemd's own tools. `integration-tests` checks that the daemons start under them.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;

/// Each daemon and its maximum `systemd-analyze security` exposure, in tenths. The kubelet runs as root and needs the
/// host's mounts.
const DAEMONS: [(&str, u32); 6] = [
    ("kube-apiserver", 16),
    ("kube-scheduler", 16),
    ("kube-controller-manager", 16),
    ("kube-proxy", 28),
    ("kubelet", 79),
    ("keelson-gateway", 17),
];

fn systemd() -> PathBuf {
    PathBuf::from("../systemd")
}

fn unit(daemon: &str) -> String {
    fs::read_to_string(systemd().join(format!("{daemon}.service"))).unwrap_or_else(|e| panic!("{daemon}.service: {e}"))
}

/// Copies the units to a temporary directory, pointing them at binaries that exist.
fn copies() -> tempfile::TempDir {
    testing::require_programs(&["systemd-analyze"]);
    let directory = tempfile::tempdir().expect("temporary folder");
    for (daemon, _) in DAEMONS {
        let program = directory.path().join(daemon);
        fs::write(&program, "#!/bin/sh\n").expect("write");
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).expect("make it executable");
        let text = unit(daemon).replace("/usr/bin/", &format!("{}/", directory.path().display()));
        fs::write(directory.path().join(format!("{daemon}.service")), text).expect("write");
    }
    directory
}

#[test]
fn systemd_accepts_every_unit_without_warnings() {
    let directory = copies();
    let units = DAEMONS.map(|(daemon, _)| directory.path().join(format!("{daemon}.service")));
    let output = Command::new("systemd-analyze")
        .args(["verify", "--man=no"])
        .args(units)
        .output()
        .expect("run systemd-analyze");
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    let ours: Vec<&str> = stderr
        .lines()
        .filter(|line| DAEMONS.iter().any(|(daemon, _)| line.contains(daemon)))
        .collect();
    assert!(output.status.success() && ours.is_empty(), "{stderr}");
}

#[test]
fn systemd_accepts_the_backup_units() {
    let directory = tempfile::tempdir().expect("temporary folder");
    let program = env!("CARGO_BIN_EXE_keelson");
    let units = ["keelson-backup.service", "keelson-backup.timer"].map(|name| {
        let text = fs::read_to_string(systemd().join(name)).expect("the unit");
        let path = directory.path().join(name);
        fs::write(&path, text.replace("/usr/bin/keelson", program)).expect("write");
        path
    });
    let output = Command::new("systemd-analyze")
        .args(["verify", "--man=no"])
        .args(units)
        .output();
    let output = output.expect("run systemd-analyze");
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(
        output.status.success() && !stderr.contains("keelson-backup"),
        "{stderr}"
    );
}

#[test]
fn credential_paths_work_since_systemd_247() {
    for (daemon, _) in DAEMONS {
        let text = unit(daemon);
        // The specifier was added four versions after credentials, which came in 247.
        assert!(!text.contains("%d"), "{daemon}");
        let loaded = text.matches("LoadCredential=").count();
        let used = text.matches("=${CREDENTIALS_DIRECTORY}/").count();
        assert!(used >= loaded.min(1), "{daemon}: {loaded} loaded, {used} used");
    }
}

#[test]
fn units_are_hardened_to_their_exposure_limits() {
    let directory = copies();
    for (daemon, limit) in DAEMONS {
        let output = Command::new("systemd-analyze")
            .args([
                "security",
                "--offline=yes",
                "--no-pager",
                &format!("--threshold={limit}"),
            ])
            .arg(directory.path().join(format!("{daemon}.service")))
            .output()
            .expect("run systemd-analyze");
        let report = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(
            output.status.success(),
            "{daemon}: {}",
            report.lines().last().unwrap_or_default()
        );
    }
}

#[test]
fn kubelet_restart_does_not_kill_containers() {
    let text = unit("kubelet");
    for line in ["Delegate=yes", "KillMode=process"] {
        assert!(text.lines().any(|l| l == line), "{line} is missing");
    }
}

#[test]
fn every_unit_uses_readiness_notification_and_a_watchdog() {
    for (daemon, _) in DAEMONS {
        for line in ["Type=notify", "WatchdogSec=30", "Restart=always"] {
            assert!(unit(daemon).lines().any(|l| l == line), "{daemon}: {line} is missing");
        }
    }
}

#[test]
fn only_the_kubelet_may_gain_privileges_to_enter_its_selinux_domain() {
    for (daemon, _) in DAEMONS {
        let is_set = unit(daemon).lines().any(|line| line == "NoNewPrivileges=yes");
        assert_eq!(is_set, daemon != "kubelet", "{daemon}");
    }
    // Without that capability, systemd would set it for the unit's seccomp filters.
    let text = unit("kubelet");
    let capabilities = text.lines().find(|line| line.starts_with("CapabilityBoundingSet="));
    assert!(capabilities.is_some_and(|line| line.contains("CAP_SYS_ADMIN")));
    assert!(!text.lines().any(|line| line.starts_with("User=")));
}

#[test]
fn every_unit_user_is_in_sysusers() {
    let users = fs::read_to_string(systemd().join("keelson.sysusers.conf")).expect("sysusers");
    for (daemon, _) in DAEMONS {
        if let Some(user) = unit(daemon)
            .lines()
            .find_map(|line| line.strip_prefix("User=").map(str::to_owned))
        {
            assert!(
                users.lines().any(|line| line.split_whitespace().nth(1) == Some(&user)),
                "{user}"
            );
        }
    }
}

#[test]
fn daemons_have_cpu_weight_and_memory_protection() {
    let mut total = 0;
    for daemon in DAEMONS.map(|(daemon, _)| daemon).into_iter().chain(["keelson-config"]) {
        let text = unit(daemon);
        let setting = |key: &str| text.lines().find_map(|line| line.strip_prefix(key));
        assert_eq!(
            setting("CPUWeight="),
            (daemon != "keelson-gateway").then_some("1000"),
            "{daemon}"
        );
        total += setting("MemoryLow=")
            .and_then(|size| size.strip_suffix('M')?.parse::<u32>().ok())
            .expect(daemon);
    }
    assert!(unit("kubelet").contains(&format!("system.slice MemoryLow={total}M")));
}
