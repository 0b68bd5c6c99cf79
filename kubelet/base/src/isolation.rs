//! Keeps work that hangs or panics for one pod, volume or namespace from affecting the others.
//!
//! No loop over all pods may wait for one of them. A call into a volume cannot be cancelled, so it runs on its own
//! thread, and the loop continues after a timeout without starting a second call.

use futures_util::FutureExt as _;
use std::hash::Hash;
use std::io;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

/// A thread that hangs outlives its pod, so the number of pods does not limit them.
const MAX_THREADS_PER_NAMESPACE: usize = 256;
const PATH_TIMEOUT: Duration = Duration::from_secs(120);

tokio::task_local! {
    /// The namespace of the pod that the current task works for.
    static NAMESPACE: String;
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unfinished {
    #[error("not finished after {} s", .0.as_secs())]
    TimedOut(Duration),
    #[error("internal error: see the panic in the kubelet's log, and report it as a bug")]
    Panicked,
}

/// A semaphore for each key that is in use. With the default of one permit, it is a lock per key.
#[derive(Debug)]
pub struct KeyedSemaphore<K>(::tenant_isolation::KeyedSemaphore<K>);

impl<K: Eq + Hash> Default for KeyedSemaphore<K> {
    fn default() -> Self {
        Self::new(1)
    }
}

impl<K: Eq + Hash> KeyedSemaphore<K> {
    pub fn new(permits: usize) -> Self {
        Self(::tenant_isolation::KeyedSemaphore::new(permits))
    }

    pub async fn acquire(&self, key: K) -> OwnedSemaphorePermit {
        let semaphore = self.0.get(key);
        semaphore.acquire_owned().await.expect("the semaphore is never closed")
    }

    /// Waits for at most `timeout` for work that cannot be cancelled, such as a system call. Late work keeps its
    /// permit until it ends, so that retries do not pile up behind it.
    pub async fn run<T: Send + 'static>(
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
pub async fn on_own_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    static THREADS: LazyLock<KeyedSemaphore<String>> = LazyLock::new(|| KeyedSemaphore::new(MAX_THREADS_PER_NAMESPACE));
    let permit = match NAMESPACE.try_with(String::clone) {
        Ok(namespace) => Some(THREADS.acquire(namespace).await),
        Err(_) => None,
    };
    let (sender, receiver) = oneshot::channel();
    let work: Box<dyn FnOnce() + Send> = Box::new(move || {
        let _permit = permit;
        drop(sender.send(work()));
    });
    std::thread::Builder::new().name("volume-io".into()).spawn(work)?;
    receiver.await.map_err(|_| io::Error::other(Unfinished::Panicked))
}

/// Counts the calls of [`on_own_thread`] in `work` toward a namespace's limit.
pub fn in_namespace<F: Future>(namespace: String, work: F) -> impl Future<Output = F::Output> {
    NAMESPACE.scope(namespace, work)
}

/// Runs a brief call on a path that may not respond. A namespace has one such call per path at a time, so that retries
/// and replacement pods leave no further threads behind.
pub async fn on_path<T: Send + 'static>(
    path: PathBuf,
    work: impl FnOnce(&Path) -> T + Send + 'static,
) -> io::Result<T> {
    static PATHS: LazyLock<KeyedSemaphore<(Option<String>, PathBuf)>> = LazyLock::new(KeyedSemaphore::default);
    let call = async {
        let permit = PATHS
            .acquire((NAMESPACE.try_with(String::clone).ok(), path.clone()))
            .await;
        on_own_thread(move || {
            let _permit = permit;
            work(&path)
        })
        .await
    };
    let outcome = tokio::time::timeout(PATH_TIMEOUT, call).await;
    outcome.map_err(|_| io::Error::other(Unfinished::TimedOut(PATH_TIMEOUT)))?
}

/// For one round of a loop over all pods. Otherwise the pod that causes a panic would end the kubelet at every start.
pub async fn catch_panic<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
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

    /// Abandons 300 calls that hang, and returns how many threads they hold.
    async fn hung_threads(namespace: &str, paths: usize) -> usize {
        let gate = std::sync::Arc::new(std::sync::OnceLock::<()>::new());
        for index in 0..300 {
            let gate = gate.clone();
            let call = on_path(format!("/hung/{}", index % paths).into(), move |_| *gate.wait());
            assert!(in_namespace(namespace.into(), call).await.is_err());
        }
        let threads = std::sync::Arc::strong_count(&gate) - 1;
        tokio::time::resume();
        in_namespace("healthy".into(), on_path("/hung/0".into(), |_| ()))
            .await
            .unwrap();
        gate.set(()).unwrap();
        in_namespace(namespace.into(), on_path("/hung/0".into(), |_| ()))
            .await
            .unwrap();
        threads
    }

    #[tokio::test(start_paused = true)]
    async fn hung_path_holds_one_thread() {
        assert_eq!(hung_threads("one-path", 1).await, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn threads_are_limited_per_namespace() {
        assert_eq!(hung_threads("many-paths", 300).await, 256);
    }
}
