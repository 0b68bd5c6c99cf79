//! Upgrades a cluster of each released version to this one, component by component and under load, and rolls each component back.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::machine::Machine;
use crate::packages::host;
use crate::traffic::{self, ClientTraffic};
use crate::{ADDRESS, DAEMONS, SECOND, build_dir, copy_kubectl, kubectl, wait_until_active};

pub const PREVIOUS_MINOR: &str = "release-5f10baa";
/// The releases from 0.2.0 on. A control plane is upgraded through each of them.
const MINOR_RELEASES: [&str; 2] = ["release-d361a4c", PREVIOUS_MINOR];
/// Lists objects that are stored by the release and read by both versions.
const LIST_STORED_OBJECTS: &str =
    "get secrets,configmaps,deployments,services,customresourcedefinitions,serviceaccounts -A -o name";
const CUSTOM: &str = r#"{"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": "boats.example.com"},
"spec": {"group": "example.com", "scope": "Namespaced", "names": {"plural": "boats", "kind": "Boat"}, "versions": [{"name": "v1", "served": true,
"storage": true, "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}}]}}"#;

/// The source tree of [`PREVIOUS_MINOR`], to pack its programs with its own scripts and units.
pub fn previous_source() -> tempfile::TempDir {
    let source = tempfile::tempdir().expect("a directory");
    let script = r#"git -C .. archive "${0#release-}" | tar -x -C "$1""#;
    host(
        Command::new("bash")
            .args(["-eo", "pipefail", "-c", script, PREVIOUS_MINOR])
            .arg(source.path()),
    );
    source
}

/// The kube-proxy of the first two releases has a rule that recent kernels reject, and with it the whole ruleset. This
/// wrapper leaves that rule out. It enforces `loadBalancerSourceRanges`, which the test does not use, and later
/// versions do not write it.
const NFT_WRAPPER: &str = r#"#!/bin/sh
[ "$*" = "-f -" ] || exec /usr/sbin/nft "$@"
grep -v 'th dport \. ip6\? saddr != @allowed drop$' | /usr/sbin/nft -f -
"#;

/// Copies the binaries without symbols.
fn copy_stripped(from: &Path, to: &Path) {
    let programs = DAEMONS.iter().chain(&["keelson"]);
    for program in programs.filter(|program| from.join(program).is_file()) {
        host(
            Command::new("strip")
                .arg("-o")
                .arg(to.join(program))
                .arg(from.join(program)),
        );
    }
}

/// Fails unless the daemon runs the binary in this directory.
pub fn check(machine: &Machine, daemon: &str, directory: &str) {
    wait_until_active(machine, daemon);
    let program = format!("/proc/{}/exe", machine.property(daemon, "MainPID"));
    machine.run(["cmp", &program, &format!("/keelson/{directory}/{daemon}")]);
}

#[test]
#[ignore = "needs a build of the release; make test-full PART=upgrade"]
fn release_2812775_upgrades_and_rolls_back() {
    upgrade_and_roll_back(&testing::tool("release-2812775"));
}

#[test]
#[ignore = "needs a build of the release; make test-full PART=upgrade"]
fn release_65358c8_upgrades_and_rolls_back() {
    upgrade_and_roll_back(&testing::tool("release-65358c8"));
}

#[test]
#[ignore = "needs a build of the release; make test-full PART=upgrade"]
fn release_f2230b6_upgrades_and_rolls_back() {
    upgrade_and_roll_back(&testing::tool("release-f2230b6"));
}

#[test]
#[ignore = "needs a build of the release; make test-full PART=upgrade"]
fn release_d361a4c_upgrades_and_rolls_back() {
    upgrade_and_roll_back(&testing::tool("release-d361a4c"));
}

#[test]
#[ignore = "needs a build of the release; make test-full PART=upgrade"]
fn release_5f10baa_upgrades_and_rolls_back() {
    upgrade_and_roll_back(&testing::tool(PREVIOUS_MINOR));
}

/// The releases between this one and the current version.
fn later_releases(release: &Path) -> &'static [&'static str] {
    let position = MINOR_RELEASES.iter().position(|name| release.ends_with(name));
    &MINOR_RELEASES[position.map_or(0, |position| position + 1)..]
}

/// The directory that the hosts see as `/keelson`.
pub fn stage(release: &Path) -> tempfile::TempDir {
    let directory = tempfile::tempdir().expect("temporary folder");
    let directory_of = |name: &str| {
        let directory_of = directory.path().join(name);
        fs::create_dir(&directory_of).expect("make a folder");
        directory_of
    };
    copy_stripped(release, &directory_of("old"));
    for name in later_releases(release) {
        copy_stripped(&testing::tool(name), &directory_of(name));
    }
    copy_stripped(&build_dir(), &directory_of("new"));
    copy_kubectl(directory.path());
    traffic::copy_sample(directory.path());
    directory
}

fn upgrade_and_roll_back(release: &Path) {
    let directory = stage(release);
    let boot = |label| Machine::boot(label, &[(directory.path(), "/keelson")]);
    let (one, two) = (boot("first"), boot("node"));
    Machine::connect([(&one, ADDRESS), (&two, SECOND)]);
    let run = |machine: &Machine, line: &str| machine.run(["sh", "-c", line]);
    for machine in [&one, &two] {
        machine.write("/usr/local/sbin/nft", NFT_WRAPPER.as_bytes());
        run(machine, "chmod +x /usr/local/sbin/nft");
    }
    run(
        &one,
        &format!("/keelson/old/keelson init --name one --address {ADDRESS}"),
    );
    run(
        &one,
        &format!("/keelson/old/keelson node add two --address {SECOND} --output /root/two.tar"),
    );
    two.write("/root/two.tar", &one.try_run(["cat", "/root/two.tar"]).stdout);
    run(&two, "/keelson/old/keelson join /root/two.tar");

    eprintln!("--- an operator edits a flag and a key by hand");
    one.sh("sed -i 's/_ARGS=/_ARGS=--event-ttl=2h /' /etc/kubernetes/kube-apiserver.env");
    two.sh(r#"sed -i '1s/^{/{"containerLogMaxFiles": 9,/' /etc/kubernetes/kubelet.yaml"#);

    one.write("/root/custom.json", CUSTOM.as_bytes());
    kubectl(&one, "apply -f /root/custom.json");
    kubectl(&one, "create secret generic kept --from-literal=a=b");
    let visits = ClientTraffic::start(&one, &[&one, &two]);
    let stored = kubectl(&one, LIST_STORED_OBJECTS);
    assert!(
        stored.contains("secret/kept") && stored.contains("boats.example.com"),
        "{stored}"
    );
    let check_all = || {
        visits.check();
        let now = kubectl(&one, LIST_STORED_OBJECTS);
        let lost: Vec<&str> = stored.lines().filter(|name| !now.contains(name)).collect();
        assert!(lost.is_empty(), "{lost:?}");
        assert_eq!(kubectl(&one, "get secret kept -o jsonpath={.data.a}"), "Yg==");
    };

    if !release.ends_with(PREVIOUS_MINOR) {
        eprintln!("--- this version opens the release's data directly, but an upgrade skips no minor version");
        for directory in ["new", "old"] {
            one.sh(&format!(
                "install /keelson/{directory}/kube-apiserver /usr/local/bin; systemctl restart kube-apiserver"
            ));
            check(&one, DAEMONS[0], directory);
            check_all();
        }
        one.sh("/keelson/new/keelson upgrade /keelson/new 2>&1 | grep 'cannot skip a minor version'");
        let components = DAEMONS[..3].join(" --component ");
        for name in later_releases(release) {
            one.sh(&format!(
                "/keelson/{name}/keelson upgrade /keelson/{name} --component {components}"
            ));
        }
    }

    // The first release has no gateway.
    let released = Vec::from_iter(DAEMONS.into_iter().filter(|daemon| release.join(daemon).exists()));
    for (machine, name, daemons) in [(&one, "one", &released[..]), (&two, "two", &released[3..])] {
        for daemon in daemons {
            eprintln!("--- {daemon} of {name}, there, back, and there to stay");
            let upgrade = format!("/keelson/new/keelson upgrade /keelson/new --component {daemon}");
            let before = match later_releases(release).last() {
                Some(name) if DAEMONS[..3].contains(daemon) => *name,
                _ => "old",
            };
            for (line, directory) in [
                (upgrade.as_str(), "new"),
                ("/keelson/new/keelson upgrade --back", before),
                (&upgrade, "new"),
            ] {
                eprint!("{}", run(machine, line));
                check(machine, daemon, directory);
                check_all();
            }
        }
        run(machine, "/keelson/new/keelson upgrade /keelson/new");
        run(machine, "cmp /usr/local/bin/keelson /keelson/new/keelson");
    }

    eprintln!("--- the upgrade adds the bootstrap guard, and leaves the DRA check to the administrator");
    one.sh("grep ^KEELSON_BOOTSTRAP_ON_REQUEST= /etc/kubernetes/kube-apiserver.env");
    // Clusters that were created with 0.3.0 or later have it on.
    if !release.ends_with(PREVIOUS_MINOR) {
        one.sh("keelson status | grep enforce-dra-authorization");
        kubectl(
            &one,
            "annotate namespace kube-system keelson.dev/enforce-dra-authorization=true",
        );
    }
    one.sh("! keelson status | grep enforce-dra-authorization");

    eprintln!("--- the cluster gets a configuration that describes it, and follows a change");
    run(&two, "keelson config enable");
    run(
        &one,
        "(keelson config get; echo 'kubelet: {maxPods: 77}') | keelson config apply -f -",
    );
    crate::cluster_config::wait_for(&one, "kubectl get nodes -o jsonpath={..capacity.pods}", "77 77");

    eprintln!("--- the manual edits are still in effect, and are shown as overrides");
    let server = one.property(DAEMONS[0], "MainPID");
    one.sh(&format!("grep -e --event-ttl=2h /proc/{server}/cmdline"));
    two.sh("grep 'containerLogMaxFiles.*: 9' /etc/kubernetes/kubelet.yaml");
    for name in ["--event-ttl", "containerLogMaxFiles"] {
        crate::cluster_config::wait_for(&one, "keelson config get", name);
    }
    check_all();
}
