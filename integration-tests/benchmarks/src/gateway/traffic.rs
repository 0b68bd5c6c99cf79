//! The backend and the clients. Both do as little as possible, to leave the CPU to the proxies.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::Request;
use http_body_util::{BodyExt, Empty};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use mutual_tls::insecure::AcceptAnyServerVerifier;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;

use crate::process::all;

pub const HOST: &str = "shop.test";
pub const PAGE_BYTES: usize = 1_000;
pub const DOWNLOAD_BYTES: usize = 64 << 20;
/// The end of a page, by which clients recognize a complete response.
const END: &[u8] = b"</html>\n";
/// The delay before the first request of a paced run.
const START_DELAY: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientProtocol {
    Http,
    Https,
    Http2,
}

/// Responds to every request with the same page until the process exits.
pub async fn serve(address: SocketAddr) -> Result<()> {
    let listener = TcpListener::bind(address).await.context("listen as the service")?;
    let mut response =
        format!("HTTP/1.1 200 OK\r\ncontent-type: text/html\r\ncontent-length: {PAGE_BYTES}\r\n\r\n").into_bytes();
    response.resize(response.len() + PAGE_BYTES - END.len(), b' ');
    response.extend(END);
    let response: Arc<[u8]> = response.into();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let response = response.clone();
            // The task ends when its connection closes.
            tokio::spawn(async move { answer_all(stream, &response).await });
        }
    });
    Ok(())
}

async fn answer_all(mut stream: TcpStream, response: &[u8]) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    let mut request = [0; 4096];
    let mut length = 0;
    loop {
        match stream.read(&mut request[length..]).await? {
            0 => return Ok(()),
            more => length += more,
        }
        if request[..length].ends_with(b"\r\n\r\n") {
            if request.starts_with(b"GET /download ") {
                stream
                    .write_all(format!("HTTP/1.1 200 OK\r\ncontent-length: {DOWNLOAD_BYTES}\r\n\r\n").as_bytes())
                    .await?;
                let chunk = vec![0; 1 << 20];
                for _ in 0..DOWNLOAD_BYTES / chunk.len() {
                    stream.write_all(&chunk).await?;
                }
            } else {
                stream.write_all(response).await?;
            }
            length = 0;
        }
    }
}

/// An open HTTP/1.1 connection.
pub struct Http1Client(Box<dyn Stream>);

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

async fn secure(address: SocketAddr, protocol: &[u8]) -> Result<impl Stream + use<>> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let mut config = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(AcceptAnyServerVerifier::verifier())
        .with_no_client_auth();
    config.alpn_protocols = vec![protocol.to_vec()];
    let name = ServerName::try_from(HOST)?;
    Ok(TlsConnector::from(Arc::new(config)).connect(name, stream).await?)
}

impl Http1Client {
    pub async fn connect(address: SocketAddr, speaks: ClientProtocol) -> Result<Self> {
        if speaks == ClientProtocol::Https {
            return Ok(Self(Box::new(secure(address, b"http/1.1").await?)));
        }
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(Self(Box::new(stream)))
    }

    /// Reads a body of [`DOWNLOAD_BYTES`].
    pub async fn download(self) -> Result<()> {
        let (mut requests, connection) = http1::handshake(TokioIo::new(self.0)).await?;
        tokio::spawn(connection);
        let request = Request::get("/download")
            .header("host", HOST)
            .body(Empty::<Bytes>::new())?;
        let (mut body, mut length) = (requests.send_request(request).await?.into_body(), 0);
        while let Some(frame) = body.frame().await {
            length += frame?.data_ref().map_or(0, Bytes::len);
        }
        ensure!(length == DOWNLOAD_BYTES, "the download had {length} bytes");
        Ok(())
    }

    /// Requests a page and reads the whole response. Returns whether the status was 200.
    pub async fn get(&mut self, host: &str, path: &str) -> Result<bool> {
        let request = format!("GET {path} HTTP/1.1\r\nhost: {host}\r\nuser-agent: bench/1\r\naccept: */*\r\n\r\n");
        self.0.write_all(request.as_bytes()).await?;
        // TLS may buffer a part.
        self.0.flush().await?;
        let mut response = [0; 4096];
        let mut length = 0;
        loop {
            let more = self.0.read(&mut response[length..]).await?;
            ensure!(
                more > 0,
                "the connection ended: {}",
                String::from_utf8_lossy(&response[..length])
            );
            length += more;
            if response[..length].ends_with(END) {
                return Ok(response.starts_with(b"HTTP/1.1 200"));
            }
            // The proxy's one-line error response.
            if !response.starts_with(b"HTTP/1.1 200")
                && response[..length].ends_with(b"\n")
                && !response[..length].ends_with(b"\r\n")
            {
                return Ok(false);
            }
        }
    }
}

#[derive(Clone, Copy)]
pub struct TrafficPlan {
    pub speaks: ClientProtocol,
    pub requests: usize,
    /// The number of connections, and of concurrent requests on each.
    pub users: (usize, usize),
    /// The interval between requests across all clients; zero for a closed loop.
    pub pace: Duration,
}

/// Sends the requests and returns their latencies. Fails on any response other than the page.
pub async fn send_requests(address: SocketAddr, load: TrafficPlan) -> Result<Vec<Duration>> {
    let next = AtomicUsize::new(0);
    // Handshakes are finished by then, so they do not count toward the first latencies.
    let started = Instant::now()
        + if load.pace.is_zero() {
            Duration::ZERO
        } else {
            START_DELAY
        };
    let next_request = async || -> Option<Instant> {
        let number = next.fetch_add(1, Ordering::Relaxed);
        let due = started + load.pace * u32::try_from(number).ok()?;
        if due > Instant::now() {
            tokio::time::sleep_until(due.into()).await;
        }
        (number < load.requests).then(|| if load.pace.is_zero() { Instant::now() } else { due })
    };
    let one = async || -> Result<Vec<Duration>> {
        let mut times = Vec::new();
        let mut user = Http1Client::connect(address, load.speaks).await?;
        while let Some(due) = next_request().await {
            ensure!(user.get(HOST, "/").await?, "expected a page");
            times.push(due.elapsed());
        }
        Ok(times)
    };
    let several = async || -> Result<Vec<Duration>> {
        let stream = TokioIo::new(secure(address, b"h2").await?);
        let (requests, connection) = http2::handshake(TokioExecutor::new(), stream).await?;
        tokio::spawn(connection);
        let one = async || -> Result<Vec<Duration>> {
            let (mut requests, mut times) = (requests.clone(), Vec::new());
            while let Some(due) = next_request().await {
                let request = Request::get(format!("https://{HOST}/")).header("user-agent", "bench/1");
                let response = requests.send_request(request.body(Empty::<Bytes>::new())?).await?;
                ensure!(response.status().is_success(), "expected a page: {}", response.status());
                ensure!(
                    response.into_body().collect().await?.to_bytes().len() == PAGE_BYTES,
                    "half a page"
                );
                times.push(due.elapsed());
            }
            Ok(times)
        };
        Ok(all((0..load.users.1).map(|_| one())).await?.concat())
    };
    let connections = 0..load.users.0;
    Ok(match load.speaks {
        ClientProtocol::Http2 => all(connections.map(|_| several())).await?.concat(),
        _ => all(connections.map(|_| one())).await?.concat(),
    })
}
