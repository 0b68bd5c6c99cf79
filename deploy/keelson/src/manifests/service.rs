//! The service that watches the folder. A path unit starts it, so it runs only on nodes that use the folder.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use daemon::backoff::Backoff;

use super::state::STATE_FILE;
use super::{FOLDER, folder, sync};
use crate::{console, host, timer};

const PATH_UNIT: &str = "keelson-manifests.path";
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const INITIAL_BACKOFF: Duration = Duration::from_secs(5);
/// Changes made in the cluster are reverted this often.
const RESYNC_INTERVAL: Duration = Duration::from_secs(300);

pub fn enable() -> Result<()> {
    // If the folder is lost, an empty one would prune everything.
    if !Path::new(STATE_FILE).exists() {
        // Whoever can write here controls the cluster.
        let created = DirBuilder::new().recursive(true).mode(0o700).create(FOLDER);
        created.with_context(|| format!("cannot create {FOLDER}"))?;
    }
    timer::install_units([
        (
            "keelson-manifests.service",
            include_str!("../../../systemd/keelson-manifests.service"),
        ),
        (PATH_UNIT, include_str!("../../../systemd/keelson-manifests.path")),
    ])?;
    host::run("systemctl", &["enable", "--quiet", "--now", PATH_UNIT]).map(drop)
}

pub(super) fn is_active() -> bool {
    host::run("systemctl", &["is-active", "--quiet", PATH_UNIT]).is_ok()
}

/// The path unit's condition.
pub(super) fn has_work() -> bool {
    Path::new(STATE_FILE).exists() || fs::read_dir(FOLDER).is_ok_and(|mut entries| entries.next().is_some())
}

/// Returns when nothing is left to watch, or when an upgrade has replaced this program. The path unit then starts the
/// new one.
pub(super) fn watch() {
    let mut backoff = Backoff::new(INITIAL_BACKOFF, RESYNC_INTERVAL);
    let (mut seen, mut due, mut logged) = (None, Instant::now(), Vec::new());
    let program = std::env::current_exe().ok();
    while has_work() && std::env::current_exe().ok() == program {
        let found = Some(folder::fingerprint(Path::new(FOLDER)));
        if found != seen {
            // Applied after one quiet interval, so that a copy in progress can finish.
            (seen, due) = (found, Instant::now());
            backoff.reset();
        } else if due <= Instant::now() {
            let problems = sync::run().map_or_else(|error| vec![format!("{error:#}")], |state| state.problems);
            problems
                .iter()
                .filter(|problem| !logged.contains(*problem))
                .for_each(console::line);
            if problems.is_empty() {
                backoff.reset();
                due = Instant::now() + RESYNC_INTERVAL;
            } else {
                due = Instant::now() + backoff.next_delay();
            }
            logged = problems;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
