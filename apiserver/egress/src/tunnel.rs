//! Tunnels through a proxy with HTTP CONNECT.

use std::path::PathBuf;
use std::sync::Arc;

use http_client::proxy::{host_port, request_tunnel};
use rustls::ClientConfig;
use tokio::net::{TcpStream, UnixStream};

use super::connect::{ByteStream, CONNECT_TIMEOUT, ConnectError, handshake};

/// The proxy of an egress selection, such as a Konnectivity server.
#[derive(Debug)]
pub(super) enum TunnelProxy {
    Unix(PathBuf),
    Tcp {
        host: String,
        port: u16,
        tls: Option<Arc<ClientConfig>>,
    },
}

impl TunnelProxy {
    /// A connection to the host, whose name the proxy resolves.
    pub(super) async fn open(&self, host: &str, port: u16) -> Result<Box<dyn ByteStream>, ConnectError> {
        let open = async {
            let mut stream = self.connect().await?;
            request_tunnel(&mut stream, host, port, None)
                .await
                .map_err(|error| ConnectError::Proxy(error.to_string()))?;
            Ok(stream)
        };
        let opened = tokio::time::timeout(CONNECT_TIMEOUT, open).await;
        opened.map_err(|_| ConnectError::Proxy("i/o timeout".into()))?
    }

    async fn connect(&self) -> Result<Box<dyn ByteStream>, ConnectError> {
        match self {
            Self::Unix(path) => match UnixStream::connect(path).await {
                Ok(stream) => Ok(Box::new(stream)),
                Err(error) => Err(ConnectError::Proxy(format!("dial unix {}: {error}", path.display()))),
            },
            Self::Tcp { host, port, tls } => {
                let address = host_port(host, *port);
                let failed =
                    |error: &dyn std::fmt::Display| ConnectError::Proxy(format!("dial tcp {address}: {error}"));
                let tcp = TcpStream::connect(&address).await.map_err(|error| failed(&error))?;
                let _ = tcp.set_nodelay(true);
                let Some(tls) = tls else { return Ok(Box::new(tcp)) };
                let secured = handshake(Box::new(tcp), host, tls).await;
                Ok(Box::new(secured.map_err(|error| failed(&error))?))
            }
        }
    }
}
