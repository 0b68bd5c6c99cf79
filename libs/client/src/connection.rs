//! HTTP/2 connections to one of the API servers, opened lazily and reopened when they break.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use config_files::ConfigError;
use daemon::Shutdown;
use daemon::health::{ApiActivity, DaemonStatus};
use hyper_util::rt::TokioIo;
use mutual_tls::{ClientStream, ClientTls, ServerTls};
use proto::cluster::cluster_client::ClusterClient;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tonic::transport::Endpoint;

use crate::calls::RawClient;
use crate::failover::{AbortableStream, ActiveConnections, Channel, InProcessServer, ResponseObserver};
use crate::lanes::{ConnectionPool, WatchSlot};
use crate::servers::{self, ServerAddresses};
use crate::typed::Api;
use crate::{DynamicApi, kubeconfig};

/// Timeouts after which a server counts as dead and the next one is tried.
#[derive(Clone, Copy, Debug)]
struct ConnectionTimeouts {
    /// Timeout for opening a connection.
    connect: Duration,
    /// Idle time before a ping.
    silence: Duration,
    /// Time to wait for the ping response.
    ping: Duration,
    ping_while_idle: bool,
    /// How many calls in a row may be cancelled without a response. A server without quorum still answers pings.
    max_cancelled_calls: Option<u32>,
}

const DEFAULT_TIMEOUTS: ConnectionTimeouts = ConnectionTimeouts {
    connect: Duration::from_secs(3),
    silence: Duration::from_secs(10),
    ping: Duration::from_secs(5),
    ping_while_idle: true,
    max_cancelled_calls: None,
};
const FAST_FAILOVER_TIMEOUTS: ConnectionTimeouts = ConnectionTimeouts {
    connect: Duration::from_secs(1),
    silence: Duration::from_secs(1),
    ping: Duration::from_secs(1),
    ping_while_idle: true,
    // One or two are normal during a leader election, which delays all servers alike.
    max_cancelled_calls: Some(3),
};
/// The largest message to accept: a chunk of a list or a batch of watch events.
const MAX_MESSAGE: usize = 64 << 20;

/// How to reach the API servers.
#[derive(Clone, Debug)]
pub struct Config {
    pub servers: ServerAddresses,
    pub tls: Arc<ClientTls>,
    /// Names the component in the API server's log and metrics.
    pub user_agent: String,
}

impl Config {
    /// Loads the current context of a kubeconfig file.
    ///
    /// # Errors
    ///
    /// A one-line message that names the file and the key.
    pub fn from_kubeconfig(path: &Path) -> Result<Self, ConfigError> {
        let kubeconfig::KubeconfigTarget { servers, tls } = kubeconfig::read(path)?;
        Ok(Self {
            servers: servers.into(),
            tls,
            user_agent: "keelson".to_owned(),
        })
    }

    pub fn user_agent(mut self, name: &str) -> Self {
        self.user_agent = format!("{name}/{}", api::features::GIT_VERSION);
        self
    }

    /// Until shutdown, keeps all clients with this configuration current: reloads the certificates when their files
    /// change, and asks `client` for the list of API servers.
    pub fn keep_current(&self, client: &Client, shutdown: Shutdown) {
        self.tls.reload_on_change(shutdown.clone());
        daemon::spawn(servers::follow(client.clone(), self.servers.clone(), shutdown));
    }

    /// The health of a daemon that works through `client`, which was passed to [`Config::keep_current`].
    pub fn daemon_status(&self, client: &Client, serving_tls: Option<Arc<ServerTls>>) -> DaemonStatus {
        DaemonStatus {
            api: Some(client.activity.clone()),
            client_tls: self.tls.clone(),
            serving_tls: serving_tls.map(|tls| tls as _),
        }
    }
}

/// A client of the API servers. Clones share the connections.
#[derive(Clone, Debug)]
pub struct Client {
    lanes: Arc<ConnectionPool>,
    /// Opens further connections; `None` for an in-process server.
    opener: Option<Arc<Connector>>,
    pub(crate) activity: Arc<ApiActivity>,
}

