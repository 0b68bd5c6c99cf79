//! Managed fields: through every endpoint, ownership transfer, and no-op writes.

use std::time::Duration;

use ::http::Method;
use serde_json::{Value, json};

use super::reads::RawAdminClient;
use crate::{MAPS, TestApiServer, TestClient};

const APPLY: &str = "application/apply-patch+yaml";
const MERGE: &str = "application/merge-patch+json";
const JSON: &str = "application/json";
const CORE: &str = "/api/v1/namespaces/default";
const APPS: &str = "/apis/apps/v1/namespaces/default";

/// Starts a server on which pods can be created.
async fn start() -> (TestApiServer, TestClient) {
    let (server, admin) = TestApiServer::start().await;
    let account = json!({"metadata": {"name": "default"}});
    admin.create(&format!("{CORE}/serviceaccounts"), account).await;
    (server, admin)
}

async fn apply(http: &RawAdminClient<'_>, path: &str, manager: &str, body: &Value) -> (u16, Value) {
    let join = if path.contains('?') { '&' } else { '?' };
    let path = format!("{path}{join}fieldManager={manager}");
    http.write(Method::PATCH, &path, APPLY, body.to_string()).await
}

/// Every entry as `manager operation subresource: fieldsV1`.
fn managers(object: &Value) -> Vec<String> {
    let all = object["metadata"]["managedFields"].as_array().into_iter().flatten();
    let text = |entry: &Value, field: &str| entry[field].as_str().unwrap_or("").to_owned();
    let each = all.map(|entry| {
        let [manager, operation, subresource] = ["manager", "operation", "subresource"].map(|field| text(entry, field));
        format!("{manager} {operation} {subresource}: {}", entry["fieldsV1"])
    });
    each.collect()
}

