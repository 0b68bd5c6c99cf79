//! The kubelet's HTTPS port: `/healthz /livez /readyz`, metrics and stats (`/metrics`, `/metrics/resource`,
//! `/metrics/cadvisor`, `/metrics/probes`, `/metrics/slis`, `/stats/summary`), `/pods`, `/runningpods`, `/configz`,
//! `/logs/`, `/checkpoint`, and the gRPC Node service for kube-apiserver.
//!
//! HTTP endpoints are authorized as subresources of the node; only API servers may call the Node service, and only
//! the target of a volume's move may read it below `/volume-moves/`.

mod attributes;
pub(crate) mod certificate;
mod container_logs;
mod debugging;
mod endpoints;
pub(crate) mod health;
mod log_query;
pub(crate) mod node_logs;
mod reachability;
mod service;

use crate::config::{KubeletAuthentication, KubeletAuthorization, KubeletAuthorizationMode};
use api::features::Feature;
use bytes::Bytes;
use client::Client;
use client::reviews::ApiReviewer;
use daemon::Shutdown;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full};
use http_server::access::{API_SERVERS_GROUP, AccessTarget, CachingReviewer, EndpointAuthorizer, ReviewCacheTtls};
use http_server::{AdminServer, ServerLimits, TlsPeer};
use hyper::body::Incoming;
use kubelet_volumes::moves;
use proto::node::node_server::NodeServer;
pub use service::NodeService;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tonic::body::Body;
use tower::ServiceExt as _;

/// The port stays open, because a CA rotation probes it.
const SERVER_DISABLED: &str = "Only health checks are served: the kubelet has enableServer: false";

/// Builds the authentication and authorization of the HTTP endpoints. `node` is this node's name.
pub(crate) fn access_control(
    client: &Client,
    node: &str,
    authentication: &KubeletAuthentication,
    authorization: &KubeletAuthorization,
) -> EndpointAuthorizer {
    let lives = ReviewCacheTtls {
        token: authentication.webhook.cache_ttl,
        yes: authorization.webhook.cache_authorized_ttl,
        no: authorization.webhook.cache_unauthorized_ttl,
    };
    let reviewer = ApiReviewer::new(client, Some(node.to_owned()));
    EndpointAuthorizer::new(Arc::new(CachingReviewer::new(reviewer, lives)))
        .with_tokens(authentication.webhook.enabled)
        .with_anonymous(authentication.anonymous.enabled)
        .with_always_allow(authorization.mode == KubeletAuthorizationMode::AlwaysAllow)
        .with_node_user(format!("system:node:{node}"))
}

pub(crate) async fn serve(
    listener: std::net::TcpListener,
    node: NodeService,
    shutdown: Shutdown,
) -> anyhow::Result<()> {
    let (admin, node) = (node.admin.clone(), Arc::new(node));
    let config = admin.tls.config(&["h2", "http/1.1"])?;
    admin.tls.reload_on_change(shutdown.clone());
    let limits = ServerLimits {
        // API servers open one for each log, exec, attach and port forwarding stream.
        connections: 4096,
        drain: Duration::from_secs(2),
        ..ServerLimits::default()
    };
    let service = move |request: Request<Incoming>| {
        let (admin, node) = (admin.clone(), node.clone());
        async move { Ok::<_, Infallible>(handle_request(request, &admin, node).await) }
    };
    http_server::serve(listener, config, limits, shutdown, service).await?;
    Ok(())
}

async fn handle_request(request: Request<Incoming>, admin: &AdminServer, node: Arc<NodeService>) -> Response<Body> {
    let path = request.uri().path();
    if node.is_enabled && path.starts_with(moves::PATH_PREFIX) {
        return moves::serve(request, &admin.tls, &node.volumes).map(Body::new);
    }
    if !path.starts_with("/keelson.node.v1.Node/") {
        // Health endpoints need no authentication.
        let response = match admin.handle_health(request.uri()) {
            Some(response) => response,
            None => serve_endpoint(request, admin, &node).await,
        };
        return response.map(|body| Body::new(body.map_err(|never| match never {})));
    }
    if !node.is_enabled {
        return tonic::Status::failed_precondition(SERVER_DISABLED).into_http();
    }
    let node = NodeServer::from_arc(node);
    let identity = request
        .extensions()
        .get::<TlsPeer>()
        .map(|peer| admin.tls.authenticate(&peer.certificates));
    match identity {
        Some(Ok(identity)) if identity.is_in_group(API_SERVERS_GROUP) => {
            // The service cannot fail: errors are gRPC statuses.
            node.oneshot(request).await.unwrap_or_else(|never| match never {})
        }
        Some(Ok(identity)) => {
            tonic::Status::permission_denied(format!("{} is not in the group {API_SERVERS_GROUP}", identity.user))
                .into_http()
        }
        _ => tonic::Status::unauthenticated("a client certificate is required").into_http(),
    }
}

