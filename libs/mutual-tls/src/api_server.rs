//! Tells an API server from the other servers that the cluster's CA signs.
//!
//! A valid chain and address are not enough: every worker has a serving certificate for its own address.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{DigitallySignedStruct, Error, SignatureScheme};

use super::CertificateIdentity;

/// No certificate request of a node is approved for this name.
const API_SERVER_NAME: &str = "kubernetes.default.svc";

/// Adds the check for an API server to the usual verification.
#[derive(Debug)]
pub struct ApiServerVerifier(pub Arc<dyn ServerCertVerifier>);

fn verify_identity(leaf: &CertificateDer<'_>) -> Result<(), Error> {
    let name = ServerName::try_from(API_SERVER_NAME).map_err(|_| Error::UnsupportedNameType)?;
    if verify_server_name(&ParsedCertificate::try_from(leaf)?, &name).is_ok() {
        return Ok(());
    }
    // An administrator's own certificate for an API server may lack the name. Every serving certificate that the
    // cluster issues to another daemon is for a `system:` user.
    let (_, parsed) = x509_parser::parse_x509_certificate(leaf).map_err(|_| rustls::CertificateError::BadEncoding)?;
    let subject = CertificateIdentity::from_subject(parsed.subject()).ok_or(rustls::CertificateError::BadEncoding)?;
    if subject.user.starts_with("system:") {
        return Err(Error::General(format!(
            "not an API server: the certificate of {:?} is not valid for {API_SERVER_NAME}",
            subject.user
        )));
    }
    Ok(())
}

impl ServerCertVerifier for ApiServerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verified = self.0.verify_server_cert(leaf, intermediates, name, ocsp, now)?;
        verify_identity(leaf)?;
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificates_of_other_daemons_are_refused() {
        for (user, name, is_accepted) in [
            ("kube-apiserver", API_SERVER_NAME, true),
            ("system:apiserver", API_SERVER_NAME, true),
            ("api.example.com", "api.example.com", true),
            ("system:node:worker", "worker", false),
            ("system:kube-proxy", "worker", false),
            ("system:keelson-gateway", "worker", false),
        ] {
            let mut params = rcgen::CertificateParams::new([name.to_owned()]).unwrap();
            params.distinguished_name.push(rcgen::DnType::CommonName, user);
            let certificate = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();
            assert_eq!(verify_identity(certificate.der()).is_ok(), is_accepted, "{user}");
        }
    }
}
