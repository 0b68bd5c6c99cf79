//! The check of `protectKernelDefaults`. This kubelet never changes kernel tunables.

use std::path::Path;
use std::time::Duration;

use daemon::Shutdown;
use daemon::failure_log::FailureLog;

const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The values that upstream's kubelet requires.
const EXPECTED: [(&str, &str); 6] = [
    ("vm.overcommit_memory", "1"),
    ("vm.panic_on_oom", "0"),
    ("kernel.panic", "10"),
    ("kernel.panic_on_oops", "1"),
    ("kernel.keys.root_maxkeys", "1000000"),
    ("kernel.keys.root_maxbytes", "25000000"),
];

/// Reports a failure, which `keelson status` shows, while a tunable differs. Upstream refuses to start instead, but that
/// would take down nodes that ran with earlier versions.
pub(crate) async fn monitor(shutdown: Shutdown) {
    let failure = FailureLog::new(
        "satisfy protectKernelDefaults",
        "set these kernel tunables in /etc/sysctl.d",
    );
    while !shutdown.is_requested() {
        match missing(Path::new("/proc/sys")).as_slice() {
            [] => failure.succeeded(),
            tunables => failure.failed(&format!("expected {}", tunables.join(" "))),
        }
        shutdown.run_until(tokio::time::sleep(CHECK_INTERVAL)).await;
    }
}

/// The settings that the node lacks, as `name=value`. `directory` is `/proc/sys`.
fn missing(directory: &Path) -> Vec<String> {
    let differs = |(name, value): &(&str, &str)| {
        std::fs::read_to_string(directory.join(name.replace('.', "/"))).is_ok_and(|found| found.trim() != *value)
    };
    EXPECTED
        .into_iter()
        .filter(differs)
        .map(|(name, value)| format!("{name}={value}"))
        .collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn differing_tunables_are_named() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        std::fs::create_dir(directory.path().join("vm"))?;
        for name in ["vm/overcommit_memory", "vm/panic_on_oom"] {
            std::fs::write(directory.path().join(name), "0\n")?;
        }
        assert_eq!(super::missing(directory.path()), ["vm.overcommit_memory=1"]);
        Ok(())
    }
}
