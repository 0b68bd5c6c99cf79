//! The reconciler framework: a work queue, a runner, and tracking of a controller's own writes.
//!
//! It decides *when* a key is reconciled: deduplication, no concurrent reconciles of one key, timers, backoff, the
//! write budget, metrics. It reads no cache and writes nothing but the event for an exhausted budget. A controller
//! supplies keys and one function. The function is not told what triggered a key, so the first reconcile after a
//! restart takes the same path as any other.

pub mod budget;
mod metrics;
mod progress;
mod queue;
mod report;
mod runner;
mod slow_start;
mod throttle;
mod writes;

pub use metrics::WorkqueueMetrics;
pub use queue::{Queue, QueueKey};
pub use report::WRITE_BUDGET_EXHAUSTED;
pub use runner::{Action, Error, run};
pub use slow_start::slow_start;
pub use writes::Expectations;
