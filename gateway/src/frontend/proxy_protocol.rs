//! The PROXY protocol: read from trusted proxies in front of the gateway, and sent to backends that request it.

use std::net::SocketAddr;

use anyhow::{Context as _, bail};
use ppp::{HeaderResult, PartialResult as _, v1, v2};
use tokio::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// Larger than a header with all known TLVs.
const MAX_HEADER_LEN: usize = 4096;

/// The prefix and maximum length of a version 1 header.
const V1_PREFIX: &[u8] = b"PROXY ";
const MAX_V1_HEADER_LEN: usize = 107;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProxyProtocolVersion {
    /// The text format.
    V1,
    /// The binary format.
    V2,
}

impl ProxyProtocolVersion {
    /// Parses the value of the Service annotation.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        match text.trim() {
            "v1" | "V1" | "1" => Some(Self::V1),
            "v2" | "V2" | "2" => Some(Self::V2),
            _ => None,
        }
    }

    /// Writes the header, which must precede all other data.
    ///
    /// # Errors
    ///
    /// If the backend has closed the connection.
    pub(crate) async fn write_header<S>(
        self,
        service: &mut S,
        client: SocketAddr,
        own: SocketAddr,
    ) -> std::io::Result<()>
    where
        S: AsyncWrite + Unpin + ?Sized,
    {
        service.write_all(&self.header(client, own)?).await
    }

    fn header(self, client: SocketAddr, own: SocketAddr) -> std::io::Result<Vec<u8>> {
        let client = canonical(client);
        let own = canonical(own);
        match self {
            Self::V2 => v2::Builder::with_addresses(
                v2::Version::Two | v2::Command::Proxy,
                v2::Protocol::Stream,
                (client, own),
            )
            .build(),
            Self::V1 => Ok(v1::Addresses::from((client, own)).to_string().into_bytes()),
        }
    }
}

/// Converts an IPv4-mapped address from a dual-stack socket to plain IPv4.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// The result of parsing a header.
#[derive(Debug, PartialEq, Eq)]
enum ParsedHeader {
    /// The header's length and the client's address, which is `None` for the proxy's own connections.
    All(usize, Option<SocketAddr>),
    /// The header is incomplete.
    Part,
}

fn parse_header(bytes: &[u8]) -> anyhow::Result<ParsedHeader> {
    // The parser reports an incomplete line as invalid.
    let is_text = bytes.starts_with(&V1_PREFIX[..bytes.len().min(V1_PREFIX.len())]);
    if is_text && bytes.len() < MAX_V1_HEADER_LEN && !bytes.contains(&b'\n') {
        return Ok(ParsedHeader::Part);
    }
    let result = HeaderResult::parse(bytes);
    if result.is_incomplete() {
        return Ok(ParsedHeader::Part);
    }
    match result {
        HeaderResult::V1(header) => {
            let header = header.context("invalid PROXY protocol header")?;
            let client = match header.addresses {
                v1::Addresses::Unknown => None,
                v1::Addresses::Tcp4(pair) => Some(SocketAddr::from((pair.source_address, pair.source_port))),
                v1::Addresses::Tcp6(pair) => Some(SocketAddr::from((pair.source_address, pair.source_port))),
            };
            Ok(ParsedHeader::All(header.header.len(), client))
        }
        HeaderResult::V2(header) => {
            let header = header.context("invalid PROXY protocol header")?;
            let client = match (header.command, header.addresses) {
                (v2::Command::Proxy, v2::Addresses::IPv4(pair)) => {
                    Some(SocketAddr::from((pair.source_address, pair.source_port)))
                }
                (v2::Command::Proxy, v2::Addresses::IPv6(pair)) => {
                    Some(SocketAddr::from((pair.source_address, pair.source_port)))
                }
                _ => None,
            };
            Ok(ParsedHeader::All(header.len(), client))
        }
    }
}

