//! TLS and credentials for [`super::api::ApiClient`].
//!
//! kube supplies certificates, tokens, exec plugins and impersonation. Its `Client` is not used, because it has one
//! server, and would take any node's serving certificate for an API server's.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use http_body_util::combinators::BoxBody;
use hyper::body::Bytes;
use hyper::client::conn::http1;
use hyper::{HeaderMap, Request, Response};
use hyper_rustls::{FixedServerNameResolver, HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use kube::client::middleware::{AuthLayer, ExtraHeadersLayer};
use kube::client::{AuthError, ConfigExt};
use mutual_tls::ApiServerVerifier;
use rustls::client::WebPkiServerVerifier;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore};
use tower::{BoxError, Layer, ServiceExt};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Ends a watch whose server has lost power.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

pub type Body = BoxBody<Bytes, hyper::Error>;
type HttpClient = Client<HttpsConnector<HttpConnector>, Body>;

/// Whom a client talks to, and how.
#[derive(Clone, Copy)]
pub enum Route {
    /// A new connection for each request.
    ApiServers,
    /// Connections are reused.
    PinnedApiServer,
    /// Any daemon of the cluster, with a new connection for each request.
    Daemons,
}

pub struct Transport {
    connector: HttpsConnector<HttpConnector>,
    api_servers: HttpClient,
    pinned_api_server: HttpClient,
    daemons: HttpClient,
    pub config: kube::Config,
    authorization: Option<AuthLayer>,
    impersonation: ExtraHeadersLayer,
}

impl Transport {
    pub fn new(mut config: kube::Config) -> Result<Self> {
        if config.accept_invalid_certs {
            // kube would load the system's CAs, and fail on a host that has none.
            config.root_cert = Some(Vec::new());
        }
        let authorization = config
            .auth_layer()
            .map_err(|error| describe_auth_error(error, &config))?;
        if authorization.is_some() {
            // Otherwise the plugin runs again, in search of a certificate.
            config.auth_info.exec = None;
        }
        let daemon_tls = config.rustls_client_config().map_err(flatten)?;
        let mut server_tls = daemon_tls.clone();
        if let Some(authorities) = config.root_cert.clone().filter(|_| !config.accept_invalid_certs) {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(authorities.into_iter().map(Into::into));
            let verifier = WebPkiServerVerifier::builder(roots.into())
                .build()
                .context("invalid CA certificate")?;
            server_tls
                .dangerous()
                .set_certificate_verifier(Arc::new(ApiServerVerifier(verifier)));
        }
        let server_name = config
            .tls_server_name
            .clone()
            .map(ServerName::try_from)
            .transpose()
            .context("tls-server-name")?;
        let server_connector = connector(server_tls, server_name);
        Ok(Self {
            api_servers: http_client(&server_connector, 0),
            pinned_api_server: http_client(&server_connector, 8),
            daemons: http_client(&connector(daemon_tls, None), 0),
            connector: server_connector,
            authorization,
            impersonation: config.extra_headers_layer()?,
            config,
        })
    }

    pub fn http(&self, route: Route) -> &HttpClient {
        match route {
            Route::ApiServers => &self.api_servers,
            Route::PinnedApiServer => &self.pinned_api_server,
            Route::Daemons => &self.daemons,
        }
    }

    /// A connection to an API server for one request, which may upgrade it.
    pub async fn connect(&self, server: &str) -> Result<http1::SendRequest<Body>> {
        let stream = self
            .connector
            .clone()
            .oneshot(format!("https://{server}").parse()?)
            .await;
        let (sender, connection) = http1::handshake(stream.map_err(anyhow::Error::from_boxed)?).await?;
        daemon::spawn(connection.with_upgrades());
        Ok(sender)
    }

    /// The headers that identify the user. A token that has expired is refreshed first.
    pub async fn credential_headers(&self) -> Result<HeaderMap> {
        let echo = tower::service_fn(|request: Request<Body>| {
            std::future::ready(Ok::<_, BoxError>(Response::new(request.into_parts().0.headers)))
        });
        let response: Pin<Box<dyn Future<Output = Result<Response<HeaderMap>, BoxError>> + Send>> =
            match &self.authorization {
                Some(authorization) => Box::pin(
                    self.impersonation
                        .layer(authorization.layer(echo))
                        .oneshot(Request::default()),
                ),
                None => Box::pin(self.impersonation.layer(echo).oneshot(Request::default())),
            };
        // The error would quote the plugin's environment and output.
        response
            .await
            .map(Response::into_body)
            .ok()
            .context("cannot refresh the kubeconfig's token; check its exec plugin with kubectl")
    }
}

/// kube's errors already include their causes.
pub fn flatten(error: impl std::error::Error) -> anyhow::Error {
    anyhow!("{error}")
}

fn describe_auth_error(error: kube::Error, config: &kube::Config) -> anyhow::Error {
    let cause = match error {
        kube::Error::Auth(AuthError::AuthExecRun { out, .. }) => {
            format!("{} {}", out.status, String::from_utf8_lossy(&out.stderr))
        }
        kube::Error::Auth(AuthError::AuthExecStart(error)) => error.to_string(),
        kube::Error::Auth(AuthError::AuthExecParse(_)) => "its output is not an ExecCredential".into(),
        other => return flatten(other),
    };
    let command = config.auth_info.exec.as_ref().and_then(|exec| exec.command.as_deref());
    anyhow!(
        "the exec plugin {} failed: {}",
        command.unwrap_or_default(),
        cause.trim()
    )
}

fn connector(tls: ClientConfig, server_name: Option<ServerName<'static>>) -> HttpsConnector<HttpConnector> {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
    tcp.set_keepalive(Some(KEEPALIVE_INTERVAL));
    tcp.set_keepalive_interval(Some(KEEPALIVE_INTERVAL));
    tcp.set_keepalive_retries(Some(3));
    let mut builder = HttpsConnectorBuilder::new().with_tls_config(tls).https_only();
    if let Some(name) = server_name {
        builder = builder.with_server_name_resolver(FixedServerNameResolver::new(name));
    }
    builder.enable_http1().wrap_connector(tcp)
}

fn http_client(connector: &HttpsConnector<HttpConnector>, idle_connections: usize) -> HttpClient {
    Client::builder(TokioExecutor::new())
        .pool_max_idle_per_host(idle_connections)
        .build(connector.clone())
}
