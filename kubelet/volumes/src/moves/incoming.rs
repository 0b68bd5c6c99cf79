//! The target of a move: asks for passes until the copy is verified, and reports in its task.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use keelson_api::volume_backup::VolumeMode;
use local_volumes::Progress;
use local_volumes::moves::{MoveState, MoveStatus};
use local_volumes::task::Task;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::connection::{self, BlockingStream};
use super::jobs::VolumeMover;
use super::outgoing::PATH_PREFIX;
use super::receiver::{PassOutcome, VolumeReceiver};
use super::site::MoveSite;
use super::tasks::{NodeTasks, TaskKey};
use crate::provisioned::ProvisionedVolume;
use kubelet_base::isolation::on_own_thread;

const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// The pods are stopped after a pass that was this small, or after this many passes.
const CAUGHT_UP_BYTES: u64 = 64 << 20;
const MAX_PASSES_BEFORE_STOP: usize = 4;
const MAX_FINAL_PASSES: usize = 10;

/// The task's current order. Its nonce and the volume's size can change during a move.
struct ReceiveOrder {
    url_path: String,
    source: String,
    address: String,
    nonce: String,
    volume: ProvisionedVolume,
}

impl ReceiveOrder {
    fn from_task(task: Task) -> Option<Self> {
        let spec = task.spec;
        let receive = spec.receive?;
        Some(Self {
            url_path: format!("{PATH_PREFIX}{}/{}", spec.volume_name, spec.request_id),
            source: receive.source_node_name,
            address: receive.source_address,
            nonce: receive.nonce,
            volume: ProvisionedVolume {
                path: spec.path.into(),
                is_device: receive.volume_mode == VolumeMode::Block,
                size: receive.capacity_bytes,
            },
        })
    }
}

/// The passes of one connection.
#[derive(Default)]
struct PassHistory {
    passes: usize,
    final_passes: usize,
    is_caught_up: bool,
}

impl PassHistory {
    fn record(&mut self, outcome: PassOutcome) -> anyhow::Result<MoveState> {
        self.passes += 1;
        self.final_passes += usize::from(outcome.is_final);
        self.is_caught_up |= outcome.received_bytes <= CAUGHT_UP_BYTES || self.passes >= MAX_PASSES_BEFORE_STOP;
        if outcome.is_verified {
            self.final_passes = 0;
            return Ok(MoveState::Verified);
        }
        if self.final_passes >= MAX_FINAL_PASSES {
            bail!("the volume changes although no pod has it mounted: stop what writes to it on the source");
        }
        Ok(if self.is_caught_up {
            MoveState::CaughtUp
        } else {
            MoveState::Copying
        })
    }
}

pub(super) struct IncomingMove<'a> {
    pub mover: &'a VolumeMover,
    pub tasks: &'a NodeTasks,
    pub key: &'a TaskKey,
    pub id: &'a str,
    pub site: &'a MoveSite,
    pub cancel: &'a CancellationToken,
}

impl IncomingMove<'_> {
    /// Runs until it fails or the order is withdrawn. No thread works on the copy when it returns.
    pub(super) async fn run(&self) -> anyhow::Result<()> {
        let progress = Arc::new(Mutex::new(Progress::default()));
        let mut history = PassHistory::default();
        let mut connected = None;
        let mut status = MoveStatus {
            id: self.id.to_owned(),
            ..MoveStatus::default()
        };
        while let Some(order) = self.order() {
            let site = self.site.clone();
            let nonce = order.nonce.clone();
            if on_own_thread(move || site.is_verified(&nonce)).await?? {
                status.state = MoveState::Verified;
                status.nonce = Some(order.nonce);
                self.report(&status).await;
                self.cancel
                    .run_until_cancelled(tokio::time::sleep(REPORT_INTERVAL))
                    .await;
                continue;
            }
            let mut receiver = match connected.take() {
                Some(receiver) => receiver,
                None => self.connect(&order, &progress).await?,
            };
            let site = self.site.clone();
            let is_caught_up = history.is_caught_up;
            let pass = on_own_thread(move || {
                let outcome = receiver.pass(&order.volume, is_caught_up)?;
                if outcome.is_verified {
                    site.record_verified(&order.nonce)?;
                }
                Ok::<_, std::io::Error>((receiver, outcome))
            });
            let (receiver, outcome) = self.with_reports(&status, &progress, pass).await??;
            connected = Some(receiver);
            status.state = history.record(outcome)?;
            status.nonce = None;
        }
        Ok(())
    }

    fn order(&self) -> Option<ReceiveOrder> {
        ReceiveOrder::from_task(self.tasks.get(self.key)?).filter(|_| !self.cancel.is_cancelled())
    }

    async fn connect(
        &self,
        order: &ReceiveOrder,
        progress: &Arc<Mutex<Progress>>,
    ) -> anyhow::Result<VolumeReceiver<BlockingStream>> {
        let connecting = connection::connect(&self.mover.tls, &order.source, &order.address, &order.url_path);
        let upgraded = self
            .cancel
            .run_until_cancelled(connecting)
            .await
            .context("cancelled")??;
        Ok(VolumeReceiver::new(
            BlockingStream::new(upgraded, self.cancel.clone()),
            self.site.clone(),
            self.mover.thresholds.clone(),
            progress.clone(),
        ))
    }

    /// Reports the progress until `work` is done.
    async fn with_reports<T>(
        &self,
        status: &MoveStatus,
        progress: &Mutex<Progress>,
        work: impl Future<Output = T>,
    ) -> T {
        let mut work = std::pin::pin!(work);
        // Until a pass has lasted a while, the previous attempt's error still applies.
        let mut is_due = status.state != MoveState::Copying;
        loop {
            if is_due {
                let current = MoveStatus {
                    progress: Some(*progress.lock()),
                    ..status.clone()
                };
                self.report(&current).await;
            }
            if let Ok(outcome) = tokio::time::timeout(REPORT_INTERVAL, &mut work).await {
                return outcome;
            }
            is_due = true;
        }
    }

    /// A failed report does not end the transfer, which needs no API server. The next one repeats it.
    async fn report(&self, status: &MoveStatus) {
        let Some(mut task) = self.tasks.get(self.key).filter(|task| task.report != *status) else {
            return;
        };
        task.report = status.clone();
        if let Some(Err(error)) = self.cancel.run_until_cancelled(self.tasks.report(&task)).await {
            tracing::debug!(%error, task = task.name, "cannot report the progress of a move");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_are_stopped_when_passes_are_small_or_do_not_converge() {
        let large = CAUGHT_UP_BYTES + 1;
        for (sizes, expected) in [
            (&[1][..], MoveState::CaughtUp),
            (&[large], MoveState::Copying),
            (&[large, 1], MoveState::CaughtUp),
            (&[1, large], MoveState::CaughtUp),
            (&[large; 3], MoveState::Copying),
            (&[large; 4], MoveState::CaughtUp),
        ] {
            let mut history = PassHistory::default();
            let states = sizes.iter().map(|size| {
                let outcome = PassOutcome {
                    is_verified: false,
                    is_final: false,
                    received_bytes: *size,
                };
                history.record(outcome).unwrap()
            });
            assert_eq!(Vec::from_iter(states).pop(), Some(expected), "{sizes:?}");
        }
    }

    #[test]
    fn volume_that_changes_without_pods_is_reported() {
        let mut history = PassHistory::default();
        let changed = PassOutcome {
            is_verified: false,
            is_final: true,
            received_bytes: 1,
        };
        let first_error = (1..100).find(|_| history.record(changed).is_err());
        assert_eq!(first_error, Some(MAX_FINAL_PASSES));
    }
}
