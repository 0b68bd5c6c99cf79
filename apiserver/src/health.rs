//! The API server's health checks. They have upstream's names, which monitors query individually.

use std::sync::Arc;
use std::time::Duration;

use daemon::health::{HealthChecks, HealthScope};
use daemon::{Shutdown, watchdog};
use parking_lot::Mutex;
use raft::RaftStore;

const RAFT_PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// The steps of startup, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum StartupStep {
    Store,
    AuthorizerCaches,
    CustomResources,
    Namespaces,
    Roles,
    PriorityClasses,
    ServiceAllocations,
    KubernetesService,
    Complete,
}

/// As upstream, each of these passes once its part of startup is done. Those with `Complete` are aliases: that work
/// needs no startup step here, or runs in the background, where a user's webhook must not keep the server unready.
const POST_START_CHECKS: [(&str, StartupStep); 25] = {
    use StartupStep::*;
    [
        ("poststarthook/start-apiserver-admission-initializer", Complete),
        ("poststarthook/generic-apiserver-start-informers", AuthorizerCaches),
        ("poststarthook/priority-and-fairness-config-consumer", Complete),
        ("poststarthook/priority-and-fairness-filter", Complete),
        ("poststarthook/storage-object-count-tracker-hook", Complete),
        ("poststarthook/storage-readiness", Store),
        ("poststarthook/start-apiextensions-informers", CustomResources),
        ("poststarthook/start-apiextensions-controllers", CustomResources),
        ("poststarthook/crd-informer-synced", CustomResources),
        ("poststarthook/start-system-namespaces-controller", Namespaces),
        ("poststarthook/start-cluster-authentication-info-controller", Complete),
        ("poststarthook/start-service-ip-repair-controllers", ServiceAllocations),
        ("poststarthook/rbac/bootstrap-roles", Roles),
        (
            "poststarthook/scheduling/bootstrap-system-priority-classes",
            PriorityClasses,
        ),
        ("poststarthook/priority-and-fairness-config-producer", Complete),
        ("poststarthook/bootstrap-controller", KubernetesService),
        ("poststarthook/start-kube-aggregator-informers", Complete),
        ("poststarthook/apiservice-status-local-available-controller", Complete),
        ("poststarthook/apiservice-status-remote-available-controller", Complete),
        ("poststarthook/apiservice-registration-controller", Complete),
        ("poststarthook/apiservice-discovery-controller", Complete),
        ("poststarthook/kube-apiserver-autoregistration", Complete),
        ("autoregister-completion", Complete),
        ("poststarthook/apiservice-openapi-controller", Complete),
        ("poststarthook/apiservice-openapiv3-controller", Complete),
    ]
};

/// The last finished step. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct StartupProgress(Arc<Mutex<Option<StartupStep>>>);

impl StartupProgress {
    pub(crate) fn finish(&self, step: StartupStep) {
        let mut last = self.0.lock();
        // A retry repeats earlier steps.
        *last = Some(step).max(*last);
    }

    fn check(&self, step: StartupStep) -> Result<(), String> {
        if *self.0.lock() >= Some(step) {
            return Ok(());
        }
        Err(format!("the startup step {step:?} has not finished"))
    }
}

pub(crate) fn checks(
    raft: Option<Arc<RaftStore>>,
    progress: &StartupProgress,
    kms: Arc<Mutex<Result<(), String>>>,
) -> HealthChecks {
    let mut health = HealthChecks::new();
    health.add("kms-providers", HealthScope::Ready, move || kms.lock().clone());
    // An alias of `ping`: logs are not buffered, so there is no flush to check.
    health.add("log", HealthScope::Live, || Ok(()));
    if let Some(raft) = raft {
        let store = raft.clone();
        health.add("etcd", HealthScope::Live, move || store.running());
        health.add("etcd-readiness", HealthScope::Ready, move || raft.health());
    }
    let mut add_step = |name, scope, step| {
        let progress = progress.clone();
        health.add(name, scope, move || progress.check(step));
    };
    // The CRDs are the last cache to be loaded.
    add_step("informer-sync", HealthScope::Ready, StartupStep::CustomResources);
    for (name, step) in POST_START_CHECKS {
        add_step(name, HealthScope::Live, step);
    }
    health
}

/// Lets the watchdog see Raft's main loop, which has its own thread.
pub(crate) async fn probe_raft(raft: Arc<RaftStore>, shutdown: Shutdown) {
    let probes = async {
        loop {
            let probe = watchdog::watch("Raft");
            raft.ping().await;
            drop(probe);
            tokio::time::sleep(RAFT_PROBE_INTERVAL).await;
        }
    };
    shutdown.run_until(probes).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_passes_after_its_step_and_readiness_after_all() {
        let progress = StartupProgress::default();
        let health = checks(None, &progress, Arc::new(Mutex::new(Ok(()))));
        let passes = |path: &str| health.respond(path, "").unwrap().0 == 200;
        for (step, check) in [
            (StartupStep::Store, "poststarthook/storage-readiness"),
            (StartupStep::CustomResources, "informer-sync"),
            (StartupStep::Roles, "poststarthook/rbac/bootstrap-roles"),
            (StartupStep::KubernetesService, "poststarthook/bootstrap-controller"),
            (StartupStep::Complete, "autoregister-completion"),
        ] {
            let path = format!("/readyz/{check}");
            assert!(!passes(&path), "{check}");
            progress.finish(step);
            progress.finish(StartupStep::Store);
            assert!(passes(&path), "{check}");
            for endpoint in ["/readyz", "/livez"] {
                assert_eq!(passes(endpoint), step == StartupStep::Complete, "{step:?}");
            }
        }
    }

    #[test]
    fn manual_names_every_check_that_is_not_an_alias() {
        let manual = include_str!("../../docs/operate/monitoring.md");
        for (name, step) in POST_START_CHECKS {
            let is_listed = manual.contains(&format!("`{name}`"));
            assert!(is_listed || step == StartupStep::Complete, "{name}");
        }
    }
}
