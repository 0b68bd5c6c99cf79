//! Detects changes to files by polling, and reloads them.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use crate::Shutdown;

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The modification time and size of some files at one point in time. The default is empty.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FileStamps(Vec<Option<(SystemTime, u64)>>);

impl FileStamps {
    /// The current stamps. A missing file is recorded too.
    pub fn read<P: AsRef<Path>>(paths: &[P]) -> Self {
        let look = |path: &P| {
            let about = std::fs::metadata(path.as_ref()).ok()?;
            Some((about.modified().ok()?, about.len()))
        };
        Self(paths.iter().map(look).collect())
    }

    /// Updates the stamps and returns whether they changed.
    pub fn refresh<P: AsRef<Path>>(&mut self, paths: &[P]) -> bool {
        let now = Self::read(paths);
        std::mem::replace(self, now.clone()) != now
    }
}

/// Calls `reload` whenever one of the files changes, until shutdown. Retries while it fails, because related files are
/// not written atomically. Each error is logged once, and the last good state stays in use.
pub async fn reload_on_change<E: Display>(
    what: &str,
    paths: Vec<PathBuf>,
    shutdown: Shutdown,
    mut reload: impl FnMut() -> Result<(), E>,
) {
    let mut seen = FileStamps::read(&paths);
    let mut last_error = String::new();
    while shutdown.run_until(tokio::time::sleep(POLL_INTERVAL)).await.is_some() {
        let now = FileStamps::read(&paths);
        if now == seen {
            continue;
        }
        match reload() {
            Ok(()) => {
                seen = now;
                last_error.clear();
                tracing::info!(what, "reloaded");
            }
            Err(error) => {
                let error = format!("{error:#}");
                if error != last_error {
                    tracing::warn!(
                        error,
                        "cannot reload {what}; keeping the previous version until this is fixed"
                    );
                    last_error = error;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_is_reported_once() {
        let directory = tempfile::tempdir().unwrap();
        let paths = [directory.path().join("a"), directory.path().join("b")];
        let mut seen = FileStamps::default();
        assert!(seen.refresh(&paths), "two missing files");
        assert!(!seen.refresh(&paths));
        std::fs::write(&paths[1], "x").unwrap();
        assert!(seen.refresh(&paths));
        assert!(!seen.refresh(&paths));
        std::fs::write(&paths[1], "xy").unwrap();
        assert!(seen.refresh(&paths));
        std::fs::remove_file(&paths[1]).unwrap();
        assert!(seen.refresh(&paths));
    }

    #[tokio::test(start_paused = true)]
    async fn failed_reload_is_retried_until_it_succeeds() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a");
        let shutdown = Shutdown::new();
        let (mut calls, stop) = (0, shutdown.clone());
        let changing = async {
            tokio::time::sleep(POLL_INTERVAL / 2).await;
            std::fs::write(&path, "x").unwrap();
        };
        let following = reload_on_change("a file", vec![path.clone()], shutdown, || {
            calls += 1;
            match calls {
                3 => {
                    stop.request();
                    Ok(())
                }
                _ => Err("not yet"),
            }
        });
        tokio::join!(changing, following);
        assert_eq!(calls, 3);
    }
}
