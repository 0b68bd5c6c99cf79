//! The renames that set a volume's data aside, and the removal of such data.
//!
//! New data takes the volume's place in one exchange, so the volume is never missing. The old data is then where the
//! new was, until a second rename. A note lets [`finish_exchange`] make that rename after a crash, and whatever
//! deletes one of these paths calls it first.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use local_volumes::set_aside::DataName;
use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use parking_lot::Mutex;

use crate::provisioned::hidden_sibling;
use crate::{loop_devices, quota};
use kubelet_base::{state_file, walk};

/// Of data whose removal has begun. It must not look like a complete copy.
const DISCARDED: &str = "discarded";

/// Held during the renames. By directory, because one file system may hang.
static LOCKS: Mutex<BTreeMap<PathBuf, Arc<Mutex<()>>>> = Mutex::new(BTreeMap::new());

#[derive(serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
struct ExchangeNote {
    source: PathBuf,
    kept: PathBuf,
    /// Of the old data. It tells whether the exchange has happened.
    inode: u64,
}

/// A directory or file that has the name of a volume's data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Found {
    pub path: PathBuf,
    pub name: DataName,
    pub inode: u64,
}

impl Found {
    pub(super) fn volume_path(&self) -> PathBuf {
        self.path.with_file_name(&self.name.volume)
    }
}

fn parent(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
}

fn locked<T>(volume: &Path, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let directory = parent(volume).canonicalize()?;
    let lock = LOCKS.lock().entry(directory).or_default().clone();
    let _turn = lock.lock();
    work()
}

fn inode(path: &Path) -> io::Result<Option<u64>> {
    match path.symlink_metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        metadata => Ok(Some(metadata?.ino())),
    }
}

fn rename(from: &Path, to: &Path, flags: RenameFlags) -> io::Result<()> {
    renameat2(AT_FDCWD, from, AT_FDCWD, to, flags)?;
    File::open(parent(to))?.sync_all()
}

fn note_path(volume: &Path) -> PathBuf {
    hidden_sibling(volume, "exchange")
}

/// Puts `source` at the volume's path, and what is there at `kept`. Without `kept`, nothing may be there.
pub(crate) fn install(source: &Path, volume: &Path, kept: Option<&Path>) -> io::Result<()> {
    locked(volume, || {
        finish_locked(volume)?;
        let Some((kept, old_inode)) = kept.zip(inode(volume)?) else {
            return rename(source, volume, RenameFlags::RENAME_NOREPLACE);
        };
        if inode(kept)?.is_some() {
            return Err(io::Error::other(format!("{} already exists", kept.display())));
        }
        write_note(source, volume, kept, old_inode)?;
        rename(source, volume, RenameFlags::RENAME_EXCHANGE)?;
        finish_locked(volume)
    })
}

fn write_note(source: &Path, volume: &Path, kept: &Path, inode: u64) -> io::Result<()> {
    let note = ExchangeNote {
        source: source.to_owned(),
        kept: kept.to_owned(),
        inode,
    };
    state_file::write_synced(&note_path(volume), &note)?;
    File::open(parent(volume))?.sync_all()
}

/// Completes an [`install`] that was interrupted.
pub(crate) fn finish_exchange(volume: &Path) -> io::Result<()> {
    if inode(&note_path(volume))?.is_none() {
        return Ok(());
    }
    locked(volume, || finish_locked(volume))
}

fn finish_locked(volume: &Path) -> io::Result<()> {
    let note: ExchangeNote = match fs::read(note_path(volume)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        text => serde_json::from_slice(&text?)?,
    };
    if inode(&note.source)? == Some(note.inode) {
        rename(&note.source, &note.kept, RenameFlags::RENAME_NOREPLACE)?;
        tracing::info!(path = %note.kept.display(), "kept the data that a restore has replaced");
    }
    fs::remove_file(note_path(volume))
}

fn names_in(directory: &Path) -> io::Result<Vec<String>> {
    let entries = match directory.read_dir() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?.collect::<io::Result<Vec<_>>>()?,
    };
    let names = entries.iter().filter_map(|entry| entry.file_name().into_string().ok());
    Ok(names.collect())
}

/// The data in a directory, except at the own paths of the volumes that `is_assigned` to this node.
pub(super) fn list(directory: &Path, is_assigned: impl Fn(&str) -> bool) -> io::Result<Vec<Found>> {
    let mut found = Vec::new();
    for text in names_in(directory)? {
        let name = DataName::parse(&text).filter(|name| name.replaced_by.is_some() || !is_assigned(&name.volume));
        let Some(name) = name else { continue };
        finish_exchange(&directory.join(&name.volume))?;
        let path = directory.join(text);
        if let Some(inode) = inode(&path)? {
            found.push(Found { path, name, inode });
        }
    }
    Ok(found)
}

