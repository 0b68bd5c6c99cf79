//! Starts the unit for a pending request, again after an interruption, and stops it when the request is out of date.

use std::time::Duration;

use anyhow::{Context as _, Result};
use daemon::failure_log::FailureLog;
use jiff::{SignedDuration, Timestamp};
use keelson_host::backups::maintenance::{self, UNIT};
use keelson_host::cluster::backup_record::{self, BackupRecord};
use keelson_host::system::{block_on, host};

use super::{is_current, record_failure};
use crate::context::{Context, poll_forever};
use crate::legacy::as_agent_or_administrator;

const POLL_INTERVAL: Duration = Duration::from_secs(5);
const MAX_BACKOFF: Duration = Duration::from_secs(300);
const MAX_STARTS: u32 = 3;
/// An older request, as on a node that was off, leaves the work to the next daily backup.
const MAX_REQUEST_AGE: SignedDuration = SignedDuration::from_hours(20);
/// The limits of keelson-backup.service.
const UNIT_PROPERTIES: [&str; 29] = [
    "PartOf=keelson-config.service",
    "EnvironmentFile=-/etc/kubernetes/keelson-backup.env",
    "RuntimeMaxSec=20h",
    // restic then removes its lock.
    "KillSignal=SIGINT",
    "Nice=10",
    "IOSchedulingClass=idle",
    "CapabilityBoundingSet=CAP_DAC_OVERRIDE",
    "NoNewPrivileges=yes",
    "ProtectSystem=full",
    "PrivateTmp=yes",
    "PrivateDevices=yes",
    "ProtectKernelTunables=yes",
    "ProtectKernelModules=yes",
    "ProtectKernelLogs=yes",
    "ProtectControlGroups=yes",
    "ProtectClock=yes",
    "ProtectHostname=yes",
    "ProtectProc=invisible",
    "RestrictAddressFamilies=AF_UNIX AF_INET AF_INET6",
    "RestrictNamespaces=yes",
    "RestrictRealtime=yes",
    "RestrictSUIDSGID=yes",
    "LockPersonality=yes",
    "MemoryDenyWriteExecute=yes",
    "SystemCallArchitectures=native",
    "SystemCallFilter=@system-service",
    "SystemCallErrorNumber=EPERM",
    "UMask=0077",
    "Description=Keelson verification and pruning of volume backups",
];

pub(crate) fn start(context: &Context) {
    let node = context.node.name.clone();
    let shutdown = context.shutdown.clone();
    daemon::tasks::spawn_restartable("volume maintenance", node.clone(), move || {
        let shutdown = shutdown.clone();
        let mut supervisor = Supervisor {
            node: node.clone(),
            request: None,
            starts: 0,
        };
        async move {
            let failures = FailureLog::new("start the maintenance of volume backups", "check `keelson status`");
            let polling = poll_forever(POLL_INTERVAL, MAX_BACKOFF, failures, move || supervisor.poll());
            shutdown.run_until(polling).await;
        }
    });
}

#[derive(Debug, PartialEq, Eq)]
enum Step {
    Wait,
    Start,
    Stop,
    /// The request is out of date.
    Discard,
    GiveUp,
}

struct Observed<'a> {
    node: &'a str,
    request: Timestamp,
    record: &'a BackupRecord,
    is_running: bool,
    /// For this request.
    starts: u32,
    now: Timestamp,
}

fn plan(observed: &Observed<'_>) -> Step {
    // The unit has read the settings once, and must not go on deleting by those that an operator has replaced.
    if observed.record.machine != observed.node || !is_current(observed.record, observed.request) {
        return if observed.is_running { Step::Stop } else { Step::Discard };
    }
    let is_old = observed.now.duration_since(observed.request) > MAX_REQUEST_AGE;
    if observed.is_running {
        Step::Wait
    } else if observed.starts >= MAX_STARTS || is_old {
        Step::GiveUp
    } else {
        Step::Start
    }
}

struct Supervisor {
    node: String,
    request: Option<Timestamp>,
    starts: u32,
}

