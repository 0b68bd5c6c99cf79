//! Finds the key to a location's volume backups in the cluster backups beside them.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::Path;

use anyhow::{Context, Result, anyhow, bail};
use flate2::read::GzDecoder;
use volume_backup::Destination;

use super::passphrase::Passphrase;
use super::repositories::{list_directory, s3_client};
use super::s3::S3Client;
use crate::cluster::volume_backups::KEY_FILE;
use crate::config::volume_backup::parent_prefix;
use crate::system::block_on;

/// Each costs a key derivation.
const MAX_ATTEMPTS: usize = 50;
const CHUNK_BYTES: usize = 1 << 20;
/// The hosts' files come before the API objects, so the key is near the beginning.
const MAX_ARCHIVE_BYTES: u64 = 256 << 20;
const MAX_KEY_BYTES: u64 = 4096;

/// From the newest cluster backup that `passphrase` opens and that has the key.
pub fn find(destination: &Destination, passphrase: &Passphrase) -> Result<String> {
    match destination {
        Destination::Directory(volumes) => {
            let folder = Path::new(volumes).parent().context("the directory has no parent")?;
            let files = list_directory(folder, false)?.into_iter().map(|name| (name, 0));
            newest_key(files.collect(), |name, _| {
                read_key(File::open(folder.join(name))?, passphrase)
            })
        }
        Destination::S3(s3) => {
            let client = s3_client(s3)?;
            let prefix = parent_prefix(s3);
            newest_key(block_on(client.list(prefix))??, |name, size| {
                let download = Download {
                    client: &client,
                    key: format!("{prefix}{name}"),
                    position: 0,
                    size,
                };
                read_key(BufReader::with_capacity(CHUNK_BYTES, download), passphrase)
            })
        }
    }
}

/// `files` are names and sizes.
fn newest_key(mut files: Vec<(String, u64)>, read: impl Fn(&str, u64) -> Result<String>) -> Result<String> {
    files.retain(|(name, _)| name.starts_with("keelson-") && name.ends_with(".tar.gz.age"));
    // The names begin with the time.
    files.sort();
    let mut first_error = None;
    for (name, size) in files.iter().rev().take(MAX_ATTEMPTS) {
        match read(name, *size) {
            Ok(key) => return Ok(key),
            Err(error) => first_error = first_error.or(Some(error.context(name.clone()))),
        }
    }
    Err(first_error.unwrap_or_else(|| anyhow!("the location has no encrypted backup of a cluster")))
}

fn read_key(backup: impl Read, passphrase: &Passphrase) -> Result<String> {
    let archive = GzDecoder::new(passphrase.decrypt_own(backup)?);
    let mut archive = tar::Archive::new(archive.take(MAX_ARCHIVE_BYTES));
    for entry in archive.entries()? {
        let entry = entry?;
        if Path::new("/").join(entry.path()?) == Path::new(KEY_FILE) {
            return Ok(io::read_to_string(entry.take(MAX_KEY_BYTES))?);
        }
    }
    bail!("the backup has no key for volume backups")
}

struct Download<'a> {
    client: &'a S3Client,
    key: String,
    position: u64,
    size: u64,
}

impl Read for Download<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let end = self.size.min(self.position + buffer.len() as u64);
        if end == self.position {
            return Ok(0);
        }
        let chunk = block_on(self.client.get(&self.key, self.position..end)).flatten();
        let chunk = chunk.map_err(|error| io::Error::other(format!("{error:#}")))?;
        buffer[..chunk.len()].copy_from_slice(&chunk);
        self.position = end;
        Ok(chunk.len())
    }
}

#[cfg(test)]
mod tests {
    use flate2::Compression;
    use flate2::write::GzEncoder;

    use super::*;

    #[test]
    fn key_comes_from_the_newest_backup_that_opens() -> Result<()> {
        let folder = tempfile::tempdir()?;
        for (day, passphrase, key) in [(1, "old", "first"), (2, "old", "second"), (3, "new", "third")] {
            let file = File::create(folder.path().join(format!("keelson-{day}.tar.gz.age")))?;
            let encrypted = Passphrase::new(passphrase.into()).encrypt(file)?;
            let mut archive = tar::Builder::new(GzEncoder::new(encrypted, Compression::fast()));
            let mut header = tar::Header::new_gnu();
            header.set_size(key.len() as u64);
            archive.append_data(&mut header, &KEY_FILE[1..], key.as_bytes())?;
            archive.into_inner()?.finish()?.finish()?;
        }
        let destination = Destination::Directory(format!("{}/volumes", folder.path().display()));
        assert_eq!(find(&destination, &Passphrase::new("old".into()))?, "second");
        let error = find(&destination, &Passphrase::new("other".into())).unwrap_err();
        assert_eq!(format!("{error:#}"), "keelson-3.tar.gz.age: wrong passphrase");
        Ok(())
    }
}
