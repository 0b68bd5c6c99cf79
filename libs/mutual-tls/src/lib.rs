//! Mutual TLS from PEM files that may change while the process runs.
//!
//! A server requests a certificate from every client. As in Kubernetes, [`ServerTls::authenticate`] decides after the
//! handshake whether it is trusted, so an unknown or expired certificate gets a 401 instead of a broken connection.
//! With [`ClientAuth::Required`] the handshake itself decides.

mod api_server;
mod client_stream;
pub mod insecure;
mod options;
mod subject;
mod x509_v1;

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use arc_swap::ArcSwap;
use daemon::health::CertificateValidity;
use daemon::{Shutdown, file_watch};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{
    CryptoProvider, ring, verify_tls12_signature, verify_tls13_signature, verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::CertifiedKey;
use rustls::{DigitallySignedStruct, DistinguishedName, RootCertStore, SignatureScheme};

pub use api_server::ApiServerVerifier;
pub use client_stream::ClientStream;
pub use options::TlsOptions;

/// Invalid TLS material. The message names the file.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file is missing, unreadable or not PEM of the expected kind.
    #[error("{}: {what}", path.display())]
    File { path: PathBuf, what: String },
    /// The certificate and key do not match, or a CA is unusable.
    #[error("{}: {source}", path.display())]
    Rejected { path: PathBuf, source: rustls::Error },
    /// A client certificate is not trusted.
    #[error("client certificate: {0}")]
    Untrusted(String),
}

/// Whether clients must present a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientAuth {
    /// The handshake fails without a certificate from the client CA.
    Required,
    /// The handshake accepts any certificate or none; [`ServerTls::authenticate`] verifies it.
    Requested,
}

/// The user in a client certificate (CN and O, as Kubernetes reads them).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CertificateIdentity {
    /// Common name.
    pub user: String,
    /// Organizations.
    pub groups: Vec<String>,
}

impl CertificateIdentity {
    /// Reads the subject of a certificate that the caller has verified; `None` if it is unreadable or has no common
    /// name.
    pub fn from_certificate(certificate: &CertificateDer<'_>) -> Option<Self> {
        let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
        Self::from_subject(parsed.subject()).filter(|identity| !identity.user.is_empty())
    }

    pub fn is_in_group(&self, group: &str) -> bool {
        self.groups.iter().any(|g| g == group)
    }
}

/// When a certificate is valid, as Unix timestamps.
fn validity(pair: &CertifiedKey) -> Option<Range<i64>> {
    let (_, parsed) = x509_parser::parse_x509_certificate(pair.cert.first()?).ok()?;
    Some(parsed.validity().not_before.timestamp()..parsed.validity().not_after.timestamp())
}

fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: std::sync::OnceLock<Arc<CryptoProvider>> = std::sync::OnceLock::new();
    PROVIDER.get_or_init(|| Arc::new(ring::default_provider())).clone()
}

fn file_error(path: &Path, what: impl ToString) -> TlsError {
    TlsError::File {
        path: path.to_owned(),
        what: what.to_string(),
    }
}

fn rustls_error(path: &Path) -> impl Fn(rustls::Error) -> TlsError + '_ {
    move |source| TlsError::Rejected {
        path: path.to_owned(),
        source,
    }
}

fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    std::fs::read(path).map_err(|error| file_error(path, error))
}

/// Here and below, `path` is only used in error messages.
fn parse_certificates(path: &Path, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    config_files::pem::certificates(pem).map_err(|what| file_error(path, what))
}

fn read_key_pair(files: &TlsFiles) -> Result<Arc<CertifiedKey>, TlsError> {
    parse_key_pair(files, &read(&files.certificate)?, &read(&files.key)?)
}

