//! The binaries or Debian packages on the workstation that hosts receive.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use crate::node::UNITS;
use crate::system::host;

pub fn programs() -> impl Iterator<Item = &'static str> {
    UNITS.iter().map(|(name, _)| *name).chain(["keelson"])
}

pub struct Release {
    pub directory: PathBuf,
    pub files: Vec<String>,
    pub has_packages: bool,
}

impl Release {
    pub fn open(directory: &Path) -> Result<Self> {
        let entries = std::fs::read_dir(directory)
            .with_context(|| format!("cannot read the directory {}", directory.display()))?;
        let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
        let mut files = Vec::from_iter(names.filter(|name| name.starts_with("keelson") && name.ends_with(".deb")));
        let has_packages = !files.is_empty();
        let main_packages = files.iter().filter(|name| name.starts_with("keelson_")).count();
        ensure!(
            !has_packages || main_packages == 1,
            "{} must hold the packages of exactly one version and architecture",
            directory.display()
        );
        for program in programs().filter(|_| !has_packages) {
            ensure!(
                directory.join(program).is_file(),
                "{} has no {program}; give a directory with all binaries or .deb files with --release",
                directory.display()
            );
            files.push(program.to_owned());
        }
        Ok(Self {
            directory: directory.to_owned(),
            files,
            has_packages,
        })
    }

    /// The version of each package, or the checksum of each binary.
    pub fn versions(&self) -> Result<BTreeMap<String, String>> {
        let version = |file: &String| match Vec::from_iter(file.split('_'))[..] {
            [package, version, _] => Ok((package.to_owned(), version.to_owned())),
            _ => {
                let printed = host::run("sha256sum", &["--", &self.directory.join(file).to_string_lossy()])?;
                Ok((file.clone(), printed.chars().take(64).collect()))
            }
        };
        self.files.iter().map(version).collect()
    }
}
