//! Validation, defaulting and warnings of built-in kinds.

use ::http::Method;
use api::At;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::reads::{RawAdminClient, value};
use crate::TestApiServer;

const JSON: &str = "application/json";
const CORE: &str = "/api/v1/namespaces/default";

fn named(name: &str, rest: Value) -> Value {
    let mut object = rest;
    object["metadata"]["name"] = name.into();
    object
}

/// Starts a server on which pods can be created.
async fn start() -> (TestApiServer, crate::TestClient) {
    let (server, admin) = TestApiServer::start().await;
    let path = format!("{CORE}/serviceaccounts");
    let (code, created) = admin.create(&path, named("default", json!({}))).await;
    assert_eq!(code, 201, "{created}");
    (server, admin)
}

fn pod(name: &str, container: Value) -> Value {
    let mut container = container;
    container["name"] = "c".into();
    if container["image"].is_null() {
        container["image"] = "app:1".into();
    }
    named(name, json!({"spec": {"containers": [container]}}))
}

#[tokio::test(flavor = "multi_thread")]
async fn validation_errors_have_messages_and_causes() {
    let (server, _) = start().await;
    let http = RawAdminClient::new(&server);
    for (path, body, message) in [
        (
            format!("{CORE}/pods"),
            named("p", json!({"spec": {"containers": []}})),
            "Pod \"p\" is invalid: spec.containers: Required value",
        ),
        (
            format!("{CORE}/pods"),
            pod(
                "p",
                json!({"imagePullPolicy": "Sometimes", "ports": [{"containerPort": 0}]}),
            ),
            "Pod \"p\" is invalid: [spec.containers[0].ports[0].containerPort: Required value, spec.containers[0].imagePullPolicy: Unsupported value: \"Sometimes\": supported values: \"Always\", \"IfNotPresent\", \"Never\"]",
        ),
        (
            format!("{CORE}/services"),
            named("s", json!({"spec": {"ports": [{"port": 80}, {"port": 81}]}})),
            "Service \"s\" is invalid: [spec.ports[0].name: Required value, spec.ports[1].name: Required value]",
        ),
        (
            format!("{CORE}/secrets"),
            named("s", json!({"type": "kubernetes.io/tls"})),
            "Secret \"s\" is invalid: [data[tls.crt]: Required value, data[tls.key]: Required value]",
        ),
        (
            "/apis/apps/v1/namespaces/default/deployments".into(),
            named(
                "d",
                json!({"spec": {"selector": {"matchLabels": {"a": "b"}}, "template": {"spec": {"containers": [{"name": "c", "image": "i"}]}}}}),
            ),
            "Deployment.apps \"d\" is invalid: spec.template.metadata.labels: Invalid value: null: `selector` does not match template `labels`",
        ),
        (
            "/apis/batch/v1/namespaces/default/cronjobs".into(),
            named(
                "c",
                json!({"spec": {"schedule": "61 * * * *", "jobTemplate": {"spec": {"template": {"spec": {
                "restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]}}}}}}),
            ),
            "CronJob.batch \"c\" is invalid: spec.schedule: Invalid value: \"61 * * * *\": end of range (61) above maximum (59): 61",
        ),
        (
            "/apis/flowcontrol.apiserver.k8s.io/v1/prioritylevelconfigurations".into(),
            named("l", json!({"spec": {"type": "Limited"}})),
            "PriorityLevelConfiguration.flowcontrol.apiserver.k8s.io \"l\" is invalid: spec.limited: Required value",
        ),
        (
            "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims".into(),
            named("r", json!({"spec": {"devices": {"requests": [{"name": "a"}]}}})),
            "ResourceClaim.resource.k8s.io \"r\" is invalid: spec.devices.requests[0]: Required value: exactly one of `exactly` or `firstAvailable` is required",
        ),
        (
            "/apis/events.k8s.io/v1/namespaces/default/events".into(),
            named("e", json!({"regarding": {"namespace": "default"}, "type": "Normal"})),
            "Event \"e\" is invalid: eventTime: Required value",
        ),
        (
            "/apis/policy/v1/namespaces/default/poddisruptionbudgets".into(),
            named("b", json!({"spec": {"minAvailable": -1}})),
            "PodDisruptionBudget.policy \"b\" is invalid: spec.minAvailable: Invalid value: -1: must be greater than or equal to 0",
        ),
    ] {
        let (code, status) = http.write(Method::POST, &path, JSON, body.to_string()).await;
        assert_eq!(
            (code, status["message"].as_str().unwrap_or("")),
            (422, message),
            "{path}"
        );
        let causes = status["details"]["causes"].as_array().unwrap();
        for cause in causes {
            let expected_message = format!(
                "{}: {}",
                cause["field"].as_str().unwrap(),
                cause["message"].as_str().unwrap()
            );
            assert!(message.contains(&expected_message), "{expected_message}");
        }
    }
    // Core Events require fewer fields.
    let event = named("e", json!({"involvedObject": {"namespace": "default"}}));
    let (code, _) = http
        .write(Method::POST, &format!("{CORE}/events"), JSON, event.to_string())
        .await;
    assert_eq!(code, 201);
}

#[tokio::test(flavor = "multi_thread")]
async fn immutable_fields_cannot_change() {
    let (server, admin) = start().await;
    let http = RawAdminClient::new(&server);
    for (path, body, pointer, new, message) in [
        (
            format!("{CORE}/pods"),
            pod("p", json!({})),
            "/spec/hostNetwork",
            json!(true),
            "Pod \"p\" is invalid: spec: Forbidden: pod updates may not change fields other than `spec.containers[*].image`,`spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to existing tolerations),`spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)",
        ),
        (
            format!("{CORE}/configmaps"),
            named("m", json!({"immutable": true, "data": {"a": "1"}})),
            "/data/a",
            json!("2"),
            "ConfigMap \"m\" is invalid: data: Forbidden: field is immutable when `immutable` is set",
        ),
        (
            "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings".into(),
            named("b", json!({"roleRef": {"kind": "ClusterRole", "name": "view"}})),
            "/roleRef/name",
            json!("edit"),
            "ClusterRoleBinding.rbac.authorization.k8s.io \"b\" is invalid: roleRef: Invalid value: {\"apiGroup\":\"rbac.authorization.k8s.io\",\"kind\":\"ClusterRole\",\"name\":\"edit\"}: cannot change roleRef",
        ),
        (
            "/apis/scheduling.k8s.io/v1/priorityclasses".into(),
            named("c", json!({"value": 5})),
            "/value",
            json!(6),
            "PriorityClass.scheduling.k8s.io \"c\" is invalid: value: Forbidden: may not be changed in an update.",
        ),
        (
            "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims".into(),
            named(
                "r",
                json!({"spec": {"devices": {"requests": [{"name": "a", "exactly": {"deviceClassName": "g"}}]}}}),
            ),
            "/spec/devices/requests/0/exactly/deviceClassName",
            json!("h"),
            "ResourceClaim.resource.k8s.io \"r\" is invalid: spec: Invalid value: null: field is immutable",
        ),
    ] {
        let (code, mut object) = admin.create(&path, body).await;
        assert_eq!(code, 201, "{object}");
        let path = format!("{path}/{}", object["metadata"]["name"].as_str().unwrap());
        match object.at_mut(pointer) {
            Some(target) => *target = new,
            None => object["spec"]["hostNetwork"] = new,
        }
        let (code, status) = http.write(Method::PUT, &path, JSON, object.to_string()).await;
        let expected_message = status["message"].as_str().unwrap_or("");
        assert_eq!(
            (code, expected_message.split('\n').next().unwrap_or("")),
            (422, message),
            "{path}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn defaults_are_applied() {
    let (_server, admin) = TestApiServer::start().await;
    for (path, body, pointer, expected) in [
        (
            "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims".to_owned(),
            named(
                "r",
                json!({"spec": {"devices": {"requests": [{"name": "a", "exactly": {"deviceClassName": "g"}}]}}}),
            ),
            "/spec/devices/requests/0/exactly",
            json!({"deviceClassName": "g", "allocationMode": "ExactCount", "count": 1}),
        ),
        (
            "/apis/flowcontrol.apiserver.k8s.io/v1/prioritylevelconfigurations".into(),
            named(
                "l",
                json!({"spec": {"type": "Limited", "limited": {"limitResponse": {"type": "Queue", "queuing": {}}}}}),
            ),
            "/spec/limited",
            json!({"nominalConcurrencyShares": 30, "lendablePercent": 0,
                "limitResponse": {"type": "Queue", "queuing": {"queues": 64, "handSize": 8, "queueLengthLimit": 50}}}),
        ),
        (
            format!("{CORE}/limitranges"),
            named(
                "l",
                json!({"spec": {"limits": [{"type": "Container", "max": {"cpu": "2"}}]}}),
            ),
            "/spec/limits/0",
            json!({"type": "Container", "max": {"cpu": "2"}, "default": {"cpu": "2"}, "defaultRequest": {"cpu": "2"}}),
        ),
        (
            "/api/v1/nodes".into(),
            named(
                "n",
                json!({"spec": {"podCIDR": "10.0.0.0/24"}, "status": {"capacity": {"cpu": "4"}}}),
            ),
            "/status/allocatable",
            json!({"cpu": "4"}),
        ),
        (
            "/apis/batch/v1/namespaces/default/jobs".into(),
            named(
                "j",
                json!({"spec": {"template": {"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]}}}}),
            ),
            "/spec/podReplacementPolicy",
            json!("TerminatingOrFailed"),
        ),
    ] {
        let (code, object) = admin.create(&path, body).await;
        assert_eq!(code, 201, "{object}");
        assert_eq!(object.at(pointer), Some(&expected), "{object}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn questionable_fields_get_warnings() {
    let (server, _) = start().await;
    let http = RawAdminClient::new(&server);
    for (path, body, warning) in [
        (
            format!("{CORE}/endpoints"),
            named("e", json!({"subsets": [{"addresses": [{"ip": "10.0.0.1"}]}]})),
            "299 - \"v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice\"",
        ),
        (
            format!("{CORE}/pods"),
            pod(
                "p",
                json!({"env": [{"name": "A", "value": "1"}, {"name": "A", "value": "2"}]}),
            ),
            "299 - \"spec.containers[0].env[1]: hides previous definition of \\\"A\\\", which may be dropped when using apply\"",
        ),
        (
            format!("{CORE}/serviceaccounts"),
            named(
                "s",
                json!({"metadata": {"annotations": {"kubernetes.io/enforce-mountable-secrets": "true"}}}),
            ),
            "299 - \"metadata.annotations[kubernetes.io/enforce-mountable-secrets]: deprecated in v1.32+; prefer separate namespaces to isolate access to mounted secrets\"",
        ),
    ] {
        let (parts, body) = http
            .ask(Method::POST, &path, &[("content-type", JSON)], body.to_string())
            .await;
        assert_eq!(parts.status.as_u16(), 201, "{}", value(&body));
        let warnings: Vec<_> = parts.headers.get_all("warning").iter().collect();
        assert_eq!(warnings, [warning]);
    }
    let (parts, _) = http.get(&format!("{CORE}/endpoints"), &[]).await;
    assert_eq!(parts.headers.get_all("warning").iter().count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn binding_is_not_a_pod_spec_change() {
    let (server, admin) = start().await;
    let pods = format!("{CORE}/pods");
    let (_, created) = admin.create(&pods, pod("p", json!({}))).await;
    assert_eq!(created["metadata"]["generation"], 1, "{created}");
    let binding = json!({"metadata": {"name": "p"}, "target": {"kind": "Node", "name": "n"}});
    let (code, response) = admin.create(&format!("{pods}/p/binding"), binding).await;
    assert_eq!(code, 201, "{response}");
    let (_, bound) = admin.get(&format!("{pods}/p")).await;
    assert_eq!(
        (&bound["spec"]["nodeName"], &bound["metadata"]["generation"]),
        (&json!("n"), &json!(1))
    );
    let image = json!({"spec": {"containers": [{"name": "c", "image": "app:2"}]}});
    let (_, changed) = admin
        .call(
            Method::PATCH,
            &format!("{pods}/p"),
            "application/strategic-merge-patch+json",
            image,
        )
        .await;
    assert_eq!(changed["metadata"]["generation"], 2, "{changed}");

    // Ephemeral containers can be added but not removed.
    let (at, merge) = (format!("{pods}/p/ephemeralcontainers"), "application/merge-patch+json");
    let debug = |list: Value| json!({"spec": {"ephemeralContainers": list}});
    let one = json!([{"name": "d", "image": "tools"}]);
    let (code, response) = admin.call(Method::PATCH, &at, merge, debug(one)).await;
    assert_eq!(code, 200, "{response}");
    for none in [json!([]), Value::Null] {
        let (code, response) = admin.call(Method::PATCH, &at, merge, debug(none)).await;
        assert_eq!(code, 422, "{response}");
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn evictions_respect_disruption_budgets() {
    let (server, admin) = start().await;
    let (pods, merge) = (format!("{CORE}/pods"), "application/merge-patch+json");
    let budgets = "/apis/policy/v1/namespaces/default/poddisruptionbudgets";
    let set = async |path: String, status: Value| {
        let (code, response) = admin
            .call(
                Method::PATCH,
                &format!("{path}/status"),
                merge,
                json!({"status": status}),
            )
            .await;
        assert_eq!(code, 200, "{response}");
    };
    let evict = async |name: &str| {
        let eviction = json!({"metadata": {"name": name}});
        admin.create(&format!("{pods}/{name}/eviction"), eviction).await
    };
    let running = |ready: &str| json!({"phase": "Running", "conditions": [{"type": "Ready", "status": ready}]});
    admin
        .create(
            budgets,
            named("b", json!({"spec": {"minAvailable": 1, "selector": {}}})),
        )
        .await;
    let healthy = json!({"observedGeneration": 1, "disruptionsAllowed": 1, "currentHealthy": 2, "desiredHealthy": 1, "expectedPods": 2});
    set(format!("{budgets}/b"), healthy).await;
    for name in ["p", "q"] {
        let mut pod = pod(name, json!({}));
        pod["metadata"]["finalizers"] = json!(["example.com/wait"]);
        let (code, created) = admin.create(&pods, pod).await;
        assert_eq!(code, 201, "{created}");
        set(format!("{pods}/{name}"), running("True")).await;
    }

    let (code, response) = evict("p").await;
    assert_eq!(code, 201, "{response}");
    let (_, evicted) = admin.get(&format!("{pods}/p")).await;
    assert!(evicted["metadata"]["deletionTimestamp"].is_string(), "{evicted}");
    let conditions = evicted["status"]["conditions"].as_array().unwrap();
    let condition = conditions.iter().find(|c| c["type"] == "DisruptionTarget").unwrap();
    assert_eq!(
        (&condition["status"], &condition["reason"]),
        (&json!("True"), &json!("EvictionByEvictionAPI"))
    );

    let (code, refused) = evict("q").await;
    assert_eq!(
        (code.as_u16(), &refused["details"]["causes"][0]["message"]),
        (
            429,
            &json!("The disruption budget b does not allow evicting pods currently")
        ),
        "{refused}"
    );
    set(format!("{pods}/q"), running("False")).await;
    assert_eq!(evict("q").await.0, 201, "a pod that is not ready costs nothing");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn csr_for_system_masters_is_rejected() {
    let (server, admin) = TestApiServer::start().await;
    let path = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
    for (group, code) in [("system:masters", 403), ("keelson:apiservers", 403), ("dev", 201)] {
        let mut wanted = rcgen::CertificateParams::default();
        wanted.distinguished_name.push(rcgen::DnType::CommonName, "amy");
        wanted.distinguished_name.push(rcgen::DnType::OrganizationName, group);
        let key = rcgen::KeyPair::generate().unwrap();
        let request = wanted.serialize_request(&key).unwrap().pem().unwrap();
        let signer = "kubernetes.io/kube-apiserver-client";
        let spec = json!({"signerName": signer, "usages": ["client auth"], "request": STANDARD.encode(request)});
        let (found, response) = admin
            .create(path, json!({"metadata": {"generateName": "a-"}, "spec": spec}))
            .await;
        assert_eq!(found.as_u16(), code, "{response}");
        if code == 403 {
            let why = format!("use of {signer} signer with {group} group is not allowed");
            assert!(response["message"].as_str().unwrap().ends_with(&why), "{response}");
        }
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn csr_approval_may_update_more_than_conditions() {
    let (server, admin) = TestApiServer::start().await;
    let path = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
    let spec = json!({"signerName": "test.io/s", "usages": ["any"], "request": include_str!("request.csr").trim()});
    let (code, created) = admin
        .create(path, json!({"metadata": {"name": "a"}, "spec": spec}))
        .await;
    assert_eq!(code, 201, "{created}");
    let types = |object: &Value| -> Vec<String> {
        let conditions = object["status"]["conditions"].as_array().cloned().unwrap_or_default();
        conditions
            .iter()
            .map(|c| c["type"].as_str().unwrap().to_owned())
            .collect()
    };
    let patch = async |subresource: &str, kinds: &[&str]| {
        let conditions: Vec<Value> = kinds
            .iter()
            .map(|kind| json!({"type": kind, "status": "True"}))
            .collect();
        let patch = json!({"status": {"conditions": conditions}});
        let path = format!("{path}/a/{subresource}");
        admin
            .call(Method::PATCH, &path, "application/merge-patch+json", patch)
            .await
    };
    let (code, approved) = patch("approval", &["Checked", "Approved"]).await;
    assert_eq!(
        (code.as_u16(), types(&approved)),
        (200, vec!["Checked".into(), "Approved".into()])
    );
    let (code, patched) = patch("status", &["Approved", "Signed"]).await;
    assert_eq!(
        (code.as_u16(), types(&patched)),
        (200, vec!["Approved".into(), "Signed".into()])
    );
    // The signer cannot approve or deny.
    let (code, refused) = patch("status", &["Approved", "Denied"]).await;
    assert_eq!(code, 422);
    assert!(
        refused["message"]
            .as_str()
            .unwrap()
            .contains("updates may not add a condition of type \"Denied\""),
        "{refused}"
    );
    server.stop().await;
}
