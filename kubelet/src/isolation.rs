//! Keeps work that hangs or panics for one pod, volume or namespace from affecting the others.

use futures_util::FutureExt as _;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::hash::Hash;
use std::io;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Unfinished {
    #[error("not finished after {} s", .0.as_secs())]
    TimedOut(Duration),
    #[error("internal error: see the panic in the kubelet's log, and report it as a bug")]
    Panicked,
}

/// A semaphore for each key that is in use. With the default of one permit, it is a lock per key.
#[derive(Debug)]
pub(crate) struct KeyedSemaphore<K> {
    permits: usize,
    semaphores: Mutex<HashMap<K, Arc<Semaphore>>>,
}

impl<K: Eq + Hash> Default for KeyedSemaphore<K> {
    fn default() -> Self {
        Self::new(1)
    }
}

impl<K: Eq + Hash> KeyedSemaphore<K> {
    pub(crate) fn new(permits: usize) -> Self {
        Self {
            permits,
            semaphores: Mutex::default(),
        }
    }

    pub(crate) async fn acquire(&self, key: K) -> OwnedSemaphorePermit {
        let semaphore = {
            let mut semaphores = self.semaphores.lock();
            semaphores.retain(|_, semaphore| Arc::strong_count(semaphore) > 1);
            semaphores
                .entry(key)
                .or_insert_with(|| Arc::new(Semaphore::new(self.permits)))
                .clone()
        };
        semaphore.acquire_owned().await.expect("the semaphore is never closed")
    }

    /// Waits for at most `timeout` for work that cannot be cancelled, such as a system call. Late work keeps its
    /// permit until it ends, so that retries do not pile up behind it.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        key: K,
        timeout: Duration,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, Unfinished> {
        let finished = async {
            let permit = self.acquire(key).await;
            let task = daemon::spawn(async move {
                let _permit = permit;
                work.await
            });
            task.await.map_err(|_| Unfinished::Panicked)
        };
        tokio::time::timeout(timeout, finished)
            .await
            .unwrap_or(Err(Unfinished::TimedOut(timeout)))
    }
}

/// Runs a call that may block forever, such as one into a volume. In tokio's blocking pool, enough of those would take
/// the threads that everything else needs.
pub(crate) async fn on_own_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    let (sender, receiver) = oneshot::channel();
    let work: Box<dyn FnOnce() + Send> = Box::new(move || drop(sender.send(work())));
    std::thread::Builder::new().name("volume-io".into()).spawn(work)?;
    receiver.await.map_err(|_| io::Error::other(Unfinished::Panicked))
}

/// For one round of a loop over all pods. Otherwise the pod that causes a panic would end the kubelet at every start.
pub(crate) async fn catch_panic<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    AssertUnwindSafe(work)
        .catch_unwind()
        .await
        .map_err(|_| Unfinished::Panicked)?
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn hung_work_blocks_only_its_key_until_it_ends() {
        let tasks = KeyedSemaphore::default();
        let (release, hung) = oneshot::channel::<()>();
        assert_eq!(tasks.run("a", TIMEOUT, hung).await, Err(Unfinished::TimedOut(TIMEOUT)));
        assert_eq!(
            tasks.run("a", TIMEOUT, async { 1 }).await,
            Err(Unfinished::TimedOut(TIMEOUT))
        );
        assert_eq!(tasks.run("b", TIMEOUT, async { 2 }).await, Ok(2));
        drop(release);
        assert_eq!(tasks.run("a", TIMEOUT, async { 3 }).await, Ok(3));
        assert_eq!(tasks.semaphores.lock().len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn panic_becomes_an_error() {
        let tasks = KeyedSemaphore::default();
        assert_eq!(
            tasks.run::<()>("a", TIMEOUT, async { panic!("a bug") }).await,
            Err(Unfinished::Panicked)
        );
        assert_eq!(tasks.run("a", TIMEOUT, async { 1 }).await, Ok(1));
        assert!(on_own_thread::<()>(|| panic!("a bug")).await.is_err());
        assert!(catch_panic::<()>(async { panic!("a bug") }).await.is_err());
    }
}
