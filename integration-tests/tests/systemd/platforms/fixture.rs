//! Releases of unoptimized binaries, signed with a key of the test's own.

use std::path::Path;
use std::process::Command;

use crate::machine::Machine;
use crate::packages::{MarkedBuilds, VERSION, host};
use crate::{ADDRESS, traffic};

/// Serves `/keelson` of the first host.
pub const SERVER: &str = "http://192.0.2.1:8000";
pub const START_SERVER: &str = "systemd-run --quiet --service-type=forking /keelson/busybox httpd -p 8000 -h /keelson";

const MAKE_KEYS: &str = r#"
export GNUPGHOME=$PWD/gnupg
mkdir -m 700 gnupg
trap 'gpgconf --kill gpg-agent' EXIT
echo 'two words' > passphrase
gpg() { command gpg --batch --armor --pinentry-mode loopback --passphrase-file passphrase "$@"; }
gpg --quick-generate-key maintainer rsa3072 sign never
gpg --export-secret-keys > secret.asc
sed 's/^:-/-/' gnupg/openpgp-revocs.d/*.rev | gpg --import
gpg --export > revoked.asc
gpg --quick-generate-key stranger ed25519 sign never
gpg --export stranger > stranger.asc
"#;

pub struct Releases(MarkedBuilds);

impl Releases {
    pub fn new(marks: &[&str]) -> Self {
        let releases = Self(MarkedBuilds::with_binaries(marks));
        releases.shell(MAKE_KEYS);
        releases.shell("chmod 755 .; cp /bin/busybox .");
        traffic::copy_sample(releases.path());
        releases
    }

    /// Mounted as `/keelson` on the hosts.
    pub fn path(&self) -> &Path {
        self.0.directory.path()
    }

    /// Runs a script in that directory on the real host.
    pub fn shell(&self, script: &str) {
        let scripts = std::path::absolute("../deploy/packages").expect("a path");
        host(
            Command::new("bash")
                .args(["-exo", "pipefail", "-c", script])
                .env("scripts", scripts)
                .current_dir(self.path()),
        );
    }

    /// `directories` are the output and then the programs.
    pub fn publish(&self, number: u8, airgap: &str, directories: &str) {
        self.shell(&format!(
            "FAST=1 DEB_BUILD_OPTIONS=nostrip VERSION={VERSION}-rc.{number} AIRGAP={airgap} PASSPHRASE_FILE=passphrase \
            \"$scripts/release\" secret.asc {directories}"
        ));
    }

    /// Boots a host with a web server. An emulated node can connect to its interface `tap0`.
    pub fn boot(&self, system: &str, label: &str) -> Machine {
        let machine = Machine::with_system(label, system, &[(self.path(), "/keelson")]);
        host(machine.in_network("ip").args(["tuntap", "add", "tap0", "mode", "tap"]));
        shell(
            &machine,
            &format!(
            "ip link set lo up; ip address add {ADDRESS}/24 dev tap0; ip link set tap0 up; : > /etc/apt/sources.list
            {START_SERVER}"
        ),
        );
        machine
    }
}

pub fn shell(machine: &Machine, script: &str) -> String {
    machine.run(["bash", "-exc", script])
}

pub fn assert_refused(machine: &Machine, script: &str, cause: &str) {
    let output = machine.try_run(["bash", "-ec", script]);
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && error.contains(cause), "{script}: {error}");
}
