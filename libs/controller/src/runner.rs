//! Takes keys off a queue and reconciles them with a fixed number of workers.

use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use client::write_log;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use crate::progress::is_refused;
use crate::{Queue, QueueKey};

/// The result of a successful reconcile.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Do not requeue until something changes.
    Done,
    /// Reconcile again after this time, even without a change.
    RequeueAfter(Duration),
}

/// Why a key could not be reconciled. It is retried with backoff.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The API server rejected a request or was unreachable.
    #[error("{operation}")]
    Client {
        /// The attempted operation, with the object's name.
        operation: String,
        #[source]
        source: client::Error,
    },
    /// The object is invalid for this controller.
    #[error("{0}")]
    Object(String),
}

impl Error {
    /// For `map_err`: adds the attempted operation as context.
    pub fn client(operation: impl Into<String>) -> impl FnOnce(client::Error) -> Error {
        let operation = operation.into();
        move |source| Error::Client { operation, source }
    }

    /// Another writer changed or deleted the object first. The retry sees its work, so this needs no warning.
    pub(crate) fn is_lost_race(&self) -> bool {
        matches!(self, Error::Client { source, .. } if source.is_conflict() || source.is_not_found())
    }
}

type ReconcileFuture<'a> = BoxFuture<'a, Result<Action, Error>>;

/// Reconciles keys until `shutdown`, then returns once the work in progress has finished.
///
/// If `reconcile` fails or panics, the error is logged and that key is retried with back-off; other keys are
/// unaffected.
///
/// A namespace can use all `workers`, so there is a spare one for the others. A single worker gets no spare, because
/// its controller may rely on reconciling one key at a time.
pub async fn run<'a, K, F, R>(name: &str, queue: Queue<K>, workers: usize, reconcile: F, shutdown: CancellationToken)
where
    K: QueueKey,
    F: Fn(K) -> R + Send + Sync,
    R: Future<Output = Result<Action, Error>> + Send + 'a,
{
    let reconcile = |key| -> ReconcileFuture<'a> { Box::pin(reconcile(key)) };
    work(name, queue, workers, &reconcile, shutdown).await;
}

/// Takes the reconciler as a trait object, so that it is compiled once per key type.
async fn work<'a, K>(
    name: &str,
    queue: Queue<K>,
    workers: usize,
    reconcile: &(dyn Fn(K) -> ReconcileFuture<'a> + Send + Sync),
    shutdown: CancellationToken,
) where
    K: QueueKey,
{
    let worker = async || {
        loop {
            let key = tokio::select! {
                biased;
                () = shutdown.cancelled() => return,
                key = queue.get() => key,
            };
            let span = tracing::info_span!("reconcile", controller = name, object = %key);
            async {
                let reconciling = AssertUnwindSafe(async { reconcile(key.clone()).await }).catch_unwind();
                let (outcome, writes) = write_log::record(reconciling).await;
                queue.charge(name, &key, &writes);
                let refused = writes.iter().filter(|write| is_refused(write)).count();
                handle_outcome(&queue, &key, outcome.ok(), refused);
            }
            .instrument(span)
            .await;
            queue.done(&key);
            // The workers share a task, and a reconcile that writes nothing never waits.
            tokio::task::yield_now().await;
        }
    };
    queue.set_workers_per_namespace(workers.max(1));
    let with_spare = if workers > 1 { workers + 1 } else { 1 };
    join_all((0..with_spare).map(|_| worker())).await;
}