/// The endpoints that need authorization. `/readyz` does so only with its details.
const ENDPOINTS: [&str; 13] = [
    "/configz",
    http_server::TASKS_PATH,
    "/metrics",
    "/metrics/cadvisor",
    "/metrics/probes",
    "/metrics/resource",
    "/metrics/slis",
    "/pods",
    "/pods/",
    "/readyz",
    "/runningpods",
    "/runningpods/",
    "/stats/summary",
];

/// Authorizes and serves one of the endpoints.
async fn serve_endpoint(request: Request<Incoming>, admin: &AdminServer, node: &NodeService) -> Response<Full<Bytes>> {
    let refuse = |status: StatusCode, text: &str| {
        let mut response = Response::new(Full::from(text.to_owned()));
        *response.status_mut() = status;
        response
    };
    if !node.is_enabled {
        return refuse(StatusCode::NOT_FOUND, SERVER_DISABLED);
    }
    let (parts, _) = request.into_parts();
    let path = parts.uri.path();
    let checkpoint = path
        .strip_prefix("/checkpoint/")
        .filter(|_| Feature::ContainerCheckpoint.enabled());
    let is_listed = ENDPOINTS.contains(&path) || daemon::zpages::paths().any(|served| served == path);
    if !is_listed && !attributes::is_below(path, "/logs") && checkpoint.is_none() {
        return refuse(StatusCode::NOT_FOUND, "404 page not found\n");
    }
    let subresources = attributes::subresources(path).iter();
    let targets: Vec<AccessTarget> = subresources
        .map(|subresource| AccessTarget::OfNode(subresource))
        .collect();
    if let Err(refusal) = admin.access.check(admin.identity(&parts), &parts, &targets).await {
        return refuse(refusal.status, &format!("{}\n", refusal.message));
    }
    if node.is_disabled(path) {
        return refuse(StatusCode::METHOD_NOT_ALLOWED, service::DEBUGGING_DISABLED);
    }
    let method = if checkpoint.is_some() {
        http::Method::POST
    } else {
        http::Method::GET
    };
    if parts.method != method {
        return refuse(StatusCode::METHOD_NOT_ALLOWED, "method not allowed\n");
    }
    if let Some(page) = daemon::zpages::respond(path, http_server::accept(&parts.headers)) {
        return http_server::page_response(page);
    }
    let path_and_query = parts.uri.path_and_query().map_or(path, |path| path.as_str());
    let rendered = match checkpoint {
        Some(container) => {
            let query = parts.uri.query().unwrap_or_default();
            match debugging::checkpoint(&node.containers, &node.stats.root, container, query).await {
                Ok(archives) => Ok((200, "application/json".to_owned(), archives.to_string().into_bytes())),
                Err((status, message)) => return refuse(status, &format!("{message}\n")),
            }
        }
        None => node.render_endpoint(path_and_query).await,
    };
    match rendered {
        Ok((status, content_type, body)) => {
            let mut response = Response::new(Full::from(body));
            let status = u16::try_from(status)
                .ok()
                .and_then(|code| StatusCode::from_u16(code).ok());
            *response.status_mut() = status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
            let kind = http::HeaderValue::from_str(&content_type);
            response
                .headers_mut()
                .extend(kind.ok().map(|kind| (http::header::CONTENT_TYPE, kind)));
            response
        }
        Err(status) => {
            tracing::warn!(%status, path, "cannot serve request");
            refuse(StatusCode::SERVICE_UNAVAILABLE, "cannot read the stats\n")
        }
    }
}
