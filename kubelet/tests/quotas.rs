//! Volumes of the class `standard` on file systems that hold them to their size. Needs root, a loop device and a kernel with project quotas.

use anyhow::Context as _;
use kubelet_base::file_system::FsSpace;
use kubelet_volumes::provisioned::ProvisionedVolume;
use nix::mount::{MntFlags, umount2};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use testing::Wait;

/// A file-backed file system, unmounted on drop.
struct LoopbackFs {
    mount_point: PathBuf,
    _folder: tempfile::TempDir,
}

impl LoopbackFs {
    /// The error says why it cannot be created.
    fn new(program: &str, arguments: &[&str]) -> Result<Self, String> {
        let directory = tempfile::tempdir().map_err(|error| error.to_string())?;
        let (disk, mount_point) = (directory.path().join("disk"), directory.path().join("mounted"));
        let run = |command: &mut Command| match command.output() {
            Ok(output) if output.status.success() => Ok(()),
            Ok(output) => Err(format!("{command:?}: {}", String::from_utf8_lossy(&output.stderr))),
            Err(error) => Err(format!("{command:?}: {error}")),
        };
        let file = std::fs::File::create(&disk).and_then(|file| file.set_len(512 << 20));
        file.and_then(|()| std::fs::create_dir(&mount_point))
            .map_err(|error| error.to_string())?;
        run(Command::new(program).args(arguments).arg(&disk))?;
        run(Command::new("mount")
            .args(["-o", "loop,prjquota"])
            .args([&disk, &mount_point]))?;
        Ok(Self {
            mount_point,
            _folder: directory,
        })
    }
}

impl Drop for LoopbackFs {
    fn drop(&mut self) {
        let _ = umount2(&self.mount_point, MntFlags::MNT_DETACH);
    }
}

/// Writes that many MiB as a container would, without the privilege to exceed quotas. Returns whether they fit.
fn write(file: &Path, mebibytes: u32) -> anyhow::Result<bool> {
    let output = Command::new("setpriv")
        .args([
            "--reuid=1000",
            "--regid=1000",
            "--clear-groups",
            "dd",
            "if=/dev/zero",
            "bs=1M",
        ])
        .args([format!("count={mebibytes}"), format!("of={}", file.display())])
        .output()
        .context("run setpriv")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    // XFS reports an exceeded project quota like a full disk.
    let is_full = stderr.contains("quota exceeded") || stderr.contains("No space left");
    anyhow::ensure!(output.status.success() || is_full, "{stderr}");
    Ok(output.status.success())
}

#[test]
#[ignore = "needs a kernel with project quotas; make test-full PART=kernel runs it in qemu"]
fn volume_size_is_enforced_on_ext4() -> anyhow::Result<()> {
    check_size_is_enforced(LoopbackFs::new("mkfs.ext4", &["-q", "-O", "quota,project"]))
}

#[test]
#[ignore = "needs a kernel with project quotas; make test-full PART=kernel runs it in qemu"]
fn volume_size_is_enforced_on_xfs() -> anyhow::Result<()> {
    check_size_is_enforced(LoopbackFs::new("mkfs.xfs", &["-q"]))
}

fn check_size_is_enforced(mounted: Result<LoopbackFs, String>) -> anyhow::Result<()> {
    let mounted = mounted.map_err(anyhow::Error::msg)?;
    // The parents of a temporary directory belong to root.
    let volumes = mounted.mount_point.join("volumes");
    for directory in mounted.mount_point.ancestors().take(2) {
        std::fs::set_permissions(directory, std::os::unix::fs::PermissionsExt::from_mode(0o755))?;
    }
    let own = |name: &str, mebibytes: u64| ProvisionedVolume {
        path: volumes.join(name),
        is_device: false,
        size: mebibytes << 20,
    };
    let (one, two) = (own("pvc-1", 4), own("pvc-2", 8));
    one.create()?;
    two.create()?;
    assert!(!write(&one.path.join("large"), 5)? && write(&two.path.join("large"), 5)?);
    for (volume, size) in [(&one, 4 << 20), (&two, 8 << 20)] {
        assert_eq!(
            FsSpace::read(&volume.path)?.total,
            size,
            "what the volume's figures say"
        );
    }

    std::fs::remove_file(one.path.join("large"))?;
    own("pvc-1", 8).apply_size()?;
    assert!(write(&one.path.join("large"), 5)?, "it has grown");

    // An operator's project, and directories in it.
    let theirs = volumes.join("theirs");
    std::fs::create_dir(&theirs)?;
    let marked = Command::new("chattr").args(["+P", "-p", "7"]).arg(&theirs).status()?;
    anyhow::ensure!(marked.success(), "chattr");
    let inside = own("theirs/pvc-3", 1);
    inside.create()?;
    assert!(
        write(&inside.path.join("large"), 2)?,
        "it stays in the operator's project"
    );

    let free = FsSpace::read(&mounted.mount_point)?.free;
    for volume in [one, two, inside] {
        volume.remove()?;
        assert!(!volume.path.exists());
    }
    // XFS frees the blocks of deleted files in the background.
    Wait::at_most(Duration::from_secs(60)).until("free space after the volumes are removed", || {
        FsSpace::read(&mounted.mount_point)
            .expect("the file system's space")
            .free
            > free
    });
    // Only the operator's and root's quotas remain.
    let report = Command::new("repquota").arg("-P").arg(&mounted.mount_point).output();
    let text = String::from_utf8(report.context("run repquota, of the Debian package quota")?.stdout)?;
    assert_eq!(text.lines().filter(|line| line.starts_with('#')).count(), 2, "{text}");
    Ok(())
}
