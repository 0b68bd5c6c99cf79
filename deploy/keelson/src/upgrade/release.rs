//! The release to install: a directory of binaries, Debian packages, or an archive of packages.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use semver::Version;
use tempfile::TempDir;

use super::component::{COMPONENTS, UpgradeComponent};
use super::package;
use crate::host;

/// The metapackages that depend on everything a node needs.
const METAPACKAGES: [&str; 2] = ["keelson-node", "keelson-control-plane"];

/// The prefix of unpack directories, followed by the PID.
const UNPACK_DIR_PREFIX: &str = ".unpacked-";
/// The prefix that earlier versions used, and the age beyond which such a directory cannot belong to a running upgrade.
const LEGACY_UNPACK_DIR_PREFIX: &str = ".tmp";
const MAX_UPGRADE_DURATION: Duration = Duration::from_secs(24 * 3600);

/// Removes the leftovers of interrupted upgrades from `work`.
pub fn remove_leftovers(work: &Path) {
    for entry in fs::read_dir(work).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_left = match name
            .strip_prefix(UNPACK_DIR_PREFIX)
            .and_then(|rest| rest.split_once('-'))
        {
            Some((process, _)) => !Path::new("/proc").join(process).exists(),
            None => name.starts_with(LEGACY_UNPACK_DIR_PREFIX) && is_old(&entry),
        };
        if is_left {
            // Ignore errors: leftovers only waste disk space.
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}

fn is_old(entry: &fs::DirEntry) -> bool {
    let changed = entry.metadata().and_then(|metadata| metadata.modified());
    let age = changed.ok().and_then(|changed| changed.elapsed().ok());
    age.is_some_and(|age| age > MAX_UPGRADE_DURATION)
}

pub struct UpgradeRelease {
    /// The Keelson binaries in the release.
    pub programs: BTreeMap<UpgradeComponent, ReleaseBinary>,
    /// The metapackages in the release.
    collections: Vec<(&'static str, PathBuf)>,
    /// Where packages and archives are unpacked.
    _unpacked: TempDir,
}

pub struct ReleaseBinary {
    pub file: PathBuf,
    /// The version that it reports.
    pub version: Version,
    /// The Debian package that it was unpacked from.
    pub package: Option<PathBuf>,
    /// The contents of its systemd unit, if one was shipped with it.
    pub unit: Option<String>,
}

impl UpgradeRelease {
    /// Reads the release at `paths`, running each binary once to get its version. Archives are unpacked in `work`.
    pub fn read(paths: &[PathBuf], work: &Path) -> Result<Self> {
        let name = format!("{UNPACK_DIR_PREFIX}{}-", std::process::id());
        let unpacked = tempfile::Builder::new().prefix(&name).tempdir_in(work);
        let unpacked = unpacked.with_context(|| format!("cannot create a directory in {}", work.display()))?;
        let mut files = Vec::new();
        for (number, path) in paths.iter().enumerate() {
            let directory = unpacked.path().join(number.to_string());
            collect(path, &directory, &mut files)?;
        }
        let mut programs = BTreeMap::new();
        for component in COMPONENTS {
            let mut found = files.iter().filter(|file| belongs_to(file, component));
            let Some(file) = found.next() else {
                continue;
            };
            if let Some(other) = found.next() {
                bail!(
                    "found both {} and {}; specify only the one to install",
                    file.display(),
                    other.display()
                );
            }
            programs.insert(component, ReleaseBinary::read(component, file, unpacked.path())?);
        }
        ensure!(
            !programs.is_empty(),
            "no Keelson binaries or packages found in {}",
            paths.first().map(|path| path.display().to_string()).unwrap_or_default()
        );
        // Unpackaged binaries get their units from the `keelson` binary of the same release.
        if let Some(keelson) = programs
            .get(&UpgradeComponent::Keelson)
            .map(|program| program.file.clone())
        {
            for (component, program) in programs.iter_mut().filter(|(component, _)| component.is_daemon()) {
                if program.unit.is_none() {
                    program.unit = host::run(
                        &keelson.to_string_lossy(),
                        &["upgrade", "--print-unit", component.name()],
                    )
                    .ok();
                }
            }
        }
        let of_collection = |name| {
            Some((
                name,
                files.iter().find(|file| package_name(file) == Some(name))?.clone(),
            ))
        };
        Ok(Self {
            programs,
            collections: METAPACKAGES.into_iter().filter_map(of_collection).collect(),
            _unpacked: unpacked,
        })
    }

    /// The files to copy to another node to give it this release.
    pub fn files(&self) -> Vec<&Path> {
        let programs = self
            .programs
            .values()
            .map(|program| program.package.as_ref().unwrap_or(&program.file));
        let collections = self.collections.iter().map(|(_, file)| file);
        programs.chain(collections).map(PathBuf::as_path).collect()
    }

    /// Upgrades the metapackages that are installed.
    pub fn update_metapackages(&self) -> Result<()> {
        let is_installed = |name: &str| {
            let state = host::run("dpkg-query", &["--show", "--showformat=${db:Status-Status}", name]);
            state.is_ok_and(|state| state == "installed")
        };
        let mut installed = self.collections.iter().filter(|(name, _)| is_installed(name));
        installed.try_for_each(|(_, file)| package::install(file))
    }
}

/// The files at `path`: the file itself, a directory's entries, or an archive's, which may be inside a top-level
/// directory.
fn collect(path: &Path, unpacked: &Path, files: &mut Vec<PathBuf>) -> Result<()> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    if path.is_dir() {
        let entries = fs::read_dir(path).with_context(|| format!("cannot read {}", path.display()))?;
        for entry in entries {
            files.push(entry?.path());
        }
    } else if name.contains(".tar") || name.ends_with(".tgz") {
        fs::create_dir_all(unpacked)?;
        let arguments = [
            "--extract",
            "--no-same-owner",
            "--file",
            &path.to_string_lossy(),
            "--directory",
        ];
        host::run("tar", &[&arguments[..], &[&unpacked.to_string_lossy()]].concat())?;
        let mut inside = Vec::new();
        collect(unpacked, unpacked, &mut inside)?;
        for entry in inside {
            match entry.is_dir() {
                true => collect(&entry, unpacked, files)?,
                false => files.push(entry),
            }
        }
    } else {
        ensure!(path.is_file(), "{}: no such file", path.display());
        files.push(path.to_owned());
    }
    Ok(())
}

/// Whether a file is a component's binary or package.
fn belongs_to(file: &Path, component: UpgradeComponent) -> bool {
    match package_name(file) {
        Some(package) => package == component.package(),
        None => file.file_name().is_some_and(|name| name == component.name()) && file.is_file(),
    }
}

/// The package name in a `.deb` file name.
fn package_name(file: &Path) -> Option<&str> {
    file.file_name()?.to_str()?.strip_suffix(".deb")?.split('_').next()
}

impl ReleaseBinary {
    fn read(component: UpgradeComponent, file: &Path, unpacked: &Path) -> Result<Self> {
        if file.extension().is_none_or(|extension| extension != "deb") {
            return Ok(Self {
                file: file.to_owned(),
                version: version(component, file)?,
                package: None,
                unit: None,
            });
        }
        let directory = unpacked.join(component.package());
        host::run(
            "dpkg-deb",
            &["--extract", &file.to_string_lossy(), &directory.to_string_lossy()],
        )?;
        let program = directory.join("usr/bin").join(component.name());
        ensure!(
            program.is_file(),
            "{}: the package does not contain {component}",
            file.display()
        );
        let unit = ["lib", "usr/lib"].into_iter().find_map(|lib| {
            let unit = directory
                .join(lib)
                .join("systemd/system")
                .join(format!("{component}.service"));
            fs::read_to_string(unit).ok()
        });
        Ok(Self {
            version: version(component, &program).with_context(|| file.display().to_string())?,
            file: program,
            package: Some(fs::canonicalize(file)?),
            unit,
        })
    }
}

/// Parses a binary's `--version` output, such as `kubelet 0.2.0+dev.kubernetes-1.37`.
///
/// # Errors
///
/// If it does not run on this host, or is a different binary.
pub fn version(component: UpgradeComponent, program: &Path) -> Result<Version> {
    let said = host::run(&program.to_string_lossy(), &["--version"])
        .with_context(|| format!("{}: cannot run on this host", program.display()))?;
    let version = said.trim().strip_prefix(component.name()).map(str::trim);
    version.and_then(|version| version.parse().ok()).with_context(|| {
        format!(
            "{}: expected the version of Keelson's {component}, found {:?}",
            program.display(),
            said.trim()
        )
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn fake_binary(directory: &Path, name: &str, says: &str) -> PathBuf {
        let path = directory.join(name);
        fs::write(&path, format!("#!/bin/sh\necho '{says}'\n")).expect("write");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).expect("make it executable");
        path
    }

    #[test]
    fn leftovers_of_interrupted_upgrades_are_removed() {
        let directory = tempfile::tempdir().expect("folder");
        let own = format!("{UNPACK_DIR_PREFIX}{}-abc", std::process::id());
        // No process has a PID this large.
        let [own, ended, unnamed, other] = [&*own, ".unpacked-4194305-abc", ".tmpabc", "cluster"].map(|name| {
            let path = directory.path().join(name);
            fs::create_dir(&path).expect("folder");
            path
        });
        remove_leftovers(directory.path());
        assert!(own.exists() && unnamed.exists() && other.exists());
        assert!(!ended.exists());

        let long_ago = std::time::SystemTime::now() - 2 * MAX_UPGRADE_DURATION;
        let opened = fs::File::open(&unnamed).expect("opened");
        opened.set_modified(long_ago).expect("aged");
        remove_leftovers(directory.path());
        assert!(!unnamed.exists() && other.exists());
    }

    fn read_error(paths: &[&Path]) -> String {
        let paths: Vec<PathBuf> = paths.iter().map(|path| path.to_path_buf()).collect();
        format!(
            "{:#}",
            UpgradeRelease::read(&paths, &std::env::temp_dir())
                .err()
                .expect("an error")
        )
    }

    #[test]
    fn binaries_are_found_in_directories_and_archives() {
        let directory = tempfile::tempdir().expect("folder");
        let inner = directory.path().join("keelson-0.2.0");
        fs::create_dir(&inner).expect("folder");
        fake_binary(&inner, "kubelet", "kubelet 0.2.0");
        fake_binary(&inner, "kubectl", "Client Version: v1.35.0");
        let archive = directory.path().join("keelson.tar.gz");
        let words = [
            "-czf",
            &archive.to_string_lossy(),
            "-C",
            &directory.path().to_string_lossy(),
            "keelson-0.2.0",
        ];
        host::run("tar", &words).expect("an archive");
        for path in [inner, archive] {
            let release = UpgradeRelease::read(&[path], directory.path()).expect("a release");
            let found: Vec<_> = release
                .programs
                .iter()
                .map(|(c, program)| (*c, program.version.to_string()))
                .collect();
            assert_eq!(found, [(UpgradeComponent::Kubelet, "0.2.0".to_owned())]);
        }
    }

    #[test]
    fn invalid_release_is_rejected_with_the_file_name() {
        let directory = tempfile::tempdir().expect("folder");
        let other = tempfile::tempdir().expect("folder");
        assert!(read_error(&[directory.path()]).contains("no Keelson binaries or packages found"));
        assert!(read_error(&[&directory.path().join("none")]).contains("none: no such file"));
        let upstream = fake_binary(directory.path(), "kubelet", "Kubernetes v1.35.0");
        assert!(read_error(&[&upstream]).contains("expected the version of Keelson's kubelet"));
        fs::write(&upstream, "\x7fELF").expect("write");
        assert!(read_error(&[&upstream]).contains("cannot run on this host"));
        let twice = fake_binary(other.path(), "kubelet", "kubelet 0.2.0");
        assert!(read_error(&[&upstream, &twice]).contains("specify only the one to install"));
    }
}