fn parse_key_pair(files: &TlsFiles, certificate: &[u8], key: &[u8]) -> Result<Arc<CertifiedKey>, TlsError> {
    let chain = parse_certificates(&files.certificate, certificate)?;
    let key = config_files::pem::key(key).map_err(|what| file_error(&files.key, what))?;
    let pair = CertifiedKey::from_der(chain, key, &provider()).map_err(|error| match error {
        rustls::Error::InconsistentKeys(_) => file_error(
            &files.key,
            format_args!(
                "the key does not match the first certificate in {}; in a chain, the server's or client's own certificate must come first",
                files.certificate.display()
            ),
        ),
        error => rustls_error(&files.key)(error),
    })?;
    Ok(Arc::new(pair))
}

fn parse_roots(path: &Path, pem: &[u8]) -> Result<Arc<RootCertStore>, TlsError> {
    root_store(path, parse_certificates(path, pem)?)
}

fn root_store(path: &Path, certificates: Vec<CertificateDer<'static>>) -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    let count = certificates.len();
    for (number, certificate) in (1..).zip(certificates) {
        let added = roots.add(certificate);
        added.map_err(|error| file_error(path, format_args!("certificate {number} of {count}: {error}")))?;
    }
    Ok(Arc::new(roots))
}

/// The TLS files of one side of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// Certificate chain, PEM.
    pub certificate: PathBuf,
    /// Private key, PEM.
    pub key: PathBuf,
    /// The CA that signs the other side's certificates, PEM.
    pub ca: PathBuf,
}

impl TlsFiles {
    fn paths(&self) -> Vec<PathBuf> {
        vec![self.certificate.clone(), self.key.clone(), self.ca.clone()]
    }
}

#[derive(Debug)]
pub struct ServerTls {
    files: TlsFiles,
    pair: ArcSwap<CertifiedKey>,
    clients: ArcSwap<ClientTrust>,
    auth: ClientAuth,
    offer: TlsOptions,
}

#[derive(Debug)]
struct ClientTrust {
    verifier: Arc<dyn ClientCertVerifier>,
    authorities: Vec<CertificateDer<'static>>,
}

impl CertificateValidity for ServerTls {
    fn validity(&self) -> Option<Range<i64>> {
        validity(&self.pair.load())
    }
}

impl ServerTls {
    /// Reads the files.
    ///
    /// # Errors
    ///
    /// If one cannot be used; the message names it.
    pub fn load(files: TlsFiles, auth: ClientAuth) -> Result<Arc<Self>, TlsError> {
        Self::load_with_options(files, auth, TlsOptions::default())
    }

    /// Like [`ServerTls::load`], with specific TLS versions and cipher suites.
    ///
    /// # Errors
    ///
    /// As [`ServerTls::load`].
    pub fn load_with_options(files: TlsFiles, auth: ClientAuth, offer: TlsOptions) -> Result<Arc<Self>, TlsError> {
        let pair = ArcSwap::new(read_key_pair(&files)?);
        let clients = ArcSwap::from_pointee(Self::read_client_trust(&files.ca)?);
        Ok(Arc::new(Self {
            files,
            pair,
            clients,
            auth,
            offer,
        }))
    }

    fn read_client_trust(ca: &Path) -> Result<ClientTrust, TlsError> {
        let authorities = parse_certificates(ca, &read(ca)?)?;
        let verifier = WebPkiClientVerifier::builder_with_provider(root_store(ca, authorities.clone())?, provider())
            .build()
            .map_err(|error| file_error(ca, error))?;
        Ok(ClientTrust { verifier, authorities })
    }

    /// Reloads the files when they change, until shutdown. Only new connections are affected.
    pub fn reload_on_change(self: &Arc<Self>, shutdown: Shutdown) {
        let this = self.clone();
        let paths = self.files.paths();
        daemon::spawn(file_watch::reload_on_change(
            "certificates",
            paths,
            shutdown,
            move || {
                let (pair, clients) = (read_key_pair(&this.files)?, Self::read_client_trust(&this.files.ca)?);
                this.pair.store(pair);
                this.clients.store(Arc::new(clients));
                Ok::<_, TlsError>(())
            },
        ));
    }

