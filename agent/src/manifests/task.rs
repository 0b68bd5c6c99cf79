//! The agent's task. It applies arbitrary objects, so its passes use the administrator's credentials.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use daemon::failure_log::FailureLog;
use daemon::metrics::RegistryExt;
use keelson_host::cluster::config_sealed::SealedValue;
use keelson_host::config::manifest_folder::FileStamp;
use prometheus::{IntGauge, Registry};

use super::state::STATE_FILE;
use super::watcher::{POLL_INTERVAL, Watcher};
use super::{service, sync};
use crate::applied_keys::AppliedKeys;
use crate::context::{Context, poll_forever};

const MAX_BACKOFF: Duration = Duration::from_secs(60);

pub(crate) fn start(context: &Context) {
    if context.node.raft_id.is_none() {
        return;
    }
    let metrics = ManifestMetrics::register(&context.registry).expect("the metrics are valid and registered once");
    let shutdown = context.shutdown.clone();
    // Neither critical nor under the watchdog: a slow webhook or a dead mount must not interrupt fencing, and a restart
    // would cure neither. An alert reports a pass that does not end.
    daemon::tasks::spawn_restartable("manifests", context.node.name.clone(), move || {
        let shutdown = shutdown.clone();
        let mut task = ManifestTask::new(metrics.clone());
        async move {
            let remedy = "check `systemctl status keelson-manifests`";
            let failures = FailureLog::new("control the manifests service", remedy);
            let polling = poll_forever(POLL_INTERVAL, MAX_BACKOFF, failures, move || task.poll());
            shutdown.run_until(polling).await;
        }
    });
}

struct ManifestTask {
    keys: AppliedKeys,
    has_taken_over: bool,
    delegation: FileStamp,
    watcher: Watcher,
    metrics: ManifestMetrics,
}

impl ManifestTask {
    fn new(metrics: ManifestMetrics) -> Self {
        Self {
            keys: AppliedKeys::default(),
            has_taken_over: false,
            delegation: None,
            watcher: Watcher::new(),
            metrics,
        }
    }

    fn poll(&mut self) -> Result<()> {
        let configured = self.keys.get().manifests.clone();
        let has_work = configured.is_set() || service::has_files();
        if has_work && !self.has_taken_over {
            service::take_over()?;
            self.has_taken_over = true;
        }
        let delegation = service::delegation();
        if delegation != self.delegation {
            // As a new process would, so that the time in which the service was stopped does not count.
            self.watcher = Watcher::new();
            self.delegation = delegation;
        }
        match (has_work, delegation.is_some()) {
            (true, true) => self.watch(&configured),
            (true, false) => {
                // That the service is stopped is a problem, as in `keelson status`.
                self.metrics.record(0, 1);
                if configured.is_set() && !Path::new(STATE_FILE).exists() {
                    // The path unit does not notice the key.
                    service::start()?;
                }
            }
            (false, true) => service::stop()?,
            (false, false) => self.metrics.record(0, 0),
        }
        Ok(())
    }

    fn watch(&mut self, configured: &SealedValue) {
        let state = self.watcher.poll(configured, |options| {
            let lock = sync::lock()?;
            // It may have stopped while this waited for the lock.
            ensure!(service::delegation().is_some(), "{} has stopped", service::SERVICE);
            sync::run_locked(options, &lock)
        });
        if let Some(state) = state {
            self.metrics
                .record(state.objects.len(), state.problems.len() + state.conflicts.len());
        }
    }
}

#[derive(Clone)]
struct ManifestMetrics {
    objects: IntGauge,
    problems: IntGauge,
    last_pass: IntGauge,
}

impl ManifestMetrics {
    fn register(registry: &Registry) -> prometheus::Result<Self> {
        Ok(Self {
            objects: registry.int_gauge(
                "keelson_manifests_objects",
                "Number of objects that this node maintains from manifests.",
            )?,
            problems: registry.int_gauge(
                "keelson_manifests_problems",
                "Number of problems with this node's manifests, which `keelson status` lists.",
            )?,
            last_pass: registry.int_gauge(
                "keelson_manifests_last_pass_timestamp_seconds",
                "Unix time at which this node last finished a pass over the manifests, or had none to apply.",
            )?,
        })
    }

    fn record(&self, objects: usize, problems: usize) {
        let count = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
        self.objects.set(count(objects));
        self.problems.set(count(problems));
        self.last_pass.set(jiff::Timestamp::now().as_second());
    }
}