#[derive(Debug)]
struct Connector {
    endpoint: Endpoint,
    tls: Arc<ClientConfig>,
    servers: Arc<ServerList>,
    listener: Option<Arc<dyn ResponseObserver>>,
    opened: AtomicUsize,
}

impl Connector {
    /// Creates a channel that connects on its first call.
    fn open(&self) -> Channel {
        let lane = self.opened.fetch_add(1, Ordering::Relaxed);
        let (tls, choice) = (self.tls.clone(), self.servers.clone());
        let connector = tower::service_fn(move |_: http::Uri| {
            let (tls, servers) = (tls.clone(), choice.clone());
            async move { servers.connect(lane, &tls).await.map(TokioIo::new) }
        });
        let channel = self.endpoint.connect_with_connector_lazy(connector);
        Channel::new(channel, self.servers.clone(), lane, self.listener.clone())
    }
}

impl Client {
    /// Creates a client that connects on its first call. After a failure, the next call tries the next server.
    ///
    /// # Errors
    ///
    /// If the configuration has no server or its TLS settings are invalid.
    pub fn new(config: Config) -> Result<Self, ConfigError> {
        Self::with_listener(config, None)
    }

    /// Like `new`, reporting every response to `listener`.
    ///
    /// # Errors
    ///
    /// As [`Client::new`].
    pub fn with_listener(config: Config, listener: Option<Arc<dyn ResponseObserver>>) -> Result<Self, ConfigError> {
        Self::make(config, listener, DEFAULT_TIMEOUTS)
    }

    /// A client that fails over from an unresponsive server after two seconds, or after three calls in a row were
    /// cancelled by their caller's timeout. For a few small, urgent calls.
    ///
    /// # Errors
    ///
    /// As [`Client::new`].
    pub fn with_fast_failover(config: Config) -> Result<Self, ConfigError> {
        // More servers may join later, but an idle connection to the only one is not worth a ping every second.
        let timeouts = ConnectionTimeouts {
            ping_while_idle: config.servers.current().len() > 1,
            ..FAST_FAILOVER_TIMEOUTS
        };
        Self::make(config, None, timeouts)
    }

    fn make(
        config: Config,
        listener: Option<Arc<dyn ResponseObserver>>,
        timeout: ConnectionTimeouts,
    ) -> Result<Self, ConfigError> {
        let usage = |error: &dyn std::fmt::Display| ConfigError::Usage(format!("client configuration: {error}"));
        if config.servers.current().is_empty() {
            return Err(usage(&"no API server is named"));
        }
        let tls = config.tls.api_server_config(&["h2"]).map_err(|error| usage(&error))?;
        // The scheme is ignored: the connector below always uses TLS.
        let endpoint = Endpoint::from_static("http://kube-apiserver")
            .user_agent(config.user_agent)
            .map_err(|error| usage(&error))?
            .http2_keep_alive_interval(timeout.silence)
            .keep_alive_timeout(timeout.ping)
            .keep_alive_while_idle(timeout.ping_while_idle)
            .initial_stream_window_size(1 << 20)
            .initial_connection_window_size(16 << 20);
        let activity = Arc::new(ApiActivity::default());
        let servers = Arc::new(ServerList {
            addresses: config.servers,
            connect: timeout.connect,
            max_cancelled_calls: timeout.max_cancelled_calls,
            next: AtomicUsize::new(0),
            current: ActiveConnections::default(),
            activity: activity.clone(),
        });
        let opener = Connector {
            endpoint,
            tls,
            servers,
            listener,
            opened: AtomicUsize::new(0),
        };
        Ok(Self {
            lanes: Arc::new(ConnectionPool::new(opener.open())),
            opener: Some(Arc::new(opener)),
            activity,
        })
    }

    /// A client for an in-process server.
    pub fn in_process(server: InProcessServer) -> Self {
        Self {
            lanes: Arc::new(ConnectionPool::new(Channel::in_process(server))),
            opener: None,
            activity: Arc::default(),
        }
    }

    /// The typed API for a built-in kind.
    pub fn api<K: api::Object>(&self) -> Api<K> {
        Api::new(self.clone())
    }