    /// A configuration that picks up reloads and offers these ALPN protocols (`h2`, `http/1.1`).
    ///
    /// # Errors
    ///
    /// If no usable version and cipher suite is left.
    pub fn config(self: &Arc<Self>, alpn: &[&str]) -> Result<Arc<rustls::ServerConfig>, rustls::Error> {
        let mut config = rustls::ServerConfig::builder_with_provider(self.offer.provider.clone())
            .with_protocol_versions(self.offer.versions)?
            .with_client_cert_verifier(Arc::new(ReloadingClientVerifier(self.clone())))
            .with_cert_resolver(Arc::new(ReloadingServerCert(self.clone())));
        // A resumed session keeps its client certificate, so a client that resumes would never present a renewed one.
        config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        config.alpn_protocols = alpn.iter().map(|name| name.as_bytes().to_vec()).collect();
        Ok(Arc::new(config))
    }

    /// Verifies the chain that a client presented in the handshake, at the current time.
    ///
    /// # Errors
    ///
    /// If it is not from the client CA, is outside its validity period, or is not for client authentication.
    pub fn authenticate(&self, chain: &[CertificateDer<'_>]) -> Result<CertificateIdentity, TlsError> {
        let (leaf, intermediates) = chain
            .split_first()
            .ok_or_else(|| TlsError::Untrusted("none was presented".into()))?;
        let (clients, now) = (self.clients.load(), UnixTime::now());
        match x509_v1::parse(leaf) {
            Some(parsed) => x509_v1::verify(&parsed, &clients.authorities, now).map_err(str::to_owned),
            None => {
                let verified = clients.verifier.verify_client_cert(leaf, intermediates, now);
                verified.map(drop).map_err(|error| error.to_string())
            }
        }
        .map_err(TlsError::Untrusted)?;
        CertificateIdentity::from_certificate(leaf)
            .ok_or_else(|| TlsError::Untrusted("its subject has no common name or cannot be parsed".into()))
    }
}

#[derive(Debug)]
struct ReloadingServerCert(Arc<ServerTls>);

impl rustls::server::ResolvesServerCert for ReloadingServerCert {
    fn resolve(&self, _: rustls::server::ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.pair.load_full())
    }
}

#[derive(Debug)]
struct ReloadingClientVerifier(Arc<ServerTls>);

