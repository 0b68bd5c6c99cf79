//! Which files of a release a node needs.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use super::package::{PackageFileName, PackageFormat};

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
    /// How the name of this platform's archive ends in a release.
    pub(crate) fn archive_suffix(self) -> String {
        let kind = match self.format {
            Some(PackageFormat::Deb) => ".tar",
            Some(PackageFormat::Rpm) => "_rpm.tar",
            None => "_binaries.tar.gz",
        };
        format!("_{}{kind}", self.architecture)
    }

    /// False for a binary or package of another architecture.
    pub(crate) fn can_run(self, file: &Path) -> bool {
        let found = match PackageFileName::parse(file) {
            Some(package) => architecture(package.architecture),
            None => elf_architecture(file),
        };
        found.is_none_or(|found| found == self.architecture)
    }

    pub(crate) fn has_format_of(self, file: &Path) -> bool {
        PackageFileName::parse(file).map(|package| package.format) == self.format
    }
}
