//! Controllers stay within their limits, and release what they no longer need.

use integration_tests::{ControlPlane, eventually};
use serde_json::{Value, json};

use super::wait_for_field;

#[test]
fn quota_informer_stops_when_its_crd_is_deleted() {
    let plane = ControlPlane::start(&["--controllers=resourcequota,serviceaccount"]);
    let kubectl = plane.kubectl();
    let informers = || -> usize {
        let tasks = kubectl.run(&format!(
            "--server={} get --raw /debug/tasks",
            plane.controller_manager_url()
        ));
        let line = tasks
            .lines()
            .find(|line| line.starts_with("informer: "))
            .expect("informers");
        line.split(' ')
            .nth(2)
            .and_then(|count| count.parse().ok())
            .expect("a count")
    };
    let before = informers();
    let version =
        json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
    let crd = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "foos.a.example"},
        "spec": {"group": "a.example", "scope": "Namespaced", "names": {"plural": "foos", "kind": "Foo"}, "versions": [version]}});
    kubectl.run_with("create --validate=false -f -", &crd.to_string());
    wait_for_field(
        &kubectl,
        "crd/foos.a.example",
        "{.status.conditions[*].status}",
        "True True",
    );
    kubectl.run("create quota foos --hard=count/foos.a.example=1");
    eventually("the informer starts", || informers() == before + 1);
    kubectl.run("delete crd foos.a.example");
    eventually("the informer stops", || informers() == before);
}

#[test]
fn large_workloads_get_all_their_pods_in_batches() {
    let plane = ControlPlane::start(&[]);
    let kubectl = plane.kubectl();
    for (kind, mut spec, count) in [
        ("ReplicaSet", json!({"replicas": 5}), "{.status.replicas}"),
        (
            "StatefulSet",
            json!({"replicas": 5, "podManagementPolicy": "Parallel"}),
            "{.status.replicas}",
        ),
        (
            "Job",
            json!({"parallelism": 5, "manualSelector": true}),
            "{.status.active}",
        ),
    ] {
        let (api_version, restart_policy) = if kind == "Job" {
            ("batch/v1", "Never")
        } else {
            ("apps/v1", "Always")
        };
        // Two such pods make a batch.
        let container = json!({"name": "c", "image": "i", "args": ["x".repeat(400_000)]});
        spec["selector"] = json!({"matchLabels": {"kind": kind}});
        spec["template"] = json!({"metadata": {"labels": {"kind": kind}},
            "spec": {"restartPolicy": restart_policy, "containers": [container]}});
        let object = json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": "large"}, "spec": spec});
        kubectl.run_with("create --validate=false -f -", &object.to_string());
        wait_for_field(&kubectl, &format!("{kind}/large"), count, "5");
    }
    assert_eq!(kubectl.run("get pods --no-headers").lines().count(), 15);
}

#[test]
fn autoscaler_with_too_many_metrics_is_inactive() {
    let plane = ControlPlane::start(&[]);
    let kubectl = plane.kubectl();
    kubectl.run("create deployment web --image=i");
    let metric = json!({"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 50}}});
    let metrics: Value = vec![metric; 201].into();
    let autoscaler = json!({"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "web"},
        "spec": {"maxReplicas": 2, "metrics": metrics, "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"}}});
    kubectl.run_with("create --validate=false -f -", &autoscaler.to_string());
    let reason = r#"{.status.conditions[?(@.type=="ScalingActive")].reason}"#;
    wait_for_field(&kubectl, "hpa/web", reason, "TooManyMetrics");
}