impl Supervisor {
    fn poll(&mut self) -> Result<()> {
        if maintenance::pending()?.is_none() {
            return Ok(());
        }
        let is_running = host::systemctl_check("is-active", UNIT);
        // Read again, because the unit removes the request before it ends.
        let Some(request) = maintenance::pending()? else {
            return Ok(());
        };
        if self.request.replace(request) != Some(request) {
            self.starts = 0;
        }
        let record = as_agent_or_administrator(|api| block_on(backup_record::read(api))?)?;
        let step = plan(&Observed {
            node: &self.node,
            request,
            record: &record.unwrap_or_default(),
            is_running,
            starts: self.starts,
            now: Timestamp::now(),
        });
        match step {
            Step::Wait => Ok(()),
            Step::Start => {
                self.starts += 1;
                tracing::info!(unit = UNIT, "verifying and pruning the backups of volumes");
                start_unit()
            }
            Step::Stop => host::run("systemctl", &["stop", UNIT]).map(drop),
            Step::Discard => maintenance::finish(request),
            Step::GiveUp => {
                let cause = "the unit was killed, or keelson-agent did not start it in time";
                as_agent_or_administrator(|api| block_on(record_failure(api, request, cause))?)?;
                maintenance::finish(request)
            }
        }
    }
}

fn start_unit() -> Result<()> {
    let program = std::env::current_exe().context("cannot find the path of the keelson binary")?;
    let program = program.to_string_lossy();
    let mut arguments = vec!["--quiet", "--collect", "--unit", UNIT];
    arguments.extend(
        UNIT_PROPERTIES
            .into_iter()
            .flat_map(|property| ["--property", property]),
    );
    arguments.extend([&*program, "volume", "maintain"]);
    host::run("systemd-run", &arguments).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unit_has_the_sandbox_of_the_daily_backup() {
        let unit = include_str!("../../../deploy/systemd/keelson-backup.service");
        let sandbox = unit
            .lines()
            .skip_while(|line| !line.starts_with("CapabilityBoundingSet="));
        let sandbox = Vec::from_iter(sandbox.filter(|line| line.contains('=') && !line.starts_with('#')));
        assert!(
            sandbox.len() > 20 && sandbox.iter().all(|line| UNIT_PROPERTIES.contains(line)),
            "{sandbox:?}"
        );
    }

    #[test]
    fn only_the_node_of_the_last_backup_maintains_the_repositories() {
        let hour = |hour| Timestamp::UNIX_EPOCH + SignedDuration::from_hours(hour);
        for (case, machine, directory, taken, is_running, starts, now, expected) in [
            ("requested", "one", "/b", 0, false, 0, 0, Step::Start),
            ("running", "one", "/b", 0, true, 3, 1, Step::Wait),
            ("interrupted", "one", "/b", 0, false, 2, 1, Step::Start),
            ("killed repeatedly", "one", "/b", 0, false, 3, 1, Step::GiveUp),
            ("timed out", "one", "/b", 0, false, 1, 21, Step::GiveUp),
            ("the node was off", "one", "/b", 0, false, 0, 21, Step::GiveUp),
            ("the settings change during a run", "one", "", 0, true, 1, 1, Step::Stop),
            ("another node took over", "two", "/b", 1, true, 1, 1, Step::Stop),
            ("and the unit has stopped", "two", "/b", 0, false, 1, 1, Step::Discard),
            ("the settings are changing", "one", "", 0, false, 0, 1, Step::Discard),
            ("the settings have changed", "one", "/b", 1, false, 0, 1, Step::Discard),
        ] {
            let record = BackupRecord {
                machine: machine.into(),
                directory: directory.into(),
                taken: Some(hour(taken)),
                problem: None,
            };
            let observed = Observed {
                node: "one",
                request: hour(0),
                record: &record,
                is_running,
                starts,
                now: hour(now),
            };
            assert_eq!(plan(&observed), expected, "{case}");
        }
    }
}
