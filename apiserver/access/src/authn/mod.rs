//! Authentication: front proxy, client certificates, all kinds of tokens, impersonation, and the identity reviews.

pub mod bootstrap;
pub(crate) mod config;
mod constrained_impersonation;
pub(crate) mod expressions;
pub mod front_proxy;
pub mod impersonate;
pub mod jwt;
pub mod legacy;
pub mod oidc;
pub mod reload;
pub mod review;
pub mod service_account;
pub mod static_tokens;
pub mod token_keys;
pub mod tokens;
pub mod webhook;
pub mod websocket;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::Error;
use async_trait::async_trait;
use config_files::ConfigError;
use daemon::metrics::RegistryExt;
use jiff::Timestamp;
use mutual_tls::ServerTls;
use parking_lot::Mutex;
use prometheus::{Histogram, Registry};
use rustls_pki_types::CertificateDer;
use sha2::{Digest, Sha256};
use types::access::{Authenticator, Credentials, UserInfo};
use types::header_values::get_lossy;

use crate::authn::front_proxy::RequestHeaderConfig;
use front_proxy::FrontProxy;
use tokens::{TokenChain, authenticated};

/// How long a verified certificate is cached. On an open connection, expiry or a CA change takes effect within this
/// time.
const CERTIFICATE_TTL: Duration = Duration::from_secs(10);
/// The user `extra` key that identifies the credential in the audit log.
pub const CREDENTIAL_ID: &str = "authentication.kubernetes.io/credential-id";
/// Kubernetes' OID for the user's UID in a certificate subject.
const UID: &str = "1.3.6.1.4.1.57683.2";
/// Upstream's buckets, from now to a year.
const EXPIRY_BUCKETS: &[f64] = &[
    0.0,
    1_800.0,
    3_600.0,
    7_200.0,
    21_600.0,
    43_200.0,
    86_400.0,
    172_800.0,
    345_600.0,
    604_800.0,
    2_592_000.0,
    7_776_000.0,
    15_552_000.0,
    31_104_000.0,
];
const MAX_CACHED_CERTIFICATES: usize = 1024;

pub struct AuthenticatorChain {
    tls: Arc<ServerTls>,
    front_proxy: Option<FrontProxy>,
    tokens: Arc<TokenChain>,
    verified: Mutex<HashMap<[u8; 32], VerifiedCertificate>>,
    /// Remaining lifetime of accepted certificates.
    expiry: Option<Histogram>,
}

struct VerifiedCertificate {
    until: Instant,
    /// Certificate expiry, Unix seconds.
    not_after: i64,
    user: UserInfo,
}

impl AuthenticatorChain {
    /// `tls` verifies client certificates.
    ///
    /// # Errors
    ///
    /// The front proxy CA is unusable.
    pub fn new(
        tls: Arc<ServerTls>,
        tokens: Arc<TokenChain>,
        front_proxies: Option<&RequestHeaderConfig>,
    ) -> Result<AuthenticatorChain, ConfigError> {
        Ok(AuthenticatorChain {
            tls,
            front_proxy: front_proxies.map(FrontProxy::new).transpose()?,
            tokens,
            verified: Mutex::default(),
            expiry: None,
        })
    }

    /// Registers metrics.
    ///
    /// # Errors
    ///
    /// A metric is already registered.
    pub fn with_metrics(mut self, registry: &Registry) -> Result<Self, prometheus::Error> {
        let expiry = registry.histogram(
            "apiserver_client_certificate_expiration_seconds",
            "Remaining lifetime of the client certificates that authenticate requests.",
            EXPIRY_BUCKETS,
        )?;
        self.expiry = Some(expiry);
        Ok(self)
    }

    fn observe_expiry(&self, ends: i64) {
        if let Some(expiry) = &self.expiry {
            expiry.observe((ends - Timestamp::now().as_second()) as f64);
        }
    }

