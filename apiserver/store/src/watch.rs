//! Fan-out of changes to watchers.
//!
//! Watchers of one prefix share a bounded event buffer, each with its own cursor, so a writer appends once regardless
//! of their number. A watcher whose cursor falls out of the buffer gets a lag error; it can never block a writer or pin
//! memory. A write looks up only the prefixes of its key that end in `/`, so it touches no other watcher. When
//! thousands of watchers each want part of one prefix, as kubelets do for their pods, the parts are [`WatchTopic`]s
//! with their own buffers.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::machine::StoreStateMachine;
use super::{EntryChange, Revision, StoreEntry, StoreError, StoreEvent};

/// How many events a watcher may fall behind.
const MAX_EVENTS: usize = 8192;
/// How many bytes of values a watcher may fall behind.
const MAX_BYTES: usize = 32 << 20;
/// Buffers are trimmed to the slowest watcher once they hold this many events.
const TRIM_THRESHOLD: usize = 64;
const FEW_WATCHERS: usize = 16;

/// A prefix up to its last `/`, which names the channel that its watchers share.
fn group(prefix: &str) -> &str {
    &prefix[..prefix.rfind('/').map_or(0, |at| at + 1)]
}

/// A partition of a prefix. All topics of one kind must use the same partitioning function.
#[derive(Clone, Copy, Debug)]
pub struct WatchTopic<'a> {
    /// Computes an object's topic from its stored form.
    pub topic_of: fn(&[u8]) -> &str,
    /// The topic to watch.
    pub name: &'a str,
}

impl WatchTopic<'_> {
    pub(super) fn contains(self, entry: &StoreEntry) -> bool {
        (self.topic_of)(&entry.value) == self.name
    }
}

/// The topic channels of one group.
#[derive(Debug)]
struct TopicChannels {
    topic_of: fn(&[u8]) -> &str,
    channels: HashMap<Box<str>, Arc<WatchChannel>>,
}

impl TopicChannels {
    /// The channels of the object's previous and current topic.
    fn affected_by<'a>(&'a self, change: &'a EntryChange) -> impl Iterator<Item = &'a Arc<WatchChannel>> {
        let topic = |entry: &'a Arc<StoreEntry>| (self.topic_of)(&entry.value);
        let (before, now) = (change.previous().map(topic), change.current().map(topic));
        let moved = now.filter(|now| before != Some(now));
        let names = before.into_iter().chain(moved);
        names.filter_map(|name| self.channels.get(name))
    }
}

/// All channels, by group. Kept inside the state's lock so that subscribing and publishing are ordered.
#[derive(Debug, Default)]
pub(super) struct WatchHub {
    channels: HashMap<Box<str>, Arc<WatchChannel>>,
    topics: HashMap<Box<str>, TopicChannels>,
    closed: bool,
}

impl WatchHub {
    /// Appends an event to its key's channels and adds them to `touched` for waking. No event is allocated if there is
    /// no watcher.
    pub(super) fn publish(&self, revision: Revision, change: &EntryChange, touched: &mut Vec<Arc<WatchChannel>>) {
        if self.channels.is_empty() && self.topics.is_empty() {
            return;
        }
        let mut event = None;
        let whole = groups_of(change.key()).filter_map(|name| self.channels.get(name));
        let topics = groups_of(change.key()).filter_map(|name| self.topics.get(name));
        for channel in whole.chain(topics.flat_map(|topics| topics.affected_by(change))) {
            channel.push(
                event
                    .get_or_insert_with(|| Arc::new(StoreEvent::new(revision, change.clone())))
                    .clone(),
            );
            if !touched.iter().any(|c| Arc::ptr_eq(c, channel)) {
                touched.push(channel.clone());
            }
        }
    }

