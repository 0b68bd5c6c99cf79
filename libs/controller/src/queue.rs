//! A deduplicating work queue that is fair among namespaces.
//!
//! A key is *dirty* from `add` until a worker takes it, and *running* from then until `done`. A key that becomes dirty
//! while running waits for `done`, so two workers never hold the same key. The queue also tracks delayed keys, each
//! with its earliest time, and the consecutive failures that set a key's backoff.
//!
//! A key that has used up its write budget is *paused*: `add` then only sets a timer for the end of the pause.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap, HashSet};
use std::fmt::Display;
use std::hash::{BuildHasher, Hash};
use std::sync::Arc;
use std::time::Duration;

use client::write_log::LoggedWrite;
use client::{EventRecorder, EventType};
use daemon::backoff::BackoffSchedule;
use parking_lot::Mutex;
use tenant_isolation::FairQueue;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::metrics::{QueueMetrics, Unfinished, WorkqueueMetrics};
use crate::report::{self, WRITE_BUDGET_EXHAUSTED};
use crate::throttle::{LIMITS, Throttle};

/// The initial delay after a failure; it doubles with each further one.
const BACK_OFF_BASE: Duration = Duration::from_millis(5);
/// The longest backoff.
const BACK_OFF_LIMIT: Duration = Duration::from_secs(1000);
/// How often the budgets of keys that no longer write are dropped.
const PRUNE_PERIOD: Duration = Duration::from_secs(60);

/// Names the object to reconcile.
pub trait QueueKey: Clone + Display + Eq + Hash + Ord + Send + Sync + 'static {
    /// The namespace whose share of the workers the key uses. Empty for a cluster-scoped object.
    fn namespace(&self) -> &str;
}

impl QueueKey for api::ObjectKey {
    fn namespace(&self) -> &str {
        &self.namespace
    }
}

/// A handle on the queue; clones share it.
pub struct Queue<K>(Arc<QueueShared<K>>);

impl<K> Clone for Queue<K> {
    fn clone(&self) -> Self {
        Queue(self.0.clone())
    }
}

struct QueueShared<K> {
    state: Mutex<QueueState<K>>,
    wake: Notify,
    metrics: QueueMetrics,
    events: Option<EventRecorder>,
}

impl<K: QueueKey> Queue<K> {
    /// An empty queue whose metrics carry `name`.
    #[cfg(test)]
    pub(crate) fn new(name: &str, metrics: &WorkqueueMetrics) -> Queue<K> {
        Queue::build(name, metrics, None)
    }

    /// Creates a queue that records a Warning event when a key exhausts its write budget.
    pub fn with_events(name: &str, metrics: &WorkqueueMetrics, events: EventRecorder) -> Queue<K> {
        Queue::build(name, metrics, Some(events))
    }

    fn build(name: &str, metrics: &WorkqueueMetrics, events: Option<EventRecorder>) -> Queue<K> {
        let shared = Arc::new(QueueShared {
            state: Mutex::new(QueueState::default()),
            wake: Notify::new(),
            metrics: metrics.queue(name),
            events,
        });
        metrics.watch(name, Arc::downgrade(&(shared.clone() as Arc<dyn Unfinished>)));
        Queue(shared)
    }

    /// Enqueues a key. It runs once a worker is free and its write budget allows.
    pub fn add(&self, key: K) {
        self.add_with(key, false);
    }

    fn add_with(&self, key: K, is_urgent: bool) {
        let (ready, paused) = {
            let mut state = self.0.state.lock();
            if is_urgent {
                state.resume(&key);
            }
            let paused = state.paused.contains_key(&key);
            let added = state.add(key, Instant::now());
            self.0.metrics.depth.set(state.ready.len() as i64);
            (added, paused)
        };
        if ready {
            self.0.metrics.adds.inc();
        }
        if ready || paused {
            self.0.wake.notify_one();
        }
    }

