//! TLS configurations for clients and backends. Equal configurations are shared, so that clients can resume their
//! sessions after unrelated changes.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::sync::Arc;

use config_files::pem;
use mutual_tls::insecure::AcceptAnyServerVerifier;
use parking_lot::Mutex;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, ServerConfig,
    SignatureScheme,
};
use sha2::{Digest as _, Sha256};
use x509_parser::extensions::{GeneralName, ParsedExtension};

use crate::hosts::HostPattern;
use crate::services::BackendTlsConfig;

pub(crate) fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: std::sync::OnceLock<Arc<CryptoProvider>> = std::sync::OnceLock::new();
    PROVIDER.get_or_init(|| Arc::new(ring::default_provider())).clone()
}

/// A set of CA certificates.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CaBundle(Vec<CertificateDer<'static>>);

impl CaBundle {
    /// Parses PEM certificates.
    ///
    /// # Errors
    ///
    /// A message for the bundle's author.
    pub(crate) fn parse(text: &[u8]) -> Result<Self, String> {
        let all = pem::certificates(text)?;
        let mut store = RootCertStore::empty();
        all.iter()
            .try_for_each(|one| store.add(one.clone()))
            .map_err(|error| error.to_string())?;
        Ok(Self(all))
    }

    pub(crate) fn extend(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    /// The total size of the certificates in bytes.
    pub(crate) fn size(&self) -> usize {
        self.0.iter().map(|certificate| certificate.len()).sum()
    }

    pub(crate) fn root_store(&self) -> RootCertStore {
        let mut store = RootCertStore::empty();
        store.add_parsable_certificates(self.0.iter().cloned());
        store
    }
}

/// How client certificates are validated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ClientCertValidation {
    /// The CAs that sign client certificates.
    pub authorities: CaBundle,
    /// Whether clients without a valid certificate are accepted too, indistinguishably.
    pub is_optional: bool,
}

/// How a backend's certificate is verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BackendVerification {
    /// The SNI host name.
    pub host: String,
    /// The CAs to trust; the system's if `None`.
    pub authorities: Option<CaBundle>,
    /// If not empty, the certificate must have one of these names instead of `host`.
    pub names: Vec<CertificateName>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CertificateName {
    Host(String),
    /// A URI, as SPIFFE uses.
    Uri(String),
}

/// Caches TLS configurations by a fingerprint of their inputs.
#[derive(Debug, Default)]
pub struct TlsConfigCache {
    servers: Mutex<HashMap<String, Arc<ServerConfig>>>,
    clients: Mutex<HashMap<String, Arc<ClientConfig>>>,
}

