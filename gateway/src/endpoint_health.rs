//! The failing endpoints of a backend. They are tried last (outlier ejection), and those that stay unreachable although
//! they are ready are reported in an event on their Service.

use std::collections::HashMap;
use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// How long an endpoint is ejected after a failed connection.
const CONNECT_FAILURE_EJECTION: Duration = Duration::from_secs(5);
/// The number of consecutive error responses that eject an endpoint, and for how long.
pub(crate) const MAX_CONSECUTIVE_ERRORS: u32 = 5;
const ERROR_EJECTION: Duration = Duration::from_secs(30);
/// Errors that are further apart do not count as consecutive.
const ERROR_WINDOW: Duration = Duration::from_secs(60);
/// A pod that is stopping or restarting leaves the endpoints within this time.
const MIN_OUTAGE: Duration = Duration::from_secs(30);
/// An endpoint's failures are forgotten after this time without another.
const RETENTION: Duration = Duration::from_mins(2);
const REPORT_INTERVAL: Duration = Duration::from_mins(5);
/// A TLS error can quote the names in an endpoint's certificate.
const MAX_ERROR_CHARS: usize = 256;

#[derive(Debug, Default)]
pub(crate) struct EndpointHealth {
    state: Mutex<State>,
    /// The size of `failing`. It is usually zero, which requests can see without taking the lock.
    failing_count: AtomicUsize,
}

#[derive(Debug, Default)]
struct State {
    failing: HashMap<SocketAddr, Failures>,
    reported_at: Option<Instant>,
}

#[derive(Debug)]
struct Failures {
    error_responses: u32,
    last: Instant,
    ejected_until: Instant,
    /// The time and error of the first failed connection since the last response.
    outage: Option<(Instant, String)>,
}

impl EndpointHealth {
    pub(crate) fn record_connect_failure(&self, endpoint: SocketAddr, error: &dyn Display, now: Instant) {
        self.update(endpoint, now, |failures| {
            failures.ejected_until = now + CONNECT_FAILURE_EJECTION;
            failures
                .outage
                .get_or_insert_with(|| (now, error.to_string().chars().take(MAX_ERROR_CHARS).collect()));
        });
    }

    pub(crate) fn record_error_response(&self, endpoint: SocketAddr, now: Instant) {
        self.update(endpoint, now, |failures| {
            failures.outage = None;
            failures.error_responses += 1;
            if failures.error_responses >= MAX_CONSECUTIVE_ERRORS {
                failures.error_responses = 0;
                failures.ejected_until = now + ERROR_EJECTION;
            }
        });
    }

    pub(crate) fn record_success(&self, endpoint: SocketAddr) {
        if self.failing_count() > 0 {
            let failing = &mut self.state.lock().failing;
            failing.remove(&endpoint);
            self.failing_count.store(failing.len(), Ordering::Relaxed);
        }
    }

    /// A TCP connection ends an outage, but says nothing about the endpoint's responses.
    pub(crate) fn record_connection(&self, endpoint: SocketAddr) {
        if self.failing_count() == 0 {
            return;
        }
        let failing = &mut self.state.lock().failing;
        let Some(failures) = failing.get_mut(&endpoint) else {
            return;
        };
        failures.outage = None;
        let is_ejected_for_errors = failures.ejected_until > failures.last + CONNECT_FAILURE_EJECTION;
        if failures.error_responses == 0 && !is_ejected_for_errors {
            failing.remove(&endpoint);
            self.failing_count.store(failing.len(), Ordering::Relaxed);
        }
    }

    fn update(&self, endpoint: SocketAddr, now: Instant, change: impl FnOnce(&mut Failures)) {
        let failing = &mut self.state.lock().failing;
        let failures = failing.entry(endpoint).or_insert(Failures {
            error_responses: 0,
            last: now,
            ejected_until: now,
            outage: None,
        });
        if now - failures.last >= ERROR_WINDOW {
            failures.error_responses = 0;
        }
        if now - failures.last >= RETENTION {
            failures.outage = None;
        }
        failures.last = now;
        change(failures);
        self.failing_count.store(failing.len(), Ordering::Relaxed);
    }

    /// No more endpoints than these are ejected.
    pub(crate) fn failing_count(&self) -> usize {
        self.failing_count.load(Ordering::Relaxed)
    }

    pub(crate) fn sort_ejected_last(&self, endpoints: &mut [SocketAddr]) {
        if self.failing_count() > 0 {
            let (failing, now) = (&self.state.lock().failing, Instant::now());
            endpoints.sort_by_key(|endpoint| failing.get(endpoint).is_some_and(|found| found.ejected_until > now));
        }
    }

    /// One of the sorted `ready` endpoints that stays unreachable, with its first error, unless one was reported
    /// recently.
    pub(crate) fn take_report(&self, ready: &[SocketAddr], now: Instant) -> Option<(SocketAddr, String)> {
        let mut state = self.state.lock();
        // A pod that was unready in between starts again.
        state
            .failing
            .retain(|endpoint, failures| now - failures.last < RETENTION && ready.binary_search(endpoint).is_ok());
        self.failing_count.store(state.failing.len(), Ordering::Relaxed);
        if state.reported_at.is_some_and(|time| now - time < REPORT_INTERVAL) {
            return None;
        }
        let report = state.failing.iter().find_map(|(endpoint, failures)| {
            let (start, error) = failures.outage.as_ref()?;
            (failures.last - *start >= MIN_OUTAGE).then(|| (*endpoint, error.clone()))
        })?;
        state.reported_at = Some(now);
        Some(report)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_sign_of_life_ends_an_outage() {
        let endpoint: SocketAddr = "10.0.0.1:80".parse().unwrap();
        for sign in ["success", "error response", "connection"] {
            let (health, start) = (EndpointHealth::default(), Instant::now());
            health.record_connect_failure(endpoint, &"refused", start);
            match sign {
                "success" => health.record_success(endpoint),
                "error response" => health.record_error_response(endpoint, start),
                _ => health.record_connection(endpoint),
            }
            assert_eq!(health.failing_count() == 0, sign != "error response", "{sign}");
            health.record_connect_failure(endpoint, &"refused", start + MIN_OUTAGE);
            assert_eq!(health.take_report(&[endpoint], start + MIN_OUTAGE), None, "{sign}");
        }
    }

    #[test]
    fn connection_does_not_excuse_error_responses() {
        let endpoint: SocketAddr = "10.0.0.1:80".parse().unwrap();
        for errors in [1, MAX_CONSECUTIVE_ERRORS] {
            let health = EndpointHealth::default();
            for _ in 0..errors {
                health.record_error_response(endpoint, Instant::now());
            }
            health.record_connection(endpoint);
            assert_eq!(health.failing_count(), 1, "{errors}");
        }
    }

    #[test]
    fn only_a_lasting_failure_of_a_ready_endpoint_is_reported() {
        let endpoint: SocketAddr = "10.0.0.1:80".parse().unwrap();
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        for (seconds, is_ready, expected) in [
            ([0, 1, 29], true, false),
            ([0, 1, 30], true, true),
            ([0, 1, 30], false, false),
            ([0, 1, 200], true, false),
        ] {
            let health = EndpointHealth::default();
            for second in seconds {
                health.record_connect_failure(endpoint, &"refused", at(second));
            }
            let ready = Vec::from_iter(is_ready.then_some(endpoint));
            let report = |delay| health.take_report(&ready, at(seconds[2] + delay));
            assert_eq!(report(1).is_some(), expected, "{seconds:?} {is_ready}");
            assert_eq!(report(2), None);
        }
    }
}
