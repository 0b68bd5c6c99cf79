//! Client for `--service-account-signing-endpoint`: a gRPC service on a Unix socket that signs service account tokens,
//! so that the private key can stay in an HSM or a key management service.

use std::sync::Arc;
use std::time::Duration;

use access::authn::jwt::{self, PublicKey};
use access::authn::token_keys::{TokenKeys, VerificationKeys};
use async_trait::async_trait;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use daemon::Shutdown;
use daemon::failure_log::FailureLog;
use parking_lot::Mutex;
use proto::external_jwt::external_jwt_signer_client::ExternalJwtSignerClient;
use proto::external_jwt::{FetchKeysRequest, FetchKeysResponse, MetadataRequest, SignJwtRequest};
use serde_json::Value;
use tokio::time::Instant;
use tonic::transport::Channel;

const TIMEOUT: Duration = Duration::from_secs(10);
/// Any client can send a token that no key verifies, so such tokens cause a fetch at most this often.
const MIN_FETCH_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest lifetime that a TokenRequest can ask for, in seconds.
const MIN_LIFETIME: i64 = 600;

pub(crate) struct ExternalSigner {
    client: ExternalJwtSignerClient<Channel>,
    keys: Mutex<Arc<VerificationKeys>>,
    /// When the last fetch on demand started. Held during that fetch.
    last_fetch: tokio::sync::Mutex<Instant>,
    /// In seconds.
    pub(crate) max_lifetime: i64,
}

fn failure(status: tonic::Status) -> String {
    format!("the external token signer failed: {}", status.message())
}

impl ExternalSigner {
    /// Fetches the keys, and keeps them fresh until shutdown.
    pub(crate) async fn connect(socket: &str, shutdown: Shutdown) -> Result<Arc<Self>, String> {
        let mut client = ExternalJwtSignerClient::new(crate::unix_channel::lazy(socket, TIMEOUT));
        let metadata = client.metadata(MetadataRequest {}).await.map_err(failure)?;
        let max_lifetime = metadata.into_inner().max_token_expiration_seconds;
        if max_lifetime < MIN_LIFETIME {
            return Err(format!(
                "the signer allows {max_lifetime} s for a token, and must allow {MIN_LIFETIME} s"
            ));
        }
        let signer = Arc::new(Self {
            client,
            keys: Mutex::default(),
            last_fetch: Instant::now().into(),
            max_lifetime,
        });
        let refresh_after = signer.fetch().await?;
        let refreshing = signer.clone().keep_fresh(refresh_after);
        daemon::spawn(async move {
            tokio::select! {
                () = refreshing => {}
                () = shutdown.cancelled() => {}
            }
        });
        Ok(signer)
    }

    async fn keep_fresh(self: Arc<Self>, mut interval: Duration) {
        let log = FailureLog::new("fetch the keys of service account tokens", "check the external signer");
        loop {
            tokio::time::sleep(interval).await;
            match self.fetch().await {
                Ok(hint) => {
                    log.succeeded();
                    interval = hint;
                }
                Err(error) => {
                    log.failed(&error);
                    interval = interval.min(TIMEOUT);
                }
            }
        }
    }

    /// Returns when to fetch again.
    async fn fetch(&self) -> Result<Duration, String> {
        let response = self
            .client
            .clone()
            .fetch_keys(FetchKeysRequest {})
            .await
            .map_err(failure)?;
        let (keys, refresh_after) = parse_keys(response.into_inner())?;
        *self.keys.lock() = Arc::new(keys);
        Ok(refresh_after)
    }
}

fn parse_keys(response: FetchKeysResponse) -> Result<(VerificationKeys, Duration), String> {
    let seconds = u64::try_from(response.refresh_hint_seconds)
        .ok()
        .filter(|seconds| *seconds > 0);
    let seconds = seconds.ok_or("the signer's refresh_hint_seconds is not positive")?;
    let mut keys = VerificationKeys::default();
    for public_key in response.keys {
        let key = PublicKey::from_spki(&public_key.key).filter(|_| !public_key.key_id.is_empty());
        let key = key.ok_or_else(|| {
            format!(
                "the signer's key {:?} needs an ID, and must be RSA or P-256",
                public_key.key_id
            )
        })?;
        let key = key.with_id(public_key.key_id);
        keys.published
            .extend((!public_key.exclude_from_oidc_discovery).then(|| key.clone()));
        keys.all.push(key);
    }
    match keys.published.is_empty() {
        true => Err("the signer has no key that may sign tokens".into()),
        false => Ok((keys, Duration::from_secs(seconds))),
    }
}

#[async_trait]
impl TokenKeys for ExternalSigner {
    async fn sign(&self, claims: &Value) -> Result<String, String> {
        let claims = BASE64.encode(claims.to_string());
        let request = SignJwtRequest { claims: claims.clone() };
        let signed = self.client.clone().sign(request).await.map_err(failure)?.into_inner();
        let token = format!("{}.{claims}.{}", signed.header, signed.signature);
        // A token that others cannot verify would fail much later, in a pod.
        let verify = || jwt::verify(&token, &self.current().published);
        if verify().is_err() {
            self.fetch().await?;
            verify().map_err(|error| format!("no published key of the external signer verifies its token: {error}"))?;
        }
        Ok(token)
    }

    fn current(&self) -> Arc<VerificationKeys> {
        self.keys.lock().clone()
    }

    async fn refresh(&self) -> bool {
        let requested_at = Instant::now();
        let mut last_fetch = self.last_fetch.lock().await;
        // Requests that waited together share one fetch.
        if *last_fetch > requested_at {
            return true;
        }
        tokio::time::sleep_until(*last_fetch + MIN_FETCH_INTERVAL).await;
        *last_fetch = Instant::now();
        self.fetch().await.is_ok()
    }
}
