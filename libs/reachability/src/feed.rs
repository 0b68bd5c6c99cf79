//! The feed from kube-proxy to the other daemons of its node: a line of JSON on connecting and after each change.
//!
//! The socket is abstract, so it belongs to the node's network namespace and is out of reach of pods. It has no file
//! permissions, so a subscriber checks that the publisher is root.

use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::SocketAddr;
use std::time::Duration;

use tenant_isolation::KeyedSemaphore;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;

use crate::UnreachableNodes;

const SOCKET_NAME: &str = "keelson/unreachable-nodes";
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Failed connections after which kube-proxy counts as stopped.
const RESTART_ATTEMPTS: u32 = 5;
/// Any local user can connect, but cannot take the gateway's place.
const MAX_SUBSCRIBERS_PER_USER: usize = 8;

/// Opens the feed's socket in this thread's network namespace. Must be called within a runtime.
///
/// # Errors
///
/// If another process has the socket.
pub fn listen() -> io::Result<UnixListener> {
    let listener = std::os::unix::net::UnixListener::bind_addr(&SocketAddr::from_abstract_name(SOCKET_NAME)?)?;
    listener.set_nonblocking(true)?;
    UnixListener::from_std(listener)
}

/// Sends `nodes` to every subscriber. Never completes.
pub async fn publish(listener: UnixListener, nodes: watch::Receiver<UnreachableNodes>) {
    let users = KeyedSemaphore::new(MAX_SUBSCRIBERS_PER_USER);
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            // Most likely out of file descriptors.
            tokio::time::sleep(RETRY_INTERVAL).await;
            continue;
        };
        let Ok(peer) = stream.peer_cred() else { continue };
        let Ok(permit) = users.get(peer.uid()).try_acquire_owned() else {
            continue;
        };
        let nodes = nodes.clone();
        daemon::spawn(async move {
            if let Err(error) = send_changes(stream, nodes).await {
                tracing::debug!(%error, "cannot send the unreachable nodes to a subscriber");
            }
            drop(permit);
        });
    }
}

async fn send_changes(mut stream: UnixStream, mut nodes: watch::Receiver<UnreachableNodes>) -> io::Result<()> {
    loop {
        let mut line = serde_json::to_vec(&*nodes.borrow_and_update())?;
        line.push(b'\n');
        stream.write_all(&line).await?;
        tokio::select! {
            Ok(()) = nodes.changed() => (),
            // Subscribers send nothing, so this one has left.
            _ = stream.read_u8() => return Ok(()),
        }
    }
}

/// Calls `update` with each change. If kube-proxy stays away for longer than a restart, no node counts as unreachable.
/// Never completes.
pub async fn follow(mut update: impl FnMut(UnreachableNodes)) {
    let mut attempts_left = 0;
    loop {
        if let Ok(stream) = connect().await {
            let mut lines = BufReader::new(stream).lines();
            while let Ok(Some(line)) = lines.next_line().await {
                update(serde_json::from_str(&line).unwrap_or_default());
                attempts_left = RESTART_ATTEMPTS;
            }
        } else if attempts_left > 0 {
            attempts_left -= 1;
            if attempts_left == 0 {
                update(UnreachableNodes::default());
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn connect() -> io::Result<UnixStream> {
    // Tokio takes a leading NUL for the abstract namespace.
    let stream = UnixStream::connect(format!("\0{SOCKET_NAME}")).await?;
    if stream.peer_cred()?.uid() != 0 {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    Ok(stream)
}
