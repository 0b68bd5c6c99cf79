//! Cuts a host that rehearses a restore off from the network.
//!
//! The copy has the live cluster's keys, addresses and credentials, and so do its pods. Turning features off one by one
//! would miss some, so containerd, the daemons and `keelson` itself run in a network namespace that has no link to the
//! outside. systemd starts none of them without it.

use std::fs::{self, File};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use nix::sched::{CloneFlags, setns, unshare};

use super::{UNITS, files, install};
use crate::system::{host, output, report};

const UNIT: &str = "keelson-rehearsal.service";
/// Marks the host. It is written first and removed last.
const UNIT_FILE: &str = "/etc/systemd/system/keelson-rehearsal.service";
const NAMESPACE_FILE: &str = "/run/netns/keelson-rehearsal";
/// Runs a command where the copy can be reached.
pub const ENTER_COMMAND: &str = "ip netns exec keelson-rehearsal";
/// Exists once the copy's settings no longer name the live cluster's backup location.
const READY_FILE: &str = "/var/lib/keelson/rehearsal-ready";
/// The copy's backup location, with its downloads of the volume backups.
pub const BACKUP_DIR: &str = "/var/backups/keelson-rehearsal";
const UNFINISHED: &str = "unfinished; run `keelson restore --rehearse` again, or end it with `keelson reset`";
/// These wait for [`READY_FILE`], because a backup location that is mounted on the host needs no network.
const WAITING_UNITS: [&str; 3] = ["kubelet", "keelson-backup", "keelson-config"];
const OTHER_UNITS: [&str; 5] = [
    "containerd",
    "keelson-backup",
    "keelson-config",
    "keelson-manifests",
    "keelson-renew",
];

/// The copy's address in the family of `original`. Both are reserved for documentation, so that the copy's kubeconfig
/// leads nowhere outside the namespace.
pub fn address_like(original: IpAddr) -> IpAddr {
    match original {
        IpAddr::V4(_) => Ipv4Addr::new(203, 0, 113, 1).into(),
        IpAddr::V6(_) => Ipv6Addr::new(0x2001, 0xdb8, 0x6b65, 0, 0, 0, 0, 1).into(),
    }
}

pub fn is_active() -> bool {
    Path::new(UNIT_FILE).exists()
}

pub fn is_unfinished() -> bool {
    is_active() && !Path::new(READY_FILE).exists()
}

pub fn mark_ready() -> Result<()> {
    files::write_file(READY_FILE, Some(""), true)
}

/// Fails on a host that rehearses. For the commands that make a host a part of a real cluster.
pub fn ensure_inactive() -> Result<()> {
    ensure!(
        !is_active(),
        "this host rehearses a restore, and is cut off from the network; end the rehearsal with `keelson reset` first"
    );
    Ok(())
}

/// For the commands that use the backup location, which is the live cluster's until then.
pub fn ensure_finished() -> Result<()> {
    ensure!(!is_unfinished(), "the rehearsal is {UNFINISHED}");
    Ok(())
}

/// A directory needs no network, so the namespace does not protect it.
pub fn check_backup_folder(folder: &Path) -> Result<()> {
    ensure!(
        !is_active() || folder == Path::new(BACKUP_DIR),
        "{} may be the live cluster's; a rehearsal writes backups only to {BACKUP_DIR}",
        folder.display()
    );
    Ok(())
}

fn units() -> impl Iterator<Item = &'static str> {
    UNITS.iter().map(|(name, _)| *name).chain(OTHER_UNITS)
}

fn drop_in_path(unit: &str) -> PathBuf {
    format!("/etc/systemd/system/{unit}.service.d/keelson-rehearsal.conf").into()
}

fn drop_in(unit: &str) -> String {
    let condition = if WAITING_UNITS.contains(&unit) {
        format!("ConditionPathExists={READY_FILE}\n")
    } else {
        String::new()
    };
    // From systemd 254, a network namespace implies private mounts, which would hide pod volumes from containerd.
    format!(
        "[Unit]\nRequires={UNIT}\nAfter={UNIT}\n{condition}\n[Service]\nNetworkNamespacePath={NAMESPACE_FILE}\nPrivateMounts=no\n"
    )
}

/// Confines this process and the units. No daemon may be running yet, except from an earlier rehearsal.
pub fn isolate() -> Result<()> {
    ensure!(
        host::find_program("ip").is_some(),
        "a rehearsal needs the program ip; install the package iproute2 or iproute"
    );
    files::write_file(READY_FILE, None, true)?;
    install::write(UNIT_FILE.as_ref(), include_str!("keelson-rehearsal.service"))?;
    for unit in units() {
        install::write(&drop_in_path(unit), &drop_in(unit))?;
    }
    // A power cut must not keep the backup's files and lose these.
    nix::unistd::sync();
    host::run("systemctl", &["daemon-reload"])?;
    enter()?;
    host::run("systemctl", &["try-restart", "containerd"]).map(drop)
}

/// Moves this thread, and so all later threads and child processes, into the namespace if the host rehearses.
pub fn enter() -> Result<()> {
    let inode = |path: &str| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
    if !is_active() || inode(NAMESPACE_FILE).is_some_and(|wanted| Some(wanted) == inode("/proc/thread-self/ns/net")) {
        return Ok(());
    }
    ensure!(
        nix::unistd::geteuid().is_root(),
        "this host rehearses a restore, so keelson must be run as root"
    );
    host::run("systemctl", &["start", UNIT])
        .and_then(|_| join(NAMESPACE_FILE))
        .with_context(|| format!("cannot enter the rehearsal's network; see `journalctl -u {UNIT}`"))
}

/// Like [`enter`], for a reset, which must work even if the namespace cannot be set up.
pub fn enter_or_disconnect() -> Result<()> {
    enter().or_else(|error| unshare(CloneFlags::CLONE_NEWNET).map_err(|_| error))
}

fn join(namespace: &str) -> Result<()> {
    let file = File::open(namespace).with_context(|| format!("cannot open {namespace}"))?;
    setns(file, CloneFlags::CLONE_NEWNET).with_context(|| format!("cannot join {namespace}"))
}

/// Nothing else leaves the namespace. `download` must do nothing but read backups.
pub fn on_host_network<T: Send>(download: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    if !is_active() {
        return download();
    }
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| join("/proc/1/ns/net").and_then(|()| download()));
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Reconnects the host. The copy's keys and data must be gone by now.
pub fn end() -> Result<()> {
    files::write_file(READY_FILE, None, true)?;
    for path in units().map(drop_in_path) {
        if path.exists() {
            fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))?;
        }
        // It stays if it has other drop-ins.
        let _ = path.parent().map(fs::remove_dir);
    }
    host::run("systemctl", &["daemon-reload"])?;
    host::run("systemctl", &["try-restart", "containerd"])?;
    host::run("systemctl", &["stop", UNIT])?;
    files::write_file(UNIT_FILE, None, true)?;
    host::run("systemctl", &["daemon-reload"]).map(drop)
}

/// Returns the number of problems.
pub fn report_status() -> usize {
    if !is_active() {
        return 0;
    }
    let message = if is_unfinished() {
        UNFINISHED
    } else {
        "this host has a copy of a cluster, cut off from the network; `keelson reset` deletes it"
    };
    output::line(format_args!("rehearsal: {message}\n"));
    report::push("warnings", format!("rehearsal: {message}"));
    usize::from(is_unfinished())
}
