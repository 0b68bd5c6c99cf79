//! The gRPC Node service: logs, stats, and the kubelet's HTTP endpoints for the node proxy. Exec, attach and
//! port-forward are in `streams`.

use super::node_logs::NodeLogs;
use super::{attributes, container_logs, debugging, endpoints, reachability};
use crate::node::machine_info::system_info;
use crate::stats::{StatsDetail, StatsProvider, StatsSnapshot};
use crate::streams::{self, StreamDeps};
use daemon::health::CertificateValidity as _;
use futures_util::stream::BoxStream;
use http_body_util::BodyExt as _;
use http_server::AdminServer;
use kubelet_base::file_system::FsSpace;
use kubelet_base::metrics::Metrics;
use kubelet_volumes::NodeVolumes;
use mutual_tls::ClientTls;
use proto::node;
use proto::node::node_server::Node;
use std::sync::Arc;
use tonic::{Request, Response, Status, Streaming};

/// Serves kube-apiserver.
pub struct NodeService {
    pub name: String,
    pub containers: StreamDeps,
    pub stats: Arc<StatsProvider>,
    pub volumes: Arc<NodeVolumes>,
    pub metrics: Arc<Metrics>,
    /// Health and metrics.
    pub admin: AdminServer,
    /// The client certificate used for the API server.
    pub own_certificate: Arc<ClientTls>,
    /// The effective configuration, for `/configz`.
    pub config: serde_json::Value,
    /// `enableServer`.
    pub is_enabled: bool,
    /// `enableDebuggingHandlers`.
    pub has_debugging_handlers: bool,
    /// `None` without `enableSystemLogHandler`.
    pub node_logs: Option<NodeLogs>,
}

pub(super) const DEBUGGING_DISABLED: &str =
    "Debug endpoints are disabled: the kubelet has enableDebuggingHandlers: false";

type Stream<T> = BoxStream<'static, Result<T, Status>>;

#[tonic::async_trait]
impl Node for NodeService {
    type LogsStream = Stream<node::LogsReply>;

    async fn logs(&self, request: Request<node::LogsRequest>) -> Result<Response<Self::LogsStream>, Status> {
        container_logs::serve(self.debugging()?, request.into_inner())
            .await
            .map(Response::new)
    }

    type ExecStream = Stream<node::ExecOutput>;

    async fn exec(&self, request: Request<Streaming<node::ExecInput>>) -> Result<Response<Self::ExecStream>, Status> {
        streams::exec(self.debugging()?, request.into_inner())
            .await
            .map(Response::new)
    }

    type AttachStream = Stream<node::ExecOutput>;

    async fn attach(
        &self,
        request: Request<Streaming<node::ExecInput>>,
    ) -> Result<Response<Self::AttachStream>, Status> {
        streams::attach(self.debugging()?, request.into_inner())
            .await
            .map(Response::new)
    }

    type PortForwardStream = Stream<node::PortForwardOutput>;

    async fn port_forward(
        &self,
        request: Request<Streaming<node::PortForwardInput>>,
    ) -> Result<Response<Self::PortForwardStream>, Status> {
        streams::port_forward(self.debugging()?, request.into_inner())
            .await
            .map(Response::new)
    }

    async fn stats(&self, request: Request<node::StatsRequest>) -> Result<Response<node::StatsReply>, Status> {
        let detail = match request.into_inner().only_cpu_and_memory {
            true => StatsDetail::CpuAndMemory,
            false => StatsDetail::All,
        };
        let summary = self.summary(detail).await?;
        let text = serde_json::to_vec(&summary).map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(node::StatsReply { summary: text.into() }))
    }

    async fn http_get(&self, request: Request<node::HttpGetRequest>) -> Result<Response<node::HttpGetReply>, Status> {
        let path = request.into_inner().path_and_query;
        let (status, content_type, body) = self.render_endpoint(&path).await?;
        Ok(Response::new(node::HttpGetReply {
            status,
            content_type,
            body: body.into(),
        }))
    }
}

impl NodeService {
    /// Access to containers, unless it is disabled.
    fn debugging(&self) -> Result<&StreamDeps, Status> {
        if !self.has_debugging_handlers {
            return Err(Status::failed_precondition(DEBUGGING_DISABLED));
        }
        Ok(&self.containers)
    }

    /// Lists what stays available, so that a new endpoint is disabled by default.
    pub(super) fn is_disabled(&self, path: &str) -> bool {
        const ALWAYS_SERVED: [&str; 7] = [
            "/healthz",
            "/livez",
            "/readyz",
            "/metrics",
            "/pods",
            "/stats",
            reachability::PATH,
        ];
        !self.has_debugging_handlers && !ALWAYS_SERVED.iter().any(|root| attributes::is_below(path, root))
    }

    async fn collect_stats(&self, detail: StatsDetail) -> Result<StatsSnapshot, Status> {
        let stats = self.stats.collect(detail).await;
        stats.map_err(|error| Status::unavailable(error.to_string()))
    }

