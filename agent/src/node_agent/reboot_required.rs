//! Follows whether the package manager asks for a reboot.

use std::time::SystemTime;

use keelson_host::node::reboot;
use keelson_host::system::host;
use tokio::sync::watch;

use crate::context::{Context, blocking};

/// The answer can change only with these: the flags of Debian and SUSE, and RPM's database in its present and past places.
const FILES: [&str; 5] = [
    "/run/reboot-required",
    "/run/reboot-needed",
    "/usr/lib/sysimage/rpm/rpmdb.sqlite",
    "/var/lib/rpm/rpmdb.sqlite",
    "/var/lib/rpm/Packages",
];

/// The value is `None` while it is being determined, which takes dnf seconds.
pub(super) fn start(context: &Context) -> watch::Receiver<Option<bool>> {
    let (sender, receiver) = watch::channel(None);
    let shutdown = context.shutdown.clone();
    daemon::tasks::spawn_critical("need for a reboot", async move {
        let mut seen = None;
        loop {
            let stamps = FILES.map(modified);
            if seen.replace(stamps) != Some(stamps) {
                sender.send_replace(None);
                // dnf can need much memory, and must not inherit the agent's protection from the OOM killer.
                let script = format!("echo 0 >/proc/self/oom_score_adj\n{}", reboot::IS_REQUIRED_SCRIPT);
                let ask = move || host::run("sh", &["-c", &script]);
                let answer = blocking("need for a reboot", ask).await;
                sender.send_replace(Some(answer.map_or(true, |answer| answer.trim() == "true")));
            }
            if shutdown
                .run_until(tokio::time::sleep(reboot::CHECK_INTERVAL))
                .await
                .is_none()
            {
                return;
            }
        }
    });
    receiver
}

fn modified(path: &str) -> Option<SystemTime> {
    std::fs::metadata(path).ok()?.modified().ok()
}
