//! `keelson console`: opens the web console in a browser as a kubeconfig's user.
//!
//! Browsers support neither kubeconfigs nor the cluster's CA, so this command listens on loopback and proxies requests
//! with the kubeconfig's credentials. Only the browser that opened the printed one-time link may use it; other users of
//! the host and other sites may not.

use std::io::IsTerminal;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::header::{self, HeaderValue};
use hyper::service::service_fn;
use hyper::{HeaderMap, Method, Request, Response, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use keelson_host::cluster::api::{ApiClient, Body, full_body};
use keelson_host::cluster::kubeconfig::KubeconfigFlags;
use keelson_host::system::{host, output};
use nix::sys::signal::{SigSet, Signal};
use serde_json::json;
use subtle::ConstantTimeEq as _;
use tokio::net::TcpListener;

/// The subprotocol prefix that carries a WebSocket's bearer token.
const BEARER_PROTOCOL_PREFIX: &str = "base64url.bearer.authorization.k8s.io.";
/// The query parameter that carries the `Accept` header, which a browser cannot set on a WebSocket.
const ACCEPT_PARAMETER: &str = "x-accept";
/// Proxied pod pages have unguessable URLs and are cross-origin to the console itself.
const POD_PAGES_PREFIX: &str = "/console/page/";
const BROWSER_START_TIMEOUT: Duration = Duration::from_secs(30);

/// Open the web console in a browser, signed in as the kubeconfig's user.
#[derive(clap::Args)]
pub struct ConsoleArguments {
    #[command(flatten)]
    kubeconfig: KubeconfigFlags,
    /// Loopback port to listen on [default: any free port].
    #[arg(long, default_value_t = 0, value_name = "PORT", hide_default_value = true)]
    port: u16,
    /// Print the link without opening a browser.
    #[arg(long)]
    no_browser: bool,
}

/// The proxy between a browser and the API servers.
struct ConsoleProxy {
    /// The one-time login code.
    code: std::sync::Mutex<Option<String>>,
    /// The session token that the page sends after login.
    token: String,
    /// The allowed `Host` values, `127.0.0.1:port` and `localhost:port`. Any other indicates DNS rebinding.
    names: [String; 2],
    api: ApiClient,
}

pub fn run(arguments: &ConsoleArguments) -> Result<()> {
    let api = arguments.kubeconfig.client()?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, arguments.port));
        let listener = TcpListener::bind(address)
            .await
            .with_context(|| format!("cannot listen on {address}"))?;
        let port = listener.local_addr()?.port();
        let proxy = Arc::new(ConsoleProxy {
            code: std::sync::Mutex::default(),
            token: random_token()?,
            names: ["127.0.0.1", "localhost"].map(|name| format!("{name}:{port}")),
            api,
        });
        let link = proxy.new_link()?;
        output::line(&link);
        output::line("the link can be used once; press Ctrl+C to stop the console");
        if std::io::stdin().is_terminal() {
            output::line("press Enter for a new link");
            let proxy = proxy.clone();
            std::thread::spawn(move || print_links(&proxy));
        }
        if !arguments.no_browser
            && let Err(error) = open_browser(&link)
        {
            output::line(format_args!(
                "cannot start a browser ({error:#}); open the link yourself"
            ));
        }
        serve(listener, proxy).await
    })
}

/// Prints a new link for each line that is typed.
fn print_links(proxy: &ConsoleProxy) -> Result<()> {
    // In a background job, the read then fails instead of stopping the process.
    SigSet::from(Signal::SIGTTIN).thread_block()?;
    for line in std::io::stdin().lines() {
        line?;
        output::line(proxy.new_link()?);
    }
    Ok(())
}

/// 256 random bits.
fn random_token() -> Result<String> {
    let mut bytes = [0_u8; 32];
    let random = rustls::crypto::ring::default_provider().secure_random;
    random
        .fill(&mut bytes)
        .map_err(|_| anyhow::anyhow!("cannot generate random numbers"))?;
    Ok(URL_SAFE_NO_PAD.encode(bytes))
}

