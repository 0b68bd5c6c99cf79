//! Debian packages, and upgrades of hosts under load.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::machine::Machine;
use crate::traffic::{self, ClientTraffic};
use crate::{ADDRESS, DAEMONS, build_dir, copy_kubectl, faults, wait_until_active};

pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Binaries and packages that differ only by a marker appended to each file.
pub struct MarkedBuilds {
    /// Mounted as `/keelson` on the host.
    pub directory: tempfile::TempDir,
}

impl MarkedBuilds {
    /// One directory of binaries per marker, and packages of them.
    pub fn with_packages(marks: &[&str]) -> Self {
        let versions = Self::with_binaries(marks);
        for (number, mark) in marks.iter().enumerate() {
            let directory = versions.directory.path();
            let build = std::path::absolute("../deploy/packages/build").expect("a path");
            let mut build = Command::new(build);
            build
                .arg(directory.join(format!("{mark}-programs")))
                .arg(directory.join(mark))
                .arg(format!("{VERSION}~{number}"));
            host(build.env("DEB_BUILD_OPTIONS", "nostrip").env("COMPRESSION", "-Znone"));
        }
        versions
    }

    /// One directory of binaries per marker.
    pub fn with_binaries(marks: &[&str]) -> Self {
        let directory = tempfile::tempdir().expect("temporary folder");
        copy_kubectl(directory.path());
        if marks.is_empty() {
            return Self { directory };
        }
        let stripped = directory.path().join("stripped");
        fs::create_dir(&stripped).expect("make a folder");
        for program in DAEMONS.iter().chain(&["keelson"]) {
            host(
                Command::new("strip")
                    .arg("-o")
                    .arg(stripped.join(program))
                    .arg(build_dir().join(program)),
            );
        }
        for mark in marks {
            let marked = directory.path().join(format!("{mark}-programs"));
            fs::create_dir(&marked).expect("make a folder");
            for program in DAEMONS.iter().chain(&["keelson"]) {
                fs::copy(stripped.join(program), marked.join(program)).expect("copy");
                let mut file = fs::OpenOptions::new()
                    .append(true)
                    .open(marked.join(program))
                    .expect("open");
                file.write_all(mark.as_bytes()).expect("write");
            }
        }
        fs::remove_dir_all(stripped).expect("remove");
        Self { directory }
    }

    /// Builds a package whose kubelet exits on startup.
    fn break_kubelet(&self, mark: &str) {
        let tree = self.directory.path().join("broken-tree");
        let package = glob(&self.directory.path().join(mark), "keelson-kubelet_");
        host(Command::new("dpkg-deb").arg("--raw-extract").arg(package).arg(&tree));
        let script = format!(
            "#!/bin/sh\n[ \"$1\" != --version ] || exec echo kubelet {VERSION}\necho 'kubelet: broken' >&2\nexit 1\n"
        );
        fs::write(tree.join("usr/bin/kubelet"), script).expect("write");
        let package = self.directory.path().join("keelson-kubelet_broken.deb");
        host(
            Command::new("dpkg-deb")
                .args(["-Znone", "--build"])
                .arg(tree)
                .arg(package),
        );
    }

    fn boot(&self, label: &str) -> Machine {
        let machine = Machine::boot(label, &[(self.directory.path(), "/keelson")]);
        machine.run(["ip", "link", "set", "lo", "up"]);
        machine.run(["ip", "address", "add", &format!("{ADDRESS}/32"), "dev", "lo"]);
        machine
    }
}

/// The file in a directory whose name starts with `start`.
fn glob(directory: &Path, start: &str) -> PathBuf {
    let files = fs::read_dir(directory)
        .expect("a folder")
        .map(|entry| entry.expect("an entry").path());
    let is_it = |path: &PathBuf| {
        path.file_name()
            .is_some_and(|name| name.to_string_lossy().starts_with(start))
    };
    files
        .into_iter()
        .find(is_it)
        .unwrap_or_else(|| panic!("{start} in {}", directory.display()))
}

/// Runs a command on the real host, which must succeed.
pub fn host(command: &mut Command) {
    let output = command.output().expect("run it");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    assert!(
        output.status.success(),
        "{command:?}: {}{}",
        text(&output.stdout),
        text(&output.stderr)
    );
}

fn shell(machine: &Machine, script: &str) -> String {
    machine.run(["sh", "-c", script])
}

/// Fails unless every daemon runs the installed binary with this marker.
fn check_running(machine: &Machine, mark: &str, directory: &str) {
    check_daemons(machine, &DAEMONS, mark, directory);
}

/// Like `check_running`, for some daemons.
pub fn check_daemons(machine: &Machine, daemons: &[&str], mark: &str, directory: &str) {
    for daemon in daemons {
        wait_until_active(machine, daemon);
        let program = format!("/proc/{}/exe", machine.property(daemon, "MainPID"));
        assert_eq!(
            machine.run(["readlink", &program]).trim(),
            format!("{directory}/{daemon}")
        );
        assert_eq!(machine.run(["tail", "--bytes=3", &program]), mark, "{daemon}");
    }
}

fn upgrade(machine: &Machine, arguments: &str) -> Result<String, String> {
    let output = machine.try_run(["keelson", "upgrade"].into_iter().chain(arguments.split_whitespace()));
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let printed = text(&output.stdout) + &text(&output.stderr);
    eprint!("{printed}");
    if output.status.success() {
        Ok(printed)
    } else {
        Err(printed)
    }
}

