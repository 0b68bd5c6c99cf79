//! A minimal REST client for the cluster's API servers.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, anyhow};
use daemon::http_client::tls_error;
use daemon::tls::ApiServerVerifier;
use daemon::tls::insecure::AcceptAnyServerVerifier;
use hyper::body::Bytes;
use hyper::{Method, Request};
use rustls::CertificateError::{
    Expired, ExpiredContext, NotValidForName, NotValidForNameContext, NotValidYet, NotValidYetContext, UnknownIssuer,
};
use rustls::client::WebPkiServerVerifier;
use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};
use serde_json::Value;

use super::https;

pub enum ApiCredentials<'a> {
    /// A bearer token.
    Token(&'a str),
    /// A PEM certificate and its key.
    Certificate(&'a str, &'a str),
}

/// A non-success HTTP response.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct ApiStatusError {
    pub code: u16,
    pub message: String,
}

/// Whether an error is a 404 response.
pub fn is_not_found(error: &anyhow::Error) -> bool {
    status_code(error) == Some(404)
}

/// Whether an error is a 409 response.
pub fn is_already_exists(error: &anyhow::Error) -> bool {
    status_code(error) == Some(409)
}

/// The HTTP status of an error, if there was a response.
pub fn status_code(error: &anyhow::Error) -> Option<u16> {
    error.downcast_ref::<ApiStatusError>().map(|refusal| refusal.code)
}

/// A client that tries each server in turn until one responds.
#[derive(Clone)]
pub struct ApiClient {
    servers: Vec<String>,
    /// Accepts only API servers.
    tls: Arc<ClientConfig>,
    /// Accepts any daemon of the cluster.
    daemon_tls: Arc<ClientConfig>,
    token: Option<String>,
}

impl ApiClient {
    /// `servers` are `host:port` addresses whose certificates are signed by `authority` (PEM).
    pub fn new(servers: Vec<String>, authority: &str, caller: &ApiCredentials<'_>) -> Result<Self> {
        let mut roots = RootCertStore::empty();
        for certificate in CertificateDer::pem_slice_iter(authority.as_bytes()) {
            roots.add(certificate.context("invalid CA certificate")?)?;
        }
        let verifier = WebPkiServerVerifier::builder_with_provider(roots.into(), ring::default_provider().into());
        let verifier = verifier.build().context("invalid CA certificate")?;
        let builder = builder()?.with_webpki_verifier(verifier.clone());
        let (daemon_tls, token) = match caller {
            ApiCredentials::Certificate(certificate, key) => {
                let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(certificate.as_bytes()).collect();
                let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).context("invalid client key")?;
                let chain = chain.context("invalid client certificate")?;
                (builder.with_client_auth_cert(chain, key)?, None)
            }
            ApiCredentials::Token(token) => (builder.with_no_client_auth(), Some((*token).to_owned())),
        };
        let mut tls = daemon_tls.clone();
        tls.dangerous()
            .set_certificate_verifier(Arc::new(ApiServerVerifier(verifier)));
        Ok(Self {
            servers,
            tls: Arc::new(tls),
            daemon_tls: Arc::new(daemon_tls),
            token,
        })
    }

    /// A client that skips certificate verification. Responses are untrusted, and no credentials are sent.
    pub fn unverified(server: &str) -> Result<Self> {
        // The caller checks the response against a fingerprint obtained out of band.
        let verifier = AcceptAnyServerVerifier::verifier();
        let builder = builder()?.dangerous().with_custom_certificate_verifier(verifier);
        let tls = Arc::new(builder.with_no_client_auth());
        Ok(Self {
            servers: vec![server.to_owned()],
            daemon_tls: tls.clone(),
            tls,
            token: None,
        })
    }

    /// Uses the cluster and user of a kubeconfig.
    pub fn from_kubeconfig(path: &Path) -> Result<Self> {
        Self::from_kubeconfigs(&[path.to_owned()])
    }

    /// Uses the merge of several kubeconfigs.
    pub fn from_kubeconfigs(paths: &[PathBuf]) -> Result<Self> {
        let target = client::kubeconfig::read_all(paths)?;
        Ok(Self {
            servers: target.servers,
            tls: target.tls.api_server_config(&["http/1.1"])?,
            daemon_tls: target.tls.config(&["http/1.1"])?,
            token: None,
        })
    }

    pub fn servers(&self) -> &[String] {
        &self.servers
    }

    /// The TLS configuration, for calling other daemons as the same user.
    pub fn daemon_tls(&self) -> &Arc<ClientConfig> {
        &self.daemon_tls
    }

    /// The TLS configuration for API servers.
    pub fn tls(&self) -> &Arc<ClientConfig> {
        &self.tls
    }

    /// Uses the administrator credentials in `directory`.
    pub fn administrator(servers: Vec<String>, directory: &Path) -> Result<Self> {
        let read = |name: &str| {
            let path = directory.join(name);
            std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))
        };
        // Prefer the emergency credentials, which still work if the administrators' permissions were removed.
        let files = ["emergency", "admin"]
            .into_iter()
            .find(|file| directory.join(file).with_extension("crt").exists());
        let file = files.unwrap_or("admin");
        let (certificate, key) = (read(&format!("{file}.crt"))?, read(&format!("{file}.key"))?);
        Self::new(
            servers,
            &read("ca.crt")?,
            &ApiCredentials::Certificate(&certificate, &key),
        )
    }

    /// The same credentials for a single server, which may be any daemon.
    pub fn at_daemon(&self, server: impl ToString) -> Self {
        Self {
            tls: self.daemon_tls.clone(),
            ..self.at(server)
        }
    }

    /// The same credentials for a single API server.
    pub fn at(&self, server: impl ToString) -> Self {
        Self {
            servers: vec![server.to_string()],
            ..self.clone()
        }
    }

    pub async fn get(&self, path: &str) -> Result<Value> {
        self.call(Method::GET, path, None).await
    }

    /// The items of a collection, read in pages because the size of a response is limited.
    pub async fn list(&self, path: &str, label_selector: &str) -> Result<Vec<Value>> {
        let first_page = format!(
            "{path}?limit=500&labelSelector={}",
            https::percent_encode(label_selector)
        );
        let mut page = self.get(&first_page).await?;
        let mut items = Vec::new();
        loop {
            if let Some(Value::Array(more)) = page.get_mut("items") {
                items.append(more);
            }
            let Some(token) = page["metadata"]["continue"].as_str().filter(|token| !token.is_empty()) else {
                return Ok(items);
            };
            page = self
                .get(&format!("{first_page}&continue={}", https::percent_encode(token)))
                .await?;
        }
    }

    /// Gets a raw response body.
    pub async fn read(&self, path: &str) -> Result<Bytes> {
        self.send(Method::GET, path, None).await
    }

    /// Creates an object in the collection `path`.
    pub async fn create(&self, path: &str, object: &Value) -> Result<Value> {
        self.call(Method::POST, path, Some(object)).await
    }

    /// Applies a JSON merge patch.
    pub async fn patch(&self, path: &str, patch: &Value) -> Result<Value> {
        self.call(Method::PATCH, path, Some(patch)).await
    }

    /// Deletes an object and returns whether it existed.
    pub async fn delete(&self, path: &str) -> Result<bool> {
        match self.call(Method::DELETE, path, None).await {
            Err(error) if is_not_found(&error) => Ok(false),
            answer => answer.map(|_| true),
        }
    }

    async fn call(&self, method: Method, path: &str, object: Option<&Value>) -> Result<Value> {
        let answer = self.send(method, path, object).await?;
        serde_json::from_slice(&answer).with_context(|| format!("{path}: the response is not valid JSON"))
    }

    async fn send(&self, method: Method, path: &str, object: Option<&Value>) -> Result<Bytes> {
        let mut last = anyhow!("no API server address is configured");
        for server in &self.servers {
            let content = match method {
                Method::PATCH => "application/merge-patch+json",
                _ => "application/json",
            };
            let mut request = Request::builder()
                .method(&method)
                .uri(path)
                .header("accept", "application/json")
                .header("content-type", content);
            if let Some(token) = &self.token {
                request = request.header("authorization", format!("Bearer {token}"));
            }
            let body = object.map(Value::to_string).unwrap_or_default();
            last = match https::send(&self.tls, server, request.body(body.into())?).await {
                Ok((status, body)) if status.is_success() => return Ok(body),
                Ok((status, body)) => status_error(status.as_u16(), &body).into(),
                Err(error) => {
                    let remedy = certificate_advice(&error);
                    error.context(format!("request to {server} failed{remedy}"))
                }
            };
            if !matches!(status_code(&last), None | Some(503)) {
                break;
            }
        }
        Err(last)
    }
}

