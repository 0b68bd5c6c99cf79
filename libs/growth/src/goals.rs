//! Decides whether measured costs meet the goals.

use crate::Cost;

/// The memory that one object may cost a daemon.
pub const MAX_PEAK_BYTES: u64 = 64 << 20;

struct WorkGoal {
    unit: &'static str,
    read: fn(&Cost) -> u64,
    /// The allowed factor for ten times the size.
    factor: u64,
    /// Up to this cost, some tens of milliseconds in a release build, any growth is allowed.
    floor: u64,
}

/// Work above this multiple of the floor fails even if it is linear.
const CEILING: u64 = 100;

const WORK_GOALS: [WorkGoal; 3] = [
    WorkGoal {
        unit: "allocations",
        read: |cost| cost.allocations,
        factor: 12,
        floor: 300_000,
    },
    WorkGoal {
        unit: "allocated bytes",
        read: |cost| cost.allocated_bytes,
        factor: 25,
        floor: 128 << 20,
    },
    WorkGoal {
        unit: "steps",
        read: |cost| cost.steps,
        factor: 25,
        floor: 1_500_000,
    },
];

/// The goal that `cost` misses. `smaller` is the cost at a tenth of the size or more.
pub(crate) fn missed(smaller: Option<&Cost>, cost: &Cost, max_peak_bytes: u64) -> Option<String> {
    if cost.peak_bytes > max_peak_bytes {
        return Some(format!("peak memory is {} MiB", cost.peak_bytes >> 20));
    }
    WORK_GOALS.iter().find_map(|goal| {
        let after = (goal.read)(cost);
        if after > goal.floor * CEILING {
            return Some(format!("{after} {}", goal.unit));
        }
        let before = (goal.read)(smaller?);
        (after > goal.floor && after > before * goal.factor)
            .then(|| format!("{} grew from {before} to {after}", goal.unit))
    })
}

/// Whether the work beyond that for the seed grows fast enough to justify a larger object.
pub(crate) fn looks_superlinear(seed: &Cost, smaller: &Cost, cost: &Cost, size: usize) -> bool {
    let added_peak = |cost: &Cost| cost.peak_bytes.saturating_sub(seed.peak_bytes);
    if size < 1_000 && added_peak(cost) > added_peak(smaller) * 13 + (128 << 10) {
        return true;
    }
    WORK_GOALS.iter().any(|goal| {
        let added = |cost| (goal.read)(cost).saturating_sub((goal.read)(seed));
        // In a small object, linear work still hides most of a quadratic term.
        let factor = if size < 1_000 { goal.factor.min(13) } else { goal.factor };
        added(cost) > added(smaller) * factor + goal.floor / 1_000
    })
}