    /// Enqueues a key even if its write budget is exhausted, and does not charge that reconcile.
    ///
    /// Use only for changes that the controller's own writes cannot cause, such as a new spec; anything else would
    /// reintroduce the write loop.
    pub fn add_urgent(&self, key: K) {
        self.add_with(key, true);
    }

    /// Enqueues a key after `delay`, unless it is already scheduled earlier.
    pub(crate) fn add_after(&self, key: K, delay: Duration) {
        if delay.is_zero() {
            return self.add(key);
        }
        let now = Instant::now();
        // A delay beyond a year is "never" for a process, and must not overflow the clock.
        let at = now + delay.min(Duration::from_secs(365 * 24 * 3600));
        self.0.state.lock().add_at(key, at);
        self.0.wake.notify_one();
    }

    /// Requeues a key after a failure, with exponential back-off from 5 ms to 1000 s.
    pub(crate) fn retry(&self, key: K) {
        self.retry_refused(key, 0);
    }

    /// Requeues a key after a reconcile with `refused` rejected writes. Nothing wakes the key when a webhook or policy
    /// is fixed, so the delay is capped at a minute, or at what the write budget allows for that many writes.
    pub(crate) fn retry_refused(&self, key: K, refused: usize) {
        let mut delay = self.0.state.lock().fail(&key);
        if refused > 0 {
            let affordable = LIMITS.refill.saturating_mul(u32::try_from(refused).unwrap_or(u32::MAX));
            delay = delay.min(affordable.max(LIMITS.longest_pause));
        }
        self.0.metrics.retries.inc();
        self.add_after(key, delay);
    }

    /// Requeues a key after a conflict. Repeated conflicts mean that the cache lags, and every retry is a wasted write
    /// until it has caught up, which usually wakes the key anyway.
    pub(crate) fn retry_conflict(&self, key: K) {
        let minimum = match self.failures(&key) {
            0 => Duration::ZERO,
            1 => Duration::from_millis(200),
            _ => Duration::from_secs(1),
        };
        let delay = self.0.state.lock().fail(&key);
        self.0.metrics.retries.inc();
        self.add_after(key, delay.max(minimum));
    }

    /// How many reconciles of a key have failed in a row.
    pub(crate) fn failures(&self, key: &K) -> u32 {
        self.0.state.lock().failures.get(key).copied().unwrap_or(0)
    }

    /// Accounts for the writes of a running key's reconcile, and pauses the key if that uses up its budget.
    pub(crate) fn charge(&self, controller: &str, key: &K, writes: &[LoggedWrite]) {
        if writes.is_empty() {
            return;
        }
        let now = Instant::now();
        // Taken out so that the writes are decoded without the lock; no other worker has this key.
        let (mut throttle, is_urgent) = {
            let mut state = self.0.state.lock();
            (state.take_throttle(key, now), state.running_urgently.contains(key))
        };
        let pause = throttle.charge(writes, is_urgent, now);
        self.0.state.lock().put_throttle(key, throttle, now);
        let Some(pause) = pause else { return };
        self.0.state.lock().pause(key, now + pause.length);
        self.0.metrics.pauses.inc();
        // A worker may be asleep without the timer that the pause has set.
        self.0.wake.notify_one();
        if let Some(write) = pause.report {
            let (about, message) = report::describe(controller, &key.to_string(), write);
            tracing::warn!("write budget exhausted: {message}");
            if let Some(events) = &self.0.events {
                events.event_about(about, EventType::Warning, WRITE_BUDGET_EXHAUSTED, message);
            }
        }
    }

    /// Resets a key's failure count and back-off.
    pub(crate) fn forget(&self, key: &K) {
        self.0.state.lock().failures.remove(key);
    }

    pub(crate) fn set_workers_per_namespace(&self, workers: usize) {
        self.0.state.lock().workers_per_namespace = workers;
    }

