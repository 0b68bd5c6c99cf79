//! A daemon's named background tasks, none of which may die silently. One that panics either exits the daemon
//! ([`spawn_critical`]) or is restarted ([`spawn_restartable`]). `/debug/tasks` and a metric report their state and
//! that of their recurring work ([`FailureLog`](crate::repeated::Repeated)).

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{GaugeVec, Opts};
use tokio::task::JoinHandle;
use tokio_util::task::AbortOnDropHandle;

use crate::backoff::Backoff;
use crate::failure_log::{self, FailureStreak, TaskStatus};
use crate::watchdog;

/// The initial and maximum delay before restarting a task that panicked.
const RESTART_BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// Shorter failures are left out of the status line, since most are transient.
pub(crate) const PERSISTENT_FAILURE_THRESHOLD: Duration = Duration::from_secs(10);
/// The maximum length of an error in the status line.
const MAX_ERROR_CHARS: usize = 300;
/// More than one, so that a permanent failure hides no later one. systemd drops a notification above 4 KiB.
const MAX_FAILURES_SHOWN: usize = 3;

static RUNNING_TASKS: Mutex<BTreeMap<u64, TaskRecord>> = Mutex::new(BTreeMap::new());

#[derive(Clone, Debug)]
struct TaskRecord {
    name: &'static str,
    since: SystemTime,
    panics: u64,
}

/// Keeps a task registered until dropped.
struct TaskRegistration(u64);

impl TaskRegistration {
    fn new(name: &'static str) -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let number = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let task = TaskRecord {
            name,
            since: SystemTime::now(),
            panics: 0,
        };
        RUNNING_TASKS.lock().insert(number, task);
        Self(number)
    }

    fn record_panic(&self) {
        if let Some(task) = RUNNING_TASKS.lock().get_mut(&self.0) {
            task.panics += 1;
            task.since = SystemTime::now();
        }
    }
}

impl Drop for TaskRegistration {
    fn drop(&mut self) {
        RUNNING_TASKS.lock().remove(&self.0);
    }
}

/// `tokio::spawn` on a boxed future, so that tokio's task code is compiled once per output type instead of once per
/// task.
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    let task: Pin<Box<dyn Future<Output = T> + Send>> = Box::pin(task);
    tokio::spawn(task)
}

/// Spawns a task that the daemon cannot work without. If it panics, the process exits with status 1 and systemd
/// restarts it; otherwise the daemon would look healthy while broken. If it blocks, the [`watchdog`] does the same.
pub fn spawn_critical<T: Send + 'static>(
    name: &'static str,
    task: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    let listed = TaskRegistration::new(name);
    let task: Pin<Box<dyn Future<Output = T> + Send>> = Box::pin(task);
    let task = AbortOnDropHandle::new(spawn(watchdog::supervise(name, task)));
    spawn(async move {
        let _listed = listed;
        match task.await {
            Ok(outcome) => outcome,
            Err(error) if error.is_panic() => {
                tracing::error!(
                    task = name,
                    "a critical task panicked; exiting so that the daemon is restarted"
                );
                std::process::exit(1);
            }
            // The runtime is shutting down and will drop this task.
            Err(_) => std::future::pending().await,
        }
    })
}

/// Spawns a task that may be briefly absent: if it panics, `make` recreates it after a back-off. `about` identifies the
/// instance in the log.
pub fn spawn_restartable<F: Future<Output = ()> + Send + 'static>(
    name: &'static str,
    about: String,
    mut make: impl FnMut() -> F + Send + 'static,
) -> JoinHandle<()> {
    let listed = TaskRegistration::new(name);
    spawn(async move {
        let mut backoff = Backoff::new(RESTART_BACKOFF.0, RESTART_BACKOFF.1);
        while let Err(error) = AbortOnDropHandle::new(spawn(make())).await {
            if !error.is_panic() {
                return;
            }
            listed.record_panic();
            tracing::error!(task = name, about, "a task panicked; restarting it");
            tokio::time::sleep(backoff.next_delay()).await;
        }
    })
}

