//! Client TLS: trusted roots and the client certificate.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use daemon::file_watch::FileStamps;
use mutual_tls::insecure::AcceptAnyServerVerifier;
use parking_lot::Mutex;
pub use rustls::ClientConfig;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, WebPkiServerVerifier, verify_server_name};
use rustls::crypto::{CryptoProvider, ring, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

use super::TargetError;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TrustRoots {
    /// The system's CAs.
    System,
    /// These CA or server certificates, PEM.
    Bundle(Vec<u8>),
    /// No verification: for proxy targets, as upstream, and for `insecureSkipTLSVerify`.
    Unchecked,
}

fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: OnceLock<Arc<CryptoProvider>> = OnceLock::new();
    PROVIDER.get_or_init(|| Arc::new(ring::default_provider())).clone()
}

/// Reads a PEM file, decoding UTF-16 with a byte-order mark. Other files are returned as is, since comments may be in
/// any encoding.
///
/// # Errors
///
/// I/O errors.
pub fn read_pem(path: &Path) -> std::io::Result<Vec<u8>> {
    let bytes = std::fs::read(path)?;
    let text = config_files::text::decode(&bytes).map(|text| text.into_owned().into_bytes());
    Ok(text.unwrap_or(bytes))
}

/// A client's configuration, without ALPN protocols.
///
/// # Errors
/// When a bundle holds no certificate.
pub fn config(roots: &TrustRoots, identity: Option<Arc<ClientIdentity>>) -> Result<Arc<ClientConfig>, TargetError> {
    let verifier: Arc<dyn ServerCertVerifier> = match roots {
        TrustRoots::Unchecked => AcceptAnyServerVerifier::verifier(),
        TrustRoots::System => Arc::new(BundleVerifier::new(
            http_client::system_cas::ca_certificates().to_vec(),
        )?),
        TrustRoots::Bundle(pem) => {
            let all: Vec<_> = CertificateDer::pem_slice_iter(pem).filter_map(Result::ok).collect();
            if all.is_empty() {
                return Err(TargetError::Bundle);
            }
            Arc::new(BundleVerifier::new(all)?)
        }
    };
    let builder = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .dangerous() // The verifiers are defined below: webpki's with one addition, and the one that upstream's proxies use.
        .with_custom_certificate_verifier(verifier);
    Ok(Arc::new(match identity {
        Some(identity) => {
            let mut config = builder.with_client_cert_resolver(identity);
            // A resumed session would keep the certificate from before a reload.
            config.resumption = rustls::client::Resumption::disabled();
            config
        }
        None => builder.with_no_client_auth(),
    }))
}

/// WebPKI verification that also accepts a server certificate listed in the bundle itself.
#[derive(Debug)]
struct BundleVerifier {
    pinned: Vec<CertificateDer<'static>>,
    chain: Option<Arc<WebPkiServerVerifier>>,
}

impl BundleVerifier {
    fn new(pinned: Vec<CertificateDer<'static>>) -> Result<Self, TargetError> {
        let mut roots = RootCertStore::empty();
        let (added, _) = roots.add_parsable_certificates(pinned.iter().cloned());
        let builder = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider());
        let chain = match added {
            // No roots; the handshake will fail.
            0 => None,
            _ => Some(builder.build().map_err(|error| Error::General(error.to_string()))?),
        };
        Ok(Self { pinned, chain })
    }

    /// Verifies a server certificate that is itself in the bundle; only name and validity period remain to be checked.
    fn verify_pinned(
        &self,
        leaf: &CertificateDer<'_>,
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        verify_server_name(&ParsedCertificate::try_from(leaf)?, name)?;
        let (_, parsed) = x509_parser::parse_x509_certificate(leaf)
            .map_err(|_| Error::InvalidCertificate(CertificateError::BadEncoding))?;
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        let valid = parsed.validity();
        if now < valid.not_before.timestamp() || now > valid.not_after.timestamp() {
            return Err(Error::InvalidCertificate(CertificateError::Expired));
        }
        Ok(ServerCertVerified::assertion())
    }
}

