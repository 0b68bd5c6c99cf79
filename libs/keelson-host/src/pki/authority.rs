//! The cluster's certificate authorities and its service-account signing key.

use std::path::Path;

use super::files::{self, read_key, read_optional, write_private};
use super::plan::{FRONT_PROXY_CLIENT, certificate_file};
use super::{CertificateInfo, CertificateSpec, Error, Lifetime};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    SanType,
};
use time::{Duration, OffsetDateTime};

const CA_LIFETIME: Duration = Duration::days(3650);
/// Certificates are backdated by this much, for hosts whose clocks are behind.
pub(super) const CLOCK_SKEW: Duration = Duration::minutes(5);

/// One of a cluster's two CAs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CaKind {
    /// Signs the certificates of components and users.
    Cluster,
    /// Signs the certificate with which API servers assert a user's identity to extension API servers. It must sign
    /// nothing else, because any holder could impersonate any user.
    FrontProxy,
}

impl CaKind {
    /// The CA that signs the certificate with this file stem.
    pub fn for_file(file: &str) -> Self {
        match file.ends_with(FRONT_PROXY_CLIENT) {
            true => Self::FrontProxy,
            false => Self::Cluster,
        }
    }

    /// The stem of its file names.
    pub fn file_stem(self) -> &'static str {
        match self {
            Self::Cluster => "ca",
            Self::FrontProxy => "front-proxy-ca",
        }
    }

    /// The file names of its certificate, its key, and its certificate cross-signed by the previous CA, if any.
    pub(super) fn files(self) -> [String; 3] {
        [".crt", ".key", "-cross.crt"].map(|end| format!("{}{end}", self.file_stem()))
    }

    pub(super) fn common_name(self) -> &'static str {
        match self {
            Self::Cluster => "kubernetes",
            Self::FrontProxy => "front-proxy-ca",
        }
    }
}

pub struct CertificateAuthority {
    issuer: Issuer<'static, KeyPair>,
    certificate: CertificateInfo,
    /// The cross-signed CA certificate, appended to every issued certificate for peers that trust only the previous CA.
    cross: String,
    /// Of the certificates that it issues.
    pub(super) lifetime: Lifetime,
}

impl CertificateAuthority {
    /// Loads the CA in `dir`, creating it if missing.
    pub fn load_or_create(dir: &Path, name: CaKind, now: OffsetDateTime) -> Result<Self, Error> {
        let certificate = dir.join(format!("{}.crt", name.file_stem()));
        let key = certificate.with_extension("key");
        match (certificate.exists(), key.exists()) {
            (false, false) => Self::create(dir, name, now)?,
            (true, false) => {
                return Err(Error::HalfPair {
                    missing: key,
                    present: certificate,
                });
            }
            (false, true) => {
                return Err(Error::HalfPair {
                    missing: certificate,
                    present: key,
                });
            }
            (true, true) => {}
        }
        Self::load(dir, name)
    }

    pub fn load(dir: &Path, name: CaKind) -> Result<Self, Error> {
        let path = dir.join(format!("{}.crt", name.file_stem()));
        let certificate = CertificateInfo::read(&path)?;
        let key = read_key(&path.with_extension("key"))?;
        if !certificate.is_authority || key.public_key_raw() != certificate.public_key {
            return Err(Error::Malformed {
                path,
                expected: "a CA certificate that matches its private key",
            });
        }
        let pem = files::read(&path)?;
        let issuer = Issuer::from_ca_cert_pem(&pem, key).map_err(|source| Error::Issue { path, source })?;
        let cross = read_optional(&dir.join(&name.files()[2]))?.unwrap_or_default();
        let is_own = CertificateInfo::from_pem(&cross).is_some_and(|cross| cross.public_key == certificate.public_key);
        Ok(Self {
            issuer,
            certificate,
            cross: if is_own { cross } else { String::new() },
            lifetime: Lifetime::read(dir)?,
        })
    }

    fn create(dir: &Path, name: CaKind, now: OffsetDateTime) -> Result<(), Error> {
        let path = dir.join(format!("{}.crt", name.file_stem()));
        let issue = |source| Error::Issue {
            path: path.clone(),
            source,
        };
        let key = KeyPair::generate().map_err(issue)?;
        let params = ca_parameters(name.common_name(), now);
        let certificate = params.self_signed(&key).map_err(issue)?;
        write_private(&path.with_extension("key"), key.serialize_pem().as_bytes())?;
        write_private(&path, certificate.pem().as_bytes())
    }

