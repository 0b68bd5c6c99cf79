//! The health of a DRA driver's devices, from its `DRAResourceHealth` stream.

use crate::plugin::PluginClient;
use daemon::backoff::Backoff;
use kubelet_proto::dra_health::{DeviceHealth, HealthStatus, NodeWatchResourcesRequest, NodeWatchResourcesResponse};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::{Code, Status};

/// How long a report is valid unless the driver says otherwise.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_MESSAGE_BYTES: usize = 1024;
const RECONNECT_BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct HealthReport {
    pub health: &'static str,
    pub message: String,
}

impl Default for HealthReport {
    fn default() -> Self {
        Self {
            health: "Unknown",
            message: String::new(),
        }
    }
}

#[derive(Debug)]
pub(super) struct DriverHealth {
    /// With their expiry, by pool and device.
    reports: Mutex<BTreeMap<(String, String), (HealthReport, Instant)>>,
    changed: watch::Sender<()>,
}

impl DriverHealth {
    pub(super) fn new(changed: watch::Sender<()>) -> Self {
        Self {
            reports: Mutex::default(),
            changed,
        }
    }

    pub(super) fn get(&self, pool: &str, device: &str) -> HealthReport {
        let reports = self.reports.lock();
        let found = reports.get(&(pool.to_owned(), device.to_owned()));
        found.map(|(report, _)| report.clone()).unwrap_or_default()
    }

    /// Follows the driver's reports, reconnecting for as long as it implements the call.
    pub(super) async fn watch(&self, socket: &PluginClient, method: &'static str) {
        let mut backoff = Backoff::new(RECONNECT_BACKOFF.0, RECONNECT_BACKOFF.1);
        loop {
            let outcome = self.follow(socket, method).await;
            if !std::mem::take(&mut *self.reports.lock()).is_empty() {
                self.changed.send_replace(());
                backoff.reset();
            }
            match outcome {
                Err(status) if status.code() == Code::Unimplemented => return,
                outcome => tracing::debug!(?outcome, "the health stream of a DRA driver ended"),
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    async fn follow(&self, socket: &PluginClient, method: &'static str) -> Result<(), Status> {
        let mut stream = socket
            .stream::<_, NodeWatchResourcesResponse>(method, NodeWatchResourcesRequest {})
            .await?;
        loop {
            let expiry = self.reports.lock().values().map(|(_, expiry)| *expiry).min();
            let expiry = expiry.unwrap_or_else(|| Instant::now() + DEFAULT_TIMEOUT);
            match tokio::time::timeout_at(expiry, stream.message()).await {
                Ok(message) => match message? {
                    Some(message) => self.update(message.devices, Instant::now()),
                    None => return Ok(()),
                },
                Err(_) => self.update(Vec::new(), Instant::now()),
            }
        }
    }

    /// Records reports and drops expired ones.
    fn update(&self, devices: Vec<DeviceHealth>, now: Instant) {
        let mut reports = self.reports.lock();
        let mut has_changed = false;
        for device in devices {
            let timeout = u32::try_from(device.health_check_timeout_seconds)
                .ok()
                .filter(|seconds| *seconds > 0);
            let expiry = now + timeout.map_or(DEFAULT_TIMEOUT, |seconds| Duration::from_secs(seconds.into()));
            let health = match device.health() {
                HealthStatus::Healthy => "Healthy",
                HealthStatus::Unhealthy => "Unhealthy",
                HealthStatus::Unknown => "Unknown",
            };
            let mut message = device.message;
            if message.len() > MAX_MESSAGE_BYTES {
                let end = (0..=MAX_MESSAGE_BYTES - 3).rfind(|end| message.is_char_boundary(*end));
                message.replace_range(end.unwrap_or(0).., "...");
            }
            let id = device.device.unwrap_or_default();
            let report = HealthReport { health, message };
            let before = reports.insert((id.pool_name, id.device_name), (report.clone(), expiry));
            has_changed |= before.is_none_or(|(before, _)| before != report);
        }
        let count = reports.len();
        reports.retain(|_, (_, expiry)| *expiry > now);
        if has_changed || reports.len() < count {
            self.changed.send_replace(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kubelet_proto::dra_health::DeviceIdentifier;

    #[test]
    fn reports_expire_and_only_changes_are_signalled() {
        let (sender, mut changes) = watch::channel(());
        let health = DriverHealth::new(sender);
        let start = Instant::now();
        let report = DeviceHealth {
            device: Some(DeviceIdentifier {
                pool_name: "p".into(),
                device_name: "d".into(),
            }),
            health: HealthStatus::Unhealthy.into(),
            last_updated_time: 0,
            health_check_timeout_seconds: 10,
            message: "é".repeat(1000),
        };
        for (second, reports, expected) in [
            (0, vec![report.clone()], ("Unhealthy", 1023, true)),
            (5, vec![report], ("Unhealthy", 1023, false)),
            (14, Vec::new(), ("Unhealthy", 1023, false)),
            (15, Vec::new(), ("Unknown", 0, true)),
        ] {
            health.update(reports, start + Duration::from_secs(second));
            let found = health.get("p", "d");
            let has_changed = changes.borrow_and_update().has_changed();
            assert_eq!((found.health, found.message.len(), has_changed), expected, "{second}");
        }
    }
}
