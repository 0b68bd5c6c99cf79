//! Replaces a volume's data with a backup. The backup is downloaded next to the volume and then exchanged with it in one
//! step, so the volume has either all of its old data or all of the new.
//!
//! It remembers completed requests, and deletes only data that has not changed since the confirmation, because a
//! restored cluster can repeat a request.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use api::Object as _;
use api::core::v1::PersistentVolume;
use client::ListParams;
use jiff::Timestamp;
use local_volumes::Progress;
use local_volumes::restore::{ExistingData, RestoreRequest};
use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use volume_backup::{DATA_NAME, PROBE_STALL_LIMIT, Restic, Snapshot, TRANSFER_STALL_LIMIT, process};

use super::task::Job;
use super::{RepositoryAccess, confine, sparse};
use crate::copy::reserve::DiskReserve;
use crate::{loop_devices, moves, quota};
use kubelet_base::dir_usage::DiskUsage;
use kubelet_base::isolation::on_own_thread;
use kubelet_base::walk::{self, MountHandling};

const IN_USE_POLL_INTERVAL: Duration = Duration::from_secs(1);
const IN_USE_TIMEOUT: Duration = Duration::from_mins(10);

pub(super) async fn restore(job: &Job, request: &RestoreRequest, access: RepositoryAccess) -> anyhow::Result<()> {
    ensure!(
        Snapshot::is_id(&request.snapshot) && Snapshot::is_id(&request.id),
        "the request is malformed"
    );
    let thread_job = job.clone();
    let existing_data = request.existing_data;
    on_own_thread(move || check_existing_data(&thread_job.volume.path, existing_data)).await??;
    let slot = super::acquire(&job.context.restore_slots);
    let slot = job.cancel.run_until_cancelled(slot).await.context("cancelled")?;
    job.set_progress(Progress::default());
    let thread_job = job.clone();
    let thread_request = request.clone();
    on_own_thread(move || download(&thread_job, &thread_request, &access)).await??;
    drop(slot);

    let deadline = match request.existing_data {
        ExistingData::DeleteIfUnchangedSince(limit) => limit,
        _ => Timestamp::now() + IN_USE_TIMEOUT,
    };
    loop {
        job.check_cancelled()?;
        // An API outage must not discard the download.
        if let Ok(Some(object)) = read_if_requested(job, request).await {
            let thread_job = job.clone();
            let request = request.clone();
            if on_own_thread(move || exchange_if_unused(&thread_job, &object, &request)).await?? {
                return Ok(());
            }
            ensure!(
                Timestamp::now() <= deadline,
                "a pod still uses the volume; delete that pod"
            );
        }
        tokio::time::sleep(IN_USE_POLL_INTERVAL).await;
    }
}

/// Asks the API server, because the cache may not know yet that the operator has cancelled the restore.
async fn read_if_requested(job: &Job, request: &RestoreRequest) -> anyhow::Result<Option<PersistentVolume>> {
    // A node can get a volume only through a pod, but it can list its own.
    let params = ListParams::default()
        .labels(&format!("{}={}", local_volumes::NODE_LABEL, job.context.node))
        .fields(&format!("metadata.name={}", job.name));
    let listed = job.context.client.api::<PersistentVolume>().list(&params).await?;
    let is_requested =
        |volume: &PersistentVolume| RestoreRequest::pending(volume.annotations()).as_ref() == Some(request);
    Ok(listed.items.into_iter().find(is_requested))
}

fn download(job: &Job, request: &RestoreRequest, access: &RepositoryAccess) -> anyhow::Result<()> {
    let restic = job.prepare(access)?;
    let directory = job.files.directory();
    // Opened before the writes, so that syncfs reports their errors.
    let file_system = File::open(&directory)?;
    let download = Download {
        job,
        request,
        restic,
        reserve: DiskReserve::new(&directory, job.context.copier.disk_thresholds())?,
    };
    if job.volume.is_device {
        download.block_device()?;
    } else {
        download.file_system()?;
    }
    Ok(nix::unistd::syncfs(&file_system)?)
}

struct Download<'a> {
    job: &'a Job,
    request: &'a RestoreRequest,
    restic: Restic,
    reserve: DiskReserve<'a>,
}

