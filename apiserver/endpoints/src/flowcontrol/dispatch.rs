//! The queues of one priority level. Synchronous; the caller passes the time in seconds.
//!
//! Seats are shared by fair queuing: each queue has a virtual start time for its next request, and the earliest is
//! dispatched first. A request is charged an estimate when it starts, corrected by its real duration when it finishes.

use std::collections::{HashMap, VecDeque};

use super::shuffle;

/// Estimated duration of a request in seconds.
const ESTIMATED_DURATION: f64 = 0.003;

/// How a level handles a request when no seat is free.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LimitResponse {
    Reject,
    Queue {
        queues: usize,
        /// Queues that a flow may use.
        hand: usize,
        /// Maximum number of requests waiting in one queue.
        length: usize,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RejectReason {
    /// All seats are taken and the level does not queue.
    ConcurrencyLimit,
    QueueFull,
    /// The request waited too long.
    TimeOut,
}

impl RejectReason {
    /// The `reason` metric label.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::ConcurrencyLimit => "concurrency-limit",
            Self::QueueFull => "queue-full",
            Self::TimeOut => "time-out",
        }
    }
}

/// Identifies a request while it is queued or running.
pub(crate) type RequestId = u64;

/// The queues of a level.
#[derive(Debug)]
pub(crate) struct QueueSet {
    policy: LimitResponse,
    limit: u32,
    in_use: u32,
    /// Peak demand since [`QueueSet::take_demand`].
    demand: u32,
    waiting_seats: u32,
    queues: Vec<FairQueue>,
    running: HashMap<RequestId, ExecutingRequest>,
    next_id: RequestId,
    virtual_time: f64,
    updated_at: f64,
}

#[derive(Debug, Default)]
struct FairQueue {
    waiting: VecDeque<(RequestId, u32)>,
    /// Number of running requests.
    running: usize,
    /// Virtual start time of its next request.
    next: f64,
}

#[derive(Debug)]
struct ExecutingRequest {
    queue: Option<usize>,
    width: u32,
    since: f64,
}

impl Default for QueueSet {
    /// Has no seats until [`QueueSet::configure`] is called.
    fn default() -> Self {
        Self {
            policy: LimitResponse::Reject,
            limit: 0,
            in_use: 0,
            demand: 0,
            waiting_seats: 0,
            queues: Vec::new(),
            running: HashMap::new(),
            next_id: 0,
            virtual_time: 0.0,
            updated_at: 0.0,
        }
    }
}

impl QueueSet {
    /// Applies a new configuration and returns the requests that start.
    pub(crate) fn configure(&mut self, policy: LimitResponse, limit: u32, now: f64) -> Vec<RequestId> {
        self.policy = policy;
        if let LimitResponse::Queue { queues, .. } = policy {
            // Queues that are no longer assigned to flows remain until they are empty.
            let used = self
                .queues
                .iter()
                .rposition(|queue| queue.is_active())
                .map_or(0, |last| last + 1);
            self.queues.resize_with(queues.max(used), FairQueue::default);
        }
        self.set_limit(limit, now)
    }

    /// Sets the seat limit and returns the requests that start.
    pub(crate) fn set_limit(&mut self, limit: u32, now: f64) -> Vec<RequestId> {
        self.advance(now);
        self.limit = limit;
        self.dispatch(now)
    }

    /// Adds a request of `width` seats. Returns its ID and whether it starts immediately.
    ///
    /// # Errors
    ///
    /// Why it is rejected.
    pub(crate) fn arrive(&mut self, flow: u64, width: u32, now: f64) -> Result<(RequestId, bool), RejectReason> {
        self.advance(now);
        self.demand = self.demand.max(self.in_use + self.waiting_seats + width);
        self.next_id += 1;
        let id = self.next_id;
        let LimitResponse::Queue { queues, hand, length } = self.policy else {
            if !self.fits(width) {
                return Err(RejectReason::ConcurrencyLimit);
            }
            self.begin(id, None, width, now);
            return Ok((id, true));
        };
        let chosen = shuffle::deal(flow, queues, hand)
            .into_iter()
            .min_by_key(|queue| self.queues[*queue].load())
            .unwrap_or(0);
        let queue = &mut self.queues[chosen];
        if queue.waiting.len() >= length && self.in_use >= self.limit {
            return Err(RejectReason::QueueFull);
        }
        if !queue.is_active() {
            queue.next = self.virtual_time;
        }
        queue.waiting.push_back((id, width));
        self.waiting_seats += width;
        // Any other request that could start has already started.
        let dispatched = self.dispatch(now);
        Ok((id, dispatched.contains(&id)))
    }

