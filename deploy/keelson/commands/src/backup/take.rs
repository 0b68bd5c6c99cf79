//! Takes a backup. The host files and the store snapshot are written to a temporary file, which is renamed after it has
//! been verified.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use api::Object as _;
use api::core::v1::Namespace;
use client::{Client, Config};
use keelson_host::backups::passphrase::Passphrase;
use keelson_host::cluster::api::{ApiClient, status_code};
use keelson_host::cluster::nodes;
use keelson_host::config::backup::DEFAULT_BACKUP_DIR;
use keelson_host::node::host_state::HostState;
use keelson_host::node::rehearsal;
use keelson_host::node::{ADMIN_KUBECONFIG, NodeList};
use keelson_host::system::retry::retry_for;
use keelson_host::system::{block_on, output};
use proto::backup as pb;
use proto::backup::backup_client::BackupClient;
use time::OffsetDateTime;

use super::archive::{self, BackupContents, BackupWriter, ControlPlanePeer};
use super::s3::{S3Arguments, S3Folder};
use super::store::{SnapshotSummary, SnapshotVerifier};
use super::{files, retention, schedule};

/// Printed for backups without a passphrase.
pub(super) const UNENCRYPTED_WARNING: &str =
    "the backup contains the cluster's private keys and is not encrypted; store it securely, or use --passphrase-file";
/// The temporary file. The name is fixed, so that interrupted backups do not accumulate.
const PARTIAL_FILE: &str = ".keelson-backup.part";
/// How long to wait for another backup to the same directory.
const LOCK_TIMEOUT: Duration = Duration::from_mins(30);

/// Destination and contents of a backup.
#[derive(clap::Args, Clone, Default, PartialEq)]
#[command(args_override_self = true)]
pub struct TakeArguments {
    /// File to write the backup to.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["folder", "keep", "s3"])]
    output: Option<PathBuf>,
    /// Directory to write a timestamped backup to [default: /var/backups/keelson].
    #[arg(long, value_name = "DIR")]
    folder: Option<PathBuf>,
    /// Keep this many backups of this cluster and kind in the directory, and in S3, and delete older ones.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    keep: Option<u16>,
    /// Encrypt the backup with the passphrase in this file. Keep a copy elsewhere: the backup cannot be restored
    /// without it.
    #[arg(long, alias = "encrypt", value_name = "FILE")]
    passphrase_file: Option<PathBuf>,
    /// Back up only the API objects of this kubeconfig's cluster, without this host's keys and configuration.
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    #[command(flatten)]
    remote: S3Arguments,
}

/// What to back up and where to, from flags or from the cluster configuration.
pub(super) struct BackupJob {
    pub output: Option<PathBuf>,
    pub folder: PathBuf,
    pub keep: Option<u16>,
    pub passphrase: Option<Passphrase>,
    pub kubeconfig: Option<PathBuf>,
    /// An error here does not prevent the local backup.
    pub remote: Result<Option<S3Folder>>,
}

pub(super) fn default_folder() -> &'static str {
    if rehearsal::is_active() {
        rehearsal::BACKUP_DIR
    } else {
        DEFAULT_BACKUP_DIR
    }
}

impl TakeArguments {
    pub(super) fn into_job(self) -> Result<BackupJob> {
        Ok(BackupJob {
            output: self.output,
            folder: self.folder.unwrap_or_else(|| default_folder().into()),
            keep: self.keep,
            passphrase: self.passphrase_file.as_deref().map(Passphrase::read).transpose()?,
            kubeconfig: self.kubeconfig,
            remote: self.remote.open(),
        })
    }
}

