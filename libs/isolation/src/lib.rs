//! Keeps one object, namespace or client from exhausting a daemon that serves all of them.
//!
//! [`Budget`] limits the cost of planning an object, [`contain_panic`] fails only the object that triggers a bug, and
//! [`KeyedSemaphore`] limits concurrent work.

mod budget;
mod semaphore;

pub use budget::{Budget, Limits, NamespaceBudgets, Rejection, contain_panic};
pub use semaphore::KeyedSemaphore;
