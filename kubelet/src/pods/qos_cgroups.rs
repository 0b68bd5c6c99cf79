//! The CPU weight of the burstable QoS cgroup, which follows the sum of its pods' requests.

use crate::runtime::cgroups::CgroupManager;
use daemon::failure_log::FailureLog;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

/// Applied on a blocking thread, because systemd can be slow.
#[derive(Clone, Debug)]
pub(crate) struct BurstableCpuWeight(Arc<BurstableWeightState>);

#[derive(Debug)]
struct BurstableWeightState {
    /// In millicores.
    newest: AtomicI64,
    setting: Mutex<FailureLog>,
}

impl Default for BurstableCpuWeight {
    fn default() -> Self {
        let trouble = FailureLog::new(
            "set the CPU weight of burstable pods",
            "check that their cgroup is writable",
        );
        Self(Arc::new(BurstableWeightState {
            newest: AtomicI64::new(0),
            setting: Mutex::new(trouble),
        }))
    }
}

impl BurstableCpuWeight {
    pub(super) fn set(&self, cgroups: &CgroupManager, cpu_milli: i64) {
        self.0.newest.store(cpu_milli, Ordering::Release);
        let (state, cgroups) = (self.0.clone(), cgroups.clone());
        tokio::task::spawn_blocking(move || {
            // Serialized, and each write uses the latest value, so that the last request wins.
            let trouble = state.setting.lock();
            match cgroups.set_burstable_weight(state.newest.load(Ordering::Acquire)) {
                Ok(()) => trouble.succeeded(),
                Err(error) => trouble.failed(&format!("{:#}", anyhow::Error::from(error))),
            }
        });
    }
}
