//! Puts work that calls fence agents under the watchdog. A single call may take as long as the watchdog waits for a
//! stuck task, so the work counts as stalled only once it has exceeded the time that it announced.

use std::time::Duration;

use tokio::sync::watch;

pub(super) struct Progress(watch::Sender<Duration>);

impl Progress {
    /// Announces a step that may take this long.
    pub fn allow(&self, time: Duration) {
        self.0.send_replace(time);
    }
}

/// Runs work that blocks. A panic is passed on.
pub(super) async fn supervised<T: Send + 'static>(
    name: &'static str,
    work: impl FnOnce(&Progress) -> T + Send + 'static,
) -> T {
    let (sender, allowed) = watch::channel(Duration::ZERO);
    let work = tokio::task::spawn_blocking(move || work(&Progress(sender)));
    mark_while_overdue(allowed, || daemon::watchdog::watch(name)).await;
    crate::context::join(work).await
}

/// Holds a mark whenever the allowed time has passed, until the sender is dropped.
async fn mark_while_overdue<M>(mut allowed: watch::Receiver<Duration>, mark: impl Fn() -> M) {
    loop {
        let time = *allowed.borrow_and_update();
        let changed = match tokio::time::timeout(time, allowed.changed()).await {
            Ok(changed) => changed,
            Err(_) => {
                let _mark = mark();
                allowed.changed().await
            }
        };
        if changed.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn work_is_stalled_only_after_the_time_that_it_announced() {
        const TIMEOUT: Duration = Duration::from_secs(600);
        let (sender, allowed) = watch::channel(Duration::ZERO);
        let progress = Progress(sender);
        let marks = Arc::new(());
        let source = Arc::downgrade(&marks);
        let monitor = tokio::spawn(mark_while_overdue(allowed, move || source.upgrade()));
        let is_stalled_after = async |time| {
            sleep(time).await;
            Arc::strong_count(&marks) > 1
        };
        assert!(is_stalled_after(Duration::from_secs(1)).await);
        for _ in 0..3 {
            progress.allow(TIMEOUT);
            assert!(!is_stalled_after(TIMEOUT - Duration::from_secs(1)).await);
        }
        assert!(is_stalled_after(Duration::from_secs(2)).await);
        drop(progress);
        monitor.await.unwrap();
        assert_eq!(Arc::strong_count(&marks), 1);
    }
}
