//! Verifies that a certificate signing request is signed with its own key. The API server checks this before storing
//! one, and the controller manager before signing.

use p521::ecdsa::signature::hazmat::PrehashVerifier as _;
use p521::ecdsa::{Signature, VerifyingKey};
use sha2::{Digest as _, Sha256, Sha384, Sha512};
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::error::X509Error;
use x509_parser::oid_registry::{
    OID_KEY_TYPE_EC_PUBLIC_KEY, OID_NIST_EC_P521, OID_SIG_ECDSA_WITH_SHA256, OID_SIG_ECDSA_WITH_SHA384,
    OID_SIG_ECDSA_WITH_SHA512,
};

/// Checks the signature.
///
/// # Errors
///
/// If it is invalid or uses an unsupported algorithm.
pub fn verify(request: &X509CertificationRequest<'_>) -> Result<(), X509Error> {
    let key = &request.certification_request_info.subject_pki.algorithm;
    let curve = key.parameters.as_ref().and_then(|curve| curve.as_oid().ok());
    match key.algorithm == OID_KEY_TYPE_EC_PUBLIC_KEY && curve == Some(OID_NIST_EC_P521) {
        true => verify_p521(request),
        false => request.verify_signature(),
    }
}

/// ring does not support this curve.
fn verify_p521(request: &X509CertificationRequest<'_>) -> Result<(), X509Error> {
    let info = &request.certification_request_info;
    let digest = match &request.signature_algorithm.algorithm {
        algorithm if *algorithm == OID_SIG_ECDSA_WITH_SHA256 => Sha256::digest(info.raw).to_vec(),
        algorithm if *algorithm == OID_SIG_ECDSA_WITH_SHA384 => Sha384::digest(info.raw).to_vec(),
        algorithm if *algorithm == OID_SIG_ECDSA_WITH_SHA512 => Sha512::digest(info.raw).to_vec(),
        _ => return Err(X509Error::SignatureUnsupportedAlgorithm),
    };
    // The crate rejects a digest shorter than half the curve size, such as openssl's default; leading zeros do not
    // change its value.
    let mut number = [0; 64];
    number[64 - digest.len()..].copy_from_slice(&digest);
    let verified = VerifyingKey::from_sec1_bytes(&info.subject_pki.subject_public_key.data)
        .and_then(|key| key.verify_prehash(&number, &Signature::from_der(&request.signature_value.data)?));
    verified.map_err(|_| X509Error::SignatureVerificationError)
}

#[cfg(test)]
mod tests {
    use x509_parser::pem::Pem;
    use x509_parser::prelude::FromDer as _;

    use super::*;

    /// Generated with `openssl req` for `/CN=a`: P-521 with SHA-256, SHA-384 and SHA-512, then P-256.
    const REQUESTS: &[u8] = include_bytes!("requests.pem");

    #[test]
    fn valid_request_verifies_and_a_modified_one_does_not() {
        let verified = |der: &[u8]| verify(&X509CertificationRequest::from_der(der).unwrap().1);
        let requests = Vec::from_iter(Pem::iter_from_buffer(REQUESTS).map(|block| block.unwrap().contents));
        assert_eq!(requests.len(), 4);
        for mut der in requests {
            assert_eq!(verified(&der), Ok(()));
            let name = der.windows(3).position(|bytes| bytes == b"\x0c\x01a").unwrap();
            der[name + 2] = b'b';
            assert_eq!(verified(&der), Err(X509Error::SignatureVerificationError));
        }
    }
}
