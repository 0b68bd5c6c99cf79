//! A real server on loopback: public health endpoints, metrics for the cluster's certificates, and a clean drain.

use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use daemon::Shutdown;
use daemon::health::HealthChecks;
use http_server::access::{AccessReviewer, AccessTarget, EndpointAuthorizer, ReviewError, UserInfo};
use http_server::{AdminServer, ServerLimits, TlsPeer};
use mutual_tls::{ClientAuth, ClientTls, ServerTls, TlsFiles};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, SigningKey};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// The elements of a DER value, each with its header.
fn elements(value: &[u8]) -> Vec<&[u8]> {
    let head = |der: &[u8]| match der[1] {
        short @ ..0x80 => (2, usize::from(short)),
        long => {
            let bytes = usize::from(long & 0x7f);
            let length = der[2..2 + bytes]
                .iter()
                .fold(0, |sum, byte| sum << 8 | usize::from(*byte));
            (2 + bytes, length)
        }
    };
    let (mut rest, mut found) = (&value[head(value).0..], Vec::new());
    while !rest.is_empty() {
        let (start, length) = head(rest);
        let (element, after) = rest.split_at(start + length);
        found.push(element);
        rest = after;
    }
    found
}

fn der(tag: u8, content: &[u8]) -> Vec<u8> {
    let [high, low] = u16::try_from(content.len()).unwrap().to_be_bytes();
    let head = match (high, low) {
        (0, ..0x80) => vec![tag, low],
        (0, _) => vec![tag, 0x81, low],
        _ => vec![tag, 0x82, high, low],
    };
    [&head, content].concat()
}

/// Converts a certificate to X.509 version 1, as `openssl x509 -req` creates them.
fn to_x509_v1(certificate: &[u8], authority: &KeyPair) -> Vec<u8> {
    const SEQUENCE: u8 = 0x30;
    let parts = elements(certificate);
    let old = elements(parts[0]);
    let kept: Vec<&[u8]> = old.into_iter().filter(|part| part[0] & 0xa0 != 0xa0).collect();
    let signed = der(SEQUENCE, &kept.concat());
    let signature = [&[0], &*authority.sign(&signed).unwrap()].concat();
    der(SEQUENCE, &[&*signed, parts[1], &der(3, &signature)].concat())
}

/// Writes a CA and a certificate signed by it into `dir`, along with an X.509 version 1 copy.
fn make_files(dir: &Path, name: &str, groups: &str) -> TlsFiles {
    let mut ca = CertificateParams::new(Vec::<String>::new()).unwrap();
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca_key = KeyPair::generate().unwrap();
    let ca_pem = ca.self_signed(&ca_key).unwrap().pem();
    let issuer = Issuer::new(ca, ca_key);
    let mut leaf = CertificateParams::new(vec!["localhost".to_owned(), "127.0.0.1".to_owned()]).unwrap();
    leaf.distinguished_name.push(DnType::CommonName, name);
    leaf.distinguished_name.push(DnType::OrganizationName, groups);
    let key = KeyPair::generate().unwrap();
    let certificate = leaf.signed_by(&key, &issuer).unwrap();
    let old = to_x509_v1(certificate.der(), issuer.key());
    std::fs::write(dir.join(format!("{name}.v1")), old).unwrap();
    let files = TlsFiles {
        certificate: dir.join(format!("{name}.crt")),
        key: dir.join(format!("{name}.key")),
        ca: dir.join(format!("{name}-ca.crt")),
    };
    std::fs::write(&files.certificate, certificate.pem()).unwrap();
    std::fs::write(&files.key, key.serialize_pem()).unwrap();
    std::fs::write(&files.ca, ca_pem).unwrap();
    files
}

/// A client that presents the X.509 version 1 certificate.
fn x509_v1_client(dir: &Path, files: &TlsFiles, name: &str) -> Arc<rustls::ClientConfig> {
    let certificate = CertificateDer::from(std::fs::read(dir.join(format!("{name}.v1"))).unwrap());
    let key = PrivateKeyDer::from_pem_file(dir.join(format!("{name}.key"))).unwrap();
    let key = rustls::crypto::ring::sign::any_supported_type(&key).unwrap();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(&files.ca).unwrap()).unwrap();
    let pair = CertifiedKey::new(vec![certificate], key);
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(pair)));
    Arc::new(config)
}