impl ServerCertVerifier for BundleVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.pinned.iter().any(|pinned| pinned == leaf) {
            return self.verify_pinned(leaf, name, now);
        }
        let unknown = Error::InvalidCertificate(CertificateError::UnknownIssuer);
        let Some(chain) = &self.chain else { return Err(unknown) };
        let outcome = chain.verify_server_cert(leaf, intermediates, name, ocsp, now);
        outcome.map_err(|error| match error {
            // webpki rejects a CA certificate as a leaf; this one is not in the bundle.
            Error::InvalidCertificate(CertificateError::Other(_)) => unknown,
            error => error,
        })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        tls12(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        tls13(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}

fn tls12(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signature: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    verify_tls12_signature(
        message,
        certificate,
        signature,
        &provider().signature_verification_algorithms,
    )
}

fn tls13(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signature: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    verify_tls13_signature(
        message,
        certificate,
        signature,
        &provider().signature_verification_algorithms,
    )
}

/// A client certificate: fixed, or in files that are reloaded when they change.
#[derive(Debug)]
pub struct ClientIdentity {
    files: Option<[PathBuf; 2]>,
    current: Mutex<(FileStamps, Arc<CertifiedKey>)>,
}

impl ClientIdentity {
    /// Parses a PEM certificate and key.
    ///
    /// # Errors
    ///
    /// If the certificate or key is missing, or they do not match.
    pub(crate) fn from_pem(certificate: &[u8], key: &[u8]) -> Result<Arc<Self>, TargetError> {
        Ok(Arc::new(Self {
            files: None,
            current: Mutex::new((FileStamps::default(), parse(certificate, key)?)),
        }))
    }

    /// From PEM files, which are checked for changes before and during each connection.
    ///
    /// # Errors
    ///
    /// A file is unusable; the error names it.
    pub fn from_files(certificate: &Path, key: &Path) -> Result<Arc<Self>, TargetError> {
        let files = [certificate.to_owned(), key.to_owned()];
        let seen = FileStamps::read(&files);
        let pair = load(certificate, key)?;
        Ok(Arc::new(Self {
            files: Some(files),
            current: Mutex::new((seen, pair)),
        }))
    }
}

fn load(certificate: &Path, key: &Path) -> Result<Arc<CertifiedKey>, TargetError> {
    let read = |path: &Path| read_pem(path).map_err(|error| Error::General(format!("{}: {error}", path.display())));
    parse(&read(certificate)?, &read(key)?)
}

fn parse(certificate: &[u8], key: &[u8]) -> Result<Arc<CertifiedKey>, TargetError> {
    let chain: Vec<_> = CertificateDer::pem_slice_iter(certificate)
        .filter_map(Result::ok)
        .collect();
    if chain.is_empty() {
        return Err(Error::General("expected a PEM certificate, found none".into()).into());
    }
    let key = PrivateKeyDer::from_pem_slice(key).map_err(|error| Error::General(error.to_string()))?;
    Ok(Arc::new(CertifiedKey::from_der(chain, key, &provider())?))
}

impl ResolvesClientCert for ClientIdentity {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        let mut current = self.current.lock();
        if let Some(files) = &self.files
            && current.0.refresh(files)
        {
            match load(&files[0], &files[1]) {
                Ok(pair) => current.1 = pair,
                Err(error) => {
                    tracing::warn!(%error, "cannot reload the client certificate: using the last valid one until certificate and key match");
                }
            }
        }
        Some(current.1.clone())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use rcgen::{CertificateParams, KeyPair};

    use super::*;

    #[test]
    fn renewed_certificate_is_used_once_its_key_matches() {
        let dir = tempfile::tempdir().unwrap();
        let files = [dir.path().join("crt"), dir.path().join("key")];
        let mut time = SystemTime::now();
        let mut write = |file: &Path, text: String| {
            std::fs::write(file, text).unwrap();
            // Independent of the file system's timestamp resolution.
            time += Duration::from_secs(1);
            std::fs::File::options()
                .write(true)
                .open(file)
                .unwrap()
                .set_modified(time)
                .unwrap();
        };
        let make = || {
            let key = KeyPair::generate().unwrap();
            let certificate = CertificateParams::default().self_signed(&key).unwrap();
            (certificate.pem(), key.serialize_pem(), certificate.der().clone())
        };
        let (old, new) = (make(), make());
        write(&files[0], old.0);
        write(&files[1], old.1);
        let identity = ClientIdentity::from_files(&files[0], &files[1]).unwrap();
        let shown = || identity.resolve(&[], &[]).unwrap().cert[0].clone();
        assert_eq!(shown(), old.2);
        write(&files[0], new.0);
        assert_eq!(shown(), old.2);
        write(&files[1], new.1);
        assert_eq!(shown(), new.2);
    }
}
