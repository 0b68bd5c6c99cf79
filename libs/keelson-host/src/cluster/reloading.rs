//! Follows the renewal of a client's certificates.
//!
//! An upgrade, a rollout or the console can outlive the certificate that it has started with, or the CA.

use std::sync::{Arc, Mutex, PoisonError};

use anyhow::Result;
use kube::Config;

use super::transport::Transport;

/// Reads a client's configuration from its files.
pub type ConfigSource = Arc<dyn Fn() -> Result<Config> + Send + Sync>;

pub struct ReloadingTransport {
    /// `None` unless the user has only a certificate, which comes from a file.
    pub source: Option<ConfigSource>,
    state: Mutex<State>,
}

struct State {
    certificates: Certificates,
    transport: Arc<Transport>,
}

/// What a renewal or a CA rotation changes.
#[derive(PartialEq, Eq)]
struct Certificates {
    authorities: Option<Vec<Vec<u8>>>,
    embedded: Option<String>,
    in_file: Option<Vec<u8>>,
}

impl Certificates {
    fn read(config: &Config) -> Self {
        let user = &config.auth_info;
        Self {
            authorities: config.root_cert.clone(),
            embedded: user.client_certificate_data.clone(),
            in_file: user
                .client_certificate
                .as_ref()
                .and_then(|path| std::fs::read(path).ok()),
        }
    }
}

impl State {
    fn new(config: Config) -> Result<Self> {
        Ok(Self {
            certificates: Certificates::read(&config),
            transport: Arc::new(Transport::new(config)?),
        })
    }

    /// Keeps the other settings, such as the server name and impersonation.
    fn with_certificates_of(&self, new: Config) -> Result<Self> {
        let mut config = self.transport.config.clone();
        config.root_cert = new.root_cert;
        config.auth_info.client_certificate = new.auth_info.client_certificate;
        config.auth_info.client_certificate_data = new.auth_info.client_certificate_data;
        config.auth_info.client_key = new.auth_info.client_key;
        config.auth_info.client_key_data = new.auth_info.client_key_data;
        Self::new(config)
    }
}

impl ReloadingTransport {
    pub fn new(config: Config, source: Option<ConfigSource>) -> Result<Self> {
        Ok(Self {
            source,
            state: Mutex::new(State::new(config)?),
        })
    }

    pub fn current(&self) -> Arc<Transport> {
        let state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(&state.transport)
    }

