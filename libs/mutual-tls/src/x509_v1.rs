//! X.509 version 1 certificates, which have no extensions. `openssl x509 -req` creates them by default and Kubernetes
//! accepts them from clients, but webpki cannot parse them.

use rustls::pki_types::{CertificateDer, UnixTime};
use x509_parser::certificate::X509Certificate;
use x509_parser::time::ASN1Time;
use x509_parser::x509::X509Version;

/// The OIDs of SHA-1 signatures, which are insecure.
const WEAK_SIGNATURE_OIDS: [&str; 2] = ["1.2.840.113549.1.1.5", "1.3.14.3.2.29"];

/// Parses the certificate, if it is version 1.
pub(super) fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
    (parsed.version() == X509Version::V1).then_some(parsed)
}

/// Checks that one of the CAs signed the certificate directly and that it is currently valid. Without extensions there
/// is nothing else to check, such as key usage.
pub(super) fn verify(
    certificate: &X509Certificate<'_>,
    authorities: &[CertificateDer<'_>],
    now: UnixTime,
) -> Result<(), &'static str> {
    let now = i64::try_from(now.as_secs()).map_err(|_| "the system time is out of range")?;
    let now = ASN1Time::from_timestamp(now).map_err(|_| "the system time is out of range")?;
    if !certificate.validity().is_valid_at(now) {
        return Err("certificate has expired or is not yet valid");
    }
    if WEAK_SIGNATURE_OIDS.contains(&certificate.signature_algorithm.algorithm.to_id_string().as_str()) {
        return Err("signed with an insecure algorithm");
    }
    let signed = authorities.iter().any(|authority| {
        x509_parser::parse_x509_certificate(authority).is_ok_and(|(_, authority)| {
            authority.subject().as_raw() == certificate.issuer().as_raw()
                && certificate.verify_signature(Some(authority.public_key())).is_ok()
        })
    });
    match signed {
        true => Ok(()),
        false => Err("certificate signed by unknown authority"),
    }
}
