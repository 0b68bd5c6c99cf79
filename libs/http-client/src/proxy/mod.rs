//! HTTP proxies from `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`, interpreted as Go does. They are only for calls to
//! configured URLs. Connections between daemons, and to Services, nodes and pods, never use them.

mod connector;
mod tunnel;

use std::net::IpAddr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderValue, Uri};
use percent_encoding::percent_decode_str;
use tokio::io::{AsyncRead, AsyncWrite};

pub use connector::{ProxyConnector, ProxyStream};
pub use tunnel::request_tunnel;

/// A proxy and its exclusions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WebProxy {
    pub host: String,
    pub port: u16,
    /// Marked as sensitive, so `Debug` omits it.
    authorization: Option<HeaderValue>,
    except: Vec<NoProxyEntry>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum NoProxyEntry {
    All,
    Network(IpAddr, u8),
    /// Subdomains of `name`, and `name` too if `itself`; optionally on one port only.
    Domain {
        name: String,
        itself: bool,
        port: Option<u16>,
    },
}

impl WebProxy {
    /// The proxy in this environment variable, or in its lowercase form.
    pub fn from_env(variable: &str) -> Option<Self> {
        let read = |name: &str| {
            let values = [name.to_owned(), name.to_lowercase()].map(std::env::var);
            values.into_iter().flatten().find(|value| !value.is_empty())
        };
        let proxy = read(variable)?;
        let found = Self::parse(&proxy, &read("NO_PROXY").unwrap_or_default());
        if found.is_none() {
            tracing::warn!("{variable} is not used: expected a URL such as http://proxy.example.com:3128");
        }
        found
    }

    /// `None` unless the proxy speaks plain HTTP. `except` has the format of `NO_PROXY`.
    pub fn parse(proxy: &str, except: &str) -> Option<Self> {
        let url = match proxy.contains("://") {
            true => proxy.to_owned(),
            false => format!("http://{proxy}"),
        };
        let uri: Uri = url.parse().ok()?;
        let authority = uri.authority().filter(|_| uri.scheme_str() == Some("http"))?;
        let credentials = authority.as_str().rsplit_once('@');
        Some(Self {
            host: bare(authority.host()).to_owned(),
            port: authority.port_u16().unwrap_or(80),
            authorization: credentials.and_then(|(credentials, _)| basic_authorization(credentials)),
            except: except.split(',').filter_map(NoProxyEntry::parse).collect(),
        })
    }

    /// Whether connections to the host use this proxy.
    pub fn is_for(&self, host: &str, port: u16) -> bool {
        let host = host.trim_end_matches('.').to_lowercase();
        let ip = host.parse::<IpAddr>().ok();
        let is_here = host == "localhost" || ip.is_some_and(|ip| ip.is_loopback());
        !is_here && !self.except.iter().any(|except| except.covers(&host, ip, port))
    }

    /// Opens a tunnel to the host through the proxy.
    ///
    /// # Errors
    /// As [`request_tunnel`].
    pub async fn tunnel(
        &self,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
        host: &str,
        port: u16,
    ) -> std::io::Result<()> {
        let authorization = self.authorization.as_ref().and_then(|value| value.to_str().ok());
        request_tunnel(stream, host, port, authorization).await
    }
}

impl NoProxyEntry {
    fn parse(text: &str) -> Option<Self> {
        let text = text.trim().to_lowercase();
        if text.is_empty() || text == "*" {
            return (text == "*").then_some(Self::All);
        }
        if let Some((ip, length)) = text.split_once('/') {
            return Some(Self::Network(ip.parse().ok()?, length.parse().ok()?));
        }
        if let Ok(ip) = bare(&text).parse::<IpAddr>() {
            return Some(Self::Network(ip, if ip.is_ipv4() { 32 } else { 128 }));
        }
        let (name, port) = match text.rsplit_once(':') {
            Some((name, port)) => (bare(name), Some(port.parse().ok()?)),
            None => (text.as_str(), None),
        };
        let name = name.strip_prefix('*').unwrap_or(name);
        Some(Self::Domain {
            itself: !name.starts_with('.'),
            name: name.trim_start_matches('.').to_owned(),
            port,
        })
    }

