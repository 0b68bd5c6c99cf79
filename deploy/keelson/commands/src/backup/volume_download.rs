//! Copies restic repositories from the live cluster's backup location to a rehearsal's.
//!
//! restic writes locks even while it only reads, so the copy never gets to use the original.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use keelson_host::backups::s3::read_settings;
use keelson_host::config::ClusterConfig;
use keelson_host::config::backup::S3Url;
use keelson_host::config::volume_backup::backup_destination;
use keelson_host::system::output::{self, Progress};
use tempfile::NamedTempFile;
use volume_backup::{Destination, RepositoryPath};

use super::s3::S3Folder;

const MIB: u64 = 1 << 20;
const PROGRESS_STEP_BYTES: u64 = 1 << 30;
/// `NAMESPACE/CLAIM/UID/data/XX/FILE`.
const MAX_DEPTH: usize = 6;

/// Sizes by path, relative to the location.
type Listing = Vec<(String, u64)>;

pub(super) enum VolumeSource {
    Directory(PathBuf),
    Bucket(Box<S3Folder>),
}

impl VolumeSource {
    /// `None` if the cluster has no volume backups. `s3_config` replaces the settings in the backup, whose key may have
    /// been changed since.
    pub(super) fn of(config: &ClusterConfig, s3_config: Option<&Path>) -> Result<Option<Self>> {
        let s3 = match backup_destination(config) {
            None => return Ok(None),
            Some(Destination::Directory(directory)) => return Ok(Some(Self::Directory(directory.into()))),
            Some(Destination::S3(s3)) => s3,
        };
        let configured = config.backup.clone().and_then(|backup| backup.s3_config);
        let settings = s3_config.map(read_settings).transpose()?.or(configured);
        let url = S3Url {
            bucket: s3.bucket,
            prefix: s3.prefix,
        };
        let folder = S3Folder::new(url, settings.context("backup.s3Config")?, config.effective_proxy())?;
        Ok(Some(Self::Bucket(Box::new(folder))))
    }

    fn list(&self) -> Result<Listing> {
        match self {
            Self::Bucket(folder) => folder.files(),
            Self::Directory(directory) => list_directory(directory).with_context(|| {
                format!(
                    "cannot read the volume backups in {}; mount that storage read-only, or add --without-volumes",
                    directory.display()
                )
            }),
        }
    }

    fn read_into(&self, path: &str, size: u64, file: &mut NamedTempFile) -> Result<()> {
        match self {
            Self::Bucket(folder) => folder.download_to(path, size, file),
            Self::Directory(directory) => {
                let source = directory.join(path);
                let copied = File::open(&source).and_then(|mut source| std::io::copy(&mut source, file));
                copied
                    .map(drop)
                    .with_context(|| format!("cannot copy {}", source.display()))
            }
        }
    }
}

/// Leaves out symbolic links, which a node could have put there.
fn list_directory(root: &Path) -> Result<Listing> {
    let mut files = Vec::new();
    let mut directories = vec![(root.to_owned(), 1)];
    while let Some((directory, depth)) = directories.pop() {
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            // Locks come and go.
            let Ok(metadata) = entry.metadata() else { continue };
            if metadata.is_dir() && depth < MAX_DEPTH {
                directories.push((entry.path(), depth + 1));
            } else if metadata.is_file() {
                let path = entry.path().strip_prefix(root)?.to_string_lossy().into_owned();
                files.push((path, metadata.len()));
            }
        }
    }
    Ok(files)
}

/// In the order in which restic writes them: each refers only to the earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum FileKind {
    Data,
    Index,
    Snapshot,
}

/// The claim and the kind. `None` for locks, and for anything else that is no part of a repository: nodes can write
/// these names.
fn classify(path: &str) -> Option<(String, FileKind)> {
    let segments = Vec::from_iter(path.split('/'));
    if !segments.iter().all(|segment| RepositoryPath::is_segment(segment)) {
        return None;
    }
    let (repository, file) = segments.split_at_checked(3)?;
    let kind = match file {
        ["config"] | ["keys", _] | ["data", _, _] => FileKind::Data,
        ["index", _] => FileKind::Index,
        ["snapshots", _] => FileKind::Snapshot,
        _ => return None,
    };
    Some((repository[..2].join("/"), kind))
}

/// The files of each selected claim, in the order in which they may be written. `selection` has namespaces and claims,
/// or is empty for all.
fn plan(mut list: impl FnMut() -> Result<Listing>, selection: &[String]) -> Result<BTreeMap<String, Listing>> {
    let mut claims: BTreeMap<String, Listing> = BTreeMap::new();
    let mut unmatched = BTreeSet::from_iter(selection);
    // Listed apart and in reverse, so that a backup that finishes meanwhile is either complete or absent.
    let mut listings = Vec::new();
    for kind in [FileKind::Snapshot, FileKind::Index, FileKind::Data] {
        listings.push((kind, list()?));
    }
    for (wanted, listing) in listings.into_iter().rev() {
        for (path, size) in listing {
            let Some((claim, _)) = classify(&path).filter(|(_, kind)| *kind == wanted) else {
                continue;
            };
            let matches = |name: &String| claim == *name || claim.split('/').next() == Some(name);
            unmatched.retain(|name| !matches(name));
            if selection.is_empty() || selection.iter().any(matches) {
                claims.entry(claim).or_default().push((path, size));
            }
        }
    }
    if let Some(name) = unmatched.first() {
        anyhow::bail!("--volumes {name}: no namespace or NAMESPACE/CLAIM of this name has backups");
    }
    Ok(claims)
}

