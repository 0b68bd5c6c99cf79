//! Keeps one object, namespace or client from exhausting a daemon that serves all of them.
//!
//! [`Budget`] limits the cost of planning an object, [`contain_panic`] fails only the object that triggers a bug,
//! [`KeyedSemaphore`] limits concurrent work, and [`FairQueue`] shares workers among namespaces.

mod budget;
mod fair_queue;
mod semaphore;

pub use budget::{Budget, Limits, NamespaceBudgets, Rejection, contain_panic};
pub use fair_queue::FairQueue;
pub use semaphore::KeyedSemaphore;
