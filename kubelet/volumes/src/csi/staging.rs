//! Stages and unstages volumes.
//!
//! The parent of a staging path exists for as long as the volume may be staged. It has a copy of the volume's record,
//! without which upstream's kubelet would not unstage it. If unstaging fails, the last pod can go, and that record keeps
//! the volume attached until a retry succeeds.

use super::records::{self, CsiVolumeRecord};
use super::{CsiVolumes, RegisteredCsiDriver, VolumeError, blocking, driver_error, local, text};
use daemon::backoff::Backoff;
use daemon::failure_log::FailureLog;
use kubelet_proto::csi::node_service_capability::rpc::Type as NodeCapability;
use kubelet_proto::csi::{
    NodeStageVolumeRequest, NodeStageVolumeResponse, NodeUnstageVolumeRequest, NodeUnstageVolumeResponse, method,
};
use std::error::Error as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tonic::{Code, Status};

const FIRST_RETRY: Duration = Duration::from_millis(500);
const LAST_RETRY: Duration = Duration::from_secs(120);

impl CsiVolumes {
    /// The caller holds the volume's lock.
    pub(super) async fn stage(
        &self,
        driver: &RegisteredCsiDriver,
        request: NodeStageVolumeRequest,
        record: CsiVolumeRecord,
    ) -> Result<(), VolumeError> {
        let staging = PathBuf::from(&request.staging_target_path);
        let is_first_attempt = !may_be_staged(&staging).await?;
        let staging_dir = staging.clone();
        blocking(move || {
            local::create_dir(&staging_dir, 0o750)?;
            records::write(&parent(&staging_dir), &record)
        })
        .await?;
        if let Err(status) = driver
            .socket
            .call::<_, NodeStageVolumeResponse>(method::NODE_STAGE_VOLUME, request)
            .await
        {
            if is_first_attempt && is_final(&status) {
                remove_directories(staging).await?;
            }
            return Err(driver_error(status));
        }
        self.staged.lock().insert(staging);
        Ok(())
    }

    /// Returns whether the volume is unstaged now. The caller holds the volume's lock.
    pub(super) async fn unstage_or_defer(&self, record: &CsiVolumeRecord) -> Result<bool, VolumeError> {
        let Err(error) = self.unstage(record).await else {
            return Ok(true);
        };
        tracing::debug!(%error, volume = record.name, "cannot unstage a volume yet");
        let directory = parent(&self.staging_path(&record.driver_name, &record.volume_handle));
        let record = record.clone();
        blocking(move || records::write(&directory, &record)).await?;
        Ok(false)
    }

    async fn unstage(&self, record: &CsiVolumeRecord) -> Result<(), VolumeError> {
        let driver = self.driver(&record.driver_name)?;
        let staging = self.staging_path(&record.driver_name, &record.volume_handle);
        // A call that fails may still have unmounted the volume, so the next pod stages it again.
        self.staged.lock().remove(&staging);
        if driver.has_capability(NodeCapability::StageUnstageVolume) && may_be_staged(&staging).await? {
            let request = NodeUnstageVolumeRequest {
                volume_id: record.volume_handle.clone(),
                staging_target_path: text(&staging),
            };
            let _: NodeUnstageVolumeResponse = driver
                .socket
                .call(method::NODE_UNSTAGE_VOLUME, request)
                .await
                .map_err(driver_error)?;
        }
        remove_directories(staging).await
    }

    /// Unstages the volumes that could not be unstaged with their last pod, also before a restart. Never returns.
    pub async fn retry_unstaging(&self) {
        let failures = FailureLog::new("unstage a CSI volume", "see the log of the driver's node plugin");
        let mut backoff = Backoff::new(FIRST_RETRY, LAST_RETRY);
        loop {
            tokio::time::sleep(backoff.next_delay()).await;
            match self.retry_all().await {
                Ok(()) => {
                    failures.succeeded();
                    backoff.reset();
                    self.unstage_deferred.notified().await;
                }
                Err(error) => failures.failed(&format_args!("{error:#}")),
            }
        }
    }

    async fn retry_all(&self) -> anyhow::Result<()> {
        let root = self.root.clone();
        let deferred = blocking(move || Ok(records::awaiting_unstage(&root))).await?;
        let attempts = deferred.into_iter().map(|(directory, record)| async move {
            let outcome = self.retry(directory, &record).await;
            outcome.map_err(|error| anyhow::anyhow!("{}: {error}", record.name))
        });
        futures_util::future::join_all(attempts).await.into_iter().collect()
    }

    async fn retry(&self, directory: PathBuf, record: &CsiVolumeRecord) -> Result<(), VolumeError> {
        let _lock = self
            .volume_locks
            .acquire(self.staging_path(&record.driver_name, &record.volume_handle))
            .await;
        if self.is_used_by_other_pod(&directory, record).await? {
            return Ok(());
        }
        self.unstage(record).await?;
        self.release_attachment(&record.driver_name, &record.volume_handle)
            .await
    }
}

fn parent(staging: &Path) -> PathBuf {
    staging.parent().unwrap_or(staging).to_owned()
}

async fn may_be_staged(staging: &Path) -> Result<bool, VolumeError> {
    let directory = parent(staging);
    blocking(move || Ok(directory.try_exists().unwrap_or(true))).await
}

/// Not recursive, so whatever the driver left there is kept.
async fn remove_directories(staging: PathBuf) -> Result<(), VolumeError> {
    blocking(move || {
        records::remove(&parent(&staging))?;
        for directory in staging.ancestors().take(2) {
            if let Err(error) = std::fs::remove_dir(directory) {
                tracing::debug!(%error, ?directory, "cannot remove a staging directory");
            }
        }
        Ok(())
    })
    .await
}

/// Whether the driver itself reported that the call failed and is no longer running. Transport errors have a source.
fn is_final(status: &Status) -> bool {
    use Code::{Aborted, Cancelled, DeadlineExceeded, ResourceExhausted, Unavailable};
    status.source().is_none()
        && !matches!(
            status.code(),
            Aborted | Cancelled | DeadlineExceeded | ResourceExhausted | Unavailable
        )
}
