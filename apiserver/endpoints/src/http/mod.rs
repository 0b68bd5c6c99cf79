//! REST: requests from `http_server` pass the [`stack`] and end in a handler that calls the registry.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use access::audit::Auditor;
use access::authn::service_account::ServiceAccountTokens;
use daemon::Shutdown;
use daemon::health::HealthChecks;
use discovery::openapi::OpenApiCache;
use egress::{Egress, EgressClient};
use registry::Registry;
use types::access::Authenticator;

mod audit;
pub(crate) mod authn;
pub(crate) mod authz;
pub(crate) mod body;
pub mod errors;
mod estimate;
mod flow;
pub(crate) mod guard;
mod gzip_stream;
pub mod kubelet_clients;
pub mod layer;
pub(crate) mod list;
pub(crate) mod list_encoder;
pub(crate) mod logs;
pub mod metrics;
pub(crate) mod negotiate;
mod openapi;
pub(crate) mod paths;
pub(crate) mod query;
pub(crate) mod render;
pub(crate) mod request_info;
mod rest;
pub(crate) mod router;
pub mod stack;
mod timeout;
mod trace;
pub(crate) mod upstream_kubelet;
mod watch;

use crate::aggregation::Aggregator;
use crate::aggregation::peers::PeerProxy;
use crate::console::Console;
use crate::explanations::Explanations;
use crate::flowcontrol::FlowControl;
use crate::grpc::GrpcServices;
use crate::revocation::StreamMonitors;
use crate::usage::UsageCollector;

/// State shared by the handlers.
pub struct ServerState {
    pub registry: Arc<Registry>,
    pub authenticator: Arc<dyn Authenticator>,
    /// Ends the streams of revoked credentials.
    pub streams: StreamMonitors,
    /// False until bootstrap is done. Only health and Raft requests are served before.
    pub started: Arc<AtomicBool>,
    /// Records requests if auditing is enabled.
    pub auditor: Option<Arc<Auditor>>,
    /// `/livez`, `/readyz`, `/healthz`.
    pub health: HealthChecks,
    /// `/metrics`.
    pub metrics: metrics::ServerMetrics,
    pub flow: Arc<FlowControl>,
    /// OpenAPI documents, built on demand.
    pub documents: OpenApiCache,
    /// gRPC services on the same port.
    pub grpc: GrpcServices,
    /// Watches end when shutdown is requested.
    pub shutdown: Shutdown,
    /// The `address:port` advertised to clients.
    pub address: String,
    /// The addresses of all API servers, or the reason why this one may not know them.
    pub members: Box<dyn Fn() -> Result<Vec<String>, String> + Send + Sync>,
    pub outgoing: Egress,
    /// Client for proxy targets: pods, Service endpoints and node ports.
    pub proxied: EgressClient,
    /// Extension API servers.
    pub aggregator: Arc<Aggregator>,
    /// API servers of other versions.
    pub peers: PeerProxy,
    /// Connections to kubelets.
    pub nodes: kubelet_clients::KubeletClients,
    pub explanations: Explanations,
    /// Resource usage of nodes and pods.
    pub usage: UsageCollector,
    /// For the documents that verifiers of service-account tokens read.
    pub tokens: Arc<ServiceAccountTokens>,
    /// The console, if enabled.
    pub console: Option<Arc<Console>>,
}
