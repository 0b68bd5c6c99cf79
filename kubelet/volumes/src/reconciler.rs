//! Applies the sizes of the built-in provisioner's volumes, starts their copies, backups and restores, and removes released ones.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use api::Object;
use api::core::v1::PersistentVolume;
use client::{Cache, Client, DeleteParams, Informer, ListParams};
use daemon::Shutdown;
use daemon::backoff::Backoff;
use daemon::failure_log::FailureLog;
use keelson_api::names::VOLUME_NODE_LABEL;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::NodeVolumes;
use super::backup::BackupTasks;
use super::copy::jobs::CopyJobs;
use super::moves::VolumeMover;
use super::provisioned::{ProvisionedVolume, leftover_data, should_reclaim};
use kubelet_base::isolation::{Unfinished, on_own_thread};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// Volumes are handled one at a time, but an operation that takes longer continues in the background.
const FOREGROUND_TIME: Duration = Duration::from_secs(1);
/// An operation that takes longer is reported.
const SLOW_OPERATION: Duration = Duration::from_secs(600);

/// Runs until shutdown.
pub async fn run(
    client: Client,
    node: String,
    mounted: Arc<NodeVolumes>,
    mut copies: CopyJobs,
    mover: VolumeMover,
    shutdown: Shutdown,
) {
    let of_node = ListParams::default().labels(&format!("{VOLUME_NODE_LABEL}={node}"));
    let (sender, mut deletions) = tokio::sync::mpsc::unbounded_channel();
    let volumes = Informer::<PersistentVolume>::new(&client, &of_node)
        .on_event(move |event| {
            // The receiver is gone at shutdown.
            leftover_data(event).into_iter().for_each(|own| drop(sender.send(own)));
        })
        .on_event(mover.waker())
        .start(&shutdown);
    let mut backups = BackupTasks::new(
        client.clone(),
        &node,
        mounted.clone(),
        copies.copier(),
        shutdown.token(),
    );
    super::nfs_directory::removal::start(&client, &node, &mounted, &volumes, &shutdown);
    super::set_aside::start(&client, &node, &mounted, &volumes, &shutdown);
    mover.start(&node, volumes.clone(), &shutdown);
    let remover = Arc::new(Remover {
        client,
        of_node,
        volumes: volumes.clone(),
        mounted,
    });
    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    let mut deleted: Vec<ProvisionedVolume> = Vec::new();
    let mut operations = Operations::default();
    while shutdown.run_until(ticks.tick()).await.is_some() {
        deleted.extend(std::iter::from_fn(|| deletions.try_recv().ok()));
        let listed = volumes.list();
        copies.sync(&listed, &volumes, |name| operations.is_running(name));
        backups.sync(&listed, &volumes);
        deleted.retain(|own| !listed.iter().any(|volume| own.path.ends_with(volume.name())));
        let mut goals: Vec<_> = deleted.iter().map(|own| (own.clone(), Goal::Removed)).collect();
        for volume in &listed {
            let Some(own) = ProvisionedVolume::from_volume(volume) else {
                continue;
            };
            let goal = if should_reclaim(volume) {
                Goal::Removed
            } else {
                Goal::Size(own.size)
            };
            goals.push((own, goal));
        }
        for (own, goal) in goals {
            let path = own.path.clone();
            let operation = operations.of_volume(&path);
            if goal != Goal::Removed {
                operation.advance(&path, goal, apply_size(own)).await;
            } else if !copies.uses(&path)
                && !backups.uses(&path)
                && operation.advance(&path, goal, remover.clone().remove(own)).await
            {
                deleted.retain(|own| own.path != path);
            }
        }
        operations.forget_unused();
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Goal {
    Size(u64),
    Removed,
}

/// Whether the goal is reached. If not, the operation is repeated in the next round.
type Outcome = anyhow::Result<bool>;

#[derive(Default)]
struct Operations(HashMap<PathBuf, Operation>);

impl Operations {
    fn of_volume(&mut self, path: &Path) -> &mut Operation {
        let operation = self.0.entry(path.to_owned()).or_insert_with(|| Operation {
            is_used: true,
            running: None,
            reached: None,
            due: Instant::now(),
            backoff: Backoff::new(POLL_INTERVAL, MAX_BACKOFF),
            failures: FailureLog::new("resize or remove a local volume", "check the volume's file system"),
        });
        operation.is_used = true;
        operation
    }

    fn is_running(&self, volume: &str) -> bool {
        self.0
            .iter()
            .any(|(path, operation)| operation.is_running() && path.ends_with(volume))
    }

    /// Forgets the idle volumes that were not asked for since the last call.
    fn forget_unused(&mut self) {
        self.0
            .retain(|_, operation| std::mem::take(&mut operation.is_used) || operation.is_running());
    }
}

/// The work on one volume. At most one task runs for it, however long that hangs.
struct Operation {
    is_used: bool,
    running: Option<(Goal, JoinHandle<Outcome>)>,
    reached: Option<Goal>,
    /// When the running task started, or the next one may.
    due: Instant,
    backoff: Backoff,
    failures: FailureLog,
}

impl Operation {
    fn is_running(&self) -> bool {
        self.running.as_ref().is_some_and(|(_, task)| !task.is_finished())
    }

    /// Starts `work` if it is needed and due. Returns whether the goal is reached.
    async fn advance(&mut self, path: &Path, goal: Goal, work: impl Future<Output = Outcome> + Send + 'static) -> bool {
        if self.is_running() {
            if self.due.elapsed() > SLOW_OPERATION {
                self.failures
                    .failed(&format!("{}: {}", path.display(), Unfinished::TimedOut(SLOW_OPERATION)));
            }
            return false;
        }
        if self.running.is_none() && self.reached != Some(goal) && self.due <= Instant::now() {
            self.due = Instant::now();
            self.running = Some((goal, daemon::spawn(work)));
        }
        if let Some((attempted, task)) = &mut self.running
            && let Ok(outcome) = tokio::time::timeout(FOREGROUND_TIME, task).await
        {
            match outcome.unwrap_or_else(|_| Err(Unfinished::Panicked.into())) {
                Ok(is_reached) => {
                    self.reached = is_reached.then_some(*attempted);
                    self.failures.succeeded();
                    self.backoff.reset();
                }
                Err(error) => {
                    self.failures.failed(&format!("{}: {error:#}", path.display()));
                    self.due = Instant::now() + self.backoff.next_delay();
                }
            }
            self.running = None;
        }
        self.reached == Some(goal)
    }
}

async fn apply_size(own: ProvisionedVolume) -> Outcome {
    on_own_thread(move || {
        // A volume that was never mounted does not exist yet.
        if !own.path.exists() {
            return Ok(false);
        }
        own.apply_size().context("apply its size")?;
        Ok(true)
    })
    .await?
}

struct Remover {
    client: Client,
    of_node: ListParams,
    volumes: Cache<PersistentVolume>,
    mounted: Arc<NodeVolumes>,
}

impl Remover {
    /// Removes the data, and then the PersistentVolume if it still exists.
    async fn remove(self: Arc<Self>, own: ProvisionedVolume) -> Outcome {
        let name = own.path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let remover = self.clone();
        let key = api::ObjectKey::new("", name.as_str());
        let only = self.of_node.clone().fields(&format!("metadata.name={name}"));
        let removed = on_own_thread(move || {
            // A pod may have started using the PVC while it was being deleted. That check can hang, and the reclaim
            // policy can change meanwhile.
            if remover.mounted.is_used(&own.path)
                || remover.volumes.get(&key).is_some_and(|volume| !should_reclaim(&volume))
            {
                return Ok(false);
            }
            own.remove().map(|()| true)
        });
        if !removed.await?.context("remove its data")? {
            return Ok(false);
        }
        let api = self.client.api::<PersistentVolume>();
        api.delete_collection(&only, &DeleteParams::default())
            .await
            .context("delete the PersistentVolume")?;
        tracing::info!(volume = name, "removed a released volume and its data");
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn remove(
        operations: &mut Operations,
        name: &str,
        work: impl Future<Output = Outcome> + Send + 'static,
    ) -> bool {
        let path = Path::new("/volumes").join(name);
        let advanced = operations.of_volume(&path).advance(&path, Goal::Removed, work);
        tokio::time::timeout(POLL_INTERVAL, advanced)
            .await
            .expect("the loop continues")
    }

    #[tokio::test(start_paused = true)]
    async fn hung_volume_gets_one_task_and_delays_no_other() {
        let mut operations = Operations::default();
        let (release, hung) = tokio::sync::oneshot::channel();
        assert!(!remove(&mut operations, "hung", async { Ok(hung.await?) }).await);
        assert!(remove(&mut operations, "healthy", async { Ok(true) }).await);
        operations.forget_unused();
        operations.forget_unused();
        assert_eq!(operations.0.len(), 1);
        assert!(operations.is_running("hung"));
        assert!(!remove(&mut operations, "hung", async { Ok(true) }).await);
        release.send(true).unwrap();
        tokio::time::sleep(POLL_INTERVAL).await;
        assert!(remove(&mut operations, "hung", async { Ok(false) }).await);
    }

    #[tokio::test(start_paused = true)]
    async fn panic_is_retried_after_a_back_off() {
        let mut operations = Operations::default();
        assert!(!remove(&mut operations, "a", async { panic!("a bug") }).await);
        assert!(!remove(&mut operations, "a", async { Ok(true) }).await);
        tokio::time::sleep(MAX_BACKOFF).await;
        assert!(remove(&mut operations, "a", async { Ok(true) }).await);
    }
}
