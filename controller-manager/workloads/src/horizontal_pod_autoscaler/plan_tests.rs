//! End-to-end planning tests: conditions, events and replicas.

use serde_json::{Value, json};

use super::*;
use crate::horizontal_pod_autoscaler::samples::{MetricReading, PodSample};
use crate::horizontal_pod_autoscaler::selection;
use kube_controller_manager_shared::testing::{ago, cached, now, pod, with_ready};

const SETTINGS: AutoscalerSettings = AutoscalerSettings {
    sync_period: Duration::from_secs(15),
    tolerance: 0.1,
    downscale_stabilization: Duration::from_secs(300),
    startup: StartupPeriods {
        cpu_initialization_period: Duration::from_secs(120),
        initial_readiness_delay: Duration::from_secs(10),
    },
};

/// An autoscaler between 2 and 6 replicas with these metrics, and further fields of its spec.
fn autoscaler(metrics: &[Value], more: Value) -> HorizontalPodAutoscaler {
    let mut spec = json!({"minReplicas": 2, "maxReplicas": 6, "metrics": metrics,
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"}});
    for (name, value) in more.as_object().into_iter().flatten() {
        spec[name] = value.clone();
    }
    let object = json!({"metadata": {"namespace": "default", "name": "web", "generation": 3}, "spec": spec,
        "status": {"currentReplicas": 1, "desiredReplicas": 1}});
    HorizontalPodAutoscaler::from_value(object).unwrap()
}

fn cpu(percent: i32) -> Value {
    json!({"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": percent}}})
}

fn queue(target: Value) -> Value {
    json!({"type": "External", "external": {"metric": {"name": "jobs"}, "target": target}})
}

fn scale(replicas: i32) -> Scale {
    let scale = json!({"metadata": {"name": "web"}, "spec": {"replicas": replicas}, "status": {"replicas": replicas, "selector": "app=web"}});
    Scale::from_value(scale).unwrap()
}

