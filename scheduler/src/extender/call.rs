//! Extender transport: JSON over HTTP or HTTPS, with persistent connections.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use daemon::file_watch::FileStamps;
use http::{Method, StatusCode, header};
use http_body_util::Full;
use http_client::{PooledHttpClient, ResponseLimits, system_roots};
use mutual_tls::insecure::AcceptAnyServerVerifier;
use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use serde_json::Value;
use tokio::sync::Mutex;

use super::settings::{ExtenderConfig, ExtenderTlsConfig};

/// In bytes; a response may hold thousands of nodes.
const MAX_RESPONSE_SIZE: usize = 256 << 20;

#[derive(Debug)]
pub(crate) struct ExtenderTransport {
    settings: ExtenderConfig,
    /// The client, and the state of the TLS files that it was built from.
    client: Mutex<(FileStamps, PooledHttpClient)>,
}

impl ExtenderTransport {
    /// Loads the certificates.
    ///
    /// # Errors
    ///
    /// If they are unusable. The message names the extender and the file or key.
    pub(crate) fn new(settings: &ExtenderConfig) -> anyhow::Result<Self> {
        let stamps = FileStamps::read(&tls_files(&settings.tls));
        Ok(Self {
            client: Mutex::new((stamps, Self::build_client(settings)?)),
            settings: settings.clone(),
        })
    }

    /// The client for the current certificates.
    async fn client(&self) -> PooledHttpClient {
        let (stamps, client) = &mut *self.client.lock().await;
        if stamps.refresh(&tls_files(&self.settings.tls)) {
            match Self::build_client(&self.settings) {
                Ok(renewed) => *client = renewed,
                Err(error) => tracing::warn!("{error:#}; keeping the previous certificates until this is fixed"),
            }
        }
        client.clone()
    }

    fn build_client(settings: &ExtenderConfig) -> anyhow::Result<PooledHttpClient> {
        let about = || format!("extender {}", settings.url);
        let tls = &settings.tls;
        let config = config(tls, settings.url.starts_with("https:")).with_context(about)?;
        let limits = ResponseLimits {
            time: settings.timeout,
            size: MAX_RESPONSE_SIZE,
        };
        Ok(match tls.server_name.as_str() {
            "" => PooledHttpClient::new(config, limits),
            name => {
                let name = ServerName::try_from(name.to_owned()).context("tlsConfig.serverName");
                PooledHttpClient::with_server_name(config, name.with_context(about)?, limits)
            }
        })
    }

    /// Calls the extender, subject to its timeout.
    ///
    /// # Errors
    ///
    /// The failure, including the URL.
    pub(crate) async fn call(&self, verb: &str, question: &Value) -> Result<Value, String> {
        let url = format!("{}/{verb}", self.settings.url);
        let response = self.post(&url, question).await;
        response.map_err(|error| format!("extender {url}: {error:#}"))
    }

    async fn post(&self, url: &str, question: &Value) -> anyhow::Result<Value> {
        let request = http::Request::builder()
            .method(Method::POST)
            .uri(url)
            .header(header::CONTENT_TYPE, "application/json")
            .body(Full::from(question.to_string()))?;
        let response = self.client().await.send(request).await?;
        let status = response.status();
        ensure!(status == StatusCode::OK, "unexpected status {status}");
        serde_json::from_slice(response.body()).context("response is not valid JSON")
    }
}

fn tls_files(tls: &ExtenderTlsConfig) -> Vec<&Path> {
    let files = [&tls.cert_file, &tls.key_file, &tls.ca_file];
    files.into_iter().filter_map(Option::as_deref).collect()
}

fn config(tls: &ExtenderTlsConfig, is_needed: bool) -> anyhow::Result<ClientConfig> {
    let provider = Arc::new(ring::default_provider());
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    let authorities = pem("ca", &tls.ca_data, tls.ca_file.as_deref())?;
    let builder = match authorities {
        _ if tls.insecure => builder
            .dangerous() // Requested by `tlsConfig.insecure`.
            .with_custom_certificate_verifier(AcceptAnyServerVerifier::verifier()),
        Some(pem) => {
            let mut roots = RootCertStore::empty();
            let all: Vec<_> = CertificateDer::pem_slice_iter(&pem).filter_map(Result::ok).collect();
            let (added, _) = roots.add_parsable_certificates(all);
            ensure!(added > 0, "tlsConfig: no CA certificate found");
            builder.with_root_certificates(roots)
        }
        None if is_needed => builder.with_root_certificates(system_roots()),
        None => builder.with_root_certificates(RootCertStore::empty()),
    };
    let certificate = pem("cert", &tls.cert_data, tls.cert_file.as_deref())?;
    let key = pem("key", &tls.key_data, tls.key_file.as_deref())?;
    Ok(match (certificate, key) {
        (None, None) => builder.with_no_client_auth(),
        (Some(certificate), Some(key)) => {
            let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&certificate).collect();
            let key = PrivateKeyDer::from_pem_slice(&key).context("tlsConfig: read the key")?;
            builder
                .with_client_auth_cert(chain.context("tlsConfig: read the certificate")?, key)
                .context("tlsConfig")?
        }
        _ => anyhow::bail!("tlsConfig: a client certificate and its key must be set together"),
    })
}

/// Loads PEM from `NAMEData` or `NAMEFile`.
fn pem(name: &str, data: &str, file: Option<&Path>) -> anyhow::Result<Option<Vec<u8>>> {
    if !data.is_empty() {
        let decoded = STANDARD.decode(data);
        return Ok(Some(
            decoded.with_context(|| format!("tlsConfig.{name}Data: expected base64"))?,
        ));
    }
    let read = |file: &Path| std::fs::read(file).with_context(|| format!("tlsConfig.{name}File: {}", file.display()));
    file.map(read).transpose()
}