    /// Creates a cursor at the end of the prefix's or topic's channel.
    pub(super) fn subscribe(
        &mut self,
        prefix: &str,
        topic: Option<WatchTopic<'_>>,
    ) -> (Arc<WatchChannel>, Arc<AtomicU64>) {
        let group = group(prefix).into();
        let channel = match topic {
            None => self.channels.entry(group).or_default(),
            Some(WatchTopic { topic_of: of, name }) => {
                let topics = self.topics.entry(group).or_insert_with(|| TopicChannels {
                    topic_of: of,
                    channels: HashMap::new(),
                });
                topics.channels.entry(name.into()).or_default()
            }
        };
        let channel = channel.clone();
        channel.closed.fetch_or(self.closed, Ordering::Release);
        let mut buffer = channel.buffer.lock();
        let cursor = Arc::new(AtomicU64::new(buffer.end()));
        buffer.cursors.push(cursor.clone());
        drop(buffer);
        (channel, cursor)
    }

    fn unsubscribe(&mut self, prefix: &str, topic: Option<&str>, cursor: &Arc<AtomicU64>) {
        let group = group(prefix);
        let Some(topic) = topic else {
            remove_cursor(&mut self.channels, group, cursor);
            return;
        };
        if let Some(topics) = self.topics.get_mut(group) {
            remove_cursor(&mut topics.channels, topic, cursor);
            if topics.channels.is_empty() {
                self.topics.remove(group);
            }
        }
    }

    fn all(&self) -> impl Iterator<Item = &Arc<WatchChannel>> {
        let topics = self.topics.values().flat_map(|topics| topics.channels.values());
        self.channels.values().chain(topics)
    }

    /// Takes all channels; later subscribers get new ones.
    pub(super) fn take(&mut self) -> Self {
        let closed = self.closed;
        let next = Self {
            closed,
            ..Self::default()
        };
        std::mem::replace(self, next)
    }

    /// Fails all watchers with a lag error, because the state was replaced and the individual changes are unknown.
    pub(super) fn fail_watchers(self) {
        for channel in self.all() {
            channel.buffer.lock().invalidate_cursors();
            channel.wake();
        }
    }

    /// Ends all current and future watches: watchers drain their events and then get `None`.
    pub(super) fn close(&mut self) {
        self.closed = true;
        for channel in self.all() {
            channel.closed.store(true, Ordering::Release);
            channel.wake();
        }
    }
}

/// Removes a cursor from a channel, and the channel with its last cursor.
fn remove_cursor(channels: &mut HashMap<Box<str>, Arc<WatchChannel>>, name: &str, cursor: &Arc<AtomicU64>) {
    let Some(channel) = channels.get(name) else {
        return;
    };
    let mut buffer = channel.buffer.lock();
    buffer.cursors.retain(|c| !Arc::ptr_eq(c, cursor));
    let idle = buffer.cursors.is_empty();
    drop(buffer);
    if idle {
        channels.remove(name);
    }
}

/// The prefixes of `key` that are groups: the empty one and each that ends in `/`.
fn groups_of(key: &str) -> impl Iterator<Item = &str> {
    std::iter::once("").chain(key.match_indices('/').map(|(at, _)| &key[..=at]))
}

/// The shared buffer of one group.
#[derive(Debug, Default)]
pub(super) struct WatchChannel {
    buffer: Mutex<EventBuffer>,
    notify: Notify,
    closed: AtomicBool,
}

#[derive(Debug, Default)]
struct EventBuffer {
    events: VecDeque<Arc<StoreEvent>>,
    bytes: usize,
    /// Sequence number of the first event in `events`.
    first: u64,
    cursors: Vec<Arc<AtomicU64>>,
}

impl EventBuffer {
    fn end(&self) -> u64 {
        self.first + self.events.len() as u64
    }

    fn pop(&mut self) {
        if let Some(event) = self.events.pop_front() {
            self.bytes -= size(&event);
            self.first += 1;
        }
    }

    /// Clears the buffer and moves past every cursor.
    fn invalidate_cursors(&mut self) {
        self.first = self.end() + 1;
        self.events.clear();
        self.bytes = 0;
    }

    /// Drops the events that every watcher has read.
    fn trim(&mut self) {
        let slowest = self
            .cursors
            .iter()
            .map(|c| c.load(Ordering::Relaxed))
            .min()
            .unwrap_or(u64::MAX);
        while self.first < slowest && !self.events.is_empty() {
            self.pop();
        }
    }
}

