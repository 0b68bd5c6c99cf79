//! Controllers stay within their limits, and release what they no longer need.

use std::net::TcpListener;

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

fn list(items: impl IntoIterator<Item = Value>) -> String {
    json!({"apiVersion": "v1", "kind": "List", "items": Vec::from_iter(items)}).to_string()
}

#[test]
fn hung_webhook_delays_the_scheduling_of_only_its_namespace() {
    let mut plane = ControlPlane::start(&["--controllers=serviceaccount"]);
    let kubectl = plane.kubectl();
    kubectl.run("create namespace hung");
    for namespace in ["hung", "default"] {
        wait_for_field(
            &kubectl,
            &format!("-n {namespace} sa/default"),
            "{.metadata.name}",
            "default",
        );
    }
    // The kernel accepts connections, and nothing reads them.
    let listener = TcpListener::bind("127.0.0.1:0").expect("listen");
    listener.set_nonblocking(true).expect("set an option");
    let rule = json!({"operations": ["*"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods/binding", "pods/status"]});
    let webhook = json!({"name": "hung.example.com", "admissionReviewVersions": ["v1"], "sideEffects": "None",
        "timeoutSeconds": 30, "failurePolicy": "Ignore", "rules": [rule],
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "hung"}},
        "clientConfig": {"url": format!("https://{}", listener.local_addr().expect("an address"))}});
    let configuration = json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration",
        "metadata": {"name": "hung"}, "webhooks": [webhook]});
    let node =
        json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "a"}, "status": {"capacity": {"pods": "99"}}});
    let pod = |namespace: &str, name: &str, selector: Value| {
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"namespace": namespace, "name": name}, "spec": {
            "containers": [{"name": "c", "image": "i"}], "tolerations": [{"operator": "Exists"}], "nodeSelector": selector}})
    };
    let create_pods = |namespace: &str, count: usize| {
        let pods = (0..count).flat_map(|index| {
            [
                pod(namespace, &format!("fits-{index}"), json!({})),
                pod(namespace, &format!("pending-{index}"), json!({"no": "node"})),
            ]
        });
        kubectl.run_with("create --validate=false -f -", &list(pods));
    };
    plane.start_scheduler("{apiVersion: kubescheduler.config.k8s.io/v1, kind: KubeSchedulerConfiguration}");
    kubectl.run_with("create --validate=false -f -", &list([configuration, node]));
    create_pods("hung", 20);
    let connections = std::cell::RefCell::new(Vec::new());
    eventually("the webhook is called", || {
        connections.borrow_mut().extend(listener.accept());
        !connections.borrow().is_empty()
    });

    create_pods("default", 1);
    wait_for_field(&kubectl, "pod/fits-0", "{.spec.nodeName}", "a");
    wait_for_field(
        &kubectl,
        "pod/pending-0",
        "{.status.conditions[*].reason}",
        "Unschedulable",
    );
    let last = kubectl.run("get -n hung pod/fits-19 pod/pending-19 -o 'jsonpath={.items[*].status.conditions}'");
    assert_eq!(last.trim(), "", "the earlier pods still wait for their webhook");
}

#[test]
fn service_with_truncated_endpoints_has_conditions() {
    let plane = ControlPlane::start(&["--controllers=endpoint,endpointslice,serviceaccount"]);
    let kubectl = plane.kubectl();
    wait_for_field(&kubectl, "sa/default", "{.metadata.name}", "default");
    // Each pod needs a slice of its own, which repeats the Service's labels.
    let pod = |port| {
        let container = json!({"name": "c", "image": "i", "ports": [{"name": "http", "containerPort": port}]});
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": format!("p{port}"), "labels": {"app": "web"}},
            "spec": {"containers": [container]}})
    };
    kubectl.run_with("create --validate=false -f -", &list((1..=8).map(pod)));
    for port in 1..=8 {
        let status = json!({"status": {"podIP": format!("10.244.0.{port}")}});
        kubectl.run(&format!(
            "patch pod p{port} --subresource=status --type=merge -p '{status}'"
        ));
    }
    let labels: serde_json::Map<_, _> = (0..20_000).map(|index| (format!("l{index}"), "".into())).collect();
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web", "labels": labels},
        "spec": {"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": "http"}]}});
    kubectl.run_with("create --validate=false -f -", &service.to_string());
    for condition in ["EndpointsTruncated", "EndpointSlicesTruncated"] {
        let reason = format!(r#"{{.status.conditions[?(@.type=="{condition}")].reason}}"#);
        wait_for_field(&kubectl, "service/web", &reason, "LimitExceeded");
    }
    kubectl.run("delete pod p1 p2 p3 p4 p5 p6");
    wait_for_field(&kubectl, "service/web", "{.metadata.name}{.status.conditions}", "web");
}

#[test]
fn service_above_the_proxy_limit_has_a_condition() {
    let plane = ControlPlane::start(&["--controllers=endpointslice,serviceaccount"]);
    let kubectl = plane.kubectl();
    let addresses = |network| (1..=250).map(move |host| format!("{network}.{host}"));
    let ports = json!([{"name": "a", "port": 80}, {"name": "b", "port": 81}]);
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"},
        "spec": {"ports": ports, "externalIPs": Vec::from_iter(addresses("192.0.2"))}});
    let slice = json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
        "metadata": {"name": "web", "labels": {"kubernetes.io/service-name": "web"}}, "ports": ports,
        "endpoints": Vec::from_iter(addresses("10.244.0").map(|address| json!({"addresses": [address]})))});
    kubectl.run_with("create --validate=false -f -", &list([service, slice]));
    let reason = r#"{.status.conditions[?(@.type=="ProxyRulesRejected")].reason}"#;
    wait_for_field(&kubectl, "service/web", reason, "LimitExceeded");
    kubectl.run("annotate namespace kube-system keelson.dev/service-proxy=false");
    wait_for_field(&kubectl, "service/web", "{.metadata.name}{.status.conditions}", "web");
    kubectl.run("annotate namespace kube-system keelson.dev/service-proxy-");
    wait_for_field(&kubectl, "service/web", reason, "LimitExceeded");
    kubectl.run(r#"patch endpointslice web --type=merge -p '{"endpoints": []}'"#);
    wait_for_field(&kubectl, "service/web", "{.metadata.name}{.status.conditions}", "web");
}
