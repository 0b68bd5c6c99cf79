//! Installs a signed release from its apt repository, and upgrades the previous release to it.

use std::process::Command;

use super::fixture::{Releases, SERVER, START_SERVER, shell};
use crate::cluster_config::wait_for;
use crate::cluster_upgrade::{allow_ssh, fetch_packages};
use crate::joining::join_commands;
use crate::machine::Machine;
use crate::packages::host;
use crate::releases::{PREVIOUS_MINOR, check, previous_source};
use crate::traffic::ClientTraffic;
use crate::{ADDRESS, DAEMONS, SECOND};

/// Copies the release in `KEELSON_RELEASE` to `current`, or else packs the programs under test there.
fn current_release() -> Releases {
    let published = std::env::var_os("KEELSON_RELEASE");
    let releases = Releases::new(if published.is_some() { &[] } else { &["new"] });
    match published {
        Some(directory) => {
            let copy = releases.path().join("current");
            host(Command::new("cp").arg("-rH").arg(directory).arg(copy).current_dir(".."));
        }
        None => releases.publish(1, "", "current new-programs"),
    }
    unpack_programs(&releases, "current");
    fetch_packages(&releases.path().join("ssh"), &["openssh-server", "curl"]);
    releases
}

/// Packs the last release in `previous`, with its own scripts and units.
fn add_previous_release(releases: &Releases) {
    let source = previous_source();
    releases.shell(&format!(
        r"SOURCE_DATE_EPOCH=86400 DEBFULLNAME=test DEBEMAIL=test@example.com FAST=1 AIRGAP= PASSPHRASE_FILE=passphrase \
            '{source}/deploy/packages/release' secret.asc previous '{programs}'",
        source = source.path().display(),
        programs = testing::tool(PREVIOUS_MINOR).display(),
    ));
    unpack_programs(releases, "previous");
}

fn unpack_programs(releases: &Releases, release: &str) {
    releases.shell(&format!(
        "mkdir {release}-programs; archive=$(grep -o 'keelson_.*_amd64_binaries.tar.gz' {release}/SHA256SUMS)
        tar -xf {release}/$archive --strip-components=1 -C {release}-programs"
    ));
}

/// Installs a control-plane node and a worker on fresh hosts, as the manual describes.
fn install_cluster(releases: &Releases, release: &str) -> [Machine; 2] {
    let boot = |number| Machine::boot(&format!("{release}{number}"), &[(releases.path(), "/keelson")]);
    let [one, two] = [1, 2].map(boot);
    Machine::connect([(&one, ADDRESS), (&two, SECOND)]);
    allow_ssh(&one, &two);
    shell(&one, START_SERVER);
    let url = format!("{SERVER}/{release}");
    for (machine, option) in [(&one, ""), (&two, "--worker")] {
        shell(
            machine,
            ": > /etc/apt/sources.list; echo 'APT::Install-Recommends false;' > /etc/apt/apt.conf.d/offline",
        );
        shell(
            machine,
            &format!("curl -fsSO {url}/install.sh; sh install.sh {option} {url}"),
        );
    }
    let [join, _] = join_commands(&shell(&one, &format!("keelson init --name one --address {ADDRESS}")));
    shell(&two, &format!("keelson {join} --name two --address {SECOND}"));
    shell(&one, "keelson backup enable");
    [one, two]
}

/// Fails unless both nodes run this release, with consistent packages and with their scheduled work.
fn check_cluster([one, two]: &[Machine; 2], release: &str) {
    let programs = format!("{release}-programs");
    for (machine, daemons) in [(one, &DAEMONS[..]), (two, &DAEMONS[3..])] {
        for daemon in daemons {
            check(machine, daemon, &programs);
        }
        shell(
            machine,
            &format!("cmp /usr/bin/keelson /keelson/{programs}/keelson; apt-get check"),
        );
        // A rollback leaves the metapackages, which have no programs, at their version.
        let versions = shell(
            machine,
            r"dpkg-query --show --showformat='${Status} ${Version}\n' $(dpkg-query --search /usr/bin/{keelson,kube}* | cut -d: -f1) | sort -u",
        );
        let expected = shell(
            machine,
            &format!(
                r"sed -n 's/.* keelson_\(.*\)_amd64.tar$/install ok installed \1/p' /keelson/{release}/SHA256SUMS"
            ),
        );
        assert_eq!(versions, expected);
    }
    for unit in [
        "keelson-backup.timer",
        "keelson-renew.timer",
        "keelson-manifests.path",
        "keelson-config",
    ] {
        assert_eq!(
            one.property(unit, "ActiveState"),
            "active",
            "{unit} with the {release} release"
        );
    }
    wait_for(one, "keelson status && echo status succeeded", "status succeeded");
}

#[test]
#[ignore = "needs gpg; make test-full PART=platforms"]
fn release_needs_programs_and_a_key_that_can_sign() {
    let releases = Releases::new(&[]);
    releases.shell(r#"PASSPHRASE_FILE=passphrase "$scripts/release" --check-key secret.asc"#);
    releases.shell(
        "export GNUPGHOME=$PWD/expired; mkdir -m 700 expired
        gpg --batch --passphrase '' --faked-system-time 20200101T000000 --quick-generate-key old ed25519 sign 1d
        gpg --armor --export-secret-keys > expired.asc; gpgconf --kill gpg-agent",
    );
    for (passphrase_file, arguments, cause) in [
        ("passphrase", "secret.asc output", "usage:"),
        ("passphrase", "--check-key secret.asc output", "usage:"),
        ("passphrase", "--check-key stranger.asc", "exactly one secret key"),
        (
            "passphrase",
            "secret.asc output nowhere",
            "nowhere/keelson does not exist",
        ),
        ("", "--check-key expired.asc", "is expired"),
        ("", "--check-key secret.asc", "set PASSPHRASE_FILE"),
    ] {
        releases.shell(&format!(
            r#"if PASSPHRASE_FILE={passphrase_file} "$scripts/release" {arguments} 2> error; then exit 1; fi
            grep -F '{cause}' error"#
        ));
    }
}

#[test]
#[ignore = "packs a release; make test-full PART=platforms"]
fn cluster_is_installed_from_the_apt_repository() {
    let releases = current_release();
    let hosts = install_cluster(&releases, "current");
    let traffic = ClientTraffic::start(&hosts[0], &hosts.each_ref());
    check_cluster(&hosts, "current");
    traffic.check();
}

#[test]
#[ignore = "packs releases; make test-full PART=platforms"]
fn previous_release_is_upgraded_under_load_and_restored() {
    let releases = current_release();
    add_previous_release(&releases);
    let hosts = install_cluster(&releases, "previous");
    let traffic = ClientTraffic::start(&hosts[0], &hosts.each_ref());
    for machine in &hosts {
        // A release from `KEELSON_RELEASE` has another key than the test's.
        shell(machine, "cp /keelson/current/keelson.asc /etc/keelson/release-key.asc");
    }

    eprintln!("--- the previous release's command runs the upgrade");
    eprint!(
        "{}",
        shell(&hosts[0], &format!("keelson upgrade --ssh root {SERVER}/current"))
    );
    check_cluster(&hosts, "current");
    traffic.check();

    eprintln!("--- the worker is rolled back first");
    for machine in hosts.iter().rev() {
        eprint!("{}", shell(machine, "keelson upgrade --back"));
    }
    check_cluster(&hosts, "previous");
    traffic.check();
}
