//! Client certificates for Ingresses (`auth-tls-*`).
//!
//! The handshake only proves that the client has its certificate's key. Each request is then checked against its own
//! rule, so neither another SNI name nor a connection that is older than the rule gets around it.

use std::sync::{Arc, OnceLock};

use base64::Engine as _;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use ingress_nginx::annotations::{ClientCertificateSettings, ClientVerification};
use ingress_nginx::pattern::Pattern;
use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use x509_parser::objects::{oid_registry, oid2abbrev};
use x509_parser::x509::X509Name;

use crate::access_control::AccessDenial;
use crate::tls::{AcceptAnyClientVerifier, CaBundle, provider};

/// What a client presented when it was asked for a certificate.
#[derive(Debug, Default)]
pub(crate) struct PeerCertificates {
    chain: Vec<CertificateDer<'static>>,
    /// The last policy that accepted them, and the headers for the backend.
    accepted: Mutex<Option<(Arc<ClientAuth>, HeaderMap)>>,
}

impl PeerCertificates {
    pub(crate) fn new(chain: &[CertificateDer<'static>]) -> Self {
        Self {
            chain: chain.to_vec(),
            accepted: Mutex::default(),
        }
    }
}

#[derive(Debug)]
pub struct ClientAuth {
    settings: ClientCertificateSettings,
    subject: Option<Arc<Pattern>>,
    verifier: Arc<dyn ClientCertVerifier>,
    tls: OnceLock<Option<Arc<ServerConfig>>>,
}

impl ClientAuth {
    /// Takes the PEM contents of `ca.crt` and `ca.crl`.
    pub(crate) fn new(
        settings: &ClientCertificateSettings,
        subject: Option<Arc<Pattern>>,
        ca: &[u8],
        crl: &[u8],
    ) -> Result<Self, String> {
        let roots = CaBundle::parse(ca)
            .map_err(|error| format!("ca.crt: {error}"))?
            .root_store();
        let lists: Result<Vec<_>, _> = CertificateRevocationListDer::pem_slice_iter(crl).collect();
        let lists = lists
            .ok()
            .filter(|lists| lists.is_empty() == crl.is_empty())
            .ok_or("ca.crl is not in PEM format")?;
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider())
            .with_crls(lists)
            .enforce_revocation_expiration();
        Ok(Self {
            settings: settings.clone(),
            subject,
            verifier: verifier.build().map_err(|error| error.to_string())?,
            tls: OnceLock::new(),
        })
    }

    /// Like `base`, but asks for a client certificate.
    pub(crate) fn tls_config(&self, base: &ServerConfig) -> Option<Arc<ServerConfig>> {
        let build = || {
            let verifier = AcceptAnyClientVerifier {
                verifier: self.verifier.clone(),
                names_cas: self.settings.mode != ClientVerification::OptionalNoCa,
            };
            let builder = ServerConfig::builder_with_provider(provider())
                .with_safe_default_protocol_versions()
                .ok()?;
            let mut config = builder
                .with_client_cert_verifier(Arc::new(verifier))
                .with_cert_resolver(base.cert_resolver.clone());
            config.alpn_protocols.clone_from(&base.alpn_protocols);
            Some(Arc::new(config))
        };
        self.tls.get_or_init(build).clone()
    }

    /// Returns the headers that describe the client to the backend.
    pub(crate) fn check(self: &Arc<Self>, peer: &PeerCertificates) -> Result<HeaderMap, AccessDenial> {
        let mut accepted = peer.accepted.lock();
        if let Some((_, headers)) = accepted.as_ref().filter(|(policy, _)| Arc::ptr_eq(policy, self)) {
            return Ok(headers.clone());
        }
        let headers = self.verify(&peer.chain)?;
        *accepted = Some((self.clone(), headers.clone()));
        Ok(headers)
    }

    fn verify(&self, chain: &[CertificateDer<'_>]) -> Result<HeaderMap, AccessDenial> {
        let is_valid = chain.split_first().map(|(leaf, intermediates)| {
            let allowed = intermediates
                .get(..self.settings.depth as usize)
                .unwrap_or(intermediates);
            self.verifier.verify_client_cert(leaf, allowed, UnixTime::now()).is_ok()
        });
        let result = match (is_valid, self.settings.mode) {
            (Some(true), _) => "SUCCESS",
            (Some(false), ClientVerification::OptionalNoCa) => "FAILED:unable to verify the certificate",
            (Some(false), _) => return Err(self.denial("the client certificate is not valid")),
            (None, ClientVerification::Required) => return Err(self.denial("a client certificate is required")),
            (None, _) => "NONE",
        };
        let leaf = chain
            .first()
            .and_then(|leaf| x509_parser::parse_x509_certificate(leaf).ok());
        let [subject, issuer] = leaf
            .map(|(_, leaf)| [leaf.subject(), leaf.issuer()].map(distinguished_name))
            .unwrap_or_default();
        if self.subject.as_ref().is_some_and(|pattern| !pattern.is_match(&subject)) {
            return Err(AccessDenial::new(
                StatusCode::FORBIDDEN,
                "this client certificate is not allowed",
            ));
        }
        let pem = chain
            .first()
            .filter(|_| self.settings.forwards_certificate)
            .map(|leaf| escaped_pem(leaf));
        let mut headers = HeaderMap::new();
        for (name, value) in crate::headers::CLIENT_CERTIFICATE_HEADERS.into_iter().zip([
            pem.unwrap_or_default(),
            issuer,
            subject,
            result.to_owned(),
        ]) {
            headers.extend(
                HeaderValue::try_from(value)
                    .ok()
                    .filter(|value| !value.is_empty())
                    .map(|value| (name, value)),
            );
        }
        Ok(headers)
    }

    fn denial(&self, why: &'static str) -> AccessDenial {
        let mut denial = AccessDenial::new(StatusCode::BAD_REQUEST, why);
        if let Some(Ok(page)) = self.settings.error_page.as_deref().map(HeaderValue::from_str) {
            denial.status = StatusCode::FOUND;
            denial.headers.insert(header::LOCATION, page);
        }
        denial
    }
}

fn escaped_pem(der: &[u8]) -> String {
    let lines: String = der
        .chunks(48)
        .map(|line| base64::prelude::BASE64_STANDARD.encode(line) + "\n")
        .collect();
    crate::variables::escape(&format!(
        "-----BEGIN CERTIFICATE-----\n{lines}-----END CERTIFICATE-----\n"
    ))
}

/// A name in the format of RFC 2253, as OpenSSL prints it. Escaping keeps a value from passing for another attribute.
fn distinguished_name(name: &X509Name<'_>) -> String {
    let parts = name.iter().map(|part| {
        let attributes = part.iter().map(|attribute| {
            let mut text = match oid2abbrev(attribute.attr_type(), oid_registry()) {
                Ok("Email") => "emailAddress=".to_owned(),
                Ok(short) => format!("{short}="),
                Err(_) => format!("{}=", attribute.attr_type()),
            };
            let value = attribute.as_slice();
            for (index, &byte) in value.iter().enumerate() {
                let is_padding = (index == 0 && b" #".contains(&byte)) || (index + 1 == value.len() && byte == b' ');
                match byte {
                    _ if is_padding || b",+\"\\<>;".contains(&byte) => text.extend(['\\', byte.into()]),
                    b' '..=b'~' => text.push(byte.into()),
                    _ => text += &format!("\\{byte:02X}"),
                }
            }
            text
        });
        attributes.collect::<Vec<_>>().join("+")
    });
    let mut parts: Vec<String> = parts.collect();
    parts.reverse();
    parts.join(",")
}
