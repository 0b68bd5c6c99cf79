//! An issuer's keys: discovered, cached, and refetched when none verifies a token. Tokens signed by a cached key never
//! wait for the issuer.

use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use egress::failure_latch::FailureLatch;
use egress::tls::TrustRoots;
use egress::{CallLimits, Destination, Egress, EgressTarget};
use http::HeaderMap;
use serde_json::Value;

use crate::authn::jwt::{self, JwtError, PublicKey};

/// Timeout for fetching one document.
const TIMEOUT: Duration = Duration::from_secs(30);
const MIN_FETCH_INTERVAL: Duration = Duration::from_secs(1);

type PublicKeys = Arc<Vec<PublicKey>>;

pub(crate) struct RemoteKeySet {
    issuer: String,
    discovery_url: Option<String>,
    outgoing: Egress,
    roots: TrustRoots,
    cached: ArcSwap<Vec<PublicKey>>,
    /// Held during a fetch, so that concurrent callers share it.
    last: tokio::sync::Mutex<Option<LastFetch>>,
    failure_latch: FailureLatch,
}

struct LastFetch {
    at: Instant,
    failed: Option<String>,
}

impl RemoteKeySet {
    pub(crate) fn new(issuer: &str, discovery_url: Option<String>, outgoing: Egress, roots: TrustRoots) -> Self {
        Self {
            issuer: issuer.to_owned(),
            discovery_url,
            outgoing,
            roots,
            cached: ArcSwap::default(),
            last: tokio::sync::Mutex::default(),
            failure_latch: FailureLatch::default(),
        }
    }

    /// A key set for another issuer with the same TLS settings.
    pub(crate) fn for_issuer(&self, issuer: &str) -> Self {
        Self::new(issuer, None, self.outgoing.clone(), self.roots.clone())
    }

    /// Copies `other`'s cached keys if issuer and connection settings match.
    pub(crate) fn adopt(&self, other: &Self) {
        let source = |keys: &Self| (keys.issuer.clone(), keys.discovery_url.clone(), keys.roots.clone());
        if source(self) == source(other) {
            self.cached.store(other.cached.load_full());
        }
    }

    /// Verifies the signature and returns the claims.
    ///
    /// # Errors
    ///
    /// No key matches, or the keys cannot be fetched.
    pub(crate) async fn verify(&self, token: &str) -> Result<Value, String> {
        let cached_keys = self.cached.load_full();
        match jwt::verify(token, &cached_keys) {
            Err(JwtError::Signature) => {}
            outcome => return outcome.map_err(|error| error.to_string()),
        }
        let keys = self.refresh(&cached_keys).await?;
        jwt::verify(token, &keys).map_err(|error| error.to_string())
    }

    /// Returns keys newer than `cached_keys`, fetching them if needed.
    async fn refresh(&self, cached_keys: &PublicKeys) -> Result<PublicKeys, String> {
        let mut last = self.last.lock().await;
        let current = self.cached.load_full();
        if !Arc::ptr_eq(&current, cached_keys) {
            return Ok(current);
        }
        if let Some(last) = last.as_ref().filter(|last| last.at.elapsed() < MIN_FETCH_INTERVAL) {
            return last.failed.clone().map_or(Ok(current), Err);
        }
        let outcome = self.fetch().await.map(Arc::new);
        let failed = outcome.as_ref().err().cloned();
        let issuer = &self.issuer;
        match &failed {
            Some(why) if self.failure_latch.record_failure() => tracing::warn!(
                issuer,
                why,
                "cannot fetch the keys of an OIDC issuer: tokens not signed by a cached key are rejected until its discovery document and key set are reachable"
            ),
            None if self.failure_latch.record_success() => {
                tracing::info!(issuer, "the keys of an OIDC issuer can be read again")
            }
            _ => {}
        }
        *last = Some(LastFetch {
            at: Instant::now(),
            failed,
        });
        let keys = outcome?;
        self.cached.store(keys.clone());
        Ok(keys)
    }

    async fn fetch(&self) -> Result<Vec<PublicKey>, String> {
        let base = self
            .discovery_url
            .clone()
            .unwrap_or_else(|| format!("{}/.well-known/openid-configuration", self.issuer.trim_end_matches('/')));
        let document = self.document(&base).await?;
        if document["issuer"] != self.issuer.as_str() {
            return Err(format!(
                "issuer did not match the issuer returned by provider, expected {:?} got {}",
                self.issuer, document["issuer"]
            ));
        }
        let uri = document["jwks_uri"]
            .as_str()
            .ok_or("the discovery document has no jwks_uri")?;
        let set = self.document(uri).await?;
        let keys = set["keys"].as_array().ok_or("the key set has no keys")?;
        Ok(keys.iter().filter_map(PublicKey::from_jwk).collect())
    }

    async fn document(&self, url: &str) -> Result<Value, String> {
        let response = self.get(url, HeaderMap::new()).await?;
        serde_json::from_slice(&response).map_err(|error| error.to_string())
    }

    /// Fetches a document from the issuer.
    ///
    /// # Errors
    ///
    /// Transport errors and non-2xx statuses.
    pub(crate) async fn get(&self, url: &str, headers: HeaderMap) -> Result<bytes::Bytes, String> {
        let target = EgressTarget {
            destination: Destination::Url(url.to_owned()),
            roots: self.roots.clone(),
            identity: None,
        };
        let caller = self.outgoing.client(&target).map_err(|error| error.to_string())?;
        let response = caller
            .get_following_redirects(headers, CallLimits::within(TIMEOUT))
            .await;
        response.map_err(|error| error.to_string())
    }
}