    /// Takes the next key. The caller must call `done` for it.
    pub(crate) async fn get(&self) -> K {
        loop {
            let now = Instant::now();
            let (taken, next) = {
                let mut state = self.0.state.lock();
                state.prune(now);
                let adds = state.promote(now);
                self.0.metrics.adds.inc_by(adds);
                let taken = state.take(now);
                self.0.metrics.depth.set(state.ready.len() as i64);
                if taken.is_some() && !state.ready.is_empty() {
                    // A notification wakes one worker only; pass it on while there is work.
                    self.0.wake.notify_one();
                }
                (taken, state.next_timer())
            };
            if let Some((key, waited)) = taken {
                self.0.metrics.queue_duration.observe(waited.as_secs_f64());
                return key;
            }
            let timer = async {
                match next {
                    Some(at) => tokio::time::sleep_until(at).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = self.0.wake.notified() => {}
                () = timer => {}
            }
        }
    }

    /// Finishes the work on a key from `get`.
    pub(crate) fn done(&self, key: &K) {
        let (ran, again) = {
            let mut state = self.0.state.lock();
            let outcome = state.done(key, Instant::now());
            self.0.metrics.depth.set(state.ready.len() as i64);
            outcome
        };
        self.0.metrics.work_duration.observe(ran.as_secs_f64());
        if again {
            self.0.wake.notify_one();
        }
    }
}

impl<K: Send + Sync + Eq + Hash> Unfinished for QueueShared<K> {
    fn ages(&self) -> Vec<Duration> {
        let now = Instant::now();
        self.state
            .lock()
            .running
            .values()
            .map(|since| now.saturating_duration_since(*since))
            .collect()
    }
}

/// The queue's rules, without a clock or waiting.
struct QueueState<K> {
    ready: FairQueue<K>,
    last_ticket: u64,
    workers_per_namespace: usize,
    dirty: HashMap<K, Instant>,
    running: HashMap<K, Instant>,
    timers: BinaryHeap<Reverse<(Instant, K)>>,
    timed: HashMap<K, Instant>,
    failures: HashMap<K, u32>,
    /// By hash: these outlive their objects, whose scattered names would keep freed pages resident.
    throttles: HashMap<u64, Throttle>,
    prune_at: Option<Instant>,
    /// When each paused key resumes.
    paused: HashMap<K, Instant>,
    /// Dirty keys that were added urgently. A reconcile in progress has not seen that change, so it must not pause them.
    urgent: HashSet<K>,
    running_urgently: HashSet<K>,
}

impl<K: Ord> Default for QueueState<K> {
    fn default() -> Self {
        QueueState {
            ready: FairQueue::default(),
            last_ticket: 0,
            workers_per_namespace: usize::MAX,
            dirty: HashMap::new(),
            running: HashMap::new(),
            timers: BinaryHeap::new(),
            timed: HashMap::new(),
            failures: HashMap::new(),
            throttles: HashMap::new(),
            prune_at: None,
            paused: HashMap::new(),
            urgent: HashSet::new(),
            running_urgently: HashSet::new(),
        }
    }
}

impl<K: QueueKey> QueueState<K> {
    /// Returns whether the key became dirty by this call.
    fn add(&mut self, key: K, now: Instant) -> bool {
        if self.dirty.contains_key(&key) {
            return false;
        }
        if let Some(until) = self.paused.get(&key).copied() {
            if until > now {
                self.add_at(key, until);
                return false;
            }
            self.paused.remove(&key);
        }
        self.dirty.insert(key.clone(), now);
        if !self.running.contains_key(&key) {
            self.push_ready(&key);
        }
        true
    }

    fn push_ready(&mut self, key: &K) {
        self.last_ticket += 1;
        self.ready.push(key.namespace(), self.last_ticket, key.clone());
    }

    fn add_at(&mut self, key: K, at: Instant) {
        if self.timed.get(&key).is_some_and(|earlier| *earlier <= at) {
            return;
        }
        self.timed.insert(key.clone(), at);
        self.timers.push(Reverse((at, key)));
    }