/// Timestamps in `managedFields` have one-second resolution, so wait until the next write gets a different one.
async fn next_second() {
    let second = || jiff::Timestamp::now().as_second();
    let start = second();
    while second() == start {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_op_write_leaves_managed_fields_unchanged() {
    let (server, _) = start().await;
    let http = RawAdminClient::new(&server);
    let template = |annotations: Value| {
        json!({"metadata": {"labels": {"app": "w"}, "annotations": annotations},
        "spec": {"containers": [{"name": "c", "image": "i", "resources": {"limits": {"memory": "2048Mi", "cpu": "1000m"}}}]}})
    };
    let selector = json!({"matchLabels": {"app": "w"}});
    // Equivalent quantities, defaults inside atomic values, nulls, empty maps.
    let objects = [
        (
            format!("{APPS}/statefulsets/s"),
            json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "s"},
            "spec": {"serviceName": "s", "selector": selector, "template": template(Value::Null), "volumeClaimTemplates": [
                {"metadata": {"name": "v"}, "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1024Mi"}}}}]}}),
        ),
        (
            format!("{APPS}/deployments/d"),
            json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "d"},
            "spec": {"replicas": 1, "selector": selector, "template": template(json!({}))}}),
        ),
        (
            format!("{MAPS}/m"),
            json!({"apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"name": "m", "creationTimestamp": null, "resourceVersion": null}, "data": {"k": "v"}}),
        ),
    ];
    let mut stored_objects = Vec::new();
    for (path, object) in &objects {
        let (code, created) = apply(&http, path, "a", object).await;
        assert_eq!(code, 201, "{created}");
        stored_objects.push(created);
    }
    next_second().await;
    for ((path, object), created) in objects.iter().zip(&stored_objects) {
        assert_eq!(apply(&http, path, "a", object).await, (200, created.clone()), "apply");
        let (code, put) = http.write(Method::PUT, path, JSON, created.to_string()).await;
        assert_eq!((code, &put), (200, created), "put");
        let own = http.write(Method::PUT, path, JSON, object.to_string()).await.1;
        assert_eq!(
            own["metadata"]["resourceVersion"],
            created["metadata"]["resourceVersion"]
        );
        for (content_type, empty) in [(MERGE, "{}"), ("application/json-patch+json", "[]")] {
            let (code, patched) = http.write(Method::PATCH, path, content_type, empty).await;
            assert_eq!((code, &patched), (200, created), "{content_type}");
        }
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn duplicate_list_items_are_managed_as_one() {
    let (server, _) = start().await;
    let http = RawAdminClient::new(&server);
    let path = format!("{APPS}/daemonsets/d");
    let labels = json!({"app": "d"});
    let daemon = |container: Value| {
        json!({"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": "d"},
        "spec": {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": {"containers": [container]}}}})
    };
    let port = |name: &str, number: u16| json!({"name": name, "containerPort": number});
    let env = |name: &str, value: &str| json!({"name": name, "value": value});
    let body = daemon(
        json!({"name": "c", "image": "i", "ports": [port("a", 1), port("b", 80), port("c", 80)],
        "env": [env("E", "1"), env("PATH", "/bin"), env("PATH", "$PATH:/x")]}),
    );
    let all = format!("{APPS}/daemonsets?fieldManager=create");
    let (code, stored) = http.write(Method::POST, &all, JSON, body.to_string()).await;
    assert_eq!(code, 201, "{stored}");
    // Defaulted fields belong to the creator; fields set by admission or the server have no owner.
    let created = "create Update : {\"f:metadata\":{\"f:annotations\":{\".\":{},\"f:deprecated.daemonset.template.generation\":{}}},\"f:spec\":{\"f:revisionHistoryLimit\":{},\"f:selector\":{},\"f:template\":{\"f:metadata\":{\"f:labels\":{\".\":{},\"f:app\":{}}},\"f:spec\":{\"f:containers\":{\"k:{\\\"name\\\":\\\"c\\\"}\":{\".\":{},\"f:env\":{\".\":{},\"k:{\\\"name\\\":\\\"E\\\"}\":{\".\":{},\"f:name\":{},\"f:value\":{}},\"k:{\\\"name\\\":\\\"PATH\\\"}\":{}},\"f:image\":{},\"f:imagePullPolicy\":{},\"f:name\":{},\"f:ports\":{\".\":{},\"k:{\\\"containerPort\\\":1,\\\"protocol\\\":\\\"TCP\\\"}\":{\".\":{},\"f:containerPort\":{},\"f:name\":{},\"f:protocol\":{}},\"k:{\\\"containerPort\\\":80,\\\"protocol\\\":\\\"TCP\\\"}\":{}},\"f:resources\":{},\"f:terminationMessagePath\":{},\"f:terminationMessagePolicy\":{}}},\"f:dnsPolicy\":{},\"f:restartPolicy\":{},\"f:schedulerName\":{},\"f:securityContext\":{},\"f:terminationGracePeriodSeconds\":{}}},\"f:updateStrategy\":{\"f:rollingUpdate\":{\".\":{},\"f:maxSurge\":{},\"f:maxUnavailable\":{}},\"f:type\":{}}}}";
    assert_eq!(managers(&stored), [created]);
    let annotation = "deprecated.daemonset.template.generation";
    assert_eq!(stored["metadata"]["annotations"][annotation], "1");
    // Other entries are added alongside them.
    let more = daemon(json!({"name": "c", "image": "i", "ports": [port("z", 443)], "env": [env("HOME", "/")]}));
    let (code, both) = apply(&http, &path, "apply", &more).await;
    let container = &both["spec"]["template"]["spec"]["containers"][0];
    let count = |field: &str| container[field].as_array().map(Vec::len);
    assert_eq!((code, count("env"), count("ports")), (200, Some(4), Some(4)), "{both}");
    // A change of one is a change of all, and the one that is applied replaces them.
    let mut changed = both.clone();
    changed["spec"]["template"]["spec"]["containers"][0]["env"][2]["value"] = json!("/y");
    let (_, put) = http
        .write(
            Method::PUT,
            &format!("{path}?fieldManager=u"),
            JSON,
            changed.to_string(),
        )
        .await;
    let own = "u Update : {\"f:spec\":{\"f:template\":{\"f:spec\":{\"f:containers\":{\"k:{\\\"name\\\":\\\"c\\\"}\":{\"f:env\":{\"k:{\\\"name\\\":\\\"PATH\\\"}\":{}}}}}}}}";
    assert_eq!(managers(&put).last().map(String::as_str), Some(own));
    assert_eq!(put["metadata"]["annotations"][annotation], "3");
    let one = daemon(json!({"name": "c", "image": "i", "env": [env("PATH", "/z")]}));
    let (code, status) = apply(&http, &path, "apply", &one).await;
    assert_eq!(
        (code, &status["details"]["causes"][0]["field"]),
        (
            409,
            &json!(".spec.template.spec.containers[name=\"c\"].env[name=\"PATH\"]")
        )
    );
    let (code, forced) = apply(&http, &format!("{path}?force=true"), "apply", &one).await;
    assert_eq!(code, 200, "{forced}");
    let container = &forced["spec"]["template"]["spec"]["containers"][0];
    assert_eq!(container["env"], json!([env("E", "1"), env("PATH", "/z")]));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn entries_may_be_rewritten_but_not_through_a_subresource() {
    let (server, _) = start().await;
    let http = RawAdminClient::new(&server);
    let path = format!("{CORE}/pods/p");
    let pod = |rest: Value| {
        let mut pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}});
        pod.as_object_mut().unwrap().extend(rest.as_object().unwrap().clone());
        pod
    };
    let spec = json!({"spec": {"containers": [{"name": "c", "image": "i"}]}});
    let (code, created) = apply(&http, &path, "first", &pod(spec)).await;
    assert_eq!(code, 201, "{created}");
    let first = "first Apply : {\"f:spec\":{\"f:containers\":{\"k:{\\\"name\\\":\\\"c\\\"}\":{\".\":{},\"f:image\":{},\"f:name\":{}}}}}";
    assert_eq!(managers(&created), [first]);
    // The status has its own managers, and those that a client sends are ignored.
    let label = |name: &str| pod(json!({"metadata": {"name": "p", "labels": {name: "x"}}}));
    apply(&http, &path, "m", &label("a")).await;
    apply(&http, &format!("{path}/status"), "m", &label("b")).await;
    let sent = json!({"metadata": {"managedFields": [{"manager": "x", "operation": "Update", "apiVersion": "v1", "fieldsType": "FieldsV1",
        "fieldsV1": {"f:spec": {}}}]}, "status": {"phase": "Running"}});
    let (code, pod) = http
        .write(
            Method::PATCH,
            &format!("{path}/status?fieldManager=s"),
            MERGE,
            sent.to_string(),
        )
        .await;
    assert_eq!(code, 200, "{pod}");
    assert_eq!(
        managers(&pod),
        [
            first,
            "m Apply : {\"f:metadata\":{\"f:labels\":{\"f:a\":{}}}}",
            "m Apply status: {\"f:metadata\":{\"f:labels\":{\"f:b\":{}}}}",
            "s Update status: {\"f:status\":{\"f:phase\":{}}}",
        ]
    );
    // Of duplicate entries the last wins.
    let mut renamed = pod.clone();
    for entry in renamed["metadata"]["managedFields"].as_array_mut().unwrap() {
        entry.as_object_mut().unwrap().remove("subresource");
    }
    let (_, merged) = http.write(Method::PUT, &path, JSON, renamed.to_string()).await;
    assert_eq!(
        managers(&merged),
        [
            first,
            "m Apply : {\"f:metadata\":{\"f:labels\":{\"f:b\":{}}}}",
            "s Update : {\"f:status\":{\"f:phase\":{}}}",
        ]
    );
    // Unparsable entries are ignored; an empty list permanently resets all managers.
    for (sent, left) in [
        (
            json!([{"manager": "m", "operation": "Apply", "apiVersion": "v1", "fieldsType": "", "fieldsV1": {}}]),
            3,
        ),
        (json!([]), 0),
    ] {
        let body = json!({"metadata": {"managedFields": sent}}).to_string();
        let (code, patched) = http.write(Method::PATCH, &path, MERGE, body).await;
        assert_eq!((code, managers(&patched).len()), (200, left), "{patched}");
    }
    let (_, after) = http
        .write(Method::PATCH, &path, MERGE, r#"{"metadata":{"labels":{"a":"y"}}}"#)
        .await;
    assert_eq!(managers(&after), Vec::<String>::new());
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn another_manager_may_complete_a_reference() {
    let (server, _) = TestApiServer::start().await;
    let http = RawAdminClient::new(&server);
    let path = "/api/v1/persistentvolumes/v";
    let volume = |claim: Value| {
        json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "v"}, "spec": {"accessModes": ["ReadWriteOnce"],
        "capacity": {"storage": "16Mi"}, "hostPath": {"path": "/x"}, "claimRef": claim}})
    };
    let claim = json!({"name": "c", "namespace": "default"});
    let (code, created) = apply(&http, path, "owner", &volume(claim.clone())).await;
    assert_eq!(code, 201, "{created}");
    let bound = r#"{"spec":{"claimRef":{"uid":"u","resourceVersion":"5"}}}"#;
    http.write(Method::PATCH, &format!("{path}?fieldManager=binder"), MERGE, bound)
        .await;
    let (code, again) = apply(&http, path, "owner", &volume(claim)).await;
    assert_eq!((code, &again["spec"]["claimRef"]["uid"]), (200, &json!("u")), "{again}");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_object_drops_managed_fields() {
    let (server, _) = TestApiServer::start().await;
    let http = RawAdminClient::new(&server);
    let data = |value: &str| {
        let key = |i: usize| format!("this-key-is-very-long-so-as-to-create-a-very-large-serialized-fieldset-{i}");
        (0..9999)
            .map(|i| (key(i), json!(value)))
            .collect::<serde_json::Map<_, _>>()
    };
    let object =
        |data: Value| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "m"}, "data": data});
    let path = format!("{MAPS}/m");
    let (code, created) = http
        .write(Method::POST, MAPS, JSON, object(data("A").into()).to_string())
        .await;
    assert_eq!((code, managers(&created)), (201, Vec::new()));
    let mut map = object(Value::Null);
    map.as_object_mut().unwrap().remove("data");
    let (code, status) = apply(&http, &path, "a", &map).await;
    let message = status["message"].as_str().unwrap();
    assert_eq!(code, 500);
    assert!(
        message.starts_with("etcdserver: request is too large: it has ") && message.ends_with(" is 1572864"),
        "{message}"
    );
    http.write(Method::DELETE, &path, JSON, "").await;
    http.write(Method::POST, MAPS, JSON, object(json!({"k": "v"})).to_string())
        .await;
    let patch = json!({"data": data("B")}).to_string();
    let (code, patched) = http.write(Method::PATCH, &path, MERGE, patch).await;
    assert_eq!((code, managers(&patched)), (200, Vec::new()));
    server.stop().await;
}

