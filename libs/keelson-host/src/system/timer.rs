//! A daily systemd timer and its service, from a package or installed here.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

use super::host;

/// The unit directories of packages and of the administrator.
const PACKAGE_UNIT_DIR: &str = "/usr/lib/systemd/system";
const LOCAL_UNIT_DIR: &str = "/etc/systemd/system";
/// The possible locations of the `keelson` binary on a node.
const KEELSON_PATHS: [&str; 2] = ["/usr/bin/keelson", "/usr/local/bin/keelson"];

pub struct SystemdTimer {
    /// The units' name.
    pub name: &'static str,
    pub service: &'static str,
    pub timer: &'static str,
}

impl SystemdTimer {
    pub fn install(&self) -> Result<()> {
        let [service, timer] = ["service", "timer"].map(|kind| format!("{}.{kind}", self.name));
        install_units([(&service, self.service), (&timer, self.timer)])
    }

    pub fn is_enabled(&self) -> bool {
        host::systemctl_check("is-enabled", &format!("{}.timer", self.name))
    }

    /// Installs, enables and starts the timer.
    pub fn enable(&self) -> Result<()> {
        self.install()?;
        let timer = format!("{}.timer", self.name);
        host::run("systemctl", &["enable", "--quiet", "--now", &timer]).map(drop)
    }

    pub fn disable(&self) -> Result<()> {
        let timer = format!("{}.timer", self.name);
        host::run("systemctl", &["disable", "--quiet", "--now", &timer]).map(drop)
    }
}

/// Installs a service and its trigger, unless a package has. They use the node's installed `keelson` binary.
pub fn install_units<const N: usize>(units: [(&str, &str); N]) -> Result<()> {
    for (name, text) in units {
        let path = Path::new(LOCAL_UNIT_DIR).join(name);
        if !Path::new(PACKAGE_UNIT_DIR).join(name).exists() {
            let program = KEELSON_PATHS.iter().find(|program| Path::new(program).is_file());
            let program = program
                .context("this host is not part of a cluster: keelson is in neither /usr/bin nor /usr/local/bin")?;
            fs::write(&path, text.replace(KEELSON_PATHS[0], program))
                .with_context(|| format!("cannot write {}", path.display()))?;
        } else if fs::read_to_string(&path).is_ok_and(|text| text.contains(KEELSON_PATHS[1])) {
            // A copy from before the package would keep running the old binary.
            fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))?;
        }
    }
    host::run("systemctl", &["daemon-reload"]).map(drop)
}
