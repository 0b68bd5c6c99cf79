//! The backups of a namespace's objects: a restic repository `NAMESPACE/_objects/UID`, with a JSON file for each object.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use jiff::Timestamp;
use keelson_api::namespace_backup::StoredObjects;
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use serde::Deserialize;
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use tempfile::TempDir;
use volume_backup::{Destination, RepositoryPath, ResticError, Snapshot};

use super::repositories::{Repositories, mounted, run_in_background};
use crate::cluster::api::percent_encode;

pub const MAX_OBJECTS: usize = 10_000;
pub const MAX_BYTES: usize = 64 << 20;
/// The only entry at the root of a snapshot.
const ROOT: &str = "objects";
const TIMEOUT: Duration = Duration::from_secs(600);
/// Leaves room for a digest and the extension in a file name of 255 bytes.
const MAX_NAME_BYTES: usize = 200;

/// The content of one backup, by directory and file name.
#[derive(Default)]
pub struct ObjectFiles {
    files: BTreeMap<(String, String), Vec<u8>>,
    bytes: usize,
}

impl ObjectFiles {
    /// `resource` is as for kubectl, such as `deployments.apps`.
    pub fn add(&mut self, resource: &str, name: &str, object: &Value) -> Result<()> {
        let content = serde_json::to_vec_pretty(object)?;
        self.bytes += content.len();
        ensure!(
            self.files.len() < MAX_OBJECTS && self.bytes <= MAX_BYTES,
            "the namespace has more than {MAX_OBJECTS} objects or {} MiB to back up; delete some, or split it",
            MAX_BYTES >> 20
        );
        let path = (file_name(resource), format!("{}.json", file_name(name)));
        self.files.insert(path, content);
        Ok(())
    }

    pub fn digest(&self) -> String {
        let mut digest = Sha256::new();
        self.files.values().for_each(|content| digest.update(content));
        format!("{:x}", digest.finalize())
    }

    /// In memory, because Secrets are among the files. systemd empties the unit's directory also after a crash.
    fn stage(&self) -> Result<TempDir> {
        let parent = PathBuf::from(std::env::var_os("RUNTIME_DIRECTORY").unwrap_or("/dev/shm".into()));
        let is_in_memory = statfs(&parent).is_ok_and(|found| found.filesystem_type() == TMPFS_MAGIC);
        ensure!(is_in_memory, "{} is not a tmpfs; mount one there", parent.display());
        let mut builder = tempfile::Builder::new();
        builder.permissions(Permissions::from_mode(0o700));
        let staged = builder.prefix("keelson-objects-").tempdir_in(&parent)?;
        for ((directory, name), content) in &self.files {
            let directory = staged.path().join(ROOT).join(directory);
            let written = fs::create_dir_all(&directory).and_then(|()| fs::write(directory.join(name), content));
            written.with_context(|| format!("cannot write to {}", parent.display()))?;
        }
        Ok(staged)
    }
}

fn file_name(name: &str) -> String {
    let encoded = percent_encode(name).to_string();
    if encoded.len() <= MAX_NAME_BYTES && !encoded.starts_with('.') {
        return encoded;
    }
    let digest = format!("{:x}", Sha256::digest(name));
    format!("%{encoded:.MAX_NAME_BYTES$}-{digest:.32}")
}

/// `None` for a snapshot that Keelson did not take.
fn stored_objects(location: &Repositories, path: &RepositoryPath, snapshot: &Snapshot) -> Option<StoredObjects> {
    Some(StoredObjects {
        namespace_uid: path.uid.clone(),
        id: snapshot.id.clone(),
        time: snapshot.time.into(),
        count: snapshot.object_count()?,
        location_name: location.name().map(String::from),
    })
}

impl Repositories {
    /// Of all namespaces that have had this name, oldest first. Those of another key are left out.
    pub fn object_backups(&self, namespace: &str) -> Result<Vec<StoredObjects>> {
        let mut backups = Vec::new();
        for path in self.of_objects(namespace)? {
            let snapshots = match self.snapshots_in_background(&path) {
                Err(error) if is_absent(&error) => continue,
                snapshots => snapshots?,
            };
            backups.extend(
                snapshots
                    .iter()
                    .filter_map(|snapshot| stored_objects(self, &path, snapshot)),
            );
        }
        backups.sort_by_key(|backup| backup.time);
        Ok(backups)
    }

