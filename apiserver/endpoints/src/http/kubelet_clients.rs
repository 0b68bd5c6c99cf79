//! Connections to kubelets.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use api::Error;
use egress::EgressClient;
use parking_lot::Mutex;
use proto::node::node_client::NodeClient;
use raft::ChannelFactory;
use tonic::transport::{Channel, Endpoint};

/// For one namespace on one node, so that no single namespace takes all of a kubelet's connections.
const MAX_STREAMS: usize = 250;
/// The output that this server receives ahead of a slow reader.
const STREAM_WINDOW_BYTES: u32 = 256 << 10;
/// How long an unused connection is cached. Calls in progress survive eviction.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// The settings of a connection to the kubelet at `host:port`.
///
/// # Errors
///
/// The address is invalid.
pub fn endpoint(address: &str) -> Result<Endpoint, tonic::transport::Error> {
    Ok(raft::endpoint(address)?.initial_stream_window_size(STREAM_WINDOW_BYTES))
}

/// Counts towards [`MAX_STREAMS`] until it is dropped.
pub(crate) type StreamPermit = Arc<()>;

pub struct KubeletClients {
    connect: ChannelFactory,
    /// HTTPS client for upstream kubelets.
    upstream: EgressClient,
    /// By address, with the time of the last request.
    channels: Mutex<HashMap<String, (Channel, Instant)>>,
    /// The permits in use, by address and namespace.
    streams: Mutex<HashMap<(String, String), Weak<()>>>,
}

impl KubeletClients {
    pub fn new(connect: ChannelFactory, stock: EgressClient) -> Self {
        Self {
            connect,
            upstream: stock,
            channels: Mutex::default(),
            streams: Mutex::default(),
        }
    }

    pub(crate) fn upstream_client(&self) -> &EgressClient {
        &self.upstream
    }

    /// A client with its own connection, for a call that runs at a user's pace. On a shared connection, a few users who
    /// stop reading or whose commands do would use up the flow control window, and block every call to the node.
    ///
    /// # Errors
    ///
    /// 429 for too many streams; 500 for an invalid address.
    pub(crate) fn stream_client(
        &self,
        address: &str,
        namespace: &str,
    ) -> Result<(NodeClient<Channel>, StreamPermit), Error> {
        let permit = self.stream_permit(address, namespace)?;
        let channel = (self.connect)(address).map_err(Error::internal)?;
        Ok((NodeClient::new(channel), permit))
    }

    fn stream_permit(&self, address: &str, namespace: &str) -> Result<StreamPermit, Error> {
        let key = (address.to_owned(), namespace.to_owned());
        let mut streams = self.streams.lock();
        let Some(permit) = streams.get(&key).and_then(Weak::upgrade) else {
            streams.retain(|_, permits| permits.strong_count() > 0);
            let permit = StreamPermit::default();
            streams.insert(key, Arc::downgrade(&permit));
            return Ok(permit);
        };
        if Arc::strong_count(&permit) > MAX_STREAMS {
            let message = format!(
                "namespace {namespace} already has {MAX_STREAMS} log, exec, attach and port forwarding streams to this pod's node; close some"
            );
            return Err(Error::too_many_requests(message, 1));
        }
        Ok(permit)
    }

    /// A client on the shared connection to `host:port`, for calls whose response is read at once.
    ///
    /// # Errors
    ///
    /// The address is invalid.
    pub(crate) fn client(&self, address: &str) -> Result<NodeClient<Channel>, Error> {
        self.client_at(address, Instant::now())
    }

    fn client_at(&self, address: &str, now: Instant) -> Result<NodeClient<Channel>, Error> {
        let mut channels = self.channels.lock();
        if let Some((channel, used)) = channels.get_mut(address) {
            *used = now;
            return Ok(NodeClient::new(channel.clone()));
        }
        let channel = (self.connect)(address).map_err(Error::internal)?;
        // Evict idle connections whenever a new one is added.
        channels.retain(|_, (_, used)| now.duration_since(*used) < IDLE_TIMEOUT);
        channels.insert(address.to_owned(), (channel.clone(), now));
        Ok(NodeClient::new(channel))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn clients() -> KubeletClients {
        let store = Arc::new(store::MemoryStore::new(|value, _| value.to_vec()));
        let tls = egress::tls::config(&egress::tls::TrustRoots::Unchecked, None).unwrap();
        KubeletClients::new(
            Arc::new(|address| Ok(endpoint(address)?.connect_lazy())),
            egress::Egress::new(store).direct(tls),
        )
    }

    #[tokio::test]
    async fn idle_kubelet_connections_are_evicted() {
        let nodes = clients();
        let connected = || {
            let mut connected: Vec<String> = nodes.channels.lock().keys().cloned().collect();
            connected.sort();
            connected
        };
        let start = Instant::now();
        nodes.client_at("a:1", start).unwrap();
        nodes.client_at("b:1", start).unwrap();
        nodes.client_at("b:1", start + IDLE_TIMEOUT / 2).unwrap();
        assert_eq!(connected(), ["a:1", "b:1"]);
        nodes.client_at("c:1", start + IDLE_TIMEOUT).unwrap();
        assert_eq!(connected(), ["b:1", "c:1"]);
    }

    #[tokio::test]
    async fn streams_are_limited_per_namespace_and_node() {
        let nodes = clients();
        let open = |address, namespace| nodes.stream_client(address, namespace).map_err(|error| error.code);
        let mut streams = Vec::from_iter((0..MAX_STREAMS).map(|_| open("a:1", "one").unwrap()));
        assert_eq!(open("a:1", "one").err(), Some(429));
        assert!(open("a:1", "two").is_ok() && open("b:1", "one").is_ok());
        streams.pop();
        assert!(open("a:1", "one").is_ok());
        assert!(nodes.channels.lock().is_empty(), "no stream uses the shared connection");

        streams.clear();
        let _last = open("c:1", "one").unwrap();
        assert_eq!(nodes.streams.lock().len(), 1);
    }
}
