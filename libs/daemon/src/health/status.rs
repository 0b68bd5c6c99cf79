//! The health checks and metrics that all daemons share.

use std::fmt::Debug;
use std::ops::Range;
use std::sync::Arc;

use jiff::Timestamp;
use prometheus::Registry;

use super::metrics::StatusCollector;
use super::verdicts::{Snapshot, Verdict};
use super::{ApiActivity, HealthChecks, HealthScope, plans};
use crate::watchdog::WATCHDOG;

/// A certificate that may be replaced while the daemon runs.
pub trait CertificateValidity: Debug + Send + Sync {
    /// When the current certificate is valid, as Unix timestamps.
    fn validity(&self) -> Option<Range<i64>>;
}

/// Whether a daemon does its job. Plans and stalled tasks are those of the whole process.
#[derive(Clone, Debug)]
pub struct DaemonStatus {
    /// `None` for kube-apiserver.
    pub api: Option<Arc<ApiActivity>>,
    pub client_tls: Arc<dyn CertificateValidity>,
    pub serving_tls: Option<Arc<dyn CertificateValidity>>,
}

impl DaemonStatus {
    /// The standard checks. Only a stuck task fails liveness; the others get `scope`.
    pub fn checks(&self, scope: HealthScope) -> HealthChecks {
        let mut health = HealthChecks::new();
        self.add_checks(&mut health, HealthScope::Live, scope);
        health
    }

    /// Adds the standard checks to the daemon's own.
    pub fn add_checks(&self, health: &mut HealthChecks, main_loop_scope: HealthScope, scope: HealthScope) {
        let mut add = |name: &str, scope: HealthScope, decide: fn(&Snapshot) -> Verdict| {
            let status = self.clone();
            health.add_with_details(name, scope, move || decide(&status.snapshot()));
        };
        add("main-loop", main_loop_scope, Snapshot::main_loop);
        if self.api.is_some() {
            add("api-server", scope, Snapshot::api_server);
            add("informers", scope, Snapshot::informers);
            add("plan", scope, Snapshot::plan);
        }
        add("certificates", scope, Snapshot::certificates);
    }

    pub fn register_metrics(&self, registry: &Registry) {
        match StatusCollector::new(self.clone()) {
            Ok(collector) => crate::metrics::register(registry, collector),
            Err(error) => tracing::error!(%error, "cannot create the health metrics"),
        }
    }

    /// Why the daemon does not do its job, as one short line for its Lease.
    pub fn problem(&self) -> Option<String> {
        self.snapshot().problem()
    }

    pub(super) fn snapshot(&self) -> Snapshot {
        let validities = [
            ("client", self.client_tls.validity()),
            ("serving", self.serving_tls.as_ref().and_then(|tls| tls.validity())),
        ];
        let certificates = validities.into_iter().filter_map(|(usage, validity)| {
            let validity = validity?;
            let start = Timestamp::from_second(validity.start).ok()?;
            Some((usage, start..Timestamp::from_second(validity.end).ok()?))
        });
        let api = self.api.as_deref();
        Snapshot {
            now: Timestamp::now(),
            call_age: api.map(ApiActivity::call_age),
            reachable_for: api.map(ApiActivity::reachable_for).unwrap_or_default(),
            informer_ages: api.map(ApiActivity::informer_ages).unwrap_or_default(),
            plans: plans::statuses(),
            stall: WATCHDOG.longest_stall(),
            certificates: certificates.collect(),
        }
    }
}
