//! The shell scripts that reboot a host. Its agent runs them, or for an older node the command over SSH.

use std::time::Duration;

use anyhow::{Result, ensure};

/// Debian and Ubuntu create the first file, and SUSE the second.
pub const IS_REQUIRED_SCRIPT: &str = "if test -e /run/reboot-required || test -e /run/reboot-needed; then echo true
elif command -v dnf >/dev/null && ! dnf needs-restarting --reboothint >/dev/null; then echo true
else echo false; fi";
/// How soon the agent notices that the answer may have changed.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Ends this boot and no other, so it can be repeated. The reboot is delayed, so that the caller can report it.
pub fn script(boot_id: &str) -> Result<String> {
    // The node has reported it.
    let is_valid = boot_id.starts_with(|first: char| first.is_ascii_hexdigit())
        && boot_id.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
    ensure!(is_valid, "the Node has no valid boot ID");
    // Compared outside the agent's sandbox, whose /proc has the host's boot ID if the node is a container.
    Ok(format!(
        "systemd-run --quiet --on-active=5 --timer-property=AccuracySec=100ms \
        sh -c '! grep -qx {boot_id} /proc/sys/kernel/random/boot_id || systemctl reboot'"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boot_id_cannot_add_commands() {
        assert!(script("0c5f-9a").unwrap().contains("-qx 0c5f-9a /proc"));
        for id in ["", "a; id", "$(id)", "a\nid", "-f"] {
            assert!(script(id).is_err(), "{id}");
        }
    }
}
