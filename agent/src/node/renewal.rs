//! Starts the renewals that cannot wait for the daily timer. The others are left to it, because its random delay keeps all
//! nodes from restarting their gateways at once. keelson-renew.service does the work, in a tighter sandbox.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;
use daemon::backoff::BackoffSchedule;
use keelson_host::config::render::PKI_DIR;
use keelson_host::node::renewal::{self, TIMER};
use keelson_host::node::units;
use keelson_host::system::host;
use time::OffsetDateTime;

use super::metrics::Metrics;

const FIRST_RETRY: Duration = Duration::from_secs(15);

#[derive(Default)]
pub(super) struct RenewalScheduler {
    attempts: u32,
    last_start: Option<Instant>,
}

impl RenewalScheduler {
    pub(super) fn start_if_due(&mut self, metrics: &Metrics) -> Result<()> {
        let now = OffsetDateTime::now_utc();
        let (_, left) = renewal::next_to_expire(Path::new(PKI_DIR), now)?;
        let lifetime = renewal::lifetime()?;
        metrics.certificate_expiry.set((now + left).unix_timestamp());
        metrics.renewal_late.set(lifetime.is_late(left).into());
        // After an interrupted renewal, short certificates that are still in use may expire before the timer runs.
        let is_needed = lifetime.is_urgent(left) || (lifetime.is_configured() && units::any_has_stale_credentials());
        // An operator who has disabled the timer manages the certificates.
        if !is_needed || !TIMER.is_enabled() {
            *self = Self::default();
            return Ok(());
        }
        let delay = retry_delay(self.attempts, lifetime.duration(), left);
        if self.last_start.is_some_and(|start| start.elapsed() < delay) {
            return Ok(());
        }
        self.attempts += 1;
        self.last_start = Some(Instant::now());
        metrics.renewals_started.inc();
        host::run("systemctl", &["start", "--no-block", TIMER.name]).map(drop)
    }
}

/// A failed renewal backs off, except around the expiry.
fn retry_delay(attempts: u32, lifetime: time::Duration, left: time::Duration) -> Duration {
    let longest = (lifetime.min(left.abs()) / 25_u8).min(time::Duration::HOUR);
    BackoffSchedule::new(FIRST_RETRY, longest.unsigned_abs()).delay_after(attempts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retries_back_off_except_around_the_expiry() {
        for (minutes_left, expected_seconds) in [(40_000, 3600), (25, 60), (-25, 60), (-40_000, 3600)] {
            let delay = retry_delay(20, time::Duration::days(365), time::Duration::minutes(minutes_left));
            assert_eq!(delay.as_secs(), expected_seconds, "{minutes_left}");
        }
    }
}