/// Returns the directory or S3 prefix that has the backup.
pub(super) fn take_backup(job: BackupJob) -> Result<String> {
    let passphrase = job.passphrase;
    let has_keys = job.kubeconfig.is_none();
    if has_keys {
        load_local_control_plane()?;
    }
    let identity = cluster_identity(job.kubeconfig.as_deref().unwrap_or(ADMIN_KUBECONFIG.as_ref()))?;
    let output_file = job.output.map(std::path::absolute).transpose()?;
    let folder = if let Some(file) = &output_file {
        file.parent().context("--output must name a file")?
    } else {
        rehearsal::check_backup_folder(&job.folder)?;
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&job.folder);
        created.with_context(|| format!("cannot create {}", job.folder.display()))?;
        &job.folder
    };
    let _only_one = lock(folder, LOCK_TIMEOUT, output::line)?;
    // After the wait, so that names sort in the order of their snapshots.
    let name = retention::file_name(OffsetDateTime::now_utc(), &identity, has_keys, passphrase.is_some());
    let path = output_file.clone().unwrap_or_else(|| folder.join(&name));
    let unfinished = folder.join(PARTIAL_FILE);
    let written = write(&unfinished, passphrase.as_ref(), job.kubeconfig.as_deref())
        .and_then(|written| verify_backup(&unfinished, passphrase.as_ref(), &written))
        .and_then(|contents| {
            fs::rename(&unfinished, &path).with_context(|| format!("cannot write {}", path.display()))?;
            File::open(folder).and_then(|folder| folder.sync_all())?;
            Ok(contents)
        });
    if written.is_err() {
        // If this fails too, the next backup overwrites the file.
        let _ = fs::remove_file(&unfinished);
    }
    let contents = written?;
    let size = fs::metadata(&path)?.len();
    output::line(format_args!(
        "{}: {} objects at revision {}, {} kB, verified",
        path.display(),
        contents.store.object_count(),
        contents.store.head.revision,
        size.div_ceil(1000)
    ));
    if has_keys && passphrase.is_none() {
        output::line(UNENCRYPTED_WARNING);
        if let Some(file) = schedule::setting("--passphrase-file") {
            output::line(format_args!(
                "the daily backups are encrypted; add --passphrase-file {file} to encrypt manual backups too"
            ));
        }
    }
    let location = job.remote.and_then(|remote| match remote {
        Some(remote) => remote.upload(&path, &name, job.keep).map(|()| remote.url.to_string()),
        None => Ok(folder.display().to_string()),
    });
    // Also after a failed upload, so that an S3 outage does not fill the disk.
    let removed = job.keep.map_or(Ok(()), |keep| remove_old(folder, &name, keep.into()));
    location.and_then(|location| removed.map(|()| location))
}

/// The UID of kube-system. Unlike the CA, it outlasts a rotation, and differs in a cluster rebuilt with the same keys.
fn cluster_identity(kubeconfig: &Path) -> Result<String> {
    let api = ApiClient::from_kubeconfig(kubeconfig)?;
    match block_on(api.get("/api/v1/namespaces/kube-system"))? {
        Ok(namespace) => Namespace::from_value(namespace)?
            .metadata
            .uid
            .context("kube-system has no UID"),
        // The user may be allowed nothing but backups.
        Err(error) if matches!(status_code(&error), Some(401 | 403)) => Ok(api.servers().join(",")),
        Err(error) => Err(error),
    }
}

/// Locks the directory. It waits for another backup, so that a manual one and the daily one do not fail each other.
fn lock(folder: &Path, timeout: Duration, report: impl FnOnce(String)) -> Result<File> {
    let opened = File::open(folder).with_context(|| format!("cannot open {}", folder.display()))?;
    // Other errors are ignored, because some network file systems cannot lock directories.
    let is_busy = || matches!(opened.try_lock(), Err(TryLockError::WouldBlock));
    if !is_busy() {
        return Ok(opened);
    }
    report(format!("waiting for another backup to {}", folder.display()));
    retry_for(timeout, || {
        ensure!(
            !is_busy(),
            "another backup is being written to {}; if it is stuck, find its process with `lslocks` and stop it",
            folder.display()
        );
        Ok(())
    })?;
    Ok(opened)
}

