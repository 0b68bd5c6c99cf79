//! API request metrics, under client-go's names.

use client::ResponseObserver;
use prometheus::{HistogramVec, IntCounterVec};
use std::time::Duration;
use tonic::Code;

#[derive(Clone, Debug)]
pub struct RestClientMetrics {
    /// `rest_client_requests_total{code,method}`.
    pub requests: IntCounterVec,
    /// `rest_client_request_duration_seconds{verb}`.
    pub duration: HistogramVec,
}

impl ResponseObserver for RestClientMetrics {
    fn on_response(&self, method: &str, status: Option<Code>, took: Duration) {
        let (verb, code) = (verb(method), code(status));
        self.requests.with_label_values(&[code, verb]).inc();
        // For a watch, this is the time until it starts.
        self.duration.with_label_values(&[verb]).observe(took.as_secs_f64());
    }
}

/// The equivalent HTTP method.
fn verb(method: &str) -> &'static str {
    match method {
        "Create" => "POST",
        "Patch" => "PATCH",
        "Delete" | "DeleteCollection" => "DELETE",
        _ if method.starts_with("Update") => "PUT",
        _ => "GET",
    }
}

/// The equivalent HTTP status.
fn code(status: Option<Code>) -> &'static str {
    match status {
        None => "<error>",
        Some(Code::Ok) => "200",
        Some(Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange) => "400",
        Some(Code::Unauthenticated) => "401",
        Some(Code::PermissionDenied) => "403",
        Some(Code::NotFound) => "404",
        Some(Code::AlreadyExists | Code::Aborted) => "409",
        Some(Code::ResourceExhausted) => "429",
        Some(Code::Unavailable) => "503",
        Some(Code::DeadlineExceeded) => "504",
        Some(_) => "500",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::Metrics;

    #[test]
    fn calls_are_counted_as_requests() -> anyhow::Result<()> {
        let registry = prometheus::Registry::new();
        let metrics = Metrics::new(&registry)?.client.clone();
        metrics.on_response("Get", Some(Code::NotFound), Duration::ZERO);
        metrics.on_response("UpdateStatuses", Some(Code::Ok), Duration::from_secs(1));
        metrics.on_response("Create", None, Duration::ZERO);
        let text = String::from_utf8(daemon::metrics::render(&registry))?;
        for line in [
            "rest_client_requests_total{code=\"404\",method=\"GET\"} 1",
            "rest_client_requests_total{code=\"200\",method=\"PUT\"} 1",
            "rest_client_requests_total{code=\"<error>\",method=\"POST\"} 1",
            "rest_client_request_duration_seconds_sum{verb=\"PUT\"} 1",
        ] {
            assert!(text.lines().any(|found| found == line), "{line}\n{text}");
        }
        Ok(())
    }
}
