//! Autoscalers for a custom resource and a Deployment. The metrics API is a custom resource too, whose list has the
//! shape of an external metrics list.

use integration_tests::{ControlPlane, poll};

use super::wait_for_field;

/// `farms` can be scaled; `jobs` are values of the external metric `jobs`.
const DEFINITIONS: &str = r#"
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: farms.test.keelson.dev}
spec:
  group: test.keelson.dev
  scope: Namespaced
  names: {plural: farms, kind: Farm}
  versions:
  - name: v1
    served: true
    storage: true
    schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
    subresources:
      status: {}
      scale: {specReplicasPath: .spec.replicas, statusReplicasPath: .status.replicas, labelSelectorPath: .status.selector}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: jobs.external.metrics.k8s.io
  annotations: {api-approved.kubernetes.io: "unapproved, a test"}
spec:
  group: external.metrics.k8s.io
  scope: Namespaced
  names: {plural: jobs, kind: ExternalMetricValue}
  versions:
  - name: v1beta1
    served: true
    storage: true
    schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
"#;

const OBJECTS: &str = r#"
apiVersion: external.metrics.k8s.io/v1beta1
kind: ExternalMetricValue
metadata: {name: a, labels: {queue: fast}}
metricName: jobs
timestamp: "2024-01-01T00:00:00Z"
value: "25"
---
apiVersion: external.metrics.k8s.io/v1beta1
kind: ExternalMetricValue
metadata: {name: b, labels: {queue: slow}}
metricName: jobs
timestamp: "2024-01-01T00:00:00Z"
value: "1k"
---
apiVersion: test.keelson.dev/v1
kind: Farm
metadata: {name: acre}
spec: {replicas: 1}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: acre}
spec:
  scaleTargetRef: {apiVersion: test.keelson.dev/v1, kind: Farm, name: acre}
  minReplicas: 1
  maxReplicas: 5
  behavior: {scaleDown: {stabilizationWindowSeconds: 0}}
  metrics:
  - type: External
    external:
      metric: {name: jobs, selector: {matchLabels: {queue: fast}}}
      target: {type: AverageValue, averageValue: "10"}
"#;

