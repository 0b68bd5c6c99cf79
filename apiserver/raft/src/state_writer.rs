//! The thread that copies the applied state to sled.
//!
//! No data depends on that copy, so it must not take the disk space that the log and snapshots need. When space is
//! short or a write fails, it is deleted, and rewritten later.

use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use super::disk::{BackgroundJob, Disk};
use super::load_ranges;
use super::state_file::StateFile;
use super::state_machine::{AppliedState, STATE_FLUSH_INTERVAL};

/// Limits the history saved at clean shutdown, so that shutdown stays fast.
const MAX_SAVED_HISTORY_BYTES: usize = 16 << 20;
/// An open sled database keeps tens of megabytes after a burst, whatever its cache size. It is therefore closed when
/// the backlog is below the first size, and reopened at the second, which bounds the writes left for shutdown.
const CLOSE_BELOW_BYTES: usize = 512 << 10;
const REOPEN_AT_BYTES: usize = 8 << 20;
/// Space left for the log between two snapshots, and for the rest of the host.
const RESERVED_BYTES: u64 = 128 << 20;
/// sled's files usually take about twice the size of what was written.
const SPACE_AMPLIFICATION: u64 = 3;
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(60);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(3600);

/// The thread that writes to sled. If dropped, it exits without writing the clean-shutdown marker.
#[derive(Debug)]
pub(super) struct StateWriter {
    stop: Option<mpsc::Sender<()>>,
    writing: Option<BackgroundJob<()>>,
}

impl StateWriter {
    pub(super) fn start(disk: &dyn Disk, applied: Arc<AppliedState>, file: StateFile) -> std::io::Result<Self> {
        let (stop, stopped) = mpsc::channel();
        let run = move || write_state(&applied, file, &stopped);
        let writing = BackgroundJob::start(disk, "store-state", run)?;
        Ok(Self {
            stop: Some(stop),
            writing: Some(writing),
        })
    }

    /// Flushes the remaining changes and writes the clean-shutdown marker.
    pub(super) fn close(self) {
        if let Some(stop) = &self.stop {
            // If the writer has exited, it already logged the reason.
            let _ = stop.send(());
        }
    }
}

impl Drop for StateWriter {
    fn drop(&mut self) {
        drop(self.stop.take());
        if self.writing.take().is_some_and(|writing| writing.join().is_err()) {
            tracing::warn!("the state writer panicked, the next start rebuilds the state");
        }
    }
}

fn write_state(applied: &AppliedState, mut file: StateFile, stopped: &mpsc::Receiver<()>) {
    let mut backoff = RetryBackoff::default();
    let mut signal = stopped.recv_timeout(STATE_FLUSH_INTERVAL);
    while signal == Err(RecvTimeoutError::Timeout) {
        // Does not pause once shutdown has begun.
        let mut pause = |duration| {
            if signal == Err(RecvTimeoutError::Timeout) {
                signal = stopped.recv_timeout(duration);
            }
        };
        if backoff.is_due(Instant::now())
            && let Err(reason) = write_backlog(applied, &mut file, &mut pause)
        {
            discard(applied, &mut file, &mut backoff, &reason);
        }
        pause(STATE_FLUSH_INTERVAL);
    }
    if signal.is_ok()
        && let Err(reason) = write_for_shutdown(applied, &mut file)
    {
        discard(applied, &mut file, &mut backoff, &reason);
    }
}

fn write_backlog(applied: &AppliedState, file: &mut StateFile, pause: impl FnMut(Duration)) -> Result<(), String> {
    let backlog = applied.backlog_bytes();
    check_space(file.free_bytes(), applied.machine.bytes(), backlog)?;
    let is_below = |limit| backlog.is_some_and(|bytes| bytes < limit);
    if !file.is_open() && is_below(REOPEN_AT_BYTES) {
        return Ok(());
    }
    applied.flush(file, pause)?;
    if is_below(CLOSE_BELOW_BYTES) {
        file.release()?;
    }
    Ok(())
}

fn write_for_shutdown(applied: &AppliedState, file: &mut StateFile) -> Result<(), String> {
    check_space(file.free_bytes(), applied.machine.bytes(), applied.backlog_bytes())?;
    applied.flush(file, |_| {})?;
    let split_keys = load_ranges::split_keys(&applied.consistent_view().entries);
    applied
        .machine
        .with_history(MAX_SAVED_HISTORY_BYTES, |compacted, history| {
            file.close(split_keys, compacted, history)
        })
}

/// Checks that a snapshot and the reserve still fit after writing the backlog, or without one the whole state.
fn check_space(free: Option<u64>, state: u64, backlog: Option<usize>) -> Result<(), String> {
    let written = backlog.map_or(state, |bytes| bytes as u64);
    let needed = written * SPACE_AMPLIFICATION + state + RESERVED_BYTES;
    match free {
        Some(free) if free < needed => Err(format!(
            "{} MiB of disk space are free, {} MiB are needed",
            free >> 20,
            needed.div_ceil(1 << 20)
        )),
        _ => Ok(()),
    }
}

fn discard(applied: &AppliedState, file: &mut StateFile, backoff: &mut RetryBackoff, reason: &str) {
    let is_first = backoff.record_failure(Instant::now());
    if is_first {
        tracing::warn!(
            directory = %file.dir().display(),
            reason,
            "cannot keep the state database, deleting it: check this disk and free up space. No data is lost, but clients must relist after a restart"
        );
    }
    applied.request_rewrite();
    if let Err(error) = file.wipe()
        && is_first
    {
        tracing::warn!(directory = %file.dir().display(), %error, "cannot delete the state database");
    }
}

/// A successful rewrite does not reset the delay, because it may be what fills the disk again. Only time does.
#[derive(Default)]
struct RetryBackoff {
    retry_at: Option<Instant>,
    delay: Duration,
}

impl RetryBackoff {
    fn is_due(&self, now: Instant) -> bool {
        self.retry_at.is_none_or(|retry_at| now >= retry_at)
    }

    /// Returns whether this failure starts a new series.
    fn record_failure(&mut self, now: Instant) -> bool {
        let is_first = self.retry_at.is_none_or(|retry_at| now > retry_at + MAX_RETRY_DELAY);
        self.delay = if is_first {
            FIRST_RETRY_DELAY
        } else {
            MAX_RETRY_DELAY.min(self.delay * 2)
        };
        self.retry_at = Some(now + self.delay);
        is_first
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_leave_space_for_a_snapshot_and_the_log() {
        let state = 40 << 20;
        for (backlog, needed) in [(Some(0), 168 << 20), (Some(10 << 20), 198 << 20), (None, 288 << 20)] {
            assert_eq!(check_space(Some(needed), state, backlog), Ok(()));
            assert!(check_space(Some(needed - 1), state, backlog).is_err());
        }
        assert_eq!(check_space(None, state, None), Ok(()));
    }

    #[test]
    fn repeated_failures_back_off_and_are_reported_once() {
        let mut backoff = RetryBackoff::default();
        let mut now = Instant::now();
        for minutes in [1, 2, 4, 8, 16, 32, 60, 60] {
            assert!(backoff.is_due(now));
            assert_eq!(backoff.record_failure(now), minutes == 1);
            now += Duration::from_secs(minutes * 60);
            assert!(!backoff.is_due(now - Duration::from_secs(1)));
        }
        assert!(backoff.record_failure(now + MAX_RETRY_DELAY * 2));
    }
}
