//! Checks that a daemon is healthy after a restart.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, bail};
use jiff::Timestamp;

use super::api::UpgradeApiClient;
use super::installed::{InstalledComponent, UnitStatus};
use crate::release::component::UpgradeComponent;

/// How long a daemon may take to become healthy.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(120);
/// How long it must then stay healthy, because some failures appear only under load.
const STABILITY_PERIOD: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Waits until a daemon that was started after `start` is healthy.
///
/// # Errors
///
/// If it crashes or stays unhealthy.
pub fn wait_until_healthy(
    component: UpgradeComponent,
    installed: &InstalledComponent,
    api: &UpgradeApiClient,
    start: Timestamp,
) -> Result<()> {
    let restarts = UnitStatus::read(component)?.restarts;
    let begin = Instant::now();
    let mut well_since = None;
    loop {
        let unit = UnitStatus::read(component)?;
        if unit.restarts > restarts {
            bail!("the daemon exited and was restarted (see `journalctl -u {component}`)");
        }
        match check_health(component, &unit, installed, api, start) {
            Ok(()) if well_since.get_or_insert_with(Instant::now).elapsed() >= STABILITY_PERIOD => return Ok(()),
            Ok(()) => {}
            Err(error) if begin.elapsed() > HEALTH_TIMEOUT => return Err(error),
            Err(_) => well_since = None,
        }
        thread::sleep(POLL_INTERVAL);
    }
}

fn check_health(
    component: UpgradeComponent,
    unit: &UnitStatus,
    installed: &InstalledComponent,
    api: &UpgradeApiClient,
    start: Timestamp,
) -> Result<()> {
    if !unit.is_active || !unit.runs_binary(&installed.program) {
        return Err(anyhow!("the daemon is not running (see `journalctl -u {component}`)"));
    }
    match component {
        UpgradeComponent::KubeApiserver => api.check_own_server(),
        UpgradeComponent::Kubelet => api.check_node(start),
        _ => Ok(()),
    }
}
