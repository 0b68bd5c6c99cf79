//! The HTTP and HTTPS client that the daemons and `keelson` share. Connections are pooled; the caller follows
//! redirects. kube-apiserver has its own client, which can resolve Services.

use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Full, Limited};
use hyper_rustls::builderstates::WantsProtocols1;
use hyper_rustls::{FixedServerNameResolver, HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore};

use crate::proxy::ProxyConnector;
use crate::system_cas;

/// How long an idle connection is kept.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Clone, Copy, Debug)]
pub struct ResponseLimits {
    /// The timeout from connecting to the last byte.
    pub time: Duration,
    /// The maximum body size in bytes.
    pub size: usize,
}

/// An HTTP client. Clones share the connection pool.
#[derive(Clone, Debug)]
pub struct PooledHttpClient {
    client: Client<HttpsConnector<ProxyConnector>, Full<Bytes>>,
    proxy: ProxyConnector,
    limits: ResponseLimits,
}

impl PooledHttpClient {
    pub fn new(tls: ClientConfig, limits: ResponseLimits) -> Self {
        Self::with_proxy(tls, ProxyConnector::default(), limits)
    }

    pub fn with_proxy(tls: ClientConfig, proxy: ProxyConnector, limits: ResponseLimits) -> Self {
        Self::from_builder(
            HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http(),
            proxy,
            limits,
        )
    }

    /// A client that verifies every server's certificate against `name`, regardless of the URL.
    pub fn with_server_name(tls: ClientConfig, name: ServerName<'static>, limits: ResponseLimits) -> Self {
        let builder = HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http();
        Self::from_builder(
            builder.with_server_name_resolver(FixedServerNameResolver::new(name)),
            ProxyConnector::default(),
            limits,
        )
    }

    fn from_builder(
        builder: HttpsConnectorBuilder<WantsProtocols1>,
        proxy: ProxyConnector,
        limits: ResponseLimits,
    ) -> Self {
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(POOL_IDLE_TIMEOUT)
            .build(builder.enable_http1().wrap_connector(proxy.clone()));
        Self { client, proxy, limits }
    }

    /// Sends a request with an absolute URL and reads the whole response.
    ///
    /// # Errors
    ///
    /// If there is no response within the limits. The caller checks the status code.
    pub async fn send(&self, mut request: Request<Full<Bytes>>) -> Result<Response<Bytes>> {
        self.proxy.authorize(&mut request);
        let ResponseLimits { time, size } = self.limits;
        let exchange = async {
            let (head, body) = self.client.request(request).await?.into_parts();
            let body = Limited::new(body, size).collect().await;
            let body = body
                .map_err(|error| anyhow!(error))
                .context("cannot read the response")?;
            Ok(Response::from_parts(head, body.to_bytes()))
        };
        let response = tokio::time::timeout(time, exchange).await;
        response.unwrap_or_else(|_| Err(anyhow!("no response within {time:?}")))
    }
}

/// A TLS configuration that trusts these CAs and has no client certificate.
///
/// # Errors
///
/// If the crypto provider was built without a required TLS version.
pub fn tls_config_with_roots(authorities: RootCertStore) -> Result<ClientConfig> {
    let provider = rustls::crypto::ring::default_provider();
    let builder = ClientConfig::builder_with_provider(provider.into()).with_safe_default_protocol_versions()?;
    Ok(builder.with_root_certificates(authorities).with_no_client_auth())
}

/// The system's trusted CAs.
pub fn system_roots() -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(system_cas::ca_certificates().iter().cloned());
    roots
}

/// The TLS error that caused a request to fail, if any.
pub fn tls_error(error: &anyhow::Error) -> Option<&rustls::Error> {
    error.chain().find_map(|cause| {
        let mut cause = cause.downcast_ref::<std::io::Error>()?.get_ref()?;
        loop {
            match cause.downcast_ref::<std::io::Error>() {
                Some(within) => cause = within.get_ref()?,
                None => return cause.downcast_ref::<rustls::Error>(),
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    use super::*;

    const LIMITS: ResponseLimits = ResponseLimits {
        time: Duration::from_secs(20),
        size: 5,
    };

    fn get(url: &str) -> Request<Full<Bytes>> {
        Request::get(url).body(Full::default()).unwrap()
    }

    /// Responds to successive requests on one connection with these bodies.
    async fn serve(mut stream: impl tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin, bodies: &[&str]) {
        for body in bodies {
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                request.push(stream.read_u8().await.unwrap());
            }
            let response = format!("HTTP/1.1 404 Not Found\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    }

    #[tokio::test]
    async fn connection_is_reused_and_responses_are_limited() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/a?b", listener.local_addr().unwrap());
        let server = tokio::spawn(async move { serve(listener.accept().await.unwrap().0, &["small", "larger"]).await });
        let web = PooledHttpClient::new(tls_config_with_roots(RootCertStore::empty()).unwrap(), LIMITS);
        let response = web.send(get(&url)).await.unwrap();
        assert_eq!((response.status().as_u16(), &response.body()[..]), (404, &b"small"[..]));
        let error = web.send(get(&url)).await.unwrap_err();
        assert_eq!(format!("{error:#}"), "cannot read the response: length limit exceeded");
        server.await.unwrap();
    }

    #[tokio::test]
    async fn untrusted_certificate_is_distinguished_from_an_unreachable_server() {
        let key = rcgen::generate_simple_self_signed(["one".to_owned()]).unwrap();
        let (certificate, secret) = (key.cert.der().clone(), key.signing_key.serialize_der());
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(
                vec![certificate.clone()],
                rustls::pki_types::PrivatePkcs8KeyDer::from(secret).into(),
            )
            .unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}/", listener.local_addr().unwrap());
        let server = tokio::spawn(async move {
            let acceptor = TlsAcceptor::from(Arc::new(config));
            let refused = acceptor.accept(listener.accept().await.unwrap().0).await;
            assert!(refused.is_err());
            let stream = acceptor.accept(listener.accept().await.unwrap().0).await;
            serve(stream.unwrap(), &["known"]).await;
        });
        let stranger = PooledHttpClient::new(tls_config_with_roots(RootCertStore::empty()).unwrap(), LIMITS);
        let error = stranger.send(get(&url)).await.unwrap_err();
        assert!(
            matches!(tls_error(&error), Some(rustls::Error::InvalidCertificate(_))),
            "{error:#}"
        );
        let mut roots = RootCertStore::empty();
        roots.add(certificate).unwrap();
        let friend = PooledHttpClient::with_server_name(
            tls_config_with_roots(roots).unwrap(),
            "one".try_into().unwrap(),
            LIMITS,
        );
        assert_eq!(&friend.send(get(&url)).await.unwrap().into_body()[..], b"known");
        server.await.unwrap();
        let away = friend.send(get("http://127.0.0.1:1/")).await.unwrap_err();
        assert!(tls_error(&away).is_none(), "{away:#}");
    }
}
