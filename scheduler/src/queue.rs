//! The scheduling queue: active pods by priority, namespace and age, pods in backoff, and unschedulable pods waiting
//! for a cluster event.
//!
//! It reads no clock: callers pass the time.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use api::ObjectKey;
use daemon::backoff::BackoffSchedule;
use tenant_isolation::FairQueue;
use tokio::time::Instant;

use crate::hints::{QueueingHint, RejectingPlugins};
use crate::pod::PodInfo;

/// A rejected pod is retried after this long even if no relevant change was observed (upstream's value).
pub(crate) const MAX_UNSCHEDULABLE_DURATION: Duration = Duration::from_secs(300);

/// The default backoff.
pub const BACKOFF: BackoffSchedule = BackoffSchedule::new(Duration::from_secs(1), Duration::from_secs(10));

/// A pod in the queue, or popped from it for a scheduling attempt.
#[derive(Clone, Debug)]
pub struct QueuedPod {
    pub pod: Arc<PodInfo>,
    /// Attempts so far, including the current one.
    pub attempts: u32,
    /// When the pod was first queued.
    pub since: Instant,
}

#[derive(Clone, Debug)]
enum QueueState {
    /// Blocked by scheduling gates.
    Gated,
    /// Ready; ordered by this sequence number.
    Active(u64),
    /// Ready, but deferred until the current extender call is done.
    Deferred(u64),
    /// Backing off until then, regardless of events.
    Backoff(Instant),
    /// Unschedulable until an event concerns one of these plugins, but at least until `earliest`.
    Rejected {
        by: RejectingPlugins,
        earliest: Instant,
        latest: Instant,
    },
}

impl QueueState {
    /// When the state expires.
    fn due(&self) -> Option<Instant> {
        match self {
            Self::Gated | Self::Active(_) | Self::Deferred(_) => None,
            Self::Backoff(until) => Some(*until),
            Self::Rejected { latest, .. } => Some(*latest),
        }
    }
}

#[derive(Debug)]
struct QueueEntry {
    queued: QueuedPod,
    state: QueueState,
}

/// Pods by priority. Within a priority, namespaces get equal shares of the scheduler's time.
#[derive(Debug, Default)]
struct ReadyPods(BTreeMap<Reverse<i32>, FairQueue<ObjectKey>>);

impl ReadyPods {
    fn insert(&mut self, pod: &PodInfo, ticket: u64) {
        let level = self.0.entry(Reverse(pod.priority)).or_default();
        level.push(&pod.key.namespace, ticket, pod.key.clone());
    }

    fn remove(&mut self, pod: &PodInfo, ticket: u64) {
        let Some(level) = self.0.get_mut(&Reverse(pod.priority)) else {
            return;
        };
        level.remove(&pod.key.namespace, ticket);
        if level.is_empty() {
            self.0.remove(&Reverse(pod.priority));
        }
    }

    fn peek(&self) -> Option<&ObjectKey> {
        self.0.values().find_map(FairQueue::peek)
    }

    fn pop(&mut self) -> Option<ObjectKey> {
        self.0.values_mut().find_map(|level| {
            let key = level.start(1)?;
            level.finish(&key.namespace);
            Some(key)
        })
    }

    fn len(&self) -> usize {
        self.0.values().map(FairQueue::len).sum()
    }
}

#[derive(Debug)]
pub struct SchedulingQueue {
    backoff: BackoffSchedule,
    pods: HashMap<ObjectKey, QueueEntry>,
    active: ReadyPods,
    /// Pods that wait for their turn at the extenders.
    aside: ReadyPods,
    tickets: u64,
    /// Expiry times of backoff and unschedulable pods.
    timers: BTreeSet<(Instant, ObjectKey)>,
    /// Unschedulable pods, by the plugins that rejected them.
    rejected: HashMap<RejectingPlugins, HashSet<ObjectKey>>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct QueueDepth {
    pub active: usize,
    pub gated: usize,
    pub backoff: usize,
    pub unschedulable: usize,
}

impl SchedulingQueue {
    pub fn new(backoff: BackoffSchedule) -> Self {
        Self {
            backoff,
            pods: HashMap::new(),
            active: ReadyPods::default(),
            aside: ReadyPods::default(),
            tickets: 0,
            timers: BTreeSet::new(),
            rejected: HashMap::new(),
        }
    }

