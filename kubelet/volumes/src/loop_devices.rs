//! Loop devices for file-backed volumes.
//!
//! A container refers to its device by number, so a device must not be detached and reused while a container has it. A
//! symlink in the pod's directory records the use; it survives kubelet restarts and is removed after the pod's
//! containers.

use super::VolumeError;
use super::local::{create_dir, io_error};
use parking_lot::Mutex;
use std::fs::read_dir;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Relative to a pod's directory.
const LINKS_DIR: &str = "volumeDevices/keelson.dev~node-folder";
const SYS_BLOCK_DIR: &str = "/sys/block";
/// The unit of device sizes in sysfs.
const SECTOR_SIZE: u64 = 512;

/// Prevents a device from being detached while it is being attached for another pod.
static LOOP_DEVICE_LOCK: Mutex<()> = Mutex::new(());

/// Attaches `file` to a loop device for the pod whose directory is `pod`.
pub(super) fn attach(pod: &Path, file: &Path) -> Result<PathBuf, VolumeError> {
    let _turn = LOOP_DEVICE_LOCK.lock();
    let links = pod.join(LINKS_DIR);
    create_dir(&links, 0o750)?;
    let link = links.join(file.file_name().unwrap_or_default());
    match symlink(file, &link) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(io_error("link", &link)(error)),
        _ => {}
    }
    if let Some(device) = devices(Path::new(SYS_BLOCK_DIR), file).into_iter().next() {
        return Ok(device);
    }
    let name =
        losetup(&["--find", "--show", "--nooverlap"], file).map_err(io_error("attach a loop device to", file))?;
    Ok(PathBuf::from(name))
}

/// Releases the devices of a pod whose containers have exited. `root` is the kubelet's directory.
pub(super) fn release(root: &Path, pod: &Path) -> Result<(), VolumeError> {
    let _turn = LOOP_DEVICE_LOCK.lock();
    for (link, file) in links(pod) {
        if !is_linked(root, &file, Some(&link)) {
            detach(&file).map_err(io_error("detach the loop device of", &file))?;
        }
        // The symlink is needed up to this point.
        std::fs::remove_file(&link).map_err(io_error("remove", &link))?;
    }
    Ok(())
}

/// Whether the pod whose directory is `pod` uses the file.
pub(super) fn is_used_by(pod: &Path, file: &Path) -> bool {
    links(pod).iter().any(|(_, linked)| linked == file)
}

/// Whether any pod uses the file.
pub(super) fn is_used(root: &Path, file: &Path) -> bool {
    let _turn = LOOP_DEVICE_LOCK.lock();
    is_linked(root, file, None)
}

/// Detaches the devices of a file that is about to be removed.
pub(super) fn detach_all(file: &Path) -> io::Result<()> {
    let _turn = LOOP_DEVICE_LOCK.lock();
    detach(file)
}

/// Grows a file and its devices to at least `size`.
pub(super) fn grow(file: &Path, size: u64) -> io::Result<()> {
    let open = std::fs::OpenOptions::new().write(true).open(file)?;
    if open.metadata()?.len() < size {
        open.set_len(size)?;
    }
    let size = open.metadata()?.len();
    for device in devices(Path::new(SYS_BLOCK_DIR), file) {
        let name = device.file_name().unwrap_or_default();
        let size_text = std::fs::read_to_string(Path::new(SYS_BLOCK_DIR).join(name).join("size"))?;
        if size_text.trim().parse().unwrap_or(0) * SECTOR_SIZE < size {
            losetup(&["--set-capacity"], &device)?;
        }
    }
    Ok(())
}

fn detach(file: &Path) -> io::Result<()> {
    for device in devices(Path::new(SYS_BLOCK_DIR), file) {
        losetup(&["--detach"], &device)?;
    }
    Ok(())
}

/// A pod's links and their backing files.
fn links(pod: &Path) -> Vec<(PathBuf, PathBuf)> {
    let entries = read_dir(pod.join(LINKS_DIR)).into_iter().flatten().flatten();
    let link = |entry: std::fs::DirEntry| Some((entry.path(), std::fs::read_link(entry.path()).ok()?));
    entries.filter_map(link).collect()
}

/// Whether any symlink other than `besides` points to the file.
fn is_linked(root: &Path, file: &Path, besides: Option<&Path>) -> bool {
    let pods = read_dir(root.join("pods")).into_iter().flatten().flatten();
    let mut links = pods.flat_map(|pod| links(&pod.path()));
    links.any(|(link, other)| other == file && Some(link.as_path()) != besides)
}

/// The loop devices of a file, from `loop0/loop/backing_file` in sysfs.
fn devices(directory: &Path, file: &Path) -> Vec<PathBuf> {
    // The kernel reports the canonical path.
    let file = file.canonicalize().unwrap_or_else(|_| file.to_owned());
    let entries = read_dir(directory).into_iter().flatten().flatten();
    let mut found: Vec<PathBuf> = entries
        .filter(|entry| {
            let backing_file = std::fs::read_to_string(entry.path().join("loop/backing_file")).unwrap_or_default();
            Path::new(backing_file.trim_end_matches('\n')) == file
        })
        .map(|entry| Path::new("/dev").join(entry.file_name()))
        .collect();
    found.sort();
    found
}

fn losetup(arguments: &[&str], path: &Path) -> io::Result<String> {
    let output = super::command::output(Command::new("losetup").args(arguments).arg(path))?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned()),
        false => Err(io::Error::other(
            String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_is_found_by_backing_file() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let file = directory.path().join("pvc-1");
        std::fs::write(&file, "")?;
        for (name, backing_file) in [("loop0", "/other"), ("loop1", file.to_str().unwrap_or_default())] {
            let device = directory.path().join("block").join(name).join("loop");
            std::fs::create_dir_all(&device)?;
            std::fs::write(device.join("backing_file"), format!("{backing_file}\n"))?;
        }
        std::fs::create_dir_all(directory.path().join("block/vda"))?;
        assert_eq!(
            devices(&directory.path().join("block"), &file),
            [Path::new("/dev/loop1")]
        );
        Ok(())
    }

    #[test]
    fn backing_file_is_in_use_while_a_pod_references_it() -> anyhow::Result<()> {
        let root = tempfile::tempdir()?;
        let pod = |name: &str| root.path().join("pods").join(name);
        let file = root.path().join("pvc-1");
        for name in ["a", "b"] {
            std::fs::create_dir_all(pod(name).join(LINKS_DIR))?;
            symlink(&file, pod(name).join(LINKS_DIR).join("pvc-1"))?;
        }
        release(root.path(), &pod("a"))?;
        assert!(is_used(root.path(), &file));
        release(root.path(), &pod("b"))?;
        assert!(!is_used(root.path(), &file));
        Ok(release(root.path(), &pod("b"))?)
    }
}
