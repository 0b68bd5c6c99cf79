//! When a client last heard from an API server: for any call, and for each informer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::weak_list::WeakList;

/// A longer pause between successful calls is an outage. Every daemon asks for the list of API servers each ten seconds.
const OUTAGE_AFTER: Duration = Duration::from_secs(30);

/// Until its first success, a client or informer is as old as the time since its creation.
#[derive(Debug)]
pub struct ApiActivity {
    calls: Mutex<CallTimes>,
    informers: WeakList<InformerActivity>,
}

#[derive(Clone, Copy, Debug)]
struct CallTimes {
    last: Instant,
    first_after_outage: Instant,
}

#[derive(Debug)]
pub struct InformerActivity {
    resource: String,
    confirmed: Mutex<Instant>,
}

impl Default for ApiActivity {
    fn default() -> Self {
        let now = Instant::now();
        Self {
            calls: Mutex::new(CallTimes {
                last: now,
                first_after_outage: now,
            }),
            informers: WeakList::new(),
        }
    }
}

impl ApiActivity {
    pub fn record_successful_call(&self) {
        let now = Instant::now();
        let mut calls = self.calls.lock();
        if now.saturating_duration_since(calls.last) > OUTAGE_AFTER {
            calls.first_after_outage = now;
        }
        calls.last = now;
    }

    /// Reports an informer's age until the result is dropped.
    pub fn track_informer(&self, resource: String) -> Arc<InformerActivity> {
        self.informers.add(InformerActivity {
            resource,
            confirmed: Mutex::new(Instant::now()),
        })
    }

    /// The time since the last successful call.
    pub fn call_age(&self) -> Duration {
        self.calls.lock().last.elapsed()
    }

    /// The time since the last outage ended; zero during one.
    pub(super) fn reachable_for(&self) -> Duration {
        let calls = *self.calls.lock();
        if calls.last.elapsed() > OUTAGE_AFTER {
            return Duration::ZERO;
        }
        calls.first_after_outage.elapsed()
    }

    /// The age of the oldest informer of each resource.
    pub fn informer_ages(&self) -> BTreeMap<String, Duration> {
        let mut ages: BTreeMap<String, Duration> = BTreeMap::new();
        for informer in self.informers.live() {
            let oldest = ages.entry(informer.resource.clone()).or_default();
            *oldest = informer.confirmed.lock().elapsed().max(*oldest);
        }
        ages
    }
}

impl InformerActivity {
    /// Records that the cache follows an API server at this moment.
    pub fn confirm(&self) {
        *self.confirmed.lock() = Instant::now();
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn oldest_running_informer_of_a_resource_counts() {
        let activity = ApiActivity::default();
        let stale = activity.track_informer("pods".into());
        let fresh = activity.track_informer("pods".into());
        advance(Duration::from_secs(7)).await;
        fresh.confirm();
        assert_eq!(activity.informer_ages()["pods"], Duration::from_secs(7));
        drop(stale);
        assert_eq!(activity.informer_ages()["pods"], Duration::ZERO);
        drop(fresh);
        assert!(activity.informer_ages().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn outage_restarts_the_reachable_time() {
        let activity = ApiActivity::default();
        for (pause, is_successful, call_age, reachable_for) in [
            (10, true, 0, 10),
            (10, false, 10, 20),
            (40, false, 50, 0),
            (10, true, 0, 0),
            (10, true, 0, 10),
        ] {
            advance(Duration::from_secs(pause)).await;
            if is_successful {
                activity.record_successful_call();
            }
            assert_eq!(activity.call_age().as_secs(), call_age);
            assert_eq!(activity.reachable_for().as_secs(), reachable_for);
        }
    }
}
