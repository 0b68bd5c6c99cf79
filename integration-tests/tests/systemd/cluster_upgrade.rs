//! Cluster-wide upgrade and CA rotation over SSH.

use std::path::Path;
use std::process::Command;

use crate::joining::join_commands;
use crate::machine::{self, Machine};
use crate::packages::{MarkedBuilds, check_daemons, host};
use crate::{ADDRESS, DAEMONS, SECOND};

/// Sets up sshd on a host without a network and without PAM's requirements.
pub const START_SSHD: &str = "dpkg --install /keelson/ssh/*.deb >/dev/null 2>&1; \
    echo 'UsePAM no' > /etc/ssh/sshd_config.d/test.conf; systemctl restart ssh; mkdir -p -m 700 /root/.ssh";

/// Downloads the SSH packages that the hosts lack.
pub fn fetch_ssh(directory: &Path) {
    fetch_packages(directory, &["openssh-server"]);
}

/// Downloads packages, with the dependencies that the hosts lack.
pub fn fetch_packages(directory: &Path, packages: &[&str]) {
    std::fs::create_dir(directory).expect("make a folder");
    let status = machine::root().join("var/lib/dpkg/status");
    let mut fetch = Command::new("apt-get");
    fetch.args([
        "install",
        "--download-only",
        "--yes",
        // Tests that run at the same time read the same status file.
        "--option=Debug::NoLocking=true",
        "--no-install-recommends",
    ]);
    fetch.args(packages);
    fetch.arg(format!("--option=Dir::State::status={}", status.display()));
    host(fetch.arg(format!("--option=Dir::Cache::archives={}", directory.display())));
}

/// Two hosts without a cluster. Both have old and new binaries, and the first can reach the second over SSH.
pub fn two_machines([first, second]: [(&str, &str); 2]) -> (MarkedBuilds, Machine, Machine) {
    let versions = MarkedBuilds::with_binaries(&["old", "new"]);
    fetch_ssh(&versions.directory.path().join("ssh"));
    let boot = |label| Machine::boot(label, &[(versions.directory.path(), "/keelson")]);
    let (one, two) = (boot(first.0), boot(second.0));
    Machine::connect([(&one, first.1), (&two, second.1)]);
    allow_ssh(&one, &two);
    (versions, one, two)
}

/// Lets root log in from the first host to the second.
pub fn allow_ssh(one: &Machine, two: &Machine) {
    for machine in [one, two] {
        machine.run(["sh", "-c", START_SSHD]);
    }
    let keygen = "ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/id_ed25519; echo 'StrictHostKeyChecking accept-new' > /root/.ssh/config";
    one.run(["sh", "-c", keygen]);
    two.write(
        "/root/.ssh/authorized_keys",
        one.run(["cat", "/root/.ssh/id_ed25519.pub"]).as_bytes(),
    );
}

#[test]
fn one_command_upgrades_every_node() {
    let (_versions, one, two) = two_machines([("up1", ADDRESS), ("up2", SECOND)]);
    let old = "/keelson/old-programs/keelson";
    one.run([old, "init", "--name", "one", "--address", ADDRESS]);
    one.run([
        old,
        "node",
        "add",
        "two",
        "--address",
        SECOND,
        "--output",
        "/root/two.tar",
    ]);
    two.write("/root/two.tar", &one.try_run(["cat", "/root/two.tar"]).stdout);
    two.run([old, "join", "/root/two.tar"]);
    check_daemons(&two, &DAEMONS[3..], "old", "/usr/local/bin");

    eprintln!("--- over SSH, because an agent is not running");
    two.run(["systemctl", "stop", "keelson-config"]);
    let output = one.run([
        "/keelson/new-programs/keelson",
        "upgrade",
        "/keelson/new-programs",
        "--ssh",
        "root",
    ]);
    let positions = ["--- one", "--- two"].map(|name| output.find(name));
    assert!(positions[0].is_some() && positions[0] < positions[1], "{output}");
    check_daemons(&one, &DAEMONS, "new", "/usr/local/bin");
    check_daemons(&two, &DAEMONS[3..], "new", "/usr/local/bin");
    two.run(["sh", "-c", "! ls -d /var/lib/keelson/new.* 2>/dev/null"]);

    two.run(["systemctl", "start", "keelson-config"]);

    eprintln!("--- and another one gives them another authority");
    let authority = || two.run(["cat", "/etc/kubernetes/pki/ca.crt"]);
    let old = authority();
    let output = one.run(["keelson", "pki", "rotate-ca", "--ssh", "root"]);
    assert!(
        output.contains("two updated") && output.contains("no longer trusted"),
        "{output}"
    );
    assert!(!authority().contains(&old));
}

#[test]
fn one_rollback_undoes_both_passes_on_a_control_plane() {
    let (_versions, one, two) = two_machines([("pass1", ADDRESS), ("pass2", SECOND)]);
    let old = "/keelson/old-programs/keelson";
    let [_, join] = join_commands(&one.run([old, "init", "--name", "one", "--address", ADDRESS]));
    two.run(format!("{old} {join} --name two --address {SECOND}").split(' '));
    let daemons = ["kube-apiserver", "kube-scheduler"];
    let components = daemons.join(" --component ");
    one.run(format!("keelson upgrade /keelson/new-programs --ssh root --component {components}").split(' '));
    check_daemons(&two, &daemons, "new", "/usr/local/bin");
    two.run(["keelson", "upgrade", "--back"]);
    check_daemons(&two, &daemons, "old", "/usr/local/bin");
}