/// Writes the backup and returns a summary of the server's snapshot.
fn write(path: &Path, passphrase: Option<&Passphrase>, kubeconfig: Option<&Path>) -> Result<SnapshotSummary> {
    let machine = match kubeconfig {
        Some(_) => None,
        None => {
            let (node_list, name) = load_local_control_plane()?;
            Some((name, other_control_planes(&node_list)))
        }
    };
    let describe = || format!("cannot write {}", path.display());
    let mut options = File::options();
    let file = options.write(true).create(true).truncate(true).mode(0o600).open(path);
    let has_node_files = machine.is_some();
    let mut writer = BackupWriter::new(file.with_context(describe)?, passphrase, machine)?;
    if has_node_files {
        files::collect(Path::new("/"), |file| writer.add_file(&file).with_context(describe))?;
    }
    let mut follower = SnapshotVerifier::default();
    // The connection runs on its own thread, so that it stays alive while this one blocks on the disk.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()?;
    runtime.block_on(stream_snapshot(
        kubeconfig.unwrap_or(ADMIN_KUBECONFIG.as_ref()),
        |part| {
            follower.add_part(part)?;
            writer.add_part(part).with_context(describe)
        },
    ))?;
    writer.finish().with_context(describe)?;
    follower.finish()
}

/// This control plane node's node list and its own name.
pub(super) fn load_local_control_plane() -> Result<(NodeList, String)> {
    let node_list = NodeList::load(&Path::new("/").join(files::CLUSTER_DIR))?;
    let first = node_list.local_node().with_context(|| {
        let host = HostState::read(Path::new("/"));
        if host.has_authority {
            return host.not_control_plane_message();
        }
        "this host is not a control plane node; run the backup on one, or use --kubeconfig to back up only the API objects".to_owned()
    })?;
    Ok((node_list, first.name))
}

/// The other control plane nodes, according to the cluster. The local node list may lack those that joined through
/// another node.
fn other_control_planes(node_list: &NodeList) -> Vec<ControlPlanePeer> {
    let listed = block_on(async { nodes::list(&node_list.api()?).await });
    let Ok(Ok(cluster_nodes)) = listed else {
        return Vec::new();
    };
    let own = node_list.local_node().map(|machine| machine.name);
    let others = cluster_nodes
        .into_iter()
        .filter(|machine| machine.control_plane && Some(&machine.name) != own.as_ref());
    others
        .map(|machine| ControlPlanePeer {
            address: machine.server(),
            name: machine.name,
        })
        .collect()
}

/// Streams a store snapshot from an API server.
async fn stream_snapshot(kubeconfig: &Path, mut each: impl FnMut(&pb::Part) -> Result<()>) -> Result<()> {
    let config = Config::from_kubeconfig(kubeconfig)?.user_agent("keelson");
    let mut service = BackupClient::new(Client::new(config)?.channel());
    let response = service.take(pb::TakeRequest {}).await;
    let mut parts = response.map_err(client::Error::from)?.into_inner();
    while let Some(part) = parts.message().await.map_err(client::Error::from)? {
        each(&part)?;
    }
    Ok(())
}

/// Verifies the new backup, so that a bad one is found now and not during a restore.
fn verify_backup(path: &Path, passphrase: Option<&Passphrase>, written: &SnapshotSummary) -> Result<BackupContents> {
    let contents = archive::read(path, passphrase, |_| Ok(())).context("the new backup failed verification")?;
    ensure!(
        contents.store == *written,
        "the new backup differs from the data that was written; check the disk for errors"
    );
    Ok(contents)
}

/// The names and sizes of the backups in a directory, oldest first.
pub(super) fn list_local(folder: &Path) -> Result<Vec<(String, u64)>> {
    let entries = fs::read_dir(folder).with_context(|| format!("cannot read {}", folder.display()))?;
    let files = entries
        .flatten()
        .filter_map(|entry| Some((entry.file_name().into_string().ok()?, entry.metadata().ok()?.len())));
    let mut backups = Vec::from_iter(files.filter(|(name, _)| retention::is_backup(name)));
    backups.sort();
    Ok(backups)
}

fn remove_old(folder: &Path, taken: &str, keep: usize) -> Result<()> {
    let names = list_local(folder)?.into_iter().map(|(name, _)| name);
    for name in retention::expired_backups(names, taken, keep) {
        let path = folder.join(name);
        fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_backup_waits_for_the_first_until_its_timeout() {
        let directory = tempfile::tempdir().unwrap();
        let folder = directory.path();
        let first = lock(folder, Duration::ZERO, |message| panic!("{message}")).unwrap();
        let _second = lock(folder, LOCK_TIMEOUT, |_| drop(first)).unwrap();
        let error = lock(folder, Duration::ZERO, drop).unwrap_err().to_string();
        assert!(error.starts_with("another backup is being written to /"), "{error}");
    }
}
