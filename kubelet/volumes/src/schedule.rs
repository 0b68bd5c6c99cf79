//! Schedules the setup and refresh of each of a pod's volumes. Pure: time is passed in.

use super::set_up::VolumeValidity;
use daemon::backoff::Backoff;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Initial and maximum backoff for a volume that the pod is waiting for.
const SETUP_BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// The same for a volume that is set up but failed to refresh.
const REFRESH_BACKOFF: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(60));
/// Avoids a busy loop on content that is already stale when fetched.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Debug)]
struct VolumeScheduleEntry {
    /// The next attempt; `None` if it needs no refresh.
    due: Option<Instant>,
    is_at_work: bool,
    /// `None` until it is set up.
    validity: Option<VolumeValidity>,
    backoff: Backoff,
}

impl VolumeScheduleEntry {
    fn schedule_by(&mut self, time: Instant) {
        self.due = Some(self.due.map_or(time, |due| due.min(time)));
    }
}

/// Keyed by volume name; each has its own due time and backoff.
#[derive(Debug, Default)]
pub(super) struct VolumeSchedule(BTreeMap<String, VolumeScheduleEntry>);

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct DueVolumes {
    pub due: Vec<String>,
    /// When the next volume is due.
    pub wake_at: Option<Instant>,
}

impl VolumeSchedule {
    /// Adds a volume, due immediately, unless it is known. An earlier kubelet may have set it up.
    pub(super) fn add(&mut self, name: &str, is_set_up: bool, now: Instant) {
        self.0.entry(name.to_owned()).or_insert_with(|| {
            let (first, last) = if is_set_up { REFRESH_BACKOFF } else { SETUP_BACKOFF };
            VolumeScheduleEntry {
                due: Some(now),
                is_at_work: false,
                validity: is_set_up.then_some(VolumeValidity::PERIODIC),
                backoff: Backoff::new(first, last),
            }
        });
    }

    pub(super) fn next(&self, now: Instant) -> DueVolumes {
        let mut next = DueVolumes::default();
        for (name, entry) in self.0.iter().filter(|(_, entry)| !entry.is_at_work) {
            match entry.due {
                Some(due) if due <= now => next.due.push(name.clone()),
                Some(due) => next.wake_at = Some(next.wake_at.map_or(due, |at| at.min(due))),
                None => {}
            }
        }
        // Only some may start at once, and retries must not keep the others waiting.
        next.due.sort_by_cached_key(|name| self.0[name].due);
        next
    }

    pub(super) fn mark_started(&mut self, name: &str) {
        if let Some(entry) = self.0.get_mut(name) {
            (entry.is_at_work, entry.due) = (true, None);
        }
    }

    pub(super) fn record_success(&mut self, name: &str, validity: VolumeValidity, now: Instant) {
        if let Some(entry) = self.0.get_mut(name) {
            entry.is_at_work = false;
            entry.validity = Some(validity);
            entry.backoff = Backoff::new(REFRESH_BACKOFF.0, REFRESH_BACKOFF.1);
            if let VolumeValidity::For(time) | VolumeValidity::AsCertificates(time) = validity {
                entry.schedule_by(now + time.max(MIN_REFRESH_INTERVAL));
            }
        }
    }

    pub(super) fn record_failure(&mut self, name: &str, now: Instant) {
        if let Some(entry) = self.0.get_mut(name) {
            entry.is_at_work = false;
            let pause = entry.backoff.next_delay();
            entry.schedule_by(now + pause);
        }
    }

    /// Marks the volumes as due that have certificates or may be waiting for them. The delay merges bursts of changes.
    pub(super) fn on_certificate_change(&mut self, now: Instant) {
        let all = self.0.values_mut();
        all.filter(|entry| matches!(entry.validity, None | Some(VolumeValidity::AsCertificates(_))))
            .for_each(|entry| entry.schedule_by(now + MIN_REFRESH_INTERVAL));
    }

