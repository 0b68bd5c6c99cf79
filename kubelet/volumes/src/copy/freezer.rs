//! Briefly pauses pods with the cgroup freezer.

use kubelet_base::runtime::cgroups::{CgroupManager, CgroupVersion};
use std::io::{self, Read as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

pub(super) const MAX_PAUSE_SECONDS: u32 = 5;
/// A separate process thaws the cgroup, so that it also happens if the kubelet hangs or is killed.
const SCRIPT: &str = r#"trap '' HUP INT PIPE TERM; echo "$2" > "$1"; echo; timeout -s KILL "$4" cat; echo "$3" > "$1""#;

/// Thawed on drop, or after [`MAX_PAUSE_SECONDS`].
pub(super) struct FrozenCgroup(Child);

impl FrozenCgroup {
    pub(super) fn new(cgroups: &CgroupManager, cgroup: &Path) -> io::Result<Self> {
        let (file, states) = match cgroups.version() {
            CgroupVersion::V1 => ("freezer.state", ["FROZEN", "THAWED"]),
            CgroupVersion::V2 => ("cgroup.freeze", ["1", "0"]),
        };
        let directory = cgroups.directory("freezer", cgroup);
        let directory = directory.ok_or_else(|| io::Error::other("the freezer cgroup is not mounted"))?;
        Self::spawn(&directory.join(file), states, MAX_PAUSE_SECONDS)
    }

    fn spawn(file: &Path, states: [&str; 2], seconds: u32) -> io::Result<Self> {
        let mut command = Command::new("sh");
        command
            .args(["-c", SCRIPT, "freeze"])
            .arg(file)
            .args(states)
            .arg(seconds.to_string());
        command
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let mut frozen = Self(command.spawn()?);
        if let Some(output) = &mut frozen.0.stdout {
            output.read_exact(&mut [0])?;
        }
        Ok(frozen)
    }
}

impl Drop for FrozenCgroup {
    fn drop(&mut self) {
        // This closes the script's standard input first.
        let _ = self.0.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cgroup_is_thawed_on_drop_and_on_timeout() -> io::Result<()> {
        let file = tempfile::NamedTempFile::new()?;
        let frozen = FrozenCgroup::spawn(file.path(), ["1", "0"], 600)?;
        assert_eq!(std::fs::read_to_string(&file)?, "1\n");
        drop(frozen);
        assert_eq!(std::fs::read_to_string(&file)?, "0\n");

        let mut frozen = FrozenCgroup::spawn(file.path(), ["FROZEN", "THAWED"], 1)?;
        let _still_open = frozen.0.stdin.take();
        frozen.0.wait()?;
        assert_eq!(std::fs::read_to_string(&file)?, "THAWED\n");
        Ok(())
    }
}
