//! Serves HTTP/1 and HTTP/2 on a connection.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use daemon::Shutdown;
use http::header::{ALT_SVC, CONNECTION, HeaderValue};
use http::{Request, StatusCode};
use http_server::coalesce::{CoalescingPoller, CoalescingStream};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::net::TcpStream;

use super::client_hello::ReplayStream;
use super::stall::{SEND_TIMEOUT, StreamActivity};
use super::{ConnectionFuture, idle};
use crate::body::IncomingBody;
use crate::pool::AsyncStream;
use crate::proxy::{ConnectionInfo, HttpProxy, ProxyResponse};

/// The size limit for request headers, in bytes.
pub(super) const MAX_HEADER_BYTES: u32 = 64 << 10;
/// How long to wait for request headers, including those of the next request on a connection.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// Concurrent requests per connection.
pub(super) const MAX_CONCURRENT_STREAMS: u32 = 250;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClientProtocol {
    Http1,
    Http2,
}

/// Detects the HTTP version of a cleartext connection and returns the rewound stream; `None` if the client sends
/// nothing.
///
/// # Errors
///
/// If the connection fails.
pub(crate) async fn detect_protocol(mut stream: TcpStream) -> std::io::Result<Option<(ClientProtocol, ReplayStream)>> {
    // No HTTP/1 method starts like this; `PRI` is reserved for the HTTP/2 preface.
    const PREFACE: &[u8] = b"PRI";
    let mut first = Vec::new();
    // Read, not peeked: an unread byte would hide that the client has closed the connection.
    let reading = async {
        while first.len() < PREFACE.len() && PREFACE.starts_with(&first) {
            // Wait before allocating, so that a silent connection holds no buffer.
            stream.readable().await?;
            first.reserve(1024);
            if stream.read_buf(&mut first).await? == 0 {
                return Ok(false);
            }
        }
        std::io::Result::Ok(true)
    };
    if !tokio::time::timeout(IDLE_TIMEOUT, reading).await.unwrap_or(Ok(false))? {
        return Ok(None);
    }
    let protocol = if first.starts_with(PREFACE) {
        ClientProtocol::Http2
    } else {
        ClientProtocol::Http1
    };
    Ok(Some((protocol, ReplayStream::replaying(stream, first))))
}

/// Serves requests until the client disconnects or the gateway closes. `elsewhere` is the `Alt-Svc` header.
pub(crate) fn serve<S>(
    stream: S,
    protocol: ClientProtocol,
    connection: ConnectionInfo,
    elsewhere: Option<HeaderValue>,
    proxy: &Arc<HttpProxy>,
    closing: &Shutdown,
) -> ConnectionFuture
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let client = Arc::new(ClientConnection {
        info: connection,
        alt_svc: elsewhere,
        proxy: proxy.clone(),
        // Every request checks the token under a lock; a child token avoids contention between CPUs.
        closing: closing.child(),
    });
    match protocol {
        ClientProtocol::Http1 => serve_http1(stream, client),
        ClientProtocol::Http2 => Box::pin(serve_http2(stream, client)),
    }
}

/// State shared by the requests of a connection.
struct ClientConnection {
    info: ConnectionInfo,
    alt_svc: Option<HeaderValue>,
    proxy: Arc<HttpProxy>,
    closing: Shutdown,
}

impl ClientConnection {
    /// The future is large and hyper moves it several times, so callers box it.
    async fn handle(&self, request: Request<Incoming>) -> Result<ProxyResponse, Infallible> {
        let (parts, body) = request.into_parts();
        let body = IncomingBody::new(http_body_util::Either::Left(body), &parts.headers);
        let mut response = self.proxy.handle(Request::from_parts(parts, body), &self.info).await;
        if let Some(elsewhere) = &self.alt_svc {
            // A backend's own `Alt-Svc` header takes precedence.
            response
                .headers_mut()
                .entry(ALT_SVC)
                .or_insert_with(|| elsewhere.clone());
        }
        Ok(response)
    }
}

fn serve_http1(stream: impl AsyncStream + 'static, client: Arc<ClientConnection>) -> ConnectionFuture {
    idle::serve(stream, client.closing.clone(), move |request| {
        let client = client.clone();
        Box::pin(async move {
            let Ok(mut response) = client.handle(request).await;
            if client.closing.is_requested() && response.status() != StatusCode::SWITCHING_PROTOCOLS {
                let close = HeaderValue::from_static("close");
                response.headers_mut().insert(CONNECTION, close);
            }
            response
        })
    })
}

async fn serve_http2(stream: impl AsyncStream + 'static, client: Arc<ClientConnection>) -> anyhow::Result<()> {
    let activity = StreamActivity::new();
    let shared = (client.clone(), activity.clone());
    let service = service_fn(move |request: Request<Incoming>| {
        let (client, activity) = shared.clone();
        Box::pin(async move {
            let _wait = activity.wait_for_backend();
            client
                .handle(request)
                .await
                .map(|response| response.map(|body| activity.track(body)))
        })
    });
    let stream = CoalescingStream::new(stream);
    let mut poller = CoalescingPoller::new(stream.clone());
    let builder = http_server::http2_server(poller.executor(), MAX_CONCURRENT_STREAMS, MAX_HEADER_BYTES);
    let mut connection = pin!(builder.serve_connection(TokioIo::new(stream), service));
    tokio::select! {
        outcome = poll_fn(|cx| poller.poll(connection.as_mut(), cx)) => return Ok(outcome?),
        () = client.closing.cancelled() => connection.as_mut().graceful_shutdown(),
        () = activity.stalled_for(IDLE_TIMEOUT) => connection.as_mut().graceful_shutdown(),
    }
    tokio::select! {
        outcome = poll_fn(|cx| poller.poll(connection.as_mut(), cx)) => Ok(outcome?),
        () = activity.stalled_for(IDLE_TIMEOUT + SEND_TIMEOUT) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;

    use super::*;
    use crate::metrics::Metrics;
    use crate::plan::SocketKey;
    use crate::proxy::ProxySettings;

    #[tokio::test(start_paused = true)]
    async fn http2_with_an_incomplete_preface_is_closed() {
        let settings = ProxySettings {
            trusted: Vec::new(),
            https_port: 443,
            timeout: IDLE_TIMEOUT,
        };
        let metrics = Metrics::new(&daemon::metrics::registry()).unwrap();
        let proxy = Arc::new(HttpProxy::new(settings, Arc::default(), metrics, None));
        let connection = ConnectionInfo {
            socket: SocketKey::tcp(80),
            peer: std::net::IpAddr::from([127, 0, 0, 1]).into(),
            server_name: None,
            certificates: None,
            held: Arc::new(()),
        };
        let (mut client, server) = tokio::io::duplex(4096);
        client.write_all(b"PRI").await.unwrap();
        let serving = serve(
            server,
            ClientProtocol::Http2,
            connection,
            None,
            &proxy,
            &Shutdown::new(),
        );
        tokio::time::timeout(IDLE_TIMEOUT * 2, serving).await.unwrap().unwrap();
    }
}
