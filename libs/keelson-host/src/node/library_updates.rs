//! Leaves it to the operator to restart the daemons after an update of a system library.
//!
//! Ubuntu's needrestart would do that unattended, on several nodes at once and with no regard for quorum.

use std::path::Path;

use anyhow::Result;

use super::{UNITS, files};
use crate::system::unit_properties;

pub const NEEDRESTART_FILE: &str = "/etc/needrestart/conf.d/keelson.conf";

/// Called regularly, because needrestart may be installed later. An existing file is the operator's to edit.
pub fn exclude_from_needrestart() -> Result<()> {
    let path = Path::new(NEEDRESTART_FILE);
    if path.exists() || !path.parent().is_some_and(Path::is_dir) {
        return Ok(());
    }
    let units = UNITS.map(|(unit, _)| unit).join("|");
    let text = format!(
        "# Restart these one node at a time, as `keelson node reboot` does.\n$nrconf{{override_rc}}{{qr(^({units})\\.service$)}} = 0;\n"
    );
    files::write_file(NEEDRESTART_FILE, Some(&text), false)
}

/// A warning if daemons still use a library that has been replaced.
pub fn pending_restart() -> Option<String> {
    let is_outdated = |unit: &&str| {
        let maps =
            unit_properties::main_pid(unit).and_then(|pid| std::fs::read_to_string(format!("/proc/{pid}/maps")).ok());
        let maps = maps.unwrap_or_default();
        maps.lines()
            .any(|line| line.contains(".so") && line.ends_with(" (deleted)"))
    };
    let units = Vec::from_iter(UNITS.map(|(unit, _)| unit).into_iter().filter(is_outdated));
    (!units.is_empty()).then(|| {
        format!(
            "a system library was updated; run `keelson node reboot` for this node, or `systemctl restart {}`",
            units.join(" ")
        )
    })
}
