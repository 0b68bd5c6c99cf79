//! A REST client that sends exact requests and returns whole responses, including what kubectl would hide.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use http::{HeaderMap, Request, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::ClientConfig;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::runtime::Runtime;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestRequest {
    pub method: String,
    /// Including the query.
    pub path: String,
    pub headers: Vec<(String, String)>,
    pub body: Bytes,
}

impl RestRequest {
    /// A request without a body that accepts JSON.
    pub fn new(method: &str, path: &str) -> Self {
        Self {
            method: method.to_owned(),
            path: path.to_owned(),
            headers: Vec::new(),
            body: Bytes::new(),
        }
        .header("accept", "application/json")
    }

    /// Sets a header, replacing any of the same name.
    #[must_use]
    pub fn header(mut self, name: &str, value: &str) -> Self {
        self.headers.retain(|(of, _)| of != name);
        self.headers.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Impersonates a user and groups.
    #[must_use]
    pub fn user(mut self, name: &str, groups: &[&str]) -> Self {
        self = self.header("impersonate-user", name);
        let groups = groups
            .iter()
            .map(|group| ("impersonate-group".to_owned(), (*group).to_owned()));
        self.headers.extend(groups);
        self
    }

    #[must_use]
    pub fn body(mut self, content_type: &str, body: impl Into<Bytes>) -> Self {
        self.body = body.into();
        self.header("content-type", content_type)
    }

    #[must_use]
    pub fn json(self, body: &Value) -> Self {
        self.body("application/json", body.to_string())
    }
}

#[derive(Debug, Clone)]
pub struct RestResponse {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl RestResponse {
    /// The body as JSON, or null.
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_default()
    }

    pub fn warnings(&self) -> Vec<String> {
        let values = self.headers.get_all("warning").iter();
        values
            .map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned())
            .collect()
    }
}

/// One user's connection. Clones share it.
#[derive(Clone)]
pub struct RestClient {
    runtime: Arc<Runtime>,
    requests: SendRequest<Full<Bytes>>,
    authority: String,
}

impl RestClient {
    /// `files` are the CA certificate, the client certificate and its key.
    pub fn connect(address: SocketAddr, files: [&Path; 3]) -> Result<Self> {
        let [authority, certificate, key] = files;
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(authority).context("read the CA certificate")?)?;
        let certificate = CertificateDer::from_pem_file(certificate).context("read the certificate")?;
        let key = PrivateKeyDer::from_pem_file(key).context("read the key")?;
        let mut config = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_client_auth_cert(vec![certificate], key)?;
        config.alpn_protocols = vec![b"h2".to_vec()];
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?;
        let open = async {
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            let name = ServerName::IpAddress(address.ip().into());
            let stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await?;
            let (requests, connection) = handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
            // Requests in flight report a broken connection themselves.
            tokio::spawn(connection);
            anyhow::Ok(requests)
        };
        let requests = runtime.block_on(async { timeout(CONNECT_TIMEOUT, open).await })??;
        Ok(Self {
            runtime: Arc::new(runtime),
            requests,
            authority: address.to_string(),
        })
    }

    async fn open(&self, call: &RestRequest) -> Result<(StatusCode, HeaderMap, Incoming)> {
        let uri = format!("https://{}{}", self.authority, call.path);
        let mut request = Request::builder().method(call.method.as_str()).uri(uri);
        for (name, value) in &call.headers {
            request = request.header(name, value);
        }
        let mut requests = self.requests.clone();
        requests.ready().await?;
        let response = requests
            .send_request(request.body(Full::new(call.body.clone()))?)
            .await?;
        let (head, body) = response.into_parts();
        Ok((head.status, head.headers, body))
    }

    async fn send(&self, call: &RestRequest) -> Result<RestResponse> {
        let (status, headers, body) = self.open(call).await?;
        Ok(RestResponse {
            status: status.as_u16(),
            headers,
            body: body.collect().await?.to_bytes(),
        })
    }

    /// Sends a request and waits for the whole response. Panics if the connection fails.
    pub fn call(&self, call: &RestRequest) -> RestResponse {
        let response = self.runtime.block_on(self.send(call));
        response.unwrap_or_else(|error| panic!("{} {}: {error:#}", call.method, call.path))
    }

    /// Like [`Self::call`], for a server that may be down.
    pub fn try_call(&self, call: &RestRequest, limit: Duration) -> Result<RestResponse> {
        self.runtime.block_on(async { timeout(limit, self.send(call)).await })?
    }

    /// Like [`Self::call`], for upstream's server, whose handlers may panic; that is reported as 504.
    pub fn call_upstream(&self, call: &RestRequest) -> RestResponse {
        match self.runtime.block_on(self.send(call)) {
            Ok(response) => response,
            Err(error) if format!("{error:#}").contains("stream error received") => RestResponse {
                status: 504,
                headers: HeaderMap::new(),
                body: Bytes::new(),
            },
            Err(error) => panic!("{} {}: {error:#}", call.method, call.path),
        }
    }

    /// Passes each watch event to `is_last` until it returns true. Fails if the watch ends first.
    pub fn follow(&self, call: &RestRequest, mut is_last: impl FnMut(Value) -> bool) -> Result<()> {
        self.runtime.block_on(async {
            let (status, _, mut body) = self.open(call).await?;
            let mut text = Vec::new();
            while let Some(frame) = body.frame().await {
                text.extend_from_slice(frame?.data_ref().map_or(&[], |data| data.as_ref()));
                while let Some(end) = text.iter().position(|byte| *byte == b'\n') {
                    let line: Vec<u8> = text.drain(..=end).collect();
                    let event =
                        serde_json::from_slice(&line).with_context(|| String::from_utf8_lossy(&line).into_owned())?;
                    if is_last(event) {
                        return Ok(());
                    }
                }
            }
            anyhow::bail!("the watch ended with {status}")
        })
    }

    /// The events of a watch, up to the first for which `is_last` returns true.
    pub fn watch(&self, call: &RestRequest, is_last: impl Fn(&Value) -> bool) -> Vec<Value> {
        let mut events = Vec::new();
        let followed = self.follow(call, |event| {
            events.push(event);
            events.last().is_some_and(&is_last)
        });
        followed.unwrap_or_else(|error| panic!("{} {}: {error:#} after {events:?}", call.method, call.path));
        events
    }
}
