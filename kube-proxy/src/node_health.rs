//! The unauthenticated node health endpoint, which tells external load balancers whether to send connections to this
//! node.

use crate::cache::ProxyCaches;
use crate::health_check::{self, HealthHandler};
use crate::sync::RuleSyncStatus;
use daemon::Shutdown;
use http_body_util::Full;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{Response, StatusCode};
use jiff::Timestamp;
use serde_json::json;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;

/// Used while another process holds the port.
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// The taint on a node that the cluster autoscaler is about to remove.
const TO_BE_DELETED_TAINT: &str = "ToBeDeletedByClusterAutoscaler";

/// Serves `/healthz` until shutdown, waiting for the port if necessary.
pub(crate) async fn run(
    address: SocketAddr,
    node: String,
    status: RuleSyncStatus,
    caches: ProxyCaches,
    shutdown: Shutdown,
) {
    let handler: HealthHandler = Arc::new(move |path| {
        let node = caches.node(&node);
        let is_leaving = node.is_some_and(|node| is_being_removed(&node));
        health_response(
            path,
            status.ready().and_then(|()| status.last_sync_result()).is_ok(),
            !is_leaving,
        )
    });
    let mut has_logged = false;
    while !shutdown.is_requested() {
        match TcpListener::bind(address).await {
            Ok(listener) => _ = shutdown.run_until(health_check::serve(listener, handler.clone())).await,
            Err(error) => {
                if !std::mem::replace(&mut has_logged, true) {
                    tracing::warn!(%address, %error, "cannot serve node health checks for load balancers; see healthzBindAddress");
                }
                shutdown.run_until(tokio::time::sleep(BIND_RETRY_INTERVAL)).await;
            }
        }
    }
}

fn is_being_removed(node: &api::core::v1::Node) -> bool {
    let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    node.metadata.deletion_timestamp.is_some() || taints.any(|taint| taint.key == TO_BE_DELETED_TAINT)
}

fn health_response(path: &str, has_rules: bool, is_eligible: bool) -> Response<Full<bytes::Bytes>> {
    if path == "/proxyMode" {
        return Response::new(Full::new("nftables".into()));
    }
    let now = Timestamp::now().to_string();
    let body = json!({"lastUpdated": now, "currentTime": now, "nodeEligible": is_eligible});
    let mut response = Response::new(Full::new(body.to_string().into()));
    *response.status_mut() = match path {
        "/healthz" if has_rules && is_eligible => StatusCode::OK,
        // Liveness does not depend on whether the node is being removed.
        "/livez" if has_rules => StatusCode::OK,
        "/healthz" | "/livez" => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::NOT_FOUND,
    };
    let json = HeaderValue::from_static("application/json");
    response.headers_mut().insert(CONTENT_TYPE, json);
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_being_removed_is_unhealthy() -> anyhow::Result<()> {
        for (path, has_rules, is_eligible, expected) in [
            ("/healthz", true, true, 200),
            ("/healthz", false, true, 503),
            ("/healthz", true, false, 503),
            ("/livez", true, false, 200),
            ("/livez", false, true, 503),
            ("/proxyMode", false, false, 200),
            ("/metrics", true, true, 404),
        ] {
            assert_eq!(
                health_response(path, has_rules, is_eligible).status(),
                expected,
                "{path}"
            );
        }
        let node = |value| -> anyhow::Result<bool> { Ok(is_being_removed(&serde_json::from_value(value)?)) };
        assert!(!node(
            json!({"metadata": {}, "spec": {"taints": [{"key": "other", "effect": "NoSchedule"}]}})
        )?);
        assert!(node(
            json!({"metadata": {}, "spec": {"taints": [{"key": TO_BE_DELETED_TAINT, "effect": "NoSchedule"}]}})
        )?);
        assert!(node(
            json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}})
        )?);
        Ok(())
    }
}
