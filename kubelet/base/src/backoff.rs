//! Exponential backoff: 10 s, doubling up to 5 min, reset after 10 min without a failure. Pure: time is passed in.

use crate::runtime::resources::all_containers;
use api::core::v1::Pod;
use daemon::backoff::BackoffSchedule;
use jiff::{SignedDuration, Timestamp};
use std::time::Duration;

const DELAYS: BackoffSchedule = BackoffSchedule::new(Duration::from_secs(10), Duration::from_secs(300));
const RESET_AFTER: SignedDuration = SignedDuration::from_secs(600);

/// The back-off of one container or image.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RestartBackoff {
    /// The number of consecutive failures, and the time of the last.
    state: Option<(u32, Timestamp)>,
    /// Lowers the maximum delay.
    max: Option<Duration>,
}

impl RestartBackoff {
    pub fn with_max(max: Option<Duration>) -> Self {
        Self { state: None, max }
    }

    /// Records a failure at `at`, which doubles the delay.
    pub fn record_failure(&mut self, at: Timestamp) {
        let failures = match self.state {
            Some((failures, _)) if !self.is_expired(at) => failures.saturating_add(1),
            _ => 1,
        };
        self.state = Some((failures, at));
    }

    pub fn delay(&self) -> Option<SignedDuration> {
        let delay = DELAYS.delay_after(self.state?.0);
        delay.min(self.max.unwrap_or(delay)).try_into().ok()
    }

    /// When the backoff for the last recorded failure ends.
    pub(crate) fn until(&self) -> Option<Timestamp> {
        self.state?.1.checked_add(self.delay()?).ok()
    }

    /// When the backoff ends for an exit at `ended` that has not been recorded yet.
    pub fn until_after(&self, ended: Timestamp) -> Option<Timestamp> {
        let wait = self.delay().filter(|_| !self.is_expired(ended))?;
        ended.checked_add(wait).ok()
    }

    /// Whether the backoff has reset, so that the next failure counts as the first.
    pub(crate) fn is_expired(&self, now: Timestamp) -> bool {
        self.state.is_none_or(|(_, at)| now.duration_since(at) > RESET_AFTER)
    }
}

/// The containers that got another image or other resources, which may be the fix for their failure.
pub fn reset_by_update<'a>(old: &'a Pod, new: &'a Pod) -> impl Iterator<Item = &'a str> {
    let pairs = all_containers(old).zip(all_containers(new));
    pairs
        .filter(|(old, new)| old.image != new.image || old.resources != new.resources)
        .map(|(_, new)| new.name.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doubles_up_to_five_minutes_and_resets() {
        let mut now = Timestamp::UNIX_EPOCH;
        let mut backoff = RestartBackoff::default();
        let mut waits = Vec::new();
        for _ in 0..7 {
            backoff.record_failure(now);
            waits.push(backoff.delay().map_or(0, |wait| wait.as_secs()));
            now = backoff.until().unwrap_or(now);
        }
        assert_eq!(waits, [10, 20, 40, 80, 160, 300, 300]);
        assert!(!backoff.is_expired(now));
        backoff.record_failure(now + SignedDuration::from_secs(601));
        assert_eq!(backoff.delay(), Some(SignedDuration::from_secs(10)));
    }

    #[test]
    fn maximum_also_limits_the_first_delay() {
        for (max, expected) in [(2, [2, 2, 2]), (30, [10, 20, 30])] {
            let mut backoff = RestartBackoff::with_max(Some(Duration::from_secs(max)));
            for expected in expected {
                backoff.record_failure(Timestamp::UNIX_EPOCH);
                assert_eq!(backoff.delay(), Some(SignedDuration::from_secs(expected)));
            }
        }
    }

    #[test]
    fn new_image_or_resources_reset_the_backoff() {
        let pod = |value: &str| -> Pod {
            let containers = serde_json::json!([{"name": "a", "image": value}, {"name": "b"},
                {"name": "c", "resources": {"limits": {"memory": value}}}]);
            api::Object::from_value(serde_json::json!({"spec": {"containers": containers}})).unwrap()
        };
        assert_eq!(Vec::from_iter(reset_by_update(&pod("1"), &pod("2"))), ["a", "c"]);
    }
}
