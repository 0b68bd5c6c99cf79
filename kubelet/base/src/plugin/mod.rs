//! gRPC over local Unix sockets, to and from CSI drivers and device plugins. Their few messages are hand-written and
//! share one generic call.

mod authority;

use http::uri::PathAndQuery;
use http::{Request as HttpRequest, Response};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use std::convert::Infallible;
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::net::{UnixListener, UnixStream};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstCodec;

/// Limits for a connection to one of the kubelet's sockets.
const MAX_STREAMS: u32 = 200;
const MAX_HEADER_BYTES: u32 = 16 << 10;

/// Same value as upstream.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);

/// The size of `sun_path`, without its terminator.
const MAX_SOCKET_PATH: usize = 107;

/// Reaches a socket whose path is short in the plugin's container, but too long below the kubelet's root directory.
async fn connect_by_descriptor(path: PathBuf) -> io::Result<TokioIo<UnixStream>> {
    let socket = std::fs::File::options()
        .read(true)
        .custom_flags(libc::O_PATH)
        .open(path)?;
    UnixStream::connect(format!("/proc/self/fd/{}", socket.as_raw_fd()))
        .await
        .map(TokioIo::new)
}

/// Connects on first use, and again after the plugin restarts.
#[derive(Clone, Debug)]
pub struct PluginClient(Channel);

impl PluginClient {
    /// # Errors
    ///
    /// If the path is not a valid socket endpoint.
    pub fn new(path: &Path) -> Result<Self, Status> {
        if path.as_os_str().len() > MAX_SOCKET_PATH {
            let path = path.to_owned();
            let connector = tower::service_fn(move |_| connect_by_descriptor(path.clone()));
            return Ok(Self(
                Endpoint::from_static("http://localhost").connect_with_connector_lazy(connector),
            ));
        }
        let endpoint = Endpoint::from_shared(format!("unix://{}", path.display()));
        let endpoint = endpoint.map_err(|error| {
            Status::invalid_argument(format!("{}: {}", path.display(), daemon::error_chain(&error)))
        })?;
        Ok(Self(endpoint.connect_lazy()))
    }

    /// Whether a gRPC server is at the other end. Most plugins answer that they do not implement this call.
    pub(crate) async fn responds(&self) -> bool {
        let result = self.call::<(), ()>("/grpc.health.v1.Health/Check", ()).await;
        result
            .err()
            .is_none_or(|status| matches!(status.code(), tonic::Code::Unimplemented | tonic::Code::NotFound))
    }

    /// Makes a unary call.
    pub async fn call<I, O>(&self, call: &'static str, request: I) -> Result<O, Status>
    where
        I: Message + Send + Sync + 'static,
        O: Message + Default + Send + Sync + 'static,
    {
        let mut grpc = Grpc::new(self.0.clone());
        let result = async {
            let ready = grpc.ready().await;
            ready.map_err(|error| Status::unavailable(daemon::error_chain(&error)))?;
            let codec = ProstCodec::<I, O>::default();
            grpc.unary(Request::new(request), PathAndQuery::from_static(call), codec)
                .await
        };
        let result = tokio::time::timeout(CALL_TIMEOUT, result).await;
        let late = |_| Status::deadline_exceeded(format!("no response within {} s", CALL_TIMEOUT.as_secs()));
        Ok(result.map_err(late)??.into_inner())
    }

    /// Makes a server-streaming call.
    ///
    /// # Errors
    ///
    /// If the plugin is unreachable or returns an error.
    pub(crate) async fn stream<I, O>(&self, call: &'static str, request: I) -> Result<Streaming<O>, Status>
    where
        I: Message + Send + Sync + 'static,
        O: Message + Default + Send + Sync + 'static,
    {
        let mut grpc = Grpc::new(self.0.clone());
        let ready = grpc.ready().await;
        ready.map_err(|error| Status::unavailable(daemon::error_chain(&error)))?;
        let codec = ProstCodec::<I, O>::default();
        let answers = grpc.server_streaming(Request::new(request), PathAndQuery::from_static(call), codec);
        Ok(answers.await?.into_inner())
    }
}

/// Binds a socket, replacing one left by an earlier kubelet.
///
/// # Errors
///
/// If binding fails.
pub fn listen(path: &Path) -> io::Result<UnixListener> {
    // `bind` reports a missing directory or a file that could not be removed.
    let _ = std::fs::remove_file(path);
    UnixListener::bind(path)
}

/// Serves calls until `stop`.
///
/// # Errors
///
/// If accepting a connection fails.
pub async fn serve<A, F>(listener: UnixListener, stop: CancellationToken, respond: A) -> io::Result<()>
where
    A: Fn(HttpRequest<Incoming>) -> F + Clone + Send + 'static,
    F: Future<Output = Response<Body>> + Send + 'static,
{
    while let Some(accepted) = stop.run_until_cancelled(listener.accept()).await {
        let (stream, _) = accepted?;
        let (respond, stop) = (respond.clone(), stop.clone());
        let service = service_fn(move |request| {
            let response = respond(request);
            async { Ok::<_, Infallible>(response.await) }
        });
        let (reader, writer) = stream.into_split();
        let stream = TokioIo::new(tokio::io::join(authority::rewritten(reader), writer));
        let connection = http_server::http2_server(TokioExecutor::new(), MAX_STREAMS, MAX_HEADER_BYTES)
            .max_frame_size(authority::MAX_FRAME)
            .serve_connection(stream, service);
        daemon::spawn(async move {
            if let Some(Err(error)) = stop.run_until_cancelled(connection).await {
                tracing::debug!(?error, "a connection to a Unix socket of the kubelet failed");
            }
        });
    }
    Ok(())
}

/// Answers a unary call.
pub async fn unary<I, O>(request: HttpRequest<Incoming>, respond: impl FnOnce(I) -> Result<O, Status>) -> Response<Body>
where
    I: Message + Default + 'static,
    O: Message + 'static,
{
    let mut respond = Some(respond);
    let service = tower::service_fn(|request: tonic::Request<I>| {
        // A unary service is called only once.
        let result = respond.take().map(|respond| respond(request.into_inner()));
        let result = result.unwrap_or_else(|| Err(Status::internal("unary handler called twice")));
        async { result.map(tonic::Response::new) }
    });
    let codec = tonic_prost::ProstCodec::<O, I>::default();
    tonic::server::Grpc::new(codec).unary(service, request).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn socket_with_a_long_path_is_reached() {
        let directory = tempfile::tempdir().unwrap();
        let (short, long) = (directory.path().join("s"), directory.path().join("s".repeat(120)));
        let respond = |_| async { Status::unimplemented("unknown method").into_http() };
        tokio::spawn(serve(listen(&short).unwrap(), CancellationToken::new(), respond));
        std::fs::rename(&short, &long).unwrap();
        assert!(PluginClient::new(&long).unwrap().responds().await);
        assert!(!PluginClient::new(&short).unwrap().responds().await);
    }
}
