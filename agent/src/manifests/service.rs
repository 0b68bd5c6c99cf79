//! The units `keelson-manifests.path` and `.service`, which turn the manifests on and off.
//!
//! The service runs `keelson manifests watch`. While the agent runs, a drop-in replaces that process with a mark that
//! tells the agent to do the work, so only one of them ever does. systemd removes the drop-in however the agent ends.
//! The service then runs the installed program again, which after a rollback is the earlier release.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use anyhow::{Context, Result};
use keelson_host::config::manifest_folder::{self as folder, FileStamp};
use keelson_host::node::agent;
use keelson_host::node::services::{self, MANIFESTS_PATH_UNIT};
use keelson_host::system::{host, timer};

use super::state::{ManifestState, STATE_FILE};
use super::sync::LOCK_FILE;
use super::{FOLDER, sources};

pub(super) const SERVICE: &str = "keelson-manifests.service";
/// Exists while the service is active without a process of its own.
const MARK_FILE: &str = "/run/keelson-manifests/delegated";

pub fn enable() -> Result<()> {
    // If the folder is lost, an empty one would hide that.
    if ManifestState::load().is_ok_and(|state| state.objects.iter().all(|object| sources::is_configured(&object.file)))
    {
        // Whoever can write here controls the cluster.
        let created = DirBuilder::new().recursive(true).mode(0o700).create(FOLDER);
        created.with_context(|| format!("cannot create {FOLDER}"))?;
    }
    enable_units()
}

fn enable_units() -> Result<()> {
    timer::install_units([
        (
            SERVICE,
            include_str!("../../../deploy/systemd/keelson-manifests.service"),
        ),
        (
            MANIFESTS_PATH_UNIT,
            include_str!("../../../deploy/systemd/keelson-manifests.path"),
        ),
    ])?;
    host::run("systemctl", &["enable", "--quiet", "--now", MANIFESTS_PATH_UNIT]).map(drop)
}

pub(super) fn start() -> Result<()> {
    enable_units()?;
    host::run("systemctl", &["start", SERVICE]).map(drop)
}

/// The path unit starts it again when there are files.
pub(super) fn stop() -> Result<()> {
    host::run("systemctl", &["stop", SERVICE]).map(drop)
}

pub fn is_active() -> bool {
    host::systemctl_check("is-active", MANIFESTS_PATH_UNIT)
}

/// The path unit's condition, or the agent's.
pub fn has_work() -> bool {
    has_files() || services::known_keys().manifests.is_set()
}

pub(super) fn has_files() -> bool {
    Path::new(STATE_FILE).exists() || fs::read_dir(FOLDER).is_ok_and(|mut entries| entries.next().is_some())
}

/// `None` unless the work is the agent's. It changes with each start of the service.
pub(super) fn delegation() -> FileStamp {
    folder::stamp(Path::new(MARK_FILE))
}

/// Lasts until the agent ends. A stopped service stays stopped.
pub(super) fn take_over() -> Result<()> {
    for (path, text) in drop_ins() {
        let directory = Path::new(&path).parent().context("a drop-in has no directory")?;
        let written = fs::create_dir_all(directory).and_then(|()| fs::write(&path, text));
        written.with_context(|| format!("cannot write {path}"))?;
    }
    host::run("systemctl", &["daemon-reload"])?;
    // Nodes that were set up by release 0.1.0 have no such unit.
    if host::run("systemctl", &["cat", SERVICE]).is_ok() {
        host::run("systemctl", &["try-restart", SERVICE])?;
    }
    Ok(())
}

/// The agent's comes first, because it undoes the other. They are in `/run`, so a reboot removes them too.
fn drop_ins() -> [(String, String); 2] {
    let path = |unit| format!("/run/systemd/system/{unit}.d/manifests-in-agent.conf");
    let of_agent = path(agent::UNIT);
    let of_service = path(SERVICE);
    // One command, because the reload removes it from the unit. After the stop, the path unit starts the service again.
    let hand_back = format!(
        "[Service]
ExecStopPost=-+/bin/sh -c 'rm -f {of_service} {MARK_FILE} {of_agent}; systemctl daemon-reload; systemctl stop --no-block {SERVICE}'
"
    );
    // With the lock, a stop waits for the pass in progress. An agent that keeps failing must not exhaust the start limit.
    let delegate = format!(
        "[Unit]
StartLimitIntervalSec=0

[Service]
RemainAfterExit=yes
RuntimeDirectory=keelson-manifests
ExecStart=
ExecStart=touch {MARK_FILE}
ExecStop=-flock {LOCK_FILE} rm -f {MARK_FILE}
"
    );
    [(of_agent, hand_back), (of_service, delegate)]
}