    /// Adds or updates a pod. An unschedulable pod whose requirements changed is retried.
    pub(crate) fn put(&mut self, pod: Arc<PodInfo>, now: Instant) {
        let Some(QueueEntry { mut queued, mut state }) = self.take(&pod.key) else {
            return self.activate(QueuedPod {
                pod,
                attempts: 0,
                since: now,
            });
        };
        let old = std::mem::replace(&mut queued.pod, pod);
        if matches!(state, QueueState::Gated) {
            // Time spent gated does not count as scheduling latency.
            queued.since = now;
            return self.activate(queued);
        }
        let is_ready = match &state {
            QueueState::Active(_) => old.priority != queued.pod.priority,
            QueueState::Rejected { .. } => !old.same_requirements(&queued.pod),
            QueueState::Backoff(_) | QueueState::Gated | QueueState::Deferred(_) => false,
        };
        if is_ready {
            self.tickets += 1;
            state = QueueState::Active(self.tickets);
        }
        self.insert(queued, state);
    }

    /// Makes a pod active, unless it is gated.
    fn activate(&mut self, queued: QueuedPod) {
        if !queued.pod.gates().is_empty() {
            return self.insert(queued, QueueState::Gated);
        }
        self.tickets += 1;
        self.insert(queued, QueueState::Active(self.tickets));
    }

    /// Inserts a pod, replacing any existing entry.
    fn insert(&mut self, queued: QueuedPod, state: QueueState) {
        let key = queued.pod.key.clone();
        self.take(&key);
        match state {
            QueueState::Active(ticket) => self.active.insert(&queued.pod, ticket),
            QueueState::Deferred(ticket) => self.aside.insert(&queued.pod, ticket),
            _ => {}
        }
        if let Some(due) = state.due() {
            self.timers.insert((due, key.clone()));
        }
        if let QueueState::Rejected { by, .. } = &state {
            self.rejected.entry(by.clone()).or_default().insert(key.clone());
        }
        self.pods.insert(key, QueueEntry { queued, state });
    }

    /// Removes a pod from all indexes.
    fn take(&mut self, key: &ObjectKey) -> Option<QueueEntry> {
        let (key, waiting) = self.pods.remove_entry(key)?;
        match waiting.state {
            QueueState::Active(ticket) => self.active.remove(&waiting.queued.pod, ticket),
            QueueState::Deferred(ticket) => self.aside.remove(&waiting.queued.pod, ticket),
            _ => {}
        }
        if let QueueState::Rejected { by, .. } = &waiting.state
            && let Some(others) = self.rejected.get_mut(by)
        {
            others.remove(&key);
            if others.is_empty() {
                self.rejected.remove(by);
            }
        }
        if let Some(due) = waiting.state.due() {
            self.timers.remove(&(due, key));
        }
        Some(waiting)
    }

    pub(crate) fn get(&self, key: &ObjectKey) -> Option<&QueuedPod> {
        self.pods.get(key).map(|waiting| &waiting.queued)
    }

    pub(crate) fn remove(&mut self, key: &ObjectKey) {
        self.take(key);
    }

    pub(crate) fn pop(&mut self, now: Instant) -> Option<QueuedPod> {
        self.wake_due(now);
        let key = self.active.pop()?;
        let mut queued = self.take(&key)?.queued;
        queued.attempts += 1;
        Some(queued)
    }

    /// Counts the time of a scheduling attempt toward the share of the pod's namespace.
    pub(crate) fn charge(&mut self, pod: &PodInfo, time: Duration) {
        if let Some(level) = self.active.0.get_mut(&Reverse(pod.priority)) {
            level.charge(&pod.key.namespace, time);
        }
    }

