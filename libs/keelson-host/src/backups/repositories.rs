//! The restic repositories in the backup location.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{ChildStdout, Command};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use keelson_api::volume_backup::{BackupGroup, StoredBackup, VolumeMode};
use tempfile::TempDir;
use volume_backup::{Destination, RepositoryPath, Restic, ResticError, Snapshot, VolumeDescription, process};

use super::claims::ClaimName;
use super::s3::{S3Client, S3Error};
use crate::cluster::api::ApiClient;
use crate::cluster::volume_backups::{self, VolumeBackupAccess};
use crate::config::backup::S3Settings;
use crate::config::volume_backup::{backup_destination, node_backup_settings};
use crate::config::{ClusterConfig, HttpProxy};
use crate::system::{block_on, host};

/// `/tmp` is often in memory.
const SCRATCH_PARENT: &str = "/var/tmp";
/// Has the form of a lock's key, in a repository that cannot exist.
const ABSENT_LOCK: &str = "_/_/_/locks/access-check";
const BACKGROUND_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_LISTING_BYTES: u64 = 64 << 20;
/// Each costs a run of restic.
const MAX_KEY_CHECKS: usize = 20;

/// A backup that can be restored.
#[derive(Clone, Debug)]
pub struct RestorePoint {
    /// The BackupLocation, unless it is in the cluster's own location.
    pub location_name: Option<String>,
    pub repository: RepositoryPath,
    pub snapshot: Snapshot,
    pub volume: VolumeDescription,
}

impl RestorePoint {
    fn all(location: &Repositories, repository: &RepositoryPath, snapshots: Vec<Snapshot>) -> Vec<Self> {
        let point = |snapshot: Snapshot| {
            Some(Self {
                location_name: location.name.clone(),
                repository: repository.clone(),
                volume: snapshot.volume()?,
                snapshot,
            })
        };
        snapshots.into_iter().filter_map(point).collect()
    }

    pub fn stored(&self) -> StoredBackup {
        let origin = self.snapshot.origin();
        StoredBackup {
            repository: self.repository.to_string(),
            id: self.snapshot.id.clone(),
            time: self.snapshot.time.into(),
            size_bytes: self.volume.used_bytes,
            capacity_bytes: self.volume.capacity_bytes,
            volume_mode: VolumeMode::new(self.volume.is_block),
            storage_class_name: self.volume.class.clone(),
            access_modes: vec![self.volume.access_mode.clone()],
            location_name: self.location_name.clone(),
            node_name: origin.node,
            group: origin.group.map(|(id, size)| BackupGroup { id, size }),
            inconsistent: origin.is_inconsistent,
        }
        .sanitized()
    }
}

pub struct Repositories {
    name: Option<String>,
    access: VolumeBackupAccess,
}

/// Removes restic's cache when it is dropped.
pub struct OpenRepository {
    pub restic: Restic,
    _scratch: TempDir,
}

impl Repositories {
    pub fn new(access: VolumeBackupAccess) -> Self {
        Self { name: None, access }
    }

    /// Those of a BackupLocation.
    pub fn named(name: &str, access: VolumeBackupAccess) -> Self {
        Self {
            name: Some(name.to_owned()),
            access,
        }
    }

    /// Those of the BackupLocation, or else of the cluster's own location.
    pub fn of_location(api: &ApiClient, name: Option<&str>) -> Result<Self> {
        match name {
            Some(name) => Ok(Self::named(name, block_on(volume_backups::read_location(api, name))??)),
            None => Self::of_cluster(api),
        }
    }

    /// `None` for the cluster's own location.
    pub fn name(&self) -> Option<&str> {
        self.name.as_deref()
    }

    pub fn of_cluster(api: &ApiClient) -> Result<Self> {
        Ok(Self::new(block_on(volume_backups::read(api))??))
    }

    pub fn url(&self, path: &RepositoryPath) -> String {
        self.access.destination.url(path)
    }

    pub fn open(&self, path: &RepositoryPath) -> Result<OpenRepository> {
        let parent = std::env::var_os("TMPDIR").unwrap_or(SCRATCH_PARENT.into());
        let mut builder = tempfile::Builder::new();
        builder.permissions(std::os::unix::fs::PermissionsExt::from_mode(0o700));
        let scratch = builder.prefix("keelson-restic-").tempdir_in(parent)?;
        let password = path.password(&self.access.master_key);
        Ok(OpenRepository {
            restic: Restic::new(&self.access.destination, path, &password, scratch.path())?,
            _scratch: scratch,
        })
    }

    /// Call this before taking an exclusive lock. One that stays would end the repository's backups.
    pub fn check_can_unlock(&self) -> Result<()> {
        check_can_unlock(&self.access.destination)
    }