    /// Finishes a request and returns those that start.
    pub(crate) fn finish(&mut self, id: RequestId, now: f64) -> Vec<RequestId> {
        self.advance(now);
        let Some(running) = self.running.remove(&id) else {
            return Vec::new();
        };
        self.in_use -= running.width;
        if let Some(queue) = running.queue.and_then(|queue| self.queues.get_mut(queue)) {
            queue.running -= 1;
            // Charge the actual duration instead of the estimate.
            queue.next += (now - running.since - ESTIMATED_DURATION) * f64::from(running.width);
        }
        self.dispatch(now)
    }

    /// Cancels a waiting request and returns those that start; `None` if it is already running.
    pub(crate) fn cancel(&mut self, id: RequestId, now: f64) -> Option<Vec<RequestId>> {
        self.advance(now);
        let (queue, position) = self.queues.iter_mut().find_map(|queue| {
            let position = queue.waiting.iter().position(|(waiting, _)| *waiting == id)?;
            Some((queue, position))
        })?;
        let (_, width) = queue.waiting.remove(position)?;
        self.waiting_seats -= width;
        Some(self.dispatch(now))
    }

    pub(crate) fn limit(&self) -> u32 {
        self.limit
    }

    #[cfg(test)]
    pub(crate) fn in_use(&self) -> u32 {
        self.in_use
    }

    /// Peak of occupied and awaited seats since the last call.
    pub(crate) fn take_demand(&mut self) -> u32 {
        std::mem::replace(&mut self.demand, self.in_use + self.waiting_seats)
    }

    /// A request wider than the level occupies all of its seats.
    fn fits(&self, width: u32) -> bool {
        self.in_use + width <= self.limit || (self.in_use == 0 && self.limit > 0)
    }

    fn advance(&mut self, now: f64) {
        let active = self.queues.iter().filter(|queue| queue.is_active()).count();
        if active > 0 {
            let served = f64::from(self.limit.min(self.in_use + self.waiting_seats));
            self.virtual_time += (now - self.updated_at).max(0.0) * served / active as f64;
        }
        self.updated_at = now;
    }

    fn begin(&mut self, id: RequestId, queue: Option<usize>, width: u32, now: f64) {
        self.in_use += width;
        self.running.insert(
            id,
            ExecutingRequest {
                queue,
                width,
                since: now,
            },
        );
    }

    fn dispatch(&mut self, now: f64) -> Vec<RequestId> {
        let mut dispatched = Vec::new();
        while let Some((chosen, queue)) = self
            .queues
            .iter()
            .enumerate()
            .filter(|(_, queue)| !queue.waiting.is_empty())
            .min_by(|(_, a), (_, b)| a.next.total_cmp(&b.next))
        {
            let Some((_, width)) = queue.waiting.front().copied() else {
                break;
            };
            // A wide request blocks narrower ones, so that it cannot starve.
            if !self.fits(width) {
                break;
            }
            let queue = &mut self.queues[chosen];
            let Some((id, _)) = queue.waiting.pop_front() else {
                break;
            };
            queue.running += 1;
            queue.next += ESTIMATED_DURATION * f64::from(width);
            self.waiting_seats -= width;
            self.begin(id, Some(chosen), width, now);
            dispatched.push(id);
        }
        dispatched
    }
}

impl FairQueue {
    fn is_active(&self) -> bool {
        !self.waiting.is_empty() || self.running > 0
    }

