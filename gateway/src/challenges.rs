//! Responses to ACME challenges, which prove control of a host to a CA. kube-controller-manager publishes them in a
//! ConfigMap.

use std::collections::HashMap;
use std::sync::Arc;

use api::core::v1::ConfigMap;
use rcgen::{CertificateParams, CustomExtension, KeyPair};
use rustls::ServerConfig;
use rustls::crypto::ring;
use rustls::pki_types::PrivateKeyDer;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use sha2::{Digest as _, Sha256};

/// The namespace and name of the ConfigMap with the challenge responses.
pub(crate) const CHALLENGES_CONFIG_MAP: (&str, &str) = ("kube-system", "acme-challenges");
/// The prefix of TLS-ALPN-01 keys, followed by the host. Other keys are HTTP-01 tokens.
const HOST_KEY_PREFIX: &str = "host.";
/// The path prefix of HTTP-01 challenges.
const HTTP_CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";
/// The ALPN protocol of TLS-ALPN-01 challenges.
pub(crate) const ACME_ALPN_PROTOCOL: &[u8] = b"acme-tls/1";

#[derive(Debug, Default)]
pub struct AcmeChallenges {
    pages: HashMap<String, String>,
    handshakes: HashMap<String, Arc<ServerConfig>>,
}

impl AcmeChallenges {
    pub(crate) fn from_config_map(map: &ConfigMap) -> Self {
        let mut all = Self::default();
        for (key, key_authorization) in map.data.iter().flatten() {
            match key.strip_prefix(HOST_KEY_PREFIX) {
                None => drop(all.pages.insert(key.clone(), key_authorization.clone())),
                Some(host) => match challenge_tls_config(host, key_authorization) {
                    Ok(config) => drop(all.handshakes.insert(host.to_owned(), config)),
                    Err(error) => {
                        tracing::warn!(
                            host,
                            error = format!("{error:#}"),
                            "cannot create the certificate for a TLS-ALPN-01 challenge"
                        )
                    }
                },
            }
        }
        all
    }

    /// The HTTP-01 response for a path, if there is one.
    pub(crate) fn http_response(&self, path: &str) -> Option<&str> {
        self.pages
            .get(path.strip_prefix(HTTP_CHALLENGE_PATH)?)
            .map(String::as_str)
    }

    /// The TLS-ALPN-01 configuration for a host, if there is one.
    pub(crate) fn tls_config(&self, host: &str) -> Option<Arc<ServerConfig>> {
        self.handshakes.get(host).cloned()
    }
}

/// Per RFC 8737: a certificate that names the host and holds the hash of the key authorization.
fn challenge_tls_config(host: &str, key_authorization: &str) -> anyhow::Result<Arc<ServerConfig>> {
    let mut params = CertificateParams::new(vec![host.to_owned()])?;
    params.custom_extensions = vec![CustomExtension::new_acme_identifier(&Sha256::digest(key_authorization))];
    let key = KeyPair::generate()?;
    let certificate = params.self_signed(&key)?;
    let key = PrivateKeyDer::try_from(key.serialize_der()).map_err(|error| anyhow::anyhow!("{error}"))?;
    let key = ring::sign::any_ecdsa_type(&key)?;
    // Skip parsing the certificate: rustls rejects this extension, which must be critical.
    let pair = SingleCertAndKey::from(CertifiedKey::new(vec![certificate.der().clone()], key));
    let mut config = ServerConfig::builder_with_provider(ring::default_provider().into())
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(pair));
    config.alpn_protocols = vec![ACME_ALPN_PROTOCOL.to_vec()];
    Ok(Arc::new(config))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn http_and_tls_alpn_challenges_are_served() {
        let data = json!({"token-1": "token-1.print", "host.shop.test": "token-2.print"});
        let all = AcmeChallenges::from_config_map(&serde_json::from_value(json!({"data": data})).unwrap());
        assert_eq!(
            all.http_response("/.well-known/acme-challenge/token-1"),
            Some("token-1.print")
        );
        for path in [
            "/.well-known/acme-challenge/",
            "/.well-known/acme-challenge/host.shop.test",
            "/token-1",
        ] {
            assert_eq!(all.http_response(path), None, "{path}");
        }
        assert!(all.tls_config("shop.test").is_some() && all.tls_config("token-1").is_none());
    }
}