async fn get(tls: Arc<rustls::ClientConfig>, port: u16, path: &str) -> String {
    let tcp = tokio::net::TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let name = rustls::pki_types::ServerName::try_from("localhost").unwrap();
    let mut stream = tokio_rustls::TlsConnector::from(tls).connect(name, tcp).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await.unwrap();
    String::from_utf8(response).unwrap()
}

/// A reviewer that knows no tokens and lets every user read metrics.
struct AllowMetricsReviewer;

#[async_trait]
impl AccessReviewer for AllowMetricsReviewer {
    async fn authenticate(&self, _: &str) -> Result<Option<UserInfo>, ReviewError> {
        Ok(None)
    }

    async fn is_allowed(&self, _: &UserInfo, verb: &str, target: &AccessTarget) -> Result<bool, ReviewError> {
        Ok(verb == "get" && *target == AccessTarget::Path("/metrics".into()))
    }
}

#[tokio::test]
async fn serves_health_to_all_and_metrics_to_trusted_certificates() {
    let dir = tempfile::tempdir().unwrap();
    let files = make_files(dir.path(), "component", "system:components");
    let foreign = make_files(dir.path(), "foreign", "system:masters");
    let tls = ServerTls::load(files.clone(), ClientAuth::Requested).unwrap();
    let shutdown = Shutdown::new();
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let admin = AdminServer {
        health: HealthChecks::new(),
        metrics: daemon::metrics::registry(),
        tls,
        access: EndpointAuthorizer::new(Arc::new(AllowMetricsReviewer)),
    };
    let server = tokio::spawn(admin.serve(listener, shutdown.clone()));

    let ours = ClientTls::load(files.clone()).unwrap().config(&["http/1.1"]).unwrap();
    let theirs = TlsFiles {
        ca: files.ca.clone(),
        ..foreign
    };
    let theirs = ClientTls::load(theirs).unwrap().config(&["http/1.1"]).unwrap();

    let response = get(theirs.clone(), port, "/readyz").await;
    assert!(
        response.starts_with("HTTP/1.1 200") && response.ends_with("ok"),
        "{response}"
    );
    for (client, code) in [(&theirs, 401), (&ours, 403)] {
        let response = get(client.clone(), port, "/readyz?details").await;
        assert!(response.starts_with(&format!("HTTP/1.1 {code}")), "{response}");
    }
    assert!(get(theirs, port, "/metrics").await.starts_with("HTTP/1.1 401"));
    let metrics = get(ours.clone(), port, "/metrics").await;
    assert!(metrics.contains("process_cpu_seconds_total"), "{metrics}");
    assert!(metrics.contains("# TYPE kubernetes_build_info gauge"), "{metrics}");
    assert!(get(ours.clone(), port, "/other").await.starts_with("HTTP/1.1 404"));
    assert!(get(ours, port, "/debug/tasks").await.starts_with("HTTP/1.1 403"));
    for (name, code) in [("component", 200), ("foreign", 401)] {
        let response = get(x509_v1_client(dir.path(), &files, name), port, "/metrics").await;
        assert!(response.starts_with(&format!("HTTP/1.1 {code}")), "{response}");
    }

    shutdown.request();
    server.await.unwrap().unwrap();
    assert!(
        tokio::net::TcpStream::connect(("127.0.0.1", port)).await.is_err(),
        "the port is free again"
    );
}

#[test]
fn unusable_file_is_named_in_the_error() {
    let dir = tempfile::tempdir().unwrap();
    let files = make_files(dir.path(), "a", "b");
    let missing = TlsFiles {
        key: dir.path().join("absent.key"),
        ..files.clone()
    };
    assert!(
        ServerTls::load(missing, ClientAuth::Required)
            .unwrap_err()
            .to_string()
            .contains("absent.key")
    );
    std::fs::write(&files.certificate, "not a certificate").unwrap();
    let error = ClientTls::load(files).unwrap_err().to_string();
    assert!(
        error.contains("a.crt: expected a PEM certificate, found none"),
        "{error}"
    );
}

