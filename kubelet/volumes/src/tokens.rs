//! Service account tokens bound to pods: cached, and renewed after 80% of their lifetime, or after a day at most.
//!
//! A token is also bound to the UID of its ServiceAccount, so it is renewed when that is deleted and created again.

use super::VolumeError;
use api::authentication::v1::{BoundObjectReference, TokenRequest, TokenRequestSpec, TokenRequestStatus};
use api::core::v1::{Pod, ServiceAccountTokenProjection};
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use daemon::backoff::Backoff;
use jiff::{SignedDuration, Timestamp};
use kubelet_base::clock::ClockJumpDetector;
use kubelet_base::cluster::ClusterApi;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::{Duration, Instant};

const DEFAULT_LIFETIME_SECONDS: i64 = 3600;
const MAX_TOKEN_AGE: Duration = Duration::from_secs(24 * 3600);
/// Keeps nodes that started together from renewing in lockstep.
const RENEWAL_JITTER: Duration = Duration::from_secs(10);
/// Initial and maximum backoff after a failed renewal.
const RENEWAL_BACKOFF: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(60));

/// Pod UID, audience and requested lifetime.
type TokenCacheKey = (String, String, i64);

struct CachedToken {
    grant: IssuedToken,
    /// `None` if the token does not tell, or is already known to be obsolete.
    account_uid: Option<String>,
    /// The expiry in monotonic time.
    ends: Instant,
    backoff: Backoff,
    clock: ClockJumpDetector,
}

impl CachedToken {
    /// If the clock jumped, so may the API server's, by which the token has then expired or is not valid yet.
    fn is_due(&mut self) -> bool {
        self.clock.has_jumped() || self.grant.renew_at <= Instant::now()
    }
}

#[derive(Clone, Debug)]
pub struct IssuedToken {
    pub text: String,
    pub expires_at: Timestamp,
    pub renew_at: Instant,
}

/// Tokens are kept in memory only.
#[derive(Default)]
pub struct TokenManager(Mutex<HashMap<TokenCacheKey, CachedToken>>);

impl TokenManager {
    /// Returns a pod's token. If renewal fails, the old one is used until it expires.
    pub async fn get(
        &self,
        cluster: &dyn ClusterApi,
        pod: &Pod,
        source: &ServiceAccountTokenProjection,
    ) -> Result<IssuedToken, VolumeError> {
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        let audience = source.audience.clone().unwrap_or_default();
        let life = source.expiration_seconds.unwrap_or(DEFAULT_LIFETIME_SECONDS);
        let key = (uid.clone(), audience.clone(), life);
        self.expire_if_account_was_replaced(cluster, pod, &key).await;
        if let Some(token) = self.0.lock().get_mut(&key)
            && !token.is_due()
        {
            return Ok(token.grant.clone());
        }
        let request = TokenRequest {
            spec: Some(TokenRequestSpec {
                audiences: (!audience.is_empty()).then(|| vec![audience]),
                attestations: None,
                expiration_seconds: Some(life),
                bound_object_ref: Some(BoundObjectReference {
                    api_version: Some("v1".into()),
                    kind: Some("Pod".into()),
                    name: pod.metadata.name.clone(),
                    uid: Some(uid),
                }),
            }),
            ..Default::default()
        };
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let account = account_name(pod);
        match cluster.token(namespace, account, &request).await {
            Ok(TokenRequest {
                status:
                    Some(TokenRequestStatus {
                        token: Some(text),
                        expiration_timestamp: Some(expiry),
                    }),
                ..
            }) => Ok(self.store(key, text, expiry.0, life)),
            Ok(_) => Err(VolumeError::Token {
                account: account.to_owned(),
                source: kubelet_base::cluster::ClusterApiError::Failed("the response has no token".into()),
            }),
            Err(error) => match self.0.lock().get_mut(&key).filter(|token| token.ends > Instant::now()) {
                Some(token) => {
                    tracing::debug!(%error, account, "cannot renew a token; will retry");
                    token.grant.renew_at = Instant::now() + token.backoff.next_delay();
                    Ok(token.grant.clone())
                }
                None => Err(VolumeError::Token {
                    account: account.to_owned(),
                    source: error,
                }),
            },
        }
    }

    async fn expire_if_account_was_replaced(&self, cluster: &dyn ClusterApi, pod: &Pod, key: &TokenCacheKey) {
        let bound = self.0.lock().get(key).and_then(|token| token.account_uid.clone());
        let Some(bound) = bound else { return };
        let current = cluster.service_account_uid(pod).await;
        if current.is_some_and(|uid| uid != bound)
            && let Some(token) = self.0.lock().get_mut(key)
        {
            // From here on, the backoff of renewals applies.
            token.account_uid = None;
            token.grant.renew_at = Instant::now();
        }
    }