    /// Computed at scrape time, since the TTLs change without any event.
    fn update_certificate_metrics(&self) {
        let now = jiff::Timestamp::now().as_second();
        let left =
            |validity: Option<std::ops::Range<i64>>| validity.map_or(f64::INFINITY, |valid| (valid.end - now) as f64);
        let metrics = &self.metrics;
        metrics.client_certificate.set(left(self.own_certificate.validity()));
        metrics.server_certificate.set(left(self.admin.tls.validity()));
    }

    async fn summary(&self, detail: StatsDetail) -> Result<serde_json::Value, Status> {
        let root = FsSpace::read(&self.stats.root).map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(endpoints::summary(
            &self.collect_stats(detail).await?,
            &self.name,
            root,
            detail,
        ))
    }

    /// Renders an endpoint as status, content type and body. The caller is already authorized.
    pub(super) async fn render_endpoint(&self, path_and_query: &str) -> Result<(u32, String, Vec<u8>), Status> {
        let bad = |error: http::uri::InvalidUri| Status::invalid_argument(error.to_string());
        let (path, query) = path_and_query.split_once('?').unwrap_or((path_and_query, ""));
        let json = || "application/json".to_owned();
        let plain = || "text/plain; charset=utf-8".to_owned();
        let prometheus = || daemon::metrics::CONTENT_TYPE.to_owned();
        if self.is_disabled(path) {
            return Ok((405, plain(), DEBUGGING_DISABLED.into()));
        }
        if let Some((code, content_type, body)) = daemon::zpages::respond(path, "") {
            return Ok((code.into(), content_type, body));
        }
        match path {
            // The caller is already authenticated as an API server; the admin endpoint would check again.
            "/metrics" => {
                self.update_certificate_metrics();
                let mut text = daemon::metrics::render(&self.admin.metrics);
                let volumes = endpoints::volumes(&self.stats.admitted.list(), &self.volumes, &self.stats.disks);
                text.extend_from_slice(volumes.as_bytes());
                return Ok((200, prometheus(), text));
            }
            http_server::TASKS_PATH => return Ok((200, plain(), daemon::tasks::debug_page().into_bytes())),
            "/metrics/probes" => {
                let text = daemon::metrics::render(&self.metrics.probes.registry);
                return Ok((200, prometheus(), text));
            }
            "/metrics/slis" => return Ok((200, prometheus(), self.admin.health.render_slis())),
            "/metrics/resource" => {
                let text = endpoints::resource(&self.collect_stats(StatsDetail::CpuAndMemory).await?);
                return Ok((200, prometheus(), text.into_bytes()));
            }
            "/metrics/cadvisor" => {
                let text = endpoints::cadvisor(&self.collect_stats(StatsDetail::All).await?, &system_info("", ""));
                return Ok((200, prometheus(), text.into_bytes()));
            }
            "/stats/summary" => {
                let detail = match path_and_query.contains("only_cpu_and_memory=true") {
                    true => StatsDetail::CpuAndMemory,
                    false => StatsDetail::All,
                };
                return Ok((200, json(), self.summary(detail).await?.to_string().into_bytes()));
            }
            "/runningpods" | "/runningpods/" => {
                let list = debugging::running_pods(&self.containers.runtime).await;
                let list = list.map_err(|error| Status::unavailable(error.to_string()))?;
                return Ok((200, json(), list.to_string().into_bytes()));
            }
            _ if attributes::is_below(path, "/logs") => {
                let Some(logs) = &self.node_logs else {
                    return Ok((405, plain(), b"logs endpoint is disabled.\n".to_vec()));
                };
                let (status, kind, body) = logs.render(&path["/logs".len()..], query).await;
                return Ok((status, kind.to_owned(), body));
            }
            reachability::PATH => {
                return Ok(match reachability::probe(query).await {
                    Ok(reply) => (200, json(), reply.to_string().into_bytes()),
                    Err(message) => (400, plain(), message.into_bytes()),
                });
            }
            _ if daemon::health::asks_for_details(path, query) => {
                let (status, text) = self.admin.health.details();
                return Ok((u32::from(status), plain(), text.into_bytes()));
            }
            "/configz" => {
                let shown = serde_json::json!({"kubeletconfig": self.config});
                return Ok((200, json(), shown.to_string().into_bytes()));
            }
            "/pods" | "/pods/" => {
                let items: Vec<_> = self
                    .containers
                    .pods
                    .list()
                    .iter()
                    .map(|pod| api::Object::to_value(pod.as_ref()))
                    .collect();
                let list = serde_json::json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items});
                return Ok((200, json(), list.to_string().into_bytes()));
            }
            _ => {}
        }
        let uri: http::Uri = path_and_query.parse().map_err(bad)?;
        let Some(response) = self.admin.handle_health(&uri) else {
            return Ok((404, plain(), b"404 page not found\n".to_vec()));
        };
        let status = u32::from(response.status().as_u16());
        let body = response
            .into_body()
            .collect()
            .await
            .map(|body| body.to_bytes().to_vec())
            .unwrap_or_default();
        Ok((status, plain(), body))
    }
}
