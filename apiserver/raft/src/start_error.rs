//! Store startup errors. Each one names the affected path.

use std::io;
use std::path::{Path, PathBuf};

#[derive(Debug, thiserror::Error)]
pub enum StoreStartError {
    /// An I/O operation failed.
    #[error("{action} {}", path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// A file is corrupt. Starting would lose or invent data.
    #[error("{} is corrupt: {what}", path.display())]
    Damaged { path: PathBuf, what: String },
    /// The configured keys cannot decrypt a file.
    #[error("{}: {why}", path.display())]
    Sealed {
        path: PathBuf,
        /// Which key is missing.
        why: String,
    },
    /// Recovery was requested on an empty data directory.
    #[error("--raft-recover: {} holds no data; use the flag on a server that has the data", path.display())]
    NothingToRecover { path: PathBuf },
    /// The system clock is earlier than the backup being restored.
    #[error("{}: the system clock is earlier than the backup; set the clock first", path.display())]
    ClockBehind { path: PathBuf },
    /// Another process has locked the data directory.
    #[error("{} is in use by another process", path.display())]
    Locked {
        /// The lock file.
        path: PathBuf,
    },
    /// openraft failed to start.
    #[error("start raft: {0}")]
    Raft(String),
}

impl StoreStartError {
    /// Advice for the operator, if the error message has none.
    pub fn remedy(&self) -> Option<&'static str> {
        let Self::Damaged { path, .. } = self else { return None };
        Some(match path.ends_with(super::restore::RESTORE_FILE) {
            true => "run `keelson restore` again",
            false => {
                "check the disk; if `keelson member list` shows a leader, move the data aside with `keelson member set-aside` so that this server rejoins; otherwise see \"Disaster recovery\" in the manual"
            }
        })
    }

    pub(super) fn corrupt(path: &Path, what: impl Into<String>) -> Self {
        Self::Damaged {
            path: path.to_owned(),
            what: what.into(),
        }
    }
}

/// Adds the path to an I/O error.
pub(super) trait PathContext<T> {
    fn with_path(self, action: &'static str, path: &Path) -> Result<T, StoreStartError>;
}

impl<T> PathContext<T> for io::Result<T> {
    fn with_path(self, action: &'static str, path: &Path) -> Result<T, StoreStartError> {
        self.map_err(|source| StoreStartError::Io {
            action,
            path: path.to_owned(),
            source,
        })
    }
}

/// Whether the error means a full disk, an exceeded quota or the file size limit.
pub(super) fn is_disk_full(e: &io::Error) -> bool {
    matches!(
        e.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::FileTooLarge
    )
}
