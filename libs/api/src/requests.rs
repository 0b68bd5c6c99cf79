//! Aggregates the requests of a pod's containers, generic over the representation. Quotas use it with JSON,
//! `placement_rules::requests` with typed objects.

/// Resource amounts that combine element-wise.
pub trait SummableAmounts: Default {
    fn add(&mut self, other: &Self);

    /// Like `add`, but may skip the resources that `self` lacks, so that its cost does not depend on `other`.
    fn add_to_existing(&mut self, other: &Self) {
        self.add(other);
    }

    /// Sets each amount to the maximum of itself and the amount in `other`.
    fn raise_to(&mut self, other: &Self);
}

impl SummableAmounts for i64 {
    fn add(&mut self, other: &Self) {
        *self = self.saturating_add(*other);
    }

    fn raise_to(&mut self, other: &Self) {
        *self = (*self).max(*other);
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ContainerLifetime {
    /// A regular container.
    Always,
    /// A sidecar: runs from its turn in the init sequence onwards (KEP-753).
    Sidecar,
    /// A regular init container.
    Init,
}

impl ContainerLifetime {
    /// Classifies an init container by its `restartPolicy`.
    pub fn for_init_container(restart_policy: Option<&str>) -> Self {
        match restart_policy {
            Some("Always") => Self::Sidecar,
            _ => Self::Init,
        }
    }
}

/// The peak demand of the containers, given in order: all long-running ones together, or an init container with the
/// sidecars before it.
pub fn aggregate<A: SummableAmounts>(containers: impl IntoIterator<Item = (ContainerLifetime, A)>) -> A {
    let (mut running, mut sidecars, mut peak) = (A::default(), A::default(), A::default());
    for (runs, mut own) in containers {
        match runs {
            ContainerLifetime::Always => running.add(&own),
            ContainerLifetime::Sidecar => sidecars.add(&own),
            ContainerLifetime::Init => {
                // The sidecars' other resources peak at the end, when all of them run.
                own.add_to_existing(&sidecars);
                peak.raise_to(&own);
            }
        }
    }
    running.add(&sidecars);
    peak.raise_to(&running);
    peak
}

/// The effective resources during an in-place resize: the maximum of desired, allocated and actual. An infeasible
/// desired amount is ignored (KEP-1287).
pub fn effective_during_resize<A: SummableAmounts>(
    wanted: A,
    held: impl IntoIterator<Item = A>,
    is_infeasible: bool,
) -> A {
    let mut peak = if is_infeasible { A::default() } else { wanted };
    for held in held {
        peak.raise_to(&held);
    }
    peak
}

/// Whether a pod-level value overrides the containers' sum for this resource (KEP-2837).
pub fn is_pod_level_resource(name: &str) -> bool {
    matches!(name, "cpu" | "memory") || name.starts_with("hugepages-")
}

#[cfg(test)]
mod tests {
    use super::ContainerLifetime::{Always, Init, Sidecar};
    use super::*;

    #[test]
    fn aggregate_is_the_peak_concurrent_demand() {
        for (containers, expected) in [
            (&[][..], 0),
            (&[(Always, 2), (Always, 3)], 5),
            (&[(Init, 4), (Init, 6), (Always, 5)], 6),
            (&[(Sidecar, 1), (Init, 6), (Always, 5)], 7),
            (&[(Init, 6), (Sidecar, 1), (Always, 5)], 6),
            (&[(Sidecar, 1), (Sidecar, 2), (Always, 5)], 8),
        ] {
            assert_eq!(aggregate(containers.iter().copied()), expected, "{containers:?}");
        }
    }

    #[test]
    fn resize_counts_from_request_until_release() {
        for (wanted, granted, has, is_infeasible, expected) in [
            (2, 1, 1, false, 2),
            (1, 1, 2, false, 2),
            (100, 1, 1, true, 1),
            (1, 3, 2, true, 3),
        ] {
            assert_eq!(effective_during_resize(wanted, [granted, has], is_infeasible), expected);
        }
    }
}