    pub fn all(&self) -> Result<Vec<RepositoryPath>> {
        let mut paths = Vec::new();
        for namespace in self.namespaces()? {
            for name in self.claim_names(&namespace)? {
                let namespace = namespace.clone();
                paths.extend(self.of_claim(&ClaimName { namespace, name })?);
            }
        }
        Ok(paths)
    }

    pub fn destination(&self) -> &Destination {
        &self.access.destination
    }

    pub fn namespaces(&self) -> Result<Vec<String>> {
        self.subdirectories("")
    }

    pub fn claim_names(&self, namespace: &str) -> Result<Vec<String>> {
        ensure!(
            RepositoryPath::is_segment(namespace),
            "{namespace:?} is not the name of a namespace"
        );
        self.subdirectories(&format!("{namespace}/"))
    }

    /// From the names of the repository's files, which needs neither restic nor the password.
    pub fn snapshot_ids(&self, path: &RepositoryPath) -> Result<BTreeSet<String>> {
        let mut names = match &self.access.destination {
            Destination::Directory(directory) => {
                list_directory(&self.mounted(directory)?.join(format!("{path}/snapshots")), false)?
            }
            Destination::S3(s3) => {
                let listed = block_on(s3_client(s3)?.list(&format!("{}{path}/snapshots/", s3.prefix)))?;
                let files = listed.with_context(|| format!("cannot list {}", self.url(path)))?;
                files.into_iter().map(|(name, _)| name).collect()
            }
        };
        names.retain(|name| name.len() == 64 && Snapshot::is_id(name));
        Ok(names.into_iter().collect())
    }

    /// Fails if there are repositories, and the key opens none of the first ones.
    pub fn check_key(&self) -> Result<()> {
        let mut outcome = Ok(());
        let mut checks = 0;
        for namespace in self.namespaces()? {
            for name in self.claim_names(&namespace)? {
                let namespace = namespace.clone();
                for path in self.of_claim(&ClaimName { namespace, name })? {
                    outcome = self.points_in_background(&path).map(drop);
                    checks += 1;
                    if outcome.is_ok() || checks == MAX_KEY_CHECKS {
                        return outcome;
                    }
                }
            }
        }
        outcome
    }

    /// For a daemon, in any order.
    pub fn points_in_background(&self, path: &RepositoryPath) -> Result<Vec<RestorePoint>> {
        Ok(RestorePoint::all(self, path, self.snapshots_in_background(path)?))
    }

    /// It takes no lock.
    pub(super) fn snapshots_in_background(&self, path: &RepositoryPath) -> Result<Vec<Snapshot>> {
        let repository = self.open(path)?;
        let command = repository.restic.command(&["snapshots", "--json", "--no-lock"]);
        let output = run_in_background(command, BACKGROUND_TIMEOUT, |stdout| {
            io::read_to_string(stdout.take(MAX_LISTING_BYTES))
        });
        let listed: Option<Vec<Snapshot>> = serde_json::from_str(&output.with_context(|| self.url(path))?)
            .with_context(|| format!("{}: unexpected list of snapshots", self.url(path)))?;
        Ok(listed.unwrap_or_default())
    }

    /// The repositories of objects, one for each namespace that has had this name.
    pub fn of_objects(&self, namespace: &str) -> Result<Vec<RepositoryPath>> {
        ensure!(
            RepositoryPath::is_segment(namespace),
            "{namespace:?} is not the name of a namespace"
        );
        let uids = self.subdirectories(&format!("{namespace}/{}/", RepositoryPath::OBJECTS))?;
        let path = |uid: &String| RepositoryPath::of_objects(namespace, uid);
        Ok(uids.iter().filter_map(path).collect())
    }

    /// One for each claim that has had this name.
    pub fn of_claim(&self, claim: &ClaimName) -> Result<Vec<RepositoryPath>> {
        let uids = self.subdirectories(&format!("{claim}/"))?;
        let path = |uid: &String| RepositoryPath::new(&claim.namespace, &claim.name, uid);
        Ok(uids.iter().filter_map(path).collect())
    }

    /// Oldest first. Empty if the repository does not exist.
    pub fn points_in(&self, path: &RepositoryPath) -> Result<Vec<RestorePoint>> {
        let snapshots = match self.open(path)?.restic.snapshots() {
            Err(ResticError::NoRepository) => Vec::new(),
            snapshots => snapshots.with_context(|| self.url(path))?,
        };
        Ok(RestorePoint::all(self, path, snapshots))
    }