    /// Defers pods from the head of the queue while `must_wait` holds.
    pub(crate) fn set_aside(&mut self, must_wait: impl Fn(&PodInfo) -> bool, now: Instant) {
        self.wake_due(now);
        while let Some(key) = self.active.peek()
            && self.get(key).is_some_and(|queued| must_wait(&queued.pod))
            && let Some(QueueEntry { queued, state }) = self.take(&key.clone())
        {
            let state = match state {
                QueueState::Active(ticket) => QueueState::Deferred(ticket),
                other => other,
            };
            self.insert(queued, state);
        }
    }

    /// Reactivates the first deferred pod.
    pub(crate) fn resume(&mut self) {
        if let Some(key) = self.aside.pop()
            && let Some(QueueEntry { queued, state }) = self.take(&key)
        {
            let state = match state {
                QueueState::Deferred(ticket) => QueueState::Active(ticket),
                other => other,
            };
            self.insert(queued, state);
        }
    }

    /// Requeues a pod for an immediate retry.
    pub(crate) fn put_back(&mut self, queued: QueuedPod) {
        self.activate(queued);
    }

    fn wake_due(&mut self, now: Instant) {
        let mut woken = Vec::new();
        while let Some((due, key)) = self.timers.first()
            && *due <= now
        {
            let key = key.clone();
            woken.extend(self.take(&key).map(|waiting| waiting.queued));
        }
        self.wake(woken);
    }

    fn wake(&mut self, mut woken: Vec<QueuedPod>) {
        woken.sort_by(|a, b| (a.since, &a.pod.key).cmp(&(b.since, &b.pod.key)));
        woken.into_iter().for_each(|queued| self.activate(queued));
    }

    /// Requeues an unschedulable pod.
    pub(crate) fn reject(&mut self, queued: QueuedPod, by: RejectingPlugins, now: Instant) {
        let earliest = now + self.backoff.delay_after(queued.attempts);
        let state = QueueState::Rejected {
            by,
            earliest,
            latest: now + MAX_UNSCHEDULABLE_DURATION,
        };
        self.insert(queued, state);
    }

    /// Requeues a pod with backoff after an error.
    pub(crate) fn retry_later(&mut self, queued: QueuedPod, now: Instant) {
        let state = QueueState::Backoff(now + self.backoff.delay_after(queued.attempts));
        self.insert(queued, state);
    }

    /// Whether any pod is waiting for a cluster event.
    pub(crate) fn has_rejected(&self) -> bool {
        !self.rejected.is_empty()
    }

    /// Retries the pods that the event may help, once their backoff has expired.
    pub(crate) fn on_change(&mut self, hint: &QueueingHint<'_>, now: Instant) {
        let mut helped = Vec::new();
        for (by, keys) in self.rejected.iter().filter(|(by, _)| hint.concerns(by)) {
            let is_helped = |key: &&ObjectKey| self.get(key).is_some_and(|queued| hint.should_requeue(&queued.pod, by));
            helped.extend(keys.iter().filter(is_helped).cloned());
        }
        let ready = helped.iter().filter_map(|key| self.release(key, now)).collect();
        self.wake(ready);
    }

    /// Retries an unschedulable pod once its backoff has expired.
    pub(crate) fn retry(&mut self, key: &ObjectKey, now: Instant) {
        let ready = self.release(key, now);
        self.wake(ready.into_iter().collect());
    }

    /// Removes an unschedulable pod, or moves it to backoff if that has not expired.
    fn release(&mut self, key: &ObjectKey, now: Instant) -> Option<QueuedPod> {
        let QueueState::Rejected { earliest, .. } = self.pods.get(key)?.state else {
            return None;
        };
        let QueueEntry { queued, .. } = self.take(key)?;
        if earliest > now {
            self.insert(queued, QueueState::Backoff(earliest));
            return None;
        }
        Some(queued)
    }

    /// When the next timer expires.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.timers.first().map(|(due, _)| *due)
    }

