//! Tunnels through a proxy with HTTP CONNECT.

use std::path::PathBuf;
use std::sync::Arc;

use rustls::ClientConfig;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};

use super::connect::{ByteStream, CONNECT_TIMEOUT, ConnectError, handshake};
use super::host_port;

/// Maximum size of the proxy's response to CONNECT, in bytes.
const MAX_RESPONSE_HEAD: usize = 8 << 10;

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
            request_tunnel(&mut *stream, host, port, None).await?;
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

/// Asks the proxy at the other end of the stream to connect it to the host. `credentials` are in base64.
pub(super) async fn request_tunnel(
    stream: &mut dyn ByteStream,
    host: &str,
    port: u16,
    credentials: Option<&str>,
) -> Result<(), ConnectError> {
    let broken = |error: std::io::Error| ConnectError::Proxy(error.to_string());
    let target = host_port(host, port);
    let credentials = credentials
        .map(|own| format!("Proxy-Authorization: Basic {own}\r\n"))
        .unwrap_or_default();
    let request = format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{credentials}\r\n");
    stream.write_all(request.as_bytes()).await.map_err(broken)?;
    stream.flush().await.map_err(broken)?;
    let mut head = Vec::new();
    // Do not read past the header: the following bytes come from the target.
    while !head.ends_with(b"\r\n\r\n") {
        if head.len() == MAX_RESPONSE_HEAD {
            return Err(ConnectError::Proxy("the response header is too large".into()));
        }
        head.push(stream.read_u8().await.map_err(broken)?);
    }
    let line = String::from_utf8_lossy(&head);
    let line = line.lines().next().unwrap_or_default();
    match line.split(' ').nth(1) {
        Some("200") => Ok(()),
        _ => Err(ConnectError::Proxy(line.to_owned())),
    }
}
