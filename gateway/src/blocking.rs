//! Slow, blocking work for a request. It cannot be interrupted, so each namespace gets only a few threads.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::sync::LazyLock;
use std::time::Duration;

use isolation::KeyedSemaphore;

/// Includes the wait for a thread.
const TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) static PASSWORD_CHECKS: LazyLock<KeyedSemaphore<String>> = LazyLock::new(|| KeyedSemaphore::new(2));
static LOOKUPS: LazyLock<KeyedSemaphore<String>> = LazyLock::new(|| KeyedSemaphore::new(16));

/// Work that still waits for a thread is dropped with its request.
pub(crate) async fn run<T: Send + 'static>(
    threads: &KeyedSemaphore<String>,
    namespace: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let finished = async {
        let permit = threads.get(namespace.to_owned()).acquire_owned().await;
        tokio::task::spawn_blocking(move || {
            // Held by the thread, which outlives a client that hangs up.
            let _permit = permit;
            work()
        })
        .await
    };
    Ok(tokio::time::timeout(TIMEOUT, finished).await??)
}

pub(crate) async fn lookup_host(namespace: &str, name: &str, port: u16) -> io::Result<std::vec::IntoIter<SocketAddr>> {
    let address = (name.to_owned(), port);
    run(&LOOKUPS, namespace, move || address.to_socket_addrs()).await?
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn abandoned_work_holds_up_only_its_namespace() {
        let threads = KeyedSemaphore::new(1);
        let (release, blocked) = std::sync::mpsc::channel::<()>();
        assert!(run(&threads, "a", move || blocked.recv()).now_or_never().is_none());
        assert_eq!(threads.get("a".to_owned()).available_permits(), 0);
        assert_eq!(run(&threads, "b", || 1).await.unwrap(), 1);
        drop(release);
        assert_eq!(run(&threads, "a", || 2).await.unwrap(), 2);
    }
}
