//! Takes the backups of a group of volumes: copies them as they are at one instant, and uploads the copies.

use std::io::{self, BufRead as _, BufReader, Read};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, anyhow, bail, ensure};
use api::Object as _;
use api::core::v1::{ObjectReference, PersistentVolume, Pod};
use futures_util::future::join_all;
use jiff::Timestamp;
use keelson_api::volume_backup::BackupGroup;
use local_volumes::Progress;
use local_volumes::backup::CompletedBackup;
use serde::Deserialize;
use tokio::sync::{Semaphore, oneshot};
use volume_backup::{
    DATA_NAME, Destination, Origin, PROBE_STALL_LIMIT, Restic, ResticError, TRANSFER_STALL_LIMIT, VolumeDescription,
    process,
};

use super::fingerprint::{self, Fingerprint};
use super::hooks::{self, HookError, Phase};
use super::task::Job;
use super::thaw::{FreezeWatch, MAX_FREEZE};
use super::{BackupContext, RepositoryAccess, confine, schedule};
use crate::copy::reserve::DiskReserve;
use crate::copy::{Consistency, CopyRequest, FinishedCopy};
use crate::provisioned::ProvisionedVolume;
use kubelet_base::dir_usage::{self, DiskUsage};
use kubelet_base::isolation::on_own_thread;

pub(super) struct BackupRequest {
    pub volume: Arc<PersistentVolume>,
    pub claim: ObjectReference,
    pub access: RepositoryAccess,
    pub namespace_uid: Option<String>,
    /// The last good backup, in any repository.
    pub last_good: Option<CompletedBackup>,
    /// Of the data in `last_good`.
    pub fingerprint: Option<Fingerprint>,
    pub is_manual: bool,
}

pub(super) struct BackupOutcome {
    pub backup: CompletedBackup,
    pub fingerprint: Option<Fingerprint>,
    /// The backup is good, but the application may still be waiting for its `after` hook.
    pub hook_error: Option<HookError>,
}

/// One volume's part in the backup of a group.
pub(super) struct GroupMember {
    pub job: Job,
    pub request: Arc<BackupRequest>,
    /// Used last, because the volume's task then removes the work files.
    pub reply: oneshot::Sender<anyhow::Result<BackupOutcome>>,
}

impl GroupMember {
    async fn on_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Job, &BackupRequest) -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        let job = self.job.clone();
        let request = self.request.clone();
        on_own_thread(move || work(&job, &request)).await?
    }

    fn finish(self, outcome: anyhow::Result<BackupOutcome>) {
        // The task is gone only if the kubelet is shutting down.
        let _ = self.reply.send(outcome);
    }
}

/// A member whose repository is open.
struct ReadyMember {
    member: GroupMember,
    restic: Arc<Restic>,
    fingerprint: Option<Fingerprint>,
}

/// What the snapshots of a group have in common.
#[derive(Clone)]
struct UploadSettings {
    group: Option<BackupGroup>,
    bandwidth_divisor: u64,
}

enum GroupData {
    /// With the result for each member.
    Copied(Vec<io::Result<Option<FinishedCopy>>>),
    /// The last backup of each member has the data of this instant.
    Unchanged(Timestamp),
}

/// A member that fails leaves the group, and the others continue. A hook that fails is a failure of all.
pub(super) async fn take(members: Vec<GroupMember>, bandwidth_divisor: u64) {
    let mut ready = Vec::new();
    for member in members {
        member.job.set_progress(Progress::default());
        // First, so that no pod is paused for a backup that cannot be stored.
        match member.on_thread(open_repository).await {
            Ok(restic) => ready.push(ReadyMember {
                member,
                restic: Arc::new(restic),
                fingerprint: None,
            }),
            Err(error) => member.finish(Err(error)),
        }
    }
    let Some(context) = ready.first().map(|first| first.member.job.context.clone()) else {
        return;
    };
    match copy_between_hooks(&context, &mut ready).await {
        Ok((GroupData::Copied(copies), hook_error)) => upload_all(ready, copies, hook_error, bandwidth_divisor).await,
        Ok((GroupData::Unchanged(time), hook_error)) => {
            for ReadyMember {
                member, fingerprint, ..
            } in ready
            {
                let last_good = member.request.last_good.clone().context("the volume has no backup");
                member.finish(last_good.map(|backup| BackupOutcome {
                    backup: CompletedBackup { time, ..backup },
                    fingerprint,
                    hook_error: hook_error.clone(),
                }));
            }
        }
        Err(error) => {
            for ReadyMember { member, .. } in ready {
                let of_hook = error.downcast_ref::<HookError>().cloned();
                member.finish(Err(of_hook.map_or_else(|| anyhow!("{error:#}"), anyhow::Error::from)));
            }
        }
    }
}

