//! Holds a logind inhibitor lock that delays shutdown until the pods have terminated, and watches for the shutdown
//! signal.

use daemon::failure_log::FailureLog;
use kubelet_base::dbus::message::{DbusArgument, DbusMessage};
use kubelet_base::dbus::{self, DbusConnection};
use std::io::{Error, Result};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::mpsc::UnboundedSender;

/// The last drop-in file wins, so this must sort after the one from Debian's unattended-upgrades.
const DROP_IN_FILE: &str = "zz-kubelet.conf";
/// The name used by earlier versions.
const LEGACY_DROP_IN_FILE: &str = "99-kubelet.conf";
const DROP_IN_HEADER: &str = "# Written by kubelet for shutdownGracePeriod.";
const LOGIND: &str = "org.freedesktop.login1";
const MANAGER: &str = "org.freedesktop.login1.Manager";
const PATH: &str = "/org/freedesktop/login1";
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);
/// How often, and at what interval, to check that logind has reloaded its configuration.
const RELOAD_POLL_ATTEMPTS: u32 = 20;
const RELOAD_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Makes logind reload its configuration.
const SIGHUP: i32 = 1;

#[derive(Debug)]
pub(super) enum LogindEvent {
    /// logind will delay shutdown while `lock` is open, up to `max_delay`.
    Inhibited { lock: OwnedFd, max_delay: Duration },
    /// Shutdown has started, and logind is waiting.
    ShutdownStarted,
}

#[derive(Clone, Debug)]
pub struct LogindPaths {
    /// The D-Bus system bus socket.
    pub bus: PathBuf,
    /// logind's drop-in directory.
    pub config: PathBuf,
}

impl Default for LogindPaths {
    fn default() -> Self {
        Self {
            bus: dbus::SYSTEM_BUS_SOCKET.into(),
            config: "/etc/systemd/logind.conf.d".into(),
        }
    }
}

/// Watches logind forever on the calling thread, requesting a delay of `period`.
pub(super) fn watch(paths: &LogindPaths, period: Duration, events: &UnboundedSender<LogindEvent>) {
    let failure_log = FailureLog::new(
        "delay node shutdown for pods",
        "check that systemd-logind and D-Bus are running, or set shutdownGracePeriod to 0s",
    );
    while !events.is_closed() {
        let outcome = DbusConnection::connect(&paths.bus)
            .and_then(|bus| listen(bus, &paths.config, period, events, &failure_log));
        if let Err(error) = outcome {
            failure_log.failed(&error);
        }
        std::thread::sleep(RECONNECT_INTERVAL);
    }
}

fn listen(
    mut bus: DbusConnection,
    config: &Path,
    period: Duration,
    events: &UnboundedSender<LogindEvent>,
    failure_log: &FailureLog,
) -> Result<()> {
    let rule = format!("type='signal',interface='{MANAGER}',member='PrepareForShutdown',path='{PATH}'");
    bus.add_match(&rule)?;
    let prolonged = raise_inhibit_delay(&mut bus, config, period);
    let max_delay = max_inhibit_delay(&mut bus)?;
    let mut lock = inhibit(&mut bus)?;
    match prolonged {
        Ok(()) if max_delay >= period => failure_log.succeeded(),
        Ok(()) => failure_log.failed(&format!(
            "logind waits at most {} s, but shutdownGracePeriod is {} s: pods get less time, because a file that sorts after {DROP_IN_FILE} sets InhibitDelayMaxSec",
            max_delay.as_secs(),
            period.as_secs()
        )),
        Err(error) => failure_log.failed(&error),
    }
    // The receiver is dropped when the kubelet exits.
    while events.send(LogindEvent::Inhibited { lock, max_delay }).is_ok() {
        loop {
            let signal = bus.signal()?;
            match (signal.member.as_str(), signal.body_bool()) {
                // A closed receiver is detected with the next lock.
                ("PrepareForShutdown", Some(true)) => events.send(LogindEvent::ShutdownStarted).unwrap_or_default(),
                // The shutdown was cancelled.
                ("PrepareForShutdown", Some(false)) => break,
                _ => {}
            }
        }
        lock = inhibit(&mut bus)?;
    }
    Ok(())
}

fn inhibit(bus: &mut DbusConnection) -> Result<OwnedFd> {
    let arguments = ["shutdown", "kubelet", "Pods have to end first", "delay"].map(DbusArgument::Text);
    let (_, descriptor) = bus.call(DbusMessage::call([LOGIND, PATH, MANAGER, "Inhibit"], &arguments))?;
    descriptor.ok_or_else(|| Error::other("logind returned no inhibitor lock"))
}

fn max_inhibit_delay(bus: &mut DbusConnection) -> Result<Duration> {
    let call = [LOGIND, PATH, "org.freedesktop.DBus.Properties", "Get"];
    let arguments = [MANAGER, "InhibitDelayMaxUSec"].map(DbusArgument::Text);
    let (reply, _) = bus.call(DbusMessage::call(call, &arguments))?;
    let delay = reply
        .body_u64_variant()
        .ok_or_else(|| Error::other("logind did not return InhibitDelayMaxUSec"))?;
    Ok(Duration::from_micros(delay))
}

/// Raises logind's maximum delay to `period`, unless a later drop-in overrides it.
fn raise_inhibit_delay(bus: &mut DbusConnection, config: &Path, period: Duration) -> Result<()> {
    if max_inhibit_delay(bus)? >= period {
        return Ok(());
    }
    std::fs::create_dir_all(config)?;
    let old = config.join(LEGACY_DROP_IN_FILE);
    if std::fs::read_to_string(&old).is_ok_and(|text| text.starts_with(DROP_IN_HEADER)) {
        std::fs::remove_file(&old)?;
    }
    let text = format!("{DROP_IN_HEADER}\n[Login]\nInhibitDelayMaxSec={}\n", period.as_secs());
    std::fs::write(config.join(DROP_IN_FILE), text)?;
    let call = [
        "org.freedesktop.systemd1",
        "/org/freedesktop/systemd1",
        "org.freedesktop.systemd1.Manager",
        "KillUnit",
    ];
    let arguments = [
        DbusArgument::Text("systemd-logind.service"),
        DbusArgument::Text("main"),
        DbusArgument::Number(SIGHUP),
    ];
    bus.call(DbusMessage::call(call, &arguments))?;
    for _ in 0..RELOAD_POLL_ATTEMPTS {
        if max_inhibit_delay(bus)? >= period {
            break;
        }
        std::thread::sleep(RELOAD_POLL_INTERVAL);
    }
    Ok(())
}
