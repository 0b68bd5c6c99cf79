//! Binaries managed by dpkg.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use keelson_host::system::host;

/// The control files that dpkg stores for an installed package.
const CONTROL_FILES: [&str; 7] = [
    "preinst",
    "postinst",
    "prerm",
    "postrm",
    "conffiles",
    "triggers",
    "md5sums",
];

pub fn extract(file: &Path, directory: &Path) -> Result<()> {
    host::run(
        "dpkg-deb",
        &["--extract", &file.to_string_lossy(), &directory.to_string_lossy()],
    )
    .map(drop)
}

pub fn install(file: &Path) -> Result<()> {
    // Unlike apt, dpkg cannot wait for a lock that unattended-upgrades holds. It reports whatever is still wrong.
    let _ = host::run("apt-get", &["-o", "DPkg::Lock::Timeout=300", "check"]);
    let options = ["--force-confold", "--install"];
    host::run("dpkg", &[&options[..], &[&file.to_string_lossy()]].concat())?;
    Ok(())
}

/// Rebuilds the package file `target` from the installed files, since dpkg does not keep it.
pub fn repack_installed(name: &str, target: &Path) -> Result<()> {
    let beside = target.parent().unwrap_or(Path::new("/var/tmp"));
    let tree =
        tempfile::tempdir_in(beside).with_context(|| format!("cannot create a directory in {}", beside.display()))?;
    let root = tree.path().to_string_lossy();
    let listed = host::run("dpkg-query", &["--listfiles", name])?;
    let files = listed.lines().filter(|file| Path::new(file).is_file());
    let files: Vec<&str> = files.collect();
    // With --parents, coreutils 9.1 resolves the parents of absolute paths against the working directory.
    host::run_from_root(
        "cp",
        &[
            &["--archive", "--parents", "--target-directory", &root],
            files.as_slice(),
        ]
        .concat(),
    )?;

    let control = tree.path().join("DEBIAN");
    fs::create_dir(&control)?;
    fs::write(
        control.join("control"),
        control_file(&host::run("dpkg-query", &["--status", name])?),
    )?;
    for file in CONTROL_FILES {
        let kept = host::run("dpkg-query", &["--control-path", name, file]).unwrap_or_default();
        if !kept.trim().is_empty() {
            fs::copy(PathBuf::from(kept.trim()), control.join(file))
                .with_context(|| format!("cannot read {}", kept.trim()))?;
        }
    }
    // The package is only used locally, so prefer speed over size.
    let options = ["--root-owner-group", "-Zgzip", "-z1", "--build"];
    host::run(
        "dpkg-deb",
        &[&options[..], &[&root, &target.to_string_lossy()]].concat(),
    )?;
    Ok(())
}

/// Derives the control file from dpkg's status record, dropping the state and conffile checksums.
fn control_file(status: &str) -> String {
    let mut control = String::new();
    let mut is_added = false;
    for line in status.lines() {
        if !line.starts_with(' ') {
            is_added = ["Status:", "Conffiles:", "Config-Version:"]
                .iter()
                .any(|field| line.starts_with(field));
        }
        if !is_added {
            control.push_str(line);
            control.push('\n');
        }
    }
    control
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_record_converts_to_control_file() {
        let status =
            "Package: x\nStatus: install ok installed\nVersion: 1\nConffiles:\n /etc/x 0123\nDescription: y\n more\n";
        assert_eq!(control_file(status), "Package: x\nVersion: 1\nDescription: y\n more\n");
    }
}