fn fingerprint<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> String {
    let mut hash = Sha256::new();
    for part in parts {
        hash.update((part.len() as u64).to_be_bytes());
        hash.update(part);
    }
    hash.finalize().iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

impl TlsConfigCache {
    /// A server configuration with these certificates. For HTTP, it also negotiates the protocol by ALPN.
    ///
    /// # Errors
    ///
    /// If the CA certificates are unusable.
    pub(crate) fn server(
        &self,
        certificates: &[Arc<CertifiedKey>],
        demand: Option<&ClientCertValidation>,
        is_http: bool,
    ) -> Result<Arc<ServerConfig>, String> {
        let leaves = certificates.iter().filter_map(|one| one.cert.first());
        let roots = demand.iter().flat_map(|demand| &demand.authorities.0);
        let kind = format!("{is_http} {:?}", demand.map(|demand| demand.is_optional));
        let parts = leaves.chain(roots).map(AsRef::as_ref);
        let name = fingerprint(std::iter::once(kind.as_bytes()).chain(parts));
        let mut cache = self.servers.lock();
        if let Some(cached) = cache.get(&name) {
            return Ok(cached.clone());
        }
        let builder = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?;
        let builder = match demand {
            None => builder.with_no_client_auth(),
            Some(demand) => {
                let roots = Arc::new(demand.authorities.root_store());
                let strict = WebPkiClientVerifier::builder_with_provider(roots, provider()).build();
                let strict = strict.map_err(|error| error.to_string())?;
                builder.with_client_cert_verifier(match demand.is_optional {
                    false => strict,
                    true => Arc::new(AcceptAnyClientVerifier {
                        verifier: strict,
                        names_cas: false,
                    }),
                })
            }
        };
        let mut config = builder.with_cert_resolver(Arc::new(BestMatchCertResolver::new(certificates)));
        config.ticketer = rustls::crypto::ring::Ticketer::new().map_err(|error| error.to_string())?;
        if is_http {
            config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        }
        let config = Arc::new(config);
        cache.insert(name, config.clone());
        Ok(config)
    }

    /// A client configuration for a backend, and its fingerprint.
    ///
    /// # Errors
    ///
    /// If the CA certificates are unusable.
    pub(crate) fn client(
        &self,
        expected: &BackendVerification,
        own: Option<&Arc<CertifiedKey>>,
    ) -> Result<(String, Arc<ClientConfig>), String> {
        let roots = expected.authorities.iter().flat_map(|all| &all.0).map(AsRef::as_ref);
        let shown = own.and_then(|own| own.cert.first()).map(AsRef::as_ref);
        let kind = format!("{} {:?}", expected.host, expected.names);
        let name = fingerprint(std::iter::once(kind.as_bytes()).chain(roots).chain(shown));
        let mut cache = self.clients.lock();
        if let Some(cached) = cache.get(&name) {
            return Ok((name, cached.clone()));
        }
        let roots = match &expected.authorities {
            Some(authorities) => authorities.root_store(),
            None => system_roots()?,
        };
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider()).build();
        let verifier = verifier.map_err(|error| error.to_string())?;
        let builder = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?;
        let builder = match expected.names.is_empty() {
            true => builder.with_webpki_verifier(verifier),
            false => builder
                .dangerous()
                .with_custom_certificate_verifier(Arc::new(SubjectAltNameVerifier {
                    verifier,
                    names: expected.names.clone(),
                })),
        };
        let config = match own {
            None => builder.with_no_client_auth(),
            Some(own) => {
                let own = CertifiedKey::new(own.cert.clone(), own.key.clone());
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own)))
            }
        };
        let config = Arc::new(config);
        cache.insert(name.clone(), config.clone());
        Ok((name, config))
    }

    /// The TLS settings for an external host, verified against the system's CAs.
    ///
    /// # Errors
    ///
    /// If the host name is invalid or there are no system CAs.
    pub(crate) fn for_external_host(&self, host: &str) -> Result<BackendTlsConfig, String> {
        let expected = BackendVerification {
            host: host.to_owned(),
            authorities: None,
            names: Vec::new(),
        };
        let (name, config) = self.client(&expected, None)?;
        let host = host
            .to_owned()
            .try_into()
            .map_err(|_| format!("{host} is not a valid host name"))?;
        Ok(BackendTlsConfig { name, host, config })
    }

    /// A client configuration that skips verification, as ingress-nginx does for `backend-protocol: HTTPS`, whose
    /// backends often have self-signed certificates.
    ///
    /// # Errors
    ///
    /// If the configuration cannot be built.
    pub(crate) fn unverified_client(&self) -> Result<(String, Arc<ClientConfig>), String> {
        let name = "anybody".to_owned();
        let mut cache = self.clients.lock();
        if let Some(cached) = cache.get(&name) {
            return Ok((name, cached.clone()));
        }
        let builder = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?;
        let config = builder
            .dangerous()
            .with_custom_certificate_verifier(AcceptAnyServerVerifier::verifier());
        let config = Arc::new(config.with_no_client_auth());
        cache.insert(name.clone(), config.clone());
        Ok((name, config))
    }

    /// Drops the configurations that are no longer used.
    pub(crate) fn prune(&self) {
        self.servers.lock().retain(|_, config| Arc::strong_count(config) > 1);
        self.clients.lock().retain(|_, config| Arc::strong_count(config) > 1);
    }
}