    pub fn delete(&self, path: &RepositoryPath) -> Result<()> {
        match &self.access.destination {
            Destination::Directory(directory) => delete_directory(&Path::new(directory).join(path.to_string())),
            Destination::S3(s3) => {
                let client = s3_client(s3)?;
                block_on(async {
                    let mut keys = client.keys_below(&format!("{}{path}/", s3.prefix)).await?;
                    // Last, so that the next run can still open the repository after an interruption.
                    keys.sort_by_key(|key| key.contains("/keys/") || key.ends_with("/config"));
                    for key in keys {
                        client.delete(&key).await?;
                    }
                    Ok(())
                })?
            }
        }
    }

    fn mounted<'a>(&self, directory: &'a str) -> Result<&'a Path> {
        if let Some(name) = &self.name {
            ensure!(
                Path::new(directory).is_dir(),
                "{directory} does not exist on this host; check the url of the BackupLocation {name}, and mount its storage"
            );
        }
        mounted(directory)
    }

    /// `parent` is empty or ends with a slash.
    fn subdirectories(&self, parent: &str) -> Result<Vec<String>> {
        let mut names = match &self.access.destination {
            Destination::Directory(directory) => list_directory(&self.mounted(directory)?.join(parent), true)?,
            Destination::S3(s3) => {
                let prefix = format!("{}{parent}", s3.prefix);
                let listed = block_on(s3_client(s3)?.subdirectories(&prefix))?;
                listed.with_context(|| format!("cannot list s3://{}/{prefix}", s3.bucket))?
            }
        };
        names.retain(|name| RepositoryPath::is_segment(name));
        names.sort();
        Ok(names)
    }
}

/// A node can write a repository that takes restic any amount of time and memory, so restic gets a deadline, and not the
/// daemon's protection from the OOM killer.
pub(super) fn run_in_background<T: Send>(
    mut command: Command,
    timeout: Duration,
    read_output: impl FnOnce(ChildStdout) -> io::Result<T> + Send,
) -> Result<T, ResticError> {
    command.env("GOMAXPROCS", "1");
    // SAFETY: nice, open, write and close are async-signal-safe, and a path this short is not allocated.
    unsafe {
        command.pre_exec(|| {
            nix::libc::nice(19);
            std::fs::write("/proc/self/oom_score_adj", "1000")
        });
    }
    let start = Instant::now();
    let mut watch = |_: u64| {
        if start.elapsed() > timeout {
            return Err(io::Error::other(format!("restic did not finish within {timeout:?}")));
        }
        Ok(())
    };
    process::run(command, timeout, &mut watch, read_output)
}

/// A share that is not mounted must not look like an empty one.
pub(super) fn mounted(directory: &str) -> Result<&Path> {
    ensure!(
        Path::new(directory).is_dir(),
        "{directory} does not exist on this host; mount the shared storage of backup.folder"
    );
    Ok(Path::new(directory))
}

/// The subdirectories, or else the files. Leaves out symbolic links, which a node could have put there.
pub(super) fn list_directory(directory: &Path, wants_directories: bool) -> Result<Vec<String>> {
    let entries = match std::fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.with_context(|| format!("cannot read {}", directory.display()))?,
    };
    let mut names = Vec::new();
    for entry in entries {
        let entry = entry?;
        let kind = entry.file_type()?;
        if (wants_directories && kind.is_dir()) || (!wants_directories && kind.is_file()) {
            names.extend(entry.file_name().into_string());
        }
    }
    Ok(names)
}

fn delete_directory(repository: &Path) -> Result<()> {
    // The data first, so that the next run can still open the repository after an interruption.
    for directory in [&repository.join("data"), repository] {
        match std::fs::remove_dir_all(directory) {
            Err(error) if error.kind() == ErrorKind::NotFound => (),
            removed => removed.with_context(|| format!("cannot remove {}", directory.display()))?,
        }
    }
    // Those of the claim's name and of the namespace, if they are empty now.
    for parent in repository.ancestors().skip(1).take(2) {
        let _ = std::fs::remove_dir(parent);
    }
    Ok(())
}

pub(super) fn s3_client(s3: &volume_backup::S3Destination) -> Result<S3Client> {
    let settings = S3Settings {
        endpoint: s3.endpoint.clone(),
        region: s3.region.clone(),
        access_key_id: s3.access_key_id.clone(),
        secret_access_key: s3.secret_access_key.clone(),
        ca_file: s3.ca.clone(),
        virtual_hosted_style: s3.virtual_hosted_style,
        keep_all: false,
        proxy: s3.proxy_url.clone().map(|url| HttpProxy {
            url,
            no_proxy: s3.no_proxy.clone(),
        }),
    };
    S3Client::new(settings, &s3.bucket)
}

