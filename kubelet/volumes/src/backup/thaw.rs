//! Thaws a file system that a hook has frozen. A volume is only a directory, so `fsfreeze` on it stops every volume of
//! the node, and also the copy after which the `after` hook would end the freeze.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;

/// Leaves alone the short freeze for a snapshot of the node's disk.
pub(super) const MAX_FREEZE: Duration = Duration::from_secs(5);
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
const FITHAW: libc::Ioctl = libc::_IOWR::<libc::c_int>(b'X' as u32, 120);

/// Watches until it is dropped. It has threads of its own, because any other may be blocked in a write.
pub(super) struct FreezeWatch {
    has_thawed: Arc<Mutex<bool>>,
    _stop: mpsc::Sender<()>,
}

impl FreezeWatch {
    /// Keeps changing the modification time of `directory`. Blocks.
    pub(super) fn start(directory: &Path, max_freeze: Duration) -> io::Result<Self> {
        let directory = Arc::new(File::open(directory)?);
        let has_thawed = Arc::new(Mutex::new(false));
        let (stop, stopped) = mpsc::channel();
        let result = has_thawed.clone();
        std::thread::Builder::new().name("freeze-watch".into()).spawn(move || {
            while stopped.recv_timeout(PROBE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let Ok(written) = start_write(directory.clone()) else {
                    continue;
                };
                while written.recv_timeout(max_freeze) == Err(RecvTimeoutError::Timeout) {
                    // Locked first, so that whoever the thaw wakes sees the result.
                    let mut has_thawed = result.lock();
                    // SAFETY: the kernel ignores the argument. The call fails if the disk is only slow.
                    *has_thawed |= unsafe { libc::ioctl(directory.as_raw_fd(), FITHAW, 0) } == 0;
                }
            }
        })?;
        Ok(Self {
            has_thawed,
            _stop: stop,
        })
    }

    /// Blocks during a thaw.
    pub(super) fn has_thawed(&self) -> bool {
        *self.has_thawed.lock()
    }
}

/// The channel gets a message when the write has returned.
fn start_write(directory: Arc<File>) -> io::Result<mpsc::Receiver<()>> {
    let (sender, receiver) = mpsc::channel();
    std::thread::Builder::new().name("freeze-probe".into()).spawn(move || {
        let _ = directory.set_modified(SystemTime::now());
        let _ = sender.send(());
    })?;
    Ok(receiver)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::copy::tests::Disk;

    #[test]
    fn frozen_file_system_is_thawed_as_root() {
        testing::require_programs(&["fsfreeze"]);
        for kind in ["ext4", "xfs"] {
            let disk = Disk::new(kind);
            let volume = disk.0.path().join("source");
            let watch = FreezeWatch::start(&volume, Duration::from_millis(100)).unwrap();
            assert!(!watch.has_thawed());
            // Disk has mounted a file system of its own there.
            disk.sh("mountpoint -q .; fsfreeze --freeze source");
            let written = start_write(Arc::new(File::open(&volume).unwrap())).unwrap();
            let outcome = written.recv_timeout(Duration::from_secs(60));
            disk.sh("fsfreeze --unfreeze source || true");
            assert!(outcome.is_ok() && watch.has_thawed(), "{kind}");
        }
    }
}
