//! Binaries managed by rpm.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

use super::package::PackageFileName;
use keelson_host::system::host;

/// The files of the installed packages. rpm cannot rebuild them, and a rollback needs them.
const CACHE_DIR: &str = "/var/lib/keelson/packages";
const FULL_NAME: &str = "--queryformat=%{NAME}-%{VERSION}-%{RELEASE}.%{ARCH}";

pub fn install(file: &Path) -> Result<()> {
    let path = file.to_string_lossy();
    let full_name = host::run("rpm", &["--query", FULL_NAME, "--package", &path])?;
    let cached = Path::new(CACHE_DIR).join(format!("{full_name}.rpm"));
    fs::create_dir_all(CACHE_DIR).context(CACHE_DIR)?;
    host::replace_file(file, &cached)?;
    // Another build may have the installed version's number.
    host::run(
        "rpm",
        &["--upgrade", "--oldpackage", "--replacepkgs", "--replacefiles", &path],
    )?;
    for entry in fs::read_dir(CACHE_DIR)? {
        let other = entry?.path();
        if other != cached && PackageFileName::parse(&other) == PackageFileName::parse(&cached) {
            fs::remove_file(other)?;
        }
    }
    Ok(())
}

/// Copies the file of an installed package from the cache, or else from dnf's repositories.
pub fn copy_installed(name: &str, target: &Path) -> Result<()> {
    let full_name = host::run("rpm", &["--query", FULL_NAME, name])?;
    let file = format!("{full_name}.rpm");
    let cached = Path::new(CACHE_DIR).join(&file);
    if !cached.exists() {
        fs::create_dir_all(CACHE_DIR).context(CACHE_DIR)?;
        // An interrupted download must not end up in the cache.
        let download = tempfile::tempdir_in(CACHE_DIR)?;
        let directory = format!("--downloaddir={}", download.path().display());
        host::run(
            "dnf",
            &["reinstall", "--assumeyes", "--downloadonly", &directory, &full_name],
        )
        .and_then(|_| Ok(fs::rename(download.path().join(&file), &cached)?))
        .with_context(|| format!("copy {file} to {CACHE_DIR}, because dnf cannot download it"))?;
    }
    host::replace_file(&cached, target)
}

pub fn extract(file: &Path, directory: &Path) -> Result<()> {
    fs::create_dir_all(directory)?;
    // rpm2archive comes with rpm, and cpio does not.
    let script = r#"set -o pipefail; rpm2archive - < "$0" | tar --extract --gzip --directory "$1""#;
    host::run(
        "bash",
        &["-c", script, &file.to_string_lossy(), &directory.to_string_lossy()],
    )
    .map(drop)
}
