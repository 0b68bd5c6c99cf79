//! Computes one metric's replica proposal and status. Reasons and messages are upstream's.

use api::autoscaling::v2::{
    ContainerResourceMetricStatus, ExternalMetricSource, ExternalMetricStatus, MetricIdentifier, MetricSpec,
    MetricStatus, MetricTarget, MetricValueStatus, ObjectMetricSource, ObjectMetricStatus, PodsMetricSource,
    PodsMetricStatus, ResourceMetricStatus,
};
use api::meta::{self, LabelSelector};
use api::quantity::Quantity;

use super::replicas::ScaleTarget;
use super::samples::{MetricReading, PodSamples};

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ReplicaProposal {
    pub replicas: i32,
    /// Human-readable description of the metric.
    pub metric: String,
    /// The metric's current value.
    pub status: MetricStatus,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct MetricError {
    /// The reason for the event and the condition.
    pub reason: &'static str,
    /// The message.
    pub why: String,
    /// The message with the metric's name, for the summary event.
    pub error: String,
}

/// A metrics API's response or error.
pub(crate) type MetricResult = Result<MetricReading, String>;

/// The proposal of one metric for a target in `namespace`.
pub(crate) fn propose(
    spec: &MetricSpec,
    metric_result: &MetricResult,
    target: &ScaleTarget<'_>,
    namespace: &str,
) -> Result<ReplicaProposal, MetricError> {
    let fault = |reason, about: String| {
        move |why: String| MetricError {
            reason,
            error: format!("failed to get {about} value: {why}"),
            why,
        }
    };
    match spec.type_.as_str() {
        "Resource" => {
            let source = spec.resource.as_ref().ok_or_else(|| unknown_source_error(spec))?;
            let status = |current| MetricStatus {
                resource: Some(ResourceMetricStatus {
                    name: source.name.clone(),
                    current,
                }),
                ..status_of(spec)
            };
            let about = format!("{} resource metric", source.name);
            resource(target, metric_result, &source.name, None, &source.target, status)
                .map_err(fault("FailedGetResourceMetric", about))
        }
        "ContainerResource" => {
            let source = spec
                .container_resource
                .as_ref()
                .ok_or_else(|| unknown_source_error(spec))?;
            let status = |current| MetricStatus {
                container_resource: Some(ContainerResourceMetricStatus {
                    name: source.name.clone(),
                    container: source.container.clone(),
                    current,
                }),
                ..status_of(spec)
            };
            let about = format!("{} container metric", source.container);
            let container = &*source.container;
            resource(
                target,
                metric_result,
                &source.name,
                Some(container),
                &source.target,
                status,
            )
            .map_err(fault("FailedGetContainerResourceMetric", about))
        }
        "Pods" => {
            let source = spec.pods.as_ref().ok_or_else(|| unknown_source_error(spec))?;
            let proposal = pods(target, metric_result, source);
            proposal.map_err(fault("FailedGetPodsMetric", "pods metric".to_owned()))
        }
        "Object" => {
            let source = spec.object.as_ref().ok_or_else(|| unknown_source_error(spec))?;
            let proposal = object(target, metric_result, source, namespace);
            proposal.map_err(fault("FailedGetObjectMetric", "object metric".to_owned()))
        }
        "External" => {
            let source = spec.external.as_ref().ok_or_else(|| unknown_source_error(spec))?;
            let about = format!("{} external metric", source.metric.name);
            external(target, metric_result, source, namespace).map_err(fault("FailedGetExternalMetric", about))
        }
        _ => Err(unknown_source_error(spec)),
    }
}

fn unknown_source_error(spec: &MetricSpec) -> MetricError {
    let why = format!("unknown metric source type {:?}", spec.type_);
    MetricError {
        reason: "InvalidMetricSourceType",
        error: why.clone(),
        why,
    }
}

fn status_of(spec: &MetricSpec) -> MetricStatus {
    MetricStatus {
        type_: spec.type_.clone(),
        ..MetricStatus::default()
    }
}

/// Usage of a resource by a whole pod or by one container.
fn resource(
    target: &ScaleTarget<'_>,
    metric_result: &MetricResult,
    name: &str,
    container: Option<&str>,
    wanted: &MetricTarget,
    status: impl FnOnce(MetricValueStatus) -> MetricStatus,
) -> Result<ReplicaProposal, String> {
    let read = || samples(metric_result).map_err(|why| format!("unable to get metrics for resource {name}: {why}"));
    // Format memory as the metrics API does.
    let amount = |thousandths| match name {
        "memory" => Quantity::milli(thousandths).in_binary().to_meta(),
        _ => Quantity::milli(thousandths).to_meta(),
    };
    if let Some(wanted) = &wanted.average_value {
        let usage = read()
            .and_then(|samples| target.by_average(samples, name == "cpu", milli(wanted)))
            .map_err(|why| format!("failed to get {name} usage: {why}"))?;
        let current = MetricValueStatus {
            average_value: Some(amount(usage.average)),
            ..MetricValueStatus::default()
        };
        return Ok(ReplicaProposal {
            replicas: usage.replicas,
            metric: format!("{name} resource"),
            status: status(current),
        });
    }
    let percent = wanted.average_utilization.ok_or(
        "invalid resource metric source: neither an average utilization target nor an average value (usage) target was set",
    )?;
    let usage = read()
        .and_then(|samples| target.by_utilization(samples, name, container, percent))
        .map_err(|why| format!("failed to get {name} utilization: {why}"))?;
    let kind = if container.is_some() {
        "container resource"
    } else {
        "resource"
    };
    let current = MetricValueStatus {
        average_utilization: Some(usage.percent),
        average_value: Some(amount(usage.average)),
        value: None,
    };
    Ok(ReplicaProposal {
        replicas: usage.replicas,
        metric: format!("{name} {kind} utilization (percentage of request)"),
        status: status(current),
    })
}

fn pods(
    target: &ScaleTarget<'_>,
    metric_result: &MetricResult,
    source: &PodsMetricSource,
) -> Result<ReplicaProposal, String> {
    let MetricIdentifier { name, .. } = &source.metric;
    let samples = samples(metric_result).map_err(|why| format!("unable to get metric {name}: {why}"))?;
    let wanted = source.target.average_value.as_ref();
    let wanted = wanted.ok_or("invalid pods metric source: no average value target was set")?;
    let usage = target.by_average(samples, false, milli(wanted))?;
    Ok(ReplicaProposal {
        replicas: usage.replicas,
        metric: format!("pods metric {name}"),
        status: MetricStatus {
            type_: "Pods".to_owned(),
            pods: Some(PodsMetricStatus {
                metric: source.metric.clone(),
                current: average(usage.average),
            }),
            ..MetricStatus::default()
        },
    })
}

fn object(
    target: &ScaleTarget<'_>,
    metric_result: &MetricResult,
    source: &ObjectMetricSource,
    namespace: &str,
) -> Result<ReplicaProposal, String> {
    let name = &source.metric.name;
    let described = &source.described_object;
    let read = || {
        total(metric_result).map_err(|why| {
            format!(
                "unable to get metric {name}: {why} on {} {namespace}/{}",
                described.kind, described.name
            )
        })
    };
    let wanted = &source.target;
    let (replicas, metric, current) = match (&*wanted.type_, &wanted.value, &wanted.average_value) {
        ("Value", Some(wanted), _) => {
            let total = read()?;
            let replicas = target.by_value(total, milli(wanted))?;
            (replicas, format!("{} metric {name}", described.kind), value(total))
        }
        ("AverageValue", _, Some(wanted)) => {
            let usage = target.by_share(read()?, milli(wanted));
            (usage.replicas, external_name(&source.metric), average(usage.average))
        }
        _ => {
            return Err(
                "invalid object metric source: neither a value target nor an average value target was set".into(),
            );
        }
    };
    let status = MetricStatus {
        type_: "Object".to_owned(),
        object: Some(ObjectMetricStatus {
            described_object: described.clone(),
            metric: source.metric.clone(),
            current,
        }),
        ..MetricStatus::default()
    };
    Ok(ReplicaProposal {
        replicas,
        metric,
        status,
    })
}

fn external(
    target: &ScaleTarget<'_>,
    metric_result: &MetricResult,
    source: &ExternalMetricSource,
    namespace: &str,
) -> Result<ReplicaProposal, String> {
    let MetricIdentifier { name, selector } = &source.metric;
    let read = || {
        total(metric_result).map_err(|why| {
            let selector = selector_text(selector.as_ref());
            format!("unable to get external metric {namespace}/{name}/{selector}: {why}")
        })
    };
    let (replicas, current) = match (&source.target.average_value, &source.target.value) {
        (Some(wanted), _) => {
            let usage = target.by_share(read()?, milli(wanted));
            (usage.replicas, average(usage.average))
        }
        (None, Some(wanted)) => {
            let total = read()?;
            (target.by_value(total, milli(wanted))?, value(total))
        }
        (None, None) => {
            return Err(
                "invalid external metric source: neither a value target nor an average value target was set".into(),
            );
        }
    };
    let status = MetricStatus {
        type_: "External".to_owned(),
        external: Some(ExternalMetricStatus {
            metric: source.metric.clone(),
            current,
        }),
        ..MetricStatus::default()
    };
    Ok(ReplicaProposal {
        replicas,
        metric: external_name(&source.metric),
        status,
    })
}

fn samples(metric_result: &MetricResult) -> Result<&PodSamples, String> {
    match metric_result {
        Ok(MetricReading::Pods(samples)) => Ok(samples),
        Ok(MetricReading::Total(_)) => Err("expected per-pod values, got a single value".to_owned()),
        Err(why) => Err(why.clone()),
    }
}

fn total(metric_result: &MetricResult) -> Result<i64, String> {
    match metric_result {
        Ok(MetricReading::Total(total)) => Ok(*total),
        Ok(MetricReading::Pods(_)) => Err("expected a single value, got per-pod values".to_owned()),
        Err(why) => Err(why.clone()),
    }
}

/// A target value in milli-units. The API server admits only positive quantities.
fn milli(wanted: &meta::Quantity) -> i64 {
    Quantity::try_from(wanted).map_or(i64::MAX, |quantity| quantity.as_milli())
}

fn value(thousandths: i64) -> MetricValueStatus {
    MetricValueStatus {
        value: Some(Quantity::milli(thousandths).to_meta()),
        ..MetricValueStatus::default()
    }
}

fn average(thousandths: i64) -> MetricValueStatus {
    MetricValueStatus {
        average_value: Some(Quantity::milli(thousandths).to_meta()),
        ..MetricValueStatus::default()
    }
}

fn external_name(metric: &MetricIdentifier) -> String {
    format!(
        "external metric {}({})",
        metric.name,
        selector_text(metric.selector.as_ref())
    )
}

/// A selector as Go prints it, to match upstream's messages.
fn selector_text(selector: Option<&LabelSelector>) -> String {
    let Some(selector) = selector else {
        return "nil".to_owned();
    };
    let labels = selector.match_labels.iter().flatten();
    let labels: String = labels.map(|(key, value)| format!("{key}: {value},")).collect();
    let expressions = selector.match_expressions.iter().flatten();
    let expressions: String = expressions
        .map(|expression| {
            let values = expression.values.as_deref().unwrap_or_default().join(" ");
            let key = &expression.key;
            let operator = &expression.operator;
            format!("LabelSelectorRequirement{{Key:{key},Operator:{operator},Values:[{values}],}},")
        })
        .collect();
    format!(
        "&LabelSelector{{MatchLabels:map[string]string{{{labels}}},MatchExpressions:[]LabelSelectorRequirement{{{expressions}}},}}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selectors_are_formatted_like_go() {
        let selector = LabelSelector {
            match_labels: Some([("a".to_owned(), "b".to_owned())].into()),
            match_expressions: Some(vec![api::meta::LabelSelectorRequirement {
                key: "c".into(),
                operator: "In".into(),
                values: Some(vec!["d".into(), "e".into()]),
            }]),
        };
        let text = "&LabelSelector{MatchLabels:map[string]string{a: b,},MatchExpressions:[]LabelSelectorRequirement{LabelSelectorRequirement{Key:c,Operator:In,Values:[d e],},},}";
        assert_eq!(selector_text(Some(&selector)), text);
        assert_eq!(selector_text(None), "nil");
    }
}
