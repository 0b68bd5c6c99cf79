//! Computes the files for each stage of rotating the CAs and the service account key. No I/O.
//!
//! Each stage is compatible with the previous one, so updated and pending nodes trust each other. The new CAs are also
//! cross-signed by the old ones, and their certificates include that chain: a pod that read `ca.crt` once at startup
//! keeps trusting the API servers.

use std::collections::BTreeMap;
use std::path::Path;

use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, Issuer, KeyPair, KeyUsagePurpose};
use serde::{Deserialize, Serialize};
use time::{Duration, OffsetDateTime};

use super::authority::{self, CaKind};
use super::{CertificateInfo, Error};

/// File contents by name.
pub type SharedKeyFiles = BTreeMap<String, String>;

/// The unprivileged user of the certificates that probe which CAs a server trusts.
pub const PROBE_USER: &str = "keelson:witness";
/// A rotation that takes longer needs new probe certificates and must be restarted.
const PROBE_CERTIFICATE_LIFETIME: Duration = Duration::days(365);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum RotationStage {
    /// Control plane nodes trust the new CAs and token key as well; the old ones still sign.
    Introduce,
    /// The new keys sign; the old ones are still trusted.
    Sign,
    /// The old CAs are no longer trusted.
    Retire,
    /// Tokens signed by the old service account key are no longer trusted.
    EndTokens,
}

/// A PEM certificate and its key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PemKeyPair {
    pub certificate: String,
    pub key: String,
}

/// What is needed to probe whether a server trusts one CA.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaProbe {
    /// The CA certificate.
    pub authority: String,
    /// A client certificate signed by it.
    pub witness: PemKeyPair,
}

/// The state of a rotation, with the old and new keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaRotation {
    pub stage: RotationStage,
    old: SharedKeyFiles,
    new: SharedKeyFiles,
    /// Probes for the old and the new cluster CA; `None` if only tokens are revoked.
    pub parties: Option<[CaProbe; 2]>,
}

impl CaRotation {
    /// Generates replacements for the shared control plane keys.
    pub fn start(shared: &SharedKeyFiles, now: OffsetDateTime) -> Result<Self, Error> {
        let (mut old, mut new) = (SharedKeyFiles::new(), SharedKeyFiles::new());
        let mut parties = None;
        for name in [CaKind::Cluster, CaKind::FrontProxy] {
            let [certificate, key, cross] = name.files();
            let path = Path::new(&certificate).to_owned();
            let issue = |source| Error::Issue {
                path: path.clone(),
                source,
            };
            let before = PemKeyPair {
                certificate: required_file(shared, &certificate)?,
                key: required_file(shared, &key)?,
            };
            let issuer = issuer(&before).map_err(issue)?;
            let own = KeyPair::generate().map_err(issue)?;
            // A unique subject, so that looking up an issuer by name is unambiguous.
            let params = authority::ca_parameters(&format!("{}-{}", name.common_name(), now.unix_timestamp()), now);
            let after = PemKeyPair {
                certificate: params.self_signed(&own).map_err(issue)?.pem(),
                key: own.serialize_pem(),
            };
            let crossed = params.signed_by(&own, &issuer).map_err(issue)?.pem();
            if name == CaKind::Cluster {
                let party = |pair: &PemKeyPair| -> Result<CaProbe, rcgen::Error> {
                    Ok(CaProbe {
                        authority: pair.certificate.clone(),
                        witness: issue_probe_certificate(pair, now)?,
                    })
                };
                parties = Some([party(&before).map_err(issue)?, party(&after).map_err(issue)?]);
            }
            if let Some(present) = shared.get(&cross) {
                old.insert(cross.clone(), present.clone());
            }
            for (files, pair) in [(&mut old, before), (&mut new, after)] {
                files.insert(certificate.clone(), pair.certificate);
                files.insert(key.clone(), pair.key);
            }
            new.insert(cross, crossed);
        }
        let issue = |source| Error::Issue {
            path: "sa.key".into(),
            source,
        };
        let key = KeyPair::generate().map_err(issue)?;
        new.insert("sa.key".into(), key.serialize_pem());
        new.insert("sa.pub".into(), key.public_key_pem());
        for name in ["sa.key", "sa.pub"] {
            old.insert(name.into(), required_file(shared, name)?);
        }
        Ok(Self {
            stage: RotationStage::Introduce,
            old,
            new,
            parties,
        })
    }

    /// Revokes every service account key except the signing one; `None` if there is no other.
    pub fn revoke_old_tokens(shared: &SharedKeyFiles) -> Option<Self> {
        let mut new = shared.clone();
        let keys = new.get_mut("sa.pub")?;
        let first = pem_blocks(keys).next()?.to_owned();
        let others = std::mem::replace(keys, first.clone())[first.len()..].to_owned();
        (!others.trim().is_empty()).then(|| Self {
            stage: RotationStage::EndTokens,
            old: SharedKeyFiles::from([("sa.pub".to_owned(), others)]),
            new,
            parties: None,
        })
    }

    /// The shared control plane keys at this stage. The signing certificate or key comes first in each file.
    pub fn files(&self) -> SharedKeyFiles {
        let (signing, other) = match self.stage {
            RotationStage::Introduce => (&self.old, &self.new),
            _ => (&self.new, &self.old),
        };
        let mut files = signing.clone();
        let trusted = [
            ("ca.crt", RotationStage::Retire),
            ("front-proxy-ca.crt", RotationStage::Retire),
            ("sa.pub", RotationStage::EndTokens),
        ];
        for (name, end) in trusted {
            if let (true, Some(text), Some(other)) = (self.stage < end, files.get_mut(name), other.get(name)) {
                text.push_str(other);
            }
        }
        files
    }