    fn pause(&mut self, key: &K, until: Instant) {
        if self.urgent.contains(key) {
            return;
        }
        self.paused.insert(key.clone(), until);
        if self.dirty.remove(key).is_some() {
            self.add_at(key.clone(), until);
        }
    }

    fn resume(&mut self, key: &K) {
        self.paused.remove(key);
        self.urgent.insert(key.clone());
    }

    fn take_throttle(&mut self, key: &K, now: Instant) -> Throttle {
        let hash = self.dirty.hasher().hash_one(key);
        self.throttles.remove(&hash).unwrap_or_else(|| Throttle::new(now))
    }

    fn put_throttle(&mut self, key: &K, throttle: Throttle, now: Instant) {
        self.throttles.insert(self.dirty.hasher().hash_one(key), throttle);
        self.prune_at.get_or_insert(now + PRUNE_PERIOD);
    }

    /// Frees what a burst of work has left behind.
    fn prune(&mut self, now: Instant) {
        if self.prune_at.is_none_or(|at| now < at) {
            return;
        }
        self.throttles.retain(|_, throttle| !throttle.is_idle(now));
        self.paused.retain(|_, until| *until > now);
        self.throttles.shrink_to_fit();
        self.dirty.shrink_to_fit();
        self.prune_at = (!self.throttles.is_empty()).then(|| now + PRUNE_PERIOD);
    }

    fn fail(&mut self, key: &K) -> Duration {
        let failures = self.failures.entry(key.clone()).or_insert(0);
        *failures = failures.saturating_add(1);
        BackoffSchedule::new(BACK_OFF_BASE, BACK_OFF_LIMIT).delay_after(*failures)
    }

    /// Enqueues the delayed keys that are due; returns how many became dirty.
    fn promote(&mut self, now: Instant) -> u64 {
        let mut added = 0;
        while self.timers.peek().is_some_and(|Reverse((at, _))| *at <= now) {
            let Some(Reverse((at, key))) = self.timers.pop() else {
                break;
            };
            // Rescheduling a key to an earlier time leaves a stale entry behind.
            if self.timed.get(&key) == Some(&at) {
                self.timed.remove(&key);
                added += u64::from(self.add(key, now));
            }
        }
        added
    }

    fn take(&mut self, now: Instant) -> Option<(K, Duration)> {
        let key = self.ready.start(self.workers_per_namespace)?;
        let since = self.dirty.remove(&key).unwrap_or(now);
        self.running.insert(key.clone(), now);
        self.running_urgently.extend(self.urgent.take(&key));
        Some((key, now.saturating_duration_since(since)))
    }

    /// Returns how long the work took and whether the key is ready again.
    fn done(&mut self, key: &K, now: Instant) -> (Duration, bool) {
        let ran = self
            .running
            .remove(key)
            .map_or(Duration::ZERO, |since| now.saturating_duration_since(since));
        self.ready.charge(key.namespace(), ran);
        self.ready.finish(key.namespace());
        self.running_urgently.remove(key);
        let again = self.dirty.contains_key(key);
        if again {
            self.push_ready(key);
        }
        (ran, again)
    }

    fn next_timer(&self) -> Option<Instant> {
        let delayed = self.timers.peek().map(|Reverse((at, _))| *at);
        delayed.into_iter().chain(self.prune_at).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl QueueKey for &'static str {
        fn namespace(&self) -> &str {
            self.split_once('/').map_or("", |(namespace, _)| namespace)
        }
    }

