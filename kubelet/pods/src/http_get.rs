//! HTTP and HTTPS GET requests for probes and lifecycle hooks, following redirects.

use super::handler::{Result, failed};
use http_body_util::{BodyExt as _, Empty, Limited};
use http_client::request_first::RequestFirstStream;
use hyper_util::rt::TokioIo;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use std::fmt::{Display, Formatter};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

/// The same limit as upstream.
pub(super) const MAX_BODY: usize = 10 << 10;
const USER_AGENT: &str = "kube-probe/1.37";
/// The same as Go's client.
const MAX_REDIRECTS: usize = 10;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ProbeUrl {
    pub tls: bool,
    pub host: String,
    pub port: u16,
    /// Includes the query.
    pub path: String,
}

#[derive(Debug)]
pub(crate) struct ProbeResponse {
    pub status: u16,
    /// The beginning of the body.
    pub body: String,
    location: Option<String>,
}

impl Display for ProbeUrl {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        let scheme = if self.tls { "https" } else { "http" };
        write!(f, "{scheme}://{}{}", authority(&self.host, self.port), self.path)
    }
}

impl ProbeUrl {
    /// Resolves a `Location` header, and returns whether it names the host. `None` if it is invalid.
    fn resolve_redirect(&self, location: &str) -> Option<(Self, bool)> {
        let location = location.split('#').next().unwrap_or_default();
        let (tls, whole) = match location.split_once("://") {
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("https") => (true, Some(rest)),
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("http") => (false, Some(rest)),
            _ => (self.tls, location.strip_prefix("//")),
        };
        let Some(whole) = whole else {
            let path = self.path.split('?').next().unwrap_or_default();
            let directory = path.rfind('/').and_then(|at| path.get(..=at)).unwrap_or("/");
            let path = match location.chars().next() {
                Some('/') => location.to_owned(),
                Some('?') | None => format!("{path}{location}"),
                _ => format!("{directory}{location}"),
            };
            return Some((Self { path, ..self.clone() }, false));
        };
        let (authority, path) = whole.split_at(whole.find(['/', '?']).unwrap_or(whole.len()));
        let authority: http::uri::Authority = authority.parse().ok()?;
        let probe_url = Self {
            tls,
            host: authority.host().trim_matches(['[', ']']).to_owned(),
            port: authority.port_u16().unwrap_or(if tls { 443 } else { 80 }),
            path: format!("/{}", path.strip_prefix('/').unwrap_or(path)),
        };
        Some((probe_url, true))
    }
}

pub(super) fn authority(host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

pub(super) async fn connect(host: &str, port: u16, timeout: Duration) -> Result<TcpStream> {
    let address = authority(host, port);
    match tokio::time::timeout(timeout, TcpStream::connect(&address)).await {
        Ok(Ok(stream)) => Ok(stream),
        Ok(Err(error)) => Err(failed(format!(
            "dial tcp {address}: connect: {}",
            go_error_text(&error)
        ))),
        Err(_) => Err(failed(format!("dial tcp {address}: i/o timeout"))),
    }
}

/// Formats an OS error as Go does.
fn go_error_text(error: &std::io::Error) -> String {
    match error.kind() {
        std::io::ErrorKind::ConnectionRefused => "connection refused".into(),
        std::io::ErrorKind::HostUnreachable => "no route to host".into(),
        _ => error.to_string(),
    }
}

/// GETs a URL, following redirects to the same host.
pub(super) async fn get(mut probe_url: ProbeUrl, mut headers: Vec<(String, String)>) -> Result<ProbeResponse> {
    for _ in 0..MAX_REDIRECTS {
        let response = get_one(&probe_url, &headers).await?;
        let leads = matches!(response.status, 301 | 302 | 303 | 307 | 308);
        let next = response
            .location
            .as_deref()
            .filter(|_| leads)
            .and_then(|to| probe_url.resolve_redirect(to));
        let Some((next, is_absolute)) = next.filter(|(next, _)| next.host == probe_url.host) else {
            return Ok(response);
        };
        if is_absolute {
            // An absolute redirect overrides the Host header.
            headers.retain(|(name, _)| !name.eq_ignore_ascii_case("host"));
        }
        probe_url = next;
    }
    Err(failed(format!(
        "Get \"{probe_url}\": stopped after {MAX_REDIRECTS} redirects"
    )))
}

async fn get_one(probe_url: &ProbeUrl, headers: &[(String, String)]) -> Result<ProbeResponse> {
    let stream = connect(&probe_url.host, probe_url.port, Duration::from_secs(3600)).await?;
    if !probe_url.tls {
        return exchange(stream, probe_url, headers).await;
    }
    let name = ServerName::try_from(probe_url.host.clone()).map_err(failed)?;
    let stream = connector()?.connect(name, stream).await.map_err(failed)?;
    exchange(stream, probe_url, headers).await
}

async fn exchange<S>(stream: S, probe_url: &ProbeUrl, headers: &[(String, String)]) -> Result<ProbeResponse>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let io = TokioIo::new(RequestFirstStream::new(stream));
    let (mut sender, connection) = hyper::client::conn::http1::handshake(io).await.map_err(failed)?;
    let driver = daemon::spawn(connection);
    let mut request = http::Request::get(&probe_url.path);
    let own = |name: &str| headers.iter().any(|(header, _)| header.eq_ignore_ascii_case(name));
    if !own("host") {
        request = request.header("Host", authority(&probe_url.host, probe_url.port));
    }
    if !own("user-agent") {
        request = request.header("User-Agent", USER_AGENT);
    }
    if !own("accept") {
        request = request.header("Accept", "*/*");
    }
    for (name, value) in headers {
        request = request.header(name, value);
    }
    let request = request
        .header("Connection", "close")
        .body(Empty::<bytes::Bytes>::new())
        .map_err(failed)?;
    let response = sender
        .send_request(request)
        .await
        .map_err(|error| failed(daemon::error_chain(&error)))?;
    let location = response.headers().get(http::header::LOCATION);
    let location = location.and_then(|value| value.to_str().ok()).map(str::to_owned);
    let status = response.status().as_u16();
    let body = match Limited::new(response.into_body(), MAX_BODY).collect().await {
        Ok(body) => String::from_utf8_lossy(&body.to_bytes()).into_owned(),
        Err(_) => String::new(),
    };
    driver.abort();
    Ok(ProbeResponse { status, body, location })
}

