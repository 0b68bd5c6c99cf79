//! EventRateLimit: keeps a looping component from filling the store with events. Token buckets per server, namespace,
//! user, or source and object.

use std::collections::{HashMap, VecDeque};
use std::time::Instant;

use api::Error;
use async_trait::async_trait;
use parking_lot::Mutex;
use registry::admission::AdmissionRequest;
use serde::Deserialize;
use serde_json::Value;
use types::field::text;

use super::{AdmissionPlugin, PluginContext, config, writes};

const DEFAULT_CACHE_SIZE: usize = 4096;
const MAX_CACHE_SIZE: i64 = 1 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RateLimitScope {
    Server,
    Namespace,
    User,
    SourceAndObject,
}

struct EventTokenBucket {
    tokens: f64,
    filled: Instant,
}

struct EventLimit {
    scope: RateLimitScope,
    name: String,
    qps: f64,
    burst: f64,
    cache_size: usize,
    buckets: Mutex<(HashMap<String, EventTokenBucket>, VecDeque<String>)>,
}

impl EventLimit {
    /// Takes a token for the key; false if none is left.
    fn take(&self, key: &str, now: Instant) -> bool {
        let mut guard = self.buckets.lock();
        let (buckets, order) = &mut *guard;
        if !buckets.contains_key(key) {
            order.push_back(key.to_owned());
            let full = EventTokenBucket {
                tokens: self.burst,
                filled: now,
            };
            buckets.insert(key.to_owned(), full);
            if let (true, Some(oldest)) = (buckets.len() > self.cache_size, order.front().cloned()) {
                order.pop_front();
                buckets.remove(&oldest);
            }
        }
        let Some(bucket) = buckets.get_mut(key) else {
            return true;
        };
        let elapsed = now.saturating_duration_since(bucket.filled).as_secs_f64();
        bucket.tokens = (bucket.tokens + elapsed * self.qps).min(self.burst);
        bucket.filled = now;
        let left = bucket.tokens >= 1.0;
        if left {
            bucket.tokens -= 1.0;
        }
        left
    }
}

/// `eventratelimit.admission.k8s.io Configuration`
#[derive(Deserialize, Default)]
#[serde(default)]
struct EventRateLimitConfig {
    limits: Vec<LimitFile>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct LimitFile {
    r#type: String,
    qps: i64,
    burst: i64,
    cache_size: i64,
}

pub(super) struct EventRateLimit {
    limits: Vec<EventLimit>,
}

impl EventRateLimit {
    pub(super) fn new(config: &Value) -> Result<Self, String> {
        let mut limits = Vec::new();
        let settings: EventRateLimitConfig = config::settings(config, &["Configuration"])?;
        for (i, item) in settings.limits.into_iter().enumerate() {
            let scope = match &*item.r#type {
                "Server" => RateLimitScope::Server,
                "Namespace" => RateLimitScope::Namespace,
                "User" => RateLimitScope::User,
                "SourceAndObject" => RateLimitScope::SourceAndObject,
                other => {
                    return Err(format!(
                        "limits[{i}].type: expected Server, Namespace, User or SourceAndObject, found {other:?}"
                    ));
                }
            };
            let (qps, burst, cache) = (item.qps, item.burst, item.cache_size);
            if qps <= 0 || burst <= 0 || !(0..=MAX_CACHE_SIZE).contains(&cache) {
                return Err(format!(
                    "limits[{i}]: expected qps and burst above 0 and cacheSize up to {MAX_CACHE_SIZE}"
                ));
            }
            limits.push(EventLimit {
                scope,
                name: item.r#type,
                qps: qps as f64,
                burst: burst as f64,
                cache_size: usize::try_from(cache)
                    .ok()
                    .filter(|n| *n > 0)
                    .unwrap_or(DEFAULT_CACHE_SIZE),
                buckets: Mutex::default(),
            });
        }
        match limits.is_empty() {
            true => Err("limits: expected at least one".to_owned()),
            false => Ok(Self { limits }),
        }
    }
}

fn key(scope: RateLimitScope, request: &AdmissionRequest<'_>, event: &Value) -> String {
    match scope {
        RateLimitScope::Server => String::new(),
        RateLimitScope::Namespace => request.attributes.namespace.clone(),
        RateLimitScope::User => request.user.name.clone(),
        RateLimitScope::SourceAndObject => [
            "/source/component",
            "/source/host",
            "/involvedObject/kind",
            "/involvedObject/namespace",
            "/involvedObject/name",
            "/involvedObject/uid",
            "/involvedObject/apiVersion",
        ]
        .map(|path| text(event, path))
        .concat(),
    }
}

#[async_trait]
impl AdmissionPlugin for EventRateLimit {
    fn applies(&self, request: &AdmissionRequest<'_>) -> bool {
        // Dry runs store nothing.
        writes(request) && request.resource.resource == "events" && !request.dry_run()
    }

    async fn validate(&self, _cx: &PluginContext, request: &AdmissionRequest<'_>, event: &Value) -> Result<(), Error> {
        let now = Instant::now();
        let mut refused = None;
        for limit in &self.limits {
            let key = key(limit.scope, request, event);
            // Every limit is charged, even if another one rejects the event.
            if !limit.take(&key, now) {
                refused = Some(format!("limit reached on type {} for key {key}", limit.name));
            }
        }
        match refused {
            Some(why) => Err(Error::too_many_requests(why, 0)),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::PluginFixture;
    use registry::admission::AdmissionOperation;

    #[tokio::test]
    async fn events_beyond_burst_are_rejected() {
        let plugin = EventRateLimit::new(&json!({"limits": [{"type": "Namespace", "qps": 1, "burst": 2}]})).unwrap();
        let fixture = PluginFixture::default();
        let mut codes = Vec::new();
        for _ in 0..3 {
            let outcome = fixture
                .validate(&plugin, AdmissionOperation::Create, "", "events", &json!({}), None)
                .await;
            codes.push(outcome.err().map_or(201, |e| e.code));
        }
        assert_eq!(codes, [201, 201, 429]);
        assert!(EventRateLimit::new(&json!({"limits": [{"type": "Other", "qps": 1, "burst": 2}]})).is_err());
    }

    #[test]
    fn tokens_refill_and_old_keys_are_evicted() {
        let plugin =
            EventRateLimit::new(&json!({"limits": [{"type": "User", "qps": 10, "burst": 1, "cacheSize": 2}]})).unwrap();
        let (limit, start) = (&plugin.limits[0], Instant::now());
        let later = start + std::time::Duration::from_millis(100);
        assert!(limit.take("a", start) && !limit.take("a", start) && limit.take("a", later));
        for key in ["b", "c", "d"] {
            assert!(limit.take(key, later));
        }
        assert_eq!(limit.buckets.lock().0.len(), 2);
    }
}