    fn taken(state: &mut QueueState<&'static str>, now: Instant) -> Option<&'static str> {
        state.take(now).map(|(key, _)| key)
    }

    #[test]
    fn adding_a_key_twice_runs_it_once() {
        let mut state = QueueState::default();
        let now = Instant::now();
        assert!(state.add("a", now));
        assert!(!state.add("a", now));
        assert_eq!(taken(&mut state, now), Some("a"));
        assert_eq!(taken(&mut state, now), None);
    }

    #[test]
    fn a_key_made_dirty_while_it_runs_waits_for_done() {
        let mut state = QueueState::default();
        let now = Instant::now();
        state.add("a", now);
        assert_eq!(taken(&mut state, now), Some("a"));
        assert!(state.add("a", now));
        assert_eq!(taken(&mut state, now), None, "never twice at once");
        assert_eq!(state.done(&"a", now), (Duration::ZERO, true));
        assert_eq!(taken(&mut state, now), Some("a"));
        assert_eq!(state.done(&"a", now), (Duration::ZERO, false));
    }

    #[test]
    fn keys_are_served_in_fifo_order() {
        let mut state = QueueState::default();
        let now = Instant::now();
        for key in ["c", "a", "b"] {
            state.add(key, now);
        }
        assert_eq!(
            [(); 3].map(|()| taken(&mut state, now)),
            [Some("c"), Some("a"), Some("b")]
        );
    }

    #[test]
    fn earliest_of_several_delays_fires_once() {
        let mut state = QueueState::default();
        let now = Instant::now();
        let at = |seconds| now + Duration::from_secs(seconds);
        state.add_at("a", at(10));
        state.add_at("a", at(5));
        state.add_at("a", at(20));
        assert_eq!(state.promote(at(4)), 0);
        assert_eq!(state.promote(at(5)), 1);
        assert_eq!(taken(&mut state, at(5)), Some("a"));
        state.done(&"a", at(5));
        assert_eq!(state.promote(at(60)), 0, "the later time was replaced");
    }

    #[test]
    fn a_paused_key_waits_unless_the_change_is_urgent() {
        let mut state = QueueState::default();
        let now = Instant::now();
        let end = now + Duration::from_secs(10);
        state.add("a", now);
        taken(&mut state, now);
        state.add("a", now);
        state.pause(&"a", end);
        assert_eq!(state.done(&"a", now), (Duration::ZERO, false));
        assert!(!state.add("a", now));
        assert_eq!(state.promote(end), 1, "the change is not lost");

        taken(&mut state, end);
        state.resume(&"a");
        state.add("a", end);
        state.pause(&"a", end + Duration::from_secs(10));
        assert_eq!(state.done(&"a", end), (Duration::ZERO, true));
    }

    #[test]
    fn back_off_doubles_from_5_ms_to_1000_s() {
        let mut state = QueueState::default();
        let waits: Vec<_> = (0..40).map(|_| state.fail(&"a")).collect();
        assert_eq!(waits[..3], [5, 10, 20].map(Duration::from_millis));
        assert_eq!(waits[17], Duration::from_millis(5 << 17));
        assert_eq!(waits[18..], [BACK_OFF_LIMIT; 22]);
        assert_eq!(state.fail(&"b"), BACK_OFF_BASE, "each key has its own");
    }

    #[tokio::test(start_paused = true)]
    async fn delayed_key_is_ready_after_its_delay() {
        let queue = Queue::new("test", &WorkqueueMetrics::for_test());
        let start = Instant::now();
        queue.add_after("late", Duration::from_secs(30));
        queue.add("now");
        assert_eq!(queue.get().await, "now");
        assert_eq!(queue.get().await, "late");
        assert!(start.elapsed() >= Duration::from_secs(30));
    }

    #[tokio::test(start_paused = true)]
    async fn idle_queue_frees_its_write_budgets() {
        let queue = Queue::new("test", &WorkqueueMetrics::for_test());
        let writes = [LoggedWrite {
            request: Default::default(),
            response: Ok(Default::default()),
        }];
        (0..1000).for_each(|key| queue.charge("test", &api::ObjectKey::new("", key.to_string()), &writes));
        tokio::time::timeout(PRUNE_PERIOD * 2, queue.get()).await.unwrap_err();
        assert_eq!(queue.0.state.lock().throttles.len(), 1000);
        tokio::time::timeout(PRUNE_PERIOD * 6, queue.get()).await.unwrap_err();
        let state = queue.0.state.lock();
        assert_eq!((state.throttles.capacity(), state.next_timer()), (0, None));
    }
}
