//! The Prometheus registry of a process, with the standard `process_*` metrics, and the methods that declare a metric.

use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{
    Counter, Encoder, Gauge, GaugeVec, Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge,
    IntGaugeVec, Opts, Registry, TextEncoder,
};

use crate::tasks::LastSuccessCollector;

/// The content type of [`render`].
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Creates a metric and registers it in one call. The `_vec` methods take label names.
///
/// Every method fails if a name is invalid or already registered, which is a programming error.
pub trait RegistryExt {
    /// Registers and returns a metric that the other methods cannot create, such as one with constant labels.
    fn registered<C: Collector + Clone + 'static>(&self, metric: C) -> prometheus::Result<C>;

    fn int_counter(&self, name: &str, help: &str) -> prometheus::Result<IntCounter> {
        self.registered(IntCounter::new(name, help)?)
    }

    fn int_counter_vec(&self, name: &str, help: &str, labels: &[&str]) -> prometheus::Result<IntCounterVec> {
        self.registered(IntCounterVec::new(Opts::new(name, help), labels)?)
    }

    fn int_gauge(&self, name: &str, help: &str) -> prometheus::Result<IntGauge> {
        self.registered(IntGauge::new(name, help)?)
    }

    fn int_gauge_vec(&self, name: &str, help: &str, labels: &[&str]) -> prometheus::Result<IntGaugeVec> {
        self.registered(IntGaugeVec::new(Opts::new(name, help), labels)?)
    }

    fn gauge(&self, name: &str, help: &str) -> prometheus::Result<Gauge> {
        self.registered(Gauge::new(name, help)?)
    }

    fn gauge_vec(&self, name: &str, help: &str, labels: &[&str]) -> prometheus::Result<GaugeVec> {
        self.registered(GaugeVec::new(Opts::new(name, help), labels)?)
    }

    fn histogram(&self, name: &str, help: &str, buckets: &[f64]) -> prometheus::Result<Histogram> {
        let options = HistogramOpts::new(name, help).buckets(buckets.to_vec());
        self.registered(Histogram::with_opts(options)?)
    }

    fn histogram_vec(
        &self,
        name: &str,
        help: &str,
        buckets: &[f64],
        labels: &[&str],
    ) -> prometheus::Result<HistogramVec> {
        let options = HistogramOpts::new(name, help).buckets(buckets.to_vec());
        self.registered(HistogramVec::new(options, labels)?)
    }
}

impl RegistryExt for Registry {
    fn registered<C: Collector + Clone + 'static>(&self, metric: C) -> prometheus::Result<C> {
        self.register(Box::new(metric.clone()))?;
        Ok(metric)
    }
}

/// A registry with `process_*`, `kubernetes_build_info` and the last success time of each task.
pub fn registry() -> Registry {
    let registry = Registry::new();
    let build = Opts::new(
        "kubernetes_build_info",
        "A metric with a constant '1' value labeled by the version of this binary.",
    )
    .const_label("git_version", features::GIT_VERSION)
    .const_label("git_commit", features::COMMIT)
    .const_label("major", "1")
    .const_label("minor", features::LEVEL.to_string())
    .const_label("platform", features::PLATFORM);
    if let Ok(gauge) = IntGauge::with_opts(build) {
        gauge.set(1);
        register(&registry, gauge);
    }
    if let Ok(process) = ProcessCollector::new() {
        register(&registry, process);
    }
    if let Ok(tasks) = LastSuccessCollector::new() {
        register(&registry, tasks);
    }
    registry
}

/// Registers a collector. A duplicate name is a programming error; it is logged and only that metric is lost.
pub(crate) fn register<C: Collector + 'static>(registry: &Registry, collector: C) {
    if let Err(error) = registry.register(Box::new(collector)) {
        tracing::error!(%error, "cannot register a metric");
    }
}

/// The text exposition of all metrics.
pub fn render(registry: &Registry) -> Vec<u8> {
    let mut text = Vec::with_capacity(16 << 10);
    if let Err(error) = TextEncoder::new().encode(&registry.gather(), &mut text) {
        tracing::error!(%error, "cannot encode the metrics");
    }
    text
}

