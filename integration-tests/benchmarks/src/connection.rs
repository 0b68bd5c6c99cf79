//! A client connection as client libraries make it: HTTP/2 over TLS with a client certificate.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::{HeaderValue, Request, StatusCode, header};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::ClientConfig;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::load::BenchRequest;

#[derive(Clone)]
pub struct ClientCredentials(Arc<ClientConfig>);

impl ClientCredentials {
    pub fn load(authority: &Path, certificate: &Path, key: &Path) -> Result<Self> {
        let certificate = CertificateDer::from_pem_file(certificate).context("read the client certificate")?;
        let key = PrivateKeyDer::from_pem_file(key).context("read the client key")?;
        Self::new(authority, certificate, key)
    }

    pub fn new(authority: &Path, certificate: CertificateDer<'static>, key: PrivateKeyDer<'static>) -> Result<Self> {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(authority).context("read the CA certificate")?)?;
        let mut config = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_client_auth_cert(vec![certificate], key)?;
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(Self(Arc::new(config)))
    }
}

/// An open connection; clones share it.
#[derive(Clone)]
pub struct ApiConnection {
    requests: SendRequest<Full<Bytes>>,
    authority: String,
}

impl ApiConnection {
    pub async fn open(address: SocketAddr, credentials: &ClientCredentials) -> Result<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let name = ServerName::IpAddress(address.ip().into());
        let stream = TlsConnector::from(credentials.0.clone()).connect(name, stream).await?;
        let (requests, connection) = Builder::new(TokioExecutor::new())
            .initial_stream_window_size(4 << 20)
            .initial_connection_window_size(16 << 20)
            .handshake(TokioIo::new(stream))
            .await?;
        // The task ends with the last clone of `requests`; requests in flight then report the error themselves.
        tokio::spawn(connection);
        Ok(Self {
            requests,
            authority: address.to_string(),
        })
    }

    /// Sends a request and returns before the response body is read.
    pub async fn stream(&self, call: BenchRequest) -> Result<(StatusCode, Incoming)> {
        let mut request = Request::new(Full::new(call.body));
        *request.uri_mut() = format!("https://{}{}", self.authority, call.path).parse()?;
        *request.method_mut() = call.method;
        let headers = request.headers_mut();
        headers.insert(header::ACCEPT, HeaderValue::from_str(&call.accept)?);
        headers.insert(header::USER_AGENT, HeaderValue::from_static("bench/1"));
        if !call.content_type.is_empty() {
            headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(call.content_type));
        }
        let mut requests = self.requests.clone();
        requests.ready().await?;
        let (head, body) = requests.send_request(request).await?.into_parts();
        Ok((head.status, body))
    }

    /// The body of the response, which must be a success.
    pub async fn succeed(&self, call: BenchRequest) -> Result<Bytes> {
        let what = format!("{} {}", call.method, call.path);
        let (status, response) = self.call(call).await.context(what.clone())?;
        ensure!(
            status.is_success(),
            "{what}: {status} {}",
            String::from_utf8_lossy(&response)
        );
        Ok(response)
    }

    pub async fn get(&self, path: &str) -> Result<serde_json::Value> {
        Ok(serde_json::from_slice(
            &self.succeed(BenchRequest::get(path, crate::load::JSON)).await?,
        )?)
    }

    /// Sends a request and reads the whole response.
    pub async fn call(&self, call: BenchRequest) -> Result<(StatusCode, Bytes)> {
        let (status, body) = self.stream(call).await?;
        Ok((status, body.collect().await?.to_bytes()))
    }
}
