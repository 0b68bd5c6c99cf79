//! The files of a release that the hosts of one platform receive.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result, bail};

use super::remote::{Remote, STAGE_DIR};
use crate::release::contents::ReleaseFiles;
use crate::release::package::{PackageFileName, PackageFormat};
use crate::release::platform::{self, Platform};
use crate::release::signature::{CHECKSUMS, SIGNATURE, sha256};
use crate::release::source::{self, KEY_FILE, Verification, VerificationFlags};
use keelson_api::component::{COMPONENTS, UpgradeComponent};
use keelson_host::node::upgrade_job::StagedFiles;

pub struct Payload {
    platform: Platform,
    /// The binaries or packages.
    files: Vec<PathBuf>,
    /// The archives or packages as they were released, if they have a signature for each host to verify.
    signed: Option<Vec<PathBuf>>,
    verification: Verification,
    /// A component that the release lacks.
    missing: Option<UpgradeComponent>,
}

/// Fetches and verifies the release for all platforms, so that no host changes unless there are files for each.
pub fn prepare(
    sources: &[PathBuf],
    platforms: &[Platform],
    verification: &Verification,
    work: &Path,
) -> Result<BTreeMap<Platform, Payload>> {
    let mut payloads = BTreeMap::new();
    for &platform in BTreeSet::from_iter(platforms) {
        let paths = source::fetch(sources, platform, verification, work)?;
        let release = ReleaseFiles::find(&paths, platform, work)?;
        let is_signed = |path: &PathBuf| {
            path.is_file()
                && [CHECKSUMS, SIGNATURE]
                    .iter()
                    .all(|name| path.with_file_name(name).exists())
        };
        let payload = Payload {
            platform,
            missing: COMPONENTS
                .into_iter()
                .find(|component| !release.components.contains_key(component)),
            files: release.into_paths(),
            signed: paths.iter().all(is_signed).then_some(paths),
            verification: verification.clone(),
        };
        payloads.insert(platform, payload);
    }
    Ok(payloads)
}

/// [`prepare`] for the value of `--release`.
pub fn prepare_named(
    source: &Path,
    platforms: &[Platform],
    flags: &VerificationFlags,
    work: &Path,
) -> Result<BTreeMap<Platform, Payload>> {
    // Whether an unsigned local build is acceptable is for each host's key to decide, not the workstation's.
    let is_published = source::is_url(&source.to_string_lossy()) || source::is_release_directory(source);
    let default = if is_published {
        Verification::configured()
    } else {
        Verification::NoKey
    };
    prepare(&[source.to_owned()], platforms, &flags.or(default), work)
}

/// [`prepare`] for the binaries next to this `keelson`, which are used without `--release`.
pub fn prepare_own(platforms: &[Platform], work: &Path) -> Result<BTreeMap<Platform, Payload>> {
    let own = std::env::current_exe().context("cannot find the path of the keelson binary")?;
    prepare(&[own.with_file_name("")], platforms, &Verification::NoKey, work)
        .context("give a release for these hosts with --release")
}

/// A new node needs every binary. Packages name what they need themselves.
pub fn ensure_complete(payloads: &BTreeMap<Platform, Payload>) -> Result<()> {
    let mut binaries = payloads.values().filter(|payload| payload.format().is_none());
    if let Some(component) = binaries.find_map(|payload| payload.missing) {
        bail!("the release has no {component}; give a directory with all of its files with --release");
    }
    Ok(())
}

impl Payload {
    /// The checksum of one of its binaries.
    pub fn checksum(&self, name: &str) -> Result<String> {
        let file = self.files.iter().find(|file| file_name(file) == name);
        sha256(file.with_context(|| format!("the release has no {name}"))?)
    }

    pub fn format(&self) -> Option<PackageFormat> {
        Some(PackageFileName::parse(self.files.first()?)?.format)
    }

    /// The version of each package, or the checksum of each binary.
    pub fn versions(&self) -> Result<BTreeMap<String, String>> {
        let mut versions = BTreeMap::new();
        for file in &self.files {
            let name = file_name(file);
            if let Some(package) = PackageFileName::parse(file) {
                let suffix = format!("{}.{}", package.architecture, package.format.extension());
                let version = name[package.name.len()..]
                    .trim_end_matches(&suffix)
                    .trim_matches(['_', '-', '.']);
                versions.insert(package.name.to_owned(), version.to_owned());
            } else {
                versions.insert(name, sha256(file)?);
            }
        }
        Ok(versions)
    }

    /// For a host that is not a node yet. Binaries stay in [`STAGE_DIR`], from where `init` and `join` install them.
    pub fn install(&self, remote: &Remote) -> Result<()> {
        if let Verification::Key(key) = &self.verification {
            let script = format!("test -e {KEY_FILE} || install -D -m 644 key {KEY_FILE}");
            upload(remote, &[(key.clone(), "key".into())], &script)?;
        }
        let script = match self.format() {
            // Daemons that the packages start must not inherit the lock.
            Some(_) => concat!("(", include_str!("install_packages.sh"), ") 9>&-; rm ./*"),
            None => "./keelson --version || { echo 'the release does not run on this host' >&2; exit 1; }",
        };
        upload(
            remote,
            &Vec::from_iter(self.files.iter().map(|file| (file.clone(), file_name(file)))),
            script,
        )
    }

    /// Uploads the release and, if the host can run it, this `keelson`.
    pub fn stage_upgrade(&self, remote: &Remote) -> Result<StagedFiles> {
        let mut entries = Vec::new();
        if platform::architecture(std::env::consts::ARCH) == Some(self.platform.architecture) {
            // Unlike its path, this stays valid after the upgrade of this host has replaced the file.
            entries.push(("/proc/self/exe".into(), "keelson".to_owned()));
        }
        let mut paths = Vec::new();
        if let Some(signed) = &self.signed {
            for (index, path) in signed.iter().enumerate() {
                for name in [CHECKSUMS, SIGNATURE, &file_name(path)] {
                    entries.push((path.with_file_name(name), format!("{index}/{name}")));
                }
                paths.push(format!("{index}/{}", file_name(path)));
            }
        } else {
            entries.extend(
                self.files
                    .iter()
                    .map(|file| (file.clone(), format!("new/{}", file_name(file)))),
            );
            paths.push("new".into());
        }
        upload(remote, &entries, "./keelson --version || rm -f keelson")?;
        Ok(StagedFiles {
            paths,
            no_verify: self.verification == Verification::Disabled,
        })
    }
}

fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Copies files under new names, and runs `script` in their directory. Only then does it become [`STAGE_DIR`].
fn upload(remote: &Remote, entries: &[(PathBuf, String)], script: &str) -> Result<()> {
    let script = format!(
        "rm -rf {STAGE_DIR} {STAGE_DIR}.new; mkdir -p {STAGE_DIR}.new; cd {STAGE_DIR}.new
tar --no-same-owner -xf -
{script}
mv $PWD {STAGE_DIR}"
    );
    let feed = |stdin: &mut dyn Write| {
        let mut archive = tar::Builder::new(stdin);
        archive.mode(tar::HeaderMode::Deterministic);
        for (path, name) in entries {
            archive.append_path_with_name(path, name)?;
        }
        archive.finish()
    };
    remote.execute(&script, Stdio::null(), &feed).map(drop)
}
