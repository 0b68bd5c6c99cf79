//! The backup file: a streaming writer and a verifying reader.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};

use age::stream::StreamWriter;
use anyhow::{Context, Error, Result, bail, ensure};
use bytes::Bytes;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use keelson_host::backups::passphrase::{AGE_MAGIC, Passphrase};
use prost::Message;
use proto::backup as pb;
use serde::{Deserialize, Serialize};

use super::files::BackupFile;
use super::store::{SnapshotSummary, SnapshotVerifier};

/// The first file of an archive.
const MANIFEST_NAME: &str = "keelson-backup.json";
/// The only archive format version so far.
const FORMAT_VERSION: u32 = 1;
/// The directory of the store snapshot. It is chunked because tar needs a file's length before its content.
const STORE_DIR: &str = "store";
/// A chunk is flushed when it reaches this many bytes.
const CHUNK_SIZE: usize = 1 << 20;
/// Upper bound for an archive entry: a chunk plus the largest part, or a host file.
const MAX_ENTRY_SIZE: u64 = 64 << 20;
const GZIP_MAGIC: &[u8] = &[0x1f, 0x8b];

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackupManifest {
    format: u32,
    /// The control plane node whose keys and configuration are in the backup, if any.
    pub machine: Option<String>,
    /// The other control plane nodes at the time of the backup.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub others: Vec<ControlPlanePeer>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ControlPlanePeer {
    pub name: String,
    /// The `host:port` of its API server.
    pub address: String,
}

/// A summary of a verified backup.
#[derive(Debug, PartialEq, Eq)]
pub struct BackupContents {
    pub manifest: BackupManifest,
    /// The number of host files.
    pub files: u64,
    /// A summary of the store snapshot.
    pub store: SnapshotSummary,
}

enum ArchiveOutput {
    Plain(BufWriter<File>),
    Encrypted(StreamWriter<BufWriter<File>>),
}

impl Write for ArchiveOutput {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Plain(output) => output.write(bytes),
            Self::Encrypted(output) => output.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Plain(output) => output.flush(),
            Self::Encrypted(output) => output.flush(),
        }
    }
}

pub struct BackupWriter {
    archive: tar::Builder<GzEncoder<ArchiveOutput>>,
    piece: Vec<u8>,
    pieces: u32,
}

impl BackupWriter {
    /// Starts a backup. `machine` is this node's name and its control plane peers, or `None` to back up only the API
    /// objects.
    pub fn new(
        file: File,
        passphrase: Option<&Passphrase>,
        machine: Option<(String, Vec<ControlPlanePeer>)>,
    ) -> Result<Self> {
        let file = BufWriter::new(file);
        let output = match passphrase {
            Some(passphrase) => ArchiveOutput::Encrypted(passphrase.encrypt(file)?),
            None => ArchiveOutput::Plain(file),
        };
        let mut writer = Self {
            archive: tar::Builder::new(GzEncoder::new(output, Compression::default())),
            piece: Vec::new(),
            pieces: 0,
        };
        let (machine, others) = machine.unzip();
        let note = BackupManifest {
            format: FORMAT_VERSION,
            machine,
            others: others.unwrap_or_default(),
        };
        writer.append(Path::new(MANIFEST_NAME), 0o600, &serde_json::to_vec(&note)?)?;
        Ok(writer)
    }

    /// Adds a host file.
    pub fn add_file(&mut self, file: &BackupFile) -> Result<()> {
        let is_small = file.content.len() as u64 <= MAX_ENTRY_SIZE;
        ensure!(
            is_small,
            "/{}: too large for a configuration file; move it out of the backed-up directories",
            file.path.display()
        );
        Ok(self.append(&file.path, file.mode, &file.content)?)
    }

    /// Adds the next part of the store snapshot.
    pub fn add_part(&mut self, part: &pb::Part) -> Result<()> {
        part.encode_length_delimited(&mut self.piece)?;
        if self.piece.len() >= CHUNK_SIZE {
            self.flush_chunk()?;
        }
        Ok(())
    }

    fn flush_chunk(&mut self) -> io::Result<()> {
        let piece = std::mem::take(&mut self.piece);
        self.append(&Path::new(STORE_DIR).join(format!("{:08}", self.pieces)), 0o600, &piece)?;
        self.pieces += 1;
        Ok(())
    }

    fn append(&mut self, path: &Path, mode: u32, content: &[u8]) -> io::Result<()> {
        let mut header = tar::Header::new_gnu();
        header.set_mode(mode);
        header.set_size(content.len() as u64);
        self.archive.append_data(&mut header, path, content)
    }

