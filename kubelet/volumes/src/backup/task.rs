//! The task of one volume: starts its backups and restores, and reports on them in the PersistentVolume.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use api::core::v1::{ObjectReference, PersistentVolume};
use api::{Object as _, ObjectKey};
use client::{Cache, Patch};
use daemon::backoff::Backoff;
use jiff::Timestamp;
use keelson_api::names::BACKUP_REQUEST_ANNOTATION;
use local_volumes::backup::{BackupPolicy, BackupStatus};
use local_volumes::moves::{MovePhase, MoveRequest};
use local_volumes::restore::{ExistingData, RestoreRequest, RestoreStatus};
use local_volumes::{JsonAnnotation as _, Progress};
use parking_lot::Mutex;
use serde_json::json;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use volume_backup::{RepositoryPath, Restic, ResticError};

use super::fingerprint::Fingerprint;
use super::group::{self, Invitation};
use super::hooks::HookError;
use super::take::{self, BackupRequest};
use super::work_files::WorkFiles;
use super::{BackupContext, RepositoryAccess, restore, schedule};
use crate::provisioned::{ProvisionedVolume, should_reclaim};
use kubelet_base::isolation::{catch_panic, on_own_thread};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Of the progress, and of the check that the data exists.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// For kube-controller-manager to hand out a password.
const PASSWORD_WAIT: Duration = Duration::from_secs(30);
/// The daily verification locks a repository, and restic gives up a stale lock after 30 minutes.
const TOLERATED_LOCK_TIME: Duration = Duration::from_secs(35 * 60);
const LOCK_RETRY: Duration = Duration::from_secs(60);
const FIRST_RESTORE_RETRY: Duration = Duration::from_secs(10);
const LAST_RESTORE_RETRY: Duration = Duration::from_secs(600);

/// One backup or restore.
#[derive(Clone)]
pub(super) struct Job {
    pub context: Arc<BackupContext>,
    /// The PersistentVolume's.
    pub name: String,
    pub volume: ProvisionedVolume,
    pub files: WorkFiles,
    pub cancel: CancellationToken,
    /// `None` while the job waits for its turn.
    progress: Arc<Mutex<Option<Progress>>>,
}

impl Job {
    pub(super) fn set_progress(&self, progress: Progress) {
        *self.progress.lock() = Some(progress);
    }

    pub(super) fn check_cancelled(&self) -> io::Result<()> {
        if self.cancel.is_cancelled() {
            return Err(io::Error::other("cancelled"));
        }
        Ok(())
    }

    /// Creates the work directory. Blocks.
    pub(super) fn prepare(&self, access: &RepositoryAccess) -> anyhow::Result<Restic> {
        let scratch = self.files.scratch();
        let prepared = self.files.create_directory(&self.volume);
        prepared
            .and_then(|()| Restic::new(&access.destination, &access.path, &access.password, &scratch))
            .with_context(|| format!("cannot write to {}", self.files.directory().display()))
    }