async fn upload_all(
    ready: Vec<ReadyMember>,
    copies: Vec<io::Result<Option<FinishedCopy>>>,
    hook_error: Option<HookError>,
    bandwidth_divisor: u64,
) {
    let size = copies.iter().flatten().flatten().count();
    let settings = UploadSettings {
        group: (size > 1).then(|| BackupGroup {
            id: format!("{:016x}", rand::random::<u64>()),
            size: size as u32,
        }),
        bandwidth_divisor,
    };
    // The group has one slot. Its members wait side by side, so that one that is cancelled can leave at once.
    let turn = Arc::new(Semaphore::new(1));
    let mut uploads = Vec::new();
    for (ready, copy) in ready.into_iter().zip(copies) {
        let upload = upload_in_turn(ready, copy, settings.clone(), hook_error.clone(), turn.clone());
        uploads.push(upload);
    }
    join_all(uploads).await;
}

async fn upload_in_turn(
    ready: ReadyMember,
    copy: io::Result<Option<FinishedCopy>>,
    settings: UploadSettings,
    hook_error: Option<HookError>,
    turn: Arc<Semaphore>,
) {
    let ReadyMember {
        member,
        restic,
        fingerprint,
    } = ready;
    let uploaded = async {
        let copy = copy.context("cannot copy the volume")?;
        let copy = copy.context("the work directory already has a copy")?;
        let turn = member.job.cancel.run_until_cancelled(super::acquire(&turn)).await;
        let _turn = turn.context("cancelled")?;
        member
            .on_thread(move |job, request| upload(job, request, &restic, settings, &copy))
            .await
    };
    let uploaded: anyhow::Result<CompletedBackup> = uploaded.await;
    member.finish(uploaded.map(|backup| BackupOutcome {
        fingerprint: fingerprint.filter(|_| !backup.is_inconsistent),
        hook_error,
        backup,
    }));
}

impl BackupRequest {
    fn previous_in(&self, restic: &Restic) -> Option<&CompletedBackup> {
        self.last_good.as_ref().filter(|last| last.repository == restic.url())
    }
}

