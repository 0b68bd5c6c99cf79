//! Tests of `metrics.k8s.io`, as used by `kubectl top` and autoscalers.

use ::http::{Method, StatusCode};
use daemon::Shutdown;
use serde_json::{Value, json};

use super::custom::until;
use super::kubelet::{kubelet, running_pod};
use crate::TestApiServer;

const ROOT: &str = "/apis/metrics.k8s.io/v1beta1";

#[tokio::test(flavor = "multi_thread")]
async fn node_and_pod_metrics_are_served() {
    let (server, admin) = TestApiServer::start().await;
    let shutdown = Shutdown::new();
    running_pod(&admin, kubelet(&server, &shutdown)).await;
    // A node whose kubelet does not respond is omitted.
    admin
        .create("/api/v1/nodes", json!({"metadata": {"name": "silent"}}))
        .await;

    let (code, nodes) = admin.get(&format!("{ROOT}/nodes")).await;
    assert_eq!(
        (code, &nodes["kind"]),
        (StatusCode::OK, &json!("NodeMetricsList")),
        "{nodes}"
    );
    let [node] = &nodes["items"].as_array().unwrap()[..] else {
        panic!("{nodes}")
    };
    assert_eq!(node["metadata"]["name"], "n");
    assert_eq!(node["usage"], json!({"cpu": "1000000000n", "memory": "8Ki"}));

    let containers = json!([{"name": "c", "usage": {"cpu": "250000000n", "memory": "8Ki"}}]);
    for path in [
        "pods",
        "namespaces/default/pods",
        "pods?labelSelector=!none",
        "pods?fieldSelector=metadata.name=p",
    ] {
        let (_, pods) = admin.get(&format!("{ROOT}/{path}")).await;
        assert_eq!(rounded(&pods["items"][0]["containers"]), containers, "{path}: {pods}");
    }
    let (_, pod) = admin.get(&format!("{ROOT}/namespaces/default/pods/p")).await;
    assert_eq!(
        (&pod["kind"], rounded(&pod["containers"])),
        (&json!("PodMetrics"), containers)
    );
    for path in ["namespaces/other/pods", "pods?labelSelector=none"] {
        let (_, pods) = admin.get(&format!("{ROOT}/{path}")).await;
        assert_eq!(pods["items"], json!([]), "{path}");
    }

    let (code, response) = admin.get(&format!("{ROOT}/nodes/silent")).await;
    let expected = (
        StatusCode::NOT_FOUND,
        json!("nodes.metrics.k8s.io \"silent\" not found"),
    );
    assert_eq!((code, response["message"].clone()), expected);
    for (method, path, expected) in [
        (Method::GET, "deployments", StatusCode::NOT_FOUND),
        (Method::GET, "namespaces/default/nodes", StatusCode::NOT_FOUND),
        (Method::DELETE, "nodes/n", StatusCode::METHOD_NOT_ALLOWED),
        (Method::GET, "pods?labelSelector=a%20b%20c", StatusCode::BAD_REQUEST),
    ] {
        let response = admin
            .call(method, &format!("{ROOT}/{path}"), "application/json", Value::Null)
            .await;
        assert_eq!(response.0, expected, "{path}: {}", response.1);
    }

    // An APIService for the group takes precedence.
    let service = json!({"apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService", "metadata": {"name": "v1beta1.metrics.k8s.io"},
        "spec": {"group": "metrics.k8s.io", "version": "v1beta1", "groupPriorityMinimum": 100, "versionPriority": 100,
            "insecureSkipTLSVerify": true, "service": {"namespace": "kube-system", "name": "metrics-server"}}});
    let services = "/apis/apiregistration.k8s.io/v1/apiservices";
    let (code, created) = admin.create(services, service).await;
    assert_eq!(code, StatusCode::CREATED, "{created}");
    until(&admin, &format!("{ROOT}/nodes"), |code, _| {
        code == StatusCode::SERVICE_UNAVAILABLE
    })
    .await;
    let gone = admin
        .call(
            Method::DELETE,
            &format!("{services}/v1beta1.metrics.k8s.io"),
            "application/json",
            Value::Null,
        )
        .await;
    assert_eq!(gone.0, StatusCode::OK, "{}", gone.1);
    until(&admin, &format!("{ROOT}/nodes"), |code, _| code == StatusCode::OK).await;
    shutdown.request();
    server.stop().await;
}

/// Rounds CPU usage, since a quarter of a duration may lose a fraction.
fn rounded(containers: &Value) -> Value {
    let text = containers.to_string().replace("249999999n", "250000000n");
    serde_json::from_str(&text).unwrap()
}