    fn store(&self, key: TokenCacheKey, text: String, expires_at: Timestamp, requested_seconds: i64) -> IssuedToken {
        let life = lifetime(expires_at.duration_since(Timestamp::now()), requested_seconds);
        let now = Instant::now();
        let grant = IssuedToken {
            text,
            expires_at,
            renew_at: now + renew_after(life).saturating_sub(RENEWAL_JITTER.mul_f64(rand::random()).min(life / 10)),
        };
        let token = CachedToken {
            grant: grant.clone(),
            account_uid: bound_account_uid(&grant.text),
            ends: now + life,
            clock: ClockJumpDetector::default(),
            backoff: Backoff::new(RENEWAL_BACKOFF.0, RENEWAL_BACKOFF.1),
        };
        self.0.lock().insert(key, token);
        grant
    }

    pub(crate) fn forget(&self, pod_uid: &str) {
        self.0.lock().retain(|(uid, ..), _| uid != pod_uid);
    }
}

pub fn account_name(pod: &Pod) -> &str {
    let name = pod.spec.as_ref().and_then(|spec| spec.service_account_name.as_deref());
    name.unwrap_or("default")
}

fn bound_account_uid(token: &str) -> Option<String> {
    #[derive(serde::Deserialize)]
    struct Claims {
        #[serde(rename = "kubernetes.io")]
        binding: Binding,
    }
    #[derive(serde::Deserialize)]
    struct Binding {
        serviceaccount: Account,
    }
    #[derive(serde::Deserialize)]
    struct Account {
        uid: String,
    }
    let payload = BASE64_URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?;
    let claims: Claims = serde_json::from_slice(&payload).ok()?;
    Some(claims.binding.serviceaccount.uid)
}

/// A token's lifetime by its expiry and the local clock. It may be shorter than requested; if it is longer, the clock
/// is wrong.
fn lifetime(by_clock: SignedDuration, requested_seconds: i64) -> Duration {
    let requested_seconds = Duration::from_secs(u64::try_from(requested_seconds).unwrap_or(0));
    let by_clock = Duration::try_from(by_clock).ok();
    by_clock
        .filter(|life| !life.is_zero() && *life <= requested_seconds + Duration::from_secs(60))
        .unwrap_or(requested_seconds)
}

fn renew_after(life: Duration) -> Duration {
    (life * 4 / 5).min(MAX_TOKEN_AGE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_renewed_in_time_despite_clock_skew() {
        for (by_clock, requested_seconds, expected) in [
            (3600, 3600, 2880),
            (600, 3600, 480),
            (-10, 3600, 2880),
            (9000, 3600, 2880),
        ] {
            let life = lifetime(SignedDuration::from_secs(by_clock), requested_seconds);
            assert_eq!(renew_after(life).as_secs(), expected, "{by_clock}");
        }
        assert_eq!(renew_after(Duration::from_secs(1 << 30)), MAX_TOKEN_AGE);
    }

    #[tokio::test]
    async fn token_is_renewed_after_a_clock_step() {
        let cluster = kubelet_base::testing::FakeCluster::default();
        let pod = Pod::default();
        let source = ServiceAccountTokenProjection::default();
        for (step, expected) in [(0, "cached"), (7200, "token-of-default"), (-7200, "token-of-default")] {
            let tokens = TokenManager::default();
            tokens.get(&cluster, &pod, &source).await.unwrap();
            for token in tokens.0.lock().values_mut() {
                token.grant.text = "cached".into();
                token.clock.simulate_step(SignedDuration::from_secs(step));
            }
            let token = tokens.get(&cluster, &pod, &source).await.unwrap();
            assert_eq!(token.text, expected, "{step}");
        }
    }

    #[tokio::test]
    async fn token_is_renewed_when_its_service_account_is_replaced() {
        let claims = r#"{"kubernetes.io": {"serviceaccount": {"name": "default", "uid": "first"}}}"#;
        let issued = format!("header.{}.signature", BASE64_URL_SAFE_NO_PAD.encode(claims));
        let cluster = kubelet_base::testing::FakeCluster::default();
        let source = ServiceAccountTokenProjection::default();
        let tokens = TokenManager::default();
        let key = (String::new(), String::new(), DEFAULT_LIFETIME_SECONDS);
        tokens.store(key, issued.clone(), Timestamp::MAX, DEFAULT_LIFETIME_SECONDS);
        for (uid, expected) in [
            (Some("first"), issued.as_str()),
            (None, issued.as_str()),
            (Some("second"), "token-of-default"),
        ] {
            *cluster.account_uid.lock() = uid.map(str::to_owned);
            let token = tokens.get(&cluster, &Pod::default(), &source).await.unwrap();
            assert_eq!(token.text, expected, "{uid:?}");
        }
    }
}
