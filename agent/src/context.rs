//! What the agent's controllers share.

use std::future::Future;
use std::time::Duration;

use anyhow::Result;
use api::ObjectKey;
use client::{Client, EventRecorder};
use controller::{Action, Queue, WorkqueueMetrics};
use daemon::Shutdown;
use daemon::backoff::Backoff;
use daemon::failure_log::FailureLog;
use keelson_host::cluster::api::ApiClient;
use keelson_host::node::bundle::NodeDescription;

#[derive(Clone)]
pub(crate) struct Context {
    pub node: NodeDescription,
    /// With the agent's own identity.
    pub client: Client,
    pub events: EventRecorder,
    pub queues: WorkqueueMetrics,
    pub registry: prometheus::Registry,
    pub shutdown: Shutdown,
}

impl Context {
    pub fn new(
        node: NodeDescription,
        client: Client,
        registry: prometheus::Registry,
        shutdown: Shutdown,
    ) -> Result<Self> {
        let queues = WorkqueueMetrics::new(&registry)?;
        Ok(Self {
            events: EventRecorder::new(&client, crate::NAME, &node.name),
            node,
            client,
            queues,
            registry,
            shutdown,
        })
    }

    /// The same identity for the code that the agent shares with the `keelson` command.
    pub fn rest(&self) -> Result<ApiClient> {
        crate::identity::rest_client()
    }

    pub fn queue(&self, name: &str) -> Queue<ObjectKey> {
        Queue::with_events(name, &self.queues, self.events.clone())
    }

    /// Reconciles one key at a time until shutdown, once `synced` has ended.
    pub fn run<R>(
        &self,
        name: &'static str,
        queue: Queue<ObjectKey>,
        synced: impl Future<Output = ()> + Send + 'static,
        reconcile: impl Fn(ObjectKey) -> R + Send + Sync + 'static,
    ) where
        R: Future<Output = Result<Action, controller::Error>> + Send + 'static,
    {
        let shutdown = self.shutdown.clone();
        daemon::tasks::spawn_critical(name, async move {
            if shutdown.run_until(synced).await.is_some() {
                controller::run(name, queue, 1, reconcile, shutdown.token()).await;
            }
        });
    }
}

/// Runs work that blocks, such as calls of `systemctl`, under the watchdog. A panic is passed on.
pub(crate) async fn blocking<T: Send + 'static>(name: &'static str, work: impl FnOnce() -> T + Send + 'static) -> T {
    let _watch = daemon::watchdog::watch(name);
    join(tokio::task::spawn_blocking(work)).await
}

/// Calls `poll`, which blocks, every `interval`, and less often while it fails.
pub(crate) async fn poll_forever(
    interval: Duration,
    max_backoff: Duration,
    failures: FailureLog,
    mut poll: impl FnMut() -> Result<()> + Send + 'static,
) {
    let mut backoff = Backoff::new(interval, max_backoff);
    loop {
        let outcome;
        (outcome, poll) = join(tokio::task::spawn_blocking(move || (poll(), poll))).await;
        let pause = match outcome {
            Ok(()) => {
                failures.succeeded();
                backoff.reset();
                interval
            }
            Err(error) => {
                failures.failed(&format_args!("{error:#}"));
                backoff.next_delay()
            }
        };
        tokio::time::sleep(pause).await;
    }
}

/// Waits for a task. A panic is passed on.
pub(crate) async fn join<T>(task: tokio::task::JoinHandle<T>) -> T {
    match task.await {
        Ok(outcome) => outcome,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down.
        Err(_) => std::future::pending().await,
    }
}
