//! The release to install: a directory of binaries, packages, or an archive of either.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use semver::Version;
use tempfile::TempDir;

use super::package::{PackageFileName, PackageFormat};
use super::platform::Platform;
use keelson_api::component::{COMPONENTS, UpgradeComponent};
use keelson_host::system::host;

/// The metapackages that depend on everything a node needs.
pub const METAPACKAGES: [&str; 2] = ["keelson-node", "keelson-control-plane"];

/// The prefix of unpack directories, followed by the PID.
const UNPACK_DIR_PREFIX: &str = ".unpacked-";
/// The prefix that earlier versions used, and the age beyond which such a directory cannot belong to a running upgrade.
const LEGACY_UNPACK_DIR_PREFIX: &str = ".tmp";
const MAX_UPGRADE_DURATION: Duration = Duration::from_secs(24 * 3600);

/// A private directory in `work` for this process's downloads and unpacked archives.
pub fn unpack_directory(work: &Path) -> Result<TempDir> {
    let name = format!("{UNPACK_DIR_PREFIX}{}-", std::process::id());
    let private = fs::Permissions::from_mode(0o700);
    fs::create_dir_all(work)
        .and_then(|()| {
            tempfile::Builder::new()
                .prefix(&name)
                .permissions(private)
                .tempdir_in(work)
        })
        .with_context(|| format!("cannot create a directory in {}", work.display()))
}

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
    metapackages: Vec<PathBuf>,
}

pub struct ReleaseBinary {
    pub file: PathBuf,
    /// The version that it reports.
    pub version: Version,
    /// The package that it was unpacked from.
    pub package: Option<(PackageFormat, PathBuf)>,
    /// The contents of its systemd unit, if one was shipped with it.
    pub unit: Option<String>,
}

/// The binaries or packages of a release for one platform, which need not be this host's.
pub(crate) struct ReleaseFiles {
    pub components: BTreeMap<UpgradeComponent, PathBuf>,
    metapackages: Vec<PathBuf>,
}

impl ReleaseFiles {
    /// Archives are unpacked in `work`.
    pub fn find(paths: &[PathBuf], platform: Platform, work: &Path) -> Result<Self> {
        let mut files = Vec::new();
        for path in paths {
            collect(path, &tempfile::tempdir_in(work)?.keep(), &mut files)?;
        }
        let mut components = BTreeMap::new();
        for component in COMPONENTS {
            let usable = files
                .iter()
                .filter(|file| belongs_to(file, component) && platform.can_run(file));
            let (preferred, others): (Vec<_>, Vec<_>) = usable.partition(|file| platform.has_format_of(file));
            let found = if preferred.is_empty() { others } else { preferred };
            if let [one, other, ..] = found[..] {
                bail!(
                    "found both {} and {}; specify only the one to install",
                    one.display(),
                    other.display()
                );
            }
            components.extend(found.into_iter().map(|file| (component, file.clone())));
        }
        ensure!(
            !components.is_empty(),
            "no Keelson binaries or packages found for {} in {}",
            platform.architecture,
            paths.first().map(|path| path.display().to_string()).unwrap_or_default()
        );
        let metapackage = |name| {
            files
                .iter()
                .find(|file| package_name(file) == Some(name) && platform.has_format_of(file))
        };
        Ok(Self {
            components,
            metapackages: METAPACKAGES.into_iter().filter_map(metapackage).cloned().collect(),
        })
    }

    pub fn into_paths(self) -> Vec<PathBuf> {
        self.components.into_values().chain(self.metapackages).collect()
    }
}

impl UpgradeRelease {
    /// Reads the release at `paths`, running each binary once to get its version. Archives are unpacked in `work`.
    pub fn read(paths: &[PathBuf], platform: Platform, work: &Path) -> Result<Self> {
        let ReleaseFiles {
            components,
            metapackages,
        } = ReleaseFiles::find(paths, platform, work)?;
        let mut programs = BTreeMap::new();
        for (component, file) in components {
            programs.insert(component, ReleaseBinary::read(component, &file, work)?);
        }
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
        Ok(Self { programs, metapackages })
    }

    /// Upgrades the metapackages that are installed.
    pub fn update_metapackages(&self) -> Result<()> {
        for file in &self.metapackages {
            if let Some(PackageFileName { format, name, .. }) = PackageFileName::parse(file)
                && format.is_installed(name)
            {
                format.install(file)?;
            }
        }
        Ok(())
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

fn package_name(file: &Path) -> Option<&str> {
    Some(PackageFileName::parse(file)?.name)
}

impl ReleaseBinary {
    pub fn read(component: UpgradeComponent, file: &Path, unpacked: &Path) -> Result<Self> {
        let Some(PackageFileName { format, .. }) = PackageFileName::parse(file) else {
            return Ok(Self {
                file: file.to_owned(),
                version: version(component, file)?,
                package: None,
                unit: None,
            });
        };
        let directory = unpacked.join(component.package());
        format.extract(file, &directory)?;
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
            package: Some((format, fs::canonicalize(file)?)),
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
    let output = host::run(&program.to_string_lossy(), &["--version"])
        .with_context(|| format!("{}: cannot run on this host", program.display()))?;
    let version = output.trim().strip_prefix(component.name()).map(str::trim);
    version.and_then(|version| version.parse().ok()).with_context(|| {
        format!(
            "{}: expected the version of Keelson's {component}, found {:?}",
            program.display(),
            output.trim()
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLATFORM: Platform = Platform {
        architecture: "amd64",
        format: None,
    };

    fn fake_binary(directory: &Path, name: &str, output: &str) -> PathBuf {
        let path = directory.join(name);
        fs::write(&path, format!("#!/bin/sh\necho '{output}'\n")).expect("write");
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
            UpgradeRelease::read(&paths, PLATFORM, tempfile::tempdir().expect("folder").path())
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
            let release = UpgradeRelease::read(&[path], PLATFORM, directory.path()).expect("a release");
            let found: Vec<_> = release
                .programs
                .iter()
                .map(|(c, program)| (*c, program.version.to_string()))
                .collect();
            assert_eq!(found, [(UpgradeComponent::Kubelet, "0.2.0".to_owned())]);
        }
    }

    #[test]
    fn files_are_chosen_by_architecture_and_format() -> Result<()> {
        let directory = tempfile::tempdir()?;
        let names = [
            "keelson_1_amd64.deb",
            "keelson_1_arm64.deb",
            "keelson-1-1.aarch64.rpm",
            "keelson",
        ];
        let paths = names.map(|name| directory.path().join(name));
        for path in &paths {
            fs::write(path, [&b"\x7fELF"[..], &[0; 14], &[183, 0]].concat())?;
        }
        for (architecture, format, expected) in [
            ("amd64", None, 0),
            ("arm64", Some(PackageFormat::Deb), 1),
            ("arm64", Some(PackageFormat::Rpm), 2),
            ("arm64", None, 3),
        ] {
            let found = ReleaseFiles::find(&paths, Platform { architecture, format }, directory.path())?;
            assert_eq!(found.into_paths(), paths[expected..=expected]);
        }
        assert!(read_error(&[&paths[3]]).contains("for amd64"));
        Ok(())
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