fn size(event: &StoreEvent) -> usize {
    event.change.current().map_or(0, |e| e.value.len())
}

impl WatchChannel {
    fn push(&self, event: Arc<StoreEvent>) {
        let mut buffer = self.buffer.lock();
        buffer.bytes += size(&event);
        buffer.events.push_back(event);
        if buffer.end().is_multiple_of(TRIM_THRESHOLD as u64) {
            buffer.trim();
        }
        // Always keep the newest event, so that one large object does not cause a lag error.
        while buffer.events.len() > 1 && (buffer.events.len() > MAX_EVENTS || buffer.bytes > MAX_BYTES) {
            buffer.pop();
        }
    }

    /// Wakes the waiting watchers; called outside the state's lock.
    pub(super) fn wake(&self) {
        self.notify.notify_waiters();
    }

    /// Takes the events from the cursor on and moves it to the end.
    fn take(&self, cursor: &AtomicU64) -> Result<Vec<Arc<StoreEvent>>, StoreError> {
        let mut buffer = self.buffer.lock();
        let from = cursor.load(Ordering::Relaxed);
        let Some(skip) = from.checked_sub(buffer.first) else {
            return Err(StoreError::WatchLagged);
        };
        let events: Vec<_> = buffer.events.range(skip as usize..).cloned().collect();
        cursor.store(buffer.end(), Ordering::Relaxed);
        // Trimming visits every cursor. Channels with few of them are the numerous ones, and must not pin old values.
        if !events.is_empty() && (buffer.events.len() >= TRIM_THRESHOLD || buffer.cursors.len() <= FEW_WATCHERS) {
            buffer.trim();
        }
        Ok(events)
    }

    pub(super) fn is_at_end(&self, cursor: &AtomicU64) -> bool {
        self.buffer.lock().end() == cursor.load(Ordering::Relaxed)
    }
}

/// The changes of one prefix, in order.
#[derive(Debug)]
pub struct StoreWatcher {
    machine: Arc<StoreStateMachine>,
    prefix: Box<str>,
    /// Set if only one topic of the prefix is watched.
    topic: Option<Box<str>>,
    /// Events between the start revision and the subscription.
    backlog: Vec<Arc<StoreEvent>>,
    channel: Arc<WatchChannel>,
    cursor: Arc<AtomicU64>,
    /// Revision up to which all events were delivered.
    progress: Revision,
    lagged: bool,
}

impl StoreWatcher {
    pub(super) fn new(
        machine: Arc<StoreStateMachine>,
        (prefix, topic): (&str, Option<&str>),
        after: Revision,
        backlog: Vec<Arc<StoreEvent>>,
        (channel, cursor): (Arc<WatchChannel>, Arc<AtomicU64>),
    ) -> Self {
        Self {
            machine,
            prefix: prefix.into(),
            topic: topic.map(Into::into),
            backlog,
            channel,
            cursor,
            progress: after,
            lagged: false,
        }
    }

    /// The next non-empty batch of events; `None` when the store stops. [`StoreError::WatchLagged`], which installing a
    /// snapshot also causes, ends the watch. Cancel-safe.
    pub async fn next(&mut self) -> Option<Result<Vec<Arc<StoreEvent>>, StoreError>> {
        loop {
            let channel = self.channel.clone();
            let mut notified = std::pin::pin!(channel.notify.notified());
            if let Some(result) = self.try_next() {
                return Some(result);
            }
            if self.lagged {
                return None;
            }
            // Register before checking again, so that a wake-up in between is not lost.
            notified.as_mut().enable();
            if let Some(result) = self.try_next() {
                return Some(result);
            }
            if self.channel.closed.load(Ordering::Acquire) {
                return None;
            }
            notified.await;
        }
    }