impl ClientCertVerifier for ReloadingClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        // No hints: clients present whatever they have, and the CA may be reloaded.
        &[]
    }

    fn client_auth_mandatory(&self) -> bool {
        self.0.auth == ClientAuth::Required
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        match self.0.auth {
            ClientAuth::Required => {
                let clients = self.0.clients.load();
                clients.verifier.verify_client_cert(leaf, intermediates, now)
            }
            ClientAuth::Requested => Ok(ClientCertVerified::assertion()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(
            message,
            certificate,
            signature,
            &provider().signature_verification_algorithms,
        )
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = provider().signature_verification_algorithms;
        match x509_v1::parse(certificate) {
            Some(parsed) => {
                let key = SubjectPublicKeyInfoDer::from(parsed.public_key().raw);
                verify_tls13_signature_with_raw_key(message, &key, signature, &algorithms)
            }
            None => verify_tls13_signature(message, certificate, signature, &algorithms),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}

#[derive(Debug)]
pub struct ClientTls {
    files: TlsFiles,
    pair: ArcSwap<CertifiedKey>,
    servers: ArcSwap<WebPkiServerVerifier>,
}

impl CertificateValidity for ClientTls {
    fn validity(&self) -> Option<Range<i64>> {
        validity(&self.pair.load())
    }
}

impl ClientTls {
    /// Reads the files.
    ///
    /// # Errors
    ///
    /// If one cannot be used; the message names it.
    pub fn load(files: TlsFiles) -> Result<Arc<Self>, TlsError> {
        let (certificate, key, ca) = (read(&files.certificate)?, read(&files.key)?, read(&files.ca)?);
        Self::from_pem(files, &certificate, &key, &ca)
    }

    /// Uses PEM data that is already in memory; `files` are named in errors and read on reload.
    ///
    /// # Errors
    ///
    /// If one of them cannot be used.
    pub fn from_pem(files: TlsFiles, certificate: &[u8], key: &[u8], ca: &[u8]) -> Result<Arc<Self>, TlsError> {
        let pair = ArcSwap::new(parse_key_pair(&files, certificate, key)?);
        let servers = ArcSwap::new(Self::parse_server_verifier(&files.ca, ca)?);
        Ok(Arc::new(Self { files, pair, servers }))
    }

    fn parse_server_verifier(path: &Path, ca: &[u8]) -> Result<Arc<WebPkiServerVerifier>, TlsError> {
        WebPkiServerVerifier::builder_with_provider(parse_roots(path, ca)?, provider())
            .build()
            .map_err(|error| file_error(path, error))
    }

    /// Reloads the files when they change, until shutdown. A new certificate ends each open [`ClientStream`].
    pub fn reload_on_change(self: &Arc<Self>, shutdown: Shutdown) {
        let this = self.clone();
        let paths = self.files.paths();
        daemon::spawn(file_watch::reload_on_change(
            "certificates",
            paths,
            shutdown,
            move || {
                let (pair, servers) = (
                    read_key_pair(&this.files)?,
                    Self::parse_server_verifier(&this.files.ca, &read(&this.files.ca)?)?,
                );
                this.pair.store(pair);
                this.servers.store(servers);
                Ok::<_, TlsError>(())
            },
        ));
    }

    /// A configuration that picks up reloads and offers these ALPN protocols.
    ///
    /// # Errors
    ///
    /// If rustls cannot offer TLS 1.2 and 1.3.
    pub fn config(self: &Arc<Self>, alpn: &[&str]) -> Result<Arc<rustls::ClientConfig>, rustls::Error> {
        self.config_with(Arc::new(ReloadingServerVerifier(self.clone())), alpn)
    }

    /// Like [`Self::config`], but accepts only API servers.
    ///
    /// # Errors
    ///
    /// As [`Self::config`].
    pub fn api_server_config(self: &Arc<Self>, alpn: &[&str]) -> Result<Arc<rustls::ClientConfig>, rustls::Error> {
        let verifier = ApiServerVerifier(Arc::new(ReloadingServerVerifier(self.clone())));
        self.config_with(Arc::new(verifier), alpn)
    }

    fn config_with(
        self: &Arc<Self>,
        verifier: Arc<dyn ServerCertVerifier>,
        alpn: &[&str],
    ) -> Result<Arc<rustls::ClientConfig>, rustls::Error> {
        let mut config = rustls::ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .dangerous() // Not a weaker check: it is the standard verifier, behind a pointer that reloads swap.
            .with_custom_certificate_verifier(verifier)
            .with_client_cert_resolver(Arc::new(ReloadingClientCert(self.clone())));
        // A resumed session would keep the certificate from before a reload.
        config.resumption = rustls::client::Resumption::disabled();
        config.alpn_protocols = alpn.iter().map(|name| name.as_bytes().to_vec()).collect();
        Ok(Arc::new(config))
    }
}

#[derive(Debug)]
struct ReloadingClientCert(Arc<ClientTls>);

impl rustls::client::ResolvesClientCert for ReloadingClientCert {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.0.pair.load_full())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

#[derive(Debug)]
struct ReloadingServerVerifier(Arc<ClientTls>);

impl ServerCertVerifier for ReloadingServerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.0
            .servers
            .load()
            .verify_server_cert(leaf, intermediates, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0
            .servers
            .load()
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0
            .servers
            .load()
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.servers.load().supported_verify_schemes()
    }
}