/// Opens the link in a browser, if there is a desktop session.
fn open_browser(link: &str) -> Result<()> {
    let has_screen = ["DISPLAY", "WAYLAND_DISPLAY"]
        .iter()
        .any(|name| std::env::var_os(name).is_some());
    if let Some(opener) = host::find_program("xdg-open").filter(|_| has_screen) {
        // On a command line, another user could read the link and log in first. A browser in a snap can read neither
        // /tmp nor hidden files.
        let home = std::env::home_dir().context("no home directory")?;
        let page = tempfile::Builder::new()
            .prefix("keelson-console-")
            .suffix(".html")
            .tempfile_in(home)?;
        std::fs::write(
            &page,
            format!(r#"<!DOCTYPE html><meta http-equiv="refresh" content="0;url={link}">"#),
        )?;
        // xdg-open hands the page over and exits.
        Command::new(opener)
            .arg(page.path())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map(drop)?;
        std::thread::spawn(move || {
            std::thread::sleep(BROWSER_START_TIMEOUT);
            drop(page);
        });
    }
    Ok(())
}

async fn serve(listener: TcpListener, proxy: Arc<ConsoleProxy>) -> Result<()> {
    loop {
        let (stream, _) = listener.accept().await?;
        let proxy = proxy.clone();
        daemon::spawn(async move {
            let service = service_fn(move |request| {
                let proxy = proxy.clone();
                async move { Ok::<_, hyper::Error>(proxy.handle(request).await) }
            });
            let connection = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service);
            // A browser disconnect is not an error.
            let _ = connection.with_upgrades().await;
        });
    }
}

/// The sender of a request, judged by its headers.
#[derive(Debug, PartialEq, Eq)]
enum ConsoleCaller {
    /// The page with the session token.
    Authenticated,
    /// Unauthenticated: may load static files and log in.
    Anonymous,
    /// A cross-origin page, or a request with an unexpected `Host`.
    Foreign,
}

impl ConsoleProxy {
    /// A one-time login link, which replaces any unused one.
    fn new_link(&self) -> Result<String> {
        let code = random_token()?;
        let link = format!("http://{}/console/#login={code}", self.names[0]);
        *self.code.lock().unwrap_or_else(std::sync::PoisonError::into_inner) = Some(code);
        Ok(link)
    }

    fn caller(&self, headers: &HeaderMap) -> ConsoleCaller {
        let header = |name: header::HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
        let host = header(header::HOST).unwrap_or_default();
        let is_own = |origin: &str| origin.strip_prefix("http://") == Some(host);
        if !self.names.iter().any(|name| name == host) || header(header::ORIGIN).is_some_and(|origin| !is_own(origin)) {
            return ConsoleCaller::Foreign;
        }
        let bearer = header(header::AUTHORIZATION).and_then(|value| value.strip_prefix("Bearer "));
        let protocols = header(header::SEC_WEBSOCKET_PROTOCOL).unwrap_or_default().split(',');
        let mut shown = protocols.filter_map(|protocol| protocol.trim().strip_prefix(BEARER_PROTOCOL_PREFIX));
        let websocket_token = shown
            .next()
            .and_then(|text| String::from_utf8(URL_SAFE_NO_PAD.decode(text).ok()?).ok());
        let is_known = |token: &str| bool::from(token.as_bytes().ct_eq(self.token.as_bytes()));
        if bearer.is_some_and(is_known) || websocket_token.is_some_and(|token| is_known(&token)) {
            ConsoleCaller::Authenticated
        } else {
            ConsoleCaller::Anonymous
        }
    }

    async fn handle(&self, request: Request<Incoming>) -> Response<Body> {
        let caller = self.caller(request.headers());
        match decide_action(&caller, request.method(), request.uri().path()) {
            ProxyAction::Refuse(code, why) => error_response(code, why),
            ProxyAction::LogIn => self.log_in(request).await,
            ProxyAction::Forward => match self.forward(request).await {
                Ok(response) => response,
                Err(error) => error_response(StatusCode::BAD_GATEWAY, &format!("{error:#}")),
            },
        }
    }

    /// Exchanges the one-time code for the session token and the namespace of the kubeconfig's context.
    async fn log_in(&self, request: Request<Incoming>) -> Response<Body> {
        let body = Limited::new(request.into_body(), 1000).collect().await;
        let presented = body.map(|body| body.to_bytes()).unwrap_or_default();
        let mut code = self.code.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        let is_right = code
            .as_ref()
            .is_some_and(|code| presented.ct_eq(code.as_bytes()).into());
        if !is_right {
            return error_response(StatusCode::FORBIDDEN, "this link is invalid or has already been used");
        }
        *code = None;
        let session = json!({"token": self.token, "namespace": self.api.namespace});
        let mut response = Response::new(full_body(session.to_string()));
        let kind = HeaderValue::from_static("application/json");
        response.headers_mut().insert(header::CONTENT_TYPE, kind);
        response
    }