    fn covers(&self, host: &str, ip: Option<IpAddr>, port: u16) -> bool {
        match self {
            Self::All => true,
            Self::Network(network, length) => ip.is_some_and(|ip| is_in(ip, *network, *length)),
            Self::Domain {
                name,
                itself,
                port: only,
            } => {
                let is_below = host.strip_suffix(name.as_str()).is_some_and(|rest| rest.ends_with('.'));
                only.is_none_or(|only| only == port) && (is_below || (*itself && host == name))
            }
        }
    }
}

fn is_in(ip: IpAddr, network: IpAddr, length: u8) -> bool {
    let (ip, network, bits) = match (ip, network) {
        (IpAddr::V4(ip), IpAddr::V4(network)) => (u128::from(ip.to_bits()), u128::from(network.to_bits()), 32_u8),
        (IpAddr::V6(ip), IpAddr::V6(network)) => (ip.to_bits(), network.to_bits(), 128),
        _ => return false,
    };
    let rest = u32::from(bits.saturating_sub(length));
    (ip ^ network).checked_shr(rest).unwrap_or(0) == 0
}

/// Strips the brackets from `[::1]`.
fn bare(host: &str) -> &str {
    host.trim_start_matches('[').trim_end_matches(']')
}

/// `host:port`, with brackets around IPv6 addresses.
pub fn host_port(host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

fn basic_authorization(user_info: &str) -> Option<HeaderValue> {
    let credentials: Vec<u8> = percent_decode_str(user_info).collect();
    let mut value = HeaderValue::try_from(format!("Basic {}", STANDARD.encode(credentials))).ok()?;
    value.set_sensitive(true);
    Some(value)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn no_proxy_matches_as_in_go() {
        let except = "corp.example, .sub.example,*.star.example,10.0.0.0/8,192.0.2.7,fd00::/8,one.example:8443,[2001:db8::1]:443";
        let proxy = WebProxy::parse("proxy:3128", except).unwrap();
        assert_eq!((proxy.host.as_str(), proxy.port), ("proxy", 3128));
        for (host, port, expected) in [
            ("hooks.example.com", 443, true),
            ("localhost", 443, false),
            ("127.0.0.9", 443, false),
            ("corp.example", 443, false),
            ("a.Corp.example.", 443, false),
            ("notcorp.example", 443, true),
            ("sub.example", 443, true),
            ("a.sub.example", 443, false),
            ("a.star.example", 443, false),
            ("10.9.8.7", 443, false),
            ("11.9.8.7", 443, true),
            ("192.0.2.7", 443, false),
            ("fd12::1", 443, false),
            ("2001:db8::1", 443, false),
            ("one.example", 8443, false),
            ("one.example", 443, true),
        ] {
            assert_eq!(proxy.is_for(host, port), expected, "{host}:{port}");
        }
        assert!(!WebProxy::parse("http://proxy", "*").unwrap().is_for("a.example", 443));
        assert_eq!(WebProxy::parse("socks5://proxy", ""), None);
    }

    #[tokio::test]
    async fn tunnel_is_opened_with_connect() -> std::io::Result<()> {
        for (response, expected) in [
            ("HTTP/1.1 200 Connection established\r\nVia: x\r\n\r\nhello", ""),
            (
                "HTTP/1.1 407 Proxy Authentication Required\r\n\r\n",
                "HTTP/1.1 407 Proxy Authentication Required",
            ),
        ] {
            let listener = TcpListener::bind("127.0.0.1:0").await?;
            let mut stream = TcpStream::connect(listener.local_addr()?).await?;
            let (mut other, _) = listener.accept().await?;
            other.write_all(response.as_bytes()).await?;
            let proxy = WebProxy::parse("http://ali:s%40y@proxy", "").unwrap();
            let outcome = proxy.tunnel(&mut stream, "hooks.example.com", 8443).await;
            assert_eq!(
                outcome.err().map(|error| error.to_string()).unwrap_or_default(),
                expected
            );
            let mut received = [0; 512];
            let length = other.read(&mut received).await?;
            let request = "CONNECT hooks.example.com:8443 HTTP/1.1\r\nHost: hooks.example.com:8443\r\n\
                           Proxy-Authorization: Basic YWxpOnNAeQ==\r\n\r\n";
            assert_eq!(String::from_utf8_lossy(&received[..length]), request);
            if expected.is_empty() {
                let mut rest = [0; 5];
                stream.read_exact(&mut rest).await?;
                assert_eq!(&rest, b"hello");
            }
        }
        Ok(())
    }
}
