//! Decides when a pass is due, for the agent and for `keelson manifests watch`.

use std::path::Path;
use std::time::{Duration, Instant};

use daemon::backoff::Backoff;
use keelson_host::cluster::config_sealed::SealedValue;
use keelson_host::config::manifest_folder as folder;
use keelson_host::system::output;

use super::state::{ManifestState, STATE_FILE};
use super::sync::{PassOptions, PassOutcome};
use super::{FOLDER, service};
use crate::applied_keys::AppliedKeys;

pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(2);
const INITIAL_BACKOFF: Duration = Duration::from_secs(5);
/// Changes made in the cluster are reverted this often.
const RESYNC_INTERVAL: Duration = Duration::from_secs(300);
/// The interval while objects wait to be pruned, and the most that one pass counts toward their delay.
const COUNTDOWN_INTERVAL: Duration = Duration::from_secs(60);

pub(super) struct Watcher {
    backoff: Backoff,
    seen: Option<(folder::Fingerprint, SealedValue)>,
    due: Instant,
    last_pass: Instant,
    logged: Vec<String>,
}

impl Watcher {
    pub fn new() -> Self {
        Self {
            backoff: Backoff::new(INITIAL_BACKOFF, RESYNC_INTERVAL),
            seen: None,
            due: Instant::now(),
            last_pass: Instant::now(),
            logged: Vec::new(),
        }
    }

    /// Calls `pass` if one is due, and returns its state. `configured` is the key `manifests`.
    pub fn poll(
        &mut self,
        configured: &SealedValue,
        pass: impl FnOnce(&PassOptions<'_>) -> anyhow::Result<(ManifestState, PassOutcome)>,
    ) -> Option<ManifestState> {
        let found = Some((folder::fingerprint(Path::new(FOLDER)), configured.clone()));
        if found != self.seen {
            // Applied after one quiet interval, so that a copy in progress can finish.
            self.seen = found;
            self.due = Instant::now();
            self.backoff.reset();
            return None;
        }
        if Instant::now() < self.due {
            return None;
        }
        let options = PassOptions {
            elapsed: self.last_pass.elapsed().min(COUNTDOWN_INTERVAL),
            ..PassOptions::default()
        };
        let (state, outcome) =
            pass(&options).unwrap_or_else(|error| (ManifestState::failed(&error), PassOutcome::default()));
        self.last_pass = Instant::now();
        // During a rollout, this node can have the key before the cluster's current revision does.
        let awaits_rollout = configured.is_set() && !Path::new(STATE_FILE).exists();
        let mut delay = RESYNC_INTERVAL;
        if state.problems.is_empty() && state.conflicts.is_empty() && !awaits_rollout {
            self.backoff.reset();
        } else {
            delay = self.backoff.next_delay();
        }
        if !outcome.announced.is_empty() && !outcome.is_held {
            delay = delay.min(COUNTDOWN_INTERVAL);
        }
        self.due = self.last_pass + delay;
        let lines = [&state.pending[..], &state.conflicts, &state.problems].concat();
        lines
            .iter()
            .filter(|line| !self.logged.contains(line))
            .for_each(output::line);
        self.logged = lines;
        Some(state)
    }
}

/// Returns when nothing is left to watch, or when an upgrade has replaced this program. The path unit then starts the
/// new one.
pub fn watch() {
    let program = std::env::current_exe().ok();
    let mut keys = AppliedKeys::default();
    let mut watcher = Watcher::new();
    while std::env::current_exe().ok() == program {
        let configured = &keys.get().manifests;
        if !service::has_files() && !configured.is_set() {
            return;
        }
        watcher.poll(configured, super::sync::run);
        std::thread::sleep(POLL_INTERVAL);
    }
}
