//! HTTP CONNECT.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::host_port;

/// Maximum size of the proxy's response, in bytes.
const MAX_RESPONSE_HEAD: usize = 8 << 10;

/// Asks the proxy at the other end of the stream to connect it to the host.
///
/// # Errors
/// The proxy's status line, if it refuses.
pub async fn request_tunnel(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    host: &str,
    port: u16,
    authorization: Option<&str>,
) -> io::Result<()> {
    let target = host_port(host, port);
    let authorization = authorization
        .map(|value| format!("Proxy-Authorization: {value}\r\n"))
        .unwrap_or_default();
    let request = format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{authorization}\r\n");
    stream.write_all(request.as_bytes()).await?;
    stream.flush().await?;
    let mut head = Vec::new();
    // Do not read past the header: the following bytes come from the target.
    while !head.ends_with(b"\r\n\r\n") {
        if head.len() == MAX_RESPONSE_HEAD {
            return Err(io::Error::other("the response header is too large"));
        }
        head.push(stream.read_u8().await?);
    }
    let line = String::from_utf8_lossy(&head);
    let line = line.lines().next().unwrap_or_default();
    match line.split(' ').nth(1) {
        Some("200") => Ok(()),
        _ => Err(io::Error::other(line)),
    }
}
