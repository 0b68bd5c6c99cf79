//! Seed objects that several daemons' tests share. All pods have the label `app=web`.

use serde_json::{Value, json};

/// A pod with one container, and the fields of `spec`.
pub fn pod(mut spec: Value) -> Value {
    if spec.get("containers").is_none() {
        spec["containers"] = json!([{"name": "c", "image": "i"}]);
    }
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"labels": {"app": "web"}}, "spec": spec})
}

/// A Job or a workload of the group `apps`, with the fields of `spec`, a selector and a pod template.
pub fn workload(kind: &str, mut spec: Value) -> Value {
    spec["selector"] = json!({"matchLabels": {"app": "web"}});
    spec["template"]["metadata"] = json!({"labels": {"app": "web"}});
    spec["template"]["spec"]["containers"] = json!([{"name": "c", "image": "i"}]);
    let mut api_version = "apps/v1";
    if kind == "Job" {
        api_version = "batch/v1";
        spec["manualSelector"] = true.into();
        spec["template"]["spec"]["restartPolicy"] = "Never".into();
    }
    json!({"apiVersion": api_version, "kind": kind, "spec": spec})
}

/// A headless Service for the pods' port `http`.
pub fn service() -> Value {
    json!({"apiVersion": "v1", "kind": "Service", "spec": {
        "clusterIP": "None", "clusterIPs": ["None"], "ipFamilies": ["IPv4"], "ipFamilyPolicy": "SingleStack",
        "selector": {"app": "web"},
        "ports": [{"name": "web", "port": 80, "protocol": "TCP", "targetPort": "http"}],
    }})
}

/// A NetworkPolicy for all pods, whose only peer matches none.
pub fn network_policy() -> Value {
    json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "spec": {
        "podSelector": {}, "policyTypes": ["Ingress"],
        "ingress": [{"ports": [{"protocol": "TCP"}], "from": [{"podSelector": {"matchLabels": {"app": "none"}}}]}],
    }})
}

/// An Ingress for [`service`].
pub fn ingress() -> Value {
    let backend = json!({"service": {"name": "seed", "port": {"number": 80}}});
    json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "spec": {
        "rules": [{"host": "a.example", "http": {"paths": [{"path": "/a", "pathType": "Prefix", "backend": backend}]}}],
    }})
}

/// A PersistentVolumeClaim of the class `fast`, with a selector for [`persistent_volume`].
pub fn persistent_volume_claim() -> Value {
    let expression = json!({"key": "tier", "operator": "NotIn", "values": ["slow"]});
    json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"annotations": {"a": "b"}}, "spec": {
        "storageClassName": "fast", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1"}},
        "selector": {"matchLabels": {"app": "web"}, "matchExpressions": [expression]},
    }})
}

/// An available volume of the class `fast`.
pub fn persistent_volume(name: &str) -> Value {
    json!({"metadata": {"name": name, "labels": {"app": "web"}}, "status": {"phase": "Available"}, "spec": {
        "storageClassName": "fast", "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1"},
        "volumeMode": "Filesystem", "hostPath": {"path": "/v"},
    }})
}

/// A ResourceClaim for one device of the class `gpu`, whose driver is `gpu.example.com`.
pub fn resource_claim() -> Value {
    let request = json!({"name": "r", "exactly": {
        "deviceClassName": "gpu", "count": 1, "tolerations": [{"key": "k", "operator": "Exists"}],
        "selectors": [{"cel": {"expression": "device.driver != ''"}}],
    }});
    let config = json!({"opaque": {"driver": "gpu.example.com", "parameters": {"a": "b"}}});
    json!({"apiVersion": "resource.k8s.io/v1", "kind": "ResourceClaim", "spec": {"devices": {
        "requests": [request], "config": [config], "constraints": [{"matchAttribute": "gpu.example.com/model"}],
    }}})
}