/// `count` ready pods that each request one CPU.
fn pods(count: i32) -> Vec<Arc<CachedPod>> {
    let one = |index| {
        let mut pod = with_ready(pod(&format!("p{index}"), "Running"), true, 590);
        pod.status.get_or_insert_default().start_time = Some(ago(600));
        let spec =
            json!({"spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "1", "memory": "1Gi"}}}]}});
        pod.spec = api::core::v1::Pod::from_value(spec).unwrap().spec;
        cached(&pod)
    };
    (0..count).map(one).collect()
}

/// The same usage for every pod.
fn uniform_samples(count: i32, value: i64) -> MetricResult {
    let sample = PodSample {
        value,
        at: now(),
        window: Duration::from_secs(30),
    };
    Ok(MetricReading::Pods(
        (0..count).map(|index| (format!("p{index}"), sample)).collect(),
    ))
}

struct PlanOutcome {
    change: Option<(i32, String)>,
    report: StatusBuilder,
}

impl PlanOutcome {
    /// `True SucceededGetScale`, or empty.
    fn condition(&self, about: &str) -> String {
        let mut conditions = self.report.status.conditions.iter().flatten();
        let found = conditions.find(|condition| condition.type_ == about);
        found.map_or(String::new(), |condition| {
            format!(
                "{} {}",
                condition.status,
                condition.reason.as_deref().unwrap_or_default()
            )
        })
    }

    fn events(&self) -> Vec<&str> {
        self.report.events.iter().map(|notice| notice.reason).collect()
    }
}

fn decide(autoscaler: &HorizontalPodAutoscaler, replicas: i32, answers: Vec<MetricResult>) -> PlanOutcome {
    let pods = pods(replicas);
    run(
        autoscaler,
        replicas,
        Ok(Measurement { pods, answers }),
        &mut ScalingHistory::default(),
    )
}

fn run(
    autoscaler: &HorizontalPodAutoscaler,
    replicas: i32,
    measurement: Result<Measurement, SelectorError>,
    history: &mut ScalingHistory,
) -> PlanOutcome {
    let seen = AutoscalerState {
        autoscaler,
        scale: &scale(replicas),
        measurement: &measurement,
    };
    let mut report = StatusBuilder::new(autoscaler, now());
    let change = plan(
        &seen,
        SETTINGS,
        history,
        &mut report,
        Now {
            wall: now(),
            ..Now::read()
        },
    );
    PlanOutcome {
        change: change.map(|change| (change.replicas, change.why)),
        report,
    }
}

#[test]
fn metric_above_target_scales_up() {
    let outcome = decide(&autoscaler(&[cpu(50)], json!({})), 3, vec![uniform_samples(3, 800)]);
    let why = "cpu resource utilization (percentage of request) above target";
    assert_eq!(outcome.change, Some((5, why.to_owned())));
    assert_eq!(outcome.condition("AbleToScale"), "True ReadyForNewScale");
    assert_eq!(outcome.condition("ScalingActive"), "True ValidMetricFound");
    assert_eq!(outcome.condition("ScalingLimited"), "False DesiredWithinRange");
    let status = &outcome.report.status;
    assert_eq!(
        (status.current_replicas, status.observed_generation),
        (Some(3), Some(3))
    );
    let current = &status.current_metrics.as_ref().unwrap()[0]
        .resource
        .as_ref()
        .unwrap()
        .current;
    assert_eq!(current.average_utilization, Some(80));
    assert_eq!(current.average_value.as_ref().unwrap().0, "800m");
    assert!(outcome.events().is_empty());
}

#[test]
fn paused_and_out_of_bounds_targets_need_no_metrics() {
    for (replicas, change, active) in [
        (0, None, "False ScalingDisabled"),
        (
            1,
            Some((2, "Current number of replicas below Spec.MinReplicas".to_owned())),
            "",
        ),
        (
            9,
            Some((6, "Current number of replicas above Spec.MaxReplicas".to_owned())),
            "",
        ),
    ] {
        let outcome = decide(&autoscaler(&[cpu(50)], json!({})), replicas, Vec::new());
        assert_eq!(outcome.change, change);
        assert_eq!(outcome.condition("ScalingActive"), active);
        assert_eq!(outcome.condition("AbleToScale"), "True SucceededGetScale");
    }
}

#[test]
fn the_largest_proposal_wins() {
    let value = queue(json!({"type": "Value", "value": "10"}));
    let share = queue(json!({"type": "AverageValue", "averageValue": "10"}));
    let memory = json!({"type": "ContainerResource", "containerResource": {"name": "memory", "container": "c",
        "target": {"type": "AverageValue", "averageValue": "100Mi"}}});
    let metrics = [cpu(50), value, share, memory];
    let answers = vec![
        uniform_samples(3, 500),
        Ok(MetricReading::Total(13_000)),
        Ok(MetricReading::Total(45_000)),
        uniform_samples(3, 50 << 20),
    ];
    let outcome = decide(&autoscaler(&metrics, json!({})), 3, answers);
    assert_eq!(
        outcome.change,
        Some((5, "external metric jobs(nil) above target".to_owned()))
    );
    let status = outcome.report.status.current_metrics.unwrap();
    let external = |index: usize| status[index].external.as_ref().unwrap().current.clone();
    assert_eq!(external(1).value.unwrap().0, "13");
    assert_eq!(external(2).average_value.unwrap().0, "15");
    let memory = status[3].container_resource.as_ref().unwrap();
    assert_eq!(memory.current.average_value.as_ref().unwrap().0, "52428800m");
}

#[test]
fn failed_metric_blocks_only_scale_down() {
    let metrics = [queue(json!({"type": "Value", "value": "10"})), cpu(50)];
    let missing = || Err("unable to fetch metrics from external metrics API: gone".to_owned());
    let up = decide(
        &autoscaler(&metrics, json!({})),
        3,
        vec![missing(), uniform_samples(3, 800)],
    );
    assert_eq!(up.change.as_ref().unwrap().0, 5);
    assert_eq!(up.condition("ScalingActive"), "True ValidMetricFound");
    assert_eq!(up.events(), ["FailedGetExternalMetric"]);
    assert_eq!(up.report.status.current_metrics.as_ref().unwrap()[0].type_, "");

    let down = decide(
        &autoscaler(&metrics, json!({})),
        3,
        vec![missing(), uniform_samples(3, 100)],
    );
    assert_eq!(down.change, None);
    assert_eq!(down.condition("ScalingActive"), "False FailedGetExternalMetric");
    assert_eq!(
        down.events(),
        ["FailedGetExternalMetric", "FailedComputeMetricsReplicas"]
    );
    assert_eq!(
        down.report.events[1].message,
        "invalid metrics (1 invalid out of 2), first error is: failed to get jobs external metric value: unable to get external metric \
         default/jobs/nil: unable to fetch metrics from external metrics API: gone"
    );
    assert_eq!(down.report.status.desired_replicas, 1, "as it was");
}

#[test]
fn missing_metrics_api_is_reported_in_condition() {
    let error = "unable to fetch metrics from resource metrics API: the server could not find the requested resource (get pods.metrics.k8s.io)";
    let outcome = decide(&autoscaler(&[cpu(50)], json!({})), 3, vec![Err(error.to_owned())]);
    let conditions = outcome.report.status.conditions.unwrap();
    let active = conditions
        .iter()
        .find(|condition| condition.type_ == "ScalingActive")
        .unwrap();
    assert_eq!(active.reason.as_deref(), Some("FailedGetResourceMetric"));
    assert_eq!(
        active.message.as_deref().unwrap(),
        format!(
            "the HPA was unable to compute the replica count: failed to get cpu utilization: unable to get metrics for resource cpu: {error}"
        )
    );
}

#[test]
fn each_metric_source_reports_its_error() {
    let object = |target: Value| {
        json!({"type": "Object", "object": {"metric": {"name": "hits"}, "target": target,
            "describedObject": {"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "name": "front"}}})
    };
    let pods = json!({"type": "Pods", "pods": {"metric": {"name": "hits"}, "target": {"type": "AverageValue", "averageValue": "1"}}});
    for (metric, reason, why) in [
        (
            object(json!({"type": "Value", "value": "1"})),
            "FailedGetObjectMetric",
            "unable to get metric hits: no on Ingress default/front",
        ),
        (
            object(json!({"type": "Value"})),
            "FailedGetObjectMetric",
            "invalid object metric source: neither a value target nor an average value target was set",
        ),
        (pods, "FailedGetPodsMetric", "unable to get metric hits: no"),
        (
            json!({"type": "Other"}),
            "InvalidMetricSourceType",
            "unknown metric source type \"Other\"",
        ),
    ] {
        let outcome = decide(&autoscaler(&[metric], json!({})), 3, vec![Err("no".to_owned())]);
        let event = &outcome.report.events[0];
        assert_eq!((event.reason, &*event.message), (reason, why));
    }
}

#[test]
fn selector_errors_are_reported() {
    for (refusal, active, event) in [
        (
            selection::parse("").map(drop),
            "False InvalidSelector",
            "SelectorRequired",
        ),
        (
            selection::parse("=").map(drop),
            "False InvalidSelector",
            "InvalidSelector",
        ),
    ] {
        let refusal = Err(refusal.unwrap_err());
        let outcome = run(
            &autoscaler(&[cpu(50)], json!({})),
            3,
            refusal,
            &mut ScalingHistory::default(),
        );
        assert_eq!(
            (outcome.change.as_ref(), &*outcome.condition("ScalingActive")),
            (None, active)
        );
        assert_eq!(outcome.events(), [event, "FailedComputeMetricsReplicas"]);
    }
}

#[test]
fn scaling_down_waits_for_the_window() {
    let mut history = ScalingHistory::default();
    let idle = || {
        let (pods, answers) = (pods(4), vec![uniform_samples(4, 100)]);
        Ok(Measurement { pods, answers })
    };
    let plain = autoscaler(&[cpu(50)], json!({}));
    let outcome = run(&plain, 4, idle(), &mut history);
    assert_eq!(outcome.change, None);
    assert_eq!(outcome.condition("AbleToScale"), "True ScaleDownStabilized");
    assert_eq!(outcome.report.status.desired_replicas, 4);
    // With its own window it does not wait, but scales at the maximum rate.
    let rules = |window| json!({"stabilizationWindowSeconds": window, "selectPolicy": "Max", "policies": [{"type": "Pods", "value": 1, "periodSeconds": 60}]});
    let own = autoscaler(
        &[cpu(50)],
        json!({"behavior": {"scaleDown": rules(0), "scaleUp": rules(0)}}),
    );
    let outcome = run(&own, 4, idle(), &mut history);
    assert_eq!(outcome.change, Some((3, "All metrics below target".to_owned())));
    assert_eq!(outcome.condition("ScalingLimited"), "True ScaleDownLimit");
}

#[test]
fn autoscaler_can_override_tolerances() {
    let rules = |tolerance: Option<&str>| json!({"selectPolicy": "Max", "tolerance": tolerance, "policies": [{"type": "Pods", "value": 9, "periodSeconds": 60}]});
    for (tolerance, expected) in [
        (None, None),
        (Some("0.05"), Some(4)),
        (Some("50m"), Some(4)),
        (Some("0.2"), None),
    ] {
        let own = autoscaler(
            &[cpu(50)],
            json!({"behavior": {"scaleUp": rules(tolerance), "scaleDown": rules(None)}}),
        );
        let outcome = decide(&own, 3, vec![uniform_samples(3, 540)]);
        assert_eq!(outcome.change.map(|(replicas, _)| replicas), expected, "{tolerance:?}");
    }
}

#[test]
fn only_a_target_that_the_autoscaler_scaled_to_zero_is_scaled_up_again() {
    let jobs = [queue(json!({"type": "AverageValue", "averageValue": "10"}))];
    for (why, least, metrics, was_scaled_to_zero, current, waiting, expected) in [
        ("idle", 0, &jobs, false, 1, 0, Some(0)),
        ("still idle", 0, &jobs, true, 0, 0, None),
        ("work arrives", 0, &jobs, true, 0, 25, Some(3)),
        ("stopped by a user", 0, &jobs, false, 0, 25, None),
        ("the minimum was raised", 2, &jobs, true, 0, 0, Some(2)),
        ("no metric exists without pods", 0, &[cpu(50)], true, 0, 0, Some(1)),
    ] {
        let spec = json!({"minReplicas": least, "behavior": {
            "scaleDown": {"stabilizationWindowSeconds": 0, "policies": [{"type": "Percent", "value": 100, "periodSeconds": 15}]},
            "scaleUp": {"stabilizationWindowSeconds": 0, "policies": [{"type": "Pods", "value": 4, "periodSeconds": 15}]},
        }});
        let mut autoscaler = autoscaler(metrics, spec);
        let mut before = StatusBuilder::new(&autoscaler, now());
        before.scaled(i32::from(!was_scaled_to_zero), "");
        autoscaler.status = Some(before.status);
        let outcome = decide(&autoscaler, current, vec![Ok(MetricReading::Total(waiting * 1000))]);
        assert_eq!(outcome.change.map(|(replicas, _)| replicas), expected, "{why}");
    }
}

#[test]
fn manual_scale_up_clears_scaled_to_zero() {
    let mut autoscaler = autoscaler(&[cpu(50)], json!({}));
    let mut before = StatusBuilder::new(&autoscaler, now());
    before.scaled(0, "");
    autoscaler.status = Some(before.status);
    let outcome = decide(&autoscaler, 3, vec![uniform_samples(3, 500)]);
    assert_eq!(outcome.condition("ScaledToZero"), "False NotScaledToZero");
    let conditions = outcome.report.status.conditions.unwrap();
    assert!(conditions.iter().all(|it| it.observed_generation.is_none()));
}

#[test]
fn pods_are_decoded_once_for_all_metrics() {
    let mut pod = pods(1)[0].to_pod();
    pod.spec.as_mut().unwrap().containers[0].args = Some(vec!["a".into(); 20_000]);
    let allocations = |metrics: usize| {
        let autoscaler = autoscaler(&vec![cpu(50); metrics], json!({}));
        let measurement = Measurement {
            pods: vec![cached(&pod)],
            answers: vec![uniform_samples(1, 800); metrics],
        };
        let (outcome, cost) = growth::measure(|| run(&autoscaler, 2, Ok(measurement), &mut ScalingHistory::default()));
        assert_eq!(outcome.condition("ScalingActive"), "True ValidMetricFound");
        cost.allocations
    };
    let [one, many] = [1, 50].map(allocations);
    assert!(many < 2 * one, "{one} and {many} allocations");
}

#[test]
fn autoscaler_growth_is_bounded() {
    let mut external = queue(json!({"type": "Value", "value": "1"}));
    external["external"]["metric"]["selector"] = json!({"matchLabels": {"a": "b"}});
    let rules =
        json!({"stabilizationWindowSeconds": 1, "policies": [{"type": "Percent", "value": 1, "periodSeconds": 1}]});
    let seed = autoscaler(&[cpu(50), external], json!({"behavior": {"scaleUp": rules}}));
    let pods = pods(3);
    growth::Growth::new(seed.to_value())
        .draws(4)
        .check(|autoscaler: &HorizontalPodAutoscaler| {
            let metrics = spec(autoscaler).metrics.as_deref().unwrap_or_default();
            let metric_result = |metric: &api::autoscaling::v2::MetricSpec| match metric.external {
                Some(_) => Ok(MetricReading::Total(1000)),
                None => uniform_samples(3, 800),
            };
            let measurement = selection::check_metric_count(metrics.len()).map(|()| Measurement {
                pods: pods.clone(),
                answers: metrics.iter().map(metric_result).collect(),
            });
            run(autoscaler, 3, measurement, &mut ScalingHistory::default())
        });
}