    /// Forwards the request to an API server as the kubeconfig's user.
    async fn forward(&self, mut request: Request<Incoming>) -> Result<Response<Body>> {
        let is_page = request.uri().path().starts_with(POD_PAGES_PREFIX);
        let (uri, accept) = extract_accept(request.uri())?;
        *request.uri_mut() = uri;
        let headers = request.headers_mut();
        if let Some(accept) = accept {
            headers.insert(header::ACCEPT, accept);
        }
        // Strip the browser's headers: this proxy has already checked the origin, so the API server must not.
        let private = [header::AUTHORIZATION, header::REFERER, header::COOKIE];
        private.iter().for_each(|name| drop(headers.remove(name)));
        if !is_page {
            headers.remove(header::ORIGIN);
        }
        let of_browser: Vec<_> = headers
            .keys()
            .filter(|name| name.as_str().starts_with("sec-fetch-"))
            .cloned()
            .collect();
        of_browser.iter().for_each(|name| drop(headers.remove(name)));
        strip_token_protocol(headers)?;
        let browser = headers
            .contains_key(header::UPGRADE)
            .then(|| hyper::upgrade::on(&mut request));
        let mut response = self.api.forward(request.map(BodyExt::boxed)).await?;
        if let (StatusCode::SWITCHING_PROTOCOLS, Some(browser)) = (response.status(), browser) {
            let server = hyper::upgrade::on(&mut response);
            daemon::spawn(async move {
                if let (Ok(browser), Ok(server)) = tokio::join!(browser, server) {
                    let mut browser = TokioIo::new(browser);
                    let mut server = TokioIo::new(server);
                    // Ends when either side closes.
                    let _ = tokio::io::copy_bidirectional(&mut browser, &mut server).await;
                }
            });
        }
        Ok(response.map(BodyExt::boxed))
    }
}

