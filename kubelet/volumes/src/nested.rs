//! Creates mount points inside read-only volumes, where the runtime cannot.

use super::VolumeError;
use super::subpath;
use std::path::{Path, PathBuf};

#[derive(Clone, Debug)]
pub struct ContainerMountInfo {
    /// The path in the container.
    pub inside: PathBuf,
    /// The host path; `None` for the runtime's own mounts, which are files.
    pub source: Option<PathBuf>,
    /// Whether it is a volume that the kubelet writes, which is read-only just in the container.
    pub is_written_here: bool,
}

#[derive(Debug, PartialEq, Eq)]
struct NestedMountPoint<'a> {
    volume: &'a Path,
    /// Relative to the volume.
    path: &'a Path,
    source: Option<&'a Path>,
}

/// The mount point that a mount needs, if any. Only the innermost enclosing volume counts.
fn required_mount_point<'a>(
    mount: &'a ContainerMountInfo,
    all: &'a [ContainerMountInfo],
) -> Option<NestedMountPoint<'a>> {
    let around = all
        .iter()
        .filter(|other| other.inside != mount.inside && mount.inside.starts_with(&other.inside));
    let around = around.max_by_key(|other| other.inside.components().count())?;
    let mount_point = NestedMountPoint {
        volume: around.source.as_deref()?,
        path: mount.inside.strip_prefix(&around.inside).ok()?,
        source: mount.source.as_deref(),
    };
    around.is_written_here.then_some(mount_point)
}

/// Creates the mount points, each a directory or a file to match its source.
pub(super) fn create_mount_points(mounts: &[ContainerMountInfo]) -> Result<(), VolumeError> {
    for mount_point in mounts.iter().filter_map(|mount| required_mount_point(mount, mounts)) {
        let is_file = mount_point.source.is_none_or(Path::is_file);
        subpath::create(mount_point.volume, mount_point.path, is_file)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mount(inside: &str, source: Option<&Path>, is_written_here: bool) -> ContainerMountInfo {
        ContainerMountInfo {
            inside: inside.into(),
            source: source.map(Path::to_owned),
            is_written_here,
        }
    }

    #[test]
    fn nested_mount_points_are_created() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let [outer, inner, token] = ["outer", "inner", "token"].map(|name| directory.path().join(name));
        for path in [&outer, &inner, &token] {
            std::fs::create_dir(path)?;
        }
        let file = directory.path().join("file");
        std::fs::write(&file, "x")?;
        let mounts = [
            mount("/etc", Some(&outer), true),
            mount("/etc/app", Some(&inner), false),
            mount("/etc/app/deep/er", Some(&inner), false),
            mount("/etc/run/token", Some(&token), true),
            mount("/etc/one.conf", Some(&file), true),
            mount("/etc/hostname", None, false),
            mount("/etcetera", Some(&inner), false),
        ];
        for _ in 0..2 {
            create_mount_points(&mounts)?;
        }
        assert!(outer.join("app").is_dir() && outer.join("run/token").is_dir());
        assert!(outer.join("one.conf").is_file() && outer.join("hostname").is_file());
        let count = |path: &Path| std::fs::read_dir(path).map(Iterator::count);
        assert_eq!([count(&outer)?, count(&inner)?, count(&token)?], [4, 0, 0]);
        Ok(())
    }
}
