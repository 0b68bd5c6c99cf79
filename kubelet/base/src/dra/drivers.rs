//! The registered DRA drivers. During a rolling update a driver has two instances, each with its own socket.

use super::health::DriverHealth;
use super::versions::{DraApiVersion, HEALTH_VERSIONS, VERSIONS};
use super::{DraError, DraManager};
use crate::plugin::PluginClient;
use api::features::Feature;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// How long a driver may be absent before its ResourceSlices are deleted, since it may be upgrading. Same as upstream.
const SLICE_WIPE_DELAY: Duration = Duration::from_secs(30);

/// Registered for as long as it is held.
#[derive(Debug)]
pub struct DriverInstance {
    name: String,
    pub(super) socket: PluginClient,
    pub(super) version: DraApiVersion,
    pub(super) health: Arc<DriverHealth>,
    /// A driver that was killed leaves its socket behind.
    is_reachable: Arc<AtomicBool>,
    changed: watch::Sender<()>,
    _tasks: DropGuard,
}

impl Drop for DriverInstance {
    fn drop(&mut self) {
        self.changed.send_replace(());
    }
}

impl DraManager {
    /// Registers a driver with the newest API version that both sides support.
    ///
    /// # Errors
    ///
    /// If there is no common version.
    pub fn register(
        &self,
        name: &str,
        socket: PluginClient,
        versions: &[String],
    ) -> Result<Arc<DriverInstance>, String> {
        let is_offered = |ours: &str| versions.iter().any(|theirs| theirs == ours);
        let version = VERSIONS.into_iter().find(|ours| is_offered(ours.name)).ok_or_else(|| {
            let supported = VERSIONS.map(|version| version.name).join(", ");
            format!("none of the versions {versions:?} is supported: expected one of {supported}")
        })?;
        tracing::info!(driver = name, version = version.name, "registered DRA driver");
        let health = Arc::new(DriverHealth::new(self.changed.clone()));
        let stop = CancellationToken::new();
        let service = HEALTH_VERSIONS.into_iter().find(|(ours, _)| is_offered(ours));
        if let Some((_, method)) = service.filter(|_| Feature::ResourceHealthStatus.enabled()) {
            let health = health.clone();
            let socket = socket.clone();
            let stop = stop.clone();
            daemon::spawn(async move { stop.run_until_cancelled(health.watch(&socket, method)).await });
        }
        let is_reachable = Arc::new(AtomicBool::new(true));
        daemon::spawn(
            stop.clone()
                .run_until_cancelled_owned(probe(socket.clone(), is_reachable.clone())),
        );
        let instance = Arc::new(DriverInstance {
            name: name.to_owned(),
            socket,
            version,
            health,
            is_reachable,
            changed: self.changed.clone(),
            _tasks: stop.drop_guard(),
        });
        let mut drivers = self.drivers.lock();
        drivers.retain(|driver| driver.strong_count() > 0);
        drivers.push(Arc::downgrade(&instance));
        self.changed.send_replace(());
        Ok(instance)
    }

    fn instances(&self) -> impl Iterator<Item = Arc<DriverInstance>> {
        let all = self.drivers.lock().clone();
        all.into_iter().filter_map(|instance| instance.upgrade())
    }

    pub fn reachable_drivers(&self) -> BTreeSet<String> {
        self.instances()
            .filter(|it| it.is_reachable.load(Relaxed))
            .map(|it| it.name.clone())
            .collect()
    }

    /// The newest instance that responds, or else the newest.
    pub(super) fn driver(&self, name: &str) -> Result<Arc<DriverInstance>, DraError> {
        let found = self
            .instances()
            .filter(|it| it.name == name)
            .max_by_key(|it| it.is_reachable.load(Relaxed));
        found.ok_or_else(|| DraError::NoDriver(name.to_owned()))
    }
}

async fn probe(socket: PluginClient, is_reachable: Arc<AtomicBool>) {
    loop {
        tokio::time::sleep(PROBE_INTERVAL).await;
        is_reachable.store(
            tokio::time::timeout(PROBE_INTERVAL, socket.responds()).await == Ok(true),
            Relaxed,
        );
    }
}

/// Decides when the ResourceSlices of absent drivers are deleted. Pure.
pub struct SliceWipeSchedule {
    /// The empty name stands for the drivers from before the kubelet started.
    last_seen: BTreeMap<String, Instant>,
    is_due: bool,
}

impl SliceWipeSchedule {
    pub fn new(now: Instant) -> Self {
        Self {
            last_seen: [(String::new(), now)].into(),
            is_due: false,
        }
    }

    /// If slices are due for deletion, returns the drivers that keep theirs.
    pub fn observe(&mut self, present: BTreeSet<String>, now: Instant) -> Option<BTreeSet<String>> {
        self.last_seen.extend(present.into_iter().map(|name| (name, now)));
        let count = self.last_seen.len();
        self.last_seen.retain(|_, seen| now < *seen + SLICE_WIPE_DELAY);
        self.is_due |= self.last_seen.len() < count;
        self.is_due.then(|| self.last_seen.keys().cloned().collect())
    }

    pub fn record_deletion(&mut self) {
        self.is_due = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_driver_has_its_own_grace_period() {
        let start = Instant::now();
        let mut schedule = SliceWipeSchedule::new(start);
        let names = |text: &str| text.chars().map(String::from).collect::<BTreeSet<_>>();
        for (second, present, kept) in [
            (10, "ab", None),
            (30, "b", Some("ab")),
            (39, "", None),
            (40, "", Some("b")),
            (59, "b", None),
            (60, "", None),
        ] {
            assert_eq!(
                schedule.observe(names(present), start + Duration::from_secs(second)),
                kept.map(names),
                "{second}"
            );
            schedule.record_deletion();
        }
    }

    #[tokio::test]
    async fn older_instance_takes_over_when_the_newer_one_fails() {
        let root = tempfile::tempdir().unwrap();
        let manager = DraManager::new(root.path());
        let register = || {
            manager
                .register(
                    "d",
                    PluginClient::new(&root.path().join("socket")).unwrap(),
                    &[VERSIONS[0].name.into()],
                )
                .unwrap()
        };
        let old = register();
        let new = register();
        assert!(Arc::ptr_eq(&manager.driver("d").unwrap(), &new));
        new.is_reachable.store(new.socket.responds().await, Relaxed);
        assert!(Arc::ptr_eq(&manager.driver("d").unwrap(), &old));
        drop(old);
        assert!(manager.reachable_drivers().is_empty());
        drop(new);
        assert!(manager.driver("d").is_err());
    }
}
