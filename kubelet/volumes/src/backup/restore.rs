//! Replaces a volume's data with a backup. The backup is downloaded next to the volume and then exchanged with it in one
//! step, so the volume has either all of its old data or all of the new. The old data is set aside, and can later take
//! the place of a download.
//!
//! It remembers completed requests, and replaces only data that has not changed since the confirmation, because a
//! restored cluster can repeat a request.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use api::Object as _;
use api::core::v1::PersistentVolume;
use client::ListParams;
use jiff::Timestamp;
use keelson_api::names::VOLUME_NODE_LABEL;
use local_volumes::Progress;
use local_volumes::restore::{ExistingData, RestoreRequest};
use local_volumes::set_aside::{DataName, KEEP_FOR};
use volume_backup::{DATA_NAME, PROBE_STALL_LIMIT, Restic, Snapshot, TRANSFER_STALL_LIMIT, process};

use super::task::Job;
use super::{RepositoryAccess, confine, sparse};
use crate::copy::reserve::DiskReserve;
use crate::provisioned::ProvisionedVolume;
use crate::{loop_devices, moves, quota, set_aside};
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
    install(job, request, job.files.data()).await
}

/// Puts data that was set aside under `name` in the volume's place.
pub(super) async fn switch_back(job: &Job, request: &RestoreRequest, name: &str) -> anyhow::Result<()> {
    ensure!(Snapshot::is_id(&request.id), "the request is malformed");
    let (volume, name) = (job.volume.clone(), name.to_owned());
    let source = on_own_thread(move || find_set_aside(&volume, &name)).await??;
    install(job, request, source).await
}

fn find_set_aside(volume: &ProvisionedVolume, name: &str) -> anyhow::Result<PathBuf> {
    let is_own = DataName::parse(name).is_some_and(|name| volume.path.ends_with(name.volume));
    ensure!(is_own, "{name} is not data of this volume");
    set_aside::finish_exchange(&volume.path)?;
    let path = volume.path.with_file_name(name);
    let metadata = path.metadata().with_context(|| {
        format!(
            "cannot switch to {}; mount its disk, or cancel the restore",
            path.display()
        )
    })?;
    ensure!(metadata.is_dir() != volume.is_device, "{name} has another volume mode");
    Ok(path)
}

/// Waits until no pod uses the volume, and replaces its data with `source`.
async fn install(job: &Job, request: &RestoreRequest, source: PathBuf) -> anyhow::Result<()> {
    let deadline = match request.existing_data {
        ExistingData::DeleteIfUnchangedSince(limit) => limit,
        _ => Timestamp::now() + IN_USE_TIMEOUT,
    };
    loop {
        job.check_cancelled()?;
        // An API outage must not discard the download.
        if let Ok(Some(object)) = read_if_requested(job, request).await {
            let thread_job = job.clone();
            let (request, source) = (request.clone(), source.clone());
            if on_own_thread(move || exchange_if_unused(&thread_job, &object, &request, &source)).await?? {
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
        .labels(&format!("{VOLUME_NODE_LABEL}={}", job.context.node))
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
        #[derive(serde::Deserialize)]
        struct Stats {
            total_size: u64,
        }
        let arguments = ["stats", "--no-lock", "--json", &self.request.snapshot];
        let output = self.restic.output(&arguments, TRANSFER_STALL_LIMIT)?;
        let stats: Stats = serde_json::from_slice(&output).context("restic reported no size")?;
        Ok(stats.total_size)
    }

    fn check_space(&self, bytes: u64) -> anyhow::Result<()> {
        self.reserve.check(DiskUsage { bytes, inodes: 0 }).with_context(|| {
            format!(
                "cannot store {} MiB next to the volume; free some space, as with `keelson volume set-aside --delete`, or restore to another node",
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

/// Returns whether it has made the exchange.
fn exchange_if_unused(
    job: &Job,
    object: &PersistentVolume,
    request: &RestoreRequest,
    source: &Path,
) -> anyhow::Result<bool> {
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
    job.files.record_restore(&request.id, source)?;
    volume.sync_parent()?;

    // A volume that returns to a node finds the data that it left there already in place.
    if source != volume.path {
        let kept = kept_name(&job.name, request, Timestamp::now());
        let kept = kept.map(|name| volume.path.with_file_name(name.to_string()));
        set_aside::install(source, &volume.path, kept.as_deref())
            .with_context(|| format!("cannot replace {}", volume.path.display()))?;
    }
    // A pod's mount sets the size again, and reports the error.
    let _ = volume.apply_size();
    Ok(true)
}

/// The name for the data that the request replaces. What a relocation finds can be the only copy of the newest data.
fn kept_name(volume: &str, request: &RestoreRequest, now: Timestamp) -> Option<DataName> {
    let expires = match request.existing_data {
        ExistingData::Unexpected => return None,
        ExistingData::SetAside => None,
        ExistingData::DeleteIfUnchangedSince(_) => Some(now + KEEP_FOR),
    };
    Some(DataName {
        volume: volume.to_owned(),
        replaced_by: Some(request.id.clone()),
        expires,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_data_that_is_replaced_in_place_expires() {
        let now = Timestamp::UNIX_EPOCH;
        for (existing_data, expected) in [
            (ExistingData::Unexpected, None),
            (ExistingData::SetAside, Some("pvc-1.replaced-a")),
            (
                ExistingData::DeleteIfUnchangedSince(now),
                Some("pvc-1.replaced-a.until-604800"),
            ),
        ] {
            let request = RestoreRequest {
                id: "a".into(),
                existing_data,
                ..RestoreRequest::default()
            };
            let name = kept_name("pvc-1", &request, now).map(|name| name.to_string());
            assert_eq!(name.as_deref(), expected);
        }
    }

    #[test]
    fn volume_switches_only_to_its_own_data() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        for name in ["pvc-1", "pvc-1.replaced-a", "pvc-2.replaced-a"] {
            fs::create_dir(directory.path().join(name))?;
        }
        for (name, is_device, expected) in [
            ("pvc-1", false, true),
            ("pvc-1.replaced-a", false, true),
            ("pvc-1.replaced-a", true, false),
            ("pvc-1.replaced-b", false, false),
            ("pvc-2.replaced-a", false, false),
            ("pvc-1/../pvc-2.replaced-a", false, false),
        ] {
            let volume = ProvisionedVolume {
                path: directory.path().join("pvc-1"),
                is_device,
                size: 1,
            };
            assert_eq!(find_set_aside(&volume, name).is_ok(), expected, "{name}");
        }
        Ok(())
    }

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
