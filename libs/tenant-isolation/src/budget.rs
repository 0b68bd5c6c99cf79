//! Limits on the estimated cost of each object and namespace in one plan.
//!
//! Costs are counted and not timed, so that the result does not depend on a node's load.

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, Hash, RandomState};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;

/// In a unit that the planner chooses. What a rejected object has used still counts, so `namespace` must be a multiple
/// of `object` for that object to fail alone.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub object: usize,
    pub namespace: usize,
}

/// Why an object is left out of a plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Rejection {
    ObjectLimit,
    NamespaceLimit,
    Panic,
    Undecodable,
}

impl Rejection {
    /// The reason for an event or a condition.
    pub fn reason(self) -> &'static str {
        match self {
            Self::ObjectLimit | Self::NamespaceLimit => "LimitExceeded",
            Self::Panic | Self::Undecodable => "InternalError",
        }
    }

    /// The cause and its remedy. `counted` names the costly parts, such as "ports and endpoints".
    pub fn describe(self, counted: &str) -> String {
        match self {
            Self::ObjectLimit => format!("its {counted} exceed the limit for one object; remove some, or split it"),
            Self::NamespaceLimit => format!(
                "the {counted} in its namespace exceed the limit; remove some, or move objects to another namespace"
            ),
            Self::Panic => "processing it caused an internal error; report this bug with the daemon's log".to_owned(),
            Self::Undecodable => "some of its fields cannot be decoded; correct them, or create it again".to_owned(),
        }
    }
}

/// Turns a panic into an error. The caller must discard whatever `work` may have left incomplete.
pub fn contain_panic<T>(work: impl FnOnce() -> T) -> Result<T, Rejection> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|_| Rejection::Panic)
}

#[derive(Debug, Default)]
struct Account {
    used: Cell<usize>,
    /// Hashes of the shared items that are paid for.
    shared: RefCell<HashSet<u64>>,
}

impl Account {
    fn total_with(&self, cost: usize, item: Option<u64>) -> usize {
        if item.is_some_and(|item| self.shared.borrow().contains(&item)) {
            return self.used.get();
        }
        self.used.get().saturating_add(cost)
    }

    fn add(&self, cost: usize, item: Option<u64>) {
        self.used.set(self.total_with(cost, item));
        self.shared.borrow_mut().extend(item);
    }
}

/// The budgets of one plan. Plan the oldest objects first, so that a new one cannot displace them.
#[derive(Debug)]
pub struct NamespaceBudgets {
    limits: Limits,
    accounts: RefCell<HashMap<String, Rc<Account>>>,
    hasher: RandomState,
}

impl NamespaceBudgets {
    pub fn new(limits: Limits) -> Self {
        Self {
            limits,
            accounts: RefCell::default(),
            hasher: RandomState::new(),
        }
    }

    /// The budget for one more object in a namespace.
    pub fn for_object(&self, namespace: &str) -> Budget {
        Budget {
            limits: self.limits,
            object: Account::default(),
            namespace: self
                .accounts
                .borrow_mut()
                .entry(namespace.to_owned())
                .or_default()
                .clone(),
            hasher: self.hasher.clone(),
            rejection: Cell::new(None),
        }
    }
}

/// The budget of one object. After one refused charge, all later ones are refused too.
#[derive(Debug)]
pub struct Budget {
    limits: Limits,
    object: Account,
    namespace: Rc<Account>,
    hasher: RandomState,
    rejection: Cell<Option<Rejection>>,
}

impl Budget {
    /// Pays for work before it is done. A refused charge costs nothing.
    pub fn charge(&self, cost: usize) -> Result<(), Rejection> {
        self.charge_item(cost, None)
    }

    /// Pays for something that is built once, however often the object and its namespace use it.
    pub fn charge_shared(&self, item: impl Hash, cost: usize) -> Result<(), Rejection> {
        self.charge_item(cost, Some(self.hasher.hash_one(item)))
    }

    fn charge_item(&self, cost: usize, item: Option<u64>) -> Result<(), Rejection> {
        self.check()?;
        if self.object.total_with(cost, item) > self.limits.object {
            self.rejection.set(Some(Rejection::ObjectLimit));
        } else if self.namespace.total_with(cost, item) > self.limits.namespace {
            self.rejection.set(Some(Rejection::NamespaceLimit));
        } else {
            self.object.add(cost, item);
            self.namespace.add(cost, item);
        }
        self.check()
    }

    /// Fails if a charge was refused.
    pub fn check(&self) -> Result<(), Rejection> {
        self.rejection.get().map_or(Ok(()), Err)
    }

    /// Plans the object. Fails if `plan` panics or a charge is refused, even if `plan` ignores the refusal.
    pub fn run<T>(&self, plan: impl FnOnce() -> Result<T, Rejection>) -> Result<T, Rejection> {
        let planned = contain_panic(plan)??;
        self.check()?;
        Ok(planned)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: Limits = Limits {
        object: 10,
        namespace: 20,
    };

    #[test]
    fn objects_and_namespaces_are_limited() {
        let budgets = NamespaceBudgets::new(LIMITS);
        for (namespace, cost, expected) in [
            ("a", 10, Ok(())),
            ("a", usize::MAX, Err(Rejection::ObjectLimit)),
            ("a", 9, Ok(())),
            ("a", 2, Err(Rejection::NamespaceLimit)),
            ("a", 1, Ok(())),
            ("b", 10, Ok(())),
        ] {
            assert_eq!(
                budgets.for_object(namespace).charge(cost),
                expected,
                "{namespace} {cost}"
            );
        }
    }

    #[test]
    fn shared_item_counts_once_for_the_namespace_and_for_each_object() {
        let budgets = NamespaceBudgets::new(LIMITS);
        for _ in 0..5 {
            let budget = budgets.for_object("a");
            let results = ["x", "x", "y"].map(|item| budget.charge_shared(item, 6));
            assert_eq!(results, [Ok(()), Ok(()), Err(Rejection::ObjectLimit)]);
        }
    }

    #[test]
    fn panic_or_ignored_refusal_rejects_the_object() {
        let budget = NamespaceBudgets::new(LIMITS).for_object("a");
        assert_eq!(budget.run::<()>(|| panic!("a bug")), Err(Rejection::Panic));
        assert_eq!(
            budget.run(|| Ok(budget.charge(11).is_ok())),
            Err(Rejection::ObjectLimit)
        );
    }
}