    /// The available events, without waiting.
    pub fn try_next(&mut self) -> Option<Result<Vec<Arc<StoreEvent>>, StoreError>> {
        if self.lagged {
            return None;
        }
        if !self.backlog.is_empty() {
            let backlog = std::mem::take(&mut self.backlog);
            self.advance(&backlog);
            return Some(Ok(backlog));
        }
        let mut events = match self.channel.take(&self.cursor) {
            Ok(events) => events,
            Err(lagged) => {
                self.lagged = true;
                return Some(Err(lagged));
            }
        };
        self.advance(&events);
        if !self.prefix.ends_with('/') {
            events.retain(|e| e.change.key().starts_with(&*self.prefix));
        }
        (!events.is_empty()).then_some(Ok(events))
    }

    fn advance(&mut self, events: &[Arc<StoreEvent>]) {
        if let Some(last) = events.last() {
            self.progress = self.progress.max(last.revision);
        }
    }

    /// The revision up to which all events were delivered, for bookmarks.
    pub fn progress(&mut self) -> Revision {
        if self.backlog.is_empty()
            && !self.lagged
            && let Some(revision) = self.machine.revision_if_drained(&self.channel, &self.cursor)
        {
            self.progress = self.progress.max(revision);
        }
        self.progress
    }
}

impl Drop for StoreWatcher {
    fn drop(&mut self) {
        let (prefix, topic, cursor) = (&self.prefix, self.topic.as_deref(), &self.cursor);
        self.machine.with_hub(|hub| hub.unsubscribe(prefix, topic, cursor));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{HistoryWindow, Txn, TxnOp};

    #[tokio::test]
    async fn reset_fails_watchers_with_lag_error() {
        let machine = StoreStateMachine::new(HistoryWindow::default(), |value, _| value.to_vec());
        let mut before = machine.watch("core/pods/", None, 0).unwrap();
        machine.reset(7, Vec::new());
        assert!(matches!(before.next().await, Some(Err(StoreError::WatchLagged))));
        assert!(before.next().await.is_none());
        let mut after = machine.watch("core/pods/", None, 7).unwrap();
        assert!(after.try_next().is_none());
        assert_eq!(after.progress(), 7);
    }

    #[test]
    fn topic_gets_objects_entering_leaving_and_staying() {
        let machine = StoreStateMachine::new(HistoryWindow::default(), |value, _| value.to_vec());
        let topic = |name| WatchTopic {
            topic_of: |value| std::str::from_utf8(value).unwrap_or_default(),
            name,
        };
        let write = |key: &str, value: &str| {
            let put = TxnOp::Put {
                key: key.to_owned(),
                value: value.to_owned().into(),
                expires_at: None,
            };
            let txn = Txn {
                conditions: Vec::new(),
                ops: vec![put],
            };
            machine.apply([txn], |_| {});
        };
        write("core/pods/a/before", "other");
        let mut whole = machine.watch("core/pods/", None, 0).unwrap();
        let mut one = machine.watch("core/pods/", Some(topic("one")), 0).unwrap();
        let mut two = machine.watch("core/pods/", Some(topic("two")), 1).unwrap();
        let mut received = |name: &str| {
            let watcher = match name {
                "whole" => &mut whole,
                "one" => &mut one,
                _ => &mut two,
            };
            std::iter::from_fn(|| watcher.try_next())
                .flat_map(Result::unwrap)
                .count()
        };
        assert_eq!(
            [received("whole"), received("one"), received("two")],
            [1, 0, 0],
            "missed events are filtered too"
        );
        for (value, expected) in [
            ("one", [1, 1, 0]),
            ("one", [1, 1, 0]),
            ("two", [1, 1, 1]),
            ("none", [1, 0, 1]),
        ] {
            write("core/pods/a/p", value);
            assert_eq!(
                [received("whole"), received("one"), received("two")],
                expected,
                "{value}"
            );
        }
        write("core/nodes//one", "one");
        assert_eq!([received("whole"), received("one"), received("two")], [0, 0, 0]);
        assert_eq!(one.progress(), machine.revision());
        drop((whole, one, two));
        machine.with_hub(|hub| assert_eq!(hub.all().count(), 0));
    }
}
