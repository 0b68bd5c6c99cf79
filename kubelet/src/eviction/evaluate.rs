//! Evaluates observations against thresholds and earlier state, giving the node's conditions and what to reclaim. Pure.

use jiff::{SignedDuration, Timestamp};
use kubelet_base::threshold::{EvictionSignal, EvictionThreshold, PressureCondition};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SignalObservation {
    pub available: i64,
    pub capacity: i64,
}

/// Signals that could not be observed are missing.
pub(crate) type SignalObservations = BTreeMap<EvictionSignal, SignalObservation>;

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ThresholdHistory {
    /// When each threshold was first crossed, by index.
    since: BTreeMap<usize, Timestamp>,
    /// Thresholds past their grace period that are not yet resolved.
    unresolved: BTreeSet<usize>,
    /// When each pressure was last observed.
    seen: BTreeMap<PressureCondition, Timestamp>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct EvictionDecision {
    pub pressures: BTreeSet<PressureCondition>,
    /// The threshold that requires reclaiming now.
    pub reclaim: Option<EvictionThreshold>,
}

/// Whether a threshold is crossed. With `reclaim`, it is raised by the minimum reclaim.
fn is_crossed(threshold: &EvictionThreshold, observations: &SignalObservations, reclaim: bool) -> bool {
    observations.get(&threshold.signal).is_some_and(|observed| {
        let more = threshold
            .reclaim
            .filter(|_| reclaim)
            .map_or(0, |more| more.resolve(observed.capacity));
        observed.available < threshold.floor.resolve(observed.capacity).saturating_add(more)
    })
}

/// Whether no threshold is crossed, counting the minimum reclaim.
pub(crate) fn is_resolved(thresholds: &[EvictionThreshold], observations: &SignalObservations) -> bool {
    !thresholds
        .iter()
        .any(|threshold| is_crossed(threshold, observations, true))
}

/// `transition` is how long a condition stays after the pressure has ended.
pub(crate) fn evaluate_thresholds(
    thresholds: &[EvictionThreshold],
    transition: SignedDuration,
    memory: &mut ThresholdHistory,
    observations: &SignalObservations,
    now: Timestamp,
) -> EvictionDecision {
    let undercut = |(index, threshold): &(usize, &EvictionThreshold)| {
        is_crossed(threshold, observations, false)
            || (memory.unresolved.contains(index) && is_crossed(threshold, observations, true))
    };
    let undercut: Vec<(usize, &EvictionThreshold)> = thresholds.iter().enumerate().filter(undercut).collect();
    memory.since = undercut
        .iter()
        .map(|(index, _)| (*index, memory.since.get(index).copied().unwrap_or(now)))
        .collect();
    for (_, threshold) in &undercut {
        memory.seen.insert(threshold.signal.pressure(), now);
    }
    memory
        .seen
        .retain(|_, at| now == *at || now.duration_since(*at) < transition);
    let is_due = |(index, threshold): &&(usize, &EvictionThreshold)| {
        let since = memory.since.get(index).copied().unwrap_or(now);
        let grace = SignedDuration::try_from(threshold.grace).unwrap_or(SignedDuration::MAX);
        now.duration_since(since) >= grace
    };
    let due: Vec<&(usize, &EvictionThreshold)> = undercut.iter().filter(is_due).collect();
    memory.unresolved = due.iter().map(|(index, _)| *index).collect();
    // Memory comes first because of the OOM killer, and hard thresholds before soft ones.
    let order = |(_, threshold): &&&(usize, &EvictionThreshold)| (threshold.signal.pressure(), !threshold.is_hard());
    EvictionDecision {
        pressures: memory.seen.keys().copied().collect(),
        reclaim: due.iter().min_by_key(order).map(|(_, threshold)| **threshold),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kubelet_base::threshold::ThresholdValue;
    use std::time::Duration;

    const MEMORY: EvictionThreshold = EvictionThreshold {
        signal: EvictionSignal::Memory,
        floor: ThresholdValue::Fixed(100),
        grace: Duration::ZERO,
        reclaim: Some(ThresholdValue::Fixed(50)),
    };
    const SOFT: EvictionThreshold = EvictionThreshold {
        signal: EvictionSignal::Memory,
        floor: ThresholdValue::Fixed(300),
        grace: Duration::from_secs(60),
        reclaim: None,
    };
    const DISK: EvictionThreshold = EvictionThreshold {
        signal: EvictionSignal::NodeFs,
        floor: ThresholdValue::Part(10.0),
        grace: Duration::ZERO,
        reclaim: None,
    };

    /// Each step: second, free memory, free disk out of 1000, then the expected conditions and threshold.
    #[test]
    fn pressure_is_reported_and_reclaimed() {
        let none: &[PressureCondition] = &[];
        let memory = &[PressureCondition::Memory][..];
        let disk = &[PressureCondition::Disk][..];
        let both = &[PressureCondition::Memory, PressureCondition::Disk][..];
        for (what, steps) in [
            (
                "a hard threshold at once, until there is more than it asks for",
                vec![
                    (0, 1000, 500, none, None),
                    (10, 99, 500, memory, Some(MEMORY)),
                    (20, 149, 500, memory, Some(MEMORY)),
                    (30, 1000, 500, memory, None),
                    (40, 149, 500, memory, None),
                ],
            ),
            (
                "a soft one after its time",
                vec![
                    (0, 299, 500, memory, None),
                    (59, 299, 500, memory, None),
                    (60, 299, 500, memory, Some(SOFT)),
                ],
            ),
            (
                "which begins anew when it was well between",
                vec![
                    (0, 299, 500, memory, None),
                    (30, 300, 500, memory, None),
                    (60, 299, 500, memory, None),
                    (119, 299, 500, memory, None),
                    (120, 299, 500, memory, Some(SOFT)),
                ],
            ),
            (
                "memory before disks, and the condition stays for its time",
                vec![
                    (0, 99, 99, both, Some(MEMORY)),
                    (10, 1000, 99, both, Some(DISK)),
                    (299, 1000, 99, both, Some(DISK)),
                    (300, 1000, 99, disk, Some(DISK)),
                    (599, 1000, 100, disk, None),
                    (600, 1000, 100, none, None),
                ],
            ),
        ] {
            let mut history = ThresholdHistory::default();
            for (second, free, disk_free, pressures, reclaim) in steps {
                let observations =
                    [(EvictionSignal::Memory, free), (EvictionSignal::NodeFs, disk_free)].map(|(signal, available)| {
                        let observation = SignalObservation {
                            available,
                            capacity: 1000,
                        };
                        (signal, observation)
                    });
                let verdict = evaluate_thresholds(
                    &[MEMORY, SOFT, DISK],
                    SignedDuration::from_mins(5),
                    &mut history,
                    &observations.into(),
                    Timestamp::from_second(second).unwrap_or_default(),
                );
                let seen: Vec<PressureCondition> = verdict.pressures.into_iter().collect();
                assert_eq!(
                    (seen.as_slice(), verdict.reclaim),
                    (pressures, reclaim),
                    "{what}: after {second} s"
                );
            }
        }
    }

    #[test]
    fn missing_observation_is_not_pressure() {
        let verdict = evaluate_thresholds(
            &[MEMORY],
            SignedDuration::ZERO,
            &mut ThresholdHistory::default(),
            &SignalObservations::new(),
            Timestamp::UNIX_EPOCH,
        );
        assert_eq!(verdict, EvictionDecision::default());
        assert!(is_resolved(&[MEMORY], &SignalObservations::new()));
    }
}
