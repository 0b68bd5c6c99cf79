//! Which files of a release a node needs.

use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

use super::package::{PackageFileName, PackageFormat};

/// A shell script, because a node may have an older `keelson` and be unable to run this one.
pub const PROBE_SCRIPT: &str = "if dpkg-query --search /usr/bin/kubelet 2>/dev/null | grep -q ^keelson; then f=deb; \
    elif rpm --query keelson-kubelet >/dev/null 2>&1; then f=rpm; else f=none; fi; echo $(uname -m) $f";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Platform {
    /// `amd64` or `arm64`.
    pub architecture: &'static str,
    /// `None` for a node that was installed from plain binaries.
    pub format: Option<PackageFormat>,
}

pub fn architecture(name: &str) -> Option<&'static str> {
    match name {
        "amd64" | "x86_64" => Some("amd64"),
        "arm64" | "aarch64" => Some("arm64"),
        _ => None,
    }
}

fn elf_architecture(file: &Path) -> Option<&'static str> {
    let mut header = [0; 20];
    File::open(file).ok()?.read_exact(&mut header).ok()?;
    match header {
        [0x7f, b'E', b'L', b'F', .., 62, 0] => Some("amd64"),
        [0x7f, b'E', b'L', b'F', .., 183, 0] => Some("arm64"),
        _ => None,
    }
}

impl Platform {
    /// `command` runs [`PROBE_SCRIPT`].
    pub fn probe(mut command: Command) -> Result<Self> {
        let output = command.stdin(Stdio::null()).output();
        let output = output.with_context(|| format!("cannot run {}", command.get_program().display()))?;
        ensure!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr).trim()
        );
        let output = String::from_utf8_lossy(&output.stdout);
        // A login script may print something first.
        let (machine, extension) = output
            .lines()
            .last()
            .and_then(|line| line.split_once(' '))
            .unwrap_or_default();
        Ok(Self {
            architecture: architecture(machine).with_context(|| format!("unsupported architecture {machine:?}"))?,
            format: PackageFormat::ALL
                .into_iter()
                .find(|format| format.extension() == extension),
        })
    }

    /// How the name of this platform's archive ends in a release.
    pub fn archive_suffix(self) -> String {
        let kind = match self.format {
            Some(PackageFormat::Deb) => ".tar",
            Some(PackageFormat::Rpm) => "_rpm.tar",
            None => "_binaries.tar.gz",
        };
        format!("_{}{kind}", self.architecture)
    }

    /// False for a binary or package of another architecture.
    pub fn can_run(self, file: &Path) -> bool {
        let found = match PackageFileName::parse(file) {
            Some(package) => architecture(package.architecture),
            None => elf_architecture(file),
        };
        found.is_none_or(|found| found == self.architecture)
    }

    pub fn has_format_of(self, file: &Path) -> bool {
        PackageFileName::parse(file).map(|package| package.format) == self.format
    }
}