#[test]
fn custom_resource_scales_on_an_external_metric() {
    let plane = ControlPlane::start(&["--horizontal-pod-autoscaler-sync-period=1s"]);
    let kubectl = plane.kubectl();
    kubectl.run_with("apply -f -", DEFINITIONS);
    kubectl.run("wait --for=condition=Established crd --all --timeout=60s");
    kubectl.run_with("apply -f -", OBJECTS);

    let (active, able) = (
        "{.status.conditions[?(@.type==\"ScalingActive\")].reason}",
        "{.status.conditions[?(@.type==\"AbleToScale\")].reason}",
    );
    wait_for_field(&kubectl, "hpa/acre", active, "InvalidSelector");
    let status = r#"{"status":{"replicas":1,"selector":"farm=acre"}}"#;
    kubectl.run(&format!(
        "patch farm acre --subresource=status --type=merge -p '{status}'"
    ));
    wait_for_field(&kubectl, "farm/acre", "{.spec.replicas}", "3");
    wait_for_field(&kubectl, "hpa/acre", "{.status.desiredReplicas}", "3");
    wait_for_field(&kubectl, "hpa/acre", active, "ValidMetricFound");
    wait_for_field(
        &kubectl,
        "events",
        "{.items[?(@.reason==\"SuccessfulRescale\")].message}",
        "New size: 3; reason: external metric jobs(&LabelSelector{MatchLabels:map[string]string{queue: fast,},MatchExpressions:[]LabelSelectorRequirement{},}) above target",
    );
    let status = status.replace(":1,", ":3,");
    kubectl.run(&format!(
        "patch farm acre --subresource=status --type=merge -p '{status}'"
    ));
    wait_for_field(
        &kubectl,
        "hpa/acre",
        "{.status.currentMetrics[0].external.current.averageValue}",
        "8334m",
    );
    assert!(
        kubectl
            .run("get hpa acre")
            .contains("Farm/acre   8334m/10 (avg)   1         5         3")
    );

    // Fewer jobs, then a manual scale to zero.
    kubectl.run("patch jobs.external.metrics.k8s.io a --type=merge -p '{\"value\":\"9\"}'");
    wait_for_field(&kubectl, "farm/acre", "{.spec.replicas}", "1");
    kubectl.run("scale farm acre --replicas=0");
    wait_for_field(&kubectl, "hpa/acre", active, "ScalingDisabled");
    // Enough jobs to stay at the maximum until the metrics API is gone.
    kubectl.run(r#"patch jobs.external.metrics.k8s.io a --type=merge -p '{"value":"900"}'"#);
    kubectl.run("scale farm acre --replicas=9");
    wait_for_field(&kubectl, "farm/acre", "{.spec.replicas}", "5");

    // Without its metrics API the target is left alone, and the error is logged once.
    kubectl.run("delete crd jobs.external.metrics.k8s.io");
    poll("it was missed three times", || {
        let counts = kubectl.run("get events -o 'jsonpath={.items[?(@.reason==\"FailedGetExternalMetric\")].count}'");
        let missed: u32 = counts.split(' ').filter_map(|count| count.parse::<u32>().ok()).sum();
        (missed >= 3).then_some(()).ok_or(counts)
    });
    wait_for_field(&kubectl, "farm/acre", "{.spec.replicas}", "5");
    let log = plane.logged("kube-controller-manager");
    assert_eq!(log.matches("metrics API is unavailable").count(), 1, "{log}");

    kubectl.run("delete farm acre");
    wait_for_field(&kubectl, "hpa/acre", able, "FailedGetScale");
}

#[test]
fn target_scales_to_zero_and_back_unless_a_user_stopped_it() {
    let plane = ControlPlane::start(&["--horizontal-pod-autoscaler-sync-period=200ms"]);
    let kubectl = plane.kubectl();
    kubectl.run_with("apply -f -", DEFINITIONS);
    kubectl.run("wait --for=condition=Established crd --all --timeout=60s");
    kubectl.run_with("apply -f -", &OBJECTS.replace("minReplicas: 1", "minReplicas: 0"));
    kubectl.run(r#"patch farm acre --subresource=status --type=merge -p '{"status":{"selector":"farm=acre"}}'"#);
    let condition = |name: &str| format!("{{.status.conditions[?(@.type==\"{name}\")].reason}}");
    for (jobs, replicas, reason) in [(0, "0", "ScaledToZero"), (15, "2", "NotScaledToZero")] {
        kubectl.run(&format!(
            r#"patch jobs.external.metrics.k8s.io a --type=merge -p '{{"value":"{jobs}"}}'"#
        ));
        wait_for_field(&kubectl, "farm/acre", "{.spec.replicas}", replicas);
        wait_for_field(&kubectl, "hpa/acre", &condition("ScaledToZero"), reason);
    }
    kubectl.run("scale farm acre --replicas=0");
    wait_for_field(&kubectl, "hpa/acre", &condition("ScalingActive"), "ScalingDisabled");
    assert_eq!(kubectl.run("get farm acre -o jsonpath={.spec.replicas}"), "0");
}

#[test]
fn unscalable_target_reports_the_reason() {
    let plane = ControlPlane::start(&["--horizontal-pod-autoscaler-sync-period=1s"]);
    let kubectl = plane.kubectl();
    kubectl.run("create deployment web --image=example.com/web:1 --replicas=2");
    for name in ["web", "again"] {
        kubectl.run(&format!(
            "autoscale deployment web --name={name} --min=1 --max=3 --cpu-percent=50"
        ));
    }
    // Two autoscalers that select the same pods are both ambiguous.
    let active = "{.status.conditions[?(@.type==\"ScalingActive\")].reason}";
    wait_for_field(&kubectl, "hpa/web", active, "AmbiguousSelector");
    kubectl.run("delete hpa again");
    wait_for_field(&kubectl, "hpa/web", active, "FailedGetResourceMetric");
    assert_eq!(kubectl.run("get deployment web -o jsonpath={.spec.replicas}"), "2");
}