    /// The PEM public keys being revoked.
    pub fn revoked_keys(&self) -> impl Iterator<Item = &str> {
        pem_blocks(self.old.get("sa.pub").map_or("", String::as_str))
    }
}

/// Splits a PEM text into blocks.
pub(crate) fn pem_blocks(text: &str) -> impl Iterator<Item = &str> {
    let mut rest = text;
    std::iter::from_fn(move || {
        let end = rest.find("-----END ")?;
        let end = rest[end..].find('\n').map_or(rest.len(), |line| end + line + 1);
        let (block, after) = rest.split_at(end);
        rest = after;
        Some(block)
    })
}

fn required_file(shared: &SharedKeyFiles, name: &str) -> Result<String, Error> {
    shared.get(name).cloned().ok_or_else(|| Error::Malformed {
        path: name.into(),
        expected: "one of the shared control plane keys",
    })
}

fn issuer(pair: &PemKeyPair) -> Result<Issuer<'static, KeyPair>, rcgen::Error> {
    Issuer::from_ca_cert_pem(&pair.certificate, KeyPair::from_pem(&pair.key)?)
}

fn issue_probe_certificate(authority: &PemKeyPair, now: OffsetDateTime) -> Result<PemKeyPair, rcgen::Error> {
    let key = KeyPair::generate()?;
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, PROBE_USER);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    params.not_before = now - authority::CLOCK_SKEW;
    params.not_after = now + PROBE_CERTIFICATE_LIFETIME;
    Ok(PemKeyPair {
        certificate: params.signed_by(&key, &issuer(authority)?)?.pem(),
        key: key.serialize_pem(),
    })
}

/// The certificates in PEM data.
pub(crate) fn certificates(text: &str) -> impl Iterator<Item = (&str, CertificateInfo)> {
    pem_blocks(text).filter_map(|block| Some((block, CertificateInfo::from_pem(block)?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn now() -> OffsetDateTime {
        OffsetDateTime::UNIX_EPOCH + Duration::days(20_000)
    }

    fn shared() -> SharedKeyFiles {
        let directory = tempfile::tempdir().expect("folder");
        crate::pki::ensure(directory.path(), &[], now()).expect("keys");
        let mut shared = crate::pki::shared_keys(directory.path()).expect("keys");
        shared.remove("encryption.key");
        shared
    }

    #[test]
    fn each_stage_trusts_certificates_of_the_previous_stage() {
        let before = shared();
        let mut change = CaRotation::start(&before, now()).expect("begun");
        let (old, new) = (change.old.clone(), change.new.clone());
        assert!(
            before
                .iter()
                .all(|(name, text)| old[name] == *text && new[name] != *text)
        );
        for (stage, signer, authorities, tokens) in [
            (RotationStage::Introduce, &old, vec![&old, &new], vec![&old, &new]),
            (RotationStage::Sign, &new, vec![&new, &old], vec![&new, &old]),
            (RotationStage::Retire, &new, vec![&new], vec![&new, &old]),
            (RotationStage::EndTokens, &new, vec![&new], vec![&new]),
        ] {
            change.stage = stage;
            let files = change.files();
            let all =
                |of: &[&SharedKeyFiles], name: &str| of.iter().map(|files| files[name].as_str()).collect::<String>();
            for name in ["ca", "front-proxy-ca"] {
                assert_eq!(
                    files[&format!("{name}.key")],
                    signer[&format!("{name}.key")],
                    "{stage:?}"
                );
                let certificate = format!("{name}.crt");
                assert_eq!(files[&certificate], all(&authorities, &certificate), "{stage:?}");
            }
            assert_eq!(files["sa.key"], signer["sa.key"], "{stage:?}");
            assert_eq!(files["sa.pub"], all(&tokens, "sa.pub"), "{stage:?}");
        }
    }

    #[test]
    fn client_with_only_the_old_ca_trusts_the_new_one() {
        let change = CaRotation::start(&shared(), now()).expect("begun");
        for name in ["ca", "front-proxy-ca"] {
            let read =
                |files: &SharedKeyFiles, name: &str| CertificateInfo::from_pem(&files[name]).expect("a certificate");
            let (old, new) = (
                read(&change.old, &format!("{name}.crt")),
                read(&change.new, &format!("{name}.crt")),
            );
            let crossed = read(&change.new, &format!("{name}-cross.crt"));
            assert!(old.signed(&crossed) && crossed.is_authority && !old.signed(&new));
            assert_eq!(
                (crossed.public_key, crossed.common_name),
                (new.public_key, new.common_name)
            );
        }
    }

    #[test]
    fn old_tokens_are_revoked_only_once() {
        let shared = shared();
        assert_eq!(CaRotation::revoke_old_tokens(&shared), None, "there is one key");
        let mut change = CaRotation::start(&shared, now()).expect("begun");
        change.stage = RotationStage::Retire;
        let end = CaRotation::revoke_old_tokens(&change.files()).expect("an old key");
        assert_eq!(end.files()["sa.pub"], change.new["sa.pub"]);
        assert_eq!(end.revoked_keys().collect::<Vec<_>>(), [&shared["sa.pub"]]);
        assert_eq!(CaRotation::revoke_old_tokens(&end.files()), None);
    }
}
