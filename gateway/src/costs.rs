//! The estimated costs of a routing plan's parts, in bytes of memory or a comparable amount of work.

use std::sync::Arc;

use api::core::v1::{ConfigMap, Secret, Service};
use tenant_isolation::{Budget, Limits};

/// For Ingresses, and separately for Gateway API objects.
pub(crate) const LIMITS: Limits = Limits {
    object: 40 << 20,
    namespace: 160 << 20,
};
/// An action and a connection pool.
pub(crate) const BACKEND: usize = 3 << 10;
/// An entry in a list or map, without its text.
pub(crate) const ENTRY: usize = 128;
/// A copy of the system's CA certificates.
pub(crate) const SYSTEM_CAS: usize = 128 << 10;

/// An object that is parsed, copied or searched for each reference to it.
pub(crate) trait Referenced {
    fn cost(&self) -> usize;
}

impl Referenced for ConfigMap {
    fn cost(&self) -> usize {
        self.data
            .iter()
            .flatten()
            .map(|(key, value)| ENTRY + 2 * (key.len() + value.len()))
            .sum()
    }
}

impl Referenced for Secret {
    fn cost(&self) -> usize {
        self.data
            .iter()
            .flatten()
            .map(|(key, value)| ENTRY + 2 * (key.len() + value.0.len()))
            .sum()
    }
}

impl Referenced for Service {
    fn cost(&self) -> usize {
        8 * self
            .spec
            .as_ref()
            .and_then(|spec| spec.ports.as_ref())
            .map_or(0, Vec::len)
    }
}

/// Looks up an object and pays for it. Above the budget it appears to be missing, and [`Budget::run`] fails.
pub(crate) fn charged<K: Referenced>(budget: &Budget, lookup: impl FnOnce() -> Option<Arc<K>>) -> Option<Arc<K>> {
    budget.check().ok()?;
    lookup().filter(|object| budget.charge(object.cost()).is_ok())
}
