//! Netlink change notifications. Only the message type is read, since any change triggers a full resync.

use std::io;
use std::time::Duration;

use futures_util::FutureExt;
use rtnetlink::sys::{AsyncSocket, AsyncSocketExt, TokioSocket};

pub(crate) struct NetlinkMonitor {
    socket: Option<TokioSocket>,
    kinds: &'static [u16],
}

impl NetlinkMonitor {
    /// Subscribes to `groups` of a netlink protocol. On failure it logs a warning and never delivers notifications.
    pub(crate) fn subscribe(protocol: isize, groups: &[u32], kinds: &'static [u16]) -> Self {
        let subscribe = || {
            let mut socket = TokioSocket::new(protocol)?;
            socket.socket_mut().bind_auto()?;
            groups
                .iter()
                .try_for_each(|group| socket.socket_mut().add_membership(*group))?;
            Ok::<_, io::Error>(socket)
        };
        let socket = subscribe()
            .inspect_err(
                |error| tracing::warn!(%error, "cannot subscribe to netlink notifications; falling back to polling"),
            )
            .ok();
        Self { socket, kinds }
    }

    /// Discards pending notifications; call before a resync.
    pub(crate) fn drain(&self) {
        while let Some(Ok(_)) = self
            .socket
            .as_ref()
            .and_then(|socket| socket.recv_from_full().now_or_never())
        {}
    }

    /// Completes on a matching message, on lost messages, or after `period`.
    pub(crate) async fn wait_for_change(&self, period: Duration) {
        let change = async {
            match &self.socket {
                Some(socket) => self.receive(socket).await,
                None => std::future::pending().await,
            }
        };
        // A notification and a timeout both mean resync.
        _ = tokio::time::timeout(period, change).await;
    }

    async fn receive(&self, socket: &TokioSocket) {
        loop {
            match socket.recv_from_full().await {
                Ok((bytes, _)) if !contains_message_type(&bytes, self.kinds) => (),
                Ok(_) => return,
                // The socket buffer overflowed.
                Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => return,
                // Unexpected; avoid a busy loop.
                Err(_) => tokio::time::sleep(Duration::from_secs(1)).await,
            }
        }
    }
}

fn contains_message_type(mut messages: &[u8], kinds: &[u16]) -> bool {
    while let Some((length, rest)) = messages.split_first_chunk::<4>() {
        let kind = rest.first_chunk().map(|kind| u16::from_ne_bytes(*kind));
        if kind.is_some_and(|kind| kinds.contains(&kind)) {
            return true;
        }
        let length = (u32::from_ne_bytes(*length) as usize).next_multiple_of(4).max(16);
        messages = messages.get(length..).unwrap_or_default();
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matching_message_is_found_after_others() {
        let message = |kind: u16, length: u32| {
            let mut bytes = vec![0; length.next_multiple_of(4) as usize];
            bytes[..4].copy_from_slice(&length.to_ne_bytes());
            bytes[4..6].copy_from_slice(&kind.to_ne_bytes());
            bytes
        };
        for (messages, expected) in [
            (vec![message(7, 30), message(9, 20)], true),
            (vec![message(7, 30), message(8, 20)], false),
            (vec![vec![1, 0, 0, 0], vec![0; 3]], false),
            (vec![], false),
        ] {
            assert_eq!(
                contains_message_type(&messages.concat(), &[9, 10]),
                expected,
                "{messages:?}"
            );
        }
    }
}
