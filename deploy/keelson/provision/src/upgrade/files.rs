//! Binaries and units that are not managed by a package.

use std::fs;
use std::path::{Path, PathBuf};

use keelson_api::component::UpgradeComponent;

/// Where `keelson` installs a daemon's unit if no package provides one.
pub fn unit_path(component: UpgradeComponent) -> PathBuf {
    Path::new("/etc/systemd/system").join(format!("{component}.service"))
}

/// Rewrites a unit to start the binary at `program`.
pub fn adapt_unit(text: &str, component: UpgradeComponent, program: &Path) -> String {
    text.replace(
        &format!("ExecStart=/usr/bin/{component} "),
        &format!("ExecStart={} ", program.display()),
    )
}

/// Whether two files have the same contents.
pub fn are_equal(one: &Path, other: &Path) -> bool {
    let length = |path: &Path| fs::metadata(path).map(|file| file.len()).ok();
    length(one).is_some() && length(one) == length(other) && fs::read(one).ok() == fs::read(other).ok()
}

#[cfg(test)]
mod tests {
    use keelson_host::node::UNITS;

    use super::*;

    #[test]
    fn every_unit_can_be_adapted_to_another_binary_path() {
        let program = Path::new("/usr/local/bin/kubelet");
        let unit = UNITS.iter().find(|(name, _)| *name == "kubelet").expect("a unit").1;
        let text = adapt_unit(unit, UpgradeComponent::Kubelet, program);
        assert!(text.contains("\nExecStart=/usr/local/bin/kubelet \\\n"), "{text}");
        assert!(!text.contains("/usr/bin/"), "{text}");
    }

    #[test]
    fn running_binary_can_be_replaced() {
        let directory = tempfile::tempdir().expect("folder");
        let one = directory.path().join("one");
        let other = directory.path().join("other");
        fs::copy("/bin/sleep", &one).expect("copy");
        fs::write(&other, "new").expect("write");
        let mut child = std::process::Command::new(&one).arg("60").spawn().expect("start");
        assert!(!are_equal(&one, &other));
        keelson_host::system::host::replace_file(&other, &one).expect("replaced");
        assert!(are_equal(&one, &other));
        child.kill().expect("kill");
        child.wait().expect("wait");
    }
}