/// For each kind with a status: its path, two different specs and two different statuses.
fn kinds_with_status() -> Vec<(&'static str, &'static str, Value, Value, Value, Value)> {
    let labels = json!({"app": "x"});
    let pod =
        |image: &str| json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c", "image": image}]}});
    let once = |image: &str| {
        let mut pod = pod(image);
        pod["spec"]["restartPolicy"] = json!("Never");
        pod
    };
    let workload = |image: &str| json!({"spec": {"selector": {"matchLabels": labels}, "template": pod(image)}});
    let condition = |status: &str| json!({"conditions": [{"type": "Mine", "status": status}]});
    let (yes, no) = (condition("True"), condition("False"));
    let meta = |value: &str, mut rest: Value| {
        rest["metadata"] = json!({"labels": {"a": value}});
        rest
    };
    let spec = |spec: Value| json!({"spec": spec});
    let balancer = |ip: &str| json!({"loadBalancer": {"ingress": [{"ip": ip}]}});
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "w"});
    let scaler = |max_replicas: i32| spec(json!({"maxReplicas": max_replicas, "scaleTargetRef": target}));
    let volume = |size: &str| {
        spec(json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": size}, "hostPath": {"path": "/x"}}))
    };
    let claim =
        |size: &str| spec(json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}}));
    let attachment =
        |node: &str| spec(json!({"attacher": "a", "nodeName": node, "source": {"persistentVolumeName": "v"}}));
    let flow = |level: &str| {
        spec(
            json!({"priorityLevelConfiguration": {"name": level}, "matchingPrecedence": 100, "distinguisherMethod": {"type": "ByUser"}}),
        )
    };
    let ingress = |name: &str| spec(json!({"defaultBackend": {"service": {"name": name, "port": {"number": 80}}}}));
    let service =
        |affinity: &str| spec(json!({"type": "LoadBalancer", "ports": [{"port": 80}], "sessionAffinity": affinity}));
    let cron = |image: &str| spec(json!({"schedule": "* * * * *", "jobTemplate": {"spec": {"template": once(image)}}}));
    vec![
        (
            APPS,
            "deployments Deployment",
            meta("b", workload("1")),
            meta("c", workload("2")),
            yes.clone(),
            no.clone(),
        ),
        (
            APPS,
            "statefulsets StatefulSet",
            workload("1"),
            workload("2"),
            yes.clone(),
            no.clone(),
        ),
        (
            APPS,
            "daemonsets DaemonSet",
            workload("1"),
            workload("2"),
            yes.clone(),
            no.clone(),
        ),
        (
            APPS,
            "replicasets ReplicaSet",
            workload("1"),
            workload("2"),
            yes.clone(),
            no.clone(),
        ),
        (
            CORE,
            "replicationcontrollers ReplicationController",
            spec(json!({"selector": labels, "template": pod("1")})),
            spec(json!({"selector": labels, "template": pod("2")})),
            yes.clone(),
            no.clone(),
        ),
        (CORE, "pods Pod", pod("1"), pod("2"), yes.clone(), no.clone()),
        (
            CORE,
            "services Service",
            service("None"),
            service("ClientIP"),
            balancer("127.0.0.1"),
            balancer("127.0.0.2"),
        ),
        (
            CORE,
            "resourcequotas ResourceQuota",
            spec(json!({"hard": {"cpu": "5M"}})),
            spec(json!({"hard": {"cpu": "25M"}})),
            json!({"used": {"cpu": "5M"}}),
            json!({"used": {"cpu": "25M"}}),
        ),
        (
            CORE,
            "persistentvolumeclaims PersistentVolumeClaim",
            claim("10M"),
            claim("21M"),
            yes.clone(),
            no.clone(),
        ),
        (
            "/api/v1",
            "persistentvolumes PersistentVolume",
            volume("10M"),
            volume("23M"),
            json!({"message": "a"}),
            json!({"message": "b"}),
        ),
        (
            "/api/v1",
            "nodes Node",
            spec(json!({"unschedulable": true})),
            spec(json!({"unschedulable": false})),
            yes.clone(),
            no.clone(),
        ),
        (
            "/apis/batch/v1/namespaces/default",
            "jobs Job",
            spec(json!({"template": once("1")})),
            spec(json!({"template": once("2")})),
            yes.clone(),
            no.clone(),
        ),
        (
            "/apis/batch/v1/namespaces/default",
            "cronjobs CronJob",
            cron("1"),
            cron("2"),
            json!({"lastScheduleTime": "2021-01-01T00:00:00Z"}),
            json!({"lastScheduleTime": "2020-01-01T00:00:00Z"}),
        ),
        (
            "/apis/autoscaling/v1/namespaces/default",
            "horizontalpodautoscalers HorizontalPodAutoscaler",
            scaler(3),
            scaler(23),
            json!({"currentReplicas": 5}),
            json!({"currentReplicas": 25}),
        ),
        (
            "/apis/autoscaling/v2/namespaces/default",
            "horizontalpodautoscalers HorizontalPodAutoscaler",
            scaler(3),
            scaler(23),
            json!({"currentReplicas": 5}),
            json!({"currentReplicas": 25}),
        ),
        (
            "/apis/networking.k8s.io/v1/namespaces/default",
            "ingresses Ingress",
            ingress("a"),
            ingress("b"),
            balancer("127.0.0.1"),
            balancer("127.0.0.2"),
        ),
        (
            "/apis/policy/v1/namespaces/default",
            "poddisruptionbudgets PodDisruptionBudget",
            spec(json!({"selector": {"matchLabels": {"a": "b"}}})),
            spec(json!({"selector": {"matchLabels": {"a": "c"}}})),
            json!({"currentHealthy": 5}),
            json!({"currentHealthy": 25}),
        ),
        (
            "/apis/storage.k8s.io/v1",
            "volumeattachments VolumeAttachment",
            meta("b", attachment("a")),
            meta("c", attachment("b")),
            json!({"attached": true}),
            json!({"attached": false}),
        ),
        (
            "/apis/flowcontrol.apiserver.k8s.io/v1",
            "flowschemas FlowSchema",
            meta("b", flow("a")),
            meta("c", flow("b")),
            yes,
            no,
        ),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn object_writer_does_not_own_status() {
    let (server, _) = start().await;
    let http = RawAdminClient::new(&server);
    for (root, names, spec, other_spec, status, other_status) in kinds_with_status() {
        let (resource, kind) = names.split_once(' ').unwrap();
        let api_version = root.trim_start_matches("/apis/").trim_start_matches("/api/");
        let api_version = api_version.split("/namespaces").next().unwrap();
        let path = format!("{root}/{resource}/x");
        let object = |mut object: Value, status: &Value| {
            object["apiVersion"] = api_version.into();
            object["kind"] = kind.into();
            object["metadata"]["name"] = "x".into();
            object["status"] = status.clone();
            object
        };
        let (one, two) = (object(spec, &status), object(other_spec, &other_status));
        let (code, created) = apply(&http, &path, "one", &one).await;
        assert_eq!(code, 201, "{names}: {created}");
        let (code, created) = apply(&http, &format!("{path}/status"), "two", &two).await;
        assert_eq!(code, 200, "{names}: {created}");
        // Each manager conflicts only on the fields that the other wrote.
        let (code, conflict) = apply(&http, &path, "two", &two).await;
        let own = |conflict: &Value, field: &str| {
            let causes = conflict["details"]["causes"].as_array().cloned().unwrap_or_default();
            let is_own = |cause: &Value| cause["field"].as_str().is_some_and(|path| path.starts_with(field));
            !causes.is_empty() && causes.iter().all(is_own)
        };
        assert!(
            code == 409 && (own(&conflict, ".spec") || own(&conflict, ".")),
            "{names}: {conflict}"
        );
        assert!(!conflict.to_string().contains("\".status"), "{names}: {conflict}");
        let (code, conflict) = apply(&http, &format!("{path}/status"), "one", &one).await;
        assert!(code == 409 && own(&conflict, ".status"), "{names}: {conflict}");
        http.write(Method::DELETE, &format!("{path}?gracePeriodSeconds=0"), JSON, "")
            .await;
        let free = r#"{"metadata":{"finalizers":null}}"#;
        http.write(Method::PATCH, &path, MERGE, free).await;
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn patches_see_field_sets_as_objects() {
    let (server, _) = start().await;
    let (http, path) = (RawAdminClient::new(&server), format!("{MAPS}/m"));
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "m"}, "data": {"a": "1", "b": "2"}});
    apply(&http, &path, "m", &map).await;
    let expected = [r#"m Apply : {"f:data":{"f:b":{}}}"#];
    let patch = json!([{"op": "remove", "path": "/metadata/managedFields/0/fieldsV1/f:data/f:a"}]);
    let (_, mut object) = http
        .write(Method::PATCH, &path, "application/json-patch+json", patch.to_string())
        .await;
    assert_eq!(managers(&object), expected);
    // A string is malformed even if it contains a field set, so the managers stay.
    object["metadata"]["managedFields"][0]["fieldsV1"] = r#"{"f:data":{"f:a":{}}}"#.into();
    for (method, content_type) in [(Method::PUT, JSON), (Method::PATCH, MERGE)] {
        let (_, written) = http.write(method, &path, content_type, object.to_string()).await;
        assert_eq!(managers(&written), expected);
    }
}
