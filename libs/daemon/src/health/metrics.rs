//! The values behind the shared health checks, as metrics. They are ages instead of timestamps, so that alerts do not
//! depend on the node's clock.

use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{GaugeVec, Opts};

use super::DaemonStatus;
use super::verdicts::Snapshot;

const NO_LABELS: &[&str] = &[];

struct StatusGauges {
    call_age: GaugeVec,
    informer_age: GaugeVec,
    plan_age: GaugeVec,
    plan_failing: GaugeVec,
    stalled: GaugeVec,
    expiry: GaugeVec,
    lifetime: GaugeVec,
}

fn gauge(name: &str, help: &str, labels: &[&str]) -> prometheus::Result<GaugeVec> {
    GaugeVec::new(Opts::new(name, help), labels)
}

impl StatusGauges {
    fn new() -> prometheus::Result<Self> {
        Ok(Self {
            call_age: gauge(
                "keelson_api_call_age_seconds",
                "Time since the last successful call to an API server. Not exported by kube-apiserver.",
                NO_LABELS,
            )?,
            informer_age: gauge(
                "keelson_informer_age_seconds",
                "Time since an API server last confirmed or updated the cache of a resource. Up to a minute is normal.",
                &["resource"],
            )?,
            plan_age: gauge(
                "keelson_plan_age_seconds",
                "Time since the daemon last applied a plan. It grows while there is nothing to do.",
                &["task"],
            )?,
            plan_failing: gauge(
                "keelson_plan_failing_seconds",
                "For how long the daemon has been unable to apply a plan, or 0.",
                &["task"],
            )?,
            stalled: gauge(
                "keelson_task_stalled_seconds",
                "The longest time for which any task has currently made no progress, or 0.",
                NO_LABELS,
            )?,
            expiry: gauge(
                "keelson_certificate_expiration_timestamp_seconds",
                "Unix time at which the client or serving certificate that the daemon has loaded expires.",
                &["usage"],
            )?,
            lifetime: gauge(
                "keelson_certificate_lifetime_seconds",
                "The whole validity period of the client or serving certificate that the daemon has loaded.",
                &["usage"],
            )?,
        })
    }

    fn all(&self) -> [&GaugeVec; 7] {
        [
            &self.call_age,
            &self.informer_age,
            &self.plan_age,
            &self.plan_failing,
            &self.stalled,
            &self.expiry,
            &self.lifetime,
        ]
    }

    fn set(&self, snapshot: &Snapshot) {
        if let Some(age) = snapshot.call_age {
            self.call_age.with_label_values(NO_LABELS).set(age.as_secs_f64());
        }
        for (resource, age) in &snapshot.informer_ages {
            self.informer_age.with_label_values(&[resource]).set(age.as_secs_f64());
        }
        for plan in &snapshot.plans {
            if let Some(age) = plan.age {
                self.plan_age.with_label_values(&[plan.what]).set(age.as_secs_f64());
            }
            let failing = plan.failure.as_ref().map_or(0.0, |(time, _)| time.as_secs_f64());
            self.plan_failing.with_label_values(&[plan.what]).set(failing);
        }
        let stalled = snapshot.stall.map_or(0.0, |stall| stall.duration.as_secs_f64());
        self.stalled.with_label_values(NO_LABELS).set(stalled);
        for (usage, validity) in &snapshot.certificates {
            self.expiry
                .with_label_values(&[usage])
                .set(validity.end.as_second() as f64);
            let lifetime = validity.end.duration_since(validity.start);
            self.lifetime.with_label_values(&[usage]).set(lifetime.as_secs_f64());
        }
    }
}

pub(super) struct StatusCollector {
    status: DaemonStatus,
    descriptions: StatusGauges,
}

impl StatusCollector {
    pub(super) fn new(status: DaemonStatus) -> prometheus::Result<Self> {
        Ok(Self {
            status,
            descriptions: StatusGauges::new()?,
        })
    }
}

impl Collector for StatusCollector {
    fn desc(&self) -> Vec<&Desc> {
        self.descriptions.all().into_iter().flat_map(Collector::desc).collect()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        // New gauges drop the series of stopped informers, without a reset that a concurrent scrape could see.
        let Ok(gauges) = StatusGauges::new() else {
            return Vec::new();
        };
        gauges.set(&self.status.snapshot());
        gauges.all().into_iter().flat_map(Collector::collect).collect()
    }
}
