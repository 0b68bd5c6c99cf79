//! The `resize` subresource, which changes the CPU and memory of a pod and its containers in place.

use api::FieldError;
use api::features::Feature;
use serde_json::Value;
use types::field::{ErrorList, FieldCursor, by_name, each, list, semantically_equal, set, text};
use types::strategy::restore;

use super::containers::is_sidecar;
use super::resources::{amounts, has_pod_level};
use super::update::{WHOLE, is_mirror};
use super::{defaults, qos_class, validate};

const POD_LEVEL: &str = "resize of pods with pod-level resources is forbidden when InPlacePodLevelResourcesVerticalScalingEnabled feature gate is disabled";

/// A resize changes only the resources of the pod, and the resources and resize policy of existing containers.
pub(super) fn prepare(new: &mut Value, old: &Value) {
    let mut spec = old.get("spec").cloned().unwrap_or_default();
    for kind in ["containers", "initContainers"] {
        let wanted = by_name(list(new, &format!("/spec/{kind}")));
        for container in each(&mut spec, kind) {
            if let Some(wanted) = wanted.get(text(container, "/name")) {
                restore(container, wanted, "resources");
                restore(container, wanted, "resizePolicy");
            }
        }
    }
    if Feature::InPlacePodLevelResourcesVerticalScaling.enabled() {
        restore(&mut spec, &new["spec"], "resources");
    }
    keep_omitted_pod_level(&mut spec, &old["spec"]);
    defaults::pod_level_after_admission(&mut spec);
    for kind in ["containers", "initContainers"] {
        // An unknown container is left for validation to refuse. Unlike upstream, earlier releases accepted a reordered
        // or partial list.
        let old_containers = by_name(list(old, &format!("/spec/{kind}")));
        if names(&new["spec"], kind).any(|name| !old_containers.contains_key(name)) {
            restore(&mut spec, &new["spec"], kind);
        }
    }
    set(new, "spec", spec);
    restore(new, old, "status");
}

fn names<'a>(spec: &'a Value, kind: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    spec[kind]
        .as_array()
        .into_iter()
        .flatten()
        .map(|container| text(container, "/name"))
}

fn check_same_containers(spec: &FieldCursor<'_>, old: &Value, errors: &mut ErrorList) {
    for kind in ["containers", "initContainers"] {
        let containers = spec.get(kind);
        if names(spec.value, kind).count() != names(old, kind).count() {
            containers.forbidden(errors, &format!("{kind} may not be added or removed on resize"));
            continue;
        }
        for (container, was) in containers.items().zip(names(old, kind)) {
            if container.get("name").str() != was {
                container
                    .get("name")
                    .forbidden(errors, &format!("{kind} may not be renamed or reordered on resize"));
            }
        }
    }
}

/// A client that does not know pod-level resources sends the pod back without them.
pub(super) fn keep_omitted_pod_level(spec: &mut Value, old: &Value) {
    if Feature::PodLevelResourcesFixDefaulting.enabled() && spec.get("resources").is_none() {
        restore(spec, old, "resources");
    }
}

pub(super) fn validate(root: &FieldCursor<'_>, old: &Value, errors: &mut ErrorList) {
    if is_mirror(old) {
        return errors.push(FieldError::forbidden(WHOLE, "static pods cannot be resized"));
    }
    if old["spec"]["os"]["name"] == "windows" {
        return errors.push(FieldError::forbidden(WHOLE, "windows pods cannot be resized"));
    }
    validate::pod(root, errors);
    let spec = root.get("spec");
    let class = old["status"]["qosClass"].as_str().unwrap_or_else(|| qos_class(old));
    if qos_class(root.value) != class {
        spec.invalid_as(errors, class, "Pod QOS Class may not change as a result of resizing");
    }
    if !can_resize(old) {
        spec.forbidden(errors, "Pod running on node without support for resize");
    }
    let before = errors.len();
    check_same_containers(&spec, &old["spec"], errors);
    if errors.len() > before {
        return;
    }
    if has_pod_level(&old["spec"]) || has_pod_level(spec.value) {
        if !Feature::InPlacePodLevelResourcesVerticalScaling.enabled() {
            return errors.push(FieldError::forbidden(WHOLE, POD_LEVEL));
        }
        pod_level(&spec, &old["spec"], errors);
    }
    for (container, was) in spec
        .get("initContainers")
        .items()
        .zip(list(old, "/spec/initContainers"))
    {
        init_container(&spec, &container, was, errors);
    }
    for (container, was) in spec.get("containers").items().zip(list(old, "/spec/containers")) {
        not_removed(&container, was, "resource", errors);
        if changes_other_resources(container.value, was) {
            spec.forbidden(errors, "only cpu and memory resources are mutable");
        }
    }
}

/// A running container whose kubelet does not report its resources cannot be resized.
fn can_resize(old: &Value) -> bool {
    let running = list(old, "/status/containerStatuses")
        .iter()
        .find(|c| c["state"]["running"].is_object());
    running.is_none_or(|c| c.get("resources").is_some())
}

fn pod_level(spec: &FieldCursor<'_>, was: &Value, errors: &mut ErrorList) {
    if !spec.get("resources").exists() {
        return spec
            .get("resources")
            .forbidden(errors, "pod-level resources cannot be removed");
    }
    not_removed(spec, was, "pod-level resource", errors);
    if changes_other_resources(spec.value, was) {
        spec.forbidden(errors, "only cpu and memory resources are mutable at pod-level");
    }
}

fn init_container(spec: &FieldCursor<'_>, container: &FieldCursor<'_>, was: &Value, errors: &mut ErrorList) {
    if semantically_equal(container.value, was) {
        return;
    }
    if !is_sidecar(was) && !Feature::InPlacePodVerticalScalingInitContainers.enabled() {
        return spec.forbidden(errors, "resources for non-sidecar init containers are immutable");
    }
    not_removed(container, was, "resource", errors);
    if changes_other_resources(container.value, was) {
        container.forbidden(
            errors,
            "only cpu and memory resources for init or sidecar containers are mutable",
        );
    }
    let restarts = |policy: &Value| policy["restartPolicy"] == "RestartContainer";
    if !is_sidecar(was) && list(container.value, "/resizePolicy").iter().any(restarts) {
        let detail = "non-sidecar init containers with a resize policy of RestartContainer cannot be resized";
        container.forbidden(errors, detail);
    }
}

/// `holder` is a container or a pod's spec.
fn not_removed(holder: &FieldCursor<'_>, was: &Value, noun: &str, errors: &mut ErrorList) {
    let requirements = holder.get("resources");
    for which in ["requests", "limits"] {
        let now = amounts(holder.value, which);
        if amounts(was, which).keys().any(|name| !now.contains_key(name)) {
            requirements
                .get(which)
                .forbidden(errors, &format!("{noun} {which} cannot be removed"));
        }
    }
}

/// Whether anything but CPU and memory differs.
fn changes_other_resources(holder: &Value, was: &Value) -> bool {
    let others = |holder: &Value, which: &str| {
        let mut all = amounts(holder, which);
        all.retain(|name, _| name != "cpu" && name != "memory");
        all
    };
    let differs = |which: &str| others(holder, which) != others(was, which);
    differs("requests")
        || differs("limits")
        || !semantically_equal(&holder["resources"]["claims"], &was["resources"]["claims"])
}
