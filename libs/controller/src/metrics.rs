//! The `workqueue_*` metrics under upstream's names, with one series per queue.

use std::sync::{Arc, Weak};
use std::time::Duration;

use daemon::metrics::RegistryExt;
use parking_lot::Mutex;
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{
    Gauge, GaugeVec, Histogram, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry,
};

/// Upstream's buckets: 10 ns to 1000 s by powers of ten.
const BUCKETS: [f64; 12] = [1e-8, 1e-7, 1e-6, 1e-5, 1e-4, 1e-3, 1e-2, 0.1, 1.0, 10.0, 100.0, 1000.0];

/// The metrics of every queue of a process.
#[derive(Clone)]
pub struct WorkqueueMetrics {
    depth: IntGaugeVec,
    adds: IntCounterVec,
    retries: IntCounterVec,
    pauses: IntCounterVec,
    queue_duration: HistogramVec,
    work_duration: HistogramVec,
    unfinished: UnfinishedWork,
}

/// Reports the age of each key that a queue's workers are processing.
pub(crate) trait Unfinished: Send + Sync {
    fn ages(&self) -> Vec<Duration>;
}

/// The series of one queue.
pub(crate) struct QueueMetrics {
    pub(crate) depth: IntGauge,
    pub(crate) adds: IntCounter,
    pub(crate) retries: IntCounter,
    pub(crate) pauses: IntCounter,
    pub(crate) queue_duration: Histogram,
    pub(crate) work_duration: Histogram,
}

impl WorkqueueMetrics {
    /// # Errors
    ///
    /// If the registry already has these metrics.
    pub fn new(registry: &Registry) -> prometheus::Result<Self> {
        let counter = |name: &str, help: &str| registry.int_counter_vec(name, help, &["name"]);
        let histogram = |name: &str, help: &str| registry.histogram_vec(name, help, &BUCKETS, &["name"]);
        let age = |name: &str, help: &str| GaugeVec::new(Opts::new(name, help), &["name"]);
        Ok(Self {
            depth: registry.int_gauge_vec("workqueue_depth", "Keys waiting for a worker", &["name"])?,
            adds: counter("workqueue_adds_total", "Keys added to the queue")?,
            retries: counter("workqueue_retries_total", "Keys requeued after a failure")?,
            pauses: counter(
                "workqueue_write_budget_pauses_total",
                "Times a key was paused because its write budget was used up",
            )?,
            queue_duration: histogram(
                "workqueue_queue_duration_seconds",
                "Time a key waits before a worker takes it",
            )?,
            work_duration: histogram(
                "workqueue_work_duration_seconds",
                "Time a worker takes to process a key",
            )?,
            unfinished: registry.registered(UnfinishedWork {
                sum: age(
                    "workqueue_unfinished_work_seconds",
                    "Age of the work in progress, summed",
                )?,
                longest: age(
                    "workqueue_longest_running_processor_seconds",
                    "Age of the oldest work in progress",
                )?,
                watched: Arc::default(),
            })?,
        })
    }

    #[cfg(test)]
    pub(crate) fn for_test() -> Self {
        Self::new(&Registry::new()).unwrap()
    }

    pub(crate) fn queue(&self, name: &str) -> QueueMetrics {
        QueueMetrics {
            depth: self.depth.with_label_values(&[name]),
            adds: self.adds.with_label_values(&[name]),
            retries: self.retries.with_label_values(&[name]),
            pauses: self.pauses.with_label_values(&[name]),
            queue_duration: self.queue_duration.with_label_values(&[name]),
            work_duration: self.work_duration.with_label_values(&[name]),
        }
    }

    pub(crate) fn watch(&self, name: &str, queue: Weak<dyn Unfinished>) {
        let sum = &self.unfinished.sum;
        let longest = &self.unfinished.longest;
        let watched = ObservedQueue {
            sum: sum.with_label_values(&[name]),
            longest: longest.with_label_values(&[name]),
            queue,
        };
        self.unfinished.watched.lock().push(watched);
    }
}

/// Computes the ages at scrape time, so no timer is needed.
#[derive(Clone)]
struct UnfinishedWork {
    sum: GaugeVec,
    longest: GaugeVec,
    watched: Arc<Mutex<Vec<ObservedQueue>>>,
}

struct ObservedQueue {
    sum: Gauge,
    longest: Gauge,
    queue: Weak<dyn Unfinished>,
}

impl Collector for UnfinishedWork {
    fn desc(&self) -> Vec<&Desc> {
        self.sum.desc().into_iter().chain(self.longest.desc()).collect()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        for watched in self.watched.lock().iter() {
            let ages = watched.queue.upgrade().map(|queue| queue.ages()).unwrap_or_default();
            watched.sum.set(ages.iter().sum::<Duration>().as_secs_f64());
            watched
                .longest
                .set(ages.iter().max().map_or(0.0, Duration::as_secs_f64));
        }
        self.sum.collect().into_iter().chain(self.longest.collect()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Queue;

    #[tokio::test(start_paused = true)]
    async fn metrics_report_depth_adds_and_age_of_unfinished_work() {
        let registry = Registry::new();
        let metrics = WorkqueueMetrics::new(&registry).unwrap();
        let queue = Queue::new("deployment", &metrics);
        queue.add("a");
        queue.add("a");
        queue.add("b");
        assert_eq!(queue.get().await, "a");
        tokio::time::advance(Duration::from_secs(3)).await;

        let value = |name: &str| {
            let family = registry
                .gather()
                .into_iter()
                .find(|family| family.name() == name)
                .unwrap();
            let metric = &family.get_metric()[0];
            assert_eq!(metric.get_label()[0].value(), "deployment");
            metric.get_counter().get_value() + metric.get_gauge().get_value()
        };
        assert_eq!(value("workqueue_adds_total"), 2.0);
        assert_eq!(value("workqueue_depth"), 1.0);
        assert_eq!(value("workqueue_longest_running_processor_seconds"), 3.0);
        queue.done(&"a");
        assert_eq!(value("workqueue_unfinished_work_seconds"), 0.0);
    }
}