    /// Unless `is_forced`, the last backup stands for the files if it has the same.
    pub fn save_objects(&self, path: &RepositoryPath, files: &ObjectFiles, is_forced: bool) -> Result<StoredObjects> {
        let time = Timestamp::now();
        if let Destination::Directory(directory) = self.destination() {
            mounted(directory)?;
        }
        let repository = self.open(path)?;
        let restic = &repository.restic;
        let snapshots = match self.snapshots_in_background(path) {
            Err(error) if matches!(error.downcast_ref(), Some(ResticError::NoRepository)) => {
                run_in_background(restic.command(&["init"]), TIMEOUT, io::read_to_string)?;
                Vec::new()
            }
            snapshots => snapshots?,
        };
        let digest = files.digest();
        let last = snapshots.iter().max_by_key(|snapshot| snapshot.time);
        let same = last.filter(|last| !is_forced && last.tag("digest") == Some(digest.as_str()));
        if let Some(stored) = same.and_then(|last| stored_objects(self, path, last)) {
            return Ok(stored);
        }
        let staged = files.stage()?;
        let tags = format!("--tag=objects={},digest={digest}", files.files.len());
        let time_flag = format!("--time={}", time.strftime("%Y-%m-%d %H:%M:%S"));
        let output = restic.without_stale_locks(|| {
            let mut command =
                restic.command(&["backup", "--json", "--force", "--host=keelson", &tags, &time_flag, ROOT]);
            command.current_dir(staged.path());
            run_in_background(command, TIMEOUT, io::read_to_string)
        })?;
        Ok(StoredObjects {
            namespace_uid: path.uid.clone(),
            id: snapshot_id(&output).context("restic has reported no snapshot")?,
            time: time.into(),
            count: files.files.len().try_into()?,
            location_name: self.name().map(String::from),
        })
    }

    /// Writes nothing, neither to the location nor to a disk.
    pub fn load_objects(&self, namespace: &str, stored: &StoredObjects) -> Result<Vec<Value>> {
        let path = RepositoryPath::of_objects(namespace, &stored.namespace_uid);
        let path = path.filter(|_| Snapshot::is_id(&stored.id));
        let path = path.context("the backup has an invalid UID or ID")?;
        let repository = self.open(&path)?;
        let root = format!("/{ROOT}");
        let command = repository.restic.command(&["dump", "--no-lock", &stored.id, &root]);
        run_in_background(command, TIMEOUT, read_archive).with_context(|| self.url(&path))
    }
}

/// Whether a repository does not exist, or belongs to a cluster with another key.
pub fn is_absent(error: &anyhow::Error) -> bool {
    matches!(
        error.downcast_ref(),
        Some(ResticError::NoRepository | ResticError::WrongPassword)
    )
}

fn snapshot_id(output: &str) -> Option<String> {
    #[derive(Deserialize)]
    struct Summary {
        snapshot_id: String,
    }
    let mut lines = output.lines();
    lines.find_map(|line| Some(serde_json::from_str::<Summary>(line).ok()?.snapshot_id))
}

fn read_archive(input: impl Read) -> io::Result<Vec<Value>> {
    let mut archive = tar::Archive::new(input);
    let mut objects = Vec::new();
    let mut bytes = 0_u64;
    for entry in archive.entries()? {
        let entry = entry?;
        if !entry.header().entry_type().is_file() {
            continue;
        }
        bytes = bytes.saturating_add(entry.size());
        if objects.len() >= MAX_OBJECTS || bytes > MAX_BYTES as u64 {
            return Err(io::Error::other("the backup is larger than this release can restore"));
        }
        objects.push(serde_json::from_str(&io::read_to_string(entry)?)?);
    }
    // restic fails if the end of its output is not read.
    io::copy(&mut archive.into_inner(), &mut io::sink())?;
    Ok(objects)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn any_name_is_one_short_file_name() {
        let long = "a".repeat(253);
        for (name, prefix) in [
            ("db-0", "db-0"),
            ("a:b/c", "a%3Ab%2Fc"),
            ("..", "%..-"),
            (&long, "%aaa"),
        ] {
            let found = file_name(name);
            assert!(found.starts_with(prefix) && found.len() <= 250, "{found}");
        }
        assert_ne!(file_name(&long), file_name(&long[1..]));
    }

    #[test]
    fn staged_files_are_private_and_read_back_from_their_archive() -> Result<()> {
        let objects = [json!({"kind": "ConfigMap"}), json!({"kind": "Secret"})];
        let mut files = ObjectFiles::default();
        files.add("configmaps", "a", &objects[0])?;
        let first_digest = files.digest();
        files.add("secrets", "a", &objects[1])?;
        assert_ne!(files.digest(), first_digest);

        let staged = files.stage()?;
        assert_eq!(staged.path().metadata()?.permissions().mode() & 0o077, 0);
        let mut archive = tar::Builder::new(Vec::new());
        archive.append_dir_all(ROOT, staged.path().join(ROOT))?;
        let read = read_archive(archive.into_inner()?.as_slice())?;
        assert!(read.len() == 2 && objects.iter().all(|object| read.contains(object)));
        Ok(())
    }

    #[test]
    fn number_of_objects_is_limited() {
        let mut files = ObjectFiles::default();
        let accepted = (0..=MAX_OBJECTS).filter(|index| files.add("a", &index.to_string(), &Value::Null).is_ok());
        assert_eq!(accepted.count(), MAX_OBJECTS);
    }

    #[test]
    fn summary_has_the_id() {
        let output = "{\"message_type\":\"status\"}\n{\"message_type\":\"summary\",\"snapshot_id\":\"0123abcd\"}\n";
        assert_eq!(snapshot_id(output).as_deref(), Some("0123abcd"));
        assert_eq!(snapshot_id("{}"), None);
    }
}
