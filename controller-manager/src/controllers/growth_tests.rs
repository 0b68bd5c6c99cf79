//! The cost of planning for the largest pods, ResourceClaims and ResourceQuotas.

use std::sync::Arc;

use api::core::v1::{Pod, ResourceQuota};
use api::quota::{self, QuotaEvaluator};
use api::resource::v1::{ResourceClaim, ResourceClaimTemplate};
use api::{At, Object};
use growth::{Growth, seeds};
use serde_json::{Value, json};

use super::{resource_claim, resource_quota, taint_eviction};
use kube_controller_manager_shared::cached_pod::CachedPod;
use kube_controller_manager_shared::testing::{cached, now, tainted_node};
use kube_controller_manager_storage::ephemeral_volume;

fn growth(mut seed: Value) -> Growth {
    // The limit on a workload's decoded size does not cover its metadata.
    seed["metadata"]["ownerReferences"] = json!([{"apiVersion": "v1", "kind": "Kind", "name": "name", "uid": "uid"}]);
    Growth::new(seed).draws(4)
}

#[test]
fn pod_growth_is_bounded() {
    let claim_spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1"}}});
    let seed = seeds::pod(json!({
        "nodeName": "n1",
        "tolerations": [{"key": "k", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 1}],
        "volumes": [{"name": "v", "ephemeral": {"volumeClaimTemplate": {"spec": claim_spec}}}],
        "resourceClaims": [{"name": "a", "resourceClaimTemplateName": "t"}, {"name": "b", "resourceClaimName": "c"}],
    }));
    let metadata = json!({"annotations": {"large": "x".repeat(250_000)}});
    let template = Arc::new(ResourceClaimTemplate::from_value(json!({"spec": {"metadata": metadata}})).unwrap());
    let claim =
        Arc::new(ResourceClaim::from_value(json!({"metadata": metadata, "status": {"allocation": {}}})).unwrap());
    let taints = tainted_node().spec.clone().unwrap().taints.unwrap();
    growth(seed).keep("resourceClaimName").check_with(
        |object| Pod::from_value(object).unwrap().encode(),
        |message| {
            let pod = CachedPod::decode(&message).unwrap();
            (
                taint_eviction::plan(pod.to_pod(), &taints, now(), |_| now()),
                ephemeral_volume::plan(&pod, |_| None),
                resource_claim::plan_pod(&pod, &[], |_| Some(claim.clone()), |_| Some(template.clone())),
            )
        },
    );
}

#[test]
fn resource_claim_growth_is_bounded() {
    let spec = json!({"nodeName": "n1", "resourceClaims": [{"name": "a", "resourceClaimName": "seed"}]});
    let pod = cached(&Pod::from_value(seeds::pod(spec)).unwrap());
    let mut seed = seeds::resource_claim();
    seed["status"] = json!({"allocation": {}, "reservedFor": [{"resource": "pods", "name": "old", "uid": "old"}]});
    let evaluator = QuotaEvaluator {
        group: "resource.k8s.io",
        resource: "resourceclaims",
    };
    // The API server drops this field of an unsupported feature without validating it.
    growth(seed).keep("derivedAttributes").check(|claim: &ResourceClaim| {
        (
            resource_claim::plan_pod(&pod, &[], |_| Some(Arc::new(claim.clone())), |_| None),
            resource_claim::plan_claim(claim, |_| resource_claim::ConsumerState::Done, None),
            evaluator.usage(&claim.to_value(), now()),
        )
    });
}

#[test]
fn resource_claim_template_growth_is_bounded() {
    let entry = |index| json!({"name": format!("c{index}"), "resourceClaimTemplateName": "seed"});
    let spec = json!({"resourceClaims": Vec::from_iter((0..100).map(entry))});
    let pod = cached(&Pod::from_value(seeds::pod(spec)).unwrap());
    let metadata = json!({"labels": {"a": "b"}, "annotations": {"a": "b"}});
    let spec = json!({"metadata": metadata, "spec": seeds::resource_claim()["spec"]});
    growth(json!({"apiVersion": "resource.k8s.io/v1", "kind": "ResourceClaimTemplate", "spec": spec})).check_with(
        |object| Arc::new(ResourceClaimTemplate::from_value(object).unwrap()),
        |template| resource_claim::plan_pod(&pod, &[], |_| None, |_| Some(template.clone())).unwrap(),
    );
}

#[test]
fn resource_quota_growth_is_bounded() {
    let scope = json!({"scopeName": "PriorityClass", "operator": "NotIn", "values": ["a"]});
    let spec = json!({"hard": {"pods": "1", "requests.a.example/r": "1"}, "scopes": ["NotTerminating"],
        "scopeSelector": {"matchExpressions": [scope]}});
    let pod = seeds::pod(json!({"priorityClassName": "b"}));
    let evaluator = QuotaEvaluator {
        group: "",
        resource: "pods",
    };
    growth(json!({"apiVersion": "v1", "kind": "ResourceQuota", "spec": spec})).check(|object: &ResourceQuota| {
        let value = object.to_value();
        let hard = quota::amounts(value.at("/spec/hard"));
        let is_covered = evaluator.is_covered(&pod, &hard, &quota::scopes(&value));
        let used = evaluator.usage(&pod, now());
        (is_covered, resource_quota::plan(object, &used, &Default::default()))
    });
}