/// Skips the files that `target` has, because restic never changes one.
pub(super) fn download(source: &VolumeSource, selection: &[String], target: &Path) -> Result<()> {
    let mut claims = plan(|| source.list(), selection)?;
    if claims.is_empty() {
        output::line("warning: no volume has backups");
    }
    let total_size = |files: &Listing| files.iter().fold(0_u64, |sum, (_, size)| sum.saturating_add(*size));
    for files in claims.values_mut() {
        files.retain(|(path, _)| !target.join(path).exists());
    }
    let needed = claims.values().map(total_size).fold(0, u64::saturating_add);
    let disk = nix::sys::statvfs::statvfs(target).with_context(|| format!("cannot read {}", target.display()))?;
    let free = disk.blocks_available().saturating_mul(disk.fragment_size());
    ensure!(
        needed <= free,
        "the volume backups need {} MiB in {}, which has {} MiB; select fewer with --volumes",
        needed.div_ceil(MIB),
        target.display(),
        free / MIB
    );
    let progress = Progress::start();
    let mut done = 0;
    for (claim, files) in &claims {
        let mebibytes = total_size(files).div_ceil(MIB);
        progress.step(format_args!("downloading the backups of {claim} ({mebibytes} MiB)"));
        for (path, size) in files {
            download_file(source, path, *size, &target.join(path))?;
            if (done + size) / PROGRESS_STEP_BYTES > done / PROGRESS_STEP_BYTES {
                progress.step(format_args!("{} of {} MiB", (done + size) / MIB, needed / MIB));
            }
            done += size;
        }
    }
    Ok(())
}

fn download_file(source: &VolumeSource, path: &str, size: u64, target: &Path) -> Result<()> {
    let describe = || format!("cannot write {}", target.display());
    let directory = target.parent().unwrap_or(target);
    fs::create_dir_all(directory).with_context(describe)?;
    let mut file = NamedTempFile::new_in(directory).with_context(describe)?;
    source.read_into(path, size, &mut file)?;
    file.as_file().sync_data().with_context(describe)?;
    file.persist(target).with_context(describe).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listing(paths: &[&str]) -> Listing {
        paths.iter().map(|path| ((*path).to_owned(), 1)).collect()
    }

    #[test]
    fn backup_that_finishes_during_the_listing_is_left_out() {
        let before = ["a/b/1/config", "a/b/1/data/00/0", "a/b/1/index/0", "a/b/1/snapshots/0"];
        // The listing was past `data` when the next backup was written.
        let torn = [&before[..], &["a/b/1/index/1", "a/b/1/snapshots/1"]].concat();
        let after = [&torn[..], &["a/b/1/data/11/1"]].concat();
        let mut listings = [&before[..], &torn, &after].map(listing).into_iter();
        let planned = plan(|| Ok(listings.next().unwrap()), &[]).unwrap();
        let expected = [
            "a/b/1/config",
            "a/b/1/data/00/0",
            "a/b/1/data/11/1",
            "a/b/1/index/0",
            "a/b/1/index/1",
            "a/b/1/snapshots/0",
        ];
        assert_eq!(planned["a/b"], listing(&expected));
    }

    #[test]
    fn only_selected_repositories_are_copied() {
        let files = listing(&[
            "shop/db/1/config",
            "shop/db2/1/config",
            "shopping/db/1/config",
            "blog/locked/1/locks/0",
            "../etc/1/config",
            "blog/odd/1/data/../config",
        ]);
        for (selection, expected) in [
            (&[][..], Some("shop/db shop/db2 shopping/db")),
            (&["shop"], Some("shop/db shop/db2")),
            (&["shop/db", "shopping"], Some("shop/db shopping/db")),
            (&["shop", "blog"], None),
        ] {
            let selection = Vec::from_iter(selection.iter().map(|name| (*name).to_owned()));
            let claims = plan(|| Ok(files.clone()), &selection).ok();
            let names = claims.map(|claims| Vec::from_iter(claims.into_keys()).join(" "));
            assert_eq!(names.as_deref(), expected, "{selection:?}");
        }
    }

    #[test]
    fn directory_is_copied_without_symbolic_links() {
        let [from, to] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let keys = from.path().join("shop/db/1/keys");
        fs::create_dir_all(&keys).unwrap();
        fs::write(keys.join("0"), "key").unwrap();
        std::os::unix::fs::symlink("/etc/passwd", keys.join("1")).unwrap();
        download(&VolumeSource::Directory(from.path().into()), &[], to.path()).unwrap();
        assert_eq!(list_directory(to.path()).unwrap(), [("shop/db/1/keys/0".to_owned(), 3)]);
    }
}
