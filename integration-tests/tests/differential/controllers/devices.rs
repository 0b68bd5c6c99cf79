//! Scenarios of Dynamic Resource Allocation. Each has its own driver and DeviceClass, named after it.

use serde_json::{Value, json};

use super::scenario::Action::{Await, Create, Delete, Gone, Patch, PatchSubresource};
use super::scenario::{Action, Scenario};
use super::scheduling::pod;

pub fn nodes() -> Vec<(&'static str, &'static str, Value)> {
    let plugin = json!({"extended.example.com/gpu": "1"});
    let pools = [
        "tainted",
        "unhealthy",
        "partitions",
        "shares",
        "attached",
        "alternatives",
        "extended",
    ];
    let mut nodes = Vec::from(pools.map(|pool| (pool, "a", json!({}))));
    nodes.push(("alternatives", "b", json!({"metadata": {"labels": {"size": "large"}}})));
    nodes.push((
        "extended",
        "b",
        json!({"status": {"capacity": plugin, "allocatable": plugin}}),
    ));
    nodes
}

fn object(kind: &str, pool: &str, name: &str, spec: Value) -> Action {
    let metadata = json!({"name": name, "labels": {"pool": pool}});
    Create(json!({"apiVersion": "resource.k8s.io/v1", "kind": kind, "metadata": metadata, "spec": spec}))
}

fn driver(pool: &str) -> String {
    format!("{pool}.example.com")
}

fn class(pool: &str) -> Action {
    let selectors = json!([{"cel": {"expression": format!("device.driver == '{}'", driver(pool))}}]);
    let resource = format!("{}/gpu", driver(pool));
    object(
        "DeviceClass",
        pool,
        pool,
        json!({"selectors": selectors, "extendedResourceName": resource}),
    )
}

/// One of the `count` slices of the node `a`, unless `spec` says otherwise.
fn slice(pool: &str, name: &str, count: usize, spec: &Value) -> Action {
    let mut whole = json!({"driver": driver(pool), "nodeName": format!("{pool}-a"), "pool": {"name": "main", "generation": 1, "resourceSliceCount": count}});
    for (name, field) in spec.as_object().into_iter().flatten() {
        whole[name] = field.clone();
    }
    object("ResourceSlice", pool, &format!("{pool}-{name}"), whole)
}

/// A claim with one request, and a pod of the same name that uses it.
fn consumer_of(pool: &str, name: &str, mut request: Value) -> [Action; 2] {
    request["name"] = "gpu".into();
    [
        object("ResourceClaim", pool, name, json!({"devices": {"requests": [request]}})),
        pod(
            pool,
            name,
            &json!({"resourceClaims": [{"name": "gpu", "resourceClaimName": name}]}),
        ),
    ]
}

fn consumer(pool: &str, name: &str, mut exactly: Value) -> [Action; 2] {
    exactly["deviceClassName"] = pool.into();
    consumer_of(pool, name, json!({"exactly": exactly}))
}

fn runs(pod: &'static str) -> Action {
    Await(pod, json!({"status": {"phase": "Running"}}))
}

pub fn scenarios() -> Vec<Scenario> {
    vec![
        tainted(),
        unhealthy(),
        partitions(),
        shares(),
        attached(),
        alternatives(),
        extended(),
    ]
}

