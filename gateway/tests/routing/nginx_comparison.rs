//! Sends the same requests through nginx and through the gateway, and compares what the backend and the client get.

use std::convert::Infallible;
use std::io::{BufReader, Write as _};
use std::process::Command;
use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use http_body::Frame;
use http_body_util::{BodyExt as _, Either, Empty, StreamBody};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rand::prelude::*;

use crate::access::ingress;
use crate::backend::{Head, cluster, field, read_body, read_head, reporter};
use crate::fixture::connect;
use crate::gateways::{get, secret};
use crate::live::{LiveGateway, Server, config_map};

struct Proxies {
    gateway: LiveGateway,
    _nginx: (Server, tempfile::TempDir),
    /// nginx's ports for HTTP and HTTPS.
    ports: [testing::ReservedPort; 2],
}

fn start() -> Proxies {
    let [web, files] = ["web", "files"].map(|name| reporter("127.0.0.1", name));
    let objects = [
        config_map("gateway-nginx", ""),
        ingress("web", "a.test/", ""),
        ingress("files", "a.test/static", ""),
        ingress("admin", "a.test/admin", "~denylist-source-range: 0.0.0.0/0"),
        ingress("web", "a.test/small", "~proxy-body-size: 1k"),
        ingress("web", "a.test/api/(.*)", "~rewrite-target: /v1/$1"),
        ingress("web", "a.test/page/(.*)", "~rewrite-target: '/index.php?page=$1'"),
        ingress("web", "a.test/bare/(.*)", "~rewrite-target: '/$1?'"),
        ingress("web", "a.test/old/(.*)", "~rewrite-target: 'https://new.test/$1'"),
    ];
    let mut world = cluster(&objects, &[]);
    world.service("web", None, &[web]);
    world.service("files", None, &[files]);
    let (directory, ports) = (
        tempfile::tempdir().unwrap(),
        [(); 2].map(|()| testing::ReservedPort::reserve()),
    );
    let configuration = include_str!("nginx.conf")
        .replace("@HTTP@", &ports[0].number().to_string())
        .replace("@HTTPS@", &ports[1].number().to_string())
        .replace("@WEB@", &web.to_string())
        .replace("@FILES@", &files.to_string());
    let (_, pair) = secret("tls", &["a.test"]);
    std::fs::write(directory.path().join("nginx.conf"), configuration).unwrap();
    std::fs::write(
        directory.path().join("tls.pem"),
        pair.cert.pem() + &pair.signing_key.serialize_pem(),
    )
    .unwrap();
    let mut command = Command::new(testing::tool("nginx").join("usr/sbin/nginx"));
    let nginx = Server::start(
        command.args(["-c", "nginx.conf", "-p"]).arg(directory.path()),
        ports[1].number(),
    );
    Proxies {
        gateway: LiveGateway::start(&world, &[]),
        _nginx: (nginx, directory),
        ports,
    }
}

/// What the client got, including the backend's report. Left out is what each connection decides for itself, and the
/// proxies' own error pages.
fn summarize(mut head: Head, body: &[u8], port: u16) -> String {
    if field(&head, "x-from").is_none() {
        return format!("{} {}", head.0, field(&head, "location").unwrap_or_default());
    }
    head.1.retain(|(name, _)| {
        ![
            "alt-svc",
            "connection",
            "content-length",
            "date",
            "server",
            "transfer-encoding",
        ]
        .contains(&&**name)
    });
    // nginx drops this one over HTTP/2 only.
    head.1.retain(|(name, _)| head.0 != "204" || name != "content-type");
    head.1.sort_by(|a, b| a.0.cmp(&b.0));
    let report = String::from_utf8_lossy(body).replace(&format!("port: {port}"), "port: own");
    // nginx sends the length of an empty body only if the client announced a body.
    let lines = report.lines().filter(|line| *line != "> content-length: 0");
    let lines = lines.map(|line| {
        line.strip_prefix("> x-request-id: ")
            .map_or(line.to_owned(), |id| format!("ID of {}", id.len()))
    });
    format!("{} {:?}\n{}", head.0, head.1, lines.collect::<Vec<_>>().join("\n"))
}

fn summarize_parts(parts: &http::response::Parts, body: &[u8], port: u16) -> String {
    let fields = parts
        .headers
        .iter()
        .map(|(name, value)| (name.to_string(), String::from_utf8_lossy(value.as_bytes()).into_owned()));
    summarize((parts.status.as_str().to_owned(), fields.collect()), body, port)
}

fn over_http1(port: u16, request: &str) -> String {
    let mut reader = BufReader::new(connect(port));
    reader.get_mut().write_all(request.as_bytes()).unwrap();
    let mut heads = std::iter::from_fn(|| read_head(&mut reader));
    let mut head = heads.find(|head| !head.0.contains(" 100 ")).expect("a response");
    head.0 = head.0[9..12].to_owned();
    let body = if request.starts_with("HEAD") {
        Vec::new()
    } else {
        read_body(&mut reader, &head).unwrap()
    };
    summarize(head, &body, port)
}

