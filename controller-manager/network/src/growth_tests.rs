//! The cost of planning for the largest Services.

use std::collections::HashMap;

use api::Object;
use api::core::v1::{ContainerPort, Service};
use growth::{Growth, seeds};
use serde_json::{Value, json};

use crate::{endpoints, endpointslice};
use kube_controller_manager_shared::testing::{backend, cached, tainted_node};

fn growth(mut seed: Value) -> Growth {
    // The limit on a workload's decoded size does not cover its metadata.
    seed["metadata"]["ownerReferences"] = json!([{"apiVersion": "v1", "kind": "Kind", "name": "name", "uid": "uid"}]);
    Growth::new(seed).draws(4)
}

#[test]
fn service_growth_is_bounded() {
    let nodes = HashMap::from([("n1".to_owned(), tainted_node())]);
    let with_pod = |object| {
        let service = Service::from_value(object).unwrap();
        let count = service.spec.as_ref().unwrap().ports.as_ref().unwrap().len();
        let mut pod = backend("a", "10.244.0.2", true);
        let ports = pod.spec.as_mut().unwrap().containers[0].ports.as_mut().unwrap();
        ports.extend((0..count).map(|index| ContainerPort {
            name: Some(format!("http{index:06}")),
            container_port: 1,
            ..Default::default()
        }));
        (service, [cached(&pod)])
    };
    growth(seeds::service()).check_with(with_pod, |(service, pods)| {
        let slices = endpointslice::EndpointSliceState {
            service: &service,
            pods: &pods,
            nodes: &nodes,
            zones: Default::default(),
            slices: &[],
        };
        let endpoints = endpoints::EndpointsState {
            service: Some(&service),
            deleted: false,
            pods: &pods,
            endpoints: None,
        };
        (endpointslice::plan(&slices), endpoints::plan(&endpoints))
    });
}
