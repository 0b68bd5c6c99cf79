//! Slow, blocking work for a request. It cannot be interrupted, so each namespace gets only a few threads.

use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, ToSocketAddrs as _};
use std::sync::LazyLock;
use std::time::Duration;

use tenant_isolation::KeyedSemaphore;

/// Includes the wait for a thread.
const TIMEOUT: Duration = Duration::from_secs(10);

static PASSWORD_CHECKS: LazyLock<KeyedSemaphore<String>> = LazyLock::new(|| KeyedSemaphore::new(2));
static PASSWORD_CLIENTS: LazyLock<KeyedSemaphore<(String, IpAddr)>> = LazyLock::new(|| KeyedSemaphore::new(1));
static LOOKUPS: LazyLock<KeyedSemaphore<String>> = LazyLock::new(|| KeyedSemaphore::new(16));

/// Work that still waits for a thread is dropped with its request.
async fn run<T: Send + 'static>(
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

/// Anyone can send wrong passwords, so a client gets only one of the namespace's threads, or one place in its queue.
pub(crate) async fn check_password(
    namespace: &str,
    client: IpAddr,
    verify: impl FnOnce() -> bool + Send + 'static,
) -> io::Result<bool> {
    let client = match client.to_canonical() {
        // One host can use a whole /64.
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
        address @ IpAddr::V4(_) => address,
    };
    let finished = async {
        let permit = PASSWORD_CLIENTS
            .get((namespace.to_owned(), client))
            .acquire_owned()
            .await;
        run(&PASSWORD_CHECKS, namespace, move || {
            let _permit = permit;
            verify()
        })
        .await
    };
    tokio::time::timeout(TIMEOUT, finished).await?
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

    #[tokio::test]
    async fn one_client_cannot_take_all_password_checks() {
        let mut releases = Vec::new();
        for client in ["2001:db8::1", "2001:db8::2", "2001:db8::1"] {
            let (release, blocked) = std::sync::mpsc::channel::<()>();
            releases.push(release);
            assert!(
                check_password("flooded", client.parse().unwrap(), move || blocked.recv().is_ok())
                    .now_or_never()
                    .is_none()
            );
        }
        assert!(check_password("flooded", [192, 0, 2, 1].into(), || true).await.unwrap());
    }
}