/// Requeues or forgets a reconciled key. `None` means that the function panicked.
fn handle_outcome<K>(queue: &Queue<K>, key: &K, outcome: Option<Result<Action, Error>>, refused: usize)
where
    K: QueueKey,
{
    match outcome {
        Some(Ok(action)) => {
            queue.forget(key);
            if let Action::RequeueAfter(delay) = action {
                queue.add_after(key.clone(), delay);
            }
        }
        Some(Err(error)) if error.is_lost_race() && refused == 0 => {
            tracing::debug!(error = &error as &dyn std::error::Error, "retrying on fresh state");
            queue.retry_conflict(key.clone());
        }
        Some(Err(error)) => {
            if error.is_lost_race() || (refused > 0 && !(queue.failures(key) + 1).is_power_of_two()) {
                // A rejection may be permanent, so it is logged at growing intervals.
                tracing::debug!(error = &error as &dyn std::error::Error, "retrying later");
            } else {
                tracing::warn!(error = &error as &dyn std::error::Error, "retrying later");
            }
            queue.retry_refused(key.clone(), refused);
        }
        None => {
            tracing::error!("reconcile panicked; retrying later");
            queue.retry(key.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::*;
    use crate::WorkqueueMetrics;

    /// Runs two workers over keys until `expected` calls happened.
    async fn calls<F>(keys: &[&'static str], expected: usize, mut behaviour: F) -> Vec<&'static str>
    where
        F: FnMut(&'static str, usize) -> Result<Action, Error> + Send,
    {
        let queue = Queue::new("test", &WorkqueueMetrics::for_test());
        keys.iter().for_each(|key| queue.add(*key));
        let seen = Arc::new(Mutex::new(Vec::new()));
        let shutdown = CancellationToken::new();
        let behaviour = Mutex::new(&mut behaviour);
        run(
            "test",
            queue,
            2,
            |key| {
                let count = {
                    let mut seen = seen.lock();
                    seen.push(key);
                    seen.len()
                };
                if count == expected {
                    shutdown.cancel();
                }
                let outcome = behaviour.lock()(key, count);
                async move { outcome }
            },
            shutdown.clone(),
        )
        .await;
        Arc::into_inner(seen).unwrap().into_inner()
    }

    #[tokio::test(start_paused = true)]
    async fn lagging_cache_causes_few_conflicts() {
        let start = tokio::time::Instant::now();
        let mut attempts = Vec::new();
        calls(&["stale"], 5, |key, _| {
            attempts.push(start.elapsed().as_millis());
            let conflict = api::Error::conflict(&api::GroupResource::new("", "pods"), key, "stale");
            Err(Error::client("write")(conflict.into()))
        })
        .await;
        assert_eq!(attempts, [0, 5, 205, 1205, 2205]);
    }

    #[tokio::test(start_paused = true)]
    async fn failed_key_is_retried_without_blocking_others() {
        let order = calls(&["bad", "good"], 3, |key, count| match (key, count) {
            ("bad", 1) => Err(Error::Object("no".into())),
            _ => Ok(Action::Done),
        })
        .await;
        assert_eq!(order, ["bad", "good", "bad"]);
    }

    #[tokio::test(start_paused = true)]
    async fn panic_fails_only_its_key() {
        let order = calls(&["bad", "good"], 3, |key, count| match (key, count) {
            ("bad", 1) => panic!("a bug"),
            _ => Ok(Action::Done),
        })
        .await;
        assert_eq!(order, ["bad", "good", "bad"]);
    }

    #[tokio::test(start_paused = true)]
    async fn key_can_request_a_requeue() {
        let order = calls(&["a"], 3, |_, _| Ok(Action::RequeueAfter(Duration::from_secs(60)))).await;
        assert_eq!(order, ["a", "a", "a"]);
    }

    #[tokio::test(start_paused = true)]
    async fn hung_namespace_leaves_a_worker_for_the_others() {
        let queue = Queue::new("test", &WorkqueueMetrics::for_test());
        for key in ["hung/1", "hung/2", "hung/3", "hung/4"] {
            queue.add(key);
        }
        queue.add_after("shop/1", Duration::from_secs(1));
        queue.add_after("shop/2", Duration::from_secs(2));
        let started = Mutex::new(Vec::new());
        let reconcile = |key: &'static str| {
            started.lock().push(key);
            async move {
                if key.namespace() == "hung" {
                    std::future::pending::<()>().await;
                }
                Ok(Action::Done)
            }
        };
        let running = run("test", queue, 2, reconcile, CancellationToken::new());
        tokio::time::timeout(Duration::from_secs(60), running)
            .await
            .unwrap_err();
        assert_eq!(*started.lock(), ["hung/1", "hung/2", "shop/1", "shop/2"]);
    }
}