    pub(crate) fn depth(&self) -> QueueDepth {
        let unschedulable = self.rejected.values().map(HashSet::len).sum();
        let active = self.active.len() + self.aside.len();
        QueueDepth {
            active,
            gated: self.pods.len() - active - self.timers.len(),
            backoff: self.timers.len() - unschedulable,
            unschedulable,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::ClusterCache;
    use crate::cycle::NodePicker;
    use crate::framework::ClusterEvent;
    use crate::profile::SchedulingProfile;
    use crate::profile_map::ProfileMap;
    use crate::testing::pod;

    fn queue() -> (SchedulingQueue, Instant) {
        (SchedulingQueue::new(BACKOFF), Instant::now())
    }

    fn popped(queue: &mut SchedulingQueue, now: Instant) -> Option<String> {
        queue.pop(now).map(|queued| queued.pod.key.name.clone())
    }

    #[test]
    fn pods_are_ordered_by_priority_then_age() {
        let (mut queue, now) = queue();
        for (name, priority) in [("old", 0), ("urgent", 10), ("young", 0)] {
            queue.put(pod(name).priority(priority).info(), now);
        }
        queue.put(pod("young").priority(20).info(), now);
        assert_eq!(
            popped(&mut queue, now).as_deref(),
            Some("young"),
            "a new priority re-ranks"
        );
        assert_eq!(popped(&mut queue, now).as_deref(), Some("urgent"));
        queue.remove(&pod("old").info().key);
        assert_eq!(popped(&mut queue, now), None);
    }

    #[test]
    fn rejected_pod_waits_for_relevant_event_and_backoff() {
        let (mut queue, now) = queue();
        let profiles = ProfileMap::new(vec![(
            "default-scheduler".into(),
            NodePicker::new(SchedulingProfile::default(), 0),
        )]);
        let (cluster, other) = (ClusterCache::default(), pod("other").info());
        let hint = |change| QueueingHint {
            change,
            profiles: &profiles,
            cluster: &cluster,
        };
        queue.put(pod("p").info(), now);
        let queued = queue.pop(now).unwrap();
        queue.reject(queued, BTreeSet::from(["NodeResourcesFit"]), now);
        assert_eq!(
            queue.depth(),
            QueueDepth {
                unschedulable: 1,
                ..QueueDepth::default()
            }
        );
        queue.on_change(&hint(ClusterEvent::PodPlaced(&other)), now);
        assert_eq!(queue.depth().unschedulable, 1, "a placed pod makes no room");
        queue.on_change(&hint(ClusterEvent::PodRemoved(&other)), now);
        assert_eq!(queue.depth().backoff, 1);
        assert_eq!(popped(&mut queue, now), None);
        assert_eq!(queue.next_due(), Some(now + Duration::from_secs(1)));
        let queued = queue.pop(now + Duration::from_secs(1)).unwrap();
        assert_eq!(queued.attempts, 2);
        queue.reject(queued, BTreeSet::from(["NodeName"]), now);
        assert_eq!(
            popped(&mut queue, now + MAX_UNSCHEDULABLE_DURATION).as_deref(),
            Some("p"),
            "nobody waits for ever"
        );
    }

    #[test]
    fn deferred_pods_resume_one_by_one_in_order() {
        let (mut queue, now) = queue();
        for (name, priority) in [("slow-1", 0), ("slow-2", 5), ("quick", 0), ("slow-3", 0)] {
            queue.put(pod(name).priority(priority).info(), now);
        }
        let is_slow = |pod: &PodInfo| pod.key.name.starts_with("slow");
        queue.set_aside(is_slow, now);
        assert_eq!(popped(&mut queue, now).as_deref(), Some("quick"));
        queue.set_aside(is_slow, now);
        assert_eq!(popped(&mut queue, now), None);
        assert_eq!(queue.depth().active, 3);
        queue.remove(&pod("slow-1").info().key);
        for expected in [Some("slow-2"), Some("slow-3"), None] {
            queue.resume();
            assert_eq!(popped(&mut queue, now).as_deref(), expected);
        }
    }

    #[test]
    fn changed_pod_is_retried() {
        let (mut queue, now) = queue();
        queue.put(pod("p").info(), now);
        let queued = queue.pop(now).unwrap();
        queue.reject(queued, BTreeSet::from(["NodeAffinity"]), now);
        queue.put(pod("p").info(), now);
        assert_eq!(
            popped(&mut queue, now),
            None,
            "an update of its status is none of the pod's own"
        );
        queue.put(pod("p").label("a", "b").info(), now);
        assert_eq!(popped(&mut queue, now).as_deref(), Some("p"));
    }
}