/// The `process_*` metrics, read from /proc on each scrape.
struct ProcessCollector {
    cpu: Counter,
    resident: IntGauge,
    virtual_: IntGauge,
    open_fds: IntGauge,
    max_fds: IntGauge,
    threads: IntGauge,
    start: Gauge,
    ticks_per_second: f64,
    page_size: i64,
}

impl ProcessCollector {
    fn new() -> prometheus::Result<Self> {
        // SAFETY: sysconf takes an integer and touches no memory of ours.
        let (ticks, page) = unsafe { (libc::sysconf(libc::_SC_CLK_TCK), libc::sysconf(libc::_SC_PAGESIZE)) };
        Ok(Self {
            cpu: Counter::new(
                "process_cpu_seconds_total",
                "Total user and system CPU time spent in seconds.",
            )?,
            resident: IntGauge::new("process_resident_memory_bytes", "Resident memory size in bytes.")?,
            virtual_: IntGauge::new("process_virtual_memory_bytes", "Virtual memory size in bytes.")?,
            open_fds: IntGauge::new("process_open_fds", "Number of open file descriptors.")?,
            max_fds: IntGauge::new("process_max_fds", "Maximum number of open file descriptors.")?,
            threads: IntGauge::new("process_threads", "Number of OS threads in the process.")?,
            start: Gauge::new(
                "process_start_time_seconds",
                "Start time of the process since unix epoch in seconds.",
            )?,
            ticks_per_second: ticks as f64,
            page_size: page,
        })
    }

    /// Reads the values from proc(5); one that cannot be read keeps its last value.
    fn refresh(&self) {
        if let Ok(stat) = std::fs::read_to_string("/proc/self/stat") {
            // The command name in parentheses may contain spaces, so count fields after it; the state is field 3.
            let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or("").split_whitespace().collect();
            let field = |number: usize| {
                fields
                    .get(number - 3)
                    .and_then(|text| text.parse::<i64>().ok())
                    .unwrap_or(0)
            };
            let cpu = (field(14) + field(15)) as f64 / self.ticks_per_second;
            self.cpu.inc_by((cpu - self.cpu.get()).max(0.0));
            self.threads.set(field(20));
            self.virtual_.set(field(23));
            self.resident.set(field(24) * self.page_size);
            self.start.set(boot_time() + field(22) as f64 / self.ticks_per_second);
        }
        if let Ok(entries) = std::fs::read_dir("/proc/self/fd") {
            self.open_fds.set(entries.count() as i64);
        }
        if let Some(limit) = crate::open_files::current_limit() {
            self.max_fds.set(i64::try_from(limit).unwrap_or(i64::MAX));
        }
    }

    fn collectors(&self) -> [&dyn Collector; 7] {
        [
            &self.cpu,
            &self.resident,
            &self.virtual_,
            &self.open_fds,
            &self.max_fds,
            &self.threads,
            &self.start,
        ]
    }
}

fn boot_time() -> f64 {
    let stat = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    stat.lines()
        .find_map(|line| line.strip_prefix("btime "))
        .and_then(|text| text.trim().parse().ok())
        .unwrap_or(0.0)
}

impl Collector for ProcessCollector {
    fn desc(&self) -> Vec<&Desc> {
        self.collectors().into_iter().flat_map(Collector::desc).collect()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        self.refresh();
        self.collectors().into_iter().flat_map(Collector::collect).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_metrics_describe_this_process() {
        let text = String::from_utf8(render(&registry())).unwrap();
        let value = |name: &str| -> f64 {
            let line = text
                .lines()
                .find(|line| line.starts_with(&format!("{name} ")))
                .expect(name);
            line.rsplit(' ').next().unwrap().parse().unwrap()
        };
        assert!(value("process_resident_memory_bytes") > 1e5);
        assert!(value("process_open_fds") >= 3.0);
        assert!(value("process_start_time_seconds") > 1.6e9);
        assert!(text.contains("kubernetes_build_info{"));
    }
}
