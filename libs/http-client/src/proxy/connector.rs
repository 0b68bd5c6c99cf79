//! A connector for hyper's pooled client that uses `HTTPS_PROXY` and `HTTP_PROXY`.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use http::header::PROXY_AUTHORIZATION;
use http::uri::Scheme;
use http::{Request, Uri};
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tower::{BoxError, Service, ServiceExt as _};

use super::{WebProxy, bare, host_port};

/// Opens TCP connections, so it goes below a TLS connector. The default uses no proxy.
#[derive(Clone, Debug, Default)]
pub struct ProxyConnector {
    https: Option<WebProxy>,
    http: Option<WebProxy>,
}

impl From<WebProxy> for ProxyConnector {
    fn from(proxy: WebProxy) -> Self {
        Self {
            https: Some(proxy.clone()),
            http: Some(proxy),
        }
    }
}

impl ProxyConnector {
    pub fn from_env() -> Self {
        Self {
            https: WebProxy::from_env("HTTPS_PROXY"),
            http: WebProxy::from_env("HTTP_PROXY"),
        }
    }

    /// Adds the proxy's credentials to a request that the proxy reads. In a tunnel, they would reach the server.
    pub fn authorize<B>(&self, request: &mut Request<B>) {
        let proxy = self.proxy_for(request.uri()).filter(|_| is_plain(request.uri()));
        if let Some(authorization) = proxy.and_then(|proxy| proxy.authorization.clone()) {
            request.headers_mut().insert(PROXY_AUTHORIZATION, authorization);
        }
    }

    fn proxy_for(&self, uri: &Uri) -> Option<&WebProxy> {
        let (host, port) = destination(uri);
        let proxy = if is_plain(uri) { &self.http } else { &self.https };
        proxy.as_ref().filter(|proxy| proxy.is_for(host, port))
    }

    async fn connect(self, uri: Uri) -> Result<TokioIo<ProxyStream>, BoxError> {
        let (host, port) = destination(&uri);
        let proxy = self.proxy_for(&uri);
        let tcp = match proxy {
            None => dial(host, port).await?,
            Some(proxy) => {
                let failed = |error: &dyn std::error::Error| {
                    let cause = error.source().unwrap_or(error);
                    format!("proxy {}: {cause}", host_port(&proxy.host, proxy.port))
                };
                let mut tcp = dial(&proxy.host, proxy.port).await.map_err(|error| failed(&*error))?;
                if !is_plain(&uri) {
                    proxy
                        .tunnel(&mut tcp, host, port)
                        .await
                        .map_err(|error| failed(&error))?;
                }
                tcp
            }
        };
        // Proxies commonly allow tunnels only to port 443, so they get plain requests to forward.
        let is_forwarded = proxy.is_some() && is_plain(&uri);
        Ok(TokioIo::new(ProxyStream { tcp, is_forwarded }))
    }
}

fn is_plain(uri: &Uri) -> bool {
    uri.scheme() == Some(&Scheme::HTTP)
}

fn destination(uri: &Uri) -> (&str, u16) {
    let default_port = if is_plain(uri) { 80 } else { 443 };
    (
        bare(uri.host().unwrap_or_default()),
        uri.port_u16().unwrap_or(default_port),
    )
}

/// Unlike `TcpStream::connect`, this does not wait for an unreachable IP family before it tries the other.
async fn dial(host: &str, port: u16) -> Result<TcpStream, BoxError> {
    let uri: Uri = format!("http://{}", host_port(host, port)).parse()?;
    Ok(HttpConnector::new().oneshot(uri).await?.into_inner())
}

impl Service<Uri> for ProxyConnector {
    type Response = TokioIo<ProxyStream>;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, BoxError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        Box::pin(self.clone().connect(uri))
    }
}

/// Tells hyper whether requests need an absolute URL.
pub struct ProxyStream {
    tcp: TcpStream,
    is_forwarded: bool,
}

impl Connection for ProxyStream {
    fn connected(&self) -> Connected {
        Connected::new().proxy(self.is_forwarded)
    }
}

impl AsyncRead for ProxyStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_read(cx, buffer)
    }
}

impl AsyncWrite for ProxyStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.tcp).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scheme_selects_the_proxy_and_only_the_proxy_gets_its_credentials() {
        let connector = ProxyConnector {
            https: WebProxy::parse("a:b@secure", "near.test"),
            http: WebProxy::parse("a:b@plain", "near.test"),
        };
        for (url, proxy, has_credentials) in [
            ("https://far.test", Some("secure"), false),
            ("http://far.test", Some("plain"), true),
            ("http://near.test", None, false),
            ("https://[::1]:8443", None, false),
        ] {
            let mut request = Request::get(url).body(()).unwrap();
            connector.authorize(&mut request);
            assert_eq!(
                connector.proxy_for(request.uri()).map(|proxy| &*proxy.host),
                proxy,
                "{url}"
            );
            assert_eq!(
                request.headers().contains_key(PROXY_AUTHORIZATION),
                has_credentials,
                "{url}"
            );
        }
    }
}
