//! `apiserver_flowcontrol_*`.

use std::time::Duration;

use daemon::metrics::RegistryExt;
use prometheus::{Histogram, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Registry};

use super::dispatch::RejectReason;
use super::shares::SeatBounds;

const BUCKETS: &[f64] = &[0.0, 0.005, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 15.0, 30.0];
const LABELS: &[&str] = &["priority_level", "flow_schema"];

pub(crate) struct FlowControlMetrics {
    refused: IntCounterVec,
    dispatched: IntCounterVec,
    queued: IntGaugeVec,
    running: IntGaugeVec,
    seats: IntGaugeVec,
    waits: HistogramVec,
    runs: HistogramVec,
    limits: [IntGaugeVec; 4],
}

/// Metrics of one FlowSchema at its level.
#[derive(Clone)]
pub(crate) struct FlowSchemaMetrics {
    refused: [IntCounter; 3],
    dispatched: IntCounter,
    queued: IntGauge,
    running: IntGauge,
    seats: IntGauge,
    waits: [Histogram; 2],
    runs: Histogram,
}

/// Counts a request as queued until dropped.
pub(crate) struct QueuedGuard(IntGauge);

impl QueuedGuard {
    pub(crate) fn new(gauge: &IntGauge) -> Self {
        gauge.inc();
        Self(gauge.clone())
    }
}

impl Drop for QueuedGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}

impl FlowControlMetrics {
    pub(crate) fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        let level = &LABELS[..1];
        Ok(Self {
            refused: registry.int_counter_vec(
                "apiserver_flowcontrol_rejected_requests_total",
                "Requests rejected by priority and fairness.",
                &["priority_level", "flow_schema", "reason"],
            )?,
            dispatched: registry.int_counter_vec(
                "apiserver_flowcontrol_dispatched_requests_total",
                "Requests dispatched by priority and fairness.",
                LABELS,
            )?,
            queued: registry.int_gauge_vec(
                "apiserver_flowcontrol_current_inqueue_requests",
                "Requests currently waiting in a queue.",
                LABELS,
            )?,
            running: registry.int_gauge_vec(
                "apiserver_flowcontrol_current_executing_requests",
                "Requests currently executing; watches count until they are established.",
                LABELS,
            )?,
            seats: registry.int_gauge_vec(
                "apiserver_flowcontrol_current_executing_seats",
                "Seats occupied by executing requests.",
                LABELS,
            )?,
            waits: registry.histogram_vec(
                "apiserver_flowcontrol_request_wait_duration_seconds",
                "Time that requests waited.",
                BUCKETS,
                &["priority_level", "flow_schema", "execute"],
            )?,
            runs: registry.histogram_vec(
                "apiserver_flowcontrol_request_execution_seconds",
                "Execution time of requests after dispatch.",
                BUCKETS,
                LABELS,
            )?,
            limits: [
                registry.int_gauge_vec(
                    "apiserver_flowcontrol_nominal_limit_seats",
                    "Nominal seats of a priority level, without lending or borrowing.",
                    level,
                )?,
                registry.int_gauge_vec(
                    "apiserver_flowcontrol_lower_limit_seats",
                    "Lower bound on the seats of a priority level.",
                    level,
                )?,
                registry.int_gauge_vec(
                    "apiserver_flowcontrol_upper_limit_seats",
                    "Upper bound on the seats of a priority level.",
                    level,
                )?,
                registry.int_gauge_vec(
                    "apiserver_flowcontrol_current_limit_seats",
                    "Current seats of a priority level.",
                    level,
                )?,
            ],
        })
    }

    /// Records the seat bounds of a level.
    pub(crate) fn bounds(&self, level: &str, bounds: &SeatBounds) {
        for (gauge, value) in self.limits.iter().zip([bounds.nominal, bounds.lower, bounds.upper]) {
            gauge.with_label_values(&[level]).set(i64::from(value));
        }
    }

    /// Records the current seats of a level.
    pub(crate) fn current(&self, level: &str, seats: u32) {
        self.limits[3].with_label_values(&[level]).set(i64::from(seats));
    }

    /// The metric handles of a FlowSchema at a level.
    pub(crate) fn flow(&self, schema: &str, level: &str) -> FlowSchemaMetrics {
        let labels = [level, schema];
        let refused = |refusal: RejectReason| self.refused.with_label_values(&[level, schema, refusal.label()]);
        let waits = |executed: &str| self.waits.with_label_values(&[level, schema, executed]);
        FlowSchemaMetrics {
            refused: [
                refused(RejectReason::ConcurrencyLimit),
                refused(RejectReason::QueueFull),
                refused(RejectReason::TimeOut),
            ],
            dispatched: self.dispatched.with_label_values(&labels),
            queued: self.queued.with_label_values(&labels),
            running: self.running.with_label_values(&labels),
            seats: self.seats.with_label_values(&labels),
            waits: [waits("false"), waits("true")],
            runs: self.runs.with_label_values(&labels),
        }
    }
}

impl FlowSchemaMetrics {
    pub(crate) fn queued(&self) -> QueuedGuard {
        QueuedGuard::new(&self.queued)
    }

    pub(crate) fn record_rejected(&self, why: RejectReason, waited: Duration) {
        self.refused[why as usize].inc();
        self.waits[0].observe(waited.as_secs_f64());
    }

    pub(crate) fn record_started(&self, width: u32, waited: Duration) {
        self.dispatched.inc();
        self.running.inc();
        self.seats.add(i64::from(width));
        self.waits[1].observe(waited.as_secs_f64());
    }

    pub(crate) fn record_finished(&self, width: u32, took: Duration) {
        self.running.dec();
        self.seats.sub(i64::from(width));
        self.runs.observe(took.as_secs_f64());
    }
}
