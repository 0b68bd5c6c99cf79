//! Takes one backup: copies the volume as it is at one instant, and uploads the copy.

use std::io::{self, BufRead as _, BufReader, Read};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, anyhow, bail, ensure};
use api::core::v1::{ObjectReference, PersistentVolume};
use jiff::Timestamp;
use local_volumes::Progress;
use local_volumes::backup::CompletedBackup;
use serde::Deserialize;
use volume_backup::{
    DATA_NAME, Destination, PROBE_STALL_LIMIT, Restic, ResticError, TRANSFER_STALL_LIMIT, VolumeDescription, process,
};

use super::hooks::{self, Phase};
use super::task::Job;
use super::thaw::{FreezeWatch, MAX_FREEZE};
use super::{RepositoryAccess, confine, schedule};
use crate::copy::file_index::FileIndex;
use crate::copy::reserve::DiskReserve;
use crate::provisioned::ProvisionedVolume;
use kubelet_base::dir_usage::{self, DiskUsage};
use kubelet_base::isolation::on_own_thread;

pub(super) struct BackupRequest {
    pub volume: Arc<PersistentVolume>,
    pub claim: ObjectReference,
    pub access: RepositoryAccess,
    /// The last good backup, in any repository.
    pub last_good: Option<CompletedBackup>,
    pub is_manual: bool,
}

pub(super) struct BackupOutcome {
    pub backup: CompletedBackup,
    /// The backup is good, but the application may still be waiting for its `after` hook.
    pub hook_error: Option<anyhow::Error>,
}

pub(super) async fn take(job: &Job, request: BackupRequest) -> anyhow::Result<BackupOutcome> {
    let context = &job.context;
    let slot = async {
        let namespace = request.access.path.namespace.clone();
        let namespace_turn = context.backup_namespaces.acquire(namespace).await;
        (namespace_turn, super::acquire(&context.backup_slots).await)
    };
    let _slot = job.cancel.run_until_cancelled(slot).await.context("cancelled")?;
    job.set_progress(Progress::default());

    let request = Arc::new(request);
    // First, so that no pod is paused for a backup that cannot be stored.
    let restic = on_thread(job, &request, open_repository).await?;
    let VolumeCopy { index, hook_error } = copy_between_hooks(job, &request).await?;
    let time = Timestamp::now();
    let backup = on_thread(job, &request, move |job, request| {
        upload(job, request, &restic, time, &index)
    })
    .await?;
    Ok(BackupOutcome { backup, hook_error })
}

async fn on_thread<T: Send + 'static>(
    job: &Job,
    request: &Arc<BackupRequest>,
    work: impl FnOnce(&Job, &BackupRequest) -> anyhow::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    let job = job.clone();
    let request = request.clone();
    on_own_thread(move || work(&job, &request)).await?
}

impl BackupRequest {
    fn previous_in(&self, restic: &Restic) -> Option<&CompletedBackup> {
        self.last_good.as_ref().filter(|last| last.repository == restic.url())
    }
}

fn open_repository(job: &Job, request: &BackupRequest) -> anyhow::Result<Restic> {
    let restic = job.prepare(&request.access)?;
    match restic.probe() {
        Err(ResticError::NoRepository) => (),
        probed => return Ok(probed.map(|()| restic)?),
    }
    let path = &request.access.path;
    if let Destination::Directory(directory) = &request.access.destination {
        ensure!(
            Path::new(directory).is_dir(),
            "{directory} does not exist on this node; mount the shared storage of backup.folder"
        );
    }
    if request.previous_in(&restic).is_some() && !request.is_manual {
        bail!(
            "the repository {} has disappeared with its backups; put it back, or start a new one with `keelson volume backup {}/{}`",
            restic.url(),
            path.namespace,
            path.claim
        );
    }
    restic.output(&["init"], PROBE_STALL_LIMIT)?;
    Ok(restic)
}

struct VolumeCopy {
    index: FileIndex,
    /// The copy is good nevertheless.
    hook_error: Option<anyhow::Error>,
}

async fn copy_between_hooks(job: &Job, request: &BackupRequest) -> anyhow::Result<VolumeCopy> {
    let copier = &job.context.copier;
    let slot = copier.wait_for_slot(request.claim.namespace.clone());
    let _slot = job.cancel.run_until_cancelled(slot).await.context("cancelled")?;

    let mut pods = copier.writers_of(&request.claim);
    pods.retain(|pod| hooks::has_hooks(pod));
    let mut watch = None;
    if !pods.is_empty() {
        let directory = job.files.directory();
        let started = on_own_thread(move || FreezeWatch::start(&directory, MAX_FREEZE)).await?;
        watch = Some(started.context("cannot watch the volume's file system")?);
        let marker = job.files.hook_marker();
        on_own_thread(move || std::fs::write(marker, "")).await??;
    }
    let copy = async {
        hooks::run(job, &pods, Phase::Before).await?;
        let target = ProvisionedVolume {
            path: job.files.data(),
            ..job.volume.clone()
        };
        let copied = copier.copy_data(job.volume.path.clone(), target, request.claim.clone(), &job.cancel);
        let index = copied.await.context("cannot copy the volume")?;
        index.context("the work directory already has a copy")
    };
    let copied = copy.await;
    // Also after a failure, because the first hook may have locked a database.
    let resumed = finish_hooks(job, &request.claim).await;
    let has_thawed = on_own_thread(move || watch.is_some_and(|watch| watch.has_thawed())).await?;
    let freeze_error = has_thawed.then(|| {
        anyhow!("the node's file system stayed frozen after a backup hook, so the kubelet thawed it; remove fsfreeze from the hook")
    });
    Ok(VolumeCopy {
        index: copied?,
        hook_error: freeze_error.or(resumed.err()),
    })
}

