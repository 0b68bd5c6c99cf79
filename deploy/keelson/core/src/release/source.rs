//! Turns the paths and URLs of the command line into verified local files. Nothing is unpacked or run before that.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};

use super::platform::Platform;
use super::signature::{self, CHECKSUMS, Checksums, SIGNATURE};
use keelson_host::system::{host, output};

pub const KEY_FILE: &str = "/etc/keelson/release-key.asc";
const FILE_EXTENSIONS: [&str; 5] = [".tar", ".tar.gz", ".tgz", ".deb", ".rpm"];

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verification {
    /// Only what this key signed is accepted.
    Key(PathBuf),
    /// Local files and HTTPS are accepted.
    NoKey,
    Disabled,
}

#[derive(clap::Args)]
pub struct VerificationFlags {
    /// OpenPGP public key that must have signed the release [default: /etc/keelson/release-key.asc, if it exists].
    #[arg(long, value_name = "FILE", conflicts_with = "no_verify")]
    pub key: Option<PathBuf>,
    /// Do not verify the release's signature.
    #[arg(long)]
    no_verify: bool,
}

impl VerificationFlags {
    pub fn or(&self, default: Verification) -> Verification {
        match &self.key {
            Some(key) => Verification::Key(key.clone()),
            None if self.no_verify => Verification::Disabled,
            None => default,
        }
    }
}

impl Verification {
    pub fn configured() -> Self {
        match Path::new(KEY_FILE).symlink_metadata() {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Self::NoKey,
            // An unreadable key must not turn verification off.
            _ => Self::Key(KEY_FILE.into()),
        }
    }
}

/// The local path of each source. Files are copied below `work` before they are verified, so that they cannot change
/// afterwards; the signed checksums are put next to each.
pub fn fetch(
    sources: &[PathBuf],
    platform: Platform,
    verification: &Verification,
    work: &Path,
) -> Result<Vec<PathBuf>> {
    let fetch = |source: &PathBuf| fetch_one(source, platform, verification, &tempfile::tempdir_in(work)?.keep());
    sources.iter().map(fetch).collect()
}

pub fn is_url(source: &str) -> bool {
    source.starts_with("https://") || source.starts_with("http://")
}

fn fetch_one(path: &Path, platform: Platform, verification: &Verification, work: &Path) -> Result<PathBuf> {
    let source = &*path.to_string_lossy();
    let has_key = matches!(verification, Verification::Key(_));
    ensure!(is_url(source) || path.exists(), "{source}: no such file");
    if !is_url(source) && !has_key && !is_release_directory(path) {
        return Ok(path.to_owned());
    }
    ensure!(
        !source.starts_with("http://") || *verification != Verification::NoKey,
        "a download over plain HTTP must be verified: use HTTPS, or put the release key in {KEY_FILE}"
    );
    let is_file = match is_url(source) {
        true => FILE_EXTENSIONS.iter().any(|extension| source.ends_with(extension)),
        false => !path.is_dir(),
    };
    let (directory, name) = match source.rsplit_once('/') {
        _ if !is_file => (source.trim_end_matches('/'), None),
        Some((directory, name)) => (directory, Some(name)),
        None => (".", Some(source)),
    };
    let get = |name: &str| copy(&format!("{directory}/{name}"), &work.join(name)).map(|()| work.join(name));
    if let (Some(name), false) = (name, has_key) {
        return get(name);
    }
    if let Verification::Key(key) = verification {
        get(CHECKSUMS).and_then(|_| get(SIGNATURE)).with_context(|| {
            format!(
                "{} requires a release with {CHECKSUMS} and {SIGNATURE} (for a build of your own, use --no-verify)",
                key.display()
            )
        })?;
        signature::verify(work, key)?;
    } else {
        get(CHECKSUMS)?;
        // For other hosts, which may have a key.
        let _ = get(SIGNATURE);
    }
    let checksums = Checksums::parse(&config_files::text::read(&work.join(CHECKSUMS))?);
    let name = name.map_or_else(|| archive_name(&checksums, platform), Ok)?;
    let file = get(name)?;
    checksums.check(name, &file)?;
    match has_key {
        true => output::line(format_args!("verified the signature and checksum of {name}")),
        false => output::line(format_args!("verified the checksum of {name}, but no signature")),
    }
    Ok(file)
}

/// A directory of binaries or packages may have checksums too.
pub(crate) fn is_release_directory(path: &Path) -> bool {
    let checksums = Checksums::parse(&config_files::text::read(&path.join(CHECKSUMS)).unwrap_or_default());
    checksums.names().any(|name| name.ends_with("_binaries.tar.gz"))
}

fn archive_name(checksums: &Checksums, platform: Platform) -> Result<&str> {
    let suffix = platform.archive_suffix();
    match Vec::from_iter(checksums.names().filter(|name| name.ends_with(&suffix)))[..] {
        [name] => Ok(name),
        [] => bail!("the release has no keelson_VERSION{suffix}"),
        [one, other, ..] => bail!("found both {one} and {other}; specify only the one to install"),
    }
}

fn copy(source: &str, target: &Path) -> Result<()> {
    if !is_url(source) {
        return fs::copy(source, target)
            .map(drop)
            .with_context(|| format!("cannot copy {source}"));
    }
    // curl knows the host's proxies and CAs. A redirect must not lead from HTTPS to HTTP.
    let protocols = if source.starts_with("https:") {
        "=https"
    } else {
        "=http,https"
    };
    let options = "fail\nsilent\nshow-error\nlocation\ngloboff\nnetrc-optional\nretry 2\nconnect-timeout 20\nspeed-time 60\nmax-filesize 2G";
    let options = format!("{options}\nproto \"{protocols}\"\noutput {target:?}\n");
    host::run_with_input("curl", &["--config", "-", source], &options).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::release::package::PackageFormat::{Deb, Rpm};

    #[test]
    fn each_platform_gets_its_archive_unless_it_is_damaged() -> Result<()> {
        let (release, work) = (tempfile::tempdir()?, tempfile::tempdir()?);
        let script = "cd $0; touch k_{amd64,arm64}{.tar,_binaries.tar.gz,_airgap_trixie.tar} k_amd64_rpm.tar
            sha256sum k_* > SHA256SUMS; echo > k_arm64.tar";
        host::run("bash", &["-ec", script, &release.path().to_string_lossy()])?;
        for (architecture, format, expected) in [
            ("amd64", Some(Deb), Ok("k_amd64.tar")),
            ("amd64", Some(Rpm), Ok("k_amd64_rpm.tar")),
            ("arm64", None, Ok("k_arm64_binaries.tar.gz")),
            ("arm64", Some(Rpm), Err("has no keelson_VERSION_arm64_rpm.tar")),
            ("arm64", Some(Deb), Err("does not match its checksum")),
        ] {
            let platform = Platform { architecture, format };
            match (
                fetch_one(release.path(), platform, &Verification::NoKey, work.path()),
                expected,
            ) {
                (Ok(file), Ok(name)) => assert_eq!(file, work.path().join(name)),
                (Err(error), Err(cause)) => assert!(error.to_string().contains(cause), "{error}"),
                other => panic!("{other:?}"),
            }
        }
        Ok(())
    }
}
