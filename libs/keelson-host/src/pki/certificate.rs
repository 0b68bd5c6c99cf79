//! Parses the names, validity and issuer of a certificate.

use std::net::IpAddr;
use std::path::Path;

use sha2::{Digest, Sha256};
use time::OffsetDateTime;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::{CertificateSpec, Error, files};

/// The parts of an X.509 certificate that decide whether it must be reissued.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateInfo {
    /// The subject's common name, which Kubernetes treats as the user.
    pub common_name: String,
    /// The subject's organization, which Kubernetes treats as a group.
    pub organization: Option<String>,
    /// DNS subject alternative names.
    pub dns_names: Vec<String>,
    /// IP subject alternative names.
    pub addresses: Vec<IpAddr>,
    pub is_authority: bool,
    pub not_before: OffsetDateTime,
    pub not_after: OffsetDateTime,
    /// The subject's raw public key.
    pub(super) public_key: Vec<u8>,
    pub(super) der: Vec<u8>,
}

impl CertificateInfo {
    pub fn read(path: &Path) -> Result<Self, Error> {
        Self::from_pem(&files::read(path)?).ok_or_else(|| Error::Malformed {
            path: path.to_owned(),
            expected: "an X.509 certificate in PEM format",
        })
    }

    /// Like [`CertificateInfo::read`], but `None` if the file does not exist.
    pub(crate) fn read_optional(path: &Path) -> Result<Option<Self>, Error> {
        if path.exists() {
            Self::read(path).map(Some)
        } else {
            Ok(None)
        }
    }

    pub fn from_pem(pem: &str) -> Option<Self> {
        let (_, pem) = x509_parser::pem::parse_x509_pem(pem.as_bytes()).ok()?;
        let (_, x509) = X509Certificate::from_der(&pem.contents).ok()?;
        let mut dns_names = Vec::new();
        let mut addresses = Vec::new();
        for name in x509
            .subject_alternative_name()
            .ok()?
            .iter()
            .flat_map(|extension| &extension.value.general_names)
        {
            match name {
                GeneralName::DNSName(name) => dns_names.push((*name).to_owned()),
                GeneralName::IPAddress(bytes) => addresses.push(address(bytes)?),
                _ => {}
            }
        }
        let subject = x509.subject();
        Some(Self {
            common_name: subject.iter_common_name().next()?.as_str().ok()?.to_owned(),
            organization: subject
                .iter_organization()
                .next()
                .and_then(|name| name.as_str().ok())
                .map(str::to_owned),
            dns_names,
            addresses,
            is_authority: x509.is_ca(),
            not_before: x509.validity().not_before.to_datetime(),
            not_after: x509.validity().not_after.to_datetime(),
            public_key: x509.public_key().subject_public_key.data.to_vec(),
            der: pem.contents.clone(),
        })
    }

    /// The hash of the public key, such as `sha256:0123...`; the same as kubeadm's `--discovery-token-ca-cert-hash`.
    pub fn fingerprint(&self) -> String {
        let key = X509Certificate::from_der(&self.der).map(|(_, x509)| Sha256::digest(x509.public_key().raw));
        key.map_or(String::new(), |digest| format!("sha256:{digest:x}"))
    }

    /// Whether this CA certificate signed `other`.
    pub fn signed(&self, other: &Self) -> bool {
        let (Ok((_, own)), Ok((_, other))) = (
            X509Certificate::from_der(&self.der),
            X509Certificate::from_der(&other.der),
        ) else {
            return false;
        };
        other.verify_signature(Some(own.public_key())).is_ok()
    }

    /// Whether this PEM private key matches the certificate.
    pub(crate) fn has_key(&self, pem: &str) -> bool {
        rcgen::KeyPair::from_pem(pem).is_ok_and(|key| key.public_key_raw() == self.public_key)
    }

    /// The spec that reissues this certificate under the name `file`.
    pub(crate) fn spec(&self, file: &str) -> CertificateSpec {
        CertificateSpec {
            file: file.to_owned(),
            common_name: self.common_name.clone(),
            organization: self.organization.clone(),
            dns_names: self.dns_names.clone(),
            addresses: self.addresses.clone(),
        }
    }
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    match bytes.len() {
        4 => <[u8; 4]>::try_from(bytes).ok().map(IpAddr::from),
        16 => <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from),
        _ => None,
    }
}
