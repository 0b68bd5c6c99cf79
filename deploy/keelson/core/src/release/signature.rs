//! A release's checksums and their OpenPGP signature.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use keelson_host::system::host;

pub const CHECKSUMS: &str = "SHA256SUMS";
pub const SIGNATURE: &str = "SHA256SUMS.asc";

/// Fails unless one of the keys in the file `key` signed the checksums in `directory`.
pub fn verify(directory: &Path, key: &Path) -> Result<()> {
    ensure!(
        host::find_program("gpgv").is_some(),
        "gpgv is needed to verify the release; install the package gpgv or gnupg2"
    );
    let keys = fs::read(key).map_err(Into::into).and_then(dearmor);
    let keys = keys.with_context(|| format!("cannot read the release key {}", key.display()))?;
    let home = tempfile::tempdir()?;
    fs::write(home.path().join("keys.gpg"), keys)?;
    let [home, signature, checksums] =
        [home.path(), &directory.join(SIGNATURE), &directory.join(CHECKSUMS)].map(|path| path.display().to_string());
    let status = host::run(
        "gpgv",
        &[
            "--homedir",
            &home,
            "--keyring=keys.gpg",
            "--status-fd=1",
            &signature,
            &checksums,
        ],
    )
    .with_context(|| format!("{CHECKSUMS} has no valid signature by the key in {}", key.display()))?;
    // gpgv also exits with 0 in these cases.
    ensure!(
        status.lines().any(|line| line.starts_with("[GNUPG:] GOODSIG ")),
        "the key in {} has expired or is revoked",
        key.display()
    );
    Ok(())
}

/// gpgv reads binary keys only.
fn dearmor(keys: Vec<u8>) -> Result<Vec<u8>> {
    let Ok(text) = str::from_utf8(&keys) else {
        return Ok(keys);
    };
    let mut binary = Vec::new();
    for block in text.split("-----BEGIN PGP PUBLIC KEY BLOCK-----").skip(1) {
        let lines = block.lines().map(str::trim).filter(|line| !line.contains(':'));
        let is_end = |line: &&str| line.starts_with('-') || (line.starts_with('=') && line.len() == 5);
        STANDARD.decode_vec(String::from_iter(lines.take_while(|line| !is_end(line))), &mut binary)?;
    }
    ensure!(!binary.is_empty(), "it is not an OpenPGP public key");
    Ok(binary)
}

/// Whether a file name can be used in a path, a URL and a shell command as it is.
fn is_plain_name(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "._+~-".contains(c))
}

pub fn sha256(file: &Path) -> Result<String> {
    let printed = host::run("sha256sum", &["--zero", "--", &file.to_string_lossy()])?;
    Ok(printed.chars().take(64).collect())
}

/// The output of `sha256sum`, by file name.
pub struct Checksums(BTreeMap<String, String>);

impl Checksums {
    pub fn parse(text: &str) -> Self {
        let entry = |line: &str| {
            let (digest, name) = line.split_once(' ')?;
            let name = name.strip_prefix([' ', '*']).filter(|name| is_plain_name(name))?;
            Some((name.to_owned(), digest.to_owned()))
        };
        Self(text.lines().filter_map(entry).collect())
    }

    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    pub fn check(&self, name: &str, file: &Path) -> Result<()> {
        let expected = self
            .0
            .get(name)
            .with_context(|| format!("{name} is not listed in {CHECKSUMS}"))?;
        ensure!(
            sha256(file)? == *expected,
            "{name} does not match its checksum in {CHECKSUMS}: it is damaged or was modified"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_names_are_listed() {
        let sums = Checksums::parse("0  a_1~2+3.tar\r\n0 *b\n0  ../c\n0  /d\n0  e;f\n0  -g\n0  ..\n0  \nnonsense");
        assert_eq!(Vec::from_iter(sums.names()), ["a_1~2+3.tar", "b"]);
    }

    #[test]
    fn keys_are_read_in_both_encodings() {
        let block = "-----BEGIN PGP PUBLIC KEY BLOCK-----\r\nComment: x\r\n\r\nmQEC\r\nAw==\r\n=abcd\r\n-----END PGP PUBLIC KEY BLOCK-----\r\n";
        assert_eq!(dearmor(block.repeat(2).into()).unwrap(), [0x99, 1, 2, 3].repeat(2));
        assert_eq!(dearmor(vec![0x99, 1]).unwrap(), [0x99, 1]);
        assert!(dearmor(Vec::new()).is_err() && dearmor("<html>".into()).is_err());
    }
}
