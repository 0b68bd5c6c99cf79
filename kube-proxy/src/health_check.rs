//! Health check node ports, which tell external load balancers whether this node has endpoints of a Service with
//! `externalTrafficPolicy: Local`.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use api::Object;
use api::core::v1::Service;
use api::discovery::v1::EndpointSlice;
use bytes::Bytes;
use http_body_util::Full;
use hyper::{Response, body::Incoming, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::AbortHandle;

const MAX_CONNECTIONS: usize = 64;
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ServiceHealth {
    pub namespace: String,
    pub name: String,
    /// Ready endpoints on this node.
    pub local_endpoints: usize,
}

/// The health check port of `service` and its state on `node`, if it has one.
pub(crate) fn service_health(
    service: &Service,
    slices: &[Arc<EndpointSlice>],
    node: &str,
) -> Option<(u16, ServiceHealth)> {
    let spec = service.spec.as_ref()?;
    let wanted =
        spec.type_.as_deref() == Some("LoadBalancer") && spec.external_traffic_policy.as_deref() == Some("Local");
    let port = spec
        .health_check_node_port
        .and_then(|p| u16::try_from(p).ok())
        .filter(|p| wanted && *p != 0)?;
    let ready = slices
        .iter()
        .flat_map(|slice| slice.endpoints.iter().flatten())
        .filter(|endpoint| {
            endpoint.node_name.as_deref() == Some(node)
                && endpoint.conditions.as_ref().and_then(|c| c.ready).unwrap_or(true)
        });
    let addresses: std::collections::BTreeSet<_> = ready.filter_map(|e| e.addresses.first()).collect();
    let (namespace, name) = (service.namespace().to_string(), service.name().to_string());
    Some((
        port,
        ServiceHealth {
            namespace,
            name,
            local_endpoints: addresses.len(),
        },
    ))
}

/// The open health check ports, closed on drop.
#[derive(Debug, Default)]
pub(crate) struct HealthCheckServers {
    open: BTreeMap<u16, (Arc<Mutex<ServiceHealth>>, AbortHandle)>,
}

impl Drop for HealthCheckServers {
    fn drop(&mut self) {
        self.open.values().for_each(|(_, task)| task.abort());
    }
}

impl HealthCheckServers {
    /// Opens and closes ports to match `wanted`. A port in use by another process is logged and retried on the next
    /// call.
    pub(crate) async fn apply(&mut self, wanted: BTreeMap<u16, ServiceHealth>) {
        self.open.retain(|port, (_, task)| {
            let keep = wanted.contains_key(port);
            if !keep {
                task.abort();
            }
            keep
        });
        for (port, check) in wanted {
            if let Some((current, _)) = self.open.get(&port) {
                *current.lock() = check;
                continue;
            }
            match listen(port).await {
                Ok(listener) => {
                    let check = Arc::new(Mutex::new(check));
                    let handler_check = Arc::clone(&check);
                    let serving = serve(listener, Arc::new(move |_| health_response(&handler_check.lock())));
                    let task = daemon::spawn(serving).abort_handle();
                    self.open.insert(port, (check, task));
                }
                Err(error) => tracing::warn!(port, %error, "cannot listen on health check node port"),
            }
        }
    }
}

/// Listens on all addresses of both families, or of IPv4 if the host has no IPv6.
async fn listen(port: u16) -> std::io::Result<TcpListener> {
    let any = |ip: IpAddr| SocketAddr::new(ip, port);
    match TcpListener::bind(any(Ipv6Addr::UNSPECIFIED.into())).await {
        Ok(listener) => Ok(listener),
        Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => Err(error),
        Err(_) => TcpListener::bind(any(Ipv4Addr::UNSPECIFIED.into())).await,
    }
}

/// Maps a request path to a response.
pub(crate) type HealthHandler = Arc<dyn Fn(&str) -> Response<Full<Bytes>> + Send + Sync>;

/// Serves plain HTTP forever.
pub(crate) async fn serve(listener: TcpListener, handler: HealthHandler) {
    let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    loop {
        let Ok(slot) = Arc::clone(&slots).acquire_owned().await else {
            return;
        };
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                // Most likely out of file descriptors; retry after a delay.
                tracing::debug!(%error, "cannot accept a health check connection");
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        let handler = Arc::clone(&handler);
        daemon::spawn(async move {
            let service = service_fn(|request: hyper::Request<Incoming>| {
                let response = handler(request.uri().path());
                async move { Ok::<_, Infallible>(response) }
            });
            let mut http = hyper::server::conn::http1::Builder::new();
            http.timer(TokioTimer::new()).header_read_timeout(HEADER_READ_TIMEOUT);
            if let Err(error) = http.serve_connection(TokioIo::new(stream), service).await {
                tracing::debug!(%error, "health check connection failed");
            }
            drop(slot);
        });
    }
}

fn health_response(check: &ServiceHealth) -> Response<Full<Bytes>> {
    let body = json!({
        "service": { "namespace": check.namespace, "name": check.name },
        "localEndpoints": check.local_endpoints,
        // Responding proves liveness; failed rule syncs are retried.
        "serviceProxyHealthy": true,
    });
    let mut response = Response::new(Full::new(Bytes::from(body.to_string())));
    *response.status_mut() = match check.local_endpoints {
        0 => hyper::StatusCode::SERVICE_UNAVAILABLE,
        _ => hyper::StatusCode::OK,
    };
    let headers = response.headers_mut();
    headers.insert(
        "Content-Type",
        hyper::header::HeaderValue::from_static("application/json"),
    );
    headers.insert(
        "X-Content-Type-Options",
        hyper::header::HeaderValue::from_static("nosniff"),
    );
    headers.insert("X-Load-Balancing-Endpoint-Weight", check.local_endpoints.into());
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    fn service(policy: &str) -> Service {
        let spec = json!({"type": "LoadBalancer", "externalTrafficPolicy": policy, "healthCheckNodePort": 32000});
        serde_json::from_value(json!({"metadata": {"namespace": "default", "name": "web"}, "spec": spec})).unwrap()
    }

    #[test]
    fn only_local_ready_endpoints_count() {
        let slice = json!({"metadata": {}, "addressType": "IPv4", "endpoints": [
            {"addresses": ["10.0.0.1"], "nodeName": "n1"},
            {"addresses": ["10.0.0.1"], "nodeName": "n1", "conditions": {"ready": true}},
            {"addresses": ["10.0.0.2"], "nodeName": "n1", "conditions": {"ready": false}},
            {"addresses": ["10.0.0.3"], "nodeName": "n2"}]});
        let slices = [Arc::new(serde_json::from_value(slice).unwrap())];
        let (port, found) = service_health(&service("Local"), &slices, "n1").unwrap();
        assert_eq!((port, found.local_endpoints), (32000, 1));
        assert_eq!(service_health(&service("Cluster"), &slices, "n1"), None);
    }

    async fn ask(port: u16) -> std::io::Result<String> {
        let mut stream = tokio::net::TcpStream::connect(("127.0.0.1", port)).await?;
        stream
            .write_all(b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
            .await?;
        let mut text = String::new();
        stream.read_to_string(&mut text).await?;
        Ok(text)
    }

    #[tokio::test]
    async fn health_check_ports_are_opened_updated_and_closed() {
        let reserved = testing::ReservedPort::reserve();
        let port = reserved.number();
        let wanted = |local_endpoints| {
            BTreeMap::from([(
                port,
                ServiceHealth {
                    namespace: "ns".into(),
                    name: "web".into(),
                    local_endpoints,
                },
            )])
        };
        let mut checks = HealthCheckServers::default();
        checks.apply(wanted(2)).await;
        let text = ask(port).await.unwrap();
        assert!(
            text.starts_with("HTTP/1.1 200 ") && text.contains("\"localEndpoints\":2"),
            "{text}"
        );
        checks.apply(wanted(0)).await;
        assert!(ask(port).await.unwrap().starts_with("HTTP/1.1 503 "));
        checks.apply(BTreeMap::new()).await;
        while ask(port).await.is_ok() {
            tokio::task::yield_now().await;
        }
    }
}
