//! A list of shared values that does not keep them alive.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;

#[derive(Debug)]
pub(crate) struct WeakList<T>(Mutex<Vec<Weak<T>>>);

impl<T> WeakList<T> {
    pub(crate) const fn new() -> Self {
        Self(Mutex::new(Vec::new()))
    }

    /// Lists `value` until the returned pointer and its clones are dropped.
    pub(crate) fn add(&self, value: T) -> Arc<T> {
        let value = Arc::new(value);
        let mut all = self.0.lock();
        // Prune only when the list would otherwise grow, so that most calls do not scan it.
        if all.len() == all.capacity() {
            all.retain(|value| value.strong_count() > 0);
        }
        all.push(Arc::downgrade(&value));
        value
    }

    pub(crate) fn live(&self) -> Vec<Arc<T>> {
        self.0.lock().iter().filter_map(Weak::upgrade).collect()
    }
}
