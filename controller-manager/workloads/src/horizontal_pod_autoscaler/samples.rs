//! Responses of the three metrics APIs. All values are in milli-units, as upstream.

use std::collections::BTreeMap;
use std::time::Duration;

use api::quantity::Quantity;
use jiff::Timestamp;
use serde::{Deserialize, Deserializer};

/// For a custom metric without a window.
const DEFAULT_WINDOW: Duration = Duration::from_secs(60);

/// One pod's metric value.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct PodSample {
    /// In milli-units.
    pub value: i64,
    /// The end of the measurement window.
    pub at: Timestamp,
    pub window: Duration,
}

pub(crate) type PodSamples = BTreeMap<String, PodSample>;

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum MetricReading {
    /// One value per pod.
    Pods(PodSamples),
    /// A single value, in milli-units.
    Total(i64),
}

#[derive(Debug, Deserialize)]
pub(crate) struct PodMetricsList {
    items: Vec<PodMetrics>,
}

#[derive(Debug, Deserialize)]
struct PodMetrics {
    metadata: ObjectName,
    #[serde(deserialize_with = "time")]
    timestamp: Timestamp,
    #[serde(deserialize_with = "time_formats::duration::deserialize")]
    window: Duration,
    #[serde(default)]
    containers: Vec<ContainerMetrics>,
}

#[derive(Debug, Deserialize)]
struct ObjectName {
    name: String,
}

#[derive(Debug, Deserialize)]
struct ContainerMetrics {
    name: String,
    #[serde(default)]
    usage: BTreeMap<String, MilliQuantity>,
}

/// `MetricValueList` of `custom.metrics.k8s.io`, in either version.
#[derive(Debug, Deserialize)]
pub(crate) struct MetricValueList {
    items: Vec<MetricValue>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct MetricValue {
    described_object: ObjectName,
    #[serde(deserialize_with = "time")]
    timestamp: Timestamp,
    #[serde(alias = "window")]
    window_seconds: Option<u64>,
    value: MilliQuantity,
}

/// `ExternalMetricValueList` of `external.metrics.k8s.io`.
#[derive(Debug, Deserialize)]
pub(crate) struct ExternalMetricValueList {
    items: Vec<ExternalMetricValue>,
}

#[derive(Debug, Deserialize)]
struct ExternalMetricValue {
    value: MilliQuantity,
}

/// A quantity in milli-units.
#[derive(Clone, Copy, Debug)]
struct MilliQuantity(i64);

impl<'de> Deserialize<'de> for MilliQuantity {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let quantity = Quantity::parse(&text).map_err(serde::de::Error::custom)?;
        Ok(MilliQuantity(quantity.as_milli()))
    }
}

fn time<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Timestamp, D::Error> {
    String::deserialize(deserializer)?
        .parse()
        .map_err(serde::de::Error::custom)
}

impl PodMetricsList {
    /// The pods' usage of a resource, for one container or summed over all. A pod with incomplete data has no sample.
    pub(crate) fn samples(&self, resource: &str, container: Option<&str>) -> Result<MetricReading, String> {
        if self.items.is_empty() {
            return Err("no metrics returned from resource metrics API".to_owned());
        }
        let samples = self.items.iter().filter_map(|pod| {
            let value = pod.usage(resource, container)?;
            let at = pod.timestamp;
            let window = pod.window;
            Some((pod.metadata.name.clone(), PodSample { value, at, window }))
        });
        Ok(MetricReading::Pods(samples.collect()))
    }
}

impl PodMetrics {
    fn usage(&self, resource: &str, container: Option<&str>) -> Option<i64> {
        let used = |container: &ContainerMetrics| container.usage.get(resource).map(|amount| amount.0);
        match container {
            Some(name) => self
                .containers
                .iter()
                .find(|container| container.name == name)
                .and_then(used),
            None if self.containers.is_empty() => None,
            None => self.containers.iter().map(used).sum(),
        }
    }
}