/// Advice for a server certificate that fails verification.
fn certificate_advice(error: &anyhow::Error) -> &'static str {
    let Some(rustls::Error::InvalidCertificate(why)) = tls_error(error) else {
        return "";
    };
    match why {
        Expired | ExpiredContext { .. } => "; its certificate has expired, run `keelson pki renew` on that node",
        NotValidYet | NotValidYetContext { .. } => "; its certificate is not valid yet, check the clocks of both hosts",
        UnknownIssuer => {
            "; its certificate belongs to another cluster, or the CA was rotated while this node was offline; run `keelson join` again"
        }
        NotValidForName | NotValidForNameContext { .. } => {
            "; its certificate was issued for another address, run `keelson init` or `keelson join` again on that node with this address"
        }
        _ => "",
    }
}

/// Uses the message of a `Status` response, or else the body.
pub fn status_error(code: u16, body: &[u8]) -> ApiStatusError {
    let status: Value = serde_json::from_slice(body).unwrap_or_default();
    let message = status["message"].as_str().map(str::to_owned);
    ApiStatusError {
        code,
        message: message.unwrap_or_else(|| format!("{code}: {}", String::from_utf8_lossy(body).trim())),
    }
}

fn builder() -> Result<rustls::ConfigBuilder<ClientConfig, rustls::WantsVerifier>> {
    let provider = Arc::new(ring::default_provider());
    Ok(ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_errors_include_advice() {
        let time = |seconds| rustls::pki_types::UnixTime::since_unix_epoch(std::time::Duration::from_secs(seconds));
        let ended = ExpiredContext {
            time: time(2),
            not_after: time(1),
        };
        let as_io = |error| anyhow::Error::new(std::io::Error::other(error));
        for (error, expected) in [
            (ended, "pki renew"),
            (NotValidYet, "clocks"),
            (UnknownIssuer, "another cluster"),
            (NotValidForName, "another address"),
        ] {
            let error = as_io(rustls::Error::InvalidCertificate(error));
            assert!(certificate_advice(&error).contains(expected), "{error}");
        }
        assert_eq!(certificate_advice(&as_io(rustls::Error::DecryptError)), "");
    }
}
