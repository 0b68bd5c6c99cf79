//! Front proxy authentication: a client with a certificate from the request header CA names the user in headers.
//! Source: `k8s.io/apiserver/pkg/authentication/request/headerrequest`.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use api::Error;
use config_files::ConfigError;
use daemon::file_watch::FileStamps;
use egress::tls::read_pem;
use http::{HeaderMap, HeaderName};
use parking_lot::Mutex;
use rustls::RootCertStore;
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, UnixTime};
use types::access::UserInfo;
use types::header_values;

use super::impersonate::extras;

/// Which front proxies may assert a user identity, and in which headers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestHeaderConfig {
    /// PEM.
    pub client_ca_file: PathBuf,
    /// Allowed common names; empty allows any.
    pub allowed_names: Vec<String>,
    /// The first header present wins.
    pub username_headers: Vec<String>,
    /// The first header present wins.
    pub uid_headers: Vec<String>,
    /// Values of all these headers are combined.
    pub group_headers: Vec<String>,
    /// The rest of the header name after the prefix is the percent-encoded key.
    pub extra_prefixes: Vec<String>,
}

impl RequestHeaderConfig {
    /// Removes the headers that assert an identity. A server that gets them with the proxy's certificate trusts them.
    pub fn strip(&self, headers: &mut HeaderMap) {
        for name in self
            .username_headers
            .iter()
            .chain(&self.uid_headers)
            .chain(&self.group_headers)
        {
            headers.remove(name);
        }
        for prefix in self.extra_prefixes.iter().map(|prefix| prefix.to_ascii_lowercase()) {
            let extras = Vec::from_iter(
                headers
                    .keys()
                    .filter(|name| name.as_str().starts_with(&prefix))
                    .cloned(),
            );
            for name in extras {
                headers.remove(name);
            }
        }
    }
}

pub(crate) struct FrontProxy {
    authority: PathBuf,
    verifier: Mutex<(FileStamps, Arc<dyn ClientCertVerifier>)>,
    /// Allowed common names; empty allows any that the CA signed.
    names: Vec<String>,
    user: Vec<HeaderName>,
    uid: Vec<HeaderName>,
    group: Vec<HeaderName>,
    /// Lower case, like header names.
    extra: Vec<String>,
}

fn load(path: &Path) -> Result<Arc<dyn ClientCertVerifier>, ConfigError> {
    let bad = |what: String| ConfigError::Content {
        path: path.to_owned(),
        what,
    };
    let pem = read_pem(path).map_err(|source| ConfigError::Read {
        path: path.to_owned(),
        source,
    })?;
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(&pem) {
        let certificate = certificate.map_err(|error| bad(error.to_string()))?;
        roots.add(certificate).map_err(|error| bad(error.to_string()))?;
    }
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let built = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).build();
    let built = built.map_err(|error| bad(error.to_string()))?;
    Ok(built)
}

fn header_names(names: &[String]) -> Vec<HeaderName> {
    let parse = |name: &String| match name.parse() {
        Ok(parsed) => Some(parsed),
        Err(_) => {
            tracing::warn!(name, "ignoring an invalid front proxy header name");
            None
        }
    };
    names.iter().filter_map(parse).collect()
}

impl FrontProxy {
    /// # Errors
    ///
    /// The CA file is unusable.
    pub(crate) fn new(config: &RequestHeaderConfig) -> Result<FrontProxy, ConfigError> {
        let authority = config.client_ca_file.clone();
        Ok(FrontProxy {
            verifier: Mutex::new((FileStamps::read(&[&authority]), load(&authority)?)),
            authority,
            names: config.allowed_names.clone(),
            user: header_names(&config.username_headers),
            uid: header_names(&config.uid_headers),
            group: header_names(&config.group_headers),
            extra: config
                .extra_prefixes
                .iter()
                .map(|name| name.to_ascii_lowercase())
                .collect(),
        })
    }