/// The text of `/debug/tasks`.
pub fn debug_page() -> String {
    let running: Vec<TaskRecord> = RUNNING_TASKS.lock().values().cloned().collect();
    render(&running, &failure_log::task_statuses(), SystemTime::now())
}

/// A one-line summary of persistent failures; empty if there are none.
pub(crate) fn status_line(now: SystemTime) -> String {
    format_status_line(&failure_log::task_statuses(), now)
}

fn format_status_line(work: &BTreeMap<&'static str, TaskStatus>, now: SystemTime) -> String {
    let since = |fails: &FailureStreak| now.duration_since(fails.since).unwrap_or_default();
    let mut lasting: Vec<(&str, &FailureStreak)> = work
        .iter()
        .filter_map(|(what, status)| Some((*what, status.fails.first()?)))
        .filter(|(_, fails)| since(fails) >= PERSISTENT_FAILURE_THRESHOLD)
        .collect();
    lasting.sort_by_key(|(_, fails)| fails.since);
    if lasting.is_empty() {
        return String::new();
    }
    let describe = |(what, fails): &(&str, &FailureStreak)| format!("{what}: {}", single_line(&fails.error));
    let shown = Vec::from_iter(lasting.iter().take(MAX_FAILURES_SHOWN).map(describe));
    let more = match lasting.len() - shown.len() {
        0 => String::new(),
        more => format!(" (and {more} more: /debug/tasks)"),
    };
    format!("fails: {}{more}", shown.join(" | "))
}

/// Shortens an error to one line. A newline would start another field in systemd's protocol.
pub(crate) fn single_line(error: &str) -> String {
    let chars = error.chars().map(|c| if c.is_control() { ' ' } else { c });
    chars.take(MAX_ERROR_CHARS).collect()
}

fn render(running: &[TaskRecord], work: &BTreeMap<&'static str, TaskStatus>, now: SystemTime) -> String {
    let ago = |time: SystemTime| format!("{}s", now.duration_since(time).unwrap_or_default().as_secs());
    let mut text = String::from("# Recurring tasks: last success and current failures\n");
    // Writing to a String cannot fail.
    for (what, status) in work {
        let went_well = status.went_well.map_or("never".to_owned(), |time| ago(time) + " ago");
        let _ = writeln!(text, "{what}: {went_well}");
        for fails in &status.fails {
            let _ = writeln!(
                text,
                "  failing for {}, {} times: {}",
                ago(fails.since),
                fails.times,
                fails.error
            );
        }
    }
    text.push_str("\n# Background tasks and their uptime\n");
    let mut by_name: BTreeMap<&str, Vec<&TaskRecord>> = BTreeMap::new();
    for task in running {
        by_name.entry(task.name).or_default().push(task);
    }
    for (name, tasks) in by_name {
        let youngest = tasks.iter().map(|task| task.since).max().unwrap_or(now);
        let _ = write!(text, "{name}: {}", ago(youngest));
        if tasks.len() > 1 {
            let _ = write!(text, ", {} instances", tasks.len());
        }
        let panics: u64 = tasks.iter().map(|task| task.panics).sum();
        if panics > 0 {
            let _ = write!(text, ", panicked {panics} times");
        }
        text.push('\n');
    }
    text
}

/// Exports the last success time of each recurring task.
pub(crate) struct LastSuccessCollector(GaugeVec);

impl LastSuccessCollector {
    pub(crate) fn new() -> prometheus::Result<Self> {
        let opts = Opts::new(
            "keelson_task_last_success_timestamp_seconds",
            "Unix time of the task's last success, or 0 if it has never succeeded. While some instances fail, the earliest last success among them.",
        );
        Ok(Self(GaugeVec::new(opts, &["task"])?))
    }
}

