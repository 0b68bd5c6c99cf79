//! systemd's service notification protocol (sd_notify(3)). Without systemd (`NOTIFY_SOCKET` unset) every call does nothing.

use std::os::fd::{AsFd, FromRawFd, OwnedFd};
use std::time::{Duration, SystemTime};

use sd_notify::NotifyState;

use crate::watchdog::WATCHDOG;
use crate::{Shutdown, tasks};

/// How often the status text for `systemctl status` is updated.
const STATUS_UPDATE_INTERVAL: Duration = Duration::from_secs(5);

/// Sends `READY=1`, then keeps the status text up to date with failing tasks and pings the watchdog if the unit has
/// one.
pub fn ready(shutdown: &Shutdown) {
    send(&[NotifyState::Ready]);
    if std::env::var_os("NOTIFY_SOCKET").is_some() {
        crate::spawn(publish_status(shutdown.clone()));
    }
    if let Some(period) = watchdog_period() {
        crate::spawn(feed_watchdog(period, shutdown.clone()));
    }
}

/// Like [`ready`], for a unit without `WatchdogSec=`, because it also starts releases that do not ping the watchdog.
pub fn ready_with_watchdog(shutdown: &Shutdown, timeout_seconds: u32) {
    if std::env::var_os("NOTIFY_SOCKET").is_some() && watchdog_period().is_none() {
        send(&[NotifyState::WatchdogUsec(timeout_seconds.saturating_mul(1_000_000))]);
        let period = Duration::from_secs(timeout_seconds.into()) / 2;
        crate::spawn(feed_watchdog(period, shutdown.clone()));
    }
    ready(shutdown);
}

/// Sends `STOPPING=1`.
pub(crate) fn stopping() {
    send(&[NotifyState::Stopping]);
}

/// Maintains the status text of `systemctl status`, which `keelson status` shows too. It is empty while nothing is
/// failing.
async fn publish_status(shutdown: Shutdown) {
    let mut ticks = tokio::time::interval(STATUS_UPDATE_INTERVAL);
    let mut published = String::new();
    while shutdown.run_until(ticks.tick()).await.is_some() {
        let status = tasks::status_line(SystemTime::now());
        if status != published {
            send(&[NotifyState::Status(&status)]);
            published = status;
        }
    }
}

/// Adds a socket to systemd's file descriptor store, so that it stays open across a restart and new connections wait.
/// The unit needs `FileDescriptorStoreMax`.
pub fn store_socket(name: &str, socket: &impl AsFd) {
    let state = [NotifyState::FdStore, NotifyState::FdName(name)];
    if let Err(error) = sd_notify::notify_with_fds(&state, &[socket.as_fd()]) {
        tracing::debug!(%error, name, "cannot store the socket with systemd");
    }
}

/// Removes a socket from systemd's file descriptor store.
pub fn remove_stored_socket(name: &str) {
    send(&[NotifyState::FdStoreRemove, NotifyState::FdName(name)]);
}

/// The sockets that systemd stored or opened for this daemon, by name. Only the first call returns them.
pub fn take_inherited_sockets() -> Vec<(String, OwnedFd)> {
    static TAKEN: std::sync::atomic::AtomicBool = std::sync::atomic::AtomicBool::new(false);
    if TAKEN.swap(true, std::sync::atomic::Ordering::SeqCst) {
        return Vec::new();
    }
    let Ok(all) = sd_notify::listen_fds_with_names() else {
        return Vec::new();
    };
    // SAFETY: the protocol gives these descriptors to this process, and the flag above ensures that they are taken
    // only once.
    all.map(|(number, name)| (name, unsafe { OwnedFd::from_raw_fd(number) }))
        .collect()
}

fn send(state: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(state) {
        tracing::debug!(%error, "cannot notify systemd");
    }
}

/// Half of `WATCHDOG_USEC`, as sd_watchdog_enabled(3) advises; `None` when it is unset or meant for another process.
fn watchdog_period() -> Option<Duration> {
    let for_us = std::env::var("WATCHDOG_PID").map_or(true, |pid| pid == std::process::id().to_string());
    let micros: u64 = std::env::var("WATCHDOG_USEC").ok()?.parse().ok()?;
    (for_us && micros > 1).then(|| Duration::from_micros(micros / 2))
}

async fn feed_watchdog(period: Duration, shutdown: Shutdown) {
    let feeding = WATCHDOG.feed(period, || send(&[NotifyState::Watchdog]));
    shutdown.run_until(feeding).await;
}
