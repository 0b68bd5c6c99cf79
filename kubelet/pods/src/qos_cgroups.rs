//! Keeps the CPU weight and memory protection of the QoS cgroups at the sum of their pods' requests.

use daemon::failure_log::FailureLog;
use kubelet_base::runtime::cgroups::{CgroupManager, QosRequests};
use parking_lot::Mutex;
use std::sync::Arc;

/// Writes on a blocking thread, because systemd can be slow.
#[derive(Debug)]
pub(super) struct QosCgroupUpdater {
    cgroups: CgroupManager,
    newest: Mutex<QosRequests>,
    failures: Mutex<FailureLog>,
}

impl QosCgroupUpdater {
    pub(super) fn new(cgroups: CgroupManager) -> Arc<Self> {
        let failures = FailureLog::new("update the cgroups of the QoS classes", "check that they are writable");
        Arc::new(Self {
            cgroups,
            newest: Mutex::default(),
            failures: Mutex::new(failures),
        })
    }

    pub(super) fn set(self: &Arc<Self>, requests: QosRequests) {
        *self.newest.lock() = requests;
        let updater = self.clone();
        tokio::task::spawn_blocking(move || {
            // Serialized, and each write uses the latest value, so that the last request wins.
            let failures = updater.failures.lock();
            let newest = *updater.newest.lock();
            match updater.cgroups.set_qos_requests(newest) {
                Ok(()) => failures.succeeded(),
                Err(error) => failures.failed(&error),
            }
        });
    }
}
