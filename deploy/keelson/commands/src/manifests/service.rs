//! The service that watches the folder. A path unit starts it, so it runs only on nodes that use the folder.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use daemon::backoff::Backoff;
use keelson_host::config::manifest_folder as folder;
use keelson_host::node::{files, services};
use keelson_host::system::{host, output};

use super::state::{ManifestState, STATE_FILE};
use super::sync::{self, PassOptions, PassOutcome};
use super::{FOLDER, sources};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
const INITIAL_BACKOFF: Duration = Duration::from_secs(5);
/// Changes made in the cluster are reverted this often.
const RESYNC_INTERVAL: Duration = Duration::from_secs(300);
/// The interval while objects wait to be pruned, and the most that one pass counts toward their delay.
const COUNTDOWN_INTERVAL: Duration = Duration::from_secs(60);

pub fn enable() -> Result<()> {
    // If the folder is lost, an empty one would hide that.
    if ManifestState::load().is_ok_and(|state| state.objects.iter().all(|object| sources::is_configured(&object.file)))
    {
        // Whoever can write here controls the cluster.
        let created = DirBuilder::new().recursive(true).mode(0o700).create(FOLDER);
        created.with_context(|| format!("cannot create {FOLDER}"))?;
    }
    services::enable_manifests()
}

pub(super) fn is_active() -> bool {
    host::run("systemctl", &["is-active", "--quiet", services::MANIFESTS_PATH_UNIT]).is_ok()
}

/// The path unit's condition, or the agent's.
pub(super) fn has_work() -> bool {
    has_files() || services::known_keys().manifests.is_set()
}

fn has_files() -> bool {
    Path::new(STATE_FILE).exists() || fs::read_dir(FOLDER).is_ok_and(|mut entries| entries.next().is_some())
}

/// A value from a file that is too large to parse at every poll.
#[derive(Default)]
struct ParsedFile<T> {
    stamp: folder::FileStamp,
    value: T,
}

impl<T> ParsedFile<T> {
    /// After an error, the value stays and the next call tries again.
    fn refresh(&mut self, path: &Path, parse: impl FnOnce() -> Result<T>) -> &T {
        let stamp = folder::stamp(path);
        if stamp != self.stamp
            && let Ok(value) = parse()
        {
            *self = Self { stamp, value };
        }
        &self.value
    }
}

/// Returns when nothing is left to watch, or when an upgrade has replaced this program. The path unit then starts the
/// new one.
pub(super) fn watch() {
    let mut backoff = Backoff::new(INITIAL_BACKOFF, RESYNC_INTERVAL);
    let mut seen = None;
    let mut due = Instant::now();
    let mut logged = Vec::new();
    let mut last_pass = Instant::now();
    let program = std::env::current_exe().ok();
    let mut revision = ParsedFile::default();
    while std::env::current_exe().ok() == program {
        let configured = revision.refresh(Path::new(files::REVISION_FILE), || {
            Ok(files::applied()?.unwrap_or_default().sealed.manifests)
        });
        if !has_files() && !configured.is_set() {
            return;
        }
        let found = Some((folder::fingerprint(Path::new(FOLDER)), configured.clone()));
        if found != seen {
            // Applied after one quiet interval, so that a copy in progress can finish.
            (seen, due) = (found, Instant::now());
            backoff.reset();
        } else if due <= Instant::now() {
            let options = PassOptions {
                elapsed: last_pass.elapsed().min(COUNTDOWN_INTERVAL),
                ..PassOptions::default()
            };
            let (state, outcome) =
                sync::run(&options).unwrap_or_else(|error| (ManifestState::failed(&error), PassOutcome::default()));
            last_pass = Instant::now();
            let mut delay = RESYNC_INTERVAL;
            if state.problems.is_empty() && state.conflicts.is_empty() {
                backoff.reset();
            } else {
                delay = backoff.next_delay();
            }
            if !outcome.announced.is_empty() && !outcome.is_held {
                delay = delay.min(COUNTDOWN_INTERVAL);
            }
            due = last_pass + delay;
            let lines = [state.pending, state.conflicts, state.problems].concat();
            lines
                .iter()
                .filter(|line| !logged.contains(*line))
                .for_each(output::line);
            logged = lines;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_is_parsed_again_only_after_a_change_or_an_error() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("revision.json");
        let mut file = ParsedFile::default();
        fs::write(&path, "a").unwrap();
        assert_eq!(*file.refresh(&path, || Ok(1)), 1);
        assert_eq!(*file.refresh(&path, || Ok(2)), 1);
        fs::write(&path, "ab").unwrap();
        assert_eq!(*file.refresh(&path, || anyhow::bail!("unreadable")), 1);
        assert_eq!(*file.refresh(&path, || Ok(3)), 3);
        fs::remove_file(&path).unwrap();
        assert_eq!(*file.refresh(&path, || Ok(0)), 0);
    }
}
