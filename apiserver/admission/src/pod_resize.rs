//! Refuses a resize that the pod's node could never carry out.

use std::sync::Arc;

use api::Error;
use api::features::Feature;
use api::meta::StatusCause;
use async_trait::async_trait;
use kinds::common::parse_quantity;
use registry::admission::AdmissionRequest;
use serde_json::Value;
use types::field::{list, semantically_equal, text};

use super::{AdmissionPlugin, PluginContext, forbidden};

/// The node must declare the features that a resize needs. No other update of a pod needs any.
pub(super) struct NodeDeclaredFeatureValidator;
/// The node must run Linux and be large enough for the resized pod.
pub(super) struct PodResizeValidator;

fn is_resize(request: &AdmissionRequest<'_>) -> bool {
    let a = request.attributes;
    a.subresource == "resize" && a.resource == "pods" && a.group.is_empty()
}

/// The old pod, if the pod is bound and its spec changes.
fn changed_on_node<'a>(request: &AdmissionRequest<'a>, pod: &Value) -> Option<&'a Value> {
    let is_bound = !text(pod, "/spec/nodeName").is_empty();
    request
        .old
        .filter(|old| is_bound && !semantically_equal(&old["spec"], &pod["spec"]))
}

async fn node_of(cx: &PluginContext, request: &AdmissionRequest<'_>, pod: &Value) -> Result<Arc<Value>, Error> {
    let name = text(pod, "/spec/nodeName");
    let node = cx.get("", "nodes", "", name).await?;
    node.ok_or_else(|| forbidden(request, format!("node {name:?} not found")))
}

/// The declared features that a resize needs, sorted.
fn required_features(pod: &Value, old: &Value) -> Vec<&'static str> {
    let differs = |(new, old): (&Value, &Value)| !semantically_equal(&new["resources"], &old["resources"]);
    let init = list(pod, "/spec/initContainers")
        .iter()
        .zip(list(old, "/spec/initContainers"));
    let resizes_init = init.filter(|(_, old)| old["restartPolicy"] != "Always").any(differs);
    let features = [
        differs((&pod["spec"], &old["spec"])).then_some("InPlacePodLevelResourcesVerticalScaling"),
        resizes_init.then_some("InPlacePodVerticalScalingInitContainers"),
    ];
    features.into_iter().flatten().collect()
}

#[async_trait]
impl AdmissionPlugin for NodeDeclaredFeatureValidator {
    fn applies(&self, request: &AdmissionRequest<'_>) -> bool {
        is_resize(request) && Feature::NodeDeclaredFeatures.enabled()
    }

    async fn validate(&self, cx: &PluginContext, request: &AdmissionRequest<'_>, pod: &Value) -> Result<(), Error> {
        let old = changed_on_node(request, pod);
        let mut missing = old.map(|old| required_features(pod, old)).unwrap_or_default();
        if missing.is_empty() {
            return Ok(());
        }
        let node = node_of(cx, request, pod).await?;
        missing.retain(|feature| {
            !list(&node, "/status/declaredFeatures")
                .iter()
                .any(|declared| declared == feature)
        });
        if missing.is_empty() {
            return Ok(());
        }
        let (missing, name) = (missing.join(", "), text(pod, "/spec/nodeName"));
        Err(forbidden(
            request,
            format!("pod update requires features {missing} which are not available on node {name:?}"),
        ))
    }
}