/// Skips all certificate checks, even parsing. As upstream, probes check that something responds, not its identity.
fn connector() -> Result<tokio_rustls::TlsConnector> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(failed)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(NoCertificateVerification))
        .with_no_client_auth();
    Ok(tokio_rustls::TlsConnector::from(Arc::new(config)))
}

#[derive(Debug)]
struct NoCertificateVerification;

impl ServerCertVerifier for NoCertificateVerification {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> std::result::Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &rustls::DigitallySignedStruct,
    ) -> std::result::Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &rustls::DigitallySignedStruct,
    ) -> std::result::Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
        use rustls::SignatureScheme as Scheme;
        vec![
            Scheme::ECDSA_NISTP256_SHA256,
            Scheme::ECDSA_NISTP384_SHA384,
            Scheme::ECDSA_NISTP521_SHA512,
            Scheme::ED25519,
            Scheme::ED448,
            Scheme::RSA_PSS_SHA256,
            Scheme::RSA_PSS_SHA384,
            Scheme::RSA_PSS_SHA512,
            Scheme::RSA_PKCS1_SHA256,
            Scheme::RSA_PKCS1_SHA384,
            Scheme::RSA_PKCS1_SHA512,
            Scheme::ECDSA_SHA1_Legacy,
            Scheme::RSA_PKCS1_SHA1,
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    #[test]
    fn redirect_location_is_resolved() {
        let probe_url = ProbeUrl {
            tls: false,
            host: "10.0.0.1".into(),
            port: 8080,
            path: "/a/b?c=d".into(),
        };
        for (location, expected) in [
            ("/x?y", "http://10.0.0.1:8080/x?y"),
            ("x", "http://10.0.0.1:8080/a/x"),
            ("?e=f", "http://10.0.0.1:8080/a/b?e=f"),
            ("https://10.0.0.1/login#top", "https://10.0.0.1:443/login"),
            ("HTTP://other:81", "http://other:81/"),
            ("//[fd00::1]:82/x", "http://[fd00::1]:82/x"),
        ] {
            let found = probe_url
                .resolve_redirect(location)
                .map(|(probe_url, _)| probe_url.to_string());
            assert_eq!(found.as_deref(), Some(expected), "{location}");
        }
    }

    /// Serves requests one at a time, by path.
    async fn serve(listener: TcpListener) {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut request = vec![0; 4096];
            let length = stream.read(&mut request).await.unwrap_or(0);
            let request = String::from_utf8_lossy(&request[..length]).into_owned();
            let response = match request.split(' ').nth(1).unwrap_or_default() {
                "/" => "302 Found\r\nLocation: /login",
                "/login" => "503 Unavailable",
                "/away" => "302 Found\r\nLocation: http://elsewhere.invalid/",
                _ => "302 Found\r\nLocation: /round",
            };
            let response = format!("HTTP/1.1 {response}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
            let _ = stream.write_all(response.as_bytes()).await;
        }
    }

    #[tokio::test]
    async fn only_same_host_redirects_are_followed() -> anyhow::Result<()> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let serving = tokio::spawn(serve(listener));
        let ask = |path: &str| {
            let probe_url = ProbeUrl {
                tls: false,
                host: "127.0.0.1".into(),
                port: address.port(),
                path: path.into(),
            };
            get(probe_url, Vec::new())
        };
        assert_eq!(ask("/").await?.status, 503, "it is what the login page says");
        assert_eq!(ask("/away").await?.status, 302);
        let round = ask("/round")
            .await
            .err()
            .map(|error| error.to_string())
            .unwrap_or_default();
        assert!(round.ends_with("stopped after 10 redirects"), "{round}");
        serving.abort();
        Ok(())
    }
}
