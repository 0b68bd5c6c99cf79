//! Runs benchmarks in their own network namespace, because their daemons bind ports or write firewall rules.

use std::process::Command;

use anyhow::{Context, Result, ensure};

/// The first argument of this binary when it runs inside the namespace.
pub const INSIDE_ARGUMENT: &str = "inside";

/// Re-executes this binary in new namespaces for one benchmark.
///
/// # Errors
///
/// If the benchmark fails.
pub fn measure(figure: &str) -> Result<()> {
    // Hiding /run keeps the daemons away from the host's D-Bus, and so from its firewall.
    let script =
        "mount -t tmpfs none /run && ip link set lo up && ip address add 192.0.2.1/32 dev lo && exec \"$0\" \"$@\"";
    let own = std::env::current_exe()?;
    let status = Command::new("unshare")
        .args([
            "--net",
            "--map-root-user",
            "--pid",
            "--fork",
            "--kill-child",
            "--mount-proc",
        ])
        .args(["sh", "-ec", script])
        .args([own.as_os_str(), INSIDE_ARGUMENT.as_ref(), figure.as_ref()])
        .status();
    ensure!(
        status.context("cannot run unshare")?.success(),
        "the {figure} benchmark did not complete"
    );
    Ok(())
}