/// Deletes the data, unless other data has taken its place.
pub(super) fn remove(found: &Found) -> io::Result<()> {
    let volume = found.volume_path();
    let discarded = hidden_sibling(&found.path, DISCARDED);
    remove_discarded(&discarded)?;
    locked(&volume, || {
        finish_locked(&volume)?;
        if inode(&found.path)? != Some(found.inode) {
            return Ok(());
        }
        if found.path.is_file() {
            loop_devices::detach_all(&found.path)?;
        }
        tracing::info!(path = %found.path.display(), "deleting data that was set aside");
        rename(&found.path, &discarded, RenameFlags::RENAME_NOREPLACE)
    })?;
    remove_discarded(&discarded)
}

fn remove_discarded(path: &Path) -> io::Result<()> {
    if path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir()) {
        quota::release(path)?;
    }
    walk::remove(path)
}

/// Completes the removals that were interrupted.
pub(super) fn finish_removals(directory: &Path) -> io::Result<()> {
    for name in names_in(directory)? {
        let inner = name.strip_prefix('.').and_then(|name| name.rsplit_once('.'));
        if inner.is_some_and(|(data, suffix)| suffix == DISCARDED && DataName::parse(data).is_some()) {
            remove_discarded(&directory.join(name))?;
        }
    }
    Ok(())
}

/// Called when the volume itself is removed. Otherwise, a tenant could fill the disk with copies of deleted claims.
pub(crate) fn remove_expiring(volume: &Path) -> io::Result<()> {
    let copies = list(parent(volume), |_| true)?;
    let mut own = copies
        .iter()
        .filter(|found| found.name.expires.is_some() && found.volume_path() == volume);
    own.try_for_each(remove)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn contents(directory: &Path) -> io::Result<String> {
        let mut names = names_in(directory)?;
        names.sort();
        let describe = |name: &String| {
            Ok(format!(
                "{name}={}",
                fs::read_to_string(directory.join(name).join("f"))?
            ))
        };
        Ok(names.iter().map(describe).collect::<io::Result<Vec<_>>>()?.join(" "))
    }

    fn create(path: &Path, text: &str) -> io::Result<()> {
        fs::create_dir(path)?;
        fs::write(path.join("f"), text)
    }

    #[test]
    fn no_data_is_lost_wherever_a_switch_is_interrupted() -> io::Result<()> {
        let switched = "pvc-1=earlier pvc-1.replaced-b=present";
        for (steps, expected) in [
            (1, "pvc-1=present pvc-1.replaced-a=earlier"),
            (2, switched),
            (3, switched),
        ] {
            let directory = tempfile::tempdir()?;
            let [volume, source, kept] =
                ["pvc-1", "pvc-1.replaced-a", "pvc-1.replaced-b"].map(|name| directory.path().join(name));
            create(&volume, "present")?;
            create(&source, "earlier")?;
            write_note(&source, &volume, &kept, volume.metadata()?.ino())?;
            if steps > 1 {
                rename(&source, &volume, RenameFlags::RENAME_EXCHANGE)?;
            }
            if steps > 2 {
                fs::rename(&source, &kept)?;
            }
            list(directory.path(), |_| true)?;
            assert_eq!(contents(directory.path())?, expected);
        }
        Ok(())
    }

    #[test]
    fn present_data_is_kept_or_not_replaced() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let [volume, source, kept] = ["pvc-1", "new", "pvc-1.replaced-a"].map(|name| directory.path().join(name));
        create(&source, "first")?;
        install(&source, &volume, Some(&kept))?;
        create(&source, "second")?;
        assert!(install(&source, &volume, None).is_err());
        install(&source, &volume, Some(&kept))?;
        create(&source, "third")?;
        assert!(install(&source, &volume, Some(&kept)).is_err());
        assert_eq!(
            contents(directory.path())?,
            "new=third pvc-1=second pvc-1.replaced-a=first"
        );
        Ok(())
    }

    #[test]
    fn removal_spares_other_data() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let root = directory.path();
        for name in [
            "pvc-1.replaced-a",
            "pvc-1.replaced-b.until-9",
            "pvc-2.replaced-c.until-9",
            ".pvc-3.discarded",
            "pvc-4",
            "new",
        ] {
            create(&root.join(name), "")?;
        }
        let found = list(root, |_| false)?;
        fs::rename(root.join("pvc-4"), root.join("old"))?;
        fs::rename(root.join("new"), root.join("pvc-4"))?;
        remove(found.iter().find(|it| it.name.volume == "pvc-4").unwrap())?;
        remove_expiring(&root.join("pvc-1"))?;
        finish_removals(root)?;
        assert_eq!(
            contents(root)?,
            "old= pvc-1.replaced-a= pvc-2.replaced-c.until-9= pvc-4="
        );
        Ok(())
    }
}
