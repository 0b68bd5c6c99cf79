//! Extended resources backed by DRA (KEP-5004): on a node without a device plugin for a resource, the scheduler
//! satisfies it with a ResourceClaim of its own for the DeviceClass that provides the resource.

use std::collections::{BTreeMap, BTreeSet};

use api::core::v1::{ContainerExtendedResourceRequest, PodSpec};
use api::meta::{ObjectMeta, OwnerReference};
use api::quota::EXTENDED_RESOURCE_CLAIM;
use api::requests::ContainerLifetime;
use api::resource::v1::{DeviceClaim, DeviceRequest, ExactDeviceRequest, ResourceClaim, ResourceClaimSpec};
use api::{Object, ObjectKey};
use placement_rules::claim::FINALIZER;
use placement_rules::requests::containers_in_start_order;

use super::capacity::amount;

/// A container's request for an extended resource.
#[derive(Clone, Debug, PartialEq)]
pub struct ExtendedRequest {
    /// The name of its request in the claim, as upstream derives it.
    name: String,
    container: String,
    /// Whether it is an init container that ends before the next container starts.
    is_temporary: bool,
    pub(super) resource: String,
    count: i64,
}

/// In the order in which the containers start.
pub(crate) fn extended_requests(spec: &PodSpec) -> Vec<ExtendedRequest> {
    let mut all = Vec::new();
    for (index, (lifetime, container)) in containers_in_start_order(spec).enumerate() {
        let requests = container.resources.iter().flat_map(|it| it.requests.iter().flatten());
        let extended = requests.enumerate().filter(|(_, (resource, _))| resource.contains('/'));
        all.extend(extended.map(|(at, (resource, count))| ExtendedRequest {
            name: format!("container-{index}-request-{at}"),
            container: container.name.clone(),
            is_temporary: lifetime == ContainerLifetime::Init,
            resource: resource.clone(),
            count: amount(count).as_i64(),
        }));
    }
    all.retain(|request| request.count > 0);
    all
}

/// The name is derived from the pod, so that a repeated attempt finds the claim of an earlier one.
pub(super) fn claim_key(pod: &ObjectKey, uid: &str) -> ObjectKey {
    // The same lengths as in a generated name.
    ObjectKey::new(pod.namespace.as_str(), format!("{:.58}{uid:.5}", name_prefix(pod)))
}

fn name_prefix(pod: &ObjectKey) -> String {
    format!("{}-extended-resources-", pod.name)
}

/// The pod for whose extended resources the scheduler created the claim, with its UID.
pub(crate) fn extended_claim_owner(claim: &ResourceClaim) -> Option<(ObjectKey, &str)> {
    let owner = claim.controller()?;
    let pod = ObjectKey::new(claim.namespace(), owner.name.as_str());
    (claim_key(&pod, &owner.uid) == claim.key()).then_some((pod, &owner.uid))
}

/// The claim for the resources that `class_of` has a DeviceClass for, and which container gets which of its requests.
pub(super) fn claim<'a>(
    pod: &ObjectKey,
    uid: &str,
    requests: &[ExtendedRequest],
    class_of: impl Fn(&str) -> Option<&'a str>,
) -> Option<(ResourceClaim, Vec<ContainerExtendedResourceRequest>)> {
    let (mut devices, mut mappings) = (BTreeMap::new(), Vec::new());
    let resources: BTreeSet<&str> = requests.iter().map(|it| it.resource.as_str()).collect();
    for (resource, class) in resources.into_iter().filter_map(|it| Some((it, class_of(it)?))) {
        let requests: Vec<&ExtendedRequest> = requests.iter().filter(|it| it.resource == resource).collect();
        for (container, name, count) in assign(&requests) {
            devices.insert(name, (class, count));
            mappings.push(ContainerExtendedResourceRequest {
                container_name: container.to_owned(),
                request_name: name.to_owned(),
                resource_name: resource.to_owned(),
            });
        }
    }
    if devices.is_empty() {
        return None;
    }
    let devices = devices.into_iter().map(|(name, (class, count))| DeviceRequest {
        name: name.to_owned(),
        exactly: Some(ExactDeviceRequest {
            device_class_name: class.to_owned(),
            allocation_mode: Some("ExactCount".to_owned()),
            count: Some(count),
            ..ExactDeviceRequest::default()
        }),
        first_available: None,
    });
    let key = claim_key(pod, uid);
    let claim = ResourceClaim {
        metadata: ObjectMeta {
            name: Some(key.name),
            generate_name: Some(name_prefix(pod)),
            namespace: Some(key.namespace),
            annotations: Some([(EXTENDED_RESOURCE_CLAIM.to_owned(), "true".to_owned())].into()),
            finalizers: Some(vec![FINALIZER.to_owned()]),
            owner_references: Some(vec![OwnerReference {
                api_version: "v1".to_owned(),
                kind: "Pod".to_owned(),
                name: pod.name.clone(),
                uid: uid.to_owned(),
                controller: Some(true),
                block_owner_deletion: None,
            }]),
            ..ObjectMeta::default()
        },
        spec: Some(ResourceClaimSpec {
            devices: Some(DeviceClaim {
                requests: Some(devices.collect()),
                ..DeviceClaim::default()
            }),
        }),
        status: None,
    };
    Some((claim, mappings))
}

/// Container, request name and the request's device count, for one resource. An init container borrows the devices of
/// containers that start after it, and all init containers share one request for the rest.
fn assign<'a>(requests: &[&'a ExtendedRequest]) -> Vec<(&'a str, &'a str, i64)> {
    let long_running = |from: usize| requests[from..].iter().filter(|it| !it.is_temporary);
    let shortfall = |at: usize| long_running(at).fold(requests[at].count, |rest, it| rest.saturating_sub(it.count));
    let temporary = || (0..requests.len()).filter(|at| requests[*at].is_temporary);
    let largest = temporary().rev().max_by_key(|at| shortfall(*at));
    let mut assigned: Vec<_> = long_running(0)
        .map(|it| (&*it.container, &*it.name, it.count))
        .collect();
    for at in temporary() {
        let shared = largest.map(|largest| (&*requests[largest].name, shortfall(largest)));
        let mut missing = requests[at].count;
        for (name, count) in long_running(at).map(|it| (&*it.name, it.count)).chain(shared) {
            if missing > 0 {
                assigned.push((&*requests[at].container, name, count));
                missing = missing.saturating_sub(count);
            }
        }
    }
    assigned
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn init_containers_borrow_the_devices_of_later_containers() {
        let container = |name: &str, count: &str| json!({"name": name, "resources": {"requests": {"cpu": "1", "example.com/gpu": count}}});
        let mut sidecar = container("sidecar", "1");
        sidecar["restartPolicy"] = "Always".into();
        let init = [
            container("small", "1"),
            sidecar,
            container("large", "5"),
            container("medium", "3"),
        ];
        let spec = json!({"initContainers": init, "containers": [container("main", "2"), container("none", "0")]});
        let requests = extended_requests(&from_value(spec).unwrap());
        let assigned = assign(&requests.iter().collect::<Vec<_>>());
        let expected = [
            ("sidecar", "container-1-request-1", 1),
            ("main", "container-4-request-1", 2),
            ("small", "container-1-request-1", 1),
            ("large", "container-4-request-1", 2),
            ("large", "container-2-request-1", 3),
            ("medium", "container-4-request-1", 2),
            ("medium", "container-2-request-1", 3),
        ];
        assert_eq!(assigned, expected);
    }
}