fn open_repository(job: &Job, request: &BackupRequest) -> anyhow::Result<Restic> {
    job.check_cancelled()?;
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

/// Also returns the failure of an `after` hook, which leaves the copies good.
async fn copy_between_hooks(
    context: &BackupContext,
    ready: &mut [ReadyMember],
) -> anyhow::Result<(GroupData, Option<HookError>)> {
    let claims = Vec::from_iter(ready.iter().map(|ready| ready.member.request.claim.clone()));
    let namespace = claims.first().and_then(|claim| claim.namespace.clone());
    let jobs = Vec::from_iter(ready.iter().map(|ready| ready.member.job.clone()));
    let all_cancelled = async {
        for job in &jobs {
            job.cancel.cancelled().await;
        }
    };
    let _slot = tokio::select! {
        biased;
        () = all_cancelled => bail!("cancelled"),
        slot = context.copier.wait_for_slot(namespace) => slot,
    };

    let mut pods: Vec<Arc<Pod>> = Vec::new();
    let mut watches = Vec::new();
    let mut markers = Vec::new();
    for (job, claim) in jobs.iter().zip(&claims) {
        let mut writers = context.copier.writers_of(std::slice::from_ref(claim));
        writers.retain(|pod| hooks::has_hooks(pod));
        if !writers.is_empty() {
            let directory = job.files.directory();
            let started = on_own_thread(move || FreezeWatch::start(&directory, MAX_FREEZE)).await?;
            watches.push(started.context("cannot watch the volume's file system")?);
        }
        // After a crash, one of a pod's volumes is enough to run its `after` hook.
        writers.retain(|pod| pods.iter().all(|known| known.uid() != pod.uid()));
        markers.extend((!writers.is_empty()).then(|| job.files.hook_marker()));
        pods.extend(writers);
    }
    let written = markers.clone();
    on_own_thread(move || written.iter().try_for_each(|marker| std::fs::write(marker, ""))).await??;

    let may_freeze = jobs.iter().all(|job| job.volume.is_device);
    let copied = match hooks::run(context, &pods, Phase::Before, may_freeze).await {
        Ok(()) => copy_if_changed(context, ready, claims).await,
        Err(error) => Err(error.into()),
    };
    // Also after a failure, because the first hook may have locked a database.
    let resumed = hooks::run(context, &pods, Phase::After, may_freeze).await;
    on_own_thread(move || markers.iter().try_for_each(std::fs::remove_file)).await??;
    let has_thawed = on_own_thread(move || watches.iter().any(FreezeWatch::has_thawed)).await?;
    let mut hook_error = resumed.err();
    if has_thawed {
        let message = "the node's file system stayed frozen after a backup hook, so the kubelet thawed it; remove fsfreeze from the hook";
        for pod in &pods {
            hook_error = Some(HookError::report(context, pod, message));
        }
    }
    Ok((copied?, hook_error))
}

async fn copy_if_changed(
    context: &BackupContext,
    ready: &mut [ReadyMember],
    claims: Vec<ObjectReference>,
) -> anyhow::Result<GroupData> {
    let now = Timestamp::now();
    let names = Vec::from_iter(ready.iter().map(|ready| ready.member.job.name.clone()));
    let mut files = 0;
    let mut is_unchanged = true;
    let mut requests = Vec::new();
    for ready in ready.iter_mut() {
        let job = &ready.member.job;
        let request = &ready.member.request;
        let settings = (names.clone(), job.volume.size, request.namespace_uid.clone());
        let path = job.volume.path.clone();
        let found = on_own_thread(move || Fingerprint::of(&path, &settings, now)).await?;
        ready.fingerprint = found.map(|(fingerprint, _)| fingerprint);
        files += found.map_or(0, |(_, files)| files);
        is_unchanged &= found.is_some()
            && ready.fingerprint == request.fingerprint
            && !request.is_manual
            && !schedule::needs_full_read(request.previous_in(&ready.restic), now);
        requests.push(CopyRequest {
            source: job.volume.path.clone(),
            target: ProvisionedVolume {
                path: job.files.data(),
                ..job.volume.clone()
            },
            cancel: job.cancel.clone(),
        });
    }
    if is_unchanged && files >= fingerprint::MIN_FILES && has_last_snapshots(ready).await {
        return Ok(GroupData::Unchanged(now));
    }
    let copies = context.copier.copy_data(requests, claims, Consistency::Preferred).await;
    Ok(GroupData::Copied(copies.context("cannot copy the volume")?))
}

/// Whether the repositories still have the last good backups, and those are of one instant.
async fn has_last_snapshots(ready: &[ReadyMember]) -> bool {
    let mut groups = Vec::new();
    for ready in ready {
        let Some(last) = &ready.member.request.last_good else {
            return false;
        };
        let restic = ready.restic.clone();
        let Ok(Ok(snapshots)) = on_own_thread(move || restic.snapshots()).await else {
            return false;
        };
        if !snapshots.iter().any(|snapshot| snapshot.id.starts_with(&last.snapshot)) {
            return false;
        }
        groups.push(last.group.clone());
    }
    groups.dedup();
    groups.len() == 1
}

/// Runs the `after` hooks if they are outstanding, as when the kubelet was killed during a backup.
pub(super) async fn finish_hooks(job: &Job, claim: &ObjectReference) -> anyhow::Result<()> {
    let marker = job.files.hook_marker();
    let checked = marker.clone();
    if !on_own_thread(move || checked.exists()).await? {
        return Ok(());
    }
    let pods = job.context.copier.writers_of(std::slice::from_ref(claim));
    let outcome = hooks::run(&job.context, &pods, Phase::After, job.volume.is_device).await;
    on_own_thread(move || std::fs::remove_file(marker)).await??;
    Ok(outcome?)
}

/// restic counts in KiB, and takes 0 for no limit.
fn limit_argument(node_bytes_per_second: u64, divisor: u64) -> String {
    let kib = (node_bytes_per_second / divisor / 1024).clamp(1, i32::MAX.cast_unsigned().into());
    format!("--limit-upload={kib}")
}

fn upload(
    job: &Job,
    request: &BackupRequest,
    restic: &Restic,
    settings: UploadSettings,
    copy: &FinishedCopy,
) -> anyhow::Result<CompletedBackup> {
    let UploadSettings {
        group,
        bandwidth_divisor,
    } = settings;
    let time = copy.instant;
    let index = &copy.index;
    let previous = request.previous_in(restic);
    let previous_index = job.files.take_index(previous.map(|backup| backup.snapshot.as_str()));
    let previous_index = previous_index.context("cannot remove the index of the previous backup")?;
    let may_miss_change = previous_index.is_none_or(|previous| index.has_hidden_change(previous));
    let is_full_read = may_miss_change || schedule::needs_full_read(previous, time);
    let description = describe(job, &request.volume);
    let origin = Origin {
        namespace_uid: request.namespace_uid.clone(),
        node: Some(job.context.node.clone()),
        group: group.as_ref().map(|group| (group.id.clone(), group.size)),
        is_inconsistent: copy.is_inconsistent,
    };
    let tags = Vec::from_iter(description.tags().into_iter().chain(origin.tags()));
    let limit = request.access.upload_bytes_per_second;
    let command = || {
        // Every file of the copy is new, so only its size and modification time can show that it is unchanged.
        let mut command = restic.command(&["backup", "--json", "--host=keelson", "--ignore-inode", "--ignore-ctime"]);
        // restic reads this in its time zone, which is UTC. Its parent is the last snapshot up to that time.
        command.arg(format!("--time={}", time.strftime("%Y-%m-%d %H:%M:%S")));
        command.args(tags.iter().map(|tag| format!("--tag={tag}")));
        command.args(is_full_read.then_some("--force"));
        command.args(limit.map(|limit| limit_argument(limit, bandwidth_divisor)));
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
    if copy.is_inconsistent {
        tracing::warn!(
            volume = job.name,
            "a backup is not of one instant, because its files changed too fast"
        );
    }
    Ok(CompletedBackup {
        time,
        snapshot,
        bytes: description.used_bytes,
        repository: restic.url().to_owned(),
        last_full_read: previous
            .filter(|_| !is_full_read)
            .map_or(time, |previous| previous.last_full_read),
        group,
        is_inconsistent: copy.is_inconsistent,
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upload_limit_is_never_zero() {
        assert_eq!(limit_argument(8 << 20, 2), "--limit-upload=4096");
        assert_eq!(limit_argument(100, 8), "--limit-upload=1");
    }
}
