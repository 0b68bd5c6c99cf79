//! Other pod networks install their plugins in `/opt/cni/bin`, and containerd before 2.1 searches one directory only.
//! So the distribution's plugins are linked there.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::{fs, io};

pub const SHARED_DIR: &str = "/opt/cni/bin";
/// Keelson's links go through this one, which tells them from an administrator's.
const DIRECTORY_LINK: &str = ".keelson";

/// Links the plugins that `shared` lacks.
pub(crate) fn create(packaged: &Path, shared: &Path) -> io::Result<()> {
    fs::create_dir_all(shared)?;
    let is_missing = |path: &Path| path.symlink_metadata().is_err();
    for plugin in fs::read_dir(packaged)? {
        let name = plugin?.file_name();
        if is_missing(&shared.join(&name)) {
            if is_missing(&shared.join(DIRECTORY_LINK)) {
                symlink(packaged, shared.join(DIRECTORY_LINK))?;
            }
            symlink(Path::new(DIRECTORY_LINK).join(&name), shared.join(&name))?;
        }
    }
    Ok(())
}

pub(crate) fn remove(shared: &Path) -> io::Result<()> {
    if !shared.join(DIRECTORY_LINK).is_symlink() {
        return Ok(());
    }
    for entry in fs::read_dir(shared)? {
        let path = entry?.path();
        if path.read_link().is_ok_and(|target| target.starts_with(DIRECTORY_LINK)) {
            fs::remove_file(path)?;
        }
    }
    fs::remove_file(shared.join(DIRECTORY_LINK))?;
    for directory in shared.ancestors().take(2) {
        // It stays if others use it.
        let _ = fs::remove_dir(directory);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plugins_of_others_are_neither_replaced_nor_removed() -> io::Result<()> {
        let (packaged, shared) = (tempfile::tempdir()?, tempfile::tempdir()?);
        let (packaged, shared) = (packaged.path(), shared.path());
        for name in ["ptp", "portmap", "loopback"] {
            fs::write(packaged.join(name), "packaged")?;
        }
        fs::write(shared.join("portmap"), "theirs")?;
        symlink(packaged.join("loopback"), shared.join("loopback"))?;
        create(packaged, shared)?;
        create(packaged, shared)?;
        assert_eq!(fs::read_to_string(shared.join("ptp"))?, "packaged");
        remove(shared)?;
        assert_eq!(fs::read_to_string(shared.join("portmap"))?, "theirs");
        assert_eq!(fs::read_dir(shared)?.count(), 2);
        Ok(())
    }
}
