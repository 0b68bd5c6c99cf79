//! ExtendedResourceToleration: a pod that requests a device tolerates the taint that keeps other pods off the nodes
//! with that device.

use std::collections::BTreeSet;

use api::{At, Error};
use async_trait::async_trait;
use registry::admission::AdmissionRequest;
use serde_json::{Value, json};
use types::field::list;

use super::{AdmissionPlugin, PluginContext, is_resource, tolerations, writes};

pub(super) struct ExtendedResourceToleration;

#[async_trait]
impl AdmissionPlugin for ExtendedResourceToleration {
    fn applies(&self, request: &AdmissionRequest<'_>) -> bool {
        writes(request) && is_resource(request, "", "pods")
    }

    async fn mutate(&self, _cx: &PluginContext, _request: &AdmissionRequest<'_>, pod: &mut Value) -> Result<(), Error> {
        let containers = list(pod, "/spec/containers")
            .iter()
            .chain(list(pod, "/spec/initContainers"));
        let requests = containers.filter_map(|c| c.at("/resources/requests")?.as_object());
        let names: BTreeSet<&String> = requests
            .flat_map(|map| map.keys())
            .filter(|name| is_extended(name))
            .collect();
        let more: Vec<Value> = names
            .into_iter()
            .map(|name| json!({"key": name, "operator": "Exists", "effect": "NoSchedule"}))
            .collect();
        if !more.is_empty() {
            tolerations::add(pod, &more);
        }
        Ok(())
    }
}

fn is_extended(name: &str) -> bool {
    name.split_once('/')
        .is_some_and(|(domain, _)| domain != "kubernetes.io" && !domain.ends_with(".kubernetes.io"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::PluginFixture;
    use registry::admission::AdmissionOperation;

    #[tokio::test]
    async fn device_request_adds_toleration() {
        let pod = json!({"spec": {"containers": [{"resources": {"requests": {"cpu": "1", "example.com/gpu": "1"}}}]}});
        let plugin = &ExtendedResourceToleration;
        let pod = PluginFixture::default()
            .mutate(plugin, AdmissionOperation::Create, "", "pods", pod, None)
            .await
            .unwrap();
        let want = json!([{"key": "example.com/gpu", "operator": "Exists", "effect": "NoSchedule"}]);
        assert_eq!(pod["spec"]["tolerations"], want);
    }
}