#[derive(Debug, PartialEq, Eq)]
enum ProxyAction {
    Refuse(StatusCode, &'static str),
    LogIn,
    /// Forward to an API server as the kubeconfig's user.
    Forward,
}

fn decide_action(caller: &ConsoleCaller, method: &Method, path: &str) -> ProxyAction {
    let is_open = path.starts_with("/console/") && path != "/console/pages";
    match caller {
        _ if path.starts_with(POD_PAGES_PREFIX) => ProxyAction::Forward,
        ConsoleCaller::Foreign => ProxyAction::Refuse(
            StatusCode::FORBIDDEN,
            "only the console's own page may use this address",
        ),
        ConsoleCaller::Anonymous if path == "/console/session" && method == Method::POST => ProxyAction::LogIn,
        ConsoleCaller::Anonymous if !is_open => ProxyAction::Refuse(
            StatusCode::UNAUTHORIZED,
            "open the link printed by `keelson console` to sign in",
        ),
        _ => ProxyAction::Forward,
    }
}

/// Extracts the `Accept` header from a WebSocket's query string.
fn extract_accept(uri: &Uri) -> Result<(Uri, Option<HeaderValue>)> {
    let mut kept = Vec::new();
    let mut accept = None;
    for pair in uri
        .query()
        .unwrap_or_default()
        .split('&')
        .filter(|pair| !pair.is_empty())
    {
        match pair.split_once('=') {
            Some((ACCEPT_PARAMETER, value)) => accept = Some(URL_SAFE_NO_PAD.decode(value).context("x-accept")?),
            _ => kept.push(pair),
        }
    }
    let query = if kept.is_empty() {
        String::new()
    } else {
        format!("?{}", kept.join("&"))
    };
    let accept = accept.map(|value| HeaderValue::from_bytes(&value)).transpose()?;
    Ok((format!("{}{query}", uri.path()).parse()?, accept))
}

/// Removes the session token, which must not reach the API server.
fn strip_token_protocol(headers: &mut HeaderMap) -> Result<()> {
    let Some(protocols) = headers.remove(header::SEC_WEBSOCKET_PROTOCOL) else {
        return Ok(());
    };
    let kept = protocols.to_str()?.split(',').map(str::trim);
    let kept: Vec<&str> = kept
        .filter(|protocol| !protocol.starts_with(BEARER_PROTOCOL_PREFIX))
        .collect();
    if kept.is_empty() {
        bail!("a WebSocket must request a subprotocol in addition to its token");
    }
    headers.insert(header::SEC_WEBSOCKET_PROTOCOL, kept.join(", ").parse()?);
    Ok(())
}

/// An error response in the API's `Status` format, which the page displays.
fn error_response(code: StatusCode, message: &str) -> Response<Body> {
    let status =
        json!({"kind": "Status", "apiVersion": "v1", "status": "Failure", "message": message, "code": code.as_u16()});
    let mut response = Response::new(full_body(status.to_string()));
    *response.status_mut() = code;
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proxy() -> ConsoleProxy {
        ConsoleProxy {
            code: std::sync::Mutex::new(Some("code".into())),
            token: "token".into(),
            names: ["127.0.0.1:8".into(), "localhost:8".into()],
            api: ApiClient::unverified("127.0.0.1:1").expect("a client"),
        }
    }

    #[test]
    fn only_requests_with_the_token_are_authenticated() {
        let socket = format!(
            "v4.channel.k8s.io, {BEARER_PROTOCOL_PREFIX}{}",
            URL_SAFE_NO_PAD.encode("token")
        );
        for (headers, expected) in [
            (
                &[("host", "127.0.0.1:8"), ("authorization", "Bearer token")][..],
                ConsoleCaller::Authenticated,
            ),
            (
                &[("host", "localhost:8"), ("sec-websocket-protocol", &socket)],
                ConsoleCaller::Authenticated,
            ),
            (
                &[("host", "127.0.0.1:8"), ("authorization", "Bearer tokem")],
                ConsoleCaller::Anonymous,
            ),
            (&[("host", "127.0.0.1:8")], ConsoleCaller::Anonymous),
            (
                &[("host", "evil.example:8"), ("authorization", "Bearer token")],
                ConsoleCaller::Foreign,
            ),
            (
                &[
                    ("host", "127.0.0.1:8"),
                    ("origin", "http://evil.example"),
                    ("authorization", "Bearer token"),
                ],
                ConsoleCaller::Foreign,
            ),
            (
                &[
                    ("host", "127.0.0.1:8"),
                    ("origin", "http://127.0.0.1:8"),
                    ("authorization", "Bearer token"),
                ],
                ConsoleCaller::Authenticated,
            ),
        ] {
            let headers: HeaderMap = headers
                .iter()
                .map(|(name, value)| (header::HeaderName::from_static(name), value.parse().expect("a value")))
                .collect();
            assert_eq!(proxy().caller(&headers), expected, "{headers:?}");
        }
    }

    #[test]
    fn creating_pod_pages_requires_login_but_viewing_does_not() {
        let refused = |step: &ProxyAction| matches!(step, ProxyAction::Refuse(..));
        for (caller, method, path, expected) in [
            (
                ConsoleCaller::Anonymous,
                Method::GET,
                "/console/main.js",
                Some(ProxyAction::Forward),
            ),
            (
                ConsoleCaller::Anonymous,
                Method::POST,
                "/console/session",
                Some(ProxyAction::LogIn),
            ),
            (ConsoleCaller::Anonymous, Method::POST, "/console/pages", None),
            (ConsoleCaller::Foreign, Method::POST, "/console/pages", None),
            (
                ConsoleCaller::Authenticated,
                Method::POST,
                "/console/pages",
                Some(ProxyAction::Forward),
            ),
            (
                ConsoleCaller::Foreign,
                Method::GET,
                "/console/page/sealed/",
                Some(ProxyAction::Forward),
            ),
            (ConsoleCaller::Anonymous, Method::GET, "/api/v1/pods", None),
            (ConsoleCaller::Anonymous, Method::GET, "/console-api/problems", None),
            (ConsoleCaller::Foreign, Method::GET, "/console/", None),
            (
                ConsoleCaller::Authenticated,
                Method::GET,
                "/api/v1/pods",
                Some(ProxyAction::Forward),
            ),
        ] {
            let found = decide_action(&caller, &method, path);
            match expected {
                Some(expected) => assert_eq!(found, expected, "{caller:?} {path}"),
                None => assert!(refused(&found), "{caller:?} {path}"),
            }
        }
    }

    #[test]
    fn proxy_parameters_are_stripped_before_forwarding() {
        let accept = URL_SAFE_NO_PAD.encode("application/json;as=Table");
        let uri = format!("/api/v1/pods?watch=true&x-accept={accept}&limit=5")
            .parse()
            .expect("an address");
        let (uri, accept) = extract_accept(&uri).expect("read");
        assert_eq!(uri, "/api/v1/pods?watch=true&limit=5");
        assert_eq!(accept.expect("a header"), "application/json;as=Table");

        let mut headers = HeaderMap::new();
        let protocols = format!("{BEARER_PROTOCOL_PREFIX}dG9rZW4, v4.channel.k8s.io");
        headers.insert(header::SEC_WEBSOCKET_PROTOCOL, protocols.parse().expect("a value"));
        strip_token_protocol(&mut headers).expect("hidden");
        assert_eq!(headers[header::SEC_WEBSOCKET_PROTOCOL], "v4.channel.k8s.io");
    }
}
