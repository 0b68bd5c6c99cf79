//! Detects stuck tasks, and stops pinging systemd's watchdog when there is one.
//!
//! A task can get stuck in two ways. Its thread blocks or spins, which [`supervise`] detects by waking the task
//! periodically. Or it awaits something that never happens, which looks like an idle task unless that work is marked
//! with [`watch`]. Waiting for work, for the API server or for leadership is therefore never a stall.
//!
//! Stalls are counted in checks instead of time, so that a suspended process or a clock step adds at most one.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::MissedTickBehavior;

use crate::failure_log::FailureLog;
use crate::weak_list::WeakList;

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// A stall of this length is reported.
const SLOW_AFTER: Duration = Duration::from_secs(60);
/// A stall of this length restarts the daemon. It is far above any real plan on a starved host, because a restart would
/// begin that plan again and never finish it.
const STUCK_AFTER: Duration = Duration::from_secs(600);

pub(crate) static WATCHDOG: Watchdog = Watchdog::new();

/// Marks work that must finish. It counts as stalled until this is dropped.
#[derive(Debug)]
#[must_use]
pub struct Watch(Arc<WatchedTask>);

#[derive(Debug)]
struct WatchedTask {
    name: &'static str,
    /// The number of checks since the task last made progress.
    missed: AtomicU32,
    probe: Notify,
}

/// A task without progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stall {
    pub name: &'static str,
    pub duration: Duration,
}

impl Stall {
    pub(crate) fn is_slow(&self) -> bool {
        self.duration >= SLOW_AFTER
    }

    pub(crate) fn is_stuck(&self) -> bool {
        self.duration >= STUCK_AFTER
    }
}

impl std::fmt::Display for Stall {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let seconds = self.duration.as_secs();
        write!(f, "the task {:?} has made no progress for {seconds}s", self.name)
    }
}

/// Watches work that must not wait for another process without a timeout.
pub fn watch(name: &'static str) -> Watch {
    WATCHDOG.watch(name)
}

/// Runs a task, which counts as stalled while it does not respond to being woken.
pub fn supervise<F: Future + Unpin>(name: &'static str, task: F) -> impl Future<Output = F::Output> {
    watch(name).answer_probes_during(task)
}

impl Watch {
    async fn answer_probes_during<F: Future + Unpin>(self, mut task: F) -> F::Output {
        loop {
            tokio::select! {
                biased;
                () = self.0.probe.notified() => self.0.missed.store(0, Ordering::Relaxed),
                outcome = &mut task => return outcome,
            }
        }
    }
}

#[derive(Debug)]
pub(crate) struct Watchdog(WeakList<WatchedTask>);

impl Watchdog {
    const fn new() -> Self {
        Self(WeakList::new())
    }

    fn watch(&self, name: &'static str) -> Watch {
        Watch(self.0.add(WatchedTask {
            name,
            missed: AtomicU32::new(0),
            probe: Notify::new(),
        }))
    }

    pub(crate) fn longest_stall(&self) -> Option<Stall> {
        let stall = |task: &Arc<WatchedTask>| Stall {
            name: task.name,
            // The latest check may have been a moment ago.
            duration: CHECK_INTERVAL * task.missed.load(Ordering::Relaxed).saturating_sub(1),
        };
        let longest = self.0.live().iter().map(stall).max_by_key(|stall| stall.duration);
        longest.filter(|stall| !stall.duration.is_zero())
    }

    /// Checks all tasks periodically, forever.
    pub(crate) async fn monitor(&self) {
        let failures = FailureLog::new(
            "keep all tasks running",
            "check the host's CPU and disks; systemd restarts the daemon after ten minutes",
        );
        let mut ticks = tokio::time::interval(CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            for task in self.0.live() {
                task.missed.fetch_add(1, Ordering::Relaxed);
                task.probe.notify_one();
            }
            match self.longest_stall().filter(Stall::is_slow) {
                // Without the duration, so that it is logged once.
                Some(stall) => failures.failed(&format_args!("the task {:?} makes no progress", stall.name)),
                None => failures.succeeded(),
            }
        }
    }

    /// Calls `ping` periodically, unless a task is stuck. It runs on the daemon's executor, so the pings also stop when
    /// all of its threads are blocked.
    pub(crate) async fn feed(&self, period: Duration, ping: impl Fn()) {
        let mut ticks = tokio::time::interval(period);
        loop {
            ticks.tick().await;
            match self.longest_stall().filter(Stall::is_stuck) {
                Some(stall) => tracing::error!("{stall}; letting systemd's watchdog restart the daemon"),
                None => ping(),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::pending;

    use tokio::time::{sleep, timeout};

    use super::*;

    const PING_PERIOD: Duration = Duration::from_secs(15);

    fn monitored() -> &'static Watchdog {
        let watchdog: &Watchdog = Box::leak(Box::new(Watchdog::new()));
        tokio::spawn(watchdog.monitor());
        watchdog
    }

    async fn is_fed(watchdog: &Watchdog) -> bool {
        let was_pinged = Cell::new(false);
        let feeding = watchdog.feed(PING_PERIOD, || was_pinged.set(true));
        timeout(PING_PERIOD, feeding).await.unwrap_err();
        was_pinged.get()
    }

    #[tokio::test(start_paused = true)]
    async fn idle_task_is_never_stalled() {
        let watchdog = monitored();
        tokio::spawn(watchdog.watch("standby").answer_probes_during(pending::<()>()));
        sleep(STUCK_AFTER * 3).await;
        assert_eq!(watchdog.longest_stall(), None);
        assert!(is_fed(watchdog).await);
    }

    #[tokio::test(start_paused = true)]
    async fn blocked_task_stops_the_pings_until_it_runs_again() {
        let watchdog = monitored();
        // A blocked thread does not poll its task.
        let task = watchdog.watch("main").answer_probes_during(pending::<()>());
        sleep(STUCK_AFTER + CHECK_INTERVAL).await;
        assert_eq!(watchdog.longest_stall().map(|stall| stall.name), Some("main"));
        assert!(!is_fed(watchdog).await);
        tokio::spawn(task);
        sleep(CHECK_INTERVAL).await;
        assert!(is_fed(watchdog).await);
    }

    #[tokio::test(start_paused = true)]
    async fn long_work_is_reported_well_before_it_stops_the_pings() {
        let watchdog = monitored();
        let work = watchdog.watch("plan");
        sleep(STUCK_AFTER / 2).await;
        assert!(watchdog.longest_stall().is_some_and(|stall| stall.is_slow()));
        assert!(is_fed(watchdog).await);
        sleep(STUCK_AFTER).await;
        assert!(!is_fed(watchdog).await);
        drop(work);
        assert!(is_fed(watchdog).await);
    }

    #[tokio::test(start_paused = true)]
    async fn suspension_is_not_a_stall() {
        let watchdog = monitored();
        let _work = watchdog.watch("plan");
        sleep(CHECK_INTERVAL).await;
        // Unlike a sleep, this skips the timers in between.
        tokio::time::advance(STUCK_AFTER * 10).await;
        assert!(is_fed(watchdog).await);
        assert!(watchdog.longest_stall().is_some_and(|stall| !stall.is_slow()));
    }
}