#[test]
fn packages_are_upgraded_under_load() {
    let versions = MarkedBuilds::with_packages(&["old", "new"]);
    versions.break_kubelet("new");
    traffic::copy_sample(versions.directory.path());
    let machine = versions.boot("pack");

    eprintln!("--- an installed package starts nothing");
    shell(
        &machine,
        "apt-get install --yes --no-install-recommends /keelson/old/*.deb",
    );
    for daemon in DAEMONS {
        assert_eq!(machine.property(daemon, "ActiveState"), "inactive", "{daemon}");
        assert_eq!(machine.property(daemon, "UnitFileState"), "disabled", "{daemon}");
    }

    eprintln!("--- and brings what a node needs");
    for needed in [
        "containerd",
        "runc",
        "nftables",
        "iproute2",
        "containernetworking-plugins",
    ] {
        let removal = machine.run(["apt-get", "--simulate", "remove", needed]);
        assert!(removal.contains("Remv keelson-node "), "{needed}: {removal}");
    }

    eprintln!("--- the machine becomes a cluster with the programs and units of the packages");
    machine.run(["keelson", "init", "--name", "one", "--address", ADDRESS]);
    check_running(&machine, "old", "/usr/bin");
    for daemon in DAEMONS {
        let unit = machine.property(daemon, "FragmentPath");
        assert!(unit.contains("lib/systemd/system/"), "{unit}");
    }
    let visits = ClientTraffic::start(&machine, &[&machine]);

    eprintln!("--- every component is upgraded, and nobody notices");
    shell(&machine, "keelson backup enable");
    let check_triggers = || {
        for unit in ["keelson-backup.timer", "keelson-manifests.path", "keelson-renew.timer"] {
            assert_eq!(machine.property(unit, "ActiveState"), "active", "{unit}");
        }
    };
    let output = upgrade(&machine, "/keelson/new").expect("upgraded");
    check_running(&machine, "new", "/usr/bin");
    check_triggers();
    let positions: Vec<usize> = DAEMONS
        .iter()
        .filter_map(|daemon| output.find(&format!("{daemon} {VERSION}")))
        .collect();
    assert!(positions.len() == DAEMONS.len() && positions.is_sorted(), "{output}");
    assert!(
        upgrade(&machine, "/keelson/new")
            .expect("no change")
            .contains("nothing to upgrade")
    );

    eprintln!("--- and goes back");
    upgrade(&machine, "--back --component kubelet").expect("back");
    assert_eq!(shell(&machine, "tail --bytes=3 /usr/bin/kubelet"), "old");
    upgrade(&machine, "--back").expect("back");
    check_running(&machine, "old", "/usr/bin");
    check_triggers();
    assert!(
        upgrade(&machine, "--back")
            .expect_err("nothing")
            .contains("nothing to roll back")
    );

    eprintln!("--- a broken program does not stay");
    let output = upgrade(&machine, "/keelson/keelson-kubelet_broken.deb").expect_err("broken");
    assert!(
        output.contains("broken") && output.contains("rolled back to the previous binaries"),
        "{output}"
    );
    check_running(&machine, "old", "/usr/bin");
    assert_eq!(machine.run(["dpkg", "--audit"]), "");
    visits.check();

    eprintln!("--- a slow disk and a clock that jumps are no reason to fail");
    faults::disk_is_slow(&machine, &visits);
    faults::clock_jumps(&machine, &visits);

    eprintln!("--- removed packages leave the data, purged ones do not");
    let packages = DAEMONS
        .map(|daemon| format!("keelson-{}", daemon.trim_start_matches("keelson-")))
        .join(" ");
    shell(&machine, &format!("apt-get remove --yes {packages}"));
    machine.run(["test", "-d", "/var/lib/kube-apiserver/raft"]);
    shell(&machine, &format!("dpkg --purge {packages}"));
    machine.run(["test", "!", "-e", "/var/lib/kube-apiserver"]);
}

#[test]
fn unpackaged_binaries_are_upgraded_and_replaced_by_packages() {
    let versions = MarkedBuilds::with_packages(&["old", "new"]);
    let machine = versions.boot("plain");
    machine.run([
        "/keelson/old-programs/keelson",
        "init",
        "--name",
        "one",
        "--address",
        ADDRESS,
    ]);
    check_running(&machine, "old", "/usr/local/bin");

    eprintln!("--- new programs come from a folder, one of them alone or all");
    let run = |arguments: &str| machine.run(["sh", "-c", &format!("/usr/local/bin/keelson upgrade {arguments}")]);
    run("/keelson/new-programs --component kube-scheduler");
    assert_eq!(shell(&machine, "tail --bytes=3 /usr/local/bin/kube-scheduler"), "new");
    assert_eq!(shell(&machine, "tail --bytes=3 /usr/local/bin/kubelet"), "old");
    run("/keelson/new/keelson_*.tar");
    check_running(&machine, "new", "/usr/local/bin");

    eprintln!("--- packages take over what runs");
    shell(&machine, "dpkg --install /keelson/old/*.deb");
    check_running(&machine, "old", "/usr/bin");
    for daemon in DAEMONS {
        assert_eq!(machine.property(daemon, "UnitFileState"), "enabled", "{daemon}");
    }
}