pub fn tls_client(protocol: &str) -> rustls::ClientConfig {
    let builder = rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let builder = builder
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .dangerous();
    let mut config = builder
        .with_custom_certificate_verifier(mutual_tls::insecure::AcceptAnyServerVerifier::verifier())
        .with_no_client_auth();
    config.alpn_protocols = vec![protocol.into()];
    config
}

#[derive(Debug)]
struct Case {
    method: &'static str,
    target: String,
    headers: Vec<(&'static str, String)>,
    /// The sizes of the body's chunks.
    chunks: Vec<usize>,
    has_length: bool,
}

impl Case {
    fn generate(seed: u64) -> Self {
        let random = &mut StdRng::seed_from_u64(seed);
        let mut pick = |words: &'static str| words.split(' ').choose(random).unwrap();
        let method = pick("GET GET HEAD POST POST PUT DELETE PATCH OPTIONS PROPFIND");
        let tails = " /a / // .css /a%2Fb /%20 /%C3%A9 /%ff ;v=1 /a+b /%25 /%3F /~:@,= /... /%00";
        let path = match pick("plain plain rewritten") {
            "plain" => [
                pick("/x /x /static //static /st%61tic /Static /admin /%61dmin //admin /small"),
                pick(tails),
                pick(tails),
            ]
            .concat(),
            _ => [pick("/api/ /API/ /%61pi/ /page/ /bare/ /old/"), pick(" a a/b/ a.css")].concat(),
        };
        let target = path + pick("  ?a=1 ?a=%2F&a=+ ?a[]=/../?");
        let framing = pick("length chunked close");
        let extra = [
            ("x-a", "1"),
            ("x-a", "2, 3"),
            ("X-Mixed-Case", "a\tb"),
            ("x-empty", ""),
            ("x-text", "é\""),
            ("x_under", "1"),
            ("x.dot", "1"),
            ("x-forwarded-for", "192.0.2.1"),
            ("x-forwarded-proto", "ftp"),
            ("x-forwarded-host", "b.test"),
            ("x-scheme", "ftp"),
            ("x-real-ip", "192.0.2.1"),
            ("proxy", "http://b.test"),
            ("authorization", "Bearer 1"),
            ("cookie", "a=1; b=2"),
            ("range", "bytes=0-9"),
            ("if-none-match", "\"0\""),
            ("accept-encoding", "gzip"),
            ("x-framing", framing),
            ("x-web-status", pick("201 204 301 304 404 500")),
            ("expect", "100-continue"),
        ];
        let mut headers: Vec<_> = extra
            .choose_multiple(random, 6)
            .map(|(name, value)| (*name, (*value).to_owned()))
            .collect();
        let chunks: Vec<usize> = (0..random.random_range(0..3))
            .map(|_| *[1, 1023, 1024, 70_000].choose(random).unwrap())
            .collect();
        let has_length: bool = random.random();
        headers.extend(has_length.then(|| ("content-length", chunks.iter().sum::<usize>().to_string())));
        Self {
            method,
            target,
            headers,
            chunks,
            has_length,
        }
    }

    fn body(&self) -> Vec<String> {
        self.chunks
            .iter()
            .map(|size| ('a'..='w').cycle().take(*size).collect())
            .collect()
    }

    fn http1(&self) -> String {
        let headers: String = self
            .headers
            .iter()
            .map(|(name, value)| format!("{name}: {value}\r\n"))
            .collect();
        let head = format!("{} {} HTTP/1.1\r\nHost: a.test\r\n{headers}", self.method, self.target);
        if self.has_length || self.chunks.is_empty() {
            return format!("{head}\r\n{}", self.body().concat());
        }
        let chunks: String = self
            .body()
            .iter()
            .map(|chunk| format!("{:x};a=b\r\n{chunk}\r\n", chunk.len()))
            .collect();
        format!("{head}Transfer-Encoding: chunked\r\n\r\n{chunks}0\r\nX-Trailer: 1\r\n\r\n")
    }

    fn request(&self) -> http::request::Builder {
        let request = http::Request::builder()
            .method(self.method)
            .uri(format!("https://a.test{}", self.target));
        self.headers
            .iter()
            .fold(request.header("cookie", "first=1"), |request, (name, value)| {
                request.header(*name, value)
            })
    }

    async fn over_http2(&self, port: u16) -> anyhow::Result<String> {
        let stream = tokio::net::TcpStream::connect(("127.0.0.1", port)).await?;
        stream.set_nodelay(true)?;
        let stream = tokio_rustls::TlsConnector::from(Arc::new(tls_client("h2")))
            .connect("a.test".try_into()?, stream)
            .await?;
        let (mut sender, connection) =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        let frames = self
            .body()
            .into_iter()
            .map(|chunk| Ok::<_, Infallible>(Frame::data(Bytes::from(chunk))));
        let body = match self.chunks.is_empty() {
            true => Either::Left(Empty::new()),
            false => Either::Right(StreamBody::new(futures_util::stream::iter(frames))),
        };
        let (parts, body) = sender.send_request(self.request().body(body)?).await?.into_parts();
        Ok(summarize_parts(&parts, &body.collect().await?.to_bytes(), port))
    }