impl MetricValueList {
    /// One sample per pod.
    pub(crate) fn samples(&self) -> Result<MetricReading, String> {
        if self.items.is_empty() {
            return Err("no metrics returned from custom metrics API".to_owned());
        }
        let samples = self.items.iter().map(|metric| {
            let sample = PodSample {
                value: metric.value.0,
                at: metric.timestamp,
                window: metric.window_seconds.map_or(DEFAULT_WINDOW, Duration::from_secs),
            };
            (metric.described_object.name.clone(), sample)
        });
        Ok(MetricReading::Pods(samples.collect()))
    }

    /// The value of a single object.
    pub(crate) fn single(&self) -> Result<MetricReading, String> {
        match &self.items[..] {
            [metric] => Ok(MetricReading::Total(metric.value.0)),
            items => Err(format!(
                "the custom metrics API server returned {} results when we asked for exactly one",
                items.len()
            )),
        }
    }
}

impl ExternalMetricValueList {
    /// The sum of all values.
    pub(crate) fn total(&self) -> Result<MetricReading, String> {
        if self.items.is_empty() {
            return Err("no metrics returned from external metrics API".to_owned());
        }
        let sum = self
            .items
            .iter()
            .fold(0i64, |sum, metric| sum.saturating_add(metric.value.0));
        Ok(MetricReading::Total(sum))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pods(containers: Value) -> PodMetricsList {
        let pod = json!({"metadata": {"name": "a"}, "timestamp": "2023-11-14T22:13:20Z", "window": "15.5s", "containers": containers});
        serde_json::from_value(json!({"kind": "PodMetricsList", "items": [pod]})).unwrap()
    }

    fn value(reading: Result<MetricReading, String>) -> Option<i64> {
        match reading.unwrap() {
            MetricReading::Pods(samples) => samples.get("a").map(|sample| sample.value),
            MetricReading::Total(total) => Some(total),
        }
    }

    #[test]
    fn pod_usage_is_sum_of_containers() {
        let both = json!([{"name": "c", "usage": {"cpu": "250m", "memory": "1Ki"}}, {"name": "d", "usage": {"cpu": "1500000n"}}]);
        for (containers, resource, container, expected) in [
            (both.clone(), "cpu", None, Some(252)),
            (both.clone(), "cpu", Some("c"), Some(250)),
            (both.clone(), "memory", Some("c"), Some(1_024_000)),
            (both.clone(), "memory", None, None),
            (both, "cpu", Some("e"), None),
            (json!([]), "cpu", None, None),
        ] {
            let found = pods(containers).samples(resource, container);
            assert_eq!(value(found), expected, "{resource} {container:?}");
        }
        let Ok(MetricReading::Pods(samples)) = pods(json!([{"name": "c", "usage": {"cpu": "1"}}])).samples("cpu", None)
        else {
            panic!()
        };
        assert_eq!(samples["a"].window, Duration::from_millis(15_500));
        assert_eq!(samples["a"].at, Timestamp::from_second(1_700_000_000).unwrap());
    }

    #[test]
    fn custom_metrics_of_both_versions_are_read() {
        let list = |window: &str| -> MetricValueList {
            let mut metric = json!({"describedObject": {"kind": "Pod", "name": "a"}, "timestamp": "2023-11-14T22:13:20Z", "value": "12"});
            metric[window] = 30.into();
            serde_json::from_value(json!({"items": [metric]})).unwrap()
        };
        for (name, seconds) in [("window", 30), ("windowSeconds", 30), ("other", 60)] {
            let Ok(MetricReading::Pods(samples)) = list(name).samples() else {
                panic!()
            };
            assert_eq!(
                (samples["a"].value, samples["a"].window),
                (12_000, Duration::from_secs(seconds)),
                "{name}"
            );
            assert_eq!(value(list(name).single()), Some(12_000));
        }
    }

    #[test]
    fn external_metric_values_are_summed() {
        let list = |values: &[&str]| -> ExternalMetricValueList {
            let items: Vec<Value> = values.iter().map(|value| json!({"value": value})).collect();
            serde_json::from_value(json!({"items": items})).unwrap()
        };
        assert_eq!(value(list(&["1", "200m"]).total()), Some(1200));
        assert_eq!(value(list(&["9E", "9E"]).total()), Some(i64::MAX));
        assert!(list(&[]).total().is_err());
    }
}
