//! Limits how many backups run at once, and how fast they upload.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::{MAX_CONCURRENT_JOBS, acquire};

const LONG_BACKUP: Duration = Duration::from_mins(10);
/// restic's limit is set when it starts. A backup gets the largest free share of the node's, so the sum never exceeds
/// that. There is one for each slot of either kind.
const BANDWIDTH_DIVISORS: [u64; 2 * MAX_CONCURRENT_JOBS] = [2, 4, 8, 8];

pub(super) struct BackupSlots {
    regular: Arc<Semaphore>,
    /// A long backup changes to one of these, so that other namespaces need not wait for its end.
    long: Arc<Semaphore>,
    free_divisors: Mutex<Vec<u64>>,
}

impl BackupSlots {
    pub(super) fn new() -> Self {
        Self {
            regular: Arc::new(Semaphore::new(MAX_CONCURRENT_JOBS)),
            long: Arc::new(Semaphore::new(MAX_CONCURRENT_JOBS)),
            free_divisors: Mutex::new(BANDWIDTH_DIVISORS.to_vec()),
        }
    }

    /// Waits for a slot, and calls `work` with the number by which it must divide the node's upload limit.
    pub(super) async fn run<F: Future<Output = ()>>(&self, work: impl FnOnce(u64) -> F) {
        let mut slot = acquire(&self.regular).await;
        let share = BandwidthShare::take(&self.free_divisors);
        let mut work = pin!(work(share.divisor));
        let long_slot = async {
            tokio::time::sleep(LONG_BACKUP).await;
            acquire(&self.long).await
        };
        tokio::select! {
            () = &mut work => (),
            long_slot = long_slot => {
                drop(std::mem::replace(&mut slot, long_slot));
                work.await;
            }
        }
    }
}

struct BandwidthShare<'a> {
    divisor: u64,
    free_divisors: &'a Mutex<Vec<u64>>,
}

impl<'a> BandwidthShare<'a> {
    fn take(free_divisors: &'a Mutex<Vec<u64>>) -> Self {
        let mut free = free_divisors.lock();
        free.sort_unstable();
        Self {
            divisor: free.remove(0),
            free_divisors,
        }
    }
}

impl Drop for BandwidthShare<'_> {
    fn drop(&mut self) {
        self.free_divisors.lock().push(self.divisor);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn long_backups_let_others_start_within_the_upload_limit() {
        let slots = BackupSlots::new();
        let started = Mutex::new(Vec::new());
        let endless = || {
            slots.run(|divisor| {
                started.lock().push(divisor);
                std::future::pending::<()>()
            })
        };
        let mut all = pin!(futures_util::future::join_all((0..5).map(|_| endless())));
        for (time, expected) in [(LONG_BACKUP / 2, &[2, 4][..]), (LONG_BACKUP * 9, &[2, 4, 8, 8][..])] {
            assert!(tokio::time::timeout(time, &mut all).await.is_err());
            assert_eq!(*started.lock(), expected);
        }
    }
}
