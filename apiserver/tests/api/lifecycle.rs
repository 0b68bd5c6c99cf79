//! Exercises all verbs of every kind outside the core group, like upstream's "API operations" conformance tests.

use ::http::Method;
use api::At;
use serde_json::{Value, json};

use super::reads::{RawAdminClient, value};
use crate::TestApiServer;

const JSON: &str = "application/json";
const MERGE: &str = "application/merge-patch+json";

/// One kind: its path, a small object, and a status that a client may write, if it has one.
struct KindFixture {
    group: &'static str,
    resource: &'static str,
    namespaced: bool,
    object: Value,
    status: Value,
}

fn kind(group: &'static str, resource: &'static str, object: Value, status: Value) -> KindFixture {
    KindFixture {
        group,
        resource,
        namespaced: true,
        object,
        status,
    }
}

fn cluster(group: &'static str, resource: &'static str, object: Value, status: Value) -> KindFixture {
    KindFixture {
        namespaced: false,
        ..kind(group, resource, object, status)
    }
}

fn workload(rest: Value) -> Value {
    let mut spec = json!({"selector": {"matchLabels": {"app": "web"}},
        "template": {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}}});
    for (name, value) in rest.as_object().cloned().unwrap_or_default() {
        spec[name] = value;
    }
    json!({"spec": spec})
}