    /// Finishes the backup and syncs it to disk.
    pub fn finish(mut self) -> Result<()> {
        self.flush_chunk()?;
        let file = match self.archive.into_inner()?.finish()? {
            ArchiveOutput::Plain(output) => output,
            ArchiveOutput::Encrypted(output) => output.finish()?,
        };
        Ok(file.into_inner().map_err(io::IntoInnerError::into_error)?.sync_all()?)
    }
}

pub enum BackupEntry {
    /// A file of the first node.
    File(BackupFile),
    /// A part of the store snapshot.
    Part(pb::Part),
}

/// Reads and verifies a whole backup, passing each entry to `each`.
///
/// # Errors
///
/// A one-line description of the problem, with the file name.
pub fn read(
    path: &Path,
    passphrase: Option<&Passphrase>,
    each: impl FnMut(BackupEntry) -> Result<()>,
) -> Result<BackupContents> {
    open(path, passphrase)
        .and_then(|input| parse(input, each))
        .map_err(with_advice)
        .with_context(|| path.display().to_string())
}

/// Adds advice for the operator to a read error.
fn with_advice(error: Error) -> Error {
    let failure = error.chain().find_map(|cause| cause.downcast_ref::<io::Error>());
    match failure.map(io::Error::kind) {
        Some(ErrorKind::UnexpectedEof) => error.context("the file is truncated; copy it again or use another backup"),
        Some(ErrorKind::InvalidData | ErrorKind::InvalidInput | ErrorKind::Other) => {
            error.context("the file is corrupt or truncated; copy it again or use another backup")
        }
        _ => error,
    }
}

/// Opens the tar stream, decrypting and decompressing as needed.
fn open(path: &Path, passphrase: Option<&Passphrase>) -> Result<Box<dyn Read>> {
    let mut file = BufReader::with_capacity(CHUNK_SIZE, File::open(path)?);
    let begin = std::io::BufRead::fill_buf(&mut file)?;
    if begin.starts_with(GZIP_MAGIC) {
        return Ok(Box::new(GzDecoder::new(file)));
    }
    ensure!(begin.starts_with(AGE_MAGIC), "not a backup created by `keelson backup`");
    let passphrase = passphrase.context("the backup is encrypted; pass its passphrase with --passphrase-file")?;
    Ok(Box::new(GzDecoder::new(passphrase.decrypt(file)?)))
}

fn parse(mut input: impl Read, mut each: impl FnMut(BackupEntry) -> Result<()>) -> Result<BackupContents> {
    let mut archive = tar::Archive::new(&mut input);
    let (mut note, mut files, mut store) = (None, 0, SnapshotVerifier::default());
    for entry in archive.entries()? {
        let mut entry = entry?;
        let path = entry.path()?.into_owned();
        ensure!(
            entry.size() <= MAX_ENTRY_SIZE,
            "archive entry {} is too large",
            path.display()
        );
        let mut content = Vec::new();
        entry.read_to_end(&mut content)?;
        ensure!(
            content.len() as u64 == entry.size(),
            io::Error::from(ErrorKind::UnexpectedEof)
        );
        if note.is_none() {
            note = Some(read_manifest(&path, &content)?);
        } else if path.starts_with(STORE_DIR) {
            let mut piece = Bytes::from(content);
            while !piece.is_empty() {
                let part = pb::Part::decode_length_delimited(&mut piece)
                    .context("the store snapshot contains a malformed part")?;
                store.add_part(&part)?;
                each(BackupEntry::Part(part))?;
            }
        } else {
            files += 1;
            each(BackupEntry::File(to_backup_file(path, &entry, content)?))?;
        }
    }
    // The checksum follows the end of the tar stream.
    io::copy(&mut input, &mut io::sink())?;
    Ok(BackupContents {
        manifest: note.context("the archive is empty")?,
        files,
        store: store.finish()?,
    })
}

fn read_manifest(path: &Path, content: &[u8]) -> Result<BackupManifest> {
    ensure!(
        path == Path::new(MANIFEST_NAME),
        "the archive was not created by `keelson backup`"
    );
    let note: BackupManifest = serde_json::from_slice(content).with_context(|| MANIFEST_NAME.to_owned())?;
    if note.format != FORMAT_VERSION {
        bail!(
            "the backup was created by a newer version of keelson (format {}); use that version to read it",
            note.format
        );
    }
    Ok(note)
}

fn to_backup_file(path: PathBuf, entry: &tar::Entry<impl Read>, content: Vec<u8>) -> Result<BackupFile> {
    ensure!(
        BackupFile::is_allowed_path(&path),
        "unexpected file {} in the backup",
        path.display()
    );
    Ok(BackupFile {
        mode: entry.header().mode()? & 0o777,
        path,
        content,
    })
}

#[cfg(test)]
mod tests;