    /// Approximate wait for a request in this queue.
    fn load(&self) -> u32 {
        let waiting: u32 = self.waiting.iter().map(|(_, width)| width).sum();
        waiting + u32::try_from(self.running).unwrap_or(u32::MAX / 2)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const QUEUES: LimitResponse = LimitResponse::Queue {
        queues: 64,
        hand: 6,
        length: 50,
    };

    fn level(policy: LimitResponse, limit: u32) -> QueueSet {
        let mut level = QueueSet::default();
        assert!(level.configure(policy, limit, 0.0).is_empty());
        level
    }

    #[test]
    fn non_queuing_level_rejects() {
        let mut level = level(LimitResponse::Reject, 2);
        let (first, is_dispatched) = level.arrive(1, 1, 0.0).unwrap();
        assert!(is_dispatched);
        assert!(level.arrive(1, 1, 0.0).unwrap().1);
        assert_eq!(level.arrive(1, 1, 0.0), Err(RejectReason::ConcurrencyLimit));
        assert!(level.finish(first, 1.0).is_empty());
        assert!(level.arrive(1, 1, 1.0).unwrap().1);
    }

    #[test]
    fn wide_request_is_capped_at_level_size() {
        let mut level = level(QUEUES, 4);
        let (wide, is_dispatched) = level.arrive(1, 10, 0.0).unwrap();
        assert!(is_dispatched);
        let (next, is_dispatched) = level.arrive(2, 1, 0.0).unwrap();
        assert!(!is_dispatched);
        assert_eq!(level.finish(wide, 1.0), [next]);
        assert_eq!(level.in_use(), 1);
    }

    #[test]
    fn queue_length_is_bounded() {
        let mut level = level(
            LimitResponse::Queue {
                queues: 1,
                hand: 1,
                length: 3,
            },
            1,
        );
        for _ in 0..4 {
            level.arrive(7, 1, 0.0).unwrap();
        }
        assert_eq!(level.arrive(7, 1, 0.0), Err(RejectReason::QueueFull));
    }

    #[test]
    fn a_flood_does_not_delay_another_flow() {
        let mut level = level(QUEUES, 4);
        let flood = shuffle::hash("s", "flood");
        let mut running: VecDeque<RequestId> = VecDeque::new();
        for _ in 0..200 {
            if let Ok((id, true)) = level.arrive(flood, 1, 0.0) {
                running.push_back(id);
            }
        }
        assert_eq!(running.len(), 4);
        // The other flow's request is among the next few to start, although a hundred flood requests arrived before
        // it.
        let (calm, is_dispatched) = level.arrive(shuffle::hash("s", "calm"), 1, 0.1).unwrap();
        assert!(!is_dispatched);
        let mut now = 0.1;
        let mut ended = 0;
        loop {
            now += 0.01;
            let is_dispatched = level.finish(running.pop_front().unwrap(), now);
            ended += 1;
            if is_dispatched.contains(&calm) {
                break;
            }
            running.extend(is_dispatched);
            assert!(ended < 20, "the calm flow waits behind the flood");
        }
    }

    #[test]
    fn cancelled_request_leaves_no_state() {
        let mut level = level(QUEUES, 1);
        let (first, _) = level.arrive(1, 1, 0.0).unwrap();
        let (second, is_dispatched) = level.arrive(1, 2, 0.0).unwrap();
        assert!(!is_dispatched);
        assert_eq!(level.cancel(second, 0.0), Some(Vec::new()));
        assert_eq!((level.cancel(second, 0.0), level.cancel(first, 0.0)), (None, None));
        assert!(level.finish(first, 1.0).is_empty());
        assert_eq!((level.in_use(), level.take_demand(), level.take_demand()), (0, 3, 0));
    }

    #[test]
    fn reducing_queues_loses_no_request() {
        let mut level = level(QUEUES, 1);
        let ids: Vec<RequestId> = (0..20)
            .map(|flow| level.arrive(flow * 7919, 1, 0.0).unwrap().0)
            .collect();
        let mut ended = 1;
        level.configure(
            LimitResponse::Queue {
                queues: 2,
                hand: 1,
                length: 50,
            },
            1,
            0.0,
        );
        let mut next = level.finish(ids[0], 0.1);
        while let Some(id) = next.pop() {
            ended += 1;
            next.extend(level.finish(id, 0.2));
        }
        assert_eq!(ended, ids.len());
    }

    proptest! {
        #[test]
        fn seats_are_never_exceeded_and_all_requests_run(
            steps in proptest::collection::vec((0u64..5, 1u32..4, 0u8..4), 1..200), limit in 1u32..8,
        ) {
            let mut level = level(LimitResponse::Queue { queues: 8, hand: 2, length: 10 }, limit);
            let (mut running, mut waiting) = (Vec::new(), Vec::new());
            let mut now = 0.0;
            for (flow, width, what) in steps {
                now += 0.001;
                match what {
                    0 if !running.is_empty() => {
                        let id: RequestId = running.remove(0);
                        let dispatched = level.finish(id, now);
                        waiting.retain(|id| !dispatched.contains(id));
                        running.extend(dispatched);
                    }
                    1 if !waiting.is_empty() => {
                        let dispatched = level.cancel(waiting.remove(0), now).unwrap();
                        waiting.retain(|id| !dispatched.contains(id));
                        running.extend(dispatched);
                    }
                    _ => match level.arrive(shuffle::hash("s", &flow.to_string()), width, now) {
                        Ok((id, true)) => running.push(id),
                        Ok((id, false)) => waiting.push(id),
                        Err(refusal) => prop_assert_eq!(refusal, RejectReason::QueueFull),
                    },
                }
                prop_assert!(level.in_use() <= limit || running.len() == 1);
            }
            while let Some(id) = running.pop() {
                now += 0.001;
                let dispatched = level.finish(id, now);
                waiting.retain(|id| !dispatched.contains(id));
                running.extend(dispatched);
            }
            prop_assert!(waiting.is_empty());
            prop_assert_eq!(level.in_use(), 0);
        }
    }
}