/// A server that responds with "hello", with these limits.
fn hello_server(limits: ServerLimits) -> (tempfile::TempDir, TlsFiles, u16, Shutdown) {
    let dir = tempfile::tempdir().unwrap();
    let files = make_files(dir.path(), "component", "system:components");
    let tls = ServerTls::load(files.clone(), ClientAuth::Requested).unwrap();
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let shutdown = Shutdown::new();
    let respond = |_| async { Ok(http::Response::new(http_body_util::Full::from("hello"))) };
    let config = tls.config(&["h2", "http/1.1"]).unwrap();
    tokio::spawn(http_server::serve(listener, config, limits, shutdown.clone(), respond));
    (dir, files, port, shutdown)
}

async fn connect(files: &TlsFiles, port: u16) -> tokio_rustls::client::TlsStream<tokio::net::TcpStream> {
    connect_with(files, port, "http/1.1").await
}

async fn connect_with(
    files: &TlsFiles,
    port: u16,
    protocol: &str,
) -> tokio_rustls::client::TlsStream<tokio::net::TcpStream> {
    let tls = ClientTls::load(files.clone()).unwrap().config(&[protocol]).unwrap();
    let tcp = tokio::net::TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let name = rustls::pki_types::ServerName::try_from("localhost").unwrap();
    tokio_rustls::TlsConnector::from(tls).connect(name, tcp).await.unwrap()
}

#[tokio::test]
async fn slow_clients_are_disconnected() {
    let quick = std::time::Duration::from_millis(100);
    let (_dir, files, port, shutdown) = hello_server(ServerLimits {
        handshake: quick,
        idle: quick,
        ..ServerLimits::default()
    });
    // One never starts its handshake, one never finishes its headers, and one stays idle after a request.
    let mut silent = tokio::net::TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    assert!(silent.read_to_end(&mut Vec::new()).await.is_ok_and(|read| read == 0));
    let mut slow = connect(&files, port).await;
    slow.write_all(b"GET / HTTP/1.1\r\nHost: loc").await.unwrap();
    let mut response = Vec::new();
    // It may or may not get a response; only the close matters.
    let _ = slow.read_to_end(&mut response).await;
    let mut idle = connect(&files, port).await;
    idle.write_all(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
        .await
        .unwrap();
    response.clear();
    let _ = idle.read_to_end(&mut response).await;
    assert!(response.ends_with(b"hello"), "{}", String::from_utf8_lossy(&response));
    shutdown.request();
}

#[tokio::test]
async fn unparsable_headers_are_rejected_with_a_body() {
    fn say(status: http::StatusCode) -> (&'static str, String) {
        ("application/json", format!("{{\"code\":{}}}", status.as_u16()))
    }
    let (_dir, files, port, shutdown) = hello_server(ServerLimits {
        refusal: say,
        ..ServerLimits::default()
    });
    let large = "x".repeat(3 << 20);
    for (request, code) in [
        (
            format!("GET / HTTP/1.1\r\nHost: localhost\r\nX-Large: {large}\r\n\r\n"),
            431,
        ),
        (
            format!("GET /{} HTTP/1.1\r\nHost: localhost\r\n\r\n", &large[..100_000]),
            414,
        ),
        ("GET / HTTP/1.1\r\nNo header\r\n\r\n".to_owned(), 400),
    ] {
        let (mut reader, mut writer) = tokio::io::split(connect(&files, port).await);
        let sending = tokio::spawn(async move { writer.write_all(request.as_bytes()).await.map(|()| writer) });
        let mut response = Vec::new();
        reader
            .read_to_end(&mut response)
            .await
            .expect("the answer comes before the end");
        let response = String::from_utf8(response).unwrap();
        assert!(response.starts_with(&format!("HTTP/1.1 {code} ")), "{response}");
        assert!(
            response.ends_with(&format!("\r\n\r\n{{\"code\":{code}}}")),
            "{response}"
        );
        drop(sending.await.unwrap());
    }
    shutdown.request();
}

/// Reads a response whose body is "done".
async fn read_to_done(stream: &mut (impl tokio::io::AsyncRead + Unpin)) {
    let mut response = Vec::new();
    while !response.ends_with(b"done") {
        assert!(
            stream.read_buf(&mut response).await.unwrap() > 0,
            "the connection ended"
        );
    }
}

#[tokio::test]
async fn marked_connections_close_last() {
    let dir = tempfile::tempdir().unwrap();
    let files = make_files(dir.path(), "component", "system:components");
    let tls = ServerTls::load(files.clone(), ClientAuth::Requested).unwrap();
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let (shutdown, started, finish) = (Shutdown::new(), Shutdown::new(), Shutdown::new());
    let work = (started.clone(), finish.clone());
    // `/work` blocks until released, and depends on `/peer`.
    let respond = move |request: http::Request<hyper::body::Incoming>| {
        let (started, finish) = work.clone();
        async move {
            match request.uri().path() {
                "/peer" => request.extensions().get::<TlsPeer>().unwrap().close_last(),
                _ => {
                    started.request();
                    finish.cancelled().await;
                }
            }
            Ok(http::Response::new(http_body_util::Full::from("done")))
        }
    };
    let config = tls.config(&["http/1.1"]).unwrap();
    let server = tokio::spawn(http_server::serve(
        listener,
        config,
        ServerLimits::default(),
        shutdown.clone(),
        respond,
    ));
    let ask = |path: &str| format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n").into_bytes();
    let mut peer = connect(&files, port).await;
    peer.write_all(&ask("/peer")).await.unwrap();
    read_to_done(&mut peer).await;
    let mut work = connect(&files, port).await;
    work.write_all(&ask("/work")).await.unwrap();
    started.cancelled().await;
    shutdown.request();
    while tokio::net::TcpStream::connect(("127.0.0.1", port)).await.is_ok() {
        tokio::task::yield_now().await;
    }
    // No new connections are accepted, and the marked one still responds.
    peer.write_all(&ask("/peer")).await.unwrap();
    read_to_done(&mut peer).await;
    finish.request();
    let mut text = Vec::new();
    work.read_to_end(&mut text).await.unwrap();
    assert!(text.ends_with(b"done"));
    assert_eq!(
        peer.read(&mut [0; 8]).await.unwrap(),
        0,
        "now it has been asked to leave"
    );
    server.await.unwrap().unwrap();
}

fn http2_frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u8::try_from(payload.len()).unwrap();
    [&[0, 0, length, kind, flags][..], &stream.to_be_bytes(), payload].concat()
}

