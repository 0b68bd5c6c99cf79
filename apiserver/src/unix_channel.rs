//! gRPC channels to plugins on this host.

use std::time::Duration;

use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;
use tonic::transport::{Channel, Endpoint, Uri};

/// Connects on first use, and again after a failure. A socket that begins with `@` is abstract.
pub(crate) fn lazy(socket: &str, timeout: Duration) -> Channel {
    let path = socket
        .strip_prefix('@')
        .map_or_else(|| socket.to_owned(), |name| format!("\0{name}"));
    let connect = move |_: Uri| {
        let path = path.clone();
        async move { UnixStream::connect(path).await.map(TokioIo::new) }
    };
    // The address is never resolved: the connector dials the socket.
    let endpoint = Endpoint::from_static("http://localhost")
        .connect_timeout(timeout)
        .timeout(timeout);
    endpoint.connect_with_connector_lazy(tower::service_fn(connect))
}
