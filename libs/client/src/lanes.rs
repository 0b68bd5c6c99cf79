//! Extra connections for watches. A server limits the streams per connection, and each watch holds one for hours: with
//! hundreds of CRDs, watches would leave no stream for other calls.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::failover::Channel;

/// Maximum number of watches on the connection that also carries all other calls.
const MAX_WATCHES_ON_SHARED_CONNECTION: usize = 100;
/// The API server allows 250 streams per connection.
const MAX_WATCHES_PER_CONNECTION: usize = 200;

/// The connections of a client: the first one carries the calls.
#[derive(Debug)]
pub(crate) struct ConnectionPool<C = Channel> {
    calls: PooledConnection<C>,
    more: Mutex<Vec<PooledConnection<C>>>,
}

#[derive(Debug)]
struct PooledConnection<C> {
    channel: C,
    /// Held by each watch on this connection.
    slot: WatchSlot,
}

/// A watch's slot on a connection, held for the lifetime of the watch.
#[derive(Clone, Debug, Default)]
pub(crate) struct WatchSlot(Arc<()>);

impl<C: Clone> PooledConnection<C> {
    fn new(channel: C) -> Self {
        Self {
            channel,
            slot: WatchSlot::default(),
        }
    }

    fn watches(&self) -> usize {
        Arc::strong_count(&self.slot.0) - 1
    }

    fn take(&self) -> (C, WatchSlot) {
        (self.channel.clone(), self.slot.clone())
    }
}

impl<C: Clone> ConnectionPool<C> {
    pub(crate) fn new(calls: C) -> Self {
        Self {
            calls: PooledConnection::new(calls),
            more: Mutex::default(),
        }
    }

    pub(crate) fn calls(&self) -> C {
        self.calls.channel.clone()
    }

    /// A connection with capacity for another watch; calls `open` if there is none.
    pub(crate) fn watch(&self, open: impl FnOnce() -> C) -> (C, WatchSlot) {
        let mut more = self.more.lock();
        // Close unused connections.
        more.retain(|lane| lane.watches() > 0);
        if self.calls.watches() < MAX_WATCHES_ON_SHARED_CONNECTION {
            return self.calls.take();
        }
        match more.iter().find(|lane| lane.watches() < MAX_WATCHES_PER_CONNECTION) {
            Some(lane) => lane.take(),
            None => {
                let lane = PooledConnection::new(open());
                let taken = lane.take();
                more.push(lane);
                taken
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn watches_leave_streams_for_calls() {
        let (lanes, opened) = (ConnectionPool::new(0), Cell::new(0));
        let watch = || {
            lanes.watch(|| {
                opened.set(opened.get() + 1);
                opened.get()
            })
        };
        let watches: Vec<_> = (0..MAX_WATCHES_ON_SHARED_CONNECTION + 2 * MAX_WATCHES_PER_CONNECTION)
            .map(|_| watch())
            .collect();
        let on = |lane| watches.iter().filter(|(channel, _)| *channel == lane).count();
        assert_eq!(
            (on(0), on(1), on(2), opened.get()),
            (
                MAX_WATCHES_ON_SHARED_CONNECTION,
                MAX_WATCHES_PER_CONNECTION,
                MAX_WATCHES_PER_CONNECTION,
                2
            )
        );
        let third = watch();
        assert_eq!(third.0, 3);
        drop(watches);
        assert_eq!(watch().0, 0, "there is room again");
        drop(third);
        drop(watch());
        assert!(lanes.more.lock().is_empty(), "connections without watches are closed");
    }
}
