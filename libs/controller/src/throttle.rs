//! The write budget of one queue key: reconciles that waste their writes spend it, and one that makes progress restores it unless it is used up.

use std::time::Duration;

use client::write_log::LoggedWrite;
use tokio::time::Instant;

use crate::budget::{BudgetLimits, WriteBudget};
use crate::progress::{WriteAssessment, WriteHistory};

/// 15 wasted reconciles in a row, then 6 wasted writes a minute. One stuck object can have two or three keys in different queues.
pub(crate) const LIMITS: BudgetLimits = BudgetLimits {
    burst: 15,
    ..BudgetLimits::DEFAULT
};
/// Number of writing reconciles that skip inspection, initially and after each progress, so that healthy keys rarely
/// pay for decoding their writes.
const UNINSPECTED: u32 = 6;
/// Maximum cost of one reconcile, equal to a five-minute pause.
const MAX_COST: u32 = 30;
/// A key that has written nothing for this long is forgotten. Longer than any pause.
const IDLE_TIMEOUT: Duration = Duration::from_secs(6 * 60);

#[derive(Debug)]
pub(crate) struct Throttle {
    reconciles: u32,
    last_write: Instant,
    /// Most keys never get this far, and the garbage collector has a key for each deleted object.
    inspection: Option<Box<Inspection>>,
}

#[derive(Debug)]
struct Inspection {
    history: WriteHistory,
    budget: WriteBudget,
}

/// The key must wait before its next reconcile.
#[derive(Debug)]
pub(crate) struct ThrottlePause<'a> {
    pub(crate) length: Duration,
    /// One of the wasted writes, if this is the first pause since the budget was last full.
    pub(crate) report: Option<&'a LoggedWrite>,
}

impl Throttle {
    pub(crate) fn new(now: Instant) -> Throttle {
        Throttle {
            reconciles: 0,
            last_write: now,
            inspection: None,
        }
    }

    pub(crate) fn is_idle(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.last_write) > IDLE_TIMEOUT
    }

    /// Accounts for the writes of one reconcile. An urgent one is free: when its inputs change, a controller may have to write the same again, as a
    /// ResourceQuota's usage is lowered to the same number each time a pod ends.
    pub(crate) fn charge<'a>(
        &mut self,
        writes: &'a [LoggedWrite],
        is_urgent: bool,
        now: Instant,
    ) -> Option<ThrottlePause<'a>> {
        self.last_write = now;
        self.reconciles = self.reconciles.saturating_add(1);
        if self.reconciles <= UNINSPECTED {
            return None;
        }
        let Inspection { history, budget } = &mut **self.inspection.get_or_insert_with(|| {
            Box::new(Inspection {
                history: WriteHistory::default(),
                budget: WriteBudget::new(LIMITS),
            })
        });
        let wasted = match history.assess(writes) {
            WriteAssessment::Wasted(wasted) => wasted,
            WriteAssessment::Unknown => return None,
            // A stuck object still changes now and then, as when its progress deadline passes. That must not start the burst and the report again.
            WriteAssessment::Progress if budget.is_exhausted(now) => {
                *history = WriteHistory::default();
                return None;
            }
            WriteAssessment::Progress => {
                *self = Throttle::new(now);
                return None;
            }
        };
        let cost = if is_urgent {
            0
        } else if budget.is_exhausted(now) {
            u32::try_from(wasted.len()).unwrap_or(u32::MAX).min(MAX_COST)
        } else {
            // A webhook that fails once for a large batch must not pause the key.
            1
        };
        let is_first = budget.spend(cost, now);
        Some(ThrottlePause {
            length: budget.wait(now)?,
            report: wasted.first().copied().filter(|_| is_first),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::progress::tests::status;

    #[test]
    fn changing_writes_are_never_paused() {
        let now = Instant::now();
        let mut throttle = Throttle::new(now);
        for pass in 0..1000 {
            let flapping = [status(json!({"replicas": pass % 2}))];
            assert!(throttle.charge(&flapping, false, now).is_none());
        }
    }

    #[test]
    fn repeated_writes_are_paused_and_reported_once() {
        let mut now = Instant::now();
        let mut throttle = Throttle::new(now);
        let same = [status(json!({"replicas": 1}))];
        let mut pauses = Vec::new();
        for _ in 0..25 {
            if let Some(pause) = throttle.charge(&same, false, now) {
                pauses.push((pause.length.as_secs(), pause.report.is_some()));
                now += pause.length;
            }
        }
        assert_eq!(pauses, [(10, true), (10, false), (10, false), (10, false)]);
        let many = vec![same[0].clone(); 100];
        assert_eq!(throttle.charge(&many, false, now).unwrap().length.as_secs(), 300);
        assert!(throttle.charge(&[status(json!({"replicas": 2}))], false, now).is_none());
        assert!(throttle.charge(&same, false, now).is_none());
        assert!(throttle.charge(&same, false, now).unwrap().report.is_none());
    }
}
