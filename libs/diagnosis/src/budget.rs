//! Limits the work of the rules for each namespace, and stops it when the caller is gone.
//!
//! Rules compare objects with each other, so their cost can be the product of several sizes. Once a budget is
//! exhausted, the namespace appears empty, its loops end, and its problems are discarded.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A step is about one comparison of a label or a port.
const STEPS_PER_NAMESPACE: usize = 5_000_000;
const STEPS_PER_POD: usize = 10_000;

/// The steps that a namespace has left.
#[derive(Clone)]
pub(crate) struct StepBudget(Arc<AtomicUsize>);

impl Default for StepBudget {
    fn default() -> Self {
        Self(Arc::new(AtomicUsize::new(STEPS_PER_NAMESPACE)))
    }
}

impl StepBudget {
    pub fn add_pod(&self) {
        // An exhausted budget stays so.
        if self.spend(0) {
            self.0.fetch_add(STEPS_PER_POD, Ordering::Relaxed);
        }
    }

    /// Returns whether the work may be done.
    pub fn spend(&self, steps: usize) -> bool {
        self.0
            .update(Ordering::Relaxed, Ordering::Relaxed, |left| left.saturating_sub(steps))
            > steps
    }

    pub fn exhaust(&self) {
        self.0.store(0, Ordering::Relaxed);
    }
}

/// By namespace. Cluster-scoped objects have no budget, because tenants cannot create them.
#[derive(Clone, Default)]
pub(crate) struct Budgets(pub Arc<BTreeMap<String, StepBudget>>);

impl Budgets {
    /// Returns whether the work may be done.
    pub fn spend(&self, namespace: &str, steps: usize) -> bool {
        self.0.get(namespace).is_none_or(|budget| budget.spend(steps))
    }

    pub fn is_exhausted(&self, namespace: &str) -> bool {
        !self.spend(namespace, 0)
    }

    pub fn exhausted(&self) -> impl Iterator<Item = &String> {
        self.0.keys().filter(|namespace| self.is_exhausted(namespace))
    }
}

/// Exhausts all budgets when dropped.
pub(crate) struct CancelOnDrop(pub Budgets);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        let Budgets(budgets) = &self.0;
        budgets.values().for_each(StepBudget::exhaust);
    }
}
