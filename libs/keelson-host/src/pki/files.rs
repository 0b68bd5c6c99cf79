//! Reads and writes key material. Files are replaced atomically and readable only by their owner.

use std::fs;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use super::{CertificateInfo, Error};

/// Writes `contents` to `path` atomically and durably, readable only by the owner. Missing directories are created,
/// also private.
pub fn write_private(path: &Path, contents: &[u8]) -> Result<(), Error> {
    write(path, contents).map_err(|source| Error::Io {
        action: "write",
        path: path.to_owned(),
        source,
    })
}

/// Like [`write_private`], but skips the write if the contents are unchanged.
pub(super) fn update_private(path: &Path, contents: &[u8]) -> Result<(), Error> {
    if fs::read(path).is_ok_and(|present| present == contents) {
        return Ok(());
    }
    write_private(path, contents)
}

fn write(path: &Path, contents: &[u8]) -> std::io::Result<()> {
    // The parent of a bare file name is the empty path, which cannot be opened.
    let directory = path
        .parent()
        .filter(|parent| *parent != Path::new(""))
        .unwrap_or(Path::new("."));
    if !directory.exists() {
        fs::create_dir_all(directory)?;
        fs::set_permissions(directory, fs::Permissions::from_mode(0o700))?;
    }
    // A temporary file is created with mode 0600.
    let mut file = tempfile::NamedTempFile::new_in(directory)?;
    file.write_all(contents)?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    fs::File::open(directory)?.sync_all()
}

/// The text of `path`, or `None` if it does not exist.
pub(super) fn read_optional(path: &Path) -> Result<Option<String>, Error> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
        Err(source) => Err(Error::Io {
            action: "read",
            path: path.to_owned(),
            source,
        }),
    }
}

pub(super) fn read(path: &Path) -> Result<String, Error> {
    fs::read_to_string(path).map_err(|source| Error::Io {
        action: "read",
        path: path.to_owned(),
        source,
    })
}

pub(super) fn entries(dir: &Path) -> Result<Vec<PathBuf>, Error> {
    let io = |source| Error::Io {
        action: "read",
        path: dir.to_owned(),
        source,
    };
    fs::read_dir(dir)
        .map_err(io)?
        .map(|entry| Ok(entry.map_err(io)?.path()))
        .collect()
}

pub(super) fn read_key(path: &Path) -> Result<rcgen::KeyPair, Error> {
    let malformed = |_| Error::Malformed {
        path: path.to_owned(),
        expected: "a private key in PKCS #8 PEM format",
    };
    rcgen::KeyPair::from_pem(&read(path)?).map_err(malformed)
}

/// Whether the private key in `path` matches `certificate`; false if the file holds no key.
pub(super) fn holds_key_of(path: &Path, certificate: &CertificateInfo) -> Result<bool, Error> {
    match read_key(path) {
        Ok(key) => Ok(key.public_key_raw() == certificate.public_key),
        Err(Error::Malformed { .. }) => Ok(false),
        Err(e) => Err(e),
    }
}