#[tokio::test]
async fn connection_survives_the_cancellation_of_all_its_requests() {
    const DATA: u8 = 0;
    const HEADERS: u8 = 1;
    const RST_STREAM: u8 = 3;
    const SETTINGS: u8 = 4;
    const GOAWAY: u8 = 7;
    const END_HEADERS_AND_STREAM: u8 = 5;
    const CANCEL: [u8; 4] = [0, 0, 0, 8];
    // GET https://a/ in HPACK.
    let request = |stream| http2_frame(HEADERS, END_HEADERS_AND_STREAM, stream, b"\x82\x87\x84\x01\x01a");

    let (_dir, files, port, shutdown) = hello_server(ServerLimits::default());
    for (cancelled, expected) in [(250, "hello"), (251, "too_many_resets")] {
        let mut frames = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        frames.extend(http2_frame(SETTINGS, 0, 0, &[]));
        for stream in (0..cancelled).map(|number| 2 * number + 1) {
            frames.extend(request(stream));
            frames.extend(http2_frame(RST_STREAM, 0, stream, &CANCEL));
        }
        frames.extend(request(2 * cancelled + 1));
        let mut connection = connect_with(&files, port, "h2").await;
        // One TLS record, so that the server reads all frames at once.
        connection.write_all(&frames).await.unwrap();
        let answer = loop {
            let mut header = [0; 9];
            connection.read_exact(&mut header).await.unwrap();
            let mut payload = vec![0; usize::from(u16::from_be_bytes([header[1], header[2]]))];
            connection.read_exact(&mut payload).await.unwrap();
            if matches!(header[3], DATA | GOAWAY) {
                break String::from_utf8_lossy(&payload).into_owned();
            }
        };
        assert!(answer.ends_with(expected), "{cancelled}: {answer:?}");
    }
    shutdown.request();
}