/// S3 checks the permission to delete an object also if there is none.
fn check_can_unlock(destination: &Destination) -> Result<()> {
    let Destination::S3(s3) = destination else {
        return Ok(());
    };
    let deleted = block_on(s3_client(s3)?.delete(&format!("{}{ABSENT_LOCK}", s3.prefix)))?;
    match deleted {
        // Google Cloud Storage reports that, unlike Amazon S3.
        Err(error)
            if error
                .downcast_ref()
                .is_some_and(|refusal: &S3Error| refusal.code == "NoSuchKey") =>
        {
            Ok(())
        }
        deleted => deleted.map(drop).with_context(|| {
            format!(
                "cannot delete restic's locks, which needs s3:DeleteObject for {}/{}*/locks/*, also with keepAll",
                s3.bucket, s3.prefix
            )
        }),
    }
}

/// Refuses settings with which no volume could be backed up.
pub(super) fn check_access(config: &ClusterConfig) -> Result<()> {
    ensure!(
        config.volume_backups().is_none() || host::find_program("restic").is_some(),
        "backup.volumes: restic is not installed; install the package restic on every node"
    );
    check_keys(config)
}

fn check_keys(config: &ClusterConfig) -> Result<()> {
    let Some(settings) = node_backup_settings(config) else {
        return Ok(());
    };
    if let Destination::S3(s3) = &settings.destination {
        block_on(s3_client(s3)?.subdirectories(&s3.prefix))?.with_context(|| {
            format!(
                "backup.volumes: the nodes' key cannot list s3://{}/{}",
                s3.bucket, s3.prefix
            )
        })?;
    }
    check_can_unlock(&settings.destination).context("backup.volumes: the nodes' key")?;
    let own = backup_destination(config);
    own.filter(|own| *own != settings.destination)
        .map_or(Ok(()), |own| check_can_unlock(&own))
        .context("backup.volumes: the key in s3Config")
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Write as _};
    use std::net::TcpListener;

    use serde_json::json;

    use super::*;

    /// An empty bucket, which answers a deletion according to the name of the key. Returns its endpoint.
    fn start_bucket() -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let lines = BufReader::new(&stream).lines().map_while(Result::ok);
                let request = String::from_iter(lines.take_while(|line| !line.is_empty()));
                let is_lock = request.starts_with("DELETE /b/volumes/") && request.contains("/locks/");
                let (status, body) = if request.starts_with("GET ") {
                    (200, "<ListBucketResult/>")
                } else if is_lock && request.contains("Credential=unlocks") {
                    (204, "")
                } else if is_lock && request.contains("Credential=google") {
                    (404, "<Error><Code>NoSuchKey</Code></Error>")
                } else {
                    (403, "<Error><Code>AccessDenied</Code></Error>")
                };
                let head = format!(
                    "HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {}",
                    body.len()
                );
                let _ = write!(stream, "{head}\r\n\r\n{body}");
            }
        });
        endpoint
    }

    #[test]
    fn share_that_is_not_mounted_is_not_empty() -> Result<()> {
        let folder = tempfile::tempdir()?;
        let volumes = folder.path().join("volumes");
        let repositories = Repositories::new(VolumeBackupAccess {
            destination: Destination::Directory(volumes.display().to_string()),
            master_key: "key".into(),
        });
        let path: RepositoryPath = "shop/data/1".parse().unwrap();
        assert!(repositories.snapshot_ids(&path).is_err());
        let named = Repositories::named("old", repositories.access.clone());
        for (location, expected) in [(&repositories, "backup.folder"), (&named, "BackupLocation old")] {
            let error = location.namespaces().unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
        std::fs::create_dir(volumes)?;
        assert!(repositories.snapshot_ids(&path)?.is_empty());
        Ok(())
    }

    #[test]
    fn both_keys_must_be_able_to_delete_locks() {
        let endpoint = start_bucket();
        for (own, of_nodes, expected) in [
            ("unlocks", None, None),
            ("unlocks", Some("google"), None),
            ("appends", None, Some("the nodes' key")),
            ("unlocks", Some("appends"), Some("the nodes' key")),
            ("appends", Some("unlocks"), Some("the key in s3Config")),
        ] {
            let backup = json!({
                "s3": "s3://b",
                "s3Config": {"endpoint": endpoint, "accessKeyId": own, "secretAccessKey": "s", "keepAll": true},
                "volumes": {"s3Key": of_nodes.map(|id| json!({"accessKeyId": id, "secretAccessKey": "s"}))},
            });
            let config = ClusterConfig {
                backup: serde_json::from_value(backup).unwrap(),
                ..ClusterConfig::default()
            };
            let error = check_keys(&config).err().map(|error| error.to_string());
            assert_eq!(
                error,
                expected.map(|key| format!("backup.volumes: {key}")),
                "{own} {of_nodes:?}"
            );
        }
    }
}