    /// The user that the proxy asserts; `None` if the client is not a proxy or names no user.
    ///
    /// # Errors
    ///
    /// 400 for an unreadable header.
    pub(crate) fn authenticate(
        &self,
        chain: &[CertificateDer<'static>],
        headers: &HeaderMap,
    ) -> Result<Option<UserInfo>, Error> {
        let named = self.user.iter().any(|name| headers.contains_key(name));
        if !named || !self.is_proxy(chain) {
            return Ok(None);
        }
        let Some(name) = header_values(headers, &self.user)?.into_iter().next() else {
            return Ok(None);
        };
        Ok(Some(UserInfo {
            name,
            uid: header_values(headers, &self.uid)?
                .into_iter()
                .next()
                .unwrap_or_default(),
            groups: header_values(headers, &self.group)?,
            extra: extras(headers, &self.extra)?,
        }))
    }

    fn is_proxy(&self, chain: &[CertificateDer<'static>]) -> bool {
        let Some((leaf, intermediates)) = chain.split_first() else {
            return false;
        };
        let verifier = self.verifier();
        if let Err(error) = verifier.verify_client_cert(leaf, intermediates, UnixTime::now()) {
            tracing::debug!(%error, "front proxy headers without a front proxy certificate");
            return false;
        }
        let Some(identity) = mutual_tls::CertificateIdentity::from_certificate(leaf) else {
            return false;
        };
        let allowed = self.names.is_empty() || self.names.contains(&identity.user);
        if !allowed {
            tracing::info!(
                name = identity.user,
                "the common name of a front proxy certificate is not among the allowed names"
            );
        }
        allowed
    }

    /// Reloads the CA if its file changed. Keeps the last valid one on errors.
    fn verifier(&self) -> Arc<dyn ClientCertVerifier> {
        let mut current = self.verifier.lock();
        if current.0.refresh(&[&self.authority]) {
            match load(&self.authority) {
                Ok(fresh) => current.1 = fresh,
                Err(error) => {
                    tracing::warn!(%error, "cannot reload the front proxy CA: using the last valid one until the file is fixed");
                }
            }
        }
        current.1.clone()
    }
}

/// All non-empty values of these headers.
fn header_values(headers: &HeaderMap, names: &[HeaderName]) -> Result<Vec<String>, Error> {
    let of = |name| {
        headers
            .get_all(name)
            .iter()
            .map(move |value| header_values::identity(name, value))
    };
    names
        .iter()
        .flat_map(of)
        .filter(|text| !text.as_ref().is_ok_and(|text| text.is_empty()))
        .map(|text| text.map(str::to_owned))
        .collect()
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;
    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};

    use super::*;

    #[test]
    fn unreadable_username_does_not_fall_back_to_the_proxy() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("ca.crt");
        let mut authority = CertificateParams::default();
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        std::fs::write(&file, authority.self_signed(&key).unwrap().pem()).unwrap();
        let issuer = Issuer::new(authority, key);
        let mut leaf = CertificateParams::default();
        leaf.distinguished_name.push(DnType::CommonName, "proxy");
        leaf.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ClientAuth];
        let leaf = leaf.signed_by(&KeyPair::generate().unwrap(), &issuer).unwrap();
        let names = |name: &str| vec![name.to_owned()];
        let proxy = FrontProxy::new(&RequestHeaderConfig {
            client_ca_file: file,
            allowed_names: Vec::new(),
            username_headers: names("X-Remote-User"),
            uid_headers: names("X-Remote-Uid"),
            group_headers: names("X-Remote-Group"),
            extra_prefixes: names("X-Remote-Extra-"),
        })
        .unwrap();
        let headers = [
            ("x-remote-user", "amy"),
            ("x-remote-uid", "1"),
            ("x-remote-group", "dev"),
            ("x-remote-extra-ort", "Köln"),
        ];
        let mut headers: HeaderMap = headers
            .iter()
            .map(|(name, text)| (HeaderName::from_static(name), header_values::value(text).unwrap()))
            .collect();
        let chain = [leaf.der().clone()];
        let user = proxy.authenticate(&chain, &headers).unwrap().unwrap();
        assert_eq!((user.name.as_str(), &user.extra["ort"][0][..]), ("amy", "Köln"));
        assert_eq!(proxy.authenticate(&[], &headers), Ok(None));
        for name in headers.keys().cloned().collect::<Vec<_>>() {
            let latin = HeaderValue::from_bytes(b"K\xf6ln").unwrap();
            let good = headers.insert(&name, latin).unwrap();
            let refused = proxy.authenticate(&chain, &headers).unwrap_err();
            assert_eq!(
                (refused.code, refused.message),
                (400, format!("header {name}: not UTF-8"))
            );
            headers.insert(name, good);
        }
    }
}