    pub fn issued(&self, certificate: &CertificateInfo) -> bool {
        self.certificate.signed(certificate)
    }

    /// Issues `spec` with a new key and writes both files under `dir`. A component uses one
    /// certificate as both server and client.
    pub(super) fn issue(&self, dir: &Path, spec: &CertificateSpec, now: OffsetDateTime) -> Result<(), Error> {
        let path = dir.join(certificate_file(&spec.file));
        let (certificate, key) = self.sign(spec, self.lifetime, now).map_err(|source| Error::Issue {
            path: path.clone(),
            source,
        })?;
        write_private(&path.with_extension("key"), key.as_bytes())?;
        write_private(&path, certificate.as_bytes())
    }

    /// The certificate chain and the new key, in PEM format.
    pub(crate) fn sign(
        &self,
        spec: &CertificateSpec,
        lifetime: Lifetime,
        now: OffsetDateTime,
    ) -> Result<(String, String), rcgen::Error> {
        let key = KeyPair::generate()?;
        let certificate = parameters(spec, lifetime, now)?.signed_by(&key, &self.issuer)?;
        Ok((certificate.pem() + &self.cross, key.serialize_pem()))
    }
}

/// The parameters of a CA certificate with this common name.
pub(super) fn ca_parameters(authority: &str, now: OffsetDateTime) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, authority);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![
        KeyUsagePurpose::DigitalSignature,
        KeyUsagePurpose::KeyCertSign,
        KeyUsagePurpose::CrlSign,
    ];
    params.use_authority_key_identifier_extension = true;
    params.not_before = now - CLOCK_SKEW;
    params.not_after = now + CA_LIFETIME;
    params
}

fn parameters(
    spec: &CertificateSpec,
    lifetime: Lifetime,
    now: OffsetDateTime,
) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    if let Some(organization) = &spec.organization {
        params
            .distinguished_name
            .push(DnType::OrganizationName, organization.as_str());
    }
    params
        .distinguished_name
        .push(DnType::CommonName, spec.common_name.as_str());
    for name in &spec.dns_names {
        params
            .subject_alt_names
            .push(SanType::DnsName(name.as_str().try_into()?));
    }
    params
        .subject_alt_names
        .extend(spec.addresses.iter().copied().map(SanType::IpAddress));
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if !params.subject_alt_names.is_empty() {
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    params.use_authority_key_identifier_extension = true;
    params.not_before = now - CLOCK_SKEW;
    params.not_after = now + lifetime.duration();
    Ok(params)
}

/// Creates `sa.key` and `sa.pub` in `dir` if missing. A lost public key is derived from the private key.
pub(super) fn ensure_service_account_key(dir: &Path) -> Result<(), Error> {
    let (private, public) = (dir.join("sa.key"), dir.join("sa.pub"));
    if read_optional(&private)?.is_none() {
        if public.exists() {
            return Err(Error::HalfPair {
                missing: private,
                present: public,
            });
        }
        let key = KeyPair::generate().map_err(|source| Error::Issue {
            path: private.clone(),
            source,
        })?;
        write_private(&private, key.serialize_pem().as_bytes())?;
    }
    if read_optional(&public)?.is_none() {
        write_private(&public, read_key(&private)?.public_key_pem().as_bytes())?;
    }
    Ok(())
}

/// Creates `encryption.key` in `dir` if missing: 32 bytes in base64, with which API servers encrypt Secrets at rest. It
/// is never replaced, because the encrypted data would be lost.
pub(super) fn ensure_encryption_key(dir: &Path) -> Result<(), Error> {
    let path = dir.join("encryption.key");
    if read_optional(&path)?.is_some() {
        return Ok(());
    }
    let mut key = [0; 32];
    let random = rustls::crypto::ring::default_provider().secure_random;
    random.fill(&mut key).map_err(|_| Error::NoRandomness)?;
    write_private(&path, format!("{}\n", STANDARD.encode(key)).as_bytes())
}