/// Runs the `after` hooks if they are outstanding, as when the kubelet was killed during a backup.
pub(super) async fn finish_hooks(job: &Job, claim: &ObjectReference) -> anyhow::Result<()> {
    let marker = job.files.hook_marker();
    let checked = marker.clone();
    if !on_own_thread(move || checked.exists()).await? {
        return Ok(());
    }
    let pods = job.context.copier.writers_of(claim);
    let outcome = hooks::run(job, &pods, Phase::After).await;
    on_own_thread(move || std::fs::remove_file(marker)).await??;
    outcome
}

fn upload(
    job: &Job,
    request: &BackupRequest,
    restic: &Restic,
    time: Timestamp,
    index: &FileIndex,
) -> anyhow::Result<CompletedBackup> {
    let previous = request.previous_in(restic);
    let previous_index = job.files.take_index(previous.map(|backup| backup.snapshot.as_str()));
    let previous_index = previous_index.context("cannot remove the index of the previous backup")?;
    let may_miss_change = previous_index.is_none_or(|previous| index.has_hidden_change(previous));
    let is_full_read = may_miss_change || schedule::needs_full_read(previous, time);
    let description = describe(job, &request.volume);
    let tags = description.tags();
    let command = || {
        // Every file of the copy is new, so only its size and modification time can show that it is unchanged.
        let mut command = restic.command(&["backup", "--json", "--host=keelson", "--ignore-inode", "--ignore-ctime"]);
        command.arg(format!("--time={}", time.strftime("%Y-%m-%d %H:%M:%S")));
        command.args(tags.iter().map(|tag| format!("--tag={tag}")));
        command.args(is_full_read.then_some("--force"));
        command.arg(DATA_NAME).current_dir(job.files.directory());
        confine::run_as_best_effort(&mut command, job.context.copier.cgroups());
        command
    };

    let directory = job.files.directory();
    let thresholds = job.context.copier.disk_thresholds();
    let mut reserves = vec![(directory.as_path(), DiskReserve::new(&directory, thresholds)?)];
    if let Destination::Directory(path) = &request.access.destination {
        reserves.push((path.as_ref(), DiskReserve::new(path.as_ref(), thresholds)?));
    }
    let mut watch = |_| {
        for (path, reserve) in &reserves {
            let with_path = |error| io::Error::other(format!("{}: {error}", path.display()));
            reserve.check(DiskUsage::default()).map_err(with_path)?;
        }
        job.check_cancelled()
    };
    watch(0)?;
    let summary = restic.without_stale_locks(|| {
        process::run(command(), TRANSFER_STALL_LIMIT, &mut watch, |output| {
            read_messages(output, |progress| job.set_progress(progress))
        })
    })?;
    let snapshot = summary.context("restic reported no snapshot")?;
    if let Err(error) = job.files.save_index(&snapshot, index) {
        tracing::warn!(%error, volume = job.name, "cannot save the index of a backup, so the next one reads every file");
    }
    Ok(CompletedBackup {
        time,
        snapshot,
        bytes: description.used_bytes,
        repository: restic.url().to_owned(),
        last_full_read: previous
            .filter(|_| !is_full_read)
            .map_or(time, |previous| previous.last_full_read),
    })
}

fn describe(job: &Job, volume: &PersistentVolume) -> VolumeDescription {
    let spec = volume.spec.clone().unwrap_or_default();
    let access_mode = spec.access_modes.into_iter().flatten().next();
    VolumeDescription {
        capacity_bytes: job.volume.size,
        used_bytes: dir_usage::measure(&job.files.data()).bytes,
        is_block: job.volume.is_device,
        class: spec.storage_class_name.unwrap_or_default(),
        access_mode: access_mode.unwrap_or_default(),
    }
}

/// A line of `restic backup --json`.
#[derive(Deserialize)]
#[serde(tag = "message_type", rename_all = "snake_case")]
enum BackupMessage {
    Status {
        #[serde(default)]
        bytes_done: u64,
        #[serde(default)]
        total_bytes: u64,
    },
    Summary {
        snapshot_id: String,
    },
}

/// Returns the snapshot's ID.
fn read_messages(output: impl Read, on_progress: impl Fn(Progress)) -> io::Result<Option<String>> {
    let mut summary = None;
    for line in BufReader::new(output).split(b'\n') {
        match serde_json::from_slice(&line?) {
            Ok(BackupMessage::Status {
                bytes_done,
                total_bytes,
            }) => on_progress(Progress {
                done_bytes: bytes_done,
                total_bytes,
            }),
            Ok(BackupMessage::Summary { snapshot_id }) => summary = Some(snapshot_id),
            Err(_) => (),
        }
    }
    Ok(summary)
}