/// Consumes the header and returns the client's address, or the proxy's if the header has none.
///
/// # Errors
///
/// If there is no valid header.
pub(crate) async fn read_client_address(stream: &mut TcpStream, peer: SocketAddr) -> anyhow::Result<SocketAddr> {
    let mut bytes = vec![0; MAX_HEADER_LEN];
    let mut taken = 0;
    loop {
        let length = taken + stream.peek(&mut bytes[taken..]).await?;
        if length == taken {
            bail!("the connection closed before the PROXY protocol header was complete");
        }
        match parse_header(&bytes[..length])? {
            ParsedHeader::All(length, client) => {
                stream.read_exact(&mut bytes[taken.min(length)..length]).await?;
                return Ok(client.unwrap_or(peer));
            }
            ParsedHeader::Part if length == MAX_HEADER_LEN => {
                bail!("the PROXY protocol header is longer than {MAX_HEADER_LEN} bytes")
            }
            // All of it is part of the header. Left unread, it would hide that the proxy has closed the connection.
            ParsedHeader::Part => taken += stream.read_exact(&mut bytes[taken..length]).await?,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_round_trips() {
        for (client, own) in [("10.0.0.9:4711", "10.0.0.1:443"), ("[fd00::9]:4711", "[fd00::1]:443")] {
            let (client, own): (SocketAddr, SocketAddr) = (client.parse().unwrap(), own.parse().unwrap());
            for version in [ProxyProtocolVersion::V1, ProxyProtocolVersion::V2] {
                let mut bytes = version.header(client, own).unwrap();
                let length = bytes.len();
                for part in 1..length {
                    assert_eq!(
                        parse_header(&bytes[..part]).unwrap(),
                        ParsedHeader::Part,
                        "{version:?} {part} of {length}"
                    );
                }
                bytes.extend(b"GET / HTTP/1.1\r\n");
                assert_eq!(
                    parse_header(&bytes).unwrap(),
                    ParsedHeader::All(length, Some(client)),
                    "{version:?}"
                );
            }
        }
        let mapped = "[::ffff:10.0.0.9]:1".parse().unwrap();
        let text = ProxyProtocolVersion::V1
            .header(mapped, "10.0.0.1:443".parse().unwrap())
            .unwrap();
        assert_eq!(text, b"PROXY TCP4 10.0.0.9 10.0.0.1 1 443\r\n");
    }

    #[tokio::test]
    async fn header_is_consumed_and_a_truncated_one_fails_on_close() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        for rest in ["", "10.0.0.9 10.0.0.1 1 443\r\nGET"] {
            let mut proxy = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let (mut stream, peer) = listener.accept().await.unwrap();
            proxy.write_all(b"PROXY TCP4 ").await.unwrap();
            stream.readable().await.unwrap();
            let finish = async move { proxy.write_all(rest.as_bytes()).await.unwrap() };
            let (result, ()) = tokio::join!(read_client_address(&mut stream, peer), finish);
            assert_eq!(result.ok(), (!rest.is_empty()).then(|| "10.0.0.9:1".parse().unwrap()));
            let mut left = String::new();
            stream.read_to_string(&mut left).await.unwrap();
            assert_eq!(left, rest.rsplit('\n').next().unwrap());
        }
    }

    #[test]
    fn local_header_is_accepted_and_a_missing_one_is_rejected() {
        assert_eq!(
            parse_header(b"PROXY UNKNOWN\r\nGET").unwrap(),
            ParsedHeader::All(15, None)
        );
        let local = b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0";
        assert_eq!(parse_header(local).unwrap(), ParsedHeader::All(16, None));
        for other in [
            &b"GET / HTTP/1.1\r\n"[..],
            b"\x16\x03\x01\x02\0\x01\0\x01\xfc\x03\x03",
            b"PROXY TCP4 a b 1 2\r\n",
        ] {
            assert!(parse_header(other).is_err(), "{other:?}");
        }
    }

    #[test]
    fn damaged_header_is_parsed_from_its_own_bytes_only() {
        use rand::prelude::*;
        let address = "10.0.0.9:4711".parse().unwrap();
        for seed in testing::seeds(20_000) {
            let random = &mut StdRng::seed_from_u64(seed);
            let version = [ProxyProtocolVersion::V1, ProxyProtocolVersion::V2]
                .choose(random)
                .unwrap();
            let mut bytes = version.header(address, address).unwrap();
            bytes.extend("é\r\nGET /".bytes());
            *bytes.choose_mut(random).unwrap() = random.random();
            bytes.remove(random.random_range(0..bytes.len()));
            if let Ok(ParsedHeader::All(length, client)) = parse_header(&bytes) {
                assert_eq!(
                    parse_header(&bytes[..length]).unwrap(),
                    ParsedHeader::All(length, client),
                    "seed {seed}"
                );
            }
        }
    }
}
