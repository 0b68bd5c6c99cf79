//! gRPC over local Unix sockets, to and from CSI drivers and device plugins. Their few messages are hand-written and
//! share one generic call.

mod authority;

use http::uri::PathAndQuery;
use http::{Request as HttpRequest, Response};
use hyper::body::Incoming;
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::time::Duration;
use tokio::net::UnixListener;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstCodec;

/// Same value as upstream.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);

/// Connects on first use, and again after the plugin restarts.
#[derive(Clone, Debug)]
pub struct PluginClient(Channel);

impl PluginClient {
    /// # Errors
    ///
    /// If the path is not a valid socket endpoint.
    pub fn new(path: &Path) -> Result<Self, Status> {
        let endpoint = Endpoint::from_shared(format!("unix://{}", path.display()));
        let endpoint = endpoint.map_err(|error| Status::invalid_argument(format!("{}: {error}", path.display())))?;
        Ok(Self(endpoint.connect_lazy()))
    }

    /// Makes a unary call.
    pub async fn call<I, O>(&self, call: &'static str, request: I) -> Result<O, Status>
    where
        I: Message + Send + Sync + 'static,
        O: Message + Default + Send + Sync + 'static,
    {
        let mut grpc = Grpc::new(self.0.clone());
        let answer = async {
            let ready = grpc.ready().await;
            ready.map_err(|error| Status::unavailable(format!("{error}")))?;
            let codec = ProstCodec::<I, O>::default();
            grpc.unary(Request::new(request), PathAndQuery::from_static(call), codec)
                .await
        };
        let answer = tokio::time::timeout(CALL_TIMEOUT, answer).await;
        let late = |_| Status::deadline_exceeded(format!("no response within {} s", CALL_TIMEOUT.as_secs()));
        Ok(answer.map_err(late)??.into_inner())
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
        ready.map_err(|error| Status::unavailable(format!("{error}")))?;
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
pub async fn serve<A, F>(listener: UnixListener, stop: CancellationToken, answer: A) -> io::Result<()>
where
    A: Fn(HttpRequest<Incoming>) -> F + Clone + Send + 'static,
    F: Future<Output = Response<Body>> + Send + 'static,
{
    while let Some(accepted) = stop.run_until_cancelled(listener.accept()).await {
        let (stream, _) = accepted?;
        let (answer, stop) = (answer.clone(), stop.clone());
        let service = service_fn(move |request| {
            let answer = answer(request);
            async { Ok::<_, Infallible>(answer.await) }
        });
        let (reader, writer) = stream.into_split();
        let stream = TokioIo::new(tokio::io::join(authority::rewritten(reader), writer));
        let connection = Builder::new(TokioExecutor::new())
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
pub(crate) async fn unary<I, O>(
    request: HttpRequest<Incoming>,
    answer: impl FnOnce(I) -> Result<O, Status>,
) -> Response<Body>
where
    I: Message + Default + 'static,
    O: Message + 'static,
{
    let mut answer = Some(answer);
    let service = tower::service_fn(|request: tonic::Request<I>| {
        // A unary service is called only once.
        let answer = answer.take().map(|answer| answer(request.into_inner()));
        let answer = answer.unwrap_or_else(|| Err(Status::internal("unary handler called twice")));
        async { answer.map(tonic::Response::new) }
    });
    let codec = tonic_prost::ProstCodec::<O, I>::default();
    tonic::server::Grpc::new(codec).unary(service, request).await
}