    async fn over_http3(&self, port: u16) -> anyhow::Result<String> {
        let endpoint = quinn::Endpoint::client(([127, 0, 0, 1], 0).into())?;
        let config = quinn::ClientConfig::new(Arc::new(quinn::crypto::rustls::QuicClientConfig::try_from(
            tls_client("h3"),
        )?));
        let connection = endpoint
            .connect_with(config, ([127, 0, 0, 1], port).into(), "a.test")?
            .await?;
        let (mut connection, mut client) = h3::client::new(h3_quinn::Connection::new(connection)).await?;
        tokio::spawn(async move { connection.wait_idle().await });
        let mut stream = client.send_request(self.request().body(())?).await?;
        // A server may stop the upload once it has responded.
        for chunk in self.body() {
            let _ = stream.send_data(chunk.into()).await;
        }
        let _ = stream.finish().await;
        let ((parts, ()), mut body) = (stream.recv_response().await?.into_parts(), Vec::new());
        while let Some(mut data) = stream.recv_data().await? {
            body.extend(data.copy_to_bytes(data.remaining()));
        }
        Ok(summarize_parts(&parts, &body, port))
    }
}

/// Debian's nginx has no HTTP/3, so its HTTP/2 is the reference for both.
#[test]
fn generated_requests_are_proxied_like_nginx() {
    let proxies = start();
    let Proxies { gateway, ports, .. } = &proxies;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let mut differences = Vec::new();
    for seed in testing::seeds(100) {
        let case = Case::generate(seed);
        let reference = runtime
            .block_on(case.over_http2(ports[1].number()))
            .unwrap_or_else(|error| panic!("nginx, seed {seed}: {error:#}"));
        for (version, theirs, ours) in [
            (
                1,
                &over_http1(ports[0].number(), &case.http1()),
                Ok(over_http1(gateway.http, &case.http1())),
            ),
            (2, &reference, runtime.block_on(case.over_http2(gateway.https))),
            (3, &reference, runtime.block_on(case.over_http3(gateway.https))),
        ] {
            let ours = ours.unwrap_or_else(|error| format!("{error:#}"));
            if ours != *theirs {
                differences.push(format!(
                    "seed {seed}, HTTP/{version}: {case:?}\nnginx: {theirs}\ngateway: {ours}\n"
                ));
            }
        }
    }
    assert!(
        differences.is_empty(),
        "{} differences, starting with\n{}",
        differences.len(),
        differences[..differences.len().min(5)].join("\n")
    );
}

#[test]
fn unusual_requests_differ_from_nginx_only_as_intended() {
    let proxies = start();
    let send = |request: &str| [proxies.ports[0].number(), proxies.gateway.http].map(|port| over_http1(port, request));
    let (path, header) = (
        |path: &str| get("a.test", path, ""),
        |lines: &str| get("a.test", "/", &format!("{lines}\r\n")),
    );
    for request in [
        path("/").replace("GET", "TRACE"),
        path("http://a.test/admin"),
        path("/?a=é"),
        header(&["x-many: 1"; 300].join("\r\n")),
        header("Transfer-Encoding: gzip, chunked") + "0\r\n\r\n",
        header("Transfer-Encoding: chunked") + "zz\r\n",
        header("Content-Length: +2") + "ab",
        header("Content-Length: 2\r\nX-Framing: early") + "ab",
        header("Host: b.test"),
        header("X-Space : 1"),
        header("Connection: upgrade\r\nUpgrade: h2c"),
        header("X-Framing: both"),
    ] {
        let [theirs, ours] = send(&request);
        assert_eq!(ours, theirs, "{request}");
    }
    for (request, by_nginx, by_gateway, reason) in [
        (
            path("/a/../b"),
            "200 ",
            "400 ",
            "the backend may resolve dot segments differently",
        ),
        (
            path("/;a/admin"),
            "200 ",
            "400 ",
            "Java servers strip parameters, and would serve /admin",
        ),
        (
            path("/%zz"),
            "400 ",
            "200 ",
            "a stray percent sign is left to the backend",
        ),
        (
            path("/?a=\"<"),
            "200 ",
            "400 ",
            "the URI parser rejects what browsers always encode",
        ),
        (
            path("/api/a%2Fb"),
            "GET /v1/a/b ",
            "GET /v1/a%2Fb ",
            "a rewrite keeps the encoding",
        ),
        (
            header(&format!("X-Long: {}", "a".repeat(30_000))),
            "400 ",
            "200 ",
            "large tokens need no tuning",
        ),
        (
            header(&format!("X-Long: {}", "a".repeat(66_000))),
            "400 ",
            "431 ",
            "RFC 6585 has a status for this",
        ),
        (
            header("Cookie: a=1\r\nCookie: b=2"),
            "cookie: a=1\n",
            "cookie: a=1; b=2",
            "all checks see one value",
        ),
    ] {
        let [theirs, ours] = send(&request);
        assert!(
            theirs.contains(by_nginx) && ours.contains(by_gateway),
            "{reason}:\n{theirs}\n{ours}"
        );
    }
}
