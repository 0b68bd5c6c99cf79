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