    fn certificate(&self, chain: &[CertificateDer<'static>]) -> Result<UserInfo, Error> {
        let mut hash = Sha256::new();
        chain.iter().for_each(|certificate| hash.update(certificate));
        let key: [u8; 32] = hash.finalize().into();
        let now = Instant::now();
        if let Some(cached) = self.verified.lock().get(&key)
            && now < cached.until
        {
            self.observe_expiry(cached.not_after);
            return Ok(cached.user.clone());
        }
        let identity = self.tls.authenticate(chain).map_err(|error| {
            tracing::info!(%error, "rejected a client certificate");
            unauthorized()
        })?;
        let leaf = chain.first().ok_or_else(unauthorized)?;
        let id = certificate_id(leaf);
        let user = authenticated(UserInfo {
            name: identity.user,
            uid: uid_of(leaf).map_err(|why| {
                tracing::info!(why, "rejected a client certificate");
                unauthorized()
            })?,
            groups: identity.groups,
            extra: [(CREDENTIAL_ID.to_owned(), vec![id])].into(),
        });
        let ends =
            x509_parser::parse_x509_certificate(leaf).map_or(0, |(_, leaf)| leaf.validity().not_after.timestamp());
        let mut verified = self.verified.lock();
        if verified.len() >= MAX_CACHED_CERTIFICATES {
            verified.retain(|_, cached| now < cached.until);
        }
        if verified.len() < MAX_CACHED_CERTIFICATES {
            let cached = VerifiedCertificate {
                until: now + CERTIFICATE_TTL,
                not_after: ends,
                user: user.clone(),
            };
            verified.insert(key, cached);
        }
        self.observe_expiry(ends);
        Ok(user)
    }

    async fn bearer(&self, token: &str) -> Result<UserInfo, Error> {
        match self.tokens.authenticate(token, &[]).await {
            Ok(accepted) => Ok(accepted.user),
            Err(why) => {
                tracing::info!(why, "rejected a bearer token");
                Err(unauthorized())
            }
        }
    }
}

/// The value of [`CREDENTIAL_ID`] for the user of a certificate.
pub fn certificate_id(leaf: &CertificateDer<'_>) -> String {
    format!("X509SHA256={:x}", Sha256::digest(leaf))
}

/// The optional UID in a certificate's subject.
fn uid_of(certificate: &CertificateDer<'_>) -> Result<String, &'static str> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).map_err(|_| "it cannot be read")?;
    let mut ids = parsed
        .subject()
        .iter_attributes()
        .filter(|attribute| attribute.attr_type().to_id_string() == UID);
    let Some(id) = ids.next() else {
        return Ok(String::new());
    };
    match (id.as_str(), ids.next()) {
        (Ok(""), None) => Err("UID cannot be an empty string"),
        (Ok(id), None) => Ok(id.to_owned()),
        (Err(_), None) => Err("unable to parse UID into a string"),
        (_, Some(_)) => Err("expected 1 UID, but found multiple"),
    }
}

fn unauthorized() -> Error {
    Error::unauthorized("Unauthorized")
}

/// The token from an `Authorization: Bearer` header or a WebSocket request.
fn bearer_token(headers: &http::HeaderMap) -> Result<Option<String>, &'static str> {
    if headers.contains_key(http::header::AUTHORIZATION) {
        // An unreadable header is an invalid token, not an anonymous request.
        let value = get_lossy(headers, &http::header::AUTHORIZATION);
        let (scheme, token) = value.split_once(' ').unwrap_or_default();
        let token = token.trim();
        return Ok((scheme.eq_ignore_ascii_case("bearer") && !token.is_empty()).then(|| token.to_owned()));
    }
    websocket::token(headers)
}

#[async_trait]
impl Authenticator for AuthenticatorChain {
    async fn authenticate(&self, credentials: Credentials<'_>) -> Result<Option<UserInfo>, Error> {
        if let Some(proxy) = &self.front_proxy
            && let Some(user) = proxy.authenticate(credentials.certificates, credentials.headers)?
        {
            return Ok(Some(authenticated(user)));
        }
        let token = bearer_token(credentials.headers);
        if !credentials.certificates.is_empty() {
            match (self.certificate(credentials.certificates), &token) {
                (Ok(user), _) => return Ok(Some(user)),
                (Err(error), Ok(None)) => return Err(error),
                (Err(_), _) => {}
            }
        }
        match token {
            Ok(Some(token)) => self.bearer(&token).await.map(Some),
            Ok(None) if self.tokens.issuers.load().anonymous.allows(credentials.path) => Ok(None),
            Ok(None) => Err(unauthorized()),
            Err(why) => {
                tracing::info!(why, "rejected a WebSocket token");
                Err(unauthorized())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use types::header_values;

    #[test]
    fn bearer_headers() {
        let token = |value: &str| {
            let mut headers = http::HeaderMap::new();
            headers.insert(http::header::AUTHORIZATION, header_values::value(value).unwrap());
            bearer_token(&headers).unwrap()
        };
        assert_eq!(token("Bearer abc").as_deref(), Some("abc"));
        assert_eq!(token("bearer  abc").as_deref(), Some("abc"));
        assert_eq!(token("Basic abc"), None);
        assert_eq!(token("Bearer "), None);
        assert_eq!(token("Bearer schlüssel").as_deref(), Some("schlüssel"));
    }

    #[test]
    fn uid_is_read_from_certificate_subject() {
        let read = |uid: Option<&str>| {
            let mut params = rcgen::CertificateParams::default();
            if let Some(uid) = uid {
                let uid_attribute = rcgen::DnType::CustomDnType(vec![1, 3, 6, 1, 4, 1, 57683, 2]);
                params.distinguished_name.push(uid_attribute, uid);
            }
            let key = rcgen::KeyPair::generate().unwrap();
            uid_of(params.self_signed(&key).unwrap().der())
        };
        assert_eq!(read(None), Ok(String::new()));
        assert_eq!(read(Some("u-1")), Ok("u-1".to_owned()));
        assert!(read(Some("")).is_err());
    }
}
