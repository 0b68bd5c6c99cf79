//! Removes the metric series of things that no longer exist.

use std::collections::HashMap;

use prometheus::core::{Collector, MetricVec, MetricVecBuilder};

pub(crate) type Labels<'a> = HashMap<&'a str, &'a str>;

/// Keeps only the series whose labels satisfy `keep`.
pub(crate) fn retain<T: MetricVecBuilder>(metric: &MetricVec<T>, keep: &dyn Fn(&Labels<'_>) -> bool) {
    for family in metric.collect() {
        for series in family.get_metric() {
            let labels: Labels<'_> = series
                .get_label()
                .iter()
                .map(|label| (label.name(), label.value()))
                .collect();
            if !keep(&labels) {
                // Fails only if it was removed in the meantime.
                let _ = metric.remove(&labels);
            }
        }
    }
}