fn toleration(seconds: Option<u32>) -> Value {
    json!({"tolerations": [{"key": "broken", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": seconds}]})
}

fn tainted() -> Scenario {
    let pool = "tainted";
    let devices = json!({"devices": [{"name": "one"}, {"name": "two"}, {"name": "three"}]});
    let rule = json!({"deviceSelector": {"driver": driver(pool)}, "taint": {"key": "broken", "effect": "None"}});
    let effect = |effect: &str| {
        Patch(
            "devicetaintrules/tainted",
            json!({"spec": {"taint": {"effect": effect}}}),
        )
    };
    Scenario::new(pool)
        .then([class(pool), slice(pool, "gpus", 1, &devices)])
        .then(consumer(pool, "plain", json!({})))
        .then(consumer(pool, "tolerant", toleration(None)))
        .then([object("DeviceTaintRule", pool, pool, rule)])
        .then([effect("NoSchedule")])
        .then(consumer(pool, "late", json!({})))
        .then([effect("NoExecute"), Gone("pods/plain")])
        .then([Delete("devicetaintrules/tainted", "Background"), runs("pods/late")])
}

fn unhealthy() -> Scenario {
    let pool = "unhealthy";
    let devices =
        |taints: Value| json!({"devices": [{"name": "one", "taints": taints}, {"name": "two", "taints": taints}]});
    let taint = |taints| Patch("resourceslices/unhealthy-gpus", json!({"spec": devices(taints)}));
    Scenario::new(pool)
        .then([class(pool), slice(pool, "gpus", 1, &devices(json!(null)))])
        .then(consumer(pool, "brief", toleration(Some(2))))
        .then(consumer(pool, "patient", toleration(Some(3600))))
        .then([
            taint(json!([{"key": "broken", "effect": "NoExecute"}])),
            Gone("pods/brief"),
        ])
        .then([taint(json!(null))])
}

fn partitions() -> Scenario {
    let pool = "partitions";
    let counters = |amount: &str| json!({"memory": {"value": amount}});
    let part = |name: &str, amount: &str| json!({"name": name, "consumesCounters": [{"counterSet": "gpu", "counters": counters(amount)}]});
    let devices = json!({"devices": [part("whole", "4Gi"), part("left", "2Gi"), part("right", "2Gi")]});
    Scenario::new(pool)
        .then([class(pool), slice(pool, "gpus", 2, &devices)])
        .then(consumer(pool, "halves", json!({"count": 2})))
        .then([
            slice(
                pool,
                "counters",
                2,
                &json!({"sharedCounters": [{"name": "gpu", "counters": counters("4Gi")}]}),
            ),
            runs("pods/halves"),
        ])
        .then(consumer(pool, "whole", json!({})))
        .then([Delete("pods/halves", "Background"), runs("pods/whole")])
}

fn shares() -> Scenario {
    let pool = "shares";
    let policy = json!({"default": "1Gi", "validRange": {"min": "1Gi", "step": "1Gi"}});
    let device = json!({"name": "gpu", "allowMultipleAllocations": true, "capacity": {"memory": {"value": "4Gi", "requestPolicy": policy}}});
    let memory = |amount: &str| json!({"capacity": {"requests": {"memory": amount}}});
    Scenario::new(pool)
        .then([class(pool), slice(pool, "gpus", 1, &json!({"devices": [device]}))])
        .then(consumer(pool, "rounded", memory("1500Mi")))
        .then(consumer(pool, "default", json!({})))
        .then(consumer(pool, "waiting", memory("2Gi")))
        .then([Delete("pods/default", "Background"), runs("pods/waiting")])
}

fn attached() -> Scenario {
    let pool = "attached";
    let device = json!({"name": "gpu", "bindsToNode": true, "bindingConditions": ["Attached"], "bindingFailureConditions": ["Failed"]});
    let condition = json!({"type": "Attached", "status": "True", "reason": "Done", "message": "", "lastTransitionTime": "2026-01-01T00:00:00Z"});
    let status =
        json!({"devices": [{"driver": driver(pool), "pool": "main", "device": "gpu", "conditions": [condition]}]});
    Scenario::new(pool)
        .then([
            class(pool),
            slice(
                pool,
                "gpus",
                1,
                &json!({"nodeName": null, "allNodes": true, "devices": [device]}),
            ),
        ])
        .then(consumer(pool, "waiting", json!({})))
        .then([
            PatchSubresource("resourceclaims/waiting", "/status", json!({"status": status})),
            runs("pods/waiting"),
        ])
}

fn alternatives() -> Scenario {
    let pool = "alternatives";
    let larger = json!({"nodeName": "alternatives-b", "pool": {"name": "b", "generation": 1, "resourceSliceCount": 1}, "devices": [{"name": "one"}, {"name": "two"}]});
    let some = |name: &str, count: usize| json!({"name": name, "deviceClassName": pool, "count": count});
    let either = json!({"firstAvailable": [some("two", 2), some("one", 1)]});
    Scenario::new(pool)
        .then([
            class(pool),
            slice(pool, "a", 1, &json!({"devices": [{"name": "one"}]})),
            slice(pool, "b", 1, &larger),
        ])
        .then(consumer_of(pool, "first", either.clone()))
        .then(consumer_of(pool, "second", either))
}

fn extended() -> Scenario {
    let pool = "extended";
    let (explicit, implicit) = (
        "extended.example.com/gpu",
        "deviceclass.resource.kubernetes.io/extended",
    );
    let container = |name: &str, resource: &str, count: &str| json!([{"name": name, "image": "runs", "resources": {"limits": {resource: count}}}]);
    let hard = json!({format!("requests.{explicit}"): "9", format!("requests.{implicit}"): "9"});
    let with_init =
        json!({"initContainers": container("init", explicit, "2"), "containers": container("main", explicit, "1")});
    Scenario::new(pool)
        .then([
            class(pool),
            slice(pool, "gpus", 1, &json!({"devices": [{"name": "one"}, {"name": "two"}, {"name": "three"}]})),
            Create(json!({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "gpus"}, "spec": {"hard": hard}})),
        ])
        .then([pod(pool, "explicit", &with_init), runs("pods/explicit")])
        .then([pod(pool, "implicit", &json!({"containers": container("main", implicit, "1")})), runs("pods/implicit")])
        .then([pod(pool, "plugin", &json!({"containers": container("main", explicit, "1")})), runs("pods/plugin")])
        .then([Delete("pods/explicit", "Background"), Gone("pods/explicit")])
}