    /// The metadata-only API for any resource.
    pub fn dynamic(&self, resource: &api::GroupVersionResource) -> DynamicApi {
        DynamicApi::new(self.clone(), resource)
    }

    pub(crate) fn calls(&self) -> RawClient {
        RawClient(ClusterClient::new(self.channel()).max_decoding_message_size(MAX_MESSAGE))
    }

    /// A client for a watch, and the watch's slot on the connection.
    pub(crate) fn watch_calls(&self) -> (RawClient, WatchSlot) {
        let (channel, slot) = self.watch_channel();
        (
            RawClient(ClusterClient::new(channel).max_decoding_message_size(MAX_MESSAGE)),
            slot,
        )
    }

    /// A connection with capacity for a watch, and the watch's slot.
    pub(crate) fn watch_channel(&self) -> (Channel, WatchSlot) {
        let open = || {
            self.opener
                .as_ref()
                .map_or_else(|| self.channel(), |opener| opener.open())
        };
        self.lanes.watch(open)
    }

    /// The channel, for gRPC services other than the cluster service.
    pub fn channel(&self) -> Channel {
        self.lanes.calls()
    }
}

#[derive(Debug)]
pub(crate) struct ServerList {
    addresses: ServerAddresses,
    connect: Duration,
    max_cancelled_calls: Option<u32>,
    next: AtomicUsize,
    current: ActiveConnections,
    pub(crate) activity: Arc<ApiActivity>,
}

impl ServerList {
    /// Tries each server once, starting with the most recently used one.
    async fn connect(
        &self,
        lane: usize,
        tls: &Arc<ClientConfig>,
    ) -> std::io::Result<AbortableStream<ClientStream<TcpStream>>> {
        let addresses = self.addresses.current();
        // Giving up early helps only if there is another server to try.
        let timeout = if addresses.len() > 1 {
            self.connect
        } else {
            DEFAULT_TIMEOUTS.connect
        };
        let mut last = None;
        for _ in 0..addresses.len() {
            let index = self.next.load(Ordering::Relaxed) % addresses.len();
            let address = &addresses[index];
            let attempt = tokio::time::timeout(timeout, open(address, tls)).await;
            match attempt.unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into())) {
                Ok(stream) => return Ok(self.current.wrap(lane, address, stream)),
                Err(error) => {
                    tracing::debug!(%address, %error, "API server not reached");
                    self.next.store(index + 1, Ordering::Relaxed);
                    last = Some(std::io::Error::new(error.kind(), format!("{address}: {error}")));
                }
            }
        }
        Err(last.unwrap_or_else(|| std::io::ErrorKind::NotFound.into()))
    }

    /// Records the end of a call, and fails over if too many in a row were cancelled.
    pub(crate) fn record_call(&self, lane: usize, was_cancelled: bool) {
        if let Some(limit) = self.max_cancelled_calls
            && self.current.record_call(lane, was_cancelled) >= limit
        {
            self.fail_over(lane);
        }
    }

    /// Fails over to the next server, because the one on this lane is unavailable.
    pub(crate) fn fail_over(&self, lane: usize) {
        let addresses = self.addresses.current();
        // The connection may be to a server that has since left the list.
        if let [only] = addresses.as_slice()
            && self.current.is_connected_to(lane, only)
        {
            return;
        }
        if let Some(address) = self.current.abort_server(lane) {
            let index = self.next.load(Ordering::Relaxed) % addresses.len();
            if addresses[index] == address {
                self.next.store(index + 1, Ordering::Relaxed);
            }
            tracing::debug!(%address, "API server cannot serve, trying the next one");
        }
    }
}

async fn open(address: &str, tls: &Arc<ClientConfig>) -> std::io::Result<ClientStream<TcpStream>> {
    let host = address
        .rsplit_once(':')
        .map_or(address, |(host, _)| host)
        .trim_matches(['[', ']']);
    let name = ServerName::try_from(host.to_owned()).map_err(std::io::Error::other)?;
    let tcp = TcpStream::connect(address).await?;
    tcp.set_nodelay(true)?;
    ClientStream::connect(tls.clone(), name, tcp).await
}
