//! The webhook token authenticator: sends a TokenReview to a remote server and caches the result.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use egress::CallLimits;
use egress::kubeconfig::KubeconfigClient;
use http::HeaderMap;
use parking_lot::Mutex;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::review::user_of;
use super::tokens::AuthenticatedToken;

const TIMEOUT: Duration = Duration::from_secs(30);
/// Attempts on temporary errors, and the base delay between them.
const ATTEMPTS: u32 = 3;
const RETRY_DELAY: Duration = Duration::from_millis(200);
const MAX_CACHE_ENTRIES: usize = 4096;

type TokenCacheKey = [u8; 32];

pub struct TokenWebhook {
    remote: KubeconfigClient,
    version: String,
    ttl: Duration,
    answers: Mutex<HashMap<TokenCacheKey, (Instant, Option<AuthenticatedToken>)>>,
}

impl TokenWebhook {
    /// `version` is the TokenReview version, `v1` or `v1beta1`. Results are cached for `ttl`.
    pub fn new(remote: KubeconfigClient, version: &str, ttl: Duration) -> Self {
        Self {
            remote,
            version: version.to_owned(),
            ttl,
            answers: Mutex::default(),
        }
    }

    /// `None` if the webhook does not accept the token for these audiences. `own` are the API's audiences.
    ///
    /// # Errors
    ///
    /// The call fails, or the webhook reports an error.
    pub(crate) async fn authenticate(
        &self,
        token: &str,
        audiences: &[String],
        own: &[String],
    ) -> Result<Option<AuthenticatedToken>, String> {
        let mut hash = Sha256::new();
        hash.update(token);
        for audience in audiences {
            hash.update([0]);
            hash.update(audience);
        }
        let key: TokenCacheKey = hash.finalize().into();
        let now = Instant::now();
        if let Some((until, result)) = self.answers.lock().get(&key)
            && now < *until
        {
            return Ok(result.clone());
        }
        let result = self.send_review(token, audiences, own).await?;
        let mut answers = self.answers.lock();
        if answers.len() >= MAX_CACHE_ENTRIES {
            answers.retain(|_, (until, _)| now < *until);
        }
        if answers.len() < MAX_CACHE_ENTRIES {
            answers.insert(key, (now + self.ttl, result.clone()));
        }
        Ok(result)
    }

    async fn send_review(
        &self,
        token: &str,
        audiences: &[String],
        own: &[String],
    ) -> Result<Option<AuthenticatedToken>, String> {
        let mut spec = json!({"token": token});
        if !audiences.is_empty() {
            spec["audiences"] = json!(audiences);
        }
        let api_version = format!("authentication.k8s.io/{}", self.version);
        let review = json!({"apiVersion": api_version, "kind": "TokenReview", "metadata": {}, "spec": spec, "status": {"user": {}}});
        let body = bytes::Bytes::from(review.to_string());
        let mut attempt = 0;
        let response = loop {
            attempt += 1;
            let call = self
                .remote
                .post(HeaderMap::new(), body.clone(), CallLimits::within(TIMEOUT));
            match call.await {
                Ok(response) => break response,
                Err(error) if error.is_temporary() && attempt < ATTEMPTS => {
                    tokio::time::sleep(RETRY_DELAY * attempt).await
                }
                Err(error) => return Err(error.to_string()),
            }
        };
        let response: Value = serde_json::from_slice(&response).map_err(|error| error.to_string())?;
        read(&response["status"], audiences, own)
    }
}

fn read(status: &Value, audiences: &[String], own: &[String]) -> Result<Option<AuthenticatedToken>, String> {
    if status["authenticated"] != true {
        return match status["error"].as_str().unwrap_or_default() {
            "" => Ok(None),
            why => Err(why.to_owned()),
        };
    }
    let strings = |value: &Value| -> Vec<String> {
        let list = value.as_array().into_iter().flatten();
        list.filter_map(|v| v.as_str().map(str::to_owned)).collect()
    };
    let token_audiences = strings(&status["audiences"]);
    // Without audiences in the response, the token is valid only for the API.
    let token_audiences = if token_audiences.is_empty() {
        own
    } else {
        &token_audiences
    };
    let common: Vec<String> = audiences
        .iter()
        .filter(|a| token_audiences.contains(a))
        .cloned()
        .collect();
    if common.is_empty() && !audiences.is_empty() {
        return Ok(None);
    }
    Ok(Some(AuthenticatedToken {
        user: user_of(&status["user"]),
        audiences: common,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn review_responses_are_parsed() {
        let wanted = ["a".to_owned(), "b".to_owned()];
        let read = |status: &Value, wanted: &[String]| read(status, wanted, &["a".to_owned()]);
        let good = json!({"authenticated": true, "audiences": ["b", "c"], "user": {"username": "amy", "groups": ["g"], "extra": {"k": ["v"]}}});
        let accepted = read(&good, &wanted).ok().flatten().unwrap_or_default();
        assert_eq!(
            (accepted.user.name.as_str(), accepted.audiences),
            ("amy", vec!["b".to_owned()])
        );
        assert_eq!(accepted.user.extra["k"], ["v"]);
        let silent = json!({"authenticated": true, "user": {"username": "amy"}});
        let for_us = read(&silent, &wanted).ok().flatten().unwrap_or_default();
        assert_eq!(for_us.audiences, ["a"]);
        assert_eq!(read(&silent, &["vault".to_owned()]), Ok(None));
        let elsewhere = json!({"authenticated": true, "audiences": ["c"], "user": {"username": "amy"}});
        assert_eq!(read(&elsewhere, &wanted), Ok(None));
        assert_eq!(read(&json!({"authenticated": false}), &wanted), Ok(None));
        assert_eq!(read(&json!({"error": "expired"}), &wanted), Err("expired".to_owned()));
    }
}