    async fn wait_for_access(&self, path: &RepositoryPath, location: Option<&str>) -> anyhow::Result<RepositoryAccess> {
        let deadline = Instant::now() + PASSWORD_WAIT;
        loop {
            if let Some(access) = self.context.access(path, location).await? {
                return Ok(access);
            }
            self.check_cancelled()?;
            let remedy = match location {
                Some(name) => format!("the BackupLocation {name} is ready"),
                None => "backup.volumes is set".to_owned(),
            };
            anyhow::ensure!(
                Instant::now() < deadline,
                "the node has no password for the repository; check that {remedy}, and that kube-controller-manager runs"
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn remove_work_directory(&self) {
        let files = self.files.clone();
        if let Err(error) = on_own_thread(move || files.remove_directory()).await.flatten() {
            tracing::warn!(%error, volume = self.name, "cannot remove the work files of a backup or restore");
        }
    }
}

pub(super) struct BackupTask {
    context: Arc<BackupContext>,
    cache: Cache<PersistentVolume>,
    key: ObjectKey,
    uid: String,
    own: ProvisionedVolume,
    stop: CancellationToken,
    /// What the annotations should say. The cache lags behind them.
    backup_status: BackupStatus,
    restore_status: Option<RestoreStatus>,
    next_report: Instant,
    /// Of the data in the last good backup.
    fingerprint: Option<Fingerprint>,
    backup_failures: u32,
    next_backup_attempt: Instant,
    locked_since: Option<Instant>,
    restore_backoff: Backoff,
    next_restore_attempt: Instant,
}

impl BackupTask {
    pub(super) fn new(
        context: Arc<BackupContext>,
        cache: Cache<PersistentVolume>,
        volume: &PersistentVolume,
        own: &ProvisionedVolume,
        stop: CancellationToken,
    ) -> Self {
        let backup_status = BackupStatus::from_annotations(volume.annotations()).unwrap_or_default();
        Self {
            context,
            cache,
            key: volume.key(),
            uid: volume.uid().to_owned(),
            own: own.clone(),
            stop,
            backup_failures: u32::from(backup_status.error.is_some()),
            backup_status: BackupStatus {
                progress: None,
                ..backup_status
            },
            restore_status: None,
            fingerprint: None,
            next_report: Instant::now(),
            next_backup_attempt: Instant::now(),
            locked_since: None,
            restore_backoff: Backoff::new(FIRST_RESTORE_RETRY, LAST_RESTORE_RETRY),
            next_restore_attempt: Instant::now(),
        }
    }

    pub(super) async fn run(mut self) {
        self.clean_up_after_crash().await;
        while let Some(volume) = self.current() {
            if let Some(request) = RestoreRequest::pending(volume.annotations()) {
                if !request.is_held {
                    self.restore_if_due(&volume, request).await;
                }
            } else if is_arriving(&volume) {
                self.backup_status.has_no_data = false;
            } else if let Some(policy) = BackupPolicy::from_annotations(volume.annotations()) {
                self.back_up_if_due(volume, &policy).await;
            } else if self.next_report <= Instant::now() {
                self.set_backup_error(None);
                self.backup_status.has_no_data = !self.has_data().await;
            }
            if self.next_report <= Instant::now() {
                self.report().await;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// `None` if the task should end.
    fn current(&self) -> Option<Arc<PersistentVolume>> {
        let volume = self.cache.get(&self.key)?;
        let path = &volume.spec.as_ref()?.local.as_ref()?.path;
        let is_same = volume.uid() == self.uid && self.own.path.as_os_str() == path.as_str();
        (is_same && !should_reclaim(&volume) && !self.stop.is_cancelled()).then_some(volume)
    }

    fn new_job(&self, volume: &PersistentVolume) -> Job {
        Job {
            context: self.context.clone(),
            name: volume.name().to_owned(),
            // Its size may have changed.
            volume: ProvisionedVolume::from_volume(volume).unwrap_or_else(|| self.own.clone()),
            files: WorkFiles::of(&self.own.path),
            cancel: self.stop.child_token(),
            progress: Arc::default(),
        }
    }

    async fn clean_up_after_crash(&self) {
        let Some(volume) = self.current() else { return };
        let job = self.new_job(&volume);
        self.context.copier.pods_synced().await;
        if let Some((claim, _)) = claim_of(&volume)
            && let Err(error) = take::finish_hooks(&job, &claim).await
        {
            tracing::warn!(error = %format_args!("{error:#}"), volume = job.name, "a backup hook failed");
        }
        job.remove_work_directory().await;
    }

    async fn has_data(&self) -> bool {
        let path = self.own.path.clone();
        // If in doubt, the data must not count as lost, or `keelson volume restore --lost` would replace it.
        on_own_thread(move || path.try_exists()).await.flatten().unwrap_or(true)
    }

    async fn back_up_if_due(&mut self, volume: Arc<PersistentVolume>, policy: &BackupPolicy) {
        let request_id = volume.annotations().get(BACKUP_REQUEST_ANNOTATION).cloned();
        let is_manual = request_id.is_some() && request_id != self.backup_status.request;
        let is_due = schedule::is_due(policy, self.backup_status.last_good.as_ref(), Timestamp::now());
        let is_needed = is_due || self.backup_failures > 0;
        let is_scheduled = is_needed && self.next_backup_attempt <= Instant::now();
        let is_invited = match self.context.waiting.invitation(&self.key.name) {
            Some(Invitation::IfDue) if !is_needed => {
                self.context.waiting.decline(&self.key.name);
                false
            }
            invitation => invitation.is_some(),
        };
        let should_start = is_manual || is_scheduled || is_invited;
        if !should_start && self.next_report > Instant::now() {
            return;
        }
        self.backup_status.has_no_data = !self.has_data().await;
        if self.backup_status.has_no_data {
            self.context.waiting.decline(&self.key.name);
            self.set_backup_error(None);
            self.backup_status.request = request_id;
            self.next_backup_attempt = Instant::now() + REPORT_INTERVAL;
            return self.report().await;
        }
        let Some((claim, repository)) = claim_of(&volume).filter(|_| should_start) else {
            return;
        };

        let job = self.new_job(&volume);
        let last_good = self.backup_status.last_good.clone();
        let fingerprint = self.fingerprint;
        let invitation = if is_manual {
            Invitation::Always
        } else {
            schedule::invitation(is_scheduled && self.locked_since.is_none(), self.backup_failures)
        };
        let volumes = self.cache.clone();
        let work = async {
            let access = job.wait_for_access(&repository, None).await;
            let request = BackupRequest {
                volume,
                claim,
                access: access.inspect_err(|_| job.context.waiting.decline(&job.name))?,
                namespace_uid: policy.namespace_uid.clone(),
                last_good,
                fingerprint,
                is_manual,
            };
            group::back_up(&job, request, invitation, volumes).await
        };
        let is_wanted = |volume: &PersistentVolume| {
            volume.annotations().contains_key(BackupPolicy::KEY)
                && RestoreRequest::pending(volume.annotations()).is_none()
        };
        let set_progress = |task: &mut Self, progress| task.backup_status.progress = progress;
        let outcome = self.supervise(&job, work, is_wanted, set_progress).await;
        job.remove_work_directory().await;
        if !job.cancel.is_cancelled() {
            self.record_backup(outcome, policy, is_manual);
            self.backup_status.request = request_id;
        }
        self.report().await;
    }

    fn record_backup(&mut self, outcome: anyhow::Result<take::BackupOutcome>, policy: &BackupPolicy, is_manual: bool) {
        let volume = &*self.key.name;
        let error = match outcome {
            Ok(outcome) => {
                tracing::info!(volume, snapshot = outcome.backup.snapshot, "backed up a volume");
                self.backup_status.last_good = Some(outcome.backup);
                self.fingerprint = outcome.fingerprint;
                self.backup_failures = 0;
                self.locked_since = None;
                outcome.hook_error.map(anyhow::Error::from)
            }
            Err(error) => {
                let is_locked = matches!(error.downcast_ref(), Some(ResticError::Locked(_)));
                self.locked_since = is_locked.then(|| self.locked_since.unwrap_or_else(Instant::now));
                if !is_manual
                    && self
                        .locked_since
                        .is_some_and(|since| since.elapsed() < TOLERATED_LOCK_TIME)
                {
                    self.next_backup_attempt = Instant::now() + LOCK_RETRY;
                    return;
                }
                self.backup_failures = self.backup_failures.saturating_add(1);
                self.next_backup_attempt = Instant::now() + schedule::retry_delay(policy, self.backup_failures);
                Some(error)
            }
        };
        self.set_backup_error(error.as_ref());
    }

    fn set_backup_error(&mut self, error: Option<&anyhow::Error>) {
        let message = error.map(|error| format!("{error:#}"));
        if let Some(error) = message.as_ref().filter(|_| message != self.backup_status.error) {
            tracing::warn!(error, volume = &*self.key.name, "a volume backup failed");
        }
        self.backup_status.is_hook_error = error.is_some_and(|error| error.is::<HookError>());
        self.backup_status.error = message;
    }

    async fn restore_if_due(&mut self, volume: &PersistentVolume, request: RestoreRequest) {
        let current = self.restore_status.as_ref().filter(|status| status.id == request.id);
        match current {
            Some(status) if status.is_complete || self.next_restore_attempt > Instant::now() => return,
            Some(_) => (),
            None => self.restore_backoff.reset(),
        }
        let previous_error = current.and_then(|status| status.error.clone());
        self.restore_status = Some(RestoreStatus {
            id: request.id.clone(),
            error: previous_error.clone(),
            ..Default::default()
        });

        let job = self.new_job(volume);
        let work = async {
            let thread_job = job.clone();
            let id = request.id.clone();
            if on_own_thread(move || thread_job.files.has_handled(&id)).await? {
                return Ok(());
            }
            if let Some(name) = &request.set_aside {
                return restore::switch_back(&job, &request, name).await;
            }
            let repository = request.repository.parse().map_err(anyhow::Error::msg)?;
            let access = job.wait_for_access(&repository, request.location.as_deref()).await?;
            restore::restore(&job, &request, access).await
        };
        let is_wanted =
            |volume: &PersistentVolume| RestoreRequest::pending(volume.annotations()).as_ref() == Some(&request);
        let set_progress = |task: &mut Self, progress| {
            if let Some(status) = &mut task.restore_status {
                status.progress = progress;
            }
        };
        let outcome = self.supervise(&job, work, is_wanted, set_progress).await;

        let error = outcome.err().map(|error| format!("{error:#}"));
        match &error {
            None => {
                tracing::info!(volume = job.name, snapshot = request.snapshot, "restored a volume");
                self.backup_status.has_no_data = false;
            }
            Some(_) if job.cancel.is_cancelled() => {
                self.restore_status = None;
                return job.remove_work_directory().await;
            }
            Some(message) if error != previous_error => {
                tracing::warn!(error = message, volume = job.name, "a volume restore failed");
            }
            Some(_) => (),
        }
        if error.is_some() && request.existing_data != ExistingData::SetAside {
            // `keelson volume restore --lost` depends on it, and no backup updates it during a restore.
            self.backup_status.has_no_data = !self.has_data().await;
        }
        self.next_restore_attempt = Instant::now() + self.restore_backoff.next_delay();
        self.restore_status = Some(RestoreStatus {
            id: request.id.clone(),
            is_complete: error.is_none(),
            error,
            progress: None,
        });
        self.report().await;
        job.remove_work_directory().await;
    }

    /// Waits for `work`, reports its progress, and cancels it once the volume no longer wants it.
    async fn supervise<T>(
        &mut self,
        job: &Job,
        work: impl Future<Output = anyhow::Result<T>>,
        is_wanted: impl Fn(&PersistentVolume) -> bool,
        set_progress: impl Fn(&mut Self, Option<Progress>),
    ) -> anyhow::Result<T> {
        let watch = async {
            loop {
                tokio::time::sleep(POLL_INTERVAL).await;
                if !self.current().is_some_and(|volume| is_wanted(&volume)) {
                    job.cancel.cancel();
                }
                if self.next_report <= Instant::now() {
                    let progress = *job.progress.lock();
                    set_progress(self, progress);
                    self.report().await;
                }
            }
        };
        let outcome = tokio::select! {
            outcome = catch_panic(work) => outcome,
            outcome = watch => outcome,
        };
        set_progress(self, None);
        outcome
    }

    /// Writes the annotations that differ. After a failure, the next report writes them.
    async fn report(&mut self) {
        self.next_report = Instant::now() + REPORT_INTERVAL;
        let Some(volume) = self.current() else { return };
        let stored = volume.annotations();
        let mut annotations = serde_json::Map::new();
        // Compared as text, in which a long error is shortened.
        let backup_status = self.backup_status.to_text();
        if BackupStatus::from_annotations(stored).unwrap_or_default().to_text() != backup_status {
            annotations.insert(BackupStatus::KEY.into(), backup_status.into());
        }
        let request = RestoreRequest::from_annotations(stored);
        if let Some(status) = &self.restore_status
            && request.is_some_and(|request| request.id == status.id)
            && stored.get(RestoreStatus::KEY) != Some(&status.to_text())
        {
            annotations.insert(RestoreStatus::KEY.into(), status.to_text().into());
        }
        if annotations.is_empty() {
            return;
        }
        let patch = Patch::Merge(json!({"metadata": {"uid": self.uid, "annotations": annotations}}));
        let api = self.context.client.api::<PersistentVolume>();
        if let Err(error) = api.patch("", volume.name(), "status", &patch).await {
            tracing::debug!(%error, volume = volume.name(), "cannot report on a backup or restore");
        }
    }
}

/// Whether a move has assigned the volume to this node, and its data is not at its path yet.
pub(super) fn is_arriving(volume: &PersistentVolume) -> bool {
    MoveRequest::from_annotations(volume.annotations())
        .is_some_and(|request| request.phase == MovePhase::Switched && !request.is_installed(volume.annotations()))
}

fn claim_of(volume: &PersistentVolume) -> Option<(ObjectReference, RepositoryPath)> {
    let claim = volume.spec.as_ref()?.claim_ref.as_ref()?;
    let repository = RepositoryPath::new(claim.namespace.as_ref()?, claim.name.as_ref()?, claim.uid.as_ref()?)?;
    Some((claim.clone(), repository))
}