/// Why the node cannot run the resized pod: the reason for clients, and the message.
fn misfit(pod: &Value, node: &Value) -> Option<(&'static str, String)> {
    if let Some(os) = node["metadata"]["labels"]["kubernetes.io/os"]
        .as_str()
        .filter(|os| *os != "linux")
    {
        let name = text(node, "/metadata/name");
        let message = format!("pod resize is only supported on linux nodes, node {name:?} is {os:?}");
        return Some(("UnsupportedPlatform", message));
    }
    let requests = kinds::pod::total_requests(&pod["spec"]);
    let excess = |name: &str| {
        let allocatable = parse_quantity(&node["status"]["allocatable"][name]).unwrap_or(api::quantity::Quantity::ZERO);
        let requested = *requests.get(name).filter(|requested| **requested > allocatable)?;
        let [requested, allocatable] = [requested, allocatable].map(|amount| match name {
            "cpu" => amount.as_milli(),
            _ => amount.as_i64(),
        });
        Some(format!("{name}, requested: {requested}, allocatable: {allocatable}"))
    };
    let excess = Vec::from_iter(["cpu", "memory"].into_iter().filter_map(excess)).join("; ");
    (!excess.is_empty()).then(|| {
        (
            "NodeCapacity",
            format!("node didn't have enough allocatable resources: {excess}"),
        )
    })
}

#[async_trait]
impl AdmissionPlugin for PodResizeValidator {
    fn applies(&self, request: &AdmissionRequest<'_>) -> bool {
        is_resize(request)
    }

    async fn validate(&self, cx: &PluginContext, request: &AdmissionRequest<'_>, pod: &Value) -> Result<(), Error> {
        if changed_on_node(request, pod).is_none() {
            return Ok(());
        }
        let Some((reason, message)) = misfit(pod, &*node_of(cx, request, pod).await?) else {
            return Ok(());
        };
        let mut error = forbidden(request, message);
        error.details.get_or_insert_default().causes = Some(vec![StatusCause {
            reason: Some(reason.to_owned()),
            ..StatusCause::default()
        }]);
        Err(error)
    }
}

#[cfg(test)]
mod tests {
    use registry::admission::AdmissionOperation::Update;
    use serde_json::json;

    use super::*;
    use crate::testing::PluginFixture;

    fn pod(node: &str, [own, init, main]: [&str; 3]) -> Value {
        let cpu = |amount: &str| json!({"requests": {"cpu": amount}});
        json!({"spec": {"nodeName": node, "resources": cpu(own), "initContainers": [{"resources": cpu(init)}], "containers": [{"resources": cpu(main)}]}})
    }

    #[tokio::test]
    async fn resize_must_suit_the_node() {
        let fixture = PluginFixture {
            subresource: "resize",
            ..Default::default()
        };
        for (name, os) in [("n", "linux"), ("w", "windows")] {
            let node = json!({"metadata": {"name": name, "labels": {"kubernetes.io/os": os}},
                "status": {"allocatable": {"cpu": "4"}, "declaredFeatures": ["InPlacePodLevelResourcesVerticalScaling"]}});
            fixture.put("", "nodes", node).await;
        }
        let (features, size): (&dyn AdmissionPlugin, &dyn AdmissionPlugin) =
            (&NodeDeclaredFeatureValidator, &PodResizeValidator);
        let unavailable = "pod update requires features InPlacePodVerticalScalingInitContainers which are not available on node \"n\"";
        let too_large = "node didn't have enough allocatable resources: cpu, requested: 5000, allocatable: 4000";
        for (plugin, node, amounts, expected) in [
            (features, "n", ["3", "1", "2"], ""),
            (features, "n", ["2", "2", "1"], unavailable),
            (features, "", ["2", "2", "1"], ""),
            (features, "gone", ["3", "1", "1"], "node \"gone\" not found"),
            (size, "n", ["4", "1", "1"], ""),
            (size, "n", ["5", "1", "1"], too_large),
            (
                size,
                "w",
                ["3", "1", "1"],
                "pod resize is only supported on linux nodes, node \"w\" is \"windows\"",
            ),
            (size, "w", ["2", "1", "1"], ""),
        ] {
            let (new, old) = (pod(node, amounts), pod(node, ["2", "1", "1"]));
            let error = fixture
                .validate(plugin, Update, "", "pods", &new, Some(&old))
                .await
                .err();
            let message = error.map(|error| error.message).unwrap_or_default();
            assert_eq!(message.trim_start_matches("pods \"x\" is forbidden: "), expected);
        }
    }
}