/// The system's trusted CAs.
fn system_roots() -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(http_client::system_cas::ca_certificates().iter().cloned());
    match roots.is_empty() {
        true => Err("no system CA certificates found; install the package ca-certificates".to_owned()),
        false => Ok(roots),
    }
}

/// A certificate's DNS and URI subject alternative names.
fn subject_alt_names(certificate: &CertificateDer<'_>) -> Vec<CertificateName> {
    let Ok((_, parsed)) = x509_parser::parse_x509_certificate(certificate) else {
        return Vec::new();
    };
    let extensions = parsed.extensions().iter().map(|extension| extension.parsed_extension());
    let all = extensions.filter_map(|extension| match extension {
        ParsedExtension::SubjectAlternativeName(all) => Some(&all.general_names),
        _ => None,
    });
    all.flatten()
        .filter_map(|name| match name {
            GeneralName::DNSName(name) => Some(CertificateName::Host((*name).to_owned())),
            GeneralName::URI(name) => Some(CertificateName::Uri((*name).to_owned())),
            _ => None,
        })
        .collect()
}

/// Selects the certificate whose name best matches the client's SNI.
#[derive(Debug)]
struct BestMatchCertResolver(Vec<(Vec<HostPattern>, Arc<CertifiedKey>)>);

impl BestMatchCertResolver {
    fn new(all: &[Arc<CertifiedKey>]) -> Self {
        let named = all.iter().map(|pair| {
            let names = pair.cert.first().map(subject_alt_names).unwrap_or_default().into_iter();
            let hosts = names.filter_map(|name| match name {
                CertificateName::Host(name) => Some(HostPattern::parse(&name)),
                CertificateName::Uri(_) => None,
            });
            (hosts.collect(), pair.clone())
        });
        Self(named.collect())
    }

    fn find(&self, name: &str) -> Option<Arc<CertifiedKey>> {
        let rank = |hosts: &[HostPattern]| {
            hosts
                .iter()
                .filter(|hosts| hosts.matches(name))
                .map(HostPattern::specificity)
                .max()
        };
        let mut best = self.0.first()?;
        for one in &self.0 {
            if rank(&one.0) > rank(&best.0) {
                best = one;
            }
        }
        Some(best.1.clone())
    }
}

impl ResolvesServerCert for BestMatchCertResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.find(hello.server_name().unwrap_or(""))
    }
}

/// Accepts every client, with any certificate or none.
#[derive(Debug)]
pub(crate) struct AcceptAnyClientVerifier {
    pub verifier: Arc<dyn ClientCertVerifier>,
    /// Whether clients are told the CAs, by which browsers select a certificate.
    pub names_cas: bool,
}

impl ClientCertVerifier for AcceptAnyClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        if self.names_cas {
            self.verifier.root_hint_subjects()
        } else {
            &[]
        }
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.supported_verify_schemes()
    }
}

/// Accepts a valid backend certificate that has one of these names, regardless of the SNI host.
#[derive(Debug)]
struct SubjectAltNameVerifier {
    verifier: Arc<WebPkiServerVerifier>,
    names: Vec<CertificateName>,
}

impl ServerCertVerifier for SubjectAltNameVerifier {
    fn verify_server_cert(
        &self,
        end: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        // The name is checked last, so a name error means that everything else is valid.
        match self.verifier.verify_server_cert(end, between, host, ocsp, now) {
            Ok(_)
            | Err(Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) => {}
            Err(error) => return Err(error),
        }
        let own = subject_alt_names(end);
        let is_named = self.names.iter().any(|wanted| match wanted {
            CertificateName::Uri(_) => own.contains(wanted),
            CertificateName::Host(wanted) => own.iter().any(|own| match own {
                CertificateName::Host(own) => HostPattern::parse(own).matches(&wanted.to_ascii_lowercase()),
                CertificateName::Uri(_) => false,
            }),
        });
        match is_named {
            true => Ok(ServerCertVerified::assertion()),
            false => Err(Error::InvalidCertificate(CertificateError::NotValidForName)),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.supported_verify_schemes()
    }
}
