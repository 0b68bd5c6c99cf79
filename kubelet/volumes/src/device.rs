//! File systems on `local` volumes that are block devices. Each pod mounts the device itself; the kernel shares the
//! file system between the mounts. All functions block.

use super::VolumeError;
use super::local::{create_dir, io_error};
use std::io::Read as _;
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;
use std::process::{Command, Output};

const DEFAULT_FS_TYPE: &str = "ext4";
/// blkid's exit code if it recognizes nothing, and also if it cannot read the device.
const BLKID_NOTHING_FOUND: i32 = 2;

pub(super) fn is_block_device(path: &Path) -> bool {
    std::fs::metadata(path).is_ok_and(|metadata| metadata.file_type().is_block_device())
}

/// Mounts a device at `target`. It is formatted only if it has no signature of any kind and `may_format` is set.
pub(super) fn mount(
    device: &Path,
    target: &Path,
    fs_type: Option<&str>,
    options: &[String],
    may_format: bool,
) -> Result<(), VolumeError> {
    let wanted = fs_type.filter(|name| !name.is_empty());
    let fs_type = match signature(device)? {
        Some(found) if wanted.is_some_and(|wanted| wanted != found) => {
            return Err(VolumeError::Mount(format!(
                "{} contains {found}, not {}: correct the path or fsType; only if its data is no longer needed, erase the device with wipefs",
                device.display(),
                wanted.unwrap_or_default()
            )));
        }
        Some(found) => found,
        None if may_format => {
            let fs_type = wanted.unwrap_or(DEFAULT_FS_TYPE);
            format(device, fs_type)?;
            fs_type.to_owned()
        }
        None => {
            let message = format!(
                "{} has no file system, and a read-only volume is not formatted",
                device.display()
            );
            return Err(VolumeError::Mount(message));
        }
    };
    create_dir(target, 0o750)?;
    let options = ["defaults".to_owned()].into_iter().chain(options.iter().cloned());
    let options = options.collect::<Vec<_>>().join(",");
    run(Command::new("mount")
        .args(["-t", &fs_type, "-o", &options])
        .arg(device)
        .arg(target))
}

/// Grows the file system that is mounted at `target` to the size of its device.
pub(super) fn grow(device: &Path, target: &Path) -> Result<(), VolumeError> {
    match signature(device)?.unwrap_or_default().as_str() {
        "ext3" | "ext4" => run(Command::new("resize2fs").arg(device)),
        "xfs" => run(Command::new("xfs_growfs").arg("-d").arg(target)),
        "btrfs" => run(Command::new("btrfs").args(["filesystem", "resize", "max"]).arg(target)),
        other => Err(VolumeError::Mount(format!(
            "cannot grow the {other} file system on {}: only ext3, ext4, xfs and btrfs are supported",
            device.display()
        ))),
    }
}

/// What a device contains; `None` if it is empty.
fn signature(device: &Path) -> Result<Option<String>, VolumeError> {
    let output = output(Command::new("blkid").args(["-p", "-o", "export"]).arg(device))?;
    if output.status.code() == Some(BLKID_NOTHING_FOUND) && output.stderr.is_empty() {
        // A device that cannot be read must not be taken for an empty one.
        let read = std::fs::File::open(device).and_then(|mut file| file.read_exact(&mut vec![0; 1 << 17]));
        return read.map(|()| None).map_err(io_error("read", device));
    }
    check("blkid", &output)?;
    parse_signature(&String::from_utf8_lossy(&output.stdout)).map_err(|found| {
        VolumeError::Mount(format!(
            "{} contains {found}: use one of its partitions; only if their data is no longer needed, erase it with wipefs",
            device.display()
        ))
    })
}

/// A partition has `PART_ENTRY_*` keys even if it is empty.
fn parse_signature(report: &str) -> Result<Option<String>, &'static str> {
    let value = |key: &str| report.lines().find_map(|line| line.strip_prefix(key));
    match (value("TYPE="), value("PTTYPE=")) {
        (None, Some(_)) => Err("a partition table"),
        (found, _) => Ok(found.map(str::to_owned)),
    }
}

fn format(device: &Path, fs_type: &str) -> Result<(), VolumeError> {
    if !fs_type.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
        return Err(VolumeError::Mount(format!("invalid fsType {fs_type:?}")));
    }
    tracing::info!(device = %device.display(), fs_type, "formatting an empty volume");
    let mut command = Command::new(format!("mkfs.{fs_type}"));
    if fs_type.starts_with("ext") {
        // No blocks are reserved for root.
        command.arg("-m0");
    }
    run(command.arg(device))
}

pub(super) fn run(command: &mut Command) -> Result<(), VolumeError> {
    let output = output(command)?;
    check(&command.get_program().to_string_lossy(), &output)
}

fn output(command: &mut Command) -> Result<Output, VolumeError> {
    let output = super::command::output(command);
    output.map_err(io_error("run", Path::new(command.get_program())))
}

fn check(program: &str, output: &Output) -> Result<(), VolumeError> {
    let (status, errors) = (output.status, String::from_utf8_lossy(&output.stderr));
    match status.success() {
        true => Ok(()),
        false => Err(VolumeError::Mount(format!(
            "{program} failed ({status}): {}",
            errors.trim()
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_device_without_any_signature_is_empty() {
        for (report, expected) in [
            ("DEVNAME=/dev/sdb1\nPART_ENTRY_TYPE=0x83\n", Ok(None)),
            ("SEC_TYPE=ext2\nTYPE=ext3\n", Ok(Some("ext3".to_owned()))),
            ("TYPE=crypto_LUKS\n", Ok(Some("crypto_LUKS".to_owned()))),
            ("PTUUID=1\nPTTYPE=gpt\n", Err("a partition table")),
        ] {
            assert_eq!(parse_signature(report), expected, "{report}");
        }
    }

    #[test]
    fn file_system_grows_to_the_size_of_its_device() -> anyhow::Result<()> {
        testing::require_programs(&["blkid", "mkfs.ext4", "resize2fs", "dumpe2fs"]);
        let disk = tempfile::NamedTempFile::new()?;
        disk.as_file().set_len(16 << 20)?;
        assert_eq!(signature(disk.path())?, None);
        format(disk.path(), "ext4")?;
        disk.as_file().set_len(48 << 20)?;
        grow(disk.path(), Path::new(""))?;
        let report = String::from_utf8(output(Command::new("dumpe2fs").arg("-h").arg(disk.path()))?.stdout)?;
        let number = |key: &str| {
            report
                .lines()
                .find_map(|line| line.strip_prefix(key)?.trim().parse::<u64>().ok())
        };
        assert_eq!(
            number("Block count:")
                .zip(number("Block size:"))
                .map(|(count, size)| count * size),
            Some(48 << 20)
        );
        Ok(())
    }
}
