//! Request bodies of realistic size.

use bytes::Bytes;
use serde_json::{Value, json};

fn bytes(value: &Value) -> Bytes {
    value.to_string().into()
}

pub fn namespace() -> Bytes {
    bytes(&json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "bench"}}))
}

/// The ServiceAccount of the benchmark's pods.
pub fn service_account() -> Bytes {
    bytes(&json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default"}}))
}

pub fn config_map(name: &str) -> Bytes {
    bytes(&json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"name": name, "labels": {"app": "bench", "tier": "backend"}},
        "data": {"settings.yaml": "listen: 0.0.0.0:8080\nworkers: 4\nlog: info\n", "mode": "production", "region": "north"},
    }))
}

pub fn lease(name: &str) -> Bytes {
    bytes(&json!({
        "apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": name},
        "spec": {"holderIdentity": name, "leaseDurationSeconds": 40, "renewTime": "2026-01-01T00:00:00.000000Z"},
    }))
}

/// The `number`th renewal of a lease.
pub fn renewal(number: usize) -> Bytes {
    bytes(
        &json!({"spec": {"renewTime": format!("2026-01-01T00:{:02}:{:02}.{:06}Z", number / 60 % 60, number % 60, number)}}),
    )
}

/// A pod as a Deployment creates it. The scheduler ignores a gated one.
pub fn pod(name: &str, gated: bool) -> Bytes {
    let container = |name: &str, port: u16| {
        json!({
            "name": name, "image": format!("registry.example.com/shop/{name}:1.4.2"),
            "ports": [{"name": "http", "containerPort": port}],
            "env": [{"name": "MODE", "value": "production"}, {"name": "POD_NAME", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}],
            "resources": {"requests": {"cpu": "100m", "memory": "64Mi"}, "limits": {"memory": "128Mi"}},
            "readinessProbe": {"httpGet": {"path": "/healthz", "port": "http"}, "periodSeconds": 5},
            "volumeMounts": [{"name": "settings", "mountPath": "/etc/shop"}],
        })
    };
    let mut pod = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {
            "name": name,
            "labels": {"app": "shop", "tier": "backend", "pod-template-hash": "5d9c7b8f6d"},
            "annotations": {"prometheus.io/scrape": "true"},
        },
        "spec": {
            "containers": [container("web", 8080), container("cache", 6379)],
            "volumes": [{"name": "settings", "configMap": {"name": "settings"}}],
        },
    });
    if gated {
        pod["spec"]["schedulingGates"] = json!([{"name": "bench.keelson.dev/never"}]);
    }
    bytes(&pod)
}

/// The status that a kubelet reports for the `number`th pod.
pub fn running_status(number: usize) -> Value {
    let (time, ip) = (
        "2026-01-01T00:00:00Z",
        format!("10.1.{}.{}", number / 250, number % 250 + 1),
    );
    let conditions = ["PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady"]
        .map(|kind| json!({"type": kind, "status": "True", "lastTransitionTime": time}));
    let containers = ["web", "cache"].map(|name| {
        let image = format!("registry.example.com/shop/{name}");
        json!({
            "name": name, "ready": true, "started": true, "restartCount": 0, "state": {"running": {"startedAt": time}},
            "image": format!("{image}:1.4.2"), "imageID": format!("{image}@sha256:{:064x}", 1), "containerID": format!("containerd://{number:064x}"),
            "resources": {"requests": {"cpu": "100m", "memory": "64Mi"}, "limits": {"memory": "128Mi"}},
        })
    });
    json!({"status": {"phase": "Running", "startTime": time, "podIP": ip, "podIPs": [{"ip": ip}], "conditions": conditions, "containerStatuses": containers}})
}

pub fn node(number: usize) -> Bytes {
    let name = format!("node-{number}");
    let node = json!({
        "apiVersion": "v1", "kind": "Node",
        "metadata": {"name": name, "labels": {
            "kubernetes.io/hostname": name, "kubernetes.io/os": "linux",
            "topology.kubernetes.io/zone": format!("zone-{}", number % 10), "pool": "node",
        }},
        "status": {"capacity": {"cpu": "32", "memory": "128Gi", "pods": "110"}},
    });
    bytes(&node)
}

/// The CustomResourceDefinition of `widgets`.
pub fn widget_definition() -> Bytes {
    bytes(&json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "widgets.bench.keelson.dev"},
        "spec": {
            "group": "bench.keelson.dev", "scope": "Namespaced", "names": {"plural": "widgets", "kind": "widgets"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {
                "type": "object", "properties": {"spec": {
                    "type": "object",
                    "properties": {
                        "name": {"type": "string", "maxLength": 63},
                        "replicas": {"type": "integer"},
                        "limit": {"type": "integer"},
                        "ports": {"type": "array", "maxItems": 16, "items": {"type": "integer"}},
                    },
                }},
            }}}],
        },
    }))
}
