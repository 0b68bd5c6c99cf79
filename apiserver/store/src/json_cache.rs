//! Keeps the JSON form of recently read entries, so that it is encoded once for all watchers and for repeated lists.
//!
//! Only a get, list or watch fills the cache. The response to a write does not.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;

/// Enough for a list of 10,000 pods.
const MAX_BYTES: usize = 64 << 20;
const MAX_AGE: Duration = Duration::from_secs(30);

static CACHE: Mutex<JsonCache> = Mutex::new(JsonCache::new());

/// Owns the texts, oldest first. Entries refer to theirs weakly, so a hit takes no shared lock.
struct JsonCache {
    texts: VecDeque<(Instant, Arc<Bytes>)>,
    bytes: usize,
}

impl JsonCache {
    const fn new() -> Self {
        Self {
            texts: VecDeque::new(),
            bytes: 0,
        }
    }

    fn insert(&mut self, text: Bytes, now: Instant) -> Weak<Bytes> {
        self.bytes += text.len();
        let text = Arc::new(text);
        let handle = Arc::downgrade(&text);
        self.texts.push_back((now, text));
        self.evict(now);
        handle
    }

    fn evict(&mut self, now: Instant) {
        while let Some((_, text)) = self
            .texts
            .pop_front_if(|(at, _)| self.bytes > MAX_BYTES || now - *at > MAX_AGE)
        {
            self.bytes -= text.len();
        }
    }
}

pub(crate) fn insert(text: Bytes) -> Weak<Bytes> {
    CACHE.lock().insert(text, Instant::now())
}

/// Frees old texts even if nothing is read.
pub fn expire() {
    CACHE.lock().evict(Instant::now());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_evicted_by_total_size_and_by_age() {
        let (mut cache, start, half) = (JsonCache::new(), Instant::now(), Bytes::from(vec![0; MAX_BYTES / 2]));
        let handles = [0, 1, 5].map(|seconds| cache.insert(half.clone(), start + Duration::from_secs(seconds)));
        let cached = || handles.each_ref().map(|handle| handle.upgrade().is_some());
        assert_eq!(cached(), [false, true, true]);
        cache.evict(start + MAX_AGE + Duration::from_secs(2));
        assert_eq!((cached(), cache.bytes), ([false, false, true], half.len()));
    }
}
