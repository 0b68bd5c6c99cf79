//! The SCSI disks of a LUN, one for each path to it, and their multipath device. Disks are named as in `/sys/block`.
//! All functions block.

use crate::VolumeError;
use crate::device::run;
use crate::local::io_error;
use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// How long the kernel, udev and multipathd may take to create a device.
const DEVICE_TIMEOUT: Duration = Duration::from_secs(20);

/// The sorted names in a directory; none if it does not exist.
pub(super) fn entries(directory: impl AsRef<Path>) -> Vec<String> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let mut names: Vec<String> = entries.filter_map(|it| it.file_name().into_string().ok()).collect();
    names.sort();
    names
}

pub(super) fn attribute(file: impl AsRef<Path>) -> String {
    std::fs::read_to_string(file).unwrap_or_default().trim().to_owned()
}

fn set_attribute(file: &str, value: &str) -> Result<(), VolumeError> {
    std::fs::write(file, value).map_err(io_error("write", Path::new(file)))
}

/// Makes an adapter look for one LUN, or for all.
pub(super) fn scan(host: &str, lun: Option<i32>) -> Result<(), VolumeError> {
    let lun = lun.map_or("-".to_owned(), |lun| lun.to_string());
    set_attribute(&format!("/sys/class/scsi_host/{host}/scan"), &format!("- - {lun}"))
}

fn device_path(name: &str) -> PathBuf {
    Path::new("/dev").join(name)
}

fn multipath_device(disk: &str) -> Option<String> {
    let mut holders = entries(format!("/sys/block/{disk}/holders")).into_iter();
    holders.find(|it| attribute(format!("/sys/block/{it}/dm/uuid")).starts_with("mpath-"))
}

/// Whether the device is mounted, in any mount namespace, or is part of another device.
fn is_busy(name: &str) -> bool {
    let opened = File::options()
        .read(true)
        .custom_flags(libc::O_EXCL)
        .open(device_path(name));
    opened.is_err_and(|error| error.kind() == io::ErrorKind::ResourceBusy)
}

#[derive(Clone, Debug)]
enum DiskState {
    Free,
    Mounted,
    /// A path of this multipath device.
    Mapped(String),
}

fn state(disk: &str) -> DiskState {
    // An exclusive open would get in multipathd's way here, so the mount table decides.
    let mounts = attribute("/proc/self/mounts");
    match multipath_device(disk) {
        Some(map) => DiskState::Mapped(map),
        None if mounts.lines().any(|line| line.starts_with(&format!("/dev/{disk} "))) => DiskState::Mounted,
        None => DiskState::Free,
    }
}

/// A file system that is mounted through two devices is destroyed, so a mounted disk comes before the multipath device.
fn choose(disks: &[(String, DiskState)], may_use_one_path: bool) -> Option<&str> {
    let ranked = disks.iter().filter_map(|(disk, state)| match state {
        DiskState::Mounted => Some((0, disk)),
        DiskState::Mapped(map) => Some((1, map)),
        DiskState::Free => may_use_one_path.then_some((2, disk)),
    });
    ranked.min().map(|(_, name)| name.as_str())
}

/// Waits for the device through which pods use a LUN. `paths` is how many disks are expected.
pub(super) fn wait_for_device(
    lun: &str,
    paths: usize,
    disks: impl Fn() -> Vec<String>,
) -> Result<PathBuf, VolumeError> {
    let deadline = Instant::now() + DEVICE_TIMEOUT;
    loop {
        let found: Vec<_> = disks().iter().map(|disk| (disk.clone(), state(disk))).collect();
        let is_late = Instant::now() > deadline;
        let chosen = choose(&found, is_late || paths.max(found.len()) == 1).map(device_path);
        match chosen.filter(|device| device.exists()) {
            Some(device) if is_late => {
                tracing::warn!(
                    lun,
                    "using one path without failover; check the other paths, and that multipathd runs"
                );
                return Ok(device);
            }
            Some(device) => return Ok(device),
            None if is_late => {
                return Err(VolumeError::Mount(format!(
                    "{lun} not found: check that the storage array exports it to this node"
                )));
            }
            None => std::thread::sleep(Duration::from_millis(200)),
        }
    }
}

/// A read-only mount alone would still replay the journal.
pub(super) fn set_read_only(device: &Path) -> Result<(), VolumeError> {
    run(Command::new("blockdev").arg("--setro").arg(device))
}

/// Removes a LUN's devices, so that nothing cached outlasts its use by another node. Fails while it is mounted.
pub(super) fn remove(disks: &[String]) -> Result<(), VolumeError> {
    for disk in disks {
        if let Some(map) = multipath_device(disk) {
            run(Command::new("multipath").arg("-f").arg(device_path(&map)))?;
        }
    }
    if let Some(disk) = disks.iter().find(|disk| is_busy(disk)) {
        return Err(VolumeError::Mount(format!(
            "cannot disconnect /dev/{disk}: it is still in use; see `lsblk /dev/{disk}` on the node"
        )));
    }
    disks
        .iter()
        .try_for_each(|disk| set_attribute(&format!("/sys/block/{disk}/device/delete"), "1"))
}

#[cfg(test)]
mod tests {
    use super::DiskState::{Free, Mapped, Mounted};
    use super::*;

    #[test]
    fn all_pods_get_the_same_device() {
        let mapped = || Mapped("dm-0".to_owned());
        for (states, may_use_one_path, expected) in [
            (vec![], true, None),
            (vec![Free, Free], false, None),
            (vec![Free, Free], true, Some("sda")),
            (vec![Free, mapped()], true, Some("dm-0")),
            (vec![Free, Mounted], false, Some("sdb")),
            (vec![mapped(), Mounted], false, Some("sdb")),
        ] {
            let disks: Vec<_> = ["sda", "sdb"].map(String::from).into_iter().zip(states).collect();
            assert_eq!(choose(&disks, may_use_one_path), expected, "{disks:?}");
        }
    }
}
