//! Backups in S3-compatible storage.

use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use keelson_host::backups::s3::{S3Client, read_settings};
use keelson_host::config::HttpProxy;
use keelson_host::config::backup::{S3Settings, S3Url};
use keelson_host::node::files;
use keelson_host::system::{block_on, output};
use tempfile::NamedTempFile;

use super::retention;

const DOWNLOAD_CHUNK_BYTES: u64 = 8 << 20;
/// `/tmp` is often in memory.
const DOWNLOAD_DIR: &str = "/var/tmp";

#[derive(clap::Args, Clone, Default, PartialEq)]
pub(super) struct S3Arguments {
    /// Bucket and prefix for backups in S3-compatible storage, as s3://BUCKET/PREFIX.
    #[arg(long, value_name = "URL", requires = "s3_config")]
    pub s3: Option<S3Url>,
    /// YAML file with the S3 endpoint and credentials.
    #[arg(long, value_name = "FILE", requires = "s3")]
    pub s3_config: Option<PathBuf>,
}

impl S3Arguments {
    pub(super) fn open(&self) -> Result<Option<S3Folder>> {
        let settings = self.s3.clone().zip(self.s3_config.as_deref());
        settings.map(|(url, config)| S3Folder::open(url, config)).transpose()
    }
}

/// The backups directly under one prefix.
pub(super) struct S3Folder {
    pub url: S3Url,
    client: S3Client,
    keep_all: bool,
}

impl S3Folder {
    fn open(url: S3Url, config: &Path) -> Result<Self> {
        // Unreadable for a user other than root.
        let applied = files::applied().ok().flatten();
        Self::new(
            url,
            read_settings(config)?,
            applied.and_then(|revision| revision.config.effective_proxy()),
        )
    }

    pub(super) fn new(url: S3Url, mut settings: S3Settings, cluster_proxy: Option<HttpProxy>) -> Result<Self> {
        settings.proxy = settings.proxy.or(cluster_proxy);
        Ok(Self {
            keep_all: settings.keep_all,
            client: S3Client::new(settings, &url.bucket)?,
            url,
        })
    }

    /// The names and sizes of the backups, oldest first.
    pub(super) fn list(&self) -> Result<Vec<(String, u64)>> {
        let listed = block_on(self.client.list(&self.url.prefix))?;
        let mut backups = listed.with_context(|| format!("cannot list {}", self.url))?;
        backups.retain(|(name, _)| retention::is_backup(name));
        backups.sort();
        Ok(backups)
    }

    /// The paths and sizes of the files at any depth.
    pub(super) fn files(&self) -> Result<Vec<(String, u64)>> {
        let listed = block_on(self.client.objects_below(&self.url.prefix))?;
        let objects = listed.with_context(|| format!("cannot list {}", self.url))?;
        let relative = |(key, size): (String, u64)| Some((key.strip_prefix(&self.url.prefix)?.to_owned(), size));
        Ok(objects.into_iter().filter_map(relative).collect())
    }

    pub(super) fn download_to(&self, name: &str, size: u64, file: &mut impl Write) -> Result<()> {
        for start in (0..size).step_by(DOWNLOAD_CHUNK_BYTES as usize) {
            let range = start..size.min(start + DOWNLOAD_CHUNK_BYTES);
            let chunk = block_on(self.client.get(&self.url.key(name), range))?;
            file.write_all(&chunk.with_context(|| format!("cannot download {}{name}", self.url))?)?;
        }
        Ok(())
    }

    /// Uploads `file`, and only then deletes older backups so that `keep` remain.
    pub(super) fn upload(&self, file: &Path, name: &str, keep: Option<u16>) -> Result<()> {
        let Self { url, client, keep_all } = self;
        let keep = keep.filter(|_| !keep_all);
        // First, because a server that rejects a large upload may close the connection without saying why.
        let others = self.list()?.into_iter().map(|(other, _)| other);
        block_on(client.put(&url.key(name), std::fs::File::open(file)?))?
            .with_context(|| format!("cannot upload {url}{name}"))?;
        output::line(format_args!("{url}{name}: uploaded"));
        let mut is_versioned = false;
        for old in retention::expired_backups(others, name, keep.map_or(usize::MAX, usize::from)) {
            match block_on(client.delete(&url.key(&old)))? {
                Ok(has_marker) => is_versioned |= has_marker,
                // A key that cannot delete protects the backups from a compromised node.
                Err(error) => {
                    output::line(format_args!("warning: cannot delete {url}{old}: {error:#}"));
                    break;
                }
            }
        }
        if is_versioned {
            output::line(
                "warning: the bucket keeps deleted backups as old versions; expire them with a lifecycle rule",
            );
        }
        Ok(())
    }
}

/// Downloads the backup that `url` names, or the newest one if it names a prefix.
pub(super) fn download(url: &str, config: &Path) -> Result<NamedTempFile> {
    let (prefix, wanted) = match url.rsplit_once('/') {
        Some((prefix, name)) if retention::is_backup(name) => (prefix, Some(name)),
        _ => (url, None),
    };
    let folder = S3Folder::open(prefix.parse().map_err(anyhow::Error::msg)?, config)?;
    let backups = folder.list()?;
    let wanted = match wanted {
        Some(name) => Some(name),
        None => retention::newest(&Vec::from_iter(backups.iter().map(|(name, _)| name.as_str())))?,
    };
    let found = backups.iter().find(|(name, _)| Some(name.as_str()) == wanted).cloned();
    let (name, size) = found.with_context(|| format!("found no backup at {url}; see `keelson backup list`"))?;
    output::line(format_args!("downloading {}{name}", folder.url));
    let unidentified = backups.iter().rfind(|(other, _)| !retention::names_cluster(other));
    if let Some((older, _)) = unidentified.filter(|_| prefix == url && retention::names_cluster(&name)) {
        output::line(format_args!(
            "warning: {older} does not name its cluster; if the cluster was rebuilt since then, add that name to the URL to get the earlier one"
        ));
    }
    let directory = std::env::var_os("TMPDIR").unwrap_or(DOWNLOAD_DIR.into());
    let mut file = NamedTempFile::with_suffix_in(format!("-{name}"), directory)?;
    folder.download_to(&name, size, &mut file)?;
    Ok(file)
}
