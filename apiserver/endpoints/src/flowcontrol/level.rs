//! A priority level with a clock: requests wait here for their seats.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::dispatch::{LimitResponse, QueueSet, RejectReason, RequestId};
use super::shares::{SeatBounds, SeatDemand};

/// Maximum queue wait: a quarter of the request timeout.
const MAX_QUEUE_WAIT: Duration = Duration::from_secs(15);
/// Interval at which seats are redistributed.
pub const PERIOD: Duration = Duration::from_secs(10);

pub(crate) struct PriorityLevel {
    state: Mutex<LevelState>,
    beginning: Instant,
    timeout: Duration,
}

struct LevelState {
    dispatcher: QueueSet,
    waiting: HashMap<RequestId, oneshot::Sender<()>>,
    bounds: SeatBounds,
    demand: SeatDemand,
}

impl Default for PriorityLevel {
    fn default() -> Self {
        let state = LevelState {
            dispatcher: QueueSet::default(),
            waiting: HashMap::new(),
            bounds: SeatBounds {
                nominal: 0,
                lower: 0,
                upper: 0,
            },
            demand: SeatDemand::default(),
        };
        Self {
            state: Mutex::new(state),
            beginning: Instant::now(),
            timeout: MAX_QUEUE_WAIT,
        }
    }
}

impl LevelState {
    fn wake(&mut self, dispatched: Vec<RequestId>) {
        for id in dispatched {
            if let Some(sender) = self.waiting.remove(&id) {
                // If the waiter just gave up, its `Seat` cleans up on drop.
                let _ = sender.send(());
            }
        }
    }
}

/// A waiting or running request; dropping it cancels or finishes it.
pub(crate) struct Seat {
    level: Arc<PriorityLevel>,
    id: RequestId,
}

impl Drop for Seat {
    fn drop(&mut self) {
        let now = self.level.now();
        let mut state = self.level.state.lock();
        state.waiting.remove(&self.id);
        let dispatched = match state.dispatcher.cancel(self.id, now) {
            Some(dispatched) => dispatched,
            None => state.dispatcher.finish(self.id, now),
        };
        state.wake(dispatched);
    }
}

impl PriorityLevel {
    fn now(&self) -> f64 {
        self.beginning.elapsed().as_secs_f64()
    }

    /// Applies a new configuration. The limit is clamped to the bounds; a new level starts with its nominal seats.
    pub(crate) fn configure(&self, policy: LimitResponse, bounds: SeatBounds) {
        let now = self.now();
        let mut state = self.state.lock();
        let limit = match state.bounds.nominal {
            0 => bounds.nominal,
            _ => state.dispatcher.limit().clamp(bounds.lower, bounds.upper),
        };
        state.bounds = bounds;
        let dispatched = state.dispatcher.configure(policy, limit.max(1), now);
        state.wake(dispatched);
    }

    /// Sets the limit, to at least one seat so that demand is still observed.
    pub(crate) fn set_limit(&self, limit: u32) {
        let now = self.now();
        let mut state = self.state.lock();
        let dispatched = state.dispatcher.set_limit(limit.max(1), now);
        state.wake(dispatched);
    }

    pub(crate) fn limit(&self) -> u32 {
        self.state.lock().dispatcher.limit()
    }

    /// Seats without lending or borrowing.
    pub(crate) fn nominal(&self) -> u32 {
        self.state.lock().bounds.nominal
    }

    /// Ends a period and returns the bounds and the smoothed demand.
    pub(crate) fn take_demand(&self) -> (SeatBounds, f64) {
        let mut state = self.state.lock();
        let peak = state.dispatcher.take_demand();
        (state.bounds, state.demand.observe(peak))
    }

    /// Waits for seats.
    ///
    /// # Errors
    ///
    /// Why the request is rejected.
    pub(crate) async fn seat(self: &Arc<Self>, flow: u64, width: u32) -> Result<Seat, RejectReason> {
        let (seat, begins) = {
            let now = self.now();
            let mut state = self.state.lock();
            let (id, is_dispatched) = state.dispatcher.arrive(flow, width, now)?;
            let (sender, receiver) = oneshot::channel();
            if !is_dispatched {
                state.waiting.insert(id, sender);
            }
            let begins = (!is_dispatched).then_some(receiver);
            (
                Seat {
                    level: self.clone(),
                    id,
                },
                begins,
            )
        };
        let Some(begins) = begins else {
            return Ok(seat);
        };
        match tokio::time::timeout(self.timeout, begins).await {
            Ok(Ok(())) => Ok(seat),
            _ => Err(RejectReason::TimeOut),
        }
    }

    /// Acquires a seat without waiting.
    ///
    /// # Errors
    ///
    /// If all seats are taken.
    pub(crate) fn seat_now(self: &Arc<Self>) -> Result<Seat, RejectReason> {
        let now = self.now();
        let (id, _) = self.state.lock().dispatcher.arrive(0, 1, now)?;
        Ok(Seat {
            level: self.clone(),
            id,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn seats(number: u32) -> SeatBounds {
        SeatBounds {
            nominal: number,
            lower: number,
            upper: number,
        }
    }

    #[tokio::test]
    async fn request_is_rejected_after_queue_timeout() {
        let level = Arc::new(PriorityLevel {
            timeout: Duration::from_millis(1),
            ..PriorityLevel::default()
        });
        level.configure(
            LimitResponse::Queue {
                queues: 1,
                hand: 1,
                length: 5,
            },
            seats(1),
        );
        let seat = level.seat(0, 1).await.unwrap();
        assert_eq!(level.seat(0, 1).await.err(), Some(RejectReason::TimeOut));
        drop(seat);
        assert!(level.seat(0, 1).await.is_ok());
    }

    #[tokio::test]
    async fn released_seat_goes_to_the_next_request() {
        let level = Arc::new(PriorityLevel::default());
        level.configure(
            LimitResponse::Queue {
                queues: 4,
                hand: 2,
                length: 5,
            },
            seats(1),
        );
        let seat = level.seat(0, 1).await.unwrap();
        let (next, ()) = tokio::join!(level.seat(1, 1), async { drop(seat) });
        assert!(next.is_ok());
    }
}
