//! The plain HTTP health port, for local checks such as kubeadm's. It serves nothing else.

use bytes::Bytes;
use daemon::failure_log::FailureLog;
use daemon::health::HealthChecks;
use http::{HeaderValue, Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

/// Further connections wait in the listen backlog.
const MAX_CONNECTIONS: usize = 16;
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(10);
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Serves until `stop`. Pods run even if the port cannot be bound.
pub(crate) async fn serve(address: SocketAddr, health: HealthChecks, stop: CancellationToken) {
    let failure_log = FailureLog::new(
        "serve the kubelet's health on healthzPort",
        "free the port, or set healthzPort to another port, or to 0 to disable it",
    );
    loop {
        match TcpListener::bind(address).await {
            Ok(listener) => {
                failure_log.succeeded();
                return accept(listener, health, stop).await;
            }
            Err(error) => failure_log.failed(&format!("{address}: {error}")),
        }
        let pause = tokio::time::sleep(BIND_RETRY_INTERVAL);
        if stop.run_until_cancelled(pause).await.is_none() {
            return;
        }
    }
}

async fn accept(listener: TcpListener, health: HealthChecks, stop: CancellationToken) {
    let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    while let Some(Ok(slot)) = stop.run_until_cancelled(slots.clone().acquire_owned()).await {
        let stream = match stop.run_until_cancelled(listener.accept()).await {
            None => return,
            Some(Ok((stream, _))) => stream,
            Some(Err(error)) => {
                // Out of file descriptors, or the connection was aborted.
                tracing::debug!(%error, "cannot accept on healthzPort");
                tokio::time::sleep(Duration::from_millis(50)).await;
                continue;
            }
        };
        let health = health.clone();
        daemon::spawn(async move {
            let _slot = slot;
            let service = service_fn(|request: Request<Incoming>| {
                let response = health_response(&health, request.uri());
                async { Ok::<_, Infallible>(response) }
            });
            let mut server = hyper::server::conn::http1::Builder::new();
            server
                .timer(TokioTimer::new())
                .header_read_timeout(HEADER_READ_TIMEOUT)
                .keep_alive(false);
            if let Err(error) = server.serve_connection(TokioIo::new(stream), service).await {
                tracing::debug!(%error, "a connection to healthzPort failed");
            }
        });
    }
}

fn health_response(health: &HealthChecks, uri: &http::Uri) -> Response<Full<Bytes>> {
    let is_health = uri.path().split('/').nth(1) == Some("healthz");
    let response = is_health.then(|| health.respond(uri.path(), uri.query().unwrap_or_default()));
    let (status, text) = response
        .flatten()
        .unwrap_or_else(|| (404, "404 page not found\n".to_owned()));
    let mut response = Response::new(Full::from(text));
    *response.status_mut() = StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let headers = response.headers_mut();
    headers.insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("text/plain; charset=utf-8"),
    );
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;

    #[tokio::test]
    async fn only_health_is_served() -> anyhow::Result<()> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let stop = CancellationToken::new();
        let serving = tokio::spawn(accept(listener, HealthChecks::new(), stop.clone()));
        for (path, first, last) in [
            ("/healthz", "HTTP/1.1 200 OK", "ok"),
            ("/healthz?verbose", "HTTP/1.1 200 OK", "healthz check passed"),
            ("/metrics", "HTTP/1.1 404 Not Found", "404 page not found"),
            ("/readyz", "HTTP/1.1 404 Not Found", "404 page not found"),
        ] {
            let mut stream = TcpStream::connect(address).await?;
            let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n");
            stream.write_all(request.as_bytes()).await?;
            let mut text = String::new();
            stream.read_to_string(&mut text).await?;
            assert_eq!(text.lines().next(), Some(first), "{path}");
            assert_eq!(text.lines().last(), Some(last), "{path}");
        }
        stop.cancel();
        Ok(serving.await?)
    }
}