    /// Call when a request through `rejected` has failed to authenticate either side. Returns whether there are other
    /// certificates to try now.
    pub fn reload(&self, rejected: &Arc<Transport>) -> bool {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        // Files that are being replaced may not load. The request's own error says more, and the next one tries again.
        if Arc::ptr_eq(&state.transport, rejected)
            && let Some(Ok(config)) = self.source.as_ref().map(|read| read())
            && Certificates::read(&config) != state.certificates
            && let Ok(reloaded) = state.with_certificates_of(config)
        {
            *state = reloaded;
        }
        !Arc::ptr_eq(&state.transport, rejected)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;
    use std::path::{Path, PathBuf};
    use std::sync::Arc;

    use rustls::pki_types::pem::PemObject;
    use rustls::pki_types::{CertificateDer, PrivateKeyDer};
    use rustls::server::WebPkiClientVerifier;
    use rustls::{RootCertStore, ServerConfig, ServerConnection, StreamOwned};
    use time::OffsetDateTime;

    use crate::cluster::api::{ApiClient, status_code};
    use crate::pki;

    /// Issues whichever of the CA, `admin.crt` and `server.crt` are missing.
    fn issue(directory: &Path) {
        let specs = ["admin", "server"].map(|name| pki::CertificateSpec {
            file: name.into(),
            common_name: name.into(),
            organization: None,
            dns_names: Vec::new(),
            addresses: vec![[127, 0, 0, 1].into()],
        });
        pki::ensure(directory, &specs, OffsetDateTime::now_utc()).unwrap();
    }

    fn kubeconfig_for(cluster: &str, server: &str, user: &str) -> serde_json::Value {
        pki::kubeconfig::referencing(cluster, &[format!("https://{server}")], user)
    }

    /// Serves with the certificates that are in `directory` at the time, and accepts only its `admin.crt`.
    fn serve(directory: PathBuf) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        std::thread::spawn(move || {
            for socket in listener.incoming() {
                let certificate = |name| CertificateDer::from_pem_file(directory.join(name)).unwrap();
                let mut roots = RootCertStore::empty();
                roots.add(certificate("ca.crt")).unwrap();
                let key = PrivateKeyDer::from_pem_file(directory.join("server.key")).unwrap();
                let provider = Arc::new(rustls::crypto::ring::default_provider());
                let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), Arc::clone(&provider));
                let config = ServerConfig::builder_with_provider(provider)
                    .with_safe_default_protocol_versions()
                    .unwrap()
                    .with_client_cert_verifier(verifier.build().unwrap())
                    .with_single_cert(vec![certificate("server.crt")], key)
                    .unwrap();
                let mut stream = StreamOwned::new(ServerConnection::new(Arc::new(config)).unwrap(), socket.unwrap());
                let mut head = BufReader::new(&mut stream).lines().map_while(Result::ok);
                if head.any(|line| line.is_empty()) {
                    let is_current = stream.conn.peer_certificates().unwrap()[0] == certificate("admin.crt");
                    let code = if is_current { 200 } else { 401 };
                    write!(
                        stream,
                        "HTTP/1.1 {code} \r\ncontent-length: 0\r\nconnection: close\r\n\r\n"
                    )
                    .unwrap();
                }
            }
        });
        address
    }

    #[tokio::test]
    async fn clients_follow_renewals_and_ca_rotations() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        issue(directory);
        let servers = vec![serve(directory.to_owned())];
        let kubeconfig = directory.join("admin.kubeconfig");
        let document = kubeconfig_for("test", &servers[0], "admin");
        std::fs::write(&kubeconfig, document.to_string()).unwrap();
        let from_kubeconfig = || ApiClient::from_kubeconfig(&kubeconfig).unwrap();
        let clients = [
            ApiClient::administrator(servers.clone(), directory).unwrap(),
            from_kubeconfig(),
            from_kubeconfig().at_daemon(&servers[0]),
            from_kubeconfig().pinned("/").await.unwrap(),
        ];
        for replaced in [&["admin.crt", "admin.key"], &["ca.crt", "ca.key"]] {
            for name in replaced {
                std::fs::remove_file(directory.join(name)).unwrap();
            }
            issue(directory);
            for (index, api) in clients.iter().enumerate() {
                // Both are sent with the old certificates, and only one of them reloads.
                let outcome = tokio::try_join!(api.read("/"), api.read("/"));
                assert!(outcome.is_ok(), "client {index} after new {replaced:?}: {outcome:?}");
            }
        }
    }

    #[tokio::test]
    async fn only_the_same_cluster_and_context_are_followed() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        issue(directory);
        let server = serve(directory.to_owned());
        let rejected = kubeconfig_for("test", &server, "server");
        let accepted = kubeconfig_for("other", &server, "admin");

        let mut renewed = rejected.clone();
        renewed["users"][0]["user"] = accepted["users"][0]["user"].clone();
        let mut with_token = rejected.clone();
        with_token["users"][0]["user"]["token"] = "secret".into();
        let mut other_server = renewed.clone();
        other_server["clusters"] = kubeconfig_for("test", "127.0.0.1:1", "server")["clusters"].clone();
        let mut other_context = rejected.clone();
        other_context["current-context"] = accepted["current-context"].clone();
        for list in ["clusters", "contexts", "users"] {
            let entries = other_context[list].as_array_mut().unwrap();
            entries.push(accepted[list][0].clone());
        }

        let kubeconfig = directory.join("kubeconfig");
        for (case, before, after, expected_error) in [
            ("renewed", &rejected, &renewed, None),
            ("token", &with_token, &renewed, Some(401)),
            ("other server", &rejected, &other_server, Some(401)),
            ("other context", &rejected, &other_context, Some(401)),
        ] {
            std::fs::write(&kubeconfig, before.to_string()).unwrap();
            let api = ApiClient::from_kubeconfig(&kubeconfig).unwrap();
            std::fs::write(&kubeconfig, after.to_string()).unwrap();
            let error = api.read("/").await.err();
            assert_eq!(
                error.map(|error| status_code(&error).unwrap()),
                expected_error,
                "{case}"
            );
        }
    }
}
