//! Caches a reviewer's results.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};

use super::{AccessReviewer, AccessTarget, ReviewError, UserInfo};
use daemon::failure_log::FailureLog;

/// The cache size; when it is exceeded, the older half is evicted.
const MAX_CACHE_ENTRIES: usize = 4096;
/// How long an invalid token is cached, since most clients retry it immediately.
const INVALID_TOKEN_TTL: Duration = Duration::from_secs(10);

/// How long results are cached.
#[derive(Clone, Copy, Debug)]
pub struct ReviewCacheTtls {
    /// For an authenticated token.
    pub token: Duration,
    /// For an allowed request.
    pub yes: Duration,
    /// For a denied request.
    pub no: Duration,
}

impl Default for ReviewCacheTtls {
    /// The defaults of upstream's scheduler and controller manager.
    fn default() -> Self {
        let each = Duration::from_secs(10);
        Self {
            token: each,
            yes: each,
            no: each,
        }
    }
}

/// Values with their expiry times.
struct TtlCache<K, V>(Mutex<HashMap<K, (Instant, V)>>);

impl<K: Eq + Hash + Clone, V: Clone> TtlCache<K, V> {
    fn new() -> Self {
        Self(Mutex::new(HashMap::new()))
    }

    fn get(&self, key: &K) -> Option<V> {
        let all = self.0.lock();
        let (until, value) = all.get(key)?;
        (*until > Instant::now()).then(|| value.clone())
    }

    fn put(&self, key: K, value: V, lifetime: Duration) {
        let now = Instant::now();
        let mut all = self.0.lock();
        if all.len() >= MAX_CACHE_ENTRIES {
            all.retain(|_, (until, _)| *until > now);
        }
        if all.len() >= MAX_CACHE_ENTRIES {
            let mut ends: Vec<Instant> = all.values().map(|(until, _)| *until).collect();
            ends.sort();
            let middle = ends.get(MAX_CACHE_ENTRIES / 2).copied().unwrap_or(now);
            all.retain(|_, (until, _)| *until > middle);
        }
        all.insert(key, (now + lifetime, value));
    }
}

pub struct CachingReviewer<R> {
    reviewer: R,
    ttls: ReviewCacheTtls,
    /// Keyed by the token's hash, so that tokens are not stored.
    users: TtlCache<[u8; 32], Option<UserInfo>>,
    decisions: TtlCache<(UserInfo, String, AccessTarget), bool>,
    failure_log: FailureLog,
}

impl<R: AccessReviewer> CachingReviewer<R> {
    pub fn new(reviewer: R, lives: ReviewCacheTtls) -> Self {
        Self {
            reviewer,
            ttls: lives,
            users: TtlCache::new(),
            decisions: TtlCache::new(),
            failure_log: FailureLog::new(
                "authenticate and authorize requests",
                "check that kube-apiserver is running and reachable",
            ),
        }
    }

    fn record_outcome<T>(&self, result: Result<T, ReviewError>) -> Result<T, ReviewError> {
        match &result {
            Ok(_) => self.failure_log.succeeded(),
            Err(error) => self.failure_log.failed(error),
        }
        result
    }
}

#[async_trait]
impl<R: AccessReviewer> AccessReviewer for CachingReviewer<R> {
    async fn authenticate(&self, token: &str) -> Result<Option<UserInfo>, ReviewError> {
        let key: [u8; 32] = Sha256::digest(token).into();
        if let Some(user) = self.users.get(&key) {
            return Ok(user);
        }
        let user = self.record_outcome(self.reviewer.authenticate(token).await)?;
        let lifetime = if user.is_some() {
            self.ttls.token
        } else {
            INVALID_TOKEN_TTL
        };
        self.users.put(key, user.clone(), lifetime);
        Ok(user)
    }

    async fn is_allowed(&self, user: &UserInfo, verb: &str, target: &AccessTarget) -> Result<bool, ReviewError> {
        let key = (user.clone(), verb.to_owned(), target.clone());
        if let Some(allowed) = self.decisions.get(&key) {
            return Ok(allowed);
        }
        let allowed = self.record_outcome(self.reviewer.is_allowed(user, verb, target).await)?;
        let lifetime = if allowed { self.ttls.yes } else { self.ttls.no };
        self.decisions.put(key, allowed, lifetime);
        Ok(allowed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_is_bounded_and_entries_expire() {
        let kept: TtlCache<usize, bool> = TtlCache::new();
        kept.put(0, true, Duration::ZERO);
        assert_eq!(kept.get(&0), None);
        for number in 1..3 * MAX_CACHE_ENTRIES {
            kept.put(number, true, Duration::from_secs(60));
        }
        assert!(kept.0.lock().len() <= MAX_CACHE_ENTRIES);
        assert_eq!(kept.get(&(3 * MAX_CACHE_ENTRIES - 1)), Some(true));
    }
}