    /// Marks all volumes that can change as due.
    pub(super) fn on_pod_change(&mut self, now: Instant) {
        let all = self.0.values_mut();
        all.filter(|entry| entry.validity != Some(VolumeValidity::Always))
            .for_each(|entry| entry.schedule_by(now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn next(due: &[&str], wake_at: Option<Instant>) -> DueVolumes {
        DueVolumes {
            due: due.iter().map(|name| (*name).to_owned()).collect(),
            wake_at,
        }
    }

    #[test]
    fn volumes_are_scheduled_independently() {
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let mut all = VolumeSchedule::default();
        for name in ["driver", "facts", "scratch", "secret", "token"] {
            all.add(name, false, start);
        }
        assert_eq!(
            all.next(start),
            next(&["driver", "facts", "scratch", "secret", "token"], None)
        );
        for name in ["driver", "facts", "scratch", "secret", "token"] {
            all.mark_started(name);
        }
        assert_eq!(all.next(after(9)), next(&[], None), "nothing is begun twice");
        all.record_success("scratch", VolumeValidity::Always, start);
        all.record_success("facts", VolumeValidity::AsPod, start);
        assert_eq!(
            all.next(after(9999)),
            next(&[], None),
            "what does not change wakes nobody"
        );
        all.record_success("secret", VolumeValidity::For(Duration::from_secs(60)), start);
        all.record_success("token", VolumeValidity::For(Duration::from_secs(12)), start);
        // The driver hangs.
        assert_eq!(all.next(after(1)), next(&[], Some(after(12))));
        assert_eq!(all.next(after(12)), next(&["token"], Some(after(60))));
        all.mark_started("token");
        all.record_success("token", VolumeValidity::For(Duration::ZERO), after(12));
        assert_eq!(all.next(after(12)), next(&[], Some(after(13))), "never without a pause");

        all.on_pod_change(after(12));
        assert_eq!(all.next(after(12)), next(&["facts", "secret", "token"], None));
        all.record_success("driver", VolumeValidity::PERIODIC, after(12));
        let again = all.next(after(12)).due;
        assert!(
            again.contains(&"driver".to_owned()),
            "the pod changed while it was worked on"
        );
    }

    #[test]
    fn failure_backs_off_only_its_own_volume() {
        let start = Instant::now();
        let pauses = |is_set_up: bool, count: usize| -> Vec<Duration> {
            let (mut all, mut now) = (VolumeSchedule::default(), start);
            all.add("good", true, start);
            all.mark_started("good");
            all.record_success("good", VolumeValidity::Always, start);
            all.add("bad", is_set_up, start);
            let mut found = Vec::new();
            for _ in 0..count {
                assert_eq!(all.next(now), next(&["bad"], None));
                all.mark_started("bad");
                all.record_failure("bad", now);
                let at = all.next(now).wake_at.unwrap_or(now);
                found.push(at - now);
                now = at;
            }
            found
        };
        for (is_set_up, expected) in [(false, [1, 2, 4, 8, 16, 30, 30]), (true, [5, 10, 20, 40, 60, 60, 60])] {
            for (found, expected) in pauses(is_set_up, expected.len()).into_iter().zip(expected) {
                let part = found.as_secs_f64() / f64::from(expected);
                assert!((0.8..=1.2).contains(&part), "{is_set_up}: {found:?} for {expected} s");
            }
        }
    }

    #[test]
    fn success_resets_the_backoff() {
        let start = Instant::now();
        let mut all = VolumeSchedule::default();
        all.add("v", false, start);
        for _ in 0..5 {
            all.mark_started("v");
            all.record_failure("v", start);
        }
        all.mark_started("v");
        all.record_success("v", VolumeValidity::PERIODIC, start);
        assert_eq!(all.next(start), next(&[], Some(start + Duration::from_secs(60))));
        all.mark_started("v");
        all.record_failure("v", start);
        let pause = all.next(start).wake_at.unwrap_or(start) - start;
        assert!(pause <= Duration::from_secs(6), "{pause:?}");
    }
}
