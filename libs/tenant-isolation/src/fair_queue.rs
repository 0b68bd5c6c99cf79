//! A queue that shares its workers' time among namespaces, however many items each one has.
//!
//! It counts time instead of items, because one item can cost a thousand times as much as another.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

/// Namespaces take turns even if their work is too fast to measure.
const MIN_COST: Duration = Duration::from_micros(100);

/// The lowest one is served next.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    running: usize,
    used: Duration,
    first_ticket: u64,
}

#[derive(Debug)]
struct Share<T> {
    namespace: Arc<str>,
    waiting: BTreeMap<u64, T>,
    running: usize,
    used: Duration,
}

impl<T> Share<T> {
    fn rank(&self) -> Option<Rank> {
        Some(Rank {
            running: self.running,
            used: self.used,
            first_ticket: *self.waiting.keys().next()?,
        })
    }
}

/// Serves the namespace with the fewest running items, and then the one that has used the least time. Within a
/// namespace, items are served in the order of their tickets.
#[derive(Debug)]
pub struct FairQueue<T> {
    shares: HashMap<Arc<str>, Share<T>>,
    /// The namespaces with waiting items.
    ranking: BTreeMap<Rank, Arc<str>>,
    /// Where a namespace starts when it gets work, so that it cannot save up time while it is idle.
    baseline: Duration,
    len: usize,
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self {
            shares: HashMap::new(),
            ranking: BTreeMap::new(),
            baseline: Duration::ZERO,
            len: 0,
        }
    }
}

impl<T> FairQueue<T> {
    /// The number of waiting items.
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The number of a namespace's waiting items.
    pub fn len_of(&self, namespace: &str) -> usize {
        self.shares.get(namespace).map_or(0, |share| share.waiting.len())
    }

    /// `ticket` must be unique in the whole queue.
    pub fn push(&mut self, namespace: &str, ticket: u64, item: T) {
        if !self.shares.contains_key(namespace) {
            if self.shares.len() == self.shares.capacity() {
                self.shares
                    .retain(|_, share| share.running > 0 || !share.waiting.is_empty());
            }
            let share = Share {
                namespace: namespace.into(),
                waiting: BTreeMap::new(),
                running: 0,
                used: Duration::ZERO,
            };
            self.shares.insert(share.namespace.clone(), share);
        }
        let baseline = self.baseline;
        self.update(namespace, |share| {
            if share.waiting.is_empty() {
                share.used = share.used.max(baseline);
            }
            share.waiting.insert(ticket, item)
        });
    }

    pub fn remove(&mut self, namespace: &str, ticket: u64) {
        self.update(namespace, |share| share.waiting.remove(&ticket));
    }

    /// The item that is served next.
    pub fn peek(&self) -> Option<&T> {
        self.shares[self.ranking.values().next()?].waiting.values().next()
    }

    /// Takes the next item of a namespace with fewer than `max_running` items running. Call [`Self::finish`] for it.
    pub fn start(&mut self, max_running: usize) -> Option<T> {
        self.start_if(max_running, |_| true)
    }

    /// As [`Self::start`], but passes over the namespaces that are not eligible.
    pub fn start_if(&mut self, max_running: usize, is_eligible: impl Fn(&str) -> bool) -> Option<T> {
        let mut candidates = self.ranking.iter().take_while(|(rank, _)| rank.running < max_running);
        let (rank, namespace) = candidates.find(|(_, namespace)| is_eligible(namespace))?;
        self.baseline = self.baseline.max(rank.used);
        self.update(&namespace.clone(), |share| {
            share.running += 1;
            share.used += MIN_COST;
            share.waiting.pop_first().map(|(_, item)| item)
        })?
    }

    /// Takes a namespace's next item, to be served together with one that has started.
    pub fn take(&mut self, namespace: &str) -> Option<T> {
        self.update(namespace, |share| share.waiting.pop_first().map(|(_, item)| item))?
    }

    pub fn finish(&mut self, namespace: &str) {
        self.update(namespace, |share| share.running = share.running.saturating_sub(1));
    }

    /// Records the time that an item took.
    pub fn charge(&mut self, namespace: &str, time: Duration) {
        self.update(namespace, |share| share.used += time);
    }

    fn update<R>(&mut self, namespace: &str, change: impl FnOnce(&mut Share<T>) -> R) -> Option<R> {
        let share = self.shares.get_mut(namespace)?;
        if let Some(rank) = share.rank() {
            self.ranking.remove(&rank);
        }
        self.len -= share.waiting.len();
        let result = change(share);
        self.len += share.waiting.len();
        if let Some(rank) = share.rank() {
            self.ranking.insert(rank, share.namespace.clone());
        }
        Some(result)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter is an item and its namespace. Items of `s` take three times as long.
    fn serve(queue: &mut FairQueue<String>, items: &str) -> String {
        for (ticket, item) in (0..).zip(items.chars().map(String::from)) {
            queue.push(&item, ticket, item.clone());
        }
        let mut order = String::new();
        while let Some(item) = queue.start(1) {
            queue.charge(&item, Duration::from_secs(if item == "s" { 3 } else { 1 }));
            queue.finish(&item);
            order += &item;
        }
        order
    }

    #[test]
    fn namespaces_get_equal_time() {
        for (items, expected) in [("cab", "cab"), ("aaaabb", "ababaa"), ("sssaaaaaa", "saaasaaas")] {
            assert_eq!(serve(&mut FairQueue::default(), items), expected);
        }
    }

    #[test]
    fn idle_namespace_saves_up_no_time_and_is_forgotten() {
        let mut queue = FairQueue::default();
        serve(&mut queue, "baaaaaaaa");
        assert_eq!(serve(&mut queue, "aaabbb"), "bababa");
        for namespace in 'a'..='z' {
            serve(&mut queue, &namespace.to_string());
        }
        assert!(queue.shares.len() < 8);
    }
}
