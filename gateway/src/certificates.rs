//! Selects the certificate for a TLS handshake by SNI, from Secrets.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use anyhow::Context as _;
use api::ObjectKey;
use api::core::v1::Secret;
use arc_swap::ArcSwap;
use hostnames::wildcard;
use rustls::crypto::ring;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

/// The active certificates. New handshakes see changes immediately; existing connections are unaffected.
#[derive(Debug)]
pub(crate) struct SniCertificates {
    own: Arc<CertifiedKey>,
    all: ArcSwap<HashMap<String, Arc<CertifiedKey>>>,
}

impl SniCertificates {
    /// Starts with only a self-signed fallback certificate.
    ///
    /// # Errors
    ///
    /// If it cannot be generated.
    pub(crate) fn new() -> anyhow::Result<Self> {
        let certificate = rcgen::generate_simple_self_signed(vec!["keelson-gateway.invalid".to_owned()])
            .context("cannot generate the fallback certificate")?;
        let key = rustls::pki_types::PrivateKeyDer::try_from(certificate.signing_key.serialize_der())
            .map_err(|error| anyhow::anyhow!("cannot generate the fallback key: {error}"))?;
        let own = CertifiedKey::from_der(vec![certificate.cert.der().clone()], key, &ring::default_provider())?;
        Ok(Self {
            own: Arc::new(own),
            all: ArcSwap::default(),
        })
    }

    /// Replaces all certificates. The one for "" is the default.
    pub(crate) fn replace(&self, all: HashMap<String, Arc<CertifiedKey>>) {
        self.all.store(Arc::new(all));
    }

    pub(crate) fn find(&self, name: &str) -> Arc<CertifiedKey> {
        let all = self.all.load();
        let found = all
            .get(name)
            .or_else(|| all.get(&wildcard(name)?))
            .or_else(|| all.get(""));
        found.unwrap_or(&self.own).clone()
    }
}

impl ResolvesServerCert for SniCertificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        // rustls has already lowercased the name.
        Some(self.find(hello.server_name().unwrap_or("")))
    }
}

/// Parses the certificate and key of a Secret.
///
/// # Errors
///
/// A message for the Secret's author.
pub(crate) fn parse_secret(secret: &Secret) -> Result<Arc<CertifiedKey>, String> {
    let part = |name: &str| {
        let data = secret.data.as_ref().and_then(|data| data.get(name));
        data.map(|bytes| bytes.0.as_slice())
            .ok_or_else(|| format!("the Secret has no {name}"))
    };
    let chain = config_files::pem::certificates(part("tls.crt")?).map_err(|error| format!("tls.crt: {error}"))?;
    let key = config_files::pem::key(part("tls.key")?).map_err(|error| format!("tls.key: {error}"))?;
    match CertifiedKey::from_der(chain, key, &ring::default_provider()) {
        Ok(pair) => Ok(Arc::new(pair)),
        Err(rustls::Error::InconsistentKeys(_)) => {
            Err("tls.key does not match the first certificate in tls.crt".to_owned())
        }
        Err(error) => Err(format!(
            "{error}; the key must be RSA with 2048 to 4096 bits, P-256, P-384 or Ed25519"
        )),
    }
}

/// The parse result for one version of a Secret.
#[derive(Debug)]
struct ParsedSecret {
    version: String,
    pair: Result<Arc<CertifiedKey>, String>,
    is_used: bool,
}

/// Caches parsed certificates, so that unrelated changes do not parse them again.
#[derive(Debug, Default)]
pub struct CertificateCache(HashMap<ObjectKey, ParsedSecret>);

impl CertificateCache {
    /// The certificate of a Secret.
    ///
    /// # Errors
    ///
    /// A message for the author of the referencing object.
    pub(crate) fn get(&mut self, key: &ObjectKey, secret: Option<Arc<Secret>>) -> Result<Arc<CertifiedKey>, String> {
        let secret = secret.ok_or("Secret not found, or not of type kubernetes.io/tls")?;
        let version = secret.metadata.resource_version.clone().unwrap_or_default();
        let cached = self
            .0
            .get_mut(key)
            .filter(|cached| cached.version == version && !version.is_empty());
        if let Some(cached) = cached {
            cached.is_used = true;
            return cached.pair.clone();
        }
        let pair = tenant_isolation::contain_panic(|| parse_secret(&secret))
            .unwrap_or_else(|panic| Err(panic.describe("certificates")));
        let cached = ParsedSecret {
            version,
            pair: pair.clone(),
            is_used: true,
        };
        self.0.insert(key.clone(), cached);
        pair
    }

    /// The valid certificates by host, and the errors of the other Secrets.
    pub(crate) fn resolve_hosts(
        &mut self,
        hosts: &BTreeMap<String, ObjectKey>,
        secret: impl Fn(&ObjectKey) -> Option<Arc<Secret>>,
    ) -> (HashMap<String, Arc<CertifiedKey>>, Vec<(ObjectKey, String)>) {
        let (mut good, mut bad) = (HashMap::new(), Vec::new());
        for (host, key) in hosts {
            match self.get(key, secret(key)) {
                Ok(pair) => drop(good.insert(host.clone(), pair)),
                Err(error) => bad.push((key.clone(), error)),
            }
        }
        (good, bad)
    }

    /// Drops the entries that were not used since the last call.
    pub(crate) fn prune(&mut self) {
        self.0.retain(|_, cached| std::mem::take(&mut cached.is_used));
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &ObjectKey> {
        self.0.keys()
    }

    /// The validity period of each certificate, in Unix timestamps.
    pub(crate) fn validity_periods(&self) -> impl Iterator<Item = (&ObjectKey, std::ops::Range<i64>)> {
        self.0.iter().filter_map(|(key, cached)| {
            let (_, leaf) = x509_parser::parse_x509_certificate(cached.pair.as_ref().ok()?.cert.first()?).ok()?;
            let validity = leaf.validity();
            Some((key, validity.not_before.timestamp()..validity.not_after.timestamp()))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::ByteString;

    fn secret(name: &str) -> Secret {
        let certificate = rcgen::generate_simple_self_signed(vec![name.to_owned()]).unwrap();
        let mut secret = Secret::default();
        secret.metadata.resource_version = Some(name.to_owned());
        let data = [
            ("tls.crt", certificate.cert.pem()),
            ("tls.key", certificate.signing_key.serialize_pem()),
        ];
        secret.data = Some(
            data.map(|(name, pem)| (name.to_owned(), ByteString(pem.into_bytes())))
                .into(),
        );
        secret
    }

    #[test]
    fn name_matches_its_own_or_a_wildcard_certificate() {
        let certificates = SniCertificates::new().unwrap();
        let [own, wild] = ["a.test", "*.test"].map(|name| parse_secret(&secret(name)).unwrap());
        certificates.replace([("a.test".to_owned(), own.clone()), ("*.test".to_owned(), wild.clone())].into());
        assert!(Arc::ptr_eq(&certificates.find("a.test"), &own));
        assert!(Arc::ptr_eq(&certificates.find("b.test"), &wild));
        assert!(Arc::ptr_eq(&certificates.find("b.a.test"), &certificates.own));
    }

    #[test]
    fn invalid_secret_is_rejected_with_the_cause() {
        let mut mixed = secret("a.test");
        let other = secret("b.test").data.unwrap().remove("tls.key").unwrap();
        mixed.data.as_mut().unwrap().insert("tls.key".to_owned(), other);
        assert!(parse_secret(&mixed).unwrap_err().contains("does not match"));
        assert_eq!(
            parse_secret(&Secret::default()).unwrap_err(),
            "the Secret has no tls.crt"
        );
    }
}