fn job() -> Value {
    json!({"spec": {"template": {"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]}}}})
}

const BACKGROUND: &str = "propagationPolicy=Background";
const NOW: &str = "2026-01-02T03:04:05Z";

fn condition() -> Value {
    json!({"conditions": [{"type": "StatusPatched", "status": "True", "reason": "E2E", "message": "Set from e2e test", "lastTransitionTime": NOW}]})
}

fn workloads() -> Vec<KindFixture> {
    let (apps, batch) = ("apps/v1", "batch/v1");
    vec![
        kind(apps, "deployments", workload(json!({})), condition()),
        kind(apps, "replicasets", workload(json!({"replicas": 0})), condition()),
        kind(apps, "daemonsets", workload(json!({})), condition()),
        kind(
            apps,
            "statefulsets",
            workload(json!({"serviceName": "web"})),
            condition(),
        ),
        kind(
            apps,
            "controllerrevisions",
            json!({"revision": 1, "data": {"spec": {}}}),
            Value::Null,
        ),
        kind(batch, "jobs", job(), json!({"startTime": NOW})),
        kind(
            batch,
            "cronjobs",
            json!({"spec": {"schedule": "* */1 * * ?", "concurrencyPolicy": "Allow", "jobTemplate": job()}}),
            json!({"lastScheduleTime": NOW}),
        ),
        kind(
            "autoscaling/v2",
            "horizontalpodautoscalers",
            json!({"spec": {"maxReplicas": 3, "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"}}}),
            json!({"currentReplicas": 1, "desiredReplicas": 2}),
        ),
        kind(
            "autoscaling/v1",
            "horizontalpodautoscalers",
            json!({"spec": {"maxReplicas": 3, "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"}}}),
            json!({"currentReplicas": 1, "desiredReplicas": 2}),
        ),
        kind(
            "policy/v1",
            "poddisruptionbudgets",
            json!({"spec": {"minAvailable": 1, "selector": {"matchLabels": {"app": "web"}}}}),
            json!({"disruptionsAllowed": 1, "currentHealthy": 2, "desiredHealthy": 1, "expectedPods": 2}),
        ),
    ]
}

fn networks() -> Vec<KindFixture> {
    let group = "networking.k8s.io/v1";
    vec![
        kind(
            group,
            "ingresses",
            json!({"spec": {"defaultBackend": {"service": {"name": "web", "port": {"number": 80}}}}}),
            json!({"loadBalancer": {"ingress": [{"ip": "169.1.1.1"}]}}),
        ),
        cluster(
            group,
            "ingressclasses",
            json!({"spec": {"controller": "example.com/controller"}}),
            Value::Null,
        ),
        kind(
            group,
            "networkpolicies",
            json!({"spec": {"podSelector": {}}}),
            Value::Null,
        ),
        cluster(
            group,
            "servicecidrs",
            json!({"spec": {"cidrs": ["10.250.0.0/24"]}}),
            condition(),
        ),
        kind(
            "discovery.k8s.io/v1",
            "endpointslices",
            json!({"addressType": "IPv4", "endpoints": [{"addresses": ["1.2.3.4"]}]}),
            Value::Null,
        ),
        kind(
            "coordination.k8s.io/v1",
            "leases",
            json!({"spec": {"holderIdentity": "me", "leaseDurationSeconds": 30, "acquireTime": "2026-01-02T03:04:05.000000Z"}}),
            Value::Null,
        ),
        kind(
            "events.k8s.io/v1",
            "events",
            json!({"eventTime": "2026-01-02T03:04:05.000000Z", "reportingController": "test-controller", "reportingInstance": "test-node",
                "action": "Do", "reason": "Test", "type": "Normal", "regarding": {"namespace": "default"}}),
            Value::Null,
        ),
    ]
}

fn settings() -> Vec<KindFixture> {
    let (storage, flow, rbac) = (
        "storage.k8s.io/v1",
        "flowcontrol.apiserver.k8s.io/v1",
        "rbac.authorization.k8s.io/v1",
    );
    let rules = json!([{"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]}]);
    let role = json!({"roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "view"}});
    vec![
        cluster(
            storage,
            "storageclasses",
            json!({"provisioner": "e2e.example.com", "reclaimPolicy": "Delete"}),
            Value::Null,
        ),
        cluster(storage, "csidrivers", json!({"spec": {}}), Value::Null),
        cluster(
            storage,
            "csinodes",
            json!({"spec": {"drivers": [{"name": "e2e.example.com", "nodeID": "a"}]}}),
            Value::Null,
        ),
        kind(
            storage,
            "csistoragecapacities",
            json!({"storageClassName": "fast", "capacity": "1Gi"}),
            Value::Null,
        ),
        cluster(
            storage,
            "volumeattachments",
            json!({"spec": {"attacher": "e2e.example.com", "nodeName": "n", "source": {"persistentVolumeName": "p"}}}),
            json!({"attached": true}),
        ),
        cluster(
            storage,
            "volumeattributesclasses",
            json!({"driverName": "e2e.example.com", "parameters": {"iops": "1"}}),
            Value::Null,
        ),
        cluster(
            flow,
            "flowschemas",
            json!({"spec": {"matchingPrecedence": 10000, "priorityLevelConfiguration": {"name": "global-default"},
                "distinguisherMethod": {"type": "ByUser"}, "rules": [{"subjects": [{"kind": "User", "user": {"name": "example-e2e-non-existent-user"}}],
                "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["*"]}]}]}}),
            condition(),
        ),
        cluster(
            flow,
            "prioritylevelconfigurations",
            json!({"spec": {"type": "Limited", "limited": {"nominalConcurrencyShares": 2, "limitResponse": {"type": "Reject"}}}}),
            condition(),
        ),
        kind(rbac, "roles", json!({"rules": rules}), Value::Null),
        cluster(rbac, "clusterroles", json!({"rules": rules}), Value::Null),
        kind(rbac, "rolebindings", role.clone(), Value::Null),
        cluster(rbac, "clusterrolebindings", role, Value::Null),
        cluster(
            "scheduling.k8s.io/v1",
            "priorityclasses",
            json!({"value": 5}),
            Value::Null,
        ),
        cluster(
            "node.k8s.io/v1",
            "runtimeclasses",
            json!({"handler": "runc"}),
            Value::Null,
        ),
    ]
}

fn devices() -> Vec<KindFixture> {
    let group = "resource.k8s.io/v1";
    let claim = json!({"spec": {"devices": {"requests": [{"name": "a", "exactly": {"deviceClassName": "gpu"}}]}}});
    vec![
        cluster(
            group,
            "deviceclasses",
            json!({"spec": {"selectors": [{"cel": {"expression": "device.driver == \"gpu.example.com\""}}]}}),
            Value::Null,
        ),
        kind(
            group,
            "resourceclaims",
            claim.clone(),
            json!({"allocation": {"devices": {"results": [{"request": "a", "driver": "gpu.example.com", "pool": "n", "device": "x"}]}}}),
        ),
        kind(group, "resourceclaimtemplates", json!({"spec": claim}), Value::Null),
        cluster(
            group,
            "resourceslices",
            json!({"spec": {"driver": "gpu.example.com", "nodeName": "n", "pool": {"name": "n", "resourceSliceCount": 1}, "devices": [{"name": "x"}]}}),
            Value::Null,
        ),
    ]
}

/// `{"metadata": {"annotations": {name: "true"}}}`
fn note(name: &str) -> Value {
    json!({"metadata": {"annotations": {name: "true"}}})
}

/// Read-modify-write, retried on conflict with the server's own controllers.
async fn replace(http: &RawAdminClient<'_>, path: &str, name: &str) -> (u16, Value) {
    let mut response = (0, Value::Null);
    for _ in 0..5 {
        let (_, mut object) = http.read(path).await;
        object["metadata"]["annotations"][name] = "true".into();
        response = http.write(Method::PUT, path, JSON, object.to_string()).await;
        if response.0 != 409 {
            break;
        }
    }
    response
}

/// Runs one object through every verb. Returns errors, so that one run reports all failing kinds.
async fn exercise_verbs(http: &RawAdminClient<'_>, kind: &KindFixture) -> Result<(), String> {
    let root = format!("/apis/{}", kind.group);
    let all = format!("{root}/{}", kind.resource);
    let own = match kind.namespaced {
        true => format!("{root}/namespaces/default/{}", kind.resource),
        false => all.clone(),
    };
    let named = |name: &str| {
        let mut object = kind.object.clone();
        object["metadata"] = json!({"name": name, "labels": {"walk": kind.resource}});
        object.to_string()
    };
    let expect = |what: &str, (code, body): (u16, Value), wanted: u16| match code == wanted {
        true => Ok(body),
        false => Err(format!("{what}: {code}: {body}")),
    };
    let selected = format!("labelSelector=walk%3D{}", kind.resource);

    let created = expect("create", http.write(Method::POST, &own, JSON, named("one")).await, 201)?;
    let one = format!("{own}/one");
    let read = expect("get", http.read(&one).await, 200)?;
    if read["metadata"]["uid"] != created["metadata"]["uid"] {
        return Err("get: not what was created".into());
    }
    for path in [&own, &all] {
        let list = expect("list", http.read(&format!("{path}?{selected}")).await, 200)?;
        if list["items"].as_array().map(Vec::len) != Some(1) {
            return Err(format!("list {path}: {list}"));
        }
    }
    let patched = http
        .write(Method::PATCH, &one, MERGE, note("patched").to_string())
        .await;
    expect("patch", patched, 200)?;
    let updated = expect("update", replace(http, &one, "updated").await, 200)?;
    for name in ["patched", "updated"] {
        if updated["metadata"]["annotations"][name] != "true" {
            return Err(format!("the annotation {name:?} is gone: {updated}"));
        }
    }
    if !kind.status.is_null() {
        exercise_status(http, &one, &kind.status, &updated).await?;
    }

    // Jobs orphan their pods by default, which needs the garbage collector.
    let gone = http
        .write(Method::DELETE, &format!("{one}?{BACKGROUND}"), JSON, "")
        .await;
    expect("delete", gone, 200)?;
    expect("get of what is gone", http.read(&one).await, 404)?;
    let from = created["metadata"]["resourceVersion"].as_str().unwrap_or_default();
    let watch = format!("{own}?watch=true&timeoutSeconds=1&resourceVersion={from}&{selected}");
    let (_, events) = http.get(&watch, &[]).await;
    let lines = events.split(|b| *b == b'\n').filter(|line| !line.is_empty());
    let mut types: Vec<String> = lines
        .map(|l| value(l)["type"].as_str().unwrap_or("").to_owned())
        .collect();
    types.dedup();
    if types != ["MODIFIED", "DELETED"] {
        return Err(format!("watch: {types:?}"));
    }

    for name in ["two", "three"] {
        expect("create", http.write(Method::POST, &own, JSON, named(name)).await, 201)?;
    }
    let path = format!("{own}?{selected}");
    let gone = http
        .write(Method::DELETE, &format!("{path}&{BACKGROUND}"), JSON, "")
        .await;
    expect("deletecollection", gone, 200)?;
    let left = expect("list", http.read(&path).await, 200)?;
    match left["items"].as_array().is_some_and(Vec::is_empty) {
        true => Ok(()),
        false => Err(format!("deletecollection left {left}")),
    }
}

/// Whether all of `wanted` is present; extra items are allowed because the server adds its own conditions.
fn covers(now: &Value, wanted: &Value) -> bool {
    match (now, wanted) {
        (Value::Object(now), Value::Object(wanted)) => wanted
            .iter()
            .all(|(name, value)| covers(now.get(name).unwrap_or(&Value::Null), value)),
        (Value::Array(now), Value::Array(wanted)) => {
            wanted.iter().all(|value| now.iter().any(|now| covers(now, value)))
        }
        _ => now == wanted,
    }
}

/// Kinds whose metadata a status update does not change, as in their upstream strategies.
const STATUS_ONLY: [&str; 5] = [
    "FlowSchema",
    "PriorityLevelConfiguration",
    "ResourceClaim",
    "ServiceCIDR",
    "VolumeAttachment",
];

/// The status is read, patched together with an annotation, and replaced.
async fn exercise_status(http: &RawAdminClient<'_>, one: &str, status: &Value, object: &Value) -> Result<(), String> {
    let path = format!("{one}/status");
    let (code, read) = http.read(&path).await;
    if code != 200 || read["spec"] != object["spec"] {
        return Err(format!("get of the status: {code}: {read}"));
    }
    let mut patch = note("patchedstatus");
    patch["status"] = status.clone();
    let (code, patched) = http.write(Method::PATCH, &path, MERGE, patch.to_string()).await;
    let alone = STATUS_ONLY.iter().any(|kind| read["kind"] == *kind);
    let kept = |now: &Value, name: &str| {
        covers(&now["status"], status) && (now["metadata"]["annotations"][name] == "true") != alone
    };
    if code != 200 || !kept(&patched, "patchedstatus") {
        return Err(format!("patch of the status: {code}: {patched}"));
    }
    let (code, updated) = replace(http, &path, "updatedstatus").await;
    match code == 200 && kept(&updated, "updatedstatus") {
        true => Ok(()),
        false => Err(format!("update of the status: {code}: {updated}")),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_kind_supports_all_its_verbs() {
    // No controller runs here to remove protection finalizers.
    let (server, _) = TestApiServer::start_with(|_, settings| {
        settings.disable_admission_plugins = vec!["StorageObjectInUseProtection".into()];
    })
    .await;
    let http = RawAdminClient::new(&server);
    let kinds: Vec<KindFixture> = [workloads(), networks(), settings(), devices()]
        .into_iter()
        .flatten()
        .collect();
    // Kinds that share a resource run sequentially, all others concurrently.
    let lives = kinds
        .chunk_by(|one, other| one.resource == other.resource)
        .map(async |same| {
            let mut faults = Vec::new();
            for kind in same {
                if let Err(fault) = exercise_verbs(&http, kind).await {
                    faults.push(format!("{} {}: {fault}", kind.group, kind.resource));
                }
            }
            faults
        });
    let faults = futures_util::future::join_all(lives).await.concat();
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn server_owned_fields_are_set_and_preserved() {
    let (server, _) = TestApiServer::start().await;
    let http = RawAdminClient::new(&server);
    let named = |name: &str, mut object: Value| {
        object["metadata"]["name"] = name.into();
        object.to_string()
    };
    // The server owns a DaemonSet's template generation.
    let sets = "/apis/apps/v1/namespaces/default/daemonsets";
    let (_, mut set) = http
        .write(Method::POST, sets, JSON, named("d", workload(json!({}))))
        .await;
    let count = "/metadata/annotations/deprecated.daemonset.template.generation";
    assert_eq!(set.at(count), Some(&json!("1")), "{set}");
    set["metadata"]["annotations"] = json!({});
    set["spec"]["template"]["spec"]["containers"][0]["image"] = "j".into();
    let (_, set) = http
        .write(Method::PUT, &format!("{sets}/d"), JSON, set.to_string())
        .await;
    assert_eq!(
        (set.at(count), &set["metadata"]["generation"]),
        (Some(&json!("2")), &json!(2))
    );

    // A Job without labels inherits those of its template, which the server generates.
    let jobs = "/apis/batch/v1/namespaces/default/jobs";
    let (_, created) = http.write(Method::POST, jobs, JSON, named("j", job())).await;
    assert_eq!(
        created["metadata"]["labels"],
        created["spec"]["template"]["metadata"]["labels"]
    );
    assert_eq!(created["metadata"]["labels"]["job-name"], "j");

    // An explicit update strategy type gets no further defaults.
    let sets = "/apis/apps/v1/namespaces/default/statefulsets";
    let strategy = json!({"type": "RollingUpdate"});
    let (_, set) = http
        .write(
            Method::POST,
            sets,
            JSON,
            named("s", workload(json!({"updateStrategy": strategy}))),
        )
        .await;
    assert_eq!(set["spec"]["updateStrategy"], strategy);

    // A ServiceCIDR may gain a range of the other family, but must keep its existing one.
    let ranges = "/apis/networking.k8s.io/v1/servicecidrs";
    let range = json!({"spec": {"cidrs": ["10.251.0.0/24"]}});
    let (_, mut range) = http.write(Method::POST, ranges, JSON, named("r", range)).await;
    for (cidrs, code) in [
        (json!(["10.252.0.0/24"]), 422),
        (json!(["10.251.0.0/24", "fd00:251::/112"]), 200),
        (json!(["10.251.0.0/24"]), 422),
    ] {
        range["spec"]["cidrs"] = cidrs;
        range["metadata"]["resourceVersion"] = Value::Null;
        let response = http
            .write(Method::PUT, &format!("{ranges}/r"), JSON, range.to_string())
            .await;
        assert_eq!(response.0, code, "{}", response.1);
    }
}