impl Collector for LastSuccessCollector {
    fn desc(&self) -> Vec<&Desc> {
        self.0.desc()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        self.0.reset();
        for (what, status) in failure_log::task_statuses() {
            let seconds = |time: SystemTime| {
                time.duration_since(SystemTime::UNIX_EPOCH)
                    .unwrap_or_default()
                    .as_secs_f64()
            };
            // A task that has never run has no sample, which is not a failure.
            if status.went_well.is_some() || !status.fails.is_empty() {
                self.0
                    .with_label_values(&[what])
                    .set(status.went_well.map_or(0.0, seconds));
            }
        }
        self.0.collect()
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::sync::Arc;

    use super::*;

    const CHILD_PROCESS_ENV: &str = "KEELSON_TEST_VITAL";

    #[tokio::test]
    async fn critical_task_panic_exits_the_process_but_completion_does_not() {
        if let Some(panics) = std::env::var_os(CHILD_PROCESS_ENV) {
            let task = spawn_critical("test", async move { assert_ne!(panics, "yes") });
            assert!(task.await.is_ok());
            return;
        }
        for (panics, status) in [("yes", Some(1)), ("no", Some(0))] {
            let name = "tasks::tests::critical_task_panic_exits_the_process_but_completion_does_not";
            let child = Command::new(std::env::current_exe().unwrap())
                .args([name, "--exact", "--nocapture"])
                .env(CHILD_PROCESS_ENV, panics)
                .output()
                .unwrap();
            let stdout = String::from_utf8_lossy(&child.stdout);
            assert_eq!(child.status.code(), status, "{stdout}");
            // A failure of the test itself would exit with 101.
            assert!(stdout.contains("running 1 test"), "{stdout}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn restartable_task_is_restarted_until_it_completes() {
        const NAME: &str = "stumbles twice";
        let starts = Arc::new(AtomicU64::new(0));
        let count = starts.clone();
        let task = spawn_restartable(NAME, String::new(), move || {
            let count = count.clone();
            async move { assert_eq!(count.fetch_add(1, Ordering::Relaxed), 2) }
        });
        assert!(RUNNING_TASKS.lock().values().any(|task| task.name == NAME));
        task.await.unwrap();
        assert_eq!(starts.load(Ordering::Relaxed), 3);
        assert!(!RUNNING_TASKS.lock().values().any(|task| task.name == NAME));
    }

    #[test]
    fn debug_page_lists_failures_and_running_tasks() {
        let at = |seconds: u64| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        let task = |name, since: u64, panics| TaskRecord {
            name,
            since: at(since),
            panics,
        };
        let running = [
            task("informer", 10, 0),
            task("informer", 40, 0),
            task("eviction", 90, 1),
        ];
        let fails = FailureStreak {
            since: at(70),
            times: 3,
            error: "refused".into(),
        };
        let lease = TaskStatus {
            went_well: Some(at(60)),
            fails: vec![fails],
        };
        let work = [("renew the lease", lease), ("report", TaskStatus::default())].into();
        let expected = "# Recurring tasks: last success and current failures\nrenew the lease: 40s ago\n  failing for 30s, 3 times: refused\nreport: never\n\n# Background tasks and their uptime\neviction: 10s, panicked 1 times\ninformer: 60s, 2 instances\n";
        assert_eq!(render(&running, &work, at(100)), expected);
    }

    #[test]
    fn status_line_reports_only_persistent_failures() {
        let at = |seconds: u64| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        let failing = |since: u64, error: &str| TaskStatus {
            went_well: None,
            fails: vec![FailureStreak {
                since: at(since),
                times: 1,
                error: error.into(),
            }],
        };
        let mut work = BTreeMap::from([("rotate logs", failing(95, "full")), ("report", TaskStatus::default())]);
        assert_eq!(format_status_line(&work, at(100)), "");
        work.insert("renew the lease", failing(70, "refused\nREADY=0"));
        assert_eq!(
            format_status_line(&work, at(100)),
            "fails: renew the lease: refused READY=0"
        );
        let both = "fails: renew the lease: refused READY=0 | rotate logs: full";
        assert_eq!(format_status_line(&work, at(105)), both);
        work.extend([("mount", failing(96, "busy")), ("pull", failing(97, "denied"))]);
        let all = format!("{both} | mount: busy (and 1 more: /debug/tasks)");
        assert_eq!(format_status_line(&work, at(200)), all);
    }
}