impl Download<'_> {
    fn block_device(&self) -> anyhow::Result<()> {
        self.check_space(self.request.bytes)?;
        let mut options = File::options();
        let file = options
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(self.job.files.data())?;
        let path = format!("/{DATA_NAME}");
        let arguments = ["dump", "--no-lock", &self.request.snapshot, &path];
        self.run(&arguments, self.job.volume.size, |output| sparse::write(output, &file))
    }

    fn file_system(&self) -> anyhow::Result<()> {
        let help = self.restic.output(&["help", "restore"], PROBE_STALL_LIMIT)?;
        let keeps_holes = String::from_utf8_lossy(&help).contains("--sparse");
        let written_bytes = if keeps_holes {
            self.request.bytes
        } else {
            self.size_with_holes()?
        };
        self.check_space(written_bytes)?;

        let data = self.job.files.data();
        fs::create_dir(&data)?;
        // Only an empty directory can get a project. The limit is lowered to the volume's size after the exchange.
        let _ = quota::apply(&data, self.job.volume.size.max(written_bytes).saturating_mul(2));
        let target = format!("--target={}", self.job.files.directory().display());
        let include = format!("--include=/{DATA_NAME}");
        let mut arguments = vec!["restore", "--no-lock", &self.request.snapshot, &target, &include];
        arguments.extend(keeps_holes.then_some("--sparse"));
        self.run(&arguments, written_bytes, |mut output| {
            io::copy(&mut output, &mut io::sink()).map(drop)
        })?;
        // The kubelet would follow a symbolic link here, and mount its target in the pod.
        ensure!(
            data.symlink_metadata()?.is_dir(),
            "the backup is not that of a file system volume"
        );
        if written_bytes > self.request.bytes {
            sparse::punch_holes_below(&data, &|| self.job.check_cancelled())?;
        }
        Ok(())
    }

    fn size_with_holes(&self) -> anyhow::Result<u64> {
        let arguments = ["stats", "--no-lock", "--json", &self.request.snapshot];
        let output = self.restic.output(&arguments, TRANSFER_STALL_LIMIT)?;
        let stats: serde_json::Value = serde_json::from_slice(&output).unwrap_or_default();
        stats["total_size"].as_u64().context("restic reported no size")
    }

    fn check_space(&self, bytes: u64) -> anyhow::Result<()> {
        self.reserve.check(DiskUsage { bytes, inodes: 0 }).with_context(|| {
            format!(
                "cannot store {} MiB next to the volume; free some space, or restore to another node",
                bytes >> 20
            )
        })
    }

    fn run(
        &self,
        arguments: &[&str],
        total_bytes: u64,
        read_output: impl FnOnce(std::process::ChildStdout) -> io::Result<()> + Send,
    ) -> anyhow::Result<()> {
        let mut command = self.restic.command(arguments);
        confine::run_as_best_effort(&mut command, self.job.context.copier.cgroups());
        confine::write_only_below(&mut command, &self.job.files.directory())?;
        let mut watch = |written_bytes: u64| {
            self.job.set_progress(Progress {
                done_bytes: written_bytes.min(total_bytes),
                total_bytes,
            });
            self.reserve.check(DiskUsage::default())?;
            self.job.check_cancelled()
        };
        Ok(process::run(command, TRANSFER_STALL_LIMIT, &mut watch, read_output)?)
    }
}

/// Fails unless the operator has agreed to replace what is at `path` now.
fn check_existing_data(path: &Path, agreed: ExistingData) -> anyhow::Result<()> {
    match agreed {
        // A restored cluster repeats the request, although the lost data may have newer backups.
        ExistingData::DeleteIfUnchangedSince(limit) if !path.try_exists()? => ensure!(
            Timestamp::now() <= limit,
            "the volume's data was lost after the restore was requested, so it must be confirmed again"
        ),
        _ if !path.try_exists()? => (),
        ExistingData::SetAside => (),
        ExistingData::Unexpected => {
            bail!("the volume has data again, which was missing when the restore was requested")
        }
        ExistingData::DeleteIfUnchangedSince(limit) => ensure!(
            last_change(path)? <= limit.as_second(),
            "the volume was written to after {limit:.0}, so the restore must be confirmed again"
        ),
    }
    Ok(())
}

/// In seconds since the epoch.
fn last_change(path: &Path) -> io::Result<i64> {
    let metadata = path.metadata()?;
    let mut latest = metadata.ctime();
    if metadata.is_dir() {
        walk::visit_all(
            walk::open_root(&path.canonicalize()?)?,
            MountHandling::Skip,
            &mut |entry| {
                latest = latest.max(entry.stat.st_ctime);
                Ok(())
            },
        )?;
    }
    Ok(latest)
}

/// Returns whether it has made the exchange. The old data is then among the work files, and is removed with them.
fn exchange_if_unused(job: &Job, object: &PersistentVolume, request: &RestoreRequest) -> anyhow::Result<bool> {
    let volume = &job.volume;
    if !job.context.volumes.fence(object, &volume.path) {
        return Ok(false);
    }
    if volume.is_device && volume.path.exists() {
        loop_devices::detach_all(&volume.path)?;
    }
    check_existing_data(&volume.path, request.existing_data)?;
    job.check_cancelled()?;
    // An earlier move away from this node may still have to delete its source, which is about to be the new data.
    moves::remove_record(&volume.path)?;
    job.files.record_restore(&request.id)?;
    volume.sync_parent()?;

    let exists = volume.path.symlink_metadata().is_ok();
    let flags = match request.existing_data {
        ExistingData::DeleteIfUnchangedSince(_) if exists => RenameFlags::RENAME_EXCHANGE,
        ExistingData::SetAside if exists => {
            let set_aside = volume.path.with_added_extension(format!("replaced-{}", request.id));
            fs::rename(&volume.path, &set_aside)?;
            tracing::warn!(path = %set_aside.display(), "kept the data that a restore found, which can be newer than the backup");
            RenameFlags::RENAME_NOREPLACE
        }
        _ => RenameFlags::RENAME_NOREPLACE,
    };
    renameat2(AT_FDCWD, &job.files.data(), AT_FDCWD, &volume.path, flags)
        .with_context(|| format!("cannot replace {}", volume.path.display()))?;
    volume.sync_parent()?;
    // A pod's mount sets the size again, and reports the error.
    let _ = volume.apply_size();
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_data_that_the_operator_knew_of_is_replaced() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let missing = directory.path().join("missing");
        let present = directory.path();
        let until = ExistingData::DeleteIfUnchangedSince;
        for (path, agreed, is_allowed) in [
            (missing.as_path(), ExistingData::Unexpected, true),
            (missing.as_path(), until(Timestamp::MAX), true),
            (missing.as_path(), until(Timestamp::UNIX_EPOCH), false),
            (present, ExistingData::Unexpected, false),
            (present, ExistingData::SetAside, true),
            (present, until(Timestamp::MAX), true),
            (present, until(Timestamp::UNIX_EPOCH), false),
        ] {
            assert_eq!(check_existing_data(path, agreed).is_ok(), is_allowed, "{agreed:?}");
        }
        Ok(())
    }
}
